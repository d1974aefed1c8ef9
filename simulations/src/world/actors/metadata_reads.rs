//! Gets that ask only for metadata, in a plan with `metadata_reads`.
//!
//! Their replies have each value's length in place of its bytes. In such a plan the length names the write, so the simulator can put the
//! bytes back. The checkers of ordinary gets then apply, and notice a length that belongs to another write.

use kvorum_protocol::message::Response;
use kvorum_store::limits::LEFT_OUT_VALUE_BYTES;

use crate::checkers::p13_integrity::value_of;
use crate::oracle::WriteId;
use crate::world::World;

/// The length of the shortest value, which has only its write's number.
const SHORTEST_BYTES: u32 = 4;

/// Makes a value so long that a store reads its record's head without it. No plan has as many operations.
const EXTRA_BYTES: u32 = LEFT_OUT_VALUE_BYTES as u32;

impl World {
    /// The length of a put's value. Three of four values are long.
    pub(super) fn value_length(&self, write: WriteId, planned: u32) -> u32 {
        if !self.plan.metadata_reads {
            return planned;
        }
        let extra = if write.is_multiple_of(4) { 0 } else { EXTRA_BYTES };
        SHORTEST_BYTES + write + extra
    }

    /// Whether a get asks only for metadata. Two of three do.
    pub(super) fn asks_only_for_metadata(&self, read: WriteId) -> bool {
        self.plan.metadata_reads && !read.is_multiple_of(3)
    }
}

/// Replaces the lengths in a get's reply by the values of the writes that they name.
pub(crate) fn restore_values(response: &mut Response) {
    match response {
        Response::InSession { response, .. } => restore_values(response),
        Response::Get(done) => {
            for value in done.values.iter_mut().filter(|value| value.large.is_none()) {
                let Some(length) = value.left_out.take() else { continue };
                let length = length as u32;
                // No write has the number 0, so the checkers refuse a length that is too short.
                let write = length.saturating_sub(SHORTEST_BYTES) % EXTRA_BYTES;
                value.value = value_of(write, length).into();
            }
        }
        _ => {}
    }
}
