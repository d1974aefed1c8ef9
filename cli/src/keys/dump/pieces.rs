//! The bytes of large values on their way from the lines of an import to their uploads.
//!
//! The last piece of a value is handed on only if the whole is what its line has announced, and an upload that lacks a piece fails. So no key comes to
//! show a part of a value, or a damaged one.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

use crate::keys::dump::fingerprint::{Fingerprint, Hasher};

/// Pieces that wait for their upload.
const PIECES_WAITING: usize = 4;

/// The large values whose pieces have yet to be read.
#[derive(Default)]
pub(crate) struct Announced {
    /// Each with the number of its line.
    values: VecDeque<(u64, Fingerprint)>,
    /// Of the first one.
    hasher: Hasher,
}

impl Announced {
    /// One more, at this line.
    pub(crate) fn add(&mut self, line: u64, value: Fingerprint) {
        self.values.push_back((line, value));
    }

    /// Takes the next piece.
    ///
    /// # Errors
    /// It belongs to no value, or ends another one than was announced.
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

    /// No more of their pieces come.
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

/// Hands pieces to the values that they belong to. When it is dropped, those fail that lack some.
#[derive(Default)]
pub(crate) struct Feed {
    /// Each with the bytes that it lacks.
    values: VecDeque<(u64, mpsc::Sender<Bytes>)>,
}

impl Feed {
    /// One more value, of at least one byte. It has to be read or dropped before the next one gets anything.
    pub(crate) fn open(&mut self, bytes: u64) -> Incoming {
        let (sender, pieces) = mpsc::channel(PIECES_WAITING);
        self.values.push_back((bytes, sender));
        Incoming { pieces, piece: Bytes::new(), left: bytes }
    }

    /// Hands on a piece that [`Announced`] has taken.
    pub(crate) async fn give(&mut self, piece: Bytes) {
        let (left, sender) = self.values.front_mut().expect("it was announced");
        *left -= piece.len() as u64;
        // Nobody reads a value that is there already.
        let _ = sender.send(piece).await;
        if *left == 0 {
            self.values.pop_front();
        }
    }
}

/// The bytes of one value, as they come.
pub(crate) struct Incoming {
    pieces: mpsc::Receiver<Bytes>,
    piece: Bytes,
    /// Bytes that have not been read.
    left: u64,
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.piece.is_empty() && self.left > 0 {
            let piece = ready!(self.pieces.poll_recv(context));
            self.piece = piece
                .ok_or_else(|| io::Error::other("the input ends before the value's last piece"))?;
        }
        let length = self.piece.len().min(buffer.remaining());
        buffer.put_slice(&self.piece.split_to(length));
        self.left -= length as u64;
        Poll::Ready(Ok(()))
    }
}
