//! Streams the bytes of large values out of a cluster, and into uploads.
//!
//! An import passes on a value's last piece only if the length and hash match those in the value's line, and an upload without all its
//! pieces fails. A truncated or damaged value therefore never becomes visible.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeBounds;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::TryFutureExt;
use futures_util::stream::{self, BoxStream, StreamExt};
use kvorum_client::Client;
use kvorum_protocol::message::GetValue;
use kvorum_protocol::{BucketName, Key};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

use crate::connect::explain;
use crate::copy::write::fingerprint::{Fingerprint, Hasher};
use crate::terminal::failure::Outcome;

/// The bytes of a large value. Nothing is read before the first piece is requested.
pub(crate) type Pieces = BoxStream<'static, Outcome<Bytes>>;

/// Reads a range of exactly this value, not of one that has replaced it.
pub(crate) fn of_value(
    client: &Client,
    (bucket, key): (&BucketName, &Key),
    value: &GetValue,
    range: impl RangeBounds<u64>,
) -> Pieces {
    let open = client.bucket_named(bucket.clone()).open(key.to_bytes(), value).exact().range(range);
    let pieces = open.send().map_ok(|reader| {
        stream::try_unfold(reader, |mut reader| async {
            Ok(reader.next().await?.map(|piece| (piece, reader)))
        })
    });
    let client = client.clone();
    pieces
        .try_flatten_stream()
        .map(move |piece| piece.map_err(|error| explain::large_read(&error, &client.topology())))
        .boxed()
}

/// The capacity of an upload's queue, in pieces.
const PIECES_WAITING: usize = 4;

/// The large values whose pieces have yet to be read.
#[derive(Default)]
pub(crate) struct Announced {
    /// The line number and fingerprint of each value, in file order.
    values: VecDeque<(u64, Fingerprint)>,
    /// Hashes the first value in the queue.
    hasher: Hasher,
}

impl Announced {
    pub(crate) fn add(&mut self, line: u64, value: Fingerprint) {
        self.values.push_back((line, value));
    }

    /// Hashes the next piece, and verifies the value if the piece completes it.
    ///
    /// # Errors
    /// It belongs to no value, or completes a value with the wrong length or hash.
    pub(crate) fn take(&mut self, piece: &[u8]) -> Result<(), String> {
        let (line, value) = *self.values.front().ok_or("a piece that belongs to no value")?;
        self.hasher.add(piece);
        if self.hasher.bytes() >= value.bytes {
            self.values.pop_front();
            if std::mem::take(&mut self.hasher).end() != value {
                return Err(format!(
                    "the pieces up to here are not the value of line {line}: its length or hash differs"
                ));
            }
        }
        Ok(())
    }

    /// Checks that all pieces have arrived.
    ///
    /// # Errors
    /// Some are missing.
    pub(crate) fn end(&mut self) -> Result<(), String> {
        match std::mem::take(self).values.front() {
            Some((line, _)) => Err(format!("pieces of the value of line {line} are missing")),
            None => Ok(()),
        }
    }
}

/// Routes pieces to their uploads. Dropping it fails the incomplete ones.
#[derive(Default)]
pub(crate) struct Feed {
    /// Each upload with the number of bytes that it still needs.
    values: VecDeque<(u64, mpsc::Sender<Bytes>)>,
}

impl Feed {
    /// Adds a non-empty value. Its reader must be consumed or dropped before the next value receives data.
    pub(crate) fn open(&mut self, bytes: u64) -> Incoming {
        let (sender, mut pieces) = mpsc::channel(PIECES_WAITING);
        self.values.push_back((bytes, sender));
        Incoming::new(
            bytes,
            stream::poll_fn(move |context| pieces.poll_recv(context)).map(Ok).boxed(),
        )
    }

    /// Passes on a piece that [`Announced`] has accepted.
    pub(crate) async fn give(&mut self, piece: Bytes) {
        let (left, sender) = self.values.front_mut().expect("it was announced");
        *left -= piece.len() as u64;
        // The reader is dropped if the cluster already has the value.
        let _ = sender.send(piece).await;
        if *left == 0 {
            self.values.pop_front();
        }
    }
}

/// A reader for one value's bytes.
pub(crate) struct Incoming {
    pieces: Pieces,
    piece: Bytes,
    /// Bytes that have not been read.
    left: u64,
}

impl Incoming {
    pub(crate) fn new(bytes: u64, pieces: Pieces) -> Incoming {
        Incoming { pieces, piece: Bytes::new(), left: bytes }
    }
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.piece.is_empty() && self.left > 0 {
            let piece = ready!(self.pieces.poll_next_unpin(context))
                .transpose()
                .map_err(io::Error::other)?;
            self.piece = piece
                .ok_or_else(|| io::Error::other("the input ends before the value's last piece"))?;
        }
        let length = self.piece.len().min(buffer.remaining());
        buffer.put_slice(&self.piece.split_to(length));
        self.left -= length as u64;
        Poll::Ready(Ok(()))
    }
}
