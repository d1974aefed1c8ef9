//! Maintenance rounds: the order in which a node visits the uploads of which it holds fragments.
//!
//! A round visits the uploads that are not settled. Those that have just changed get an earlier visit, in an *urgent pass*. When there is
//! nothing else to do, the *slow pass* visits all uploads in turn, in case a change has gone unnoticed.
//!
//! A round does no reconstruction itself. It defers that work by [`Margin`], and the work runs between rounds, smallest margin first. The
//! most endangered parts therefore come first, and rounds keep freeing space and finding more urgent work during a long repair. Only parts
//! without any margin keep a round from beginning. Requested visits precede both. So do unchecked uploads, because status and readiness
//! wait for them. A requested visit that has to defer a migration lets other work go next, because the holders that wait for the
//! migration keep repeating their requests.
//!
//! For each margin only the first and last upload are stored, which takes constant memory. The uploads between them are visited again,
//! except those that another holder reconstructs. Failed work waits until a round defers it again.
//!
//! Several visits run at once, but never two of one upload. They begin in this order: a visit that cannot begin yet holds up the later ones.
//!
//! A new layout starts a round at once. The layout change waits for the migration, so an otherwise idle node revisits its
//! [backlog](super::backlog): quickly while that shrinks, and with exponential backoff when it does not. Until the change
//! ends, it does so at least once a minute, because the next round may be hours away.

use std::collections::{BTreeMap, VecDeque};

use kvorum_protocol::Actor;
use kvorum_ring::KeyHash;
use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::holder::Holder;
use crate::bulk::message::UploadName;
use crate::limits;

/// How close a part is to being lost. Smaller is more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Margin {
    /// The part lacks fragments, and can lose this many more.
    Fragments(usize),
    /// The part is complete, but some fragments are misplaced.
    Whole,
}

/// An upload to maintain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Visit {
    pub(crate) upload: UploadName,
    /// Parts up to this margin are reconstructed or migrated. The others are deferred.
    pub(crate) reconstructs: Option<Margin>,
    /// Whether to retry nodes whose last write failed. This happens once per round.
    pub(crate) retries: bool,
    /// Whether an open upload is left to the next round.
    pub(crate) skips_open: bool,
}

impl Visit {
    /// A visit that defers all work.
    fn survey(upload: UploadName) -> Visit {
        Visit { upload, reconstructs: None, retries: false, skips_open: false }
    }

    /// Whether this visit does the work for a part with this margin, rather than defer it.
    pub(crate) fn repairs(&self, margin: Margin) -> bool {
        self.reconstructs.is_some_and(|widest| margin <= widest)
    }

    /// Whether this visit belongs to a round.
    pub(crate) fn is_of_round(&self) -> bool {
        self.reconstructs.is_none() && self.retries
    }

    /// Whether this visit is a retry from the backlog.
    pub(crate) fn is_repeated(&self) -> bool {
        self.reconstructs.is_some() && !self.retries
    }
}

/// Repeated passes over the backlog.
#[derive(Clone, Copy, Debug)]
struct Retry {
    /// The last upload visited in the current pass.
    last: Option<UploadName>,
    /// When the current pass started, or the next one is due.
    at_ns: u64,
    /// The pause before this pass, and the fragments in the backlog when the pause began.
    rest_ms: u64,
    fragments: u64,
}

/// The urgent and the slow pass. Each has the last upload that it has visited, and the time of its next visit.
#[derive(Clone, Copy, Debug)]
struct Passes {
    last_urgent: Option<UploadName>,
    urgent_ns: Option<u64>,
    /// It starts at a random position, so that frequent restarts do not leave the last uploads unvisited.
    last_slow: Option<UploadName>,
    slow_ns: Option<u64>,
    slow_pass_ms: u64,
    slow_visits: u64,
}

