//! Reads records in log order, for the first copy of another replica.
//!
//! The log also holds superseded records. They must not be sent: tombstone GC may have removed the only sign that one was deleted. So each
//! record is checked as in compaction (`space.rs`), first against the index and then against the table, which is pinned in between.

use kvorum_antientropy::stream::{LogPosition, LogRange};

use super::Shard;
use super::feed::LogReader;
use super::lists::Listing;
use super::space::Verdict;
use crate::event::StoreEvent;
use crate::job::{Candidate, CompactionStep, LogRead, StepError};
use crate::limits;
use crate::log::{Logged, SEGMENT_HEADER_BYTES, SegmentId, SegmentKind};
use crate::planted::Planted;
use crate::request::{LogPage, Token};

impl Shard {
    /// Queues the next part of the range for a reader, or answers that the range has ended.
    pub(super) fn read_log(&mut self, token: Token, range: LogRange) {
        let LogRange { partitions, share, shares, from } = range;
        let from = from.unwrap_or(LogPosition {
            segment: 0,
            offset: 0,
            end_segment: self.segments.next().0,
        });
        let budget = self.options.compact_step_bytes.min(limits::RECORDS_BYTES);
        let read = self.segments.readable().find_map(|extent| {
            let (segment, kind, end) = (extent.id.0, extent.kind, extent.end);
            let offset =
                SEGMENT_HEADER_BYTES.max(if segment == from.segment { from.offset } else { 0 });
            let is_wanted = (from.segment..from.end_segment).contains(&segment)
                && segment.checked_rem(shares) == Some(share)
                && (kind == SegmentKind::Main || partitions.is_empty())
                && offset < end;
            let from = LogPosition { segment, offset, ..from };
            is_wanted.then_some(LogRead { token, from, kind, end, budget })
        });
        match read {
            Some(read) => self.scans.push_back((token, Listing::Log(read, partitions))),
            None => self.answer_log(token, LogPage::default()),
        }
    }

    /// Handles the reader's result.
    pub(super) fn log_was_read(
        &mut self,
        read: LogRead,
        result: Result<CompactionStep, StepError>,
    ) {
        let LogRead { token, from, end, .. } = read;
        self.scans_out -= 1;
        self.feed.unpin(LogReader::Stream(token));
        // The markers that cover a freed segment's records may be gone from the table, although it was pinned.
        let is_freed = !self.segments.is_readable(SegmentId(from.segment));
        let step = match result {
            _ if is_freed => CompactionStep { next: end, ..CompactionStep::default() },
            Ok(step) => step,
            Err(_) => {
                CompactionStep { candidates: Vec::new(), next: end, damaged: end - from.offset }
            }
        };
        let live = step.candidates.into_iter().filter(|it| self.is_newest(it));
        let records = live.filter_map(|it| match it.logged {
            Logged::Record(record) => Some((record.key, record.set)),
            Logged::Removal { .. } => None,
        });
        let next = match step.next < end {
            true => LogPosition { offset: step.next, ..from },
            false => LogPosition { segment: from.segment + 1, offset: 0, ..from },
        };
        let page = LogPage {
            records: records.collect(),
            next: Some(next),
            read_bytes: (step.next - from.offset).into(),
            is_damaged: step.damaged > 0,
            ..LogPage::default()
        };
        self.answer_log(token, page);
    }

    fn is_newest(&self, candidate: &Candidate) -> bool {
        if Planted::StreamsSuperseded.is_armed(self.options.planted) {
            return true;
        }
        matches!(
            self.evaluate(candidate.logged.key(), candidate),
            Verdict::Alive(_) | Verdict::Unknown
        )
    }

    fn answer_log(&mut self, token: Token, page: LogPage) {
        let main = self.segments.readable().filter(|it| it.kind == SegmentKind::Main);
        let log_bytes = main.map(|it| u64::from(it.end)).sum();
        let page = LogPage { log_bytes, keys: self.keys(), ..page };
        self.events.push_back(StoreEvent::Log { token, page });
    }
}
