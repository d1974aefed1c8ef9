//! A get of metadata need not read a large value from disk. The store then returns the record's *head*, which is all the rest.
//!
//! A head must never be merged, stored or sent. So it answers the get only if enough owners report the same record as durable, which
//! leaves nothing to merge or to confirm. In every other case the whole record is read, as if there had been no head.

use kvorum_protocol::SetHead;
use kvorum_protocol::message::MergeRule;
use kvorum_store::StoreRequest;

use super::{Get, Own, Phase, ReadMode};
use crate::engine::kernel::machine::Turn;
use crate::engine::planted::Planted;
use crate::engine::request::resolve;

impl Get {
    pub(super) fn needs_only_head(&self, turn: &Turn<'_>) -> bool {
        // The other rules keep a part of their metadata in the value.
        self.read.look == ReadMode::About
            && self.read.rule == MergeRule::Siblings
            && self.read.session.is_none()
            && turn.view.epoch.target().is_none()
    }

    /// The request for the local record.
    pub(super) fn own_read(&self, turn: &Turn<'_>) -> StoreRequest {
        let (token, key) = (turn.token, self.read.place.key.clone());
        match self.needs_only_head(turn) {
            true => StoreRequest::ReadHead { token, key },
            false => StoreRequest::Read { token, key },
        }
    }

    /// Replies with the local head, keeps waiting for digests, or reads the whole record. Returns whether it has replied.
    pub(super) fn answers_with_head(&mut self, turn: &mut Turn<'_>) -> bool {
        let Some(head) = &self.head else { return false };
        let copies = 1 + self.early_digests.len();
        let needed = self.copies_needed();
        let may_suffice = self.all_agree_with(turn, head) && self.owners.possible() >= needed;
        if may_suffice && copies < needed {
            return false;
        }
        if !may_suffice {
            self.head = None;
            turn.store(StoreRequest::Read { token: turn.token, key: self.read.place.key.clone() });
            return false;
        }
        let set = head.set.clone();
        self.owners.count(turn.me);
        for early in std::mem::take(&mut self.early_digests) {
            turn.stats.digests_agreed += 1;
            self.owners.count(early.node);
        }
        self.succeed(turn, Some(&set));
        true
    }

    /// The number of owners with the same durable record that make a result final. See `confirm.rs` for a strict get.
    fn copies_needed(&self) -> usize {
        let r = self.owners.needed();
        if self.read.strict { r.max((self.read.place.n() + 1).saturating_sub(r)) } else { r }
    }

    /// Whether the head has a value, and every reply so far proves a durable copy of its record.
    fn all_agree_with(&self, turn: &Turn<'_>, head: &SetHead) -> bool {
        let has_value =
            resolve::finds(&head.set, self.read.rule, self.read.look.expired_by_ms(turn));
        // Only a digest waits for the local record. Any other reply is counted at once.
        let has_only_digests = matches!(self.own, Own::Awaited) && self.owners.got() == 0;
        let has_equal_digests = self.early_digests.iter().all(|early| early.digest == head.digest)
            || Planted::HeadIgnoresDigests.is_armed(turn.planted);
        has_value
            && has_only_digests
            && self.phase == Phase::Reading
            && self.fallbacks.is_none()
            && self.unproven.is_empty()
            && has_equal_digests
            && !turn.may_have_forgotten_deletion(&self.read.place.key.bucket)
    }
}