#[derive(Clone, Copy, Debug)]
struct Scheduled {
    visit: Visit,
    is_requested: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Round {
    /// `None` if no upload is ever settled. Visits then run one at a time.
    passes: Option<Passes>,
    /// The last upload visited in the current round.
    last: Option<UploadName>,
    running: BTreeMap<UploadName, Scheduled>,
    /// The next visit, while it cannot begin.
    held_up: Option<Scheduled>,
    /// Other work precedes the next requested visit.
    yields: bool,
    began_ns: u64,
    next_ns: u64,
    /// A peer has come up or gone down since the last round began.
    is_hurried: bool,
    /// Open uploads that the urgent pass skips, each until this time.
    resting: BTreeMap<UploadName, u64>,
    /// Requested visits, which come first, whether or not a round is due.
    ordered: VecDeque<UploadName>,
    /// For each margin the next upload to visit, and the last one.
    deferred: BTreeMap<Margin, (UploadName, UploadName)>,
    /// `None` while the backlog is left to the regular rounds.
    again: Option<Retry>,
    /// The last upload visited in the current pass over unchecked uploads.
    checked: Option<UploadName>,
    /// When failed checks are retried.
    check_ns: u64,
}

impl Round {
    /// Rounds with an urgent pass, and a slow pass that begins at this key.
    pub(crate) fn with_passes(slow_pass_ms: u64, key: KeyHash) -> Round {
        let last_slow = Some(UploadName { key, upload: Actor(0) });
        let passes = Passes {
            last_urgent: None,
            urgent_ns: None,
            last_slow,
            slow_ns: None,
            slow_pass_ms,
            slow_visits: 0,
        };
        Round { passes: Some(passes), ..Round::default() }
    }

    /// The visits of the slow pass so far.
    pub(crate) fn slow_visits(&self) -> u64 {
        self.passes.map_or(0, |passes| passes.slow_visits)
    }

    pub(crate) fn most_visits(&self) -> usize {
        if self.passes.is_some() { limits::CONCURRENT_VISITS } else { 1 }
    }

    fn may_visit(&self, holder: &Holder) -> bool {
        let has_room = self.running.len() < self.most_visits();
        has_room && !holder.is_idle() && !holder.is_behind_with_removals()
    }

    /// Reconstruction and migration take memory and bandwidth, so fewer visits may do them.
    fn can_begin(&self, visit: &Visit) -> bool {
        let working = self.running.values().filter(|it| it.visit.reconstructs.is_some());
        !self.running.contains_key(&visit.upload)
            && (visit.reconstructs.is_none() || working.count() < limits::CONCURRENT_REPAIRS)
    }

    /// When the next visit is due, in monotonic nanoseconds. `None` if a running one or a removal has to end first.
    pub(crate) fn next_ns(&self, holder: &Holder) -> Option<u64> {
        if !self.may_visit(holder) {
            return None;
        }
        if let Some(next) = &self.held_up {
            return self.can_begin(&next.visit).then_some(0);
        }
        let is_idle = self.ordered.is_empty() && self.deferred.is_empty();
        let check_ns = (holder.unsettled().unchecked() > 0).then_some(self.check_ns);
        let others = self.again.map(|again| again.at_ns).into_iter().chain(check_ns);
        let passes = self.passes.iter().flat_map(|it| [it.urgent_ns, it.slow_ns]).flatten();
        let next_ns = others.chain(passes).fold(self.next_ns, u64::min);
        Some(if is_idle { next_ns } else { 0 })
    }

    /// A visit to begin now. `is_changing` says that a layout change is running, or that a node has yet to leave.
    pub(crate) fn next(
        &mut self,
        now: Now,
        every_ms: u64,
        is_changing: bool,
        holder: &Holder,
    ) -> Option<Visit> {
        if !self.may_visit(holder) {
            return None;
        }
        let next =
            self.held_up.take().or_else(|| self.choose(now, every_ms, is_changing, holder))?;
        if !self.can_begin(&next.visit) {
            self.held_up = Some(next);
            return None;
        }
        self.running.insert(next.visit.upload, next);
        Some(next.visit)
    }

