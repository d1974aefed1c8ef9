//! The input of a put: bytes in memory, a file or a stream.
//!
//! A part may have to be resent. Bytes and files are simply read again. For a stream, the current part is spooled to an unlinked temporary
//! file, to avoid holding 64 MiB in memory.

use std::fmt;
use std::fs::{self, File, Metadata};
use std::io::{self, Cursor};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader, ReadBuf};
use tokio::task::spawn_blocking;

/// The input of a put. Create it from bytes or a file with `into()`, or with [`Source::stream`] or [`Source::chunks`].
pub struct Source(Kind);

enum Kind {
    Bytes(Bytes),
    File(Arc<File>, Stamp),
    Stream(Stream),
}

/// A file's length and modification time, used to detect changes.
type Stamp = (u64, Option<SystemTime>);

fn stamp(metadata: &Metadata) -> Stamp {
    (metadata.len(), metadata.modified().ok())
}

/// A stream and its current part.
struct Stream {
    reader: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    /// Where the part begins in the value.
    part: u64,
    /// Bytes of the part read so far, all spooled to `kept`.
    read: u64,
    kept: Option<Arc<File>>,
}

impl From<Bytes> for Source {
    fn from(bytes: Bytes) -> Source {
        Source(Kind::Bytes(bytes))
    }
}

impl From<Vec<u8>> for Source {
    fn from(bytes: Vec<u8>) -> Source {
        Bytes::from(bytes).into()
    }
}

/// Reads the whole file, ignoring its cursor. A large file must not change during the upload. A pipe or device is read as a stream.
impl From<File> for Source {
    fn from(file: File) -> Source {
        match file.metadata() {
            Ok(metadata) if metadata.is_file() => {
                Source(Kind::File(Arc::new(file), stamp(&metadata)))
            }
            _ => Source::stream(tokio::fs::File::from_std(file)),
        }
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match &self.0 {
            Kind::Bytes(_) => "bytes",
            Kind::File(..) => "a file",
            Kind::Stream(_) => "a stream",
        })
    }
}

impl Source {
    /// Reads a stream to its end.
    pub fn stream(reader: impl AsyncRead + Send + Unpin + 'static) -> Source {
        let reader = BufReader::new(Box::new(reader) as Box<dyn AsyncRead + Send + Unpin>);
        Source(Kind::Stream(Stream { reader, part: 0, read: 0, kept: None }))
    }

    /// Concatenates the chunks of an iterator.
    pub fn chunks<I>(chunks: I) -> Source
    where
        I: IntoIterator<Item = Bytes, IntoIter: Send + Unpin + 'static>,
    {
        Source::stream(Chunks { chunks: chunks.into_iter(), rest: Bytes::new() })
    }

    /// A stream of which no part can be read again.
    pub(crate) fn consumed() -> Source {
        let reader = BufReader::new(Box::new(tokio::io::empty()) as Box<_>);
        Source(Kind::Stream(Stream { reader, part: u64::MAX, read: 0, kept: None }))
    }

    /// Peeks at the first `length` bytes without consuming them. Returns fewer only if the source is shorter.
    pub(crate) async fn head(&mut self, length: usize) -> io::Result<Bytes> {
        let Kind::Stream(stream) = &mut self.0 else { return self.read(0, 0, length).await };
        let head = fill(&mut stream.reader, length).await?;
        let nothing: Box<dyn AsyncRead + Send + Unpin> = Box::new(tokio::io::empty());
        let rest = std::mem::replace(&mut stream.reader, BufReader::new(nothing));
        let again = AsyncReadExt::chain(Cursor::new(head.clone()), rest);
        stream.reader = BufReader::new(Box::new(again));
        Ok(head)
    }

    /// Whether the source ends at `at`. A stream must have been read up to that offset.
    pub(crate) async fn ends_at(&mut self, at: u64) -> io::Result<bool> {
        match &mut self.0 {
            Kind::Stream(stream) => Ok(stream.reader.fill_buf().await?.is_empty()),
            _ => Ok(self.read(at, 0, 1).await?.is_empty()),
        }
    }

    /// Whether the part that begins at `part` can still be read.
    pub(crate) fn has(&self, part: u64) -> bool {
        !matches!(&self.0, Kind::Stream(stream) if part < stream.part)
    }

    /// Fails if the source is a file that has been modified, since the data read may mix old and new content.
    pub(crate) async fn check_unchanged(&mut self) -> io::Result<()> {
        let Kind::File(file, given) = &self.0 else { return Ok(()) };
        let file = Arc::clone(file);
        match stamp(&off_the_runtime(move || file.metadata()).await?) == *given {
            true => Ok(()),
            false => Err(io::Error::other("it changed while it was read, and was not stored")),
        }
    }

    /// Whether the source is a file longer than `bytes`.
    pub(crate) fn exceeds(&self, bytes: u64) -> bool {
        matches!(&self.0, Kind::File(_, (length, _)) if *length > bytes)
    }

    /// Whether all of it can be read again.
    pub(crate) fn is_repeatable(&self) -> bool {
        !matches!(self.0, Kind::Stream(_))
    }

