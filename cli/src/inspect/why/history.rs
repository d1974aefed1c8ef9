//! The versions of a key in a `consensus` bucket. They follow each other, so they are no siblings.

use kvorum_client::Bucket;
use kvorum_protocol::Key;
use kvorum_protocol::explain::{Explanation, Verdict};

use crate::terminal::output::units;

/// A summary of a key's versions.
#[derive(Clone, Copy, Debug)]
pub(super) struct History {
    /// The number of versions, including delete markers.
    count: usize,
    /// The revision of the newest one.
    pub(super) newest: Option<u64>,
    /// The newest one is known to be a delete marker.
    pub(super) is_deleted: bool,
}

impl History {
    /// Replica reports show a delete marker as an empty value, so the key is read if the owners agree.
    /// Otherwise that read could repair the difference that is being investigated.
    pub(super) async fn of(bucket: &Bucket, key: &Key, explanation: &Explanation) -> History {
        let reported = &explanation.siblings.0;
        if explanation.verdict == Verdict::Agree
            && let Ok(read) = bucket.versions(key.to_bytes(), None).await
        {
            let newest = read.answer.versions.first();
            return History {
                count: read.answer.versions.len(),
                newest: newest.map(|version| version.revision()),
                is_deleted: newest.is_some_and(|version| version.is_marker),
            };
        }
        let newest = reported.iter().map(|one| one.version.dot.counter).max();
        History { count: reported.len(), newest, is_deleted: false }
    }

    /// As in `3 versions, the newest is revision 7`.
    pub(super) fn text(&self) -> String {
        let Some(revision) = self.newest else { return "no live value".to_owned() };
        let newest = match self.is_deleted {
            true => format!("revision {revision}, a delete marker"),
            false => format!("revision {revision}"),
        };
        match self.count {
            1 => format!("1 version: {newest}"),
            count => format!("{}, the newest is {newest}", units::plural(count as u64, "version")),
        }
    }
}