    fn choose(
        &mut self,
        now: Now,
        every_ms: u64,
        is_changing: bool,
        holder: &Holder,
    ) -> Option<Scheduled> {
        let reconstructs = Some(Margin::Fragments(usize::MAX));
        let yields = std::mem::take(&mut self.yields) && !self.deferred.is_empty();
        let ordered = if yields { None } else { self.ordered.pop_front() };
        let visit = ordered
            .map(|upload| Visit { reconstructs, retries: true, ..Visit::survey(upload) })
            .or_else(|| self.next_unchecked(now, holder))
            .or_else(|| self.next_urgent(now, every_ms, holder))
            .or_else(|| self.next_of_round(now, every_ms, holder))
            .or_else(|| self.next_deferred(holder))
            .or_else(|| self.next_retry(now, every_ms, is_changing, holder))
            .or_else(|| self.next_of_slow_pass(now, every_ms, holder));
        Some(Scheduled { visit: visit?, is_requested: ordered.is_some() })
    }

    fn next_unchecked(&mut self, now: Now, holder: &Holder) -> Option<Visit> {
        if now.mono_ns < self.check_ns {
            return None;
        }
        let last = self.checked;
        self.checked = holder.unsettled().next_unchecked(last);
        // A running visit clears the mark, or else leaves it to the next pass.
        while self.checked.is_some_and(|upload| self.running.contains_key(&upload)) {
            self.checked = holder.unsettled().next_unchecked(self.checked);
        }
        let has_passed = last.is_some() || !self.running.is_empty();
        if self.checked.is_none() && has_passed && holder.unsettled().unchecked() > 0 {
            self.check_ns = now.after_ms(limits::AGAIN_MS);
        }
        self.checked.map(Visit::survey)
    }

    fn next_urgent(&mut self, now: Now, every_ms: u64, holder: &Holder) -> Option<Visit> {
        let passes = self.passes.as_mut()?;
        if passes.urgent_ns.is_some_and(|at_ns| at_ns <= now.mono_ns) {
            if passes.last_urgent.is_none() {
                self.resting.retain(|_, until_ns| *until_ns > now.mono_ns);
            }
            passes.last_urgent = holder.inventory().next_urgent(passes.last_urgent);
            while passes.last_urgent.is_some_and(|upload| self.resting.contains_key(&upload)) {
                passes.last_urgent = holder.inventory().next_urgent(passes.last_urgent);
            }
            if let Some(upload) = passes.last_urgent {
                return Some(Visit { skips_open: true, ..Visit::survey(upload) });
            }
            passes.urgent_ns = None;
        }
        if passes.urgent_ns.is_none() && holder.inventory().has_urgent() {
            passes.urgent_ns =
                Some(now.after_ms(every_ms.div_ceil(limits::URGENT_PASSES_PER_ROUND)));
        }
        None
    }

    fn next_of_slow_pass(&mut self, now: Now, every_ms: u64, holder: &Holder) -> Option<Visit> {
        let (passes, inventory) = (self.passes.as_mut()?, holder.inventory());
        let visits = limits::SLOW_PASS_VISITS.max(inventory.uploads() as u64);
        let pause_ms = limits::SLOW_VISIT_MS.max(passes.slow_pass_ms / visits);
        let first_ns = now.after_ms(pause_ms.max(every_ms));
        if now.mono_ns < *passes.slow_ns.get_or_insert(first_ns) {
            return None;
        }
        passes.slow_ns = Some(now.after_ms(pause_ms));
        let next = inventory.next_upload(passes.last_slow);
        passes.last_slow = next.or_else(|| inventory.next_upload(None));
        // The rounds visit those without a placement. While a holder is down, a visit would clear it, and delay that holder's return.
        let upload = passes.last_slow.filter(|upload| inventory.is_placed_in_reach(*upload))?;
        passes.slow_visits += 1;
        Some(Visit::survey(upload))
    }

