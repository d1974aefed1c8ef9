//! Merges the pages of several scans by key.
//!
//! The pages end at different keys. A key is *settled*, and may be returned, once no open scan can produce a smaller one. The scan that is
//! furthest behind is continued until the result page is full or all scans are complete.

use std::collections::BTreeMap;

use kvorum_protocol::{Key, Rollup, limits as bounds};
use kvorum_store::Wanted;

use super::page::{LiveKey, Page};
use crate::peer_message::{PeerEntry, PeerPage};

#[derive(Clone, PartialEq, Eq, Debug)]
enum State {
    /// A page has been requested.
    Asked,
    /// It has returned a page and has more.
    Paused,
    /// It is complete or has been replaced.
    Closed,
}

#[derive(Clone)]
struct Position {
    /// The last key that it returned, or its starting point.
    last: Option<Key>,
    state: State,
}

/// The keys received so far, and the position of each scan.
#[derive(Clone)]
pub(super) struct Pages {
    limit: usize,
    wanted: Wanted,
    rollup: Rollup,
    positions: Vec<Position>,
    /// Only the keys that match `wanted`. Others, such as tombstones, just advance their scan's position.
    entries: BTreeMap<Key, LiveKey>,
}

impl Pages {
    /// Creates a merge without scans, for a page of up to `limit` keys.
    pub(super) fn new(limit: usize, wanted: Wanted, rollup: Rollup) -> Pages {
        Pages { limit, wanted, rollup, positions: Vec::new(), entries: BTreeMap::new() }
    }

    /// Discards the keys. Old scans keep their numbers, so that a late reply is not attributed to a new scan.
    pub(super) fn reset(&mut self, rollup: Rollup) {
        self.entries.clear();
        self.rollup = rollup;
    }

    /// Adds a scan for the keys that follow `after`.
    pub(super) fn add(&mut self, after: Option<Key>) {
        self.positions.push(Position { last: after, state: State::Asked });
    }

    /// Where a scan's next page begins.
    pub(super) fn position(&self, scan: usize) -> Option<&Key> {
        self.positions[scan].last.as_ref()
    }

    /// Whether this scan has a request in flight.
    pub(super) fn awaits(&self, scan: usize) -> bool {
        self.positions.get(scan).is_some_and(|position| position.state == State::Asked)
    }

    pub(super) fn is_open(&self, scan: usize) -> bool {
        self.positions[scan].state != State::Closed
    }

    /// Adds a scan's page. A page that claims more keys without advancing closes the scan, which would otherwise never end.
    pub(super) fn take(&mut self, scan: usize, page: PeerPage) {
        let position = &mut self.positions[scan];
        let last = page.through.or_else(|| page.entries.last().map(|last| last.key.clone()));
        position.state = if page.more && last.is_some() { State::Paused } else { State::Closed };
        let wanted = self.wanted;
        let is_wanted = |entry: &PeerEntry| match wanted {
            Wanted::Keys => entry.siblings > 0,
            Wanted::Siblings => entry.siblings > 1,
            Wanted::Uploads => !entry.uploads.is_empty(),
        };
        for entry in page.entries.into_iter().filter(is_wanted) {
            if let Some(found) = self.entries.get_mut(&entry.key) {
                found.agreeing += usize::from(entry.digest.is_some() && found.entry == entry);
            } else if self.rollup.make_room(&mut self.entries, &entry.key) {
                self.entries.insert(
                    entry.key.clone(),
                    LiveKey { entry, agreeing: 1, versions: Vec::new() },
                );
            }
        }
        if let Some(last) = last {
            let skipped = self.rollup.skipped(&self.entries, &last);
            position.last = Some(skipped.as_ref().map_or(last, Rollup::end_of));
        }
    }

    /// Ends a scan and returns its position.
    pub(super) fn close(&mut self, scan: usize) -> Option<Key> {
        self.positions[scan].state = State::Closed;
        self.positions[scan].last.clone()
    }

    /// The result page, once `enough` keys are settled or all scans are closed.
    pub(super) fn finished(&self, enough: usize) -> Option<Page> {
        let is_enough = self.settled().count() >= enough;
        (is_enough || self.open().next().is_none()).then(|| self.page())
    }

    /// A page of the keys that are settled so far.
    pub(super) fn cut_short(&self) -> Page {
        self.page()
    }

    /// The paused scans that block the merge.
    pub(super) fn held_up_by(&self) -> Vec<usize> {
        let Some(bound) = self.bound() else { return Vec::new() };
        let holds_up = |position: &Position| {
            position.state == State::Paused && position.last.as_ref() == bound
        };
        let scans = self.positions.iter().enumerate();
        scans.filter(|(_, position)| holds_up(position)).map(|(scan, _)| scan).collect()
    }

    /// Records that a scan's next page is requested.
    pub(super) fn proceed(&mut self, scan: usize) {
        self.positions[scan].state = State::Asked;
    }

    fn page(&self) -> Page {
        let mut bytes = 0;
        let fits = |found: &&LiveKey| {
            bytes += found.entry.key.as_bytes().len();
            bytes <= bounds::LIST_PAGE_BYTES
        };
        let entries: Vec<LiveKey> =
            self.settled().take(self.limit).take_while(fits).cloned().collect();
        let given = entries.last().map(|found| found.entry.key.clone());
        let next = if entries.len() < self.entries.len() {
            given.or_else(|| self.bound().flatten().cloned())
        } else {
            // All received keys are returned, so the next page starts at the slowest scan's position.
            self.bound().flatten().cloned()
        };
        Page { entries, next, rollup: self.rollup.clone(), detail_bytes: 0 }
    }

    /// The keys before which no further key can arrive.
    fn settled(&self) -> impl Iterator<Item = &LiveKey> {
        let bound = self.bound();
        self.entries
            .values()
            .take_while(move |found| bound.is_none_or(|bound| Some(&found.entry.key) <= bound))
    }

    /// The smallest position among the open scans. `None` if all are closed.
    fn bound(&self) -> Option<Option<&Key>> {
        self.open().map(|position| position.last.as_ref()).min()
    }

    fn open(&self) -> impl Iterator<Item = &Position> {
        self.positions.iter().filter(|position| position.state != State::Closed)
    }
}
