//! Fetches the next page of a listing while a command processes the current one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvorum_client::pages::{Page, Pages};
use kvorum_client::{Bucket, OperationError};
use kvorum_protocol::Key;
use kvorum_protocol::message::ListDone;
use tokio::task::JoinSet;

/// Fetches the page that begins after a key.
type Fetch<P, E> = dyn Fn(Option<Key>) -> BoxFuture<'static, Result<P, E>> + Send + Sync;

/// A listing with pages of the type `P`. Dropping it cancels its request.
pub(crate) struct ReadAhead<P, E> {
    fetch: Arc<Fetch<P, E>>,
    /// At most one request, which hands the listing's progress back with its result.
    pending: JoinSet<(Pages, Result<Option<P>, E>)>,
}

impl<P: Page<Cursor = Key> + Send + 'static, E: Send + 'static> ReadAhead<P, E> {
    /// Requests the first page.
    pub(crate) fn new<F: Future<Output = Result<P, E>> + Send + 'static>(
        fetch: impl Fn(Option<Key>) -> F + Send + Sync + 'static,
    ) -> ReadAhead<P, E> {
        let fetch = Arc::new(move |after| fetch(after).boxed());
        let mut listing = ReadAhead { fetch, pending: JoinSet::new() };
        listing.request(Pages::new());
        listing
    }

    fn request(&mut self, mut pages: Pages) {
        let fetch = self.fetch.clone();
        self.pending.spawn(async move {
            let page = pages.next(|after| fetch(after)).await;
            (pages, page)
        });
    }

    /// The next page; `None` after the last one. After an error, another call resumes the listing.
    pub(crate) async fn next(&mut self) -> Result<Option<P>, E> {
        let Some(ended) = self.pending.join_next().await else { return Ok(None) };
        let (pages, page) = ended.expect("a listing does not panic");
        if pages.has_more() {
            self.request(pages);
        }
        page
    }
}

/// Lists the keys that begin with `prefix` at a quorum. A single replica may be behind, and would silently omit keys.
pub(crate) fn quorum_listing(
    bucket: &Bucket,
    prefix: &Bytes,
    deadline: Duration,
) -> ReadAhead<ListDone, OperationError> {
    let request = bucket.list(prefix.clone()).quorum().deadline(deadline);
    ReadAhead::new(move |after| {
        let request = request.clone().resume(after);
        async move { Ok(request.send().await?.answer) }
    })
}
