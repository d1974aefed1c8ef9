//! A bounded in-memory log of recent events on keys, for `kv key why`.
//!
//! Machines log the events that explain a record's state: a new version, a merge and its cause, or a write that missed an owner. New events
//! overwrite the oldest, and a query reports how far back the log reaches. Logging writes one slot of a ring buffer, and never changes the
//! engine's behaviour.
//!
//! The log also records when each peer went up or down, and when anti-entropy with it last completed.

use std::collections::BTreeMap;

use kvorum_protocol::RecordKey;
use kvorum_protocol::limits::WHY_EVENTS;
use kvorum_protocol::message::{Happened, KeyEvent, PeerSight};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

/// Identifies a key in the log. The key's hash alone would not, because it is the same in every generation of a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EventKey(u128);

impl EventKey {
    pub(crate) fn of(key: &RecordKey) -> EventKey {
        EventKey::with_hash(key, key.key_hash())
    }

    /// Like [`EventKey::of`], for a key whose hash is already known.
    pub(crate) fn with_hash(key: &RecordKey, hash: KeyHash) -> EventKey {
        EventKey(hash.0 ^ u128::from(key.bucket.generation().unwrap_or(0)))
    }
}

#[derive(Clone, Copy, Debug)]
struct Noted {
    key: EventKey,
    at_ns: u64,
    what: Happened,
}

/// When a peer last went down, came up and completed anti-entropy, in monotonic nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
struct PeerHistory {
    down_at_ns: Option<u64>,
    up_at_ns: Option<u64>,
    compared_ns: Option<u64>,
}

/// The logged events of one key.
pub(crate) struct KeyHistory {
    pub(crate) events: Vec<KeyEvent>,
    /// The list is complete for this many milliseconds into the past.
    pub(crate) remembers_ms: u64,
    /// The time since the engine's first input.
    pub(crate) up_ms: u64,
}

/// The event log.
#[derive(Clone, Debug)]
pub(crate) struct Events {
    most: usize,
    /// A ring buffer. Once it is full, `next` is the oldest entry.
    ring: Vec<Noted>,
    next: usize,
    began_ns: Option<u64>,
    /// The time of the most recently overwritten event.
    forgot_ns: Option<u64>,
    /// Bounded, because only members can connect.
    sights: BTreeMap<NodeId, PeerHistory>,
}

impl Events {
    /// An empty log with room for `most` events.
    pub(crate) fn new(most: usize) -> Events {
        let (ring, sights) = (Vec::new(), BTreeMap::new());
        Events { most, ring, next: 0, began_ns: None, forgot_ns: None, sights }
    }

    /// Records the time of the engine's first input.
    pub(crate) fn begin(&mut self, now: Now) {
        self.began_ns.get_or_insert(now.mono_ns);
    }

    /// Logs an event for a key.
    pub(crate) fn note(&mut self, now: Now, key: EventKey, what: Happened) {
        let noted = Noted { key, at_ns: now.mono_ns, what };
        if self.ring.len() < self.most {
            self.ring.push(noted);
        } else if let Some(oldest) = self.ring.get_mut(self.next) {
            self.forgot_ns = Some(oldest.at_ns);
            *oldest = noted;
            self.next = if self.next + 1 < self.most { self.next + 1 } else { 0 };
        }
    }

    pub(crate) fn on_peer_up(&mut self, now: Now, node: NodeId) {
        self.sights.entry(node).or_default().up_at_ns = Some(now.mono_ns);
    }

    pub(crate) fn on_peer_down(&mut self, now: Now, node: NodeId) {
        self.sights.entry(node).or_default().down_at_ns = Some(now.mono_ns);
    }

    /// Records a completed anti-entropy exchange with a peer.
    pub(crate) fn compared(&mut self, now: Now, node: NodeId) {
        self.sights.entry(node).or_default().compared_ns = Some(now.mono_ns);
    }

    /// A peer's recent history.
    pub(crate) fn sight(&self, now: Now, node: NodeId, up: bool) -> PeerSight {
        let sight = self.sights.get(&node).copied().unwrap_or_default();
        let ago = |at_ns: Option<u64>| at_ns.map(|at_ns| ago_ms(now, at_ns));
        let (fell_ms, rose_ms) = (ago(sight.down_at_ns), ago(sight.up_at_ns));
        PeerSight { node, up, fell_ms, rose_ms, compared_ms: ago(sight.compared_ns) }
    }