    fn next_of_round(&mut self, now: Now, every_ms: u64, holder: &Holder) -> Option<Visit> {
        if now.mono_ns < self.next_ns {
            return None;
        }
        if self.last.is_none() {
            // A round could find nothing more urgent, and would delay this work by one visit for each value at risk.
            if self.passes.is_some() && self.deferred.contains_key(&Margin::Fragments(0)) {
                return None;
            }
            (self.began_ns, self.is_hurried) = (now.mono_ns, false);
        }
        self.last = holder.next_upload(self.last);
        if self.last.is_none() {
            let took_ns = now.mono_ns.saturating_sub(self.began_ns);
            let rest_ns = took_ns.saturating_mul(limits::ROUND_SHARE);
            self.next_ns = now.after_ms(every_ms).max(now.mono_ns.saturating_add(rest_ns));
            if self.is_hurried {
                self.hurry(now);
            }
        }
        self.last.map(|upload| Visit { retries: true, ..Visit::survey(upload) })
    }

    fn next_deferred(&mut self, holder: &Holder) -> Option<Visit> {
        let (margin, (upload, last)) = self.deferred.pop_first()?;
        let following = std::iter::successors(holder.next_upload(Some(upload)), |previous| {
            holder.next_upload(Some(*previous))
        });
        let may_have_work = |upload: &UploadName| {
            holder.unsettled().get(*upload).is_none_or(|entry| !entry.is_left_to_others)
        };
        if let Some(next) = following.take_while(|next| *next <= last).find(may_have_work) {
            self.deferred.insert(margin, (next, last));
        }
        Some(Visit { reconstructs: Some(margin), retries: true, ..Visit::survey(upload) })
    }

    fn next_retry(
        &mut self,
        now: Now,
        every_ms: u64,
        is_changing: bool,
        holder: &Holder,
    ) -> Option<Visit> {
        let again = self.again.as_mut().filter(|again| again.at_ns <= now.mono_ns)?;
        if again.last.is_none() {
            again.at_ns = now.mono_ns;
        }
        again.last = holder.unsettled().next(again.last);
        if let Some(upload) = again.last {
            return Some(Visit { reconstructs: Some(Margin::Whole), ..Visit::survey(upload) });
        }
        let fragments = holder.unsettled().fragments();
        let has_gained = fragments < std::mem::replace(&mut again.fragments, fragments);
        let longest_ms = if is_changing { limits::ROUND_MS } else { u64::MAX };
        let doubled_ms = again.rest_ms.saturating_mul(2).min(longest_ms);
        again.rest_ms = if has_gained { limits::AGAIN_MS } else { doubled_ms };
        let took_ms = (now.mono_ns - again.at_ns) / NS_PER_MS;
        again.at_ns = now.after_ms(again.rest_ms.max(took_ms.min(every_ms)));
        if fragments == 0 || again.rest_ms >= every_ms && !is_changing {
            self.again = None;
        }
        None
    }

    /// Delays the next urgent visit to an open upload. A visit reads the headers of all its parts, and each new part would cause one.
    pub(crate) fn rest(&mut self, upload: UploadName, parts: usize, now: Now, every_ms: u64) {
        let pause_ms = every_ms.min(parts as u64 * limits::OPEN_PART_REST_MS);
        if pause_ms > every_ms.div_ceil(limits::URGENT_PASSES_PER_ROUND) {
            self.resting.insert(upload, now.after_ms(pause_ms));
        }
    }

    /// Schedules a pass over the backlog and resets the backoff.
    pub(crate) fn retry_soon(&mut self, now: Now) {
        let (rest_ms, at_ns) = (limits::AGAIN_MS, now.after_ms(limits::AGAIN_MS));
        let fresh = Retry { last: None, at_ns, rest_ms, fragments: u64::MAX };
        let again = self.again.get_or_insert(fresh);
        *again = Retry { last: again.last, at_ns: again.at_ns.min(at_ns), ..fresh };
    }

