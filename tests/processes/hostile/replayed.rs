//! Replays a recorded TLS connection byte for byte.
//!
//! The value that it wrote has since been replaced. If the node accepted the replay, the old value would reappear.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::task::spawn_blocking;

use crate::hostile::attacks::until_the_end;
use crate::hostile::frames;
use crate::hostile::targets::{PATIENCE, Port, Shown, Targets};
use crate::hostile::workload::{BUCKET, bucket, config};

/// The key that the recorded connection writes.
pub(super) const KEY: &[u8] = b"replayed";

/// The value that replaces the recorded one, and must survive every replay.
pub(super) const VALUE: &[u8] = b"what was put later";

/// The encrypted bytes that a client sent on one TLS connection.
pub(super) struct Recording(Vec<u8>);

impl Recording {
    /// Records a connection that puts `KEY`, then overwrites the key on another connection.
    pub(super) async fn make(targets: &Arc<Targets>) -> Recording {
        let stream = targets.tcp(Port::Tls, 0).await.expect("a connection");
        let stream = stream.into_std().expect("a socket");
        let client_targets = targets.clone();
        let said = spawn_blocking(move || put_once(&client_targets, stream));
        let said = said.await.expect("no panic").expect("a put");
        let bucket = bucket(config(targets, 1)).await;
        let held = bucket.get(KEY).send().await.expect("a get").answer;
        assert_eq!(held.values.len(), 1, "what is replayed was put");
        bucket.put(KEY, VALUE).send().await.expect("a put");
        Recording(said)
    }

    /// Sends the recording on a new connection.
    pub(super) async fn replay(&self, targets: &Targets) -> io::Result<()> {
        let mut stream = targets.tcp(Port::Tls, 0).await?;
        stream.write_all(&self.0).await?;
        until_the_end(&mut stream, PATIENCE).await
    }
}

/// A socket that records the bytes written to it.
struct Listening {
    stream: TcpStream,
    said: Vec<u8>,
}

impl Read for Listening {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl Write for Listening {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.stream.write(bytes)?;
        self.said.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Sends a greeting and a put, and returns the bytes written to the socket.
fn put_once(targets: &Targets, stream: TcpStream) -> io::Result<Vec<u8>> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let name = ServerName::try_from(targets.node(Port::Tls, 0).dns_name()).expect("a DNS name");
    let tls = targets.tls(Port::Tls, 0, Shown::Certificate).clone();
    let client = rustls::ClientConnection::new(tls, name).map_err(io::Error::other)?;
    let mut tls = rustls::StreamOwned::new(client, Listening { stream, said: Vec::new() });
    for said in [frames::hello(), frames::latest(1, BUCKET, KEY)] {
        tls.write_all(&said)?;
        let mut length = [0; 4];
        tls.read_exact(&mut length)?;
        tls.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize])?;
    }
    Ok(tls.sock.said)
}
