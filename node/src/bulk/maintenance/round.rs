//! The rounds in which a node looks after all uploads that it holds fragments of, one after the other.
//!
//! A round mends nothing: it notes what is to be mended, by its [`Margin`]. That is done between rounds, the smallest margin first. So the most
//! endangered parts of all values come first, and while much is being mended, rounds go on giving space back and finding what is more urgent.
//! What somebody orders comes before both, and so do the uploads that are unchecked: status and readiness wait for these.
//!
//! Of each margin only the first and the last upload are noted, and all between them are looked at again. That takes the same memory for any
//! number of values, and a look costs little beside mending a part. What could not be mended waits until a round notes it again.
//!
//! Another layout begins a round at once. Somebody waits for the end of what follows, so when nothing else is to do, the uploads that are still
//! [unsettled](super::unsettled) are looked at again: soon while they become fewer, and ever more rarely when not.

use std::collections::{BTreeMap, VecDeque};

use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::holder::Holder;
use crate::bulk::message::UploadName;
use crate::limits;

/// How far a part that needs mending is from being lost. The smaller, the more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Margin {
    /// It lacks fragments, and can lose so many more.
    Fragments(usize),
    /// It has them all, and they lie unevenly.
    Whole,
}

/// An upload to look after.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Visit {
    pub(crate) upload: UploadName,
    /// Parts up to this margin are mended, and the others put off.
    pub(crate) reconstructs: Option<Margin>,
    /// Whether nodes that could not write are tried again. That is done once in a round.
    pub(crate) retries: bool,
}

impl Visit {
    /// Whether it is made because the upload is still unsettled.
    pub(crate) fn is_repeated(&self) -> bool {
        self.reconstructs.is_some() && !self.retries
    }
}

/// The looks at what is unsettled.
#[derive(Clone, Copy, Debug)]
struct Retry {
    /// The upload that was looked at last, while they are under way.
    last: Option<UploadName>,
    /// When they go on, or began.
    at_ns: u64,
    /// The rest before these, and the fragments that were unsettled when it began.
    rest_ms: u64,
    fragments: u64,
}

/// See the module's page.
#[derive(Clone, Debug, Default)]
pub(crate) struct Round {
    /// The upload that was looked at last, while a round is under way.
    last: Option<UploadName>,
    /// One is being looked after.
    is_busy: bool,
    began_ns: u64,
    next_ns: u64,
    /// Somebody has come back since the last round began.
    is_hurried: bool,
    /// Uploads to look after before the others, whether a round is due or not.
    ordered: VecDeque<UploadName>,
    /// For each margin the next upload to visit, and the last one.
    deferred: BTreeMap<Margin, (UploadName, UploadName)>,
    /// None while it is left to the rounds.
    again: Option<Retry>,
    /// The unchecked upload that was looked at last, while they are gone through.
    checked: Option<UploadName>,
    /// When they are gone through again: some checks fail.
    check_ns: u64,
}

impl Round {
    /// When the next visit is due, in monotonic nanoseconds, if none is under way.
    pub(crate) fn next_ns(&self, holder: &Holder) -> Option<u64> {
        let is_idle = self.ordered.is_empty() && self.deferred.is_empty();
        let check_ns = (holder.unsettled().unchecked() > 0).then_some(self.check_ns);
        let others = self.again.map(|again| again.at_ns).into_iter().chain(check_ns);
        let next_ns = others.fold(self.next_ns, u64::min);
        (!self.is_busy && !holder.is_idle()).then_some(if is_idle { next_ns } else { 0 })
    }

    /// The visit to make now.
    pub(crate) fn next(&mut self, now: Now, every_ms: u64, holder: &Holder) -> Option<Visit> {
        if self.is_busy || holder.is_idle() {
            return None;
        }
        let reconstructs = Some(Margin::Fragments(usize::MAX));
        let ordered =
            self.ordered.pop_front().map(|upload| Visit { upload, reconstructs, retries: true });
        let visit = ordered
            .or_else(|| self.next_unchecked(now, holder))
            .or_else(|| self.next_of_round(now, every_ms, holder))
            .or_else(|| self.next_deferred(holder))
            .or_else(|| self.next_retry(now, every_ms, holder));
        self.is_busy = visit.is_some();
        visit
    }

    fn next_unchecked(&mut self, now: Now, holder: &Holder) -> Option<Visit> {
        if now.mono_ns < self.check_ns {
            return None;
        }
        let last = self.checked;
        self.checked = holder.unsettled().next_unchecked(last);
        if self.checked.is_none() && last.is_some() && holder.unsettled().unchecked() > 0 {
            self.check_ns = now.after_ms(limits::AGAIN_MS);
        }
        self.checked.map(|upload| Visit { upload, reconstructs: None, retries: false })
    }

