//! Answers the client with the merged record, or with the reason why the quorum has failed.

use kvorum_protocol::EncodedSet;
use kvorum_protocol::message::{GetDone, GetValue, MergedDone, OwnerCause, RequestError, Response};

use super::{Get, Read, ReadMode};
use crate::catalog::intent::bucket_closed;
use crate::engine::cluster::quorum::Quorum;
use crate::engine::kernel::machine::{Turn, small};
use crate::engine::planted::Planted;
use crate::engine::request::resolve::{self, Shown};

impl Get {
    pub(super) fn succeed(&mut self, turn: &mut Turn<'_>, merged: Option<&EncodedSet>) {
        if turn.view.has_ended_since(&self.read.place.key.bucket, self.catalog_revision)
            && !Planted::GetOutlivesBucket.is_armed(turn.planted)
        {
            return self.answer(turn, Response::Error { error: bucket_closed(turn.me) });
        }
        let (hash, keys) = (self.read.place.hash, &turn.view.context_keys);
        let seen = merged.map(|set| set.visible_clock()).filter(|clock| !clock.is_empty());
        let context = seen.map(|clock| keys.seal(hash, &clock));
        let Read { look, rule, .. } = self.read;
        let wall_ms = look.expired_by_ms(turn);
        let shown = match look {
            ReadMode::Stored | ReadMode::State { stored: true } => {
                resolve::stored(merged, rule, wall_ms)
            }
            _ => resolve::shown(merged, rule, wall_ms),
        };
        let shown = match shown {
            Ok(shown) => shown,
            Err(error) => return self.answer(turn, Response::Error { error }),
        };
        // Fallbacks can complete a sloppy quorum, but their lack of a hint says nothing about a corrupt record.
        if merged.is_none() && self.is_damaged_everywhere(&self.owners) {
            return self.answer(turn, Response::Error { error: RequestError::Damaged });
        }
        if let Some(error) = undecided_expiry(turn, look, &shown) {
            return self.answer(turn, Response::Error { error });
        }
        if let ReadMode::State { .. } = look {
            return self.answer(turn, Response::State(shown.state(merged, context)));
        }
        let complete = shown.is_found() || self.is_complete(turn);
        let (owners, fallbacks) = (small(self.owners.counted().len()), small(self.at_fallbacks()));
        let needed = small(self.owners.needed());
        let response = match shown {
            Shown::Values(mut values) => {
                if look == ReadMode::About {
                    values.iter_mut().for_each(GetValue::leave_out);
                }
                if let Some((dot, bytes)) = self.head.as_ref().map(|head| head.left_out)
                    && let Some(value) = values.iter_mut().find(|value| value.dot == dot)
                {
                    value.left_out = Some(bytes.into());
                }
                look.response(GetDone { values, context, complete, owners, fallbacks, needed })
            }
            Shown::Merged(value) => {
                let written_ms = merged.and_then(|set| set.written_ms());
                Response::Merged(MergedDone {
                    value,
                    context,
                    complete,
                    owners,
                    fallbacks,
                    needed,
                    written_ms,
                })
            }
        };
        let is_everywhere = self.is_everywhere()
            || Planted::SessionIgnoresDisagreement.is_armed(turn.planted)
                && self.owners.is_complete()
                && !self.is_volatile;
        let response = match &mut self.read.session {
            Some(session) => {
                session.read(merged, is_everywhere, self.read.strict);
                session.answer(response)
            }
            None => response,
        };
        self.answer(turn, response);
    }

    /// Whether every owner's record is damaged. New owners that are still copying count only if they have a record.
    fn is_damaged_everywhere(&self, quorum: &Quorum) -> bool {
        let place = &self.read.place;
        let owners = match self.holdings.merged() {
            Some(_) => &place.owners,
            None => place.coordinators(),
        };
        !owners.is_empty()
            && owners.iter().all(|owner| quorum.has_failed(*owner, OwnerCause::Damaged))
    }

    /// Replies "damaged" if every owner's record is damaged, and "unavailable" otherwise.
    pub(super) fn fail(&mut self, turn: &mut Turn<'_>) {
        let quorum = match &self.confirmed {
            Some((_, copies)) => copies,
            None => &self.owners,
        };
        let error = match self.is_damaged_everywhere(quorum) {
            true => RequestError::Damaged,
            false => {
                let (needed, got) = (small(quorum.needed()), small(quorum.possible()));
                RequestError::Unavailable { needed, got, causes: quorum.failures() }
            }
        };
        self.answer(turn, Response::Error { error });
    }
}

/// The error for a value that has expired by the known clocks, but may be live by the unknown ones. A read of metadata must not show it,
/// because a get does not, and must not hide it, because a copy would then lack it. Another node may know more clocks.
fn undecided_expiry(turn: &Turn<'_>, look: ReadMode, shown: &Shown) -> Option<RequestError> {
    let (ReadMode::About, Shown::Values(values)) = (look, shown) else { return None };
    let has_expired =
        |value: &GetValue| value.expires_at_ms.is_some_and(|at| at <= turn.now.wall_ms);
    values.iter().any(has_expired).then(|| {
        let capped = |clocks: usize| u8::try_from(clocks).unwrap_or(u8::MAX);
        let (needed, got) = (capped(turn.view.members.len()), capped(turn.clocks.known() + 1));
        RequestError::Unavailable { needed, got, causes: Vec::new() }
    })
}