    /// Reads `length` bytes at `offset` in the part that starts at `part`, or fewer at the end of the value. Parts must be read in order,
    /// each from its beginning.
    pub(crate) async fn read(
        &mut self,
        part: u64,
        offset: u64,
        length: usize,
    ) -> io::Result<Bytes> {
        match &mut self.0 {
            Kind::Bytes(bytes) => {
                let all = bytes.len() as u64;
                let from = (part + offset).min(all);
                let to = (from + length as u64).min(all);
                Ok(bytes.slice(from as usize..to as usize))
            }
            Kind::File(file, _) => read_at(file, part + offset, length).await,
            Kind::Stream(stream) => stream.read(part, offset, length).await,
        }
    }
}

impl Stream {
    async fn read(&mut self, part: u64, offset: u64, length: usize) -> io::Result<Bytes> {
        if part != self.part {
            (self.part, self.read) = (part, 0);
        }
        let file = match &self.kept {
            Some(file) => Arc::clone(file),
            None => {
                Arc::clone(self.kept.insert(Arc::new(unlinked_file().await.map_err(spool_error)?)))
            }
        };
        let again = usize::try_from(self.read - offset).unwrap_or(length).min(length);
        let known = read_at(&file, offset, again).await.map_err(spool_error)?;
        if again == length {
            return Ok(known);
        }
        let fresh = fill(&mut self.reader, length - again).await?;
        let (kept, at) = (fresh.clone(), self.read);
        off_the_runtime(move || file.write_all_at(&kept, at)).await.map_err(spool_error)?;
        self.read += fresh.len() as u64;
        Ok(if known.is_empty() { fresh } else { [known, fresh].concat().into() })
    }
}

/// Adapts an iterator of chunks to a reader.
struct Chunks<I> {
    chunks: I,
    rest: Bytes,
}

impl<I: Iterator<Item = Bytes> + Unpin> AsyncRead for Chunks<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            let Some(chunk) = self.chunks.next() else { return Poll::Ready(Ok(())) };
            self.rest = chunk;
        }
        let length = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest[..length]);
        self.rest.advance(length);
        Poll::Ready(Ok(()))
    }
}

/// Reads `length` bytes, fewer only at the end.
async fn fill(reader: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<Bytes> {
    let mut bytes = BytesMut::with_capacity(length);
    let mut reader = reader.take(length as u64);
    // Stop when the buffer is full, or it would double in size just to detect the end.
    while bytes.len() < length && reader.read_buf(&mut bytes).await? > 0 {}
    Ok(bytes.freeze())
}

/// Like [`fill`], at an offset in a file.
async fn read_at(file: &Arc<File>, at: u64, length: usize) -> io::Result<Bytes> {
    let file = Arc::clone(file);
    off_the_runtime(move || {
        let (mut bytes, mut read) = (vec![0; length], 0);
        while read < length {
            match file.read_at(&mut bytes[read..], at + read as u64) {
                Ok(0) => break,
                Ok(more) => read += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        bytes.truncate(read);
        Ok(bytes.into())
    })
    .await
}

/// Creates a private temporary file that disappears when its last handle closes.
async fn unlinked_file() -> io::Result<File> {
    off_the_runtime(|| {
        let path = std::env::temp_dir().join(format!(".kvorum-{:032x}", rand::random::<u128>()));
        let mut options = File::options();
        let file = options.read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        fs::remove_file(&path)?;
        Ok(file)
    })
    .await
}

/// Names the temporary directory in the error, so that it is not mistaken for an error of the stream.
fn spool_error(error: io::Error) -> io::Error {
    let directory = std::env::temp_dir();
    let message = format!(
        "a large value is buffered in the temporary directory {}, which failed: {error}. Set TMPDIR to a directory with 64 MiB free",
        directory.display()
    );
    io::Error::new(error.kind(), message)
}

/// Runs file I/O on a blocking thread.
async fn off_the_runtime<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use bytes::Bytes;

    use super::Source;

    #[tokio::test]
    async fn the_part_under_way_can_be_read_again_and_a_stream_forgets_those_before_it() {
        let text = Bytes::from_static(b"abcdefghijklmnopqrstuvwxyz");
        let directory = std::env::temp_dir().join(format!("{:032x}", rand::random::<u128>()));
        let mut file = File::create_new(&directory).expect("created");
        file.write_all(&text).expect("written");
        let file = File::open(&directory).expect("there");
        std::fs::remove_file(&directory).expect("there");
        let chunks = || text.chunks(3).map(Bytes::copy_from_slice).collect::<Vec<_>>();
        for mut source in [text.clone().into(), file.into(), Source::chunks(chunks())] {
            assert_eq!(source.head(4).await.expect("read"), "abcd");
            for part in [0, 10, 20] {
                assert!(!source.ends_at(part).await.expect("read"), "{source:?}");
                for length in [3, 4] {
                    let mut read = Vec::new();
                    while read.len() < 10 {
                        let offset = read.len() as u64;
                        let more = source.read(part, offset, length.min(10 - read.len())).await;
                        let more = more.expect("read");
                        read.extend_from_slice(&more);
                        if more.is_empty() {
                            break;
                        }
                    }
                    let from = part as usize;
                    assert_eq!(read, text[from..text.len().min(from + 10)], "{source:?}");
                }
            }
            assert!(source.ends_at(26).await.expect("read"));
            assert_eq!((source.has(0), source.has(20)), (source.is_repeatable(), true));
        }
    }
}
