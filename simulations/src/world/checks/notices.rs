//! Compares a store's answers to polls for recent keys with the changes that it has applied (P28).

use std::collections::BTreeMap;

use kvorum_protocol::message::RecentPage;
use kvorum_store::{StoreRequest, Token};

use crate::checkers::p28_notices::{Changes, Position};
use crate::world::World;

/// What one run of a store owes to its readers.
#[derive(Debug, Default)]
pub(crate) struct Notices {
    pub(crate) changes: Changes,
    /// The positions of the unanswered polls.
    polls: BTreeMap<Token, Position>,
}

impl World {
    pub(crate) fn note_poll(&mut self, number: u16, request: &StoreRequest) {
        if let StoreRequest::Recent { token, request, .. } = request
            && let (Some(process), Some(from)) = (self.process(number), request.position)
        {
            process.notices.polls.insert(*token, (from.buffer, from.offset));
        }
    }

    pub(crate) fn check_poll(&mut self, number: u16, token: Token, page: &RecentPage) {
        let Some(Notices { changes, polls }) = self.process(number).map(|it| &mut it.notices)
        else {
            return;
        };
        let from = polls.remove(&token);
        if page.has_more {
            return;
        }
        let named = page.keys.iter().filter_map(|key| Self::number_of_key(key).ok()).collect();
        let checked = match from {
            Some(from) if !page.is_gap => changes.check_page(from, &named),
            _ => Ok(()),
        };
        changes.note_position((page.position.buffer, page.position.offset));
        self.report(checked, Some(number), None);
    }
}