    fn next_of_round(&mut self, now: Now, every_ms: u64, holder: &Holder) -> Option<Visit> {
        if now.mono_ns < self.next_ns {
            return None;
        }
        if self.last.is_none() {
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
        self.last.map(|upload| Visit { upload, reconstructs: None, retries: true })
    }

    fn next_deferred(&mut self, holder: &Holder) -> Option<Visit> {
        let (margin, (upload, last)) = self.deferred.pop_first()?;
        if let Some(next) = holder.next_upload(Some(upload)).filter(|next| *next <= last) {
            self.deferred.insert(margin, (next, last));
        }
        Some(Visit { upload, reconstructs: Some(margin), retries: true })
    }

    fn next_retry(&mut self, now: Now, every_ms: u64, holder: &Holder) -> Option<Visit> {
        let again = self.again.as_mut().filter(|again| again.at_ns <= now.mono_ns)?;
        if again.last.is_none() {
            again.at_ns = now.mono_ns;
        }
        again.last = holder.unsettled().next(again.last);
        if let Some(upload) = again.last {
            return Some(Visit { upload, reconstructs: Some(Margin::Whole), retries: false });
        }
        let fragments = holder.unsettled().fragments();
        let has_gained = fragments < std::mem::replace(&mut again.fragments, fragments);
        again.rest_ms = if has_gained { limits::AGAIN_MS } else { again.rest_ms.saturating_mul(2) };
        let took_ms = (now.mono_ns - again.at_ns) / NS_PER_MS;
        again.at_ns = now.after_ms(again.rest_ms.max(took_ms.min(every_ms)));
        if fragments == 0 || again.rest_ms >= every_ms {
            self.again = None;
        }
        None
    }

    /// What is unsettled is looked at again soon.
    pub(crate) fn retry_soon(&mut self, now: Now) {
        let (rest_ms, at_ns) = (limits::AGAIN_MS, now.after_ms(limits::AGAIN_MS));
        let fresh = Retry { last: None, at_ns, rest_ms, fragments: u64::MAX };
        let again = self.again.get_or_insert(fresh);
        *again = Retry { last: again.last, at_ns: again.at_ns.min(at_ns), ..fresh };
    }

    /// What is unsettled is looked at again, unless that is planned already.
    pub(crate) fn ensure_retry(&mut self, now: Now) {
        if self.again.is_none() {
            self.retry_soon(now);
        }
    }

    /// Everything may belong elsewhere: a round begins now, in the place of one that is under way.
    pub(crate) fn restart(&mut self) {
        (self.last, self.next_ns) = (None, 0);
        self.deferred.clear();
    }

    /// A part of this upload is to be mended when its turn has come. Visits never turn back, or parts that fail again and again would keep
    /// them from those behind.
    pub(crate) fn defer(&mut self, upload: UploadName, margin: Margin) {
        let (_, last) = self.deferred.entry(margin).or_insert((upload, upload));
        *last = upload.max(*last);
    }

    /// An upload was looked after.
    pub(crate) fn finish_visit(&mut self) {
        self.is_busy = false;
    }

    /// Somebody wants this one looked after. When there are many, a later round does it.
    pub(crate) fn order(&mut self, upload: UploadName) {
        if self.ordered.len() < limits::ORDERED_UPLOADS && !self.ordered.contains(&upload) {
            self.ordered.push_back(upload);
        }
    }

    /// Somebody has come back, and may lack something: the next round begins soon, also after one that is under way.
    pub(crate) fn hurry(&mut self, now: Now) {
        self.is_hurried = true;
        self.next_ns = self.next_ns.min(now.after_ms(limits::HURRY_MS));
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{Actor, PartId};
    use kvorum_ring::KeyHash;
    use kvorum_store::clock::NS_PER_MS;
    use kvorum_store::{FragmentName, Now};

    use super::{Holder, Margin, Round};
    use crate::limits::{HURRY_MS, ROUND_MS};

    /// Makes so many visits at one moment, or all that are due, to uploads with these margins. Says which were to be mended.
    fn visit(round: &mut Round, at_ms: u64, margins: &[usize], most: usize) -> Vec<u64> {
        let (key, part) = (KeyHash(0), PartId(0));
        let name = |upload| FragmentName { key, upload: Actor(upload), part, index: 0 };
        let holder = Holder::new((0..margins.len() as u64).map(name).collect(), key, None);
        let (now, mut mended) = (Now { mono_ns: at_ms * NS_PER_MS, wall_ms: 0 }, Vec::new());
        for _ in 0..most {
            let Some(visit) = round.next(now, ROUND_MS, &holder) else { break };
            let number = visit.upload.upload.0;
            let margin = Margin::Fragments(margins[number as usize]);
            match Some(margin) <= visit.reconstructs {
                true => mended.push(number),
                false => round.defer(visit.upload, margin),
            }
            round.finish_visit();
        }
        mended
    }

    #[test]
    fn what_becomes_urgent_overtakes_and_what_has_failed_holds_nothing_up() {
        let mut round = Round::default();
        assert_eq!(visit(&mut round, 0, &[1, 1, 1, 1], 6), [0, 1]);
        assert_eq!(visit(&mut round, ROUND_MS, &[1, 1, 1, 1, 0], 99), [4, 2, 3]);
    }

    #[test]
    fn who_comes_back_during_a_round_does_not_wait_for_the_usual_next_one() {
        let mut round = Round::default();
        visit(&mut round, 0, &[1, 1], 1);
        round.hurry(Now::default());
        visit(&mut round, 0, &[1, 1], 99);
        assert_eq!(round.next_ns, HURRY_MS * NS_PER_MS);
        visit(&mut round, HURRY_MS, &[1, 1], 99);
        assert_eq!(round.next_ns, (HURRY_MS + ROUND_MS) * NS_PER_MS);
    }
}
