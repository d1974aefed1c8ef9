//! Sends `100 Continue` for a request without a body, as Amazon does. `hyper` sends it only when a body is read.
//!
//! Without it, boto3 takes the next one on the connection for a response, and libs3 gives up on a copy after a second. With it, libs3 ignores
//! the copy's result. So a request like that of libs3, which has no length, gets it only if its answer is slow.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_LENGTH, EXPECT};
use hyper::{Request, Version};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::limits;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// The state of one connection.
#[derive(Default)]
pub(crate) struct Interim {
    /// How many of the last bytes of [`CONTINUE`] have yet to be written.
    unsent: AtomicUsize,
    sent: Notify,
}

/// After what time this request gets the interim response; `None` if it needs none from here.
pub(crate) fn delay_for(request: &Request<Incoming>) -> Option<Duration> {
    let expected = request.headers().get(EXPECT);
    let is_expected =
        expected.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    if !is_expected || !request.body().is_end_stream() || request.version() != Version::HTTP_11 {
        return None;
    }
    if request.headers().contains_key(CONTENT_LENGTH) {
        Some(Duration::ZERO)
    } else {
        Some(limits::LATE_CONTINUE)
    }
}

impl Interim {
    /// Returns the result of `answer`. The interim response precedes it, unless it is ready within the `delay`.
    pub(crate) async fn precede<T>(
        &self,
        delay: Option<Duration>,
        mut answer: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        let Some(delay) = delay else { return answer.await };
        if !delay.is_zero()
            && let Ok(response) = timeout(delay, &mut answer).await
        {
            return response;
        }
        self.unsent.store(CONTINUE.len(), Ordering::Relaxed);
        self.sent.notified().await;
        answer.await
    }
}

/// A connection that writes the interim response when `hyper` flushes it. All earlier responses have been written by then.
pub(crate) struct WithInterim<'a, T> {
    pub(crate) io: T,
    pub(crate) interim: &'a Interim,
}

impl<T: AsyncRead + Unpin> AsyncRead for WithInterim<'_, T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WithInterim<'_, T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let unsent @ 1.. = self.interim.unsent.load(Ordering::Relaxed) {
            let rest = &CONTINUE[CONTINUE.len() - unsent..];
            let written = ready!(Pin::new(&mut self.io).poll_write(context, rest))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.interim.unsent.store(unsent - written, Ordering::Relaxed);
            if written == unsent {
                self.interim.sent.notify_one();
            }
        }
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
