//! Frames: how messages are separated in a stream. A frame is a big-endian `u32` length and that many bytes.
//!
//! A client's frame holds one array `[tag, request id, field, ...]`. The client chooses the request id, and the answer repeats it.
//! Answers come in any order.

use bytes::{Buf, Bytes, BytesMut};

use crate::codec::{DecodeError, Fields, Reader, Tagged, Writer};

/// Bytes of the length in front of a frame.
const LENGTH_BYTES: usize = 4;

/// A frame that must not be sent, or a stream that can no longer be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Longer than the limit. A writer has appended nothing. A reader has to close the connection, since it cannot find the next frame
    /// without receiving this one.
    #[error("a frame of {length} bytes, at most {limit} are allowed")]
    TooLong {
        /// Bytes of the frame.
        length: usize,
        /// The limit.
        limit: usize,
    },
}

/// Appends a frame to `out`; `body` writes its content.
///
/// # Errors
/// [`FrameError::TooLong`] above `limit` bytes; `out` is then unchanged.
pub fn write_frame(
    out: &mut Vec<u8>,
    limit: usize,
    body: impl FnOnce(&mut Writer<'_>),
) -> Result<(), FrameError> {
    let start = out.len();
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    body(&mut Writer::new(out));
    let length = out.len() - start - LENGTH_BYTES;
    if length > limit {
        out.truncate(start);
        return Err(FrameError::TooLong { length, limit });
    }
    out[start..start + LENGTH_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    Ok(())
}

/// Completes a frame whose last field is sent from another buffer, so that it is not copied. `frame` was written with an empty byte string
/// in that field, and gets the header of one with `length` bytes instead.
///
/// # Panics
/// If the frame does not end with an empty byte string.
pub fn announce_last_field(frame: &mut Vec<u8>, length: usize) {
    const NO_BYTES: [u8; 2] = [0xc4, 0];
    assert!(frame.ends_with(&NO_BYTES), "the last field is an empty byte string");
    frame.truncate(frame.len() - NO_BYTES.len());
    rmp::encode::write_bin_len(frame, length as u32).expect("writing into memory cannot fail");
    let frame_length = frame.len() - LENGTH_BYTES + length;
    frame[..LENGTH_BYTES].copy_from_slice(&(frame_length as u32).to_be_bytes());
}

/// Like [`announce_last_field`], for a field that `trailing` bytes of the frame follow. Returns those, to be sent after the field.
///
/// # Panics
/// If no empty byte string precedes them.
pub fn announce_inner_field(frame: &mut Vec<u8>, length: usize, trailing: usize) -> Vec<u8> {
    let rest = frame.split_off(frame.len() - trailing);
    announce_last_field(frame, length);
    let frame_length = frame.len() - LENGTH_BYTES + length + trailing;
    frame[..LENGTH_BYTES].copy_from_slice(&(frame_length as u32).to_be_bytes());
    rest
}

/// Splits a byte stream into frames.
#[derive(Debug)]
pub struct FrameDecoder {
    buffer: BytesMut,
    limit: usize,
}

impl FrameDecoder {
    /// A decoder that refuses frames above `limit` bytes.
    pub fn new(limit: usize) -> FrameDecoder {
        FrameDecoder { buffer: BytesMut::new(), limit }
    }

    /// Changes the limit. The first frame of a connection has a lower one, because its sender is not authenticated yet.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// The buffer to which received bytes are appended.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// The next whole frame without its length, or `None` when more bytes are needed.
    ///
    /// # Errors
    /// [`FrameError::TooLong`]. Every later call returns the same error.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(head) = self.buffer.first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*head) as usize;
        if length > self.limit {
            return Err(FrameError::TooLong { length, limit: self.limit });
        }
        if self.buffer.len() < LENGTH_BYTES + length {
            return Ok(None);
        }
        self.buffer.advance(LENGTH_BYTES);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }

    /// Bytes still needed to complete the current frame, if its length is known and within the limit.
    pub fn missing(&self) -> usize {
        let length = self.buffer.first_chunk().map(|head| u32::from_be_bytes(*head) as usize);
        let length = length.filter(|length| *length <= self.limit);
        length.map_or(0, |length| (LENGTH_BYTES + length).saturating_sub(self.buffer.len()))
    }

    /// Whether no partial frame is buffered. If the stream ends while this is false, it was truncated.
    pub fn is_between_frames(&self) -> bool {
        self.buffer.is_empty()
    }
}

/// A client frame that could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct BadMessage {
    /// The request id, if it was readable, so that the receiver can send an error response.
    pub request_id: Option<u64>,
    /// What was wrong.
    pub error: DecodeError,
}

/// Appends a client message as a frame: `[tag, request id, field, ...]`.
///
/// # Errors
/// [`FrameError::TooLong`] above `limit` bytes; `out` is then unchanged.
pub fn write_message<M: Tagged>(
    out: &mut Vec<u8>,
    limit: usize,
    request_id: u64,
    message: &M,
) -> Result<(), FrameError> {
    write_frame(out, limit, |writer| message.write_tagged(Some(request_id), writer))
}

/// Decodes the content of a client frame.
///
/// # Errors
/// [`BadMessage`]: the frame itself was whole, so the connection can continue.
pub fn read_message<M: Tagged>(body: Bytes) -> Result<(u64, M), BadMessage> {
    let mut reader = Reader::new(body);
    let (tag, request_id, fields) =
        read_head(&mut reader).map_err(|error| BadMessage { request_id: None, error })?;
    let message = read_rest(tag, reader, fields);
    message
        .map(|message| (request_id, message))
        .map_err(|error| BadMessage { request_id: Some(request_id), error })
}

/// Reads the request id from the start of a client frame's body; `None` if it is unreadable. The first 24 bytes are always enough.
pub fn read_request_id(beginning: Bytes) -> Option<u64> {
    read_head(&mut Reader::new(beginning)).ok().map(|(_, request_id, _)| request_id)
}

fn read_head(reader: &mut Reader) -> Result<(u32, u64, Fields), DecodeError> {
    let mut fields = reader.open()?;
    let tag = reader.field(&mut fields)?;
    let request_id = reader.field(&mut fields)?;
    Ok((tag, request_id, fields))
}

fn read_rest<M: Tagged>(
    tag: u32,
    mut reader: Reader,
    mut fields: Fields,
) -> Result<M, DecodeError> {
    let message = M::read_tagged(tag, &mut reader, &mut fields)?;
    reader.close(fields)?;
    reader.finish()?;
    Ok(message)
}
