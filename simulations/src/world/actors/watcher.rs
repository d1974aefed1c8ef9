//! A client that watches the bucket with the clients' own logic ([`kvorum_protocol::watch`]), and its checker (P28).
//!
//! It runs during the faults, pauses at healing so that the final phases can end, and continues once the owners agree. It gets no extra
//! scan then, so a change that it has missed stays missed. Its planted bugs alter the nodes' answers before that logic sees them.

use std::collections::BTreeMap;

use kvorum_node::engine::planted::Planted;
use kvorum_node::engine::{ClientId, Input};
use kvorum_protocol::message::{
    BatchGetState, DigestPage, List, RecentKeys, RecentPage, StateOutcome,
};
use kvorum_protocol::watch::{ChangeQueue, Delivered};
use kvorum_protocol::{EncodedSet, Key, OperationId, Request, RequestOptions, Response};

use crate::checkers::p28_watches::Obligations;
use crate::plan::{Action, Plan, Rule, WatcherPlan};
use crate::streams::{Purpose, Stream};
use crate::violation::{Property, Violation};
use crate::world::{Event, World};

pub(crate) const WATCHER: ClientId = ClientId(1 << 17);

/// The number of turns until the plan's last operation. The watcher pauses after twice as many.
const TURNS: u64 = 40;
const SHORTEST_TURN_NS: u64 = 500_000;

/// A slow request is delayed by up to this many turns.
const SLOW_TURNS: u64 = 20;

/// The pause between turns after healing, and the number of turns within which the watcher must be done.
const HEALED_TURN_NS: u64 = 100_000_000;
const HEALED_TURNS: u64 = 5_000;

#[derive(Debug)]
pub(crate) enum WatcherEvent {
    Turn,
    Request {
        id: u64,
        node: u16,
        request: Request,
    },
    /// An answer or a timeout.
    End {
        id: u64,
        response: Option<Response>,
    },
}

#[derive(Debug, PartialEq)]
enum Asked {
    Poll(u16),
    Page,
    Read(Vec<Key>),
}

#[derive(Debug)]
pub(crate) struct Watcher {
    plan: WatcherPlan,
    bug: Option<Planted>,
    queue: ChangeQueue,
    delivered: Delivered,
    obligations: Obligations,
    members: Vec<u16>,
    /// The requests in flight, each with the turn in which it was sent. Turns are the queue's clock.
    asked: BTreeMap<u64, (Asked, u64)>,
    requests: u64,
    turn: u64,
    turn_ns: u64,
    /// The last turn before the owners agreed.
    stable_turn: Option<u64>,
    random: Stream,
    /// The owners' records, by key and owner index.
    records: BTreeMap<u16, BTreeMap<usize, Option<EncodedSet>>>,
}

impl Watcher {
    /// Its reads repair records, so it does not run beside the planted bugs of other code.
    pub(crate) fn of(plan: &Plan) -> Option<Watcher> {
        let own = plan
            .watcher
            .filter(|_| plan.planted.as_ref().is_none_or(|it| it.contains("-watch-")))?;
        let last_us = plan
            .events
            .iter()
            .rfind(|it| matches!(it.action, Action::Operation(_)))
            .map_or(0, |it| it.at_us);
        Some(Watcher {
            plan: own,
            bug: plan.planted.as_deref().and_then(Planted::named),
            queue: ChangeQueue::new(own.queue_keys.into()),
            delivered: Delivered::default(),
            obligations: Obligations::default(),
            members: Vec::new(),
            asked: BTreeMap::new(),
            requests: 0,
            turn: 0,
            turn_ns: (last_us * 1_000 / TURNS).max(SHORTEST_TURN_NS),
            stable_turn: None,
            random: Stream::new(plan.seed, Purpose::Topology, 301),
            records: BTreeMap::new(),
        })
    }

    fn awaits(&self, wanted: impl Fn(&Asked) -> bool) -> bool {
        self.asked.values().any(|(asked, _)| wanted(asked))
    }

    /// The keys that are being read.
    fn running(&self) -> Vec<Key> {
        let keys = self.asked.values().flat_map(|(asked, _)| match asked {
            Asked::Read(keys) => &keys[..],
            _ => &[],
        });
        keys.cloned().collect()
    }

    /// The delivered keys that a page of a scan covers, and omits or lists with another digest.
    fn differing_keys(&self, page: &DigestPage) -> Vec<Key> {
        let is_covered = |key: &Key| {
            self.delivered.after.as_ref().is_none_or(|after| after < key)
                && page.next.as_ref().is_none_or(|last| key <= last)
        };
        let is_listed = |key: &Key, digest: u128| {
            page.items.iter().any(|item| item.key == *key && item.digest == Some(digest))
        };
        let delivered = self.delivered.digests.iter();
        let differing = delivered.filter(|(key, it)| is_covered(key) && !is_listed(key, **it));
        differing.map(|(key, _)| key.clone()).collect()
    }

