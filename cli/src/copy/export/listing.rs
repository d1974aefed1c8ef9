//! Lists the keys of a bucket for an export.
//!
//! An ordinary listing of a `consensus` bucket fails at a corrupt key, so such a bucket is listed by its digests. Other buckets are not,
//! because releases without `consensus` buckets cannot list digests either.

use std::time::Duration;

use bytes::Bytes;
use kvorum_client::{Client, OperationError};
use kvorum_protocol::message::{Bucket, ListDone};
use kvorum_protocol::{Key, MergeRule};

use crate::copy::scan::{KeyRange, Scan};
use crate::keys::read_ahead::{ReadAhead, quorum_listing};
use crate::terminal::failure::Outcome;

pub(super) enum Listing {
    Keys(KeyRange, ReadAhead<ListDone, OperationError>),
    Digests(Scan),
}

impl Listing {
    pub(super) fn new(
        client: &Client,
        bucket: &Bucket,
        prefix: &Bytes,
        deadline: Duration,
    ) -> Listing {
        let range = KeyRange {
            client: client.clone(),
            bucket: bucket.name.clone(),
            prefix: prefix.clone(),
            patience: deadline,
        };
        if bucket.settings.rule == MergeRule::Consensus {
            return Listing::Digests(range.scan());
        }
        let pages = quorum_listing(&range.keys(), prefix, deadline);
        Listing::Keys(range, pages)
    }

    /// The next keys, each with the size of its values. Some of them may be deleted.
    pub(super) async fn next_page(&mut self) -> Outcome<Option<Vec<(Key, u64)>>> {
        match self {
            Listing::Keys(range, pages) => {
                let page = pages.next().await.map_err(|error| range.unlisted(&error))?;
                let Some(page) = page else { return Ok(None) };
                Ok(Some(page.items.into_iter().map(|item| (item.key, item.value_bytes)).collect()))
            }
            Listing::Digests(scan) => {
                let Some(items) = scan.next_page().await? else { return Ok(None) };
                Ok(Some(items.into_iter().map(|item| (item.key, item.value_bytes)).collect()))
            }
        }
    }
}
