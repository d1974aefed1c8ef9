//! A page of the values that this node counts as below full redundancy or lost.
//!
//! Their keys are read from the fragment headers. An outage can put millions of values at risk, so keys are not kept in memory.

use kvorum_protocol::message::{AtRiskPage, ListAtRisk, RequestError, Response, ValueAtRisk};
use kvorum_protocol::{RecordKey, codec};
use kvorum_ring::NodeId;

use crate::bulk::maintenance::backlog::Risk;
use crate::bulk::message::{BulkMessage, Refusal, UploadName};
use crate::bulk::task::{Progress, Task, Turn};
use crate::engine::planted::Planted;
use crate::limits;

pub(crate) struct ListValues {
    /// The cursor: the last upload examined.
    last: Option<UploadName>,
    values: Vec<ValueAtRisk>,
}

impl ListValues {
    /// `None` if the request's cursor cannot be decoded.
    pub(crate) fn new(list: &ListAtRisk) -> Option<ListValues> {
        let last = match &list.after {
            Some(after) => Some(codec::decode(after.clone()).ok()?),
            None => None,
        };
        Some(ListValues { last, values: Vec::new() })
    }

    fn next(&mut self, turn: &mut Turn<'_>) -> Progress {
        let mut entries = turn.holder.unsettled().after(self.last);
        let omits_waiting = Planted::ListOmitsWaiting.is_armed(turn.options.planted);
        let least = if omits_waiting { Risk::Repairing } else { Risk::Waiting };
        let next = entries.find(|(_, entry)| entry.risk >= least && entry.is_counted);
        let next = next.map(|(upload, _)| *upload);
        drop(entries);
        let settled = turn.holder.inventory().next_counted(self.last).filter(|_| !omits_waiting);
        let next = next.into_iter().chain(settled).min();
        match next {
            Some(upload) if self.values.len() < limits::AT_RISK_PAGE => {
                self.last = Some(upload);
                turn.ask(turn.me, 0, BulkMessage::Describe(upload));
                Progress::Waiting
            }
            _ => {
                let next = next.and(self.last).map(|last| codec::encode(&last));
                let values = std::mem::take(&mut self.values);
                turn.answer(Response::AtRisk(AtRiskPage { values, next }))
            }
        }
    }
}

impl Task for ListValues {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.next(turn)
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        _from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        let key = match answer {
            BulkMessage::Described { key, .. } => key,
            BulkMessage::Refused { reason: Refusal::Overloaded } => {
                let retry_after_ms = limits::RETRY_AFTER_MS;
                return turn.fail(RequestError::Overloaded { retry_after_ms });
            }
            _ => None,
        };
        let Some(last) = self.last else { return self.next(turn) };
        let entry = turn.holder.unsettled().get(last);
        let remembered =
            entry.and_then(|entry| entry.key.as_ref().or(entry.key_from_peer.as_ref()));
        let key = key.or_else(|| remembered.map(|key| RecordKey::clone(key)));
        let is_still_listed = entry.is_some() || turn.holder.inventory().placement(last).is_some();
        if let Some(RecordKey { bucket, key, .. }) = key.filter(|_| is_still_listed) {
            self.values.push(ValueAtRisk {
                bucket: bucket.plain().into_owned(),
                key,
                upload: last.upload,
                is_lost: entry.is_some_and(|entry| entry.risk == Risk::Lost),
            });
        }
        self.next(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.fail(RequestError::DeadlineExceeded)
    }
}
