//! Bounds the chunks of an `aws-chunked` body, so that a request can reserve the memory for one.
//!
//! Unsigned chunks are split as they arrive. Signed ones cannot be split, so a large one is refused.

use std::collections::VecDeque;

use bytes::Bytes;
use s3s::{S3Result, s3_error};

use crate::error::require;
use crate::limits;

/// A chunk's size, its signature and the line end.
const LINE_BYTES: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Size,
    /// This many bytes of the chunk remain.
    Payload(usize),
    LineEnd,
    /// `s3s` bounds these itself.
    Trailers,
}

pub(super) struct Chunks {
    is_signed: bool,
    state: State,
    line: Vec<u8>,
    /// The largest signed chunk so far.
    pub(super) largest: usize,
}

impl Chunks {
    pub(super) fn new(is_signed: bool) -> Chunks {
        Chunks { is_signed, state: State::Size, line: Vec::new(), largest: 0 }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state == State::Trailers
    }

    pub(super) fn feed(&mut self, mut bytes: Bytes, out: &mut VecDeque<Bytes>) -> S3Result<()> {
        // Signed chunks pass unchanged, and are only measured below. Unsigned ones are split into smaller chunks.
        let is_signed = self.is_signed;
        if is_signed {
            out.push_back(bytes.clone());
        }
        let mut emit = |parts: &[Bytes]| {
            if !is_signed {
                out.extend(parts.iter().cloned());
            }
        };
        while !bytes.is_empty() {
            match self.state {
                State::Trailers => emit(&[std::mem::take(&mut bytes)]),
                State::Payload(left) => {
                    let length = left.min(bytes.len());
                    emit(&[
                        format!("{length:x}\r\n").into(),
                        bytes.split_to(length),
                        "\r\n".into(),
                    ]);
                    self.state =
                        if length == left { State::LineEnd } else { State::Payload(left - length) };
                }
                State::Size | State::LineEnd => {
                    let end = memchr::memchr(b'\n', &bytes);
                    self.line
                        .extend_from_slice(&bytes.split_to(end.map_or(bytes.len(), |end| end + 1)));
                    require!(
                        self.line.len() <= LINE_BYTES,
                        IncompleteBody,
                        "A chunk's header is too long."
                    );
                    if end.is_some() {
                        self.end_line()?;
                    }
                    if self.has_ended() {
                        emit(&["0\r\n".into()]);
                    }
                }
            }
        }
        Ok(())
    }

    fn end_line(&mut self) -> S3Result<()> {
        let line = std::mem::take(&mut self.line);
        if self.state == State::LineEnd {
            require!(line == b"\r\n", IncompleteBody, "A chunk is longer than announced.");
            self.state = State::Size;
            return Ok(());
        }
        let digits =
            str::from_utf8(&line).ok().and_then(|it| it.strip_suffix("\r\n")?.split(';').next());
        // `s3s` reads only eight digits, and must see the same size.
        let digits = digits.filter(|it| !self.is_signed || it.len() <= 8);
        let size = digits.and_then(|it| usize::from_str_radix(it, 16).ok());
        let size =
            size.ok_or_else(|| s3_error!(IncompleteBody, "A chunk does not begin with its size."))?;
        if self.is_signed {
            require!(
                size <= limits::BUFFERED_BYTES,
                EntityTooLarge,
                "A signed chunk has at most 16 MiB."
            );
            self.largest = self.largest.max(size);
        }
        self.state = if size == 0 { State::Trailers } else { State::Payload(size) };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::Chunks;
    use crate::fuzz::Target;

    fn split(input: &[u8], step: usize) -> Option<Vec<u8>> {
        let (mut chunks, mut out) = (Chunks::new(false), VecDeque::new());
        input.chunks(step).try_for_each(|it| chunks.feed(it.to_vec().into(), &mut out)).ok()?;
        chunks.has_ended().then(|| Vec::from(out).concat())
    }

    #[test]
    fn an_unsigned_chunk_is_split_where_it_arrives_split() {
        let expected = b"2\r\nhe\r\n3\r\nllo\r\n0\r\na:b\r\n\r\n";
        assert_eq!(split(b"5\r\nhello\r\n0\r\na:b\r\n\r\n", 5).unwrap(), expected);
    }

    #[test]
    fn fuzz_chunks() {
        Target::new(["5\r\nhello\r\n1;a=b\r\n!\r\n0\r\na:b\r\n\r\n"]).run(|input| {
            let input = &input[..input.len().min(1_024)];
            let by_bytes = split(input, 1);
            assert_eq!(split(input, 7).and_then(|it| split(&it, 1)), by_bytes);
            by_bytes.map(drop)
        });
    }
}
