//! Merges the pages of several scans by key.
//!
//! The pages end at different keys. A key may be returned only if no unfinished scan can still bring a smaller one, that is, up to the
//! smallest of their last keys. A scan whose page ends there is continued until there is enough, or everything.

use std::collections::BTreeMap;

use kvorum_protocol::{Key, Rollup, limits as bounds};
use kvorum_store::Wanted;

use super::page::{Found, Page};
use crate::peer_message::{PeerEntry, PeerPage};

/// How far a scan is.
#[derive(Clone, PartialEq, Eq, Debug)]
enum State {
    /// Its next page is on its way.
    Asked,
    /// It has brought a page and has more.
    Paused,
    /// It has brought everything, or is replaced by others.
    Closed,
}

#[derive(Clone)]
struct Position {
    /// The last key it brought, or where it began.
    last: Option<Key>,
    state: State,
}

/// The keys that scans have brought, and how far each is.
#[derive(Clone)]
pub(super) struct Pages {
    limit: usize,
    wanted: Wanted,
    rollup: Rollup,
    positions: Vec<Position>,
    /// Wanted keys only: a tombstone moves its scan's position and is forgotten.
    entries: BTreeMap<Key, Found>,
}

impl Pages {
    /// No scans yet; the page is to hold `limit` keys.
    pub(super) fn new(limit: usize, wanted: Wanted, rollup: Rollup) -> Pages {
        Pages { limit, wanted, rollup, positions: Vec::new(), entries: BTreeMap::new() }
    }

    /// Forgets what was brought. The scans so far keep their numbers, so that a late answer is not taken for that of a new one.
    pub(super) fn begin_anew(&mut self, rollup: Rollup) {
        self.entries.clear();
        self.rollup = rollup;
    }

    /// One more scan, asked for its keys behind `after`.
    pub(super) fn add(&mut self, after: Option<Key>) {
        self.positions.push(Position { last: after, state: State::Asked });
    }

    /// Where a scan's next page begins.
    pub(super) fn position(&self, scan: usize) -> Option<&Key> {
        self.positions[scan].last.as_ref()
    }

    /// Whether a page of this scan is on its way.
    pub(super) fn awaits(&self, scan: usize) -> bool {
        self.positions.get(scan).is_some_and(|position| position.state == State::Asked)
    }

    /// Whether this scan has not brought everything yet.
    pub(super) fn is_open(&self, scan: usize) -> bool {
        self.positions[scan].state != State::Closed
    }

    /// Takes a scan's page. A page that claims to have more without getting any farther would go on for ever, and is the last.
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
                self.entries.insert(entry.key.clone(), Found { entry, agreeing: 1 });
            }
        }
        if let Some(last) = last {
            let skipped = self.rollup.skipped(&self.entries, &last);
            position.last = Some(skipped.as_ref().map_or(last, Rollup::end_of));
        }
    }

    /// Ends a scan, and says how far it was.
    pub(super) fn close(&mut self, scan: usize) -> Option<Key> {
        self.positions[scan].state = State::Closed;
        self.positions[scan].last.clone()
    }

    /// The page, if enough is settled or nothing more can come.
    pub(super) fn finished(&self) -> Option<Page> {
        let is_enough = self.settled().count() >= self.limit;
        (is_enough || self.open().next().is_none()).then(|| self.page())
    }

    /// Whatever is settled by now; more may follow behind it.
    pub(super) fn cut_short(&self) -> Page {
        self.page()
    }

    /// The scans whose next page everybody waits for, and who have not been asked for it yet.
    pub(super) fn held_up_by(&self) -> Vec<usize> {
        let Some(bound) = self.bound() else { return Vec::new() };
        let holds_up = |position: &Position| {
            position.state == State::Paused && position.last.as_ref() == bound
        };
        let scans = self.positions.iter().enumerate();
        scans.filter(|(_, position)| holds_up(position)).map(|(scan, _)| scan).collect()
    }

    /// A scan is asked for its next page.
    pub(super) fn go_on(&mut self, scan: usize) {
        self.positions[scan].state = State::Asked;
    }

    fn page(&self) -> Page {
        let mut bytes = 0;
        let fits = |found: &&Found| {
            bytes += found.entry.key.as_bytes().len();
            bytes <= bounds::LIST_PAGE_BYTES
        };
        let entries: Vec<Found> =
            self.settled().take(self.limit).take_while(fits).cloned().collect();
        let given = entries.last().map(|found| found.entry.key.clone());
        let next = if entries.len() < self.entries.len() {
            given.or_else(|| self.bound().flatten().cloned())
        } else {
            // Everything known is given out, so the next page begins where the slowest scan stands.
            self.bound().flatten().cloned()
        };
        Page { entries, next, rollup: self.rollup.clone() }
    }

    /// The keys up to which nothing more can arrive.
    fn settled(&self) -> impl Iterator<Item = &Found> {
        let bound = self.bound();
        self.entries
            .values()
            .take_while(move |found| bound.is_none_or(|bound| Some(&found.entry.key) <= bound))
    }

    /// The smallest position of an open scan; none when none is open.
    fn bound(&self) -> Option<Option<&Key>> {
        self.open().map(|position| position.last.as_ref()).min()
    }

    fn open(&self) -> impl Iterator<Item = &Position> {
        self.positions.iter().filter(|position| position.state != State::Closed)
    }
}
