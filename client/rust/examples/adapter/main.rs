//! The adapter through which `client/conformance/suite.py` tests this client. `client/conformance/README.md` describes its messages.
#![allow(clippy::disallowed_methods, reason = "an adapter starts a task for each request")]

mod connected;
mod request;
mod response;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::connected::Connected;
use crate::request::Request;
use crate::response::Failure;

type Clients = Arc<Mutex<BTreeMap<String, Arc<Connected>>>>;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let (sender, mut lines) = tokio::sync::mpsc::channel(64);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines() {
            sender.blocking_send(line.expect("a line of text")).expect("the main task runs");
        }
    });
    let clients = Clients::default();
    while let Some(line) = lines.recv().await {
        let request: Request = serde_json::from_str(&line).expect("a request");
        let clients = Arc::clone(&clients);
        tokio::spawn(async move {
            let mut response = response::outcome(execute(&clients, &request).await);
            response["id"] = request.id.into();
            println!("{response}");
        });
    }
    let left = std::mem::take(&mut *clients.lock().expect("no task has panicked"));
    for connected in left.values() {
        connected.client.close().await;
    }
}

async fn execute(clients: &Clients, request: &Request) -> Result<Value, Failure> {
    let clients = || clients.lock().expect("no task has panicked");
    match request.op.as_str() {
        "connect" => {
            let connected = Connected::open(request).await?;
            clients().insert(request.client.clone(), Arc::new(connected));
        }
        "close" => {
            let connected = clients().remove(&request.client).expect("a client");
            connected.client.close().await;
        }
        _ => {
            let connected = Arc::clone(&clients()[&request.client]);
            return connected.execute(request).await;
        }
    }
    Ok(json!({}))
}