    /// Checks that the queue holds a new read of each of these keys. A notice would often hide the lack of one.
    fn check_queued(&self, keys: &[Key]) -> Result<(), Violation> {
        let mut queue = self.queue.clone();
        self.running().iter().for_each(|key| queue.finish(key, true));
        let queued = queue.take(usize::MAX);
        let skipped = keys.iter().find(|key| !queued.contains(key));
        Property::P28.check(skipped.is_none(), || {
            format!("a scan shows that {skipped:?} has changed, but the watcher does not read it")
        })
    }

    /// Whether to request the next page of a scan.
    fn wants_page(&mut self) -> bool {
        if self.awaits(|it| *it == Asked::Page) {
            return false;
        }
        if self.bug == Some(Planted::WatchTrustsRunningReads) && self.queue.has_room_for_scan() {
            // Hides the running reads from the queue while the scan begins.
            let running = self.running();
            running.iter().for_each(|key| self.queue.finish(key, true));
            self.queue.begin_scan();
            running.iter().for_each(|key| _ = self.queue.claim(key));
        }
        Delivered::wants_page(&mut self.queue)
    }

    /// The delay of a request or its answer. Polls may arrive late, and the answers of the other requests may be stale.
    fn delay_ns(&mut self, id: u64, is_answer: bool) -> u64 {
        let slow_turns = match (
            self.asked.get(&id).filter(|_| self.stable_turn.is_none()),
            self.plan.slow,
            is_answer,
        ) {
            (Some((Asked::Poll(_), _)), 1, false) | (Some((Asked::Page, _)), 2, true) => SLOW_TURNS,
            (Some((Asked::Read(_), _)), 3, true) => SLOW_TURNS / 2,
            _ => 0,
        };
        self.random.below(self.turn_ns * slow_turns + self.turn_ns / 4)
    }

    /// The client starts again with nothing but its saved digests.
    fn restart(&mut self) {
        (self.queue, self.delivered.after) = (ChangeQueue::new(self.plan.queue_keys.into()), None);
        self.asked.clear();
        self.obligations = Obligations::default();
        if self.bug == Some(Planted::WatchTrustsState) {
            self.queue.begin_scan();
            self.queue.end_scan();
        }
    }

    pub(crate) fn note_record(&mut self, key: u16, owner: usize, set: Option<EncodedSet>) {
        self.records.entry(key).or_default().insert(owner, set);
    }

    /// The digests that the watcher may have. A value with an expiry may have been read at either side of it.
    ///
    /// In a `consensus` bucket, a read removes an expired value from the owners. One that has expired at `wall_ms` stays there only if
    /// nobody has read it since, and scans omit it.
    fn expected(&self, key: u16, rule: Rule, wall_ms: u64) -> [u128; 2] {
        // In a `consensus` bucket, the last reads may have chosen a state without one of the owners.
        let set = self.records[&key].values().flatten().max_by_key(|set| set.rank());
        let has_value = |set: &&EncodedSet| match rule {
            Rule::Consensus => set.current().is_some(),
            Rule::Siblings | Rule::LossyLww => set.values().next().is_some(),
            // A CRDT is the join of all live states, since each may contain operations that no other has.
            Rule::Counter | Rule::Set | Rule::Map | Rule::Register => set.live() > 0,
        };
        let digest = set.filter(has_value).map_or(0, |set| set.live_digest().0);
        let expires = set.is_some_and(|set| match set.agreement() {
            Some(_) => set.has_expired(wall_ms),
            None => set.has_expired(u64::MAX),
        });
        [digest, if expires { 0 } else { digest }]
    }
}

impl World {
    pub(crate) fn begin_watcher(&mut self) {
        if let Some(watcher) = &self.watcher {
            let delay_ns = watcher.turn_ns * u64::from(watcher.plan.late_turns);
            self.after(delay_ns, Event::Watcher(WatcherEvent::Turn));
        }
    }

    /// Lets the watcher catch up with a stable cluster. Returns false if the plan has none.
    pub(crate) fn resume_watcher(&mut self) -> bool {
        let Some(watcher) = &mut self.watcher else { return false };
        (watcher.stable_turn, watcher.turn_ns) = (Some(watcher.turn), HEALED_TURN_NS);
        self.after(0, Event::Watcher(WatcherEvent::Turn));
        true
    }