    /// Schedules a pass over the backlog, unless one is scheduled.
    pub(crate) fn ensure_retry(&mut self, now: Now) {
        if self.again.is_none() {
            self.retry_soon(now);
        }
    }

    /// Abandons the current round and starts a new one now.
    pub(crate) fn restart(&mut self) {
        (self.last, self.next_ns) = (None, 0);
        self.deferred.clear();
    }

    /// Defers work on an upload. The range never extends backwards, or parts that keep failing would starve later ones.
    pub(crate) fn defer(&mut self, upload: UploadName, margin: Margin) {
        // Visits end in any order, so a new range includes the earlier ones that still run.
        let first = self.running.keys().next().map_or(upload, |lowest| upload.min(*lowest));
        let (_, last) = self.deferred.entry(margin).or_insert((first, upload));
        *last = upload.max(*last);
        let is_requested = self.running.get(&upload).is_some_and(|it| it.is_requested);
        self.yields |= is_requested && margin == Margin::Whole;
    }

    pub(crate) fn finish_visit(&mut self, upload: UploadName) {
        self.running.remove(&upload);
    }

    /// Requests a visit. If the queue is full, the upload is left to a later round.
    pub(crate) fn order(&mut self, upload: UploadName) {
        if self.ordered.len() < limits::ORDERED_UPLOADS && !self.ordered.contains(&upload) {
            self.ordered.push_back(upload);
        }
    }