    /// The events of a key, oldest first.
    pub(crate) fn about(&self, now: Now, key: EventKey) -> KeyHistory {
        let (newer, older) = self.ring.split_at(self.next.min(self.ring.len()));
        let of_key = older.iter().chain(newer).filter(|noted| noted.key == key);
        let found: Vec<&Noted> = of_key.collect();
        let (cut, told) = found.split_at(found.len().saturating_sub(WHY_EVENTS));
        let told = told.iter();
        let events = told
            .map(|noted| KeyEvent { ago_ms: ago_ms(now, noted.at_ns), what: noted.what })
            .collect();
        let up_ms = self.began_ns.map_or(0, |began_ns| ago_ms(now, began_ns));
        let forgot_ns = cut.last().map(|noted| noted.at_ns).max(self.forgot_ns);
        let remembers_ms = forgot_ns.map_or(up_ms, |forgot_ns| ago_ms(now, forgot_ns));
        KeyHistory { events, remembers_ms, up_ms }
    }
}

fn ago_ms(now: Now, at_ns: u64) -> u64 {
    now.mono_ns.saturating_sub(at_ns) / NS_PER_MS
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::limits::WHY_EVENTS;
    use kvorum_protocol::message::Happened;
    use kvorum_ring::NodeId;
    use kvorum_store::Now;

    use super::{EventKey, Events};

    const A: EventKey = EventKey(1);
    const B: EventKey = EventKey(2);

    fn at(ms: u64) -> Now {
        Now { mono_ns: ms * 1_000_000, wall_ms: 7 }
    }

    fn ages(events: &Events, now: Now, key: EventKey) -> (Vec<u64>, u64) {
        let remembered = events.about(now, key);
        (remembered.events.iter().map(|event| event.ago_ms).collect(), remembered.remembers_ms)
    }

    #[test]
    fn a_keys_events_are_told_in_order_and_no_other_keys() {
        let mut events = Events::new(8);
        events.begin(at(0));
        events.note(at(1), A, Happened::HintDropped);
        events.note(at(2), B, Happened::FoundDamaged);
        events.note(at(3), A, Happened::Reclaimed);
        assert_eq!(ages(&events, at(10), A), (vec![9, 7], 10), "and nothing was forgotten");
        assert_eq!(ages(&events, at(10), EventKey(3)), (vec![], 10));
    }

    #[test]
    fn the_newest_push_out_the_oldest_and_it_is_told_how_far_back_memory_goes() {
        let mut events = Events::new(4);
        events.begin(at(0));
        for ms in 1..=6 {
            events.note(at(ms), if ms % 2 == 0 { A } else { B }, Happened::HintDropped);
        }
        assert_eq!(ages(&events, at(10), A), (vec![6, 4], 8), "what happened at 2 is forgotten");
        assert_eq!(ages(&events, at(10), B), (vec![7, 5], 8));
        assert_eq!(events.ring.len(), 4);
    }

    #[test]
    fn of_a_busy_key_the_newest_are_told_and_the_rest_counts_as_forgotten() {
        let mut events = Events::new(WHY_EVENTS + 10);
        events.begin(at(0));
        for ms in 1..=WHY_EVENTS as u64 + 2 {
            events.note(at(ms), A, Happened::HintDropped);
        }
        let (told, remembers_ms) = ages(&events, at(1_000), A);
        assert_eq!((told.len(), told[0], remembers_ms), (WHY_EVENTS, 997, 998));
    }

    #[test]
    fn an_event_takes_what_its_bound_says() {
        assert!(size_of::<super::Noted>() <= 96, "limits::EVENTS tells how much memory they take");
    }

    #[test]
    fn a_memory_of_nothing_holds_nothing() {
        let mut events = Events::new(0);
        events.note(at(1), A, Happened::HintDropped);
        assert!(events.about(at(2), A).events.is_empty());
    }

    #[test]
    fn what_is_seen_of_a_peer_is_its_last_fall_and_rise() {
        let mut events = Events::new(4);
        let node = NodeId(5);
        assert_eq!(events.sight(at(1), node, false).fell_ms, None);
        events.on_peer_up(at(1), node);
        events.on_peer_down(at(4), node);
        events.on_peer_up(at(6), node);
        events.compared(at(8), node);
        let sight = events.sight(at(10), node, true);
        assert_eq!((sight.fell_ms, sight.rose_ms, sight.compared_ms), (Some(6), Some(4), Some(2)));
    }
}
