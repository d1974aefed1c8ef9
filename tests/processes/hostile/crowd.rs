//! Thousands of idle connections that have completed the greeting.
//!
//! They use many source addresses, because one address gets at most half of a node's connection slots.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use kvorum_protocol::limits::CLIENT_FRAME_BYTES;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::hostile::frames;
use crate::hostile::targets::{PATIENCE, Port, Targets, connect};

/// The last octet of the first source address, and the number of source addresses.
const FIRST_SOURCE: u8 = 10;
const SOURCES: usize = 16;

/// The idle connections.
pub(super) struct Crowd(Vec<TcpStream>);

impl Crowd {
    /// Opens up to `size` connections, and stops at the first failure.
    pub(super) async fn gather(targets: &Arc<Targets>, size: usize) -> Crowd {
        let mut crowd = Vec::new();
        for number in 0..size {
            match greeted(targets, number).await {
                Ok(stream) => crowd.push(stream),
                Err(error) => {
                    eprintln!("the crowd ends at {number}: {error}");
                    break;
                }
            }
        }
        Crowd(crowd)
    }

    /// Returns the number of connections opened, and the number still open.
    pub(super) fn disperse(self) -> (usize, usize) {
        let is_open = |stream: &&TcpStream| {
            let read = stream.try_read(&mut [0]);
            matches!(read, Err(error) if error.kind() == io::ErrorKind::WouldBlock)
        };
        (self.0.len(), self.0.iter().filter(is_open).count())
    }
}

/// Opens a connection and exchanges greetings.
async fn greeted(targets: &Targets, number: usize) -> io::Result<TcpStream> {
    let source = Ipv4Addr::new(127, 0, 0, FIRST_SOURCE + (number % SOURCES) as u8);
    let node = number / SOURCES % targets.count(Port::Plain);
    let mut stream = connect(source, targets.address(Port::Plain, node)).await?;
    stream.write_all(&frames::hello()).await?;
    let length = timeout(PATIENCE, stream.read_u32()).await?? as usize;
    assert!(length <= CLIENT_FRAME_BYTES, "a greeting, and not {length} bytes");
    stream.read_exact(&mut vec![0; length]).await?;
    Ok(stream)
}