    /// Starts the next round soon, even if one is running now, because a returning peer may lack fragments.
    pub(crate) fn hurry(&mut self, now: Now) {
        self.is_hurried = true;
        self.next_ns = self.next_ns.min(now.after_ms(limits::HURRY_MS));
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{Actor, PartId};
    use kvorum_ring::{KeyHash, NodeId};
    use kvorum_store::clock::NS_PER_MS;
    use kvorum_store::{FragmentName, Now};

    use super::{Holder, Margin, Round, UploadName};
    use crate::bulk::inventory::Inventory;
    use crate::limits::{CONCURRENT_REPAIRS, CONCURRENT_VISITS, HURRY_MS, ROUND_MS, SLOW_PASS_MS};

    fn holder_of(names: Vec<FragmentName>) -> Holder {
        Holder::new(Inventory::new(NodeId(1), names, None), KeyHash(0), None)
    }

    /// Makes up to `most` due visits to uploads with these margins. Returns the uploads selected for reconstruction.
    fn visit(round: &mut Round, at_ms: u64, margins: &[usize], most: usize) -> Vec<u64> {
        let (key, part) = (KeyHash(0), PartId(0));
        let name = |upload| FragmentName { key, upload: Actor(upload), part, index: 0 };
        let holder = holder_of((0..margins.len() as u64).map(name).collect());
        let (now, mut reconstructed) = (Now { mono_ns: at_ms * NS_PER_MS, wall_ms: 0 }, Vec::new());
        for _ in 0..most {
            let Some(visit) = round.next(now, ROUND_MS, false, &holder) else { break };
            let number = visit.upload.upload.0;
            let margin = Margin::Fragments(margins[number as usize]);
            match Some(margin) <= visit.reconstructs {
                true => reconstructed.push(number),
                false => round.defer(visit.upload, margin),
            }
            round.finish_visit(visit.upload);
        }
        reconstructed
    }

    #[test]
    fn urgent_work_goes_first_and_failed_work_blocks_nothing() {
        let mut round = Round::default();
        assert_eq!(visit(&mut round, 0, &[1, 1, 1, 1], 6), [0, 1]);
        assert_eq!(visit(&mut round, ROUND_MS, &[1, 1, 1, 1, 0], 99), [4, 2, 3]);
    }

    #[test]
    fn visits_run_side_by_side_and_may_end_in_any_order() {
        let name = |upload| FragmentName {
            key: KeyHash(0),
            upload: Actor(upload),
            part: PartId(0),
            index: 0,
        };
        let holder = holder_of((0..CONCURRENT_VISITS as u64).map(name).collect());
        let mut round = Round::with_passes(SLOW_PASS_MS, KeyHash(0));
        let begin_all = |round: &mut Round| {
            Vec::from_iter(std::iter::from_fn(|| {
                round.next(Now::default(), ROUND_MS, false, &holder)
            }))
        };
        let surveys = begin_all(&mut round);
        assert_eq!((surveys.len(), round.next_ns(&holder)), (CONCURRENT_VISITS, None));
        for survey in surveys[1..].iter().rev() {
            round.defer(survey.upload, Margin::Fragments(1));
            round.finish_visit(survey.upload);
        }
        assert_eq!(begin_all(&mut round), [], "the first upload is still being visited");
        assert_eq!(round.next_ns(&holder), None);
        round.finish_visit(surveys[0].upload);
        let repaired = begin_all(&mut round).into_iter().map(|visit| visit.upload.upload.0);
        assert!(repaired.eq(0..CONCURRENT_REPAIRS as u64));
    }

    #[test]
    fn a_part_without_a_margin_does_not_wait_for_another_round() {
        for (margin, is_first) in [(0, true), (1, false)] {
            let mut round = Round::with_passes(SLOW_PASS_MS, KeyHash(0));
            round
                .defer(UploadName { key: KeyHash(0), upload: Actor(1) }, Margin::Fragments(margin));
            assert_eq!(visit(&mut round, 0, &[margin, margin], 1) == [1], is_first);
        }
    }

    #[test]
    fn an_open_upload_with_many_parts_is_not_visited_after_each_new_one() {
        let upload = UploadName { key: KeyHash(0), upload: Actor(0) };
        for (parts, is_visited) in [(10, true), (300, false)] {
            let mut holder = holder_of(Vec::new());
            let name =
                FragmentName { key: KeyHash(0), upload: Actor(0), part: PartId(0), index: 0 };
            holder.inventory_mut().insert(name);
            let mut round = Round::with_passes(SLOW_PASS_MS, KeyHash(0));
            round.rest(upload, parts, Now::default(), ROUND_MS);
            let mut is_urgent_at = |seconds: u64| {
                let now = Now { mono_ns: seconds * 1_000 * NS_PER_MS, wall_ms: 0 };
                round.next_urgent(now, ROUND_MS, &holder).is_some()
            };
            assert_eq!((0..29).any(&mut is_urgent_at), is_visited);
            assert!((29..35).any(is_urgent_at));
        }
    }

    #[test]
    fn repeated_requests_do_not_starve_migration() {
        let (key, upload) = (KeyHash(0), Actor(0));
        let name = FragmentName { key, upload, part: PartId(0), index: 0 };
        let holder = holder_of(vec![name]);
        let (mut round, upload) = (Round::default(), UploadName { key, upload });
        let migrates = (0..4).any(|_| {
            round.order(upload);
            let visit = round.next(Now::default(), ROUND_MS, false, &holder).unwrap();
            round.defer(upload, Margin::Whole);
            round.finish_visit(upload);
            visit.reconstructs == Some(Margin::Whole)
        });
        assert!(migrates);
    }

    #[test]
    fn a_peer_that_returns_during_a_round_brings_the_next_round_forward() {
        let mut round = Round::default();
        visit(&mut round, 0, &[1, 1], 1);
        round.hurry(Now::default());
        visit(&mut round, 0, &[1, 1], 99);
        assert_eq!(round.next_ns, HURRY_MS * NS_PER_MS);
        visit(&mut round, HURRY_MS, &[1, 1], 99);
        assert_eq!(round.next_ns, (HURRY_MS + ROUND_MS) * NS_PER_MS);
    }
}