    /// P28: the watcher's state equals the cluster's.
    pub(crate) fn check_watcher(&mut self) {
        let Some(watcher) = self.watcher.take() else { return };
        let (_, latest_ms) = self.wall_clocks();
        for key in watcher.records.keys().copied() {
            let expected = watcher.expected(key, self.plan.rule, latest_ms);
            let digest = *watcher.delivered.digests.get(&self.keys[usize::from(key)]).unwrap_or(&0);
            let what = || {
                format!("the watcher has digest {digest:x}, but the owners have {:x}", expected[0])
            };
            self.report(Property::P28.check(expected.contains(&digest), what), None, Some(key));
        }
    }

    pub(crate) fn answer_watcher(&mut self, id: u64, response: Response) {
        let Some(delay_ns) = self.watcher.as_mut().map(|it| it.delay_ns(id, true)) else { return };
        self.after(delay_ns, Event::Watcher(WatcherEvent::End { id, response: Some(response) }));
    }

    pub(crate) fn handle_watcher(&mut self, event: WatcherEvent) {
        let ended = match event {
            WatcherEvent::Request { id, node, request } if self.watcher_reaches(node) => {
                return self.feed(node, Input::Client { client: WATCHER, request_id: id, request });
            }
            WatcherEvent::Request { id, .. } => Some((id, None)),
            WatcherEvent::End { id, response } => Some((id, response)),
            WatcherEvent::Turn => None,
        };
        let Some(mut watcher) = self.watcher.take() else { return };
        match ended {
            Some((id, response)) => self.end_watcher_request(&mut watcher, id, response),
            None if (self.healed || watcher.turn >= 2 * TURNS) && watcher.stable_turn.is_none() => {
            }
            None => self.watcher_turn(&mut watcher),
        }
        self.watcher = Some(watcher);
    }

    /// A client sends to a removed node only while it still polls that node, and scans again once it learns of the removal.
    fn watcher_reaches(&self, node: u16) -> bool {
        let is_polled = self.watcher.as_ref().is_some_and(|it| it.members.contains(&node));
        let is_known = is_polled || !self.is_gone(&self.view.epoch, node);
        is_known && self.nodes[usize::from(node)].is_awake()
    }

    fn watcher_turn(&mut self, watcher: &mut Watcher) {
        watcher.turn += 1;
        if watcher.turn == u64::from(watcher.plan.restart_turn) {
            watcher.restart();
        }
        let present = self.present();
        let is_member = |node: &u16| self.view.epoch.has_owner(self.nodes[usize::from(*node)].id);
        if !watcher.members.iter().all(|node| present.contains(node) && is_member(node)) {
            watcher.obligations.note_gap();
        }
        if watcher.bug != Some(Planted::WatchKeepsMembers) || watcher.turn == 1 {
            watcher.members = present.iter().copied().filter(is_member).collect();
        }
        let ids = watcher.members.iter().map(|node| self.nodes[usize::from(*node)].id);
        watcher.queue.set_members(&Vec::from_iter(ids));
        if watcher.queue.is_empty() && !watcher.queue.needs_scan() {
            self.report(watcher.obligations.check_idle(), None, None);
        }
        if let Some(stable_turn) = watcher.stable_turn {
            let is_heard =
                !watcher.queue.unheard(stable_turn).any(|id| present.contains(&self.number_of(id)));
            if is_heard && watcher.queue.is_empty() && !watcher.queue.needs_scan() {
                return;
            }
            let what = || format!("the watcher does not catch up: {:?}", watcher.queue);
            self.report(
                Property::P19.check(watcher.turn < stable_turn + HEALED_TURNS, what),
                None,
                None,
            );
        }
        for node in watcher.members.clone() {
            if !watcher.awaits(|it| *it == Asked::Poll(node)) {
                self.ask_as_watcher(watcher, Asked::Poll(node));
            }
        }
        if watcher.wants_page() {
            let running = watcher.running();
            watcher.obligations.begin_page(running);
            self.ask_as_watcher(watcher, Asked::Page);
        }
        let keys = watcher.queue.take(watcher.random.between(1, 8) as usize);
        if !keys.is_empty() {
            watcher.obligations.begin_reads(&keys);
            self.ask_as_watcher(watcher, Asked::Read(keys));
        }
        self.after(watcher.turn_ns, Event::Watcher(WatcherEvent::Turn));
    }

