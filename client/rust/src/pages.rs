//! Reads a listing page by page.
//!
//! A page may be short or even empty, and still not be the last. Only its cursor says whether the listing has ended.
//!
//! ```no_run
//! # async fn example(carts: kvorum_client::Bucket) -> Result<(), kvorum_client::OperationError> {
//! use kvorum_client::pages::Pages;
//!
//! let mut pages = Pages::new();
//! while let Some(page) = pages.next(|after| carts.list("cart/").resume(after).send()).await? {
//!     println!("{} keys", page.items.len());
//! }
//! # Ok(())
//! # }
//! ```

use bytes::Bytes;
use kvorum_protocol::Key;
use kvorum_protocol::message::{AtRiskPage, DigestPage, ListDone, Uploads, VersionPage};

use crate::bucket::Reply;

/// One page of a listing.
pub trait Page {
    /// A position in the listing.
    type Cursor: Clone;

    /// The position after which the next page begins; `None` if this page is the last.
    fn cursor(&self) -> Option<Self::Cursor>;
}

macro_rules! pages {
    ($($page:ty: $cursor:ty),*) => {$(
        impl Page for $page {
            type Cursor = $cursor;

            fn cursor(&self) -> Option<$cursor> {
                self.next.clone()
            }
        }
    )*};
}
pages!(ListDone: Key, VersionPage: Key, DigestPage: Key, Uploads: Key, AtRiskPage: Bytes);

impl<P: Page> Page for Reply<P> {
    type Cursor = P::Cursor;

    fn cursor(&self) -> Option<P::Cursor> {
        self.answer.cursor()
    }
}

/// The progress of a listing.
#[derive(Clone, Debug)]
pub struct Pages<Cursor = Key> {
    after: Option<Cursor>,
    has_more: bool,
}

impl<Cursor: Clone> Pages<Cursor> {
    /// Begins with the first page.
    pub fn new() -> Pages<Cursor> {
        Pages::resume(None)
    }

    /// Begins after this position, if there is one.
    pub fn resume(after: Option<Cursor>) -> Pages<Cursor> {
        Pages { after, has_more: true }
    }

    /// Whether the last page is still to come.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// The next page; `None` after the last one. `fetch` gets the position after which that page begins.
    ///
    /// # Errors
    /// That of `fetch`. After an error or a cancellation, another call asks for the same page again.
    pub async fn next<P, E, F>(
        &mut self,
        fetch: impl FnOnce(Option<Cursor>) -> F,
    ) -> Result<Option<P>, E>
    where
        P: Page<Cursor = Cursor>,
        F: Future<Output = Result<P, E>>,
    {
        if !self.has_more {
            return Ok(None);
        }
        let page = fetch(self.after.clone()).await?;
        self.after = page.cursor();
        self.has_more = self.after.is_some();
        Ok(Some(page))
    }
}

impl<Cursor: Clone> Default for Pages<Cursor> {
    fn default() -> Pages<Cursor> {
        Pages::new()
    }
}

#[cfg(test)]
mod tests {
    use super::{Page, Pages};

    /// A page without items, which has only its cursor.
    #[derive(Debug, PartialEq)]
    struct Empty(Option<u8>);

    impl Page for Empty {
        type Cursor = u8;

        fn cursor(&self) -> Option<u8> {
            self.0
        }
    }

    #[tokio::test]
    async fn a_listing_continues_after_an_empty_page_and_resumes_after_an_error() {
        let (mut pages, mut asked) = (Pages::new(), Vec::new());
        for answer in [Ok(Empty(Some(7))), Err("unavailable"), Ok(Empty(None))] {
            assert!(pages.has_more());
            let is_error = answer.is_err();
            let fetch = |after| {
                asked.push(after);
                async { answer }
            };
            assert_eq!(pages.next(fetch).await.is_err(), is_error);
        }
        assert_eq!(asked, [None, Some(7), Some(7)]);
        let unused = |_| async { Err::<Empty, _>("the listing has ended") };
        assert_eq!(pages.next(unused).await, Ok(None));
    }
}
