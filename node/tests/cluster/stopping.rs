//! Graceful shutdown: last replies, and closing connections.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::SystemTime;
use std::{io, thread};

use bytes::BytesMut;
use kvorum_node::identity::{self, ALPN_CLIENT, ALPN_PEER};
use kvorum_protocol::frame::{FrameDecoder, read_message, write_message};
use kvorum_protocol::limits::CLIENT_FRAME_BYTES;
use kvorum_protocol::message::{Get, Greeting, Put, RequestOptions};
use kvorum_protocol::{Key, OperationId, Replaces, Request, Response};
use kvorum_ring::NodeId;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, ConnectionId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Builder;

use crate::authentication::{credentials, greet, quic_stream, tls_stream};
use crate::nodes::{provisioned_with, started};

/// Twenty such replies are queued almost at once, and far exceed what a connection can have in flight.
const VALUE: &[u8] = &[7; 20 << 10];
const GETS: std::ops::Range<u64> = 2..22;

fn key() -> Key {
    Key::new(&b"large"[..]).unwrap()
}

fn put() -> Vec<u8> {
    let put = Request::Put(Put::new(
        "default".parse().unwrap(),
        key(),
        VALUE.into(),
        Replaces::Latest,
        RequestOptions::new(OperationId(1)),
    ));
    let mut out = Vec::new();
    write_message(&mut out, CLIENT_FRAME_BYTES, 1, &put).unwrap();
    out
}

/// The gets fit in one packet, so a node that has answered one has received them all.
fn gets() -> Vec<u8> {
    let mut out = Vec::new();
    for request_id in GETS {
        let options = RequestOptions::new(OperationId(u128::from(request_id)));
        let get = Get::new("default".parse().unwrap(), key(), options);
        write_message(&mut out, CLIENT_FRAME_BYTES, request_id, &Request::Get(get)).unwrap();
    }
    assert!(out.len() < 1_200, "{}", out.len());
    out
}

/// Sends the put and then the gets, and reads to the end of the stream. Returns the ids of the answered requests. Signals `asked` when the
/// first get is answered.
async fn answered(
    stream: io::Result<impl AsyncRead + AsyncWrite + Unpin>,
    asked: SyncSender<()>,
) -> Vec<u64> {
    let mut stream = stream.unwrap();
    assert!(matches!(greet(&mut stream).await, Ok(Greeting::Welcome(_))));
    stream.write_all(&put()).await.unwrap();
    let mut decoder = FrameDecoder::new(CLIENT_FRAME_BYTES);
    let mut answered = Vec::new();
    loop {
        let mut some = BytesMut::with_capacity(4_096);
        match stream.read_buf(&mut some).await {
            Ok(0) | Err(_) => break,
            Ok(_) => decoder.buffer().extend_from_slice(&some),
        }
        while let Some(frame) = decoder.next_frame().unwrap() {
            let (request_id, _) = read_message::<Response>(frame).unwrap();
            answered.push(request_id);
            if request_id == 1 {
                stream.write_all(&gets()).await.unwrap();
            } else {
                // Only the first signal is received.
                let _ = asked.try_send(());
            }
        }
    }
    answered.sort_unstable();
    answered
}

/// Closing a QUIC connection discards unacknowledged data, however long ago it was written.
#[test]
fn every_request_that_a_stopping_node_took_gets_its_answer() {
    let mut cluster = provisioned_with(1, false);
    let client = cluster.authority.issue_client(SystemTime::now()).unwrap();
    let tls = identity::dial(&credentials(&cluster.authority, &client), ALPN_CLIENT).unwrap();
    let node = &mut cluster.nodes[0];
    for is_quic in [true, false] {
        node.start();
        let (asked, has_asked) = sync_channel(1);
        let (config, tls) = (node.config.clone(), tls.clone());
        let asking = thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                // Once the TCP port accepts, the QUIC port is open too.
                let tcp = tls_stream(&config, tls.clone()).await;
                match is_quic {
                    true => answered(quic_stream(&config, tls).await, asked).await,
                    false => answered(tcp, asked).await,
                }
            })
        });
        has_asked.recv().unwrap();
        node.stop().unwrap();
        assert_eq!(asking.join().unwrap(), (1..GETS.end).collect::<Vec<u64>>(), "QUIC: {is_quic}");
    }
}

/// The bulk thread drives these connections, so it must keep running until they are closed.
#[test]
fn a_stopping_node_closes_its_bulk_connections() {
    let mut cluster = started(1);
    let peer = cluster.authority.issue_node(NodeId(1), SystemTime::now()).unwrap();
    let tls = identity::dial(&credentials(&cluster.authority, &peer), ALPN_PEER).unwrap();
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    config.initial_dst_cid_provider(Arc::new(|| ConnectionId::new(b"kv bulk\0of this test")));
    let node = &mut cluster.nodes[0];
    let (address, name) = (node.config.listen.peers, node.config.node.id.dns_name());
    let reason = Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        let connection = endpoint.connect_with(config, address, &name).unwrap().await.unwrap();
        while connection.stats().frame_rx.handshake_done == 0 {
            tokio::task::yield_now().await;
        }
        node.stop().unwrap();
        connection.closed().await
    });
    assert!(matches!(reason, ConnectionError::ApplicationClosed(_)), "{reason:?}");
}