    fn ask_as_watcher(&mut self, watcher: &mut Watcher, asked: Asked) {
        watcher.requests += 1;
        let (id, bucket, deadline_ms) =
            (watcher.requests, self.bucket.clone(), if self.healed { 10_000 } else { 500 });
        let options = RequestOptions { deadline_ms, ..RequestOptions::new(OperationId(0)) };
        let any = watcher.random.below(self.nodes.len() as u64) as u16;
        let (node, request) = match &asked {
            Asked::Poll(node) => {
                let position = watcher.queue.position(self.nodes[usize::from(*node)].id);
                (
                    *node,
                    Request::RecentKeys(RecentKeys {
                        bucket,
                        prefix: "k".into(),
                        position,
                        options,
                    }),
                )
            }
            Asked::Page => {
                let (after, limit) = (
                    watcher.delivered.after.clone(),
                    watcher.random.between(1, 2 * self.keys.len() as u64) as u32,
                );
                (any, Request::ListDigests(List { after, limit, ..List::new(bucket, options) }))
            }
            Asked::Read(keys) => (
                any,
                Request::BatchGetState(BatchGetState {
                    bucket,
                    keys: keys.clone(),
                    stored: false,
                    options,
                }),
            ),
        };
        watcher.asked.insert(id, (asked, watcher.turn));
        let delay_ns = watcher.delay_ns(id, false);
        self.after(delay_ns, Event::Watcher(WatcherEvent::Request { id, node, request }));
        let timeout_ns =
            delay_ns + watcher.turn_ns * SLOW_TURNS + u64::from(deadline_ms) * 1_000_000;
        self.after(timeout_ns, Event::Watcher(WatcherEvent::End { id, response: None }));
    }

    fn end_watcher_request(&mut self, watcher: &mut Watcher, id: u64, response: Option<Response>) {
        let Some((asked, turn)) = watcher.asked.remove(&id) else { return };
        self.log(None, None, || format!("watcher: {asked:?}: {response:?}"));
        match (asked, response) {
            (Asked::Poll(node), Some(Response::Recent(mut page))) => {
                // A node that has left since the poll is covered by a scan.
                if watcher.members.contains(&node) {
                    watcher.obligations.require_reads(page.keys.iter().cloned());
                    if page.is_gap {
                        watcher.obligations.note_gap();
                    }
                }
                self.plant_in_poll(watcher, node, &mut page);
                watcher.queue.receive(self.nodes[usize::from(node)].id, turn, page);
            }
            (Asked::Page, Some(Response::Digests(page))) => {
                let differing = watcher.differing_keys(&page);
                watcher.obligations.require_reads(differing.iter().cloned());
                if page.next.is_none() {
                    watcher.obligations.end_scan();
                }
                watcher.delivered.compare(page, &mut watcher.queue);
                self.report(watcher.check_queued(&differing), None, None);
            }
            (Asked::Read(keys), Some(Response::BatchState(done))) => {
                for (key, outcome) in keys.iter().zip(done.outcomes) {
                    match &outcome {
                        StateOutcome::Done(state) => _ = watcher.delivered.note(key, state.digest),
                        _ => watcher.obligations.require_reads([key.clone()]),
                    }
                    watcher.queue.finish(key, matches!(outcome, StateOutcome::Done(_)));
                }
            }
            (Asked::Read(keys), _) => {
                keys.iter().for_each(|key| watcher.queue.finish(key, false));
                watcher.obligations.require_reads(keys);
            }
            _ => {}
        }
    }

    fn plant_in_poll(&self, watcher: &Watcher, node: u16, page: &mut RecentPage) {
        let before = watcher.queue.position(self.nodes[usize::from(node)].id);
        let is_same_buffer = before.map(|it| it.buffer == page.position.buffer);
        let is_first_owner = |key: &Key| {
            Self::number_of_key(key)
                .is_ok_and(|key| self.owners[usize::from(key)].first() == Some(&node))
        };
        match watcher.bug {
            Some(Planted::WatchHearsOneOwner) => page.keys.retain(is_first_owner),
            Some(Planted::WatchScansFirst) => page.is_gap &= before.is_some(),
            Some(Planted::WatchDropsNotice) => page.keys.retain(|key| {
                !watcher.awaits(|it| matches!(it, Asked::Read(keys) if keys.contains(key)))
            }),
            Some(Planted::WatchScansOnce) => page.is_gap &= !watcher.queue.needs_scan(),
            Some(Planted::WatchIgnoresRestart) => page.is_gap &= is_same_buffer != Some(false),
            Some(Planted::WatchIgnoresOverflow) => page.is_gap &= is_same_buffer != Some(true),
            Some(Planted::WatchDropsExcess) => page
                .keys
                .truncate(usize::from(watcher.plan.queue_keys).saturating_sub(watcher.queue.len())),
            Some(Planted::WatchTrustsState) => {
                page.is_gap &= before.is_some() || watcher.turn < watcher.plan.restart_turn.into()
            }
            _ => {}
        }
    }
}
