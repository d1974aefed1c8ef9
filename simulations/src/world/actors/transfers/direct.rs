//! The direct path of a transfer: the client erasure-codes the pieces and talks to the fragment holders in parallel.
//!
//! As in the real client, a request goes to another node if its holder is down or silent. If any fragment of a piece is refused, that piece
//! and the rest of its part are sent whole through one node, while other fragments may still be in flight. A reader looks up the holders
//! once per part, and reads through a node where a holder is missing.
//!
//! Unlike the real client, it has only one piece in flight at a time, and lets the holders verify what it reads directly.

use std::collections::BTreeMap;

use kvorum_protocol::message::{GetRange, Request, Response};
use kvorum_protocol::{ContentHash, PartId, RequestError};
use kvorum_ring::NodeId;

use super::{Range, Step};
use crate::plan::{Operation, OperationKind};
use crate::reached::Rare;
use crate::world::{Event, World};

/// The direct-path state of one part.
#[derive(Debug, Default)]
pub(super) struct Route {
    /// Whether a holder has accepted a fragment.
    has_stored: bool,
    /// Whether a fragment failed, so that the rest of the part goes through a node.
    has_failed: bool,
    /// The part that is read, and the holder of each of its fragments.
    located: Option<(PartId, Vec<Option<NodeId>>)>,
    /// The pending requests, by request number.
    awaited: BTreeMap<u32, Leg>,
}

impl Route {
    /// Whether this request number belongs to a pending direct request.
    pub(super) fn awaits(&self, number: u32) -> bool {
        self.awaited.contains_key(&number)
    }

    /// Whether some fragments of the part went to their holders, and others through a node.
    pub(super) const fn is_mixed(&self) -> bool {
        self.has_stored && self.has_failed
    }

    fn holders(&self, part: PartId) -> Option<&[Option<NodeId>]> {
        self.located.as_ref().filter(|(id, _)| *id == part).map(|(_, holders)| &holders[..])
    }
}

/// The request for one fragment.
#[derive(Debug)]
pub(super) struct Leg {
    request: Request,
    /// The range to read; `None` for a write.
    range: Option<Range>,
    holder: u16,
    /// The node that receives the request.
    node: u16,
    /// How often it may still be sent to another node.
    retries: u8,
}

const fn is_direct(operation: &Operation) -> bool {
    matches!(
        operation.kind,
        OperationKind::Upload { direct: true, .. } | OperationKind::Read { direct: true, .. }
    )
}

impl World {
    /// The first step of reading a range.
    pub(super) fn step_for(&self, slot: u32, range: Range) -> Step {
        let transfer = &self.transfers.all[slot as usize];
        let asks =
            is_direct(&transfer.operation) && transfer.route.holders(range.part.id).is_none();
        if asks { Step::Locate(range) } else { Step::Range(range) }
    }

    /// Reads a range after its holders were looked up. `holders` is empty if the lookup failed.
    pub(super) fn located(&mut self, slot: u32, range: Range, holders: Vec<Option<NodeId>>) {
        self.transfer(slot).route.located = Some((range.part.id, holders));
        self.take_step(slot, Step::Range(range), 0);
    }

    /// The direct requests of the current step; `None` if it goes through a node.
    pub(super) fn legs_of(&self, slot: u32) -> Option<Vec<Leg>> {
        let transfer = &self.transfers.all[slot as usize];
        if !is_direct(&transfer.operation) || transfer.route.has_failed {
            return None;
        }
        let leg = |holder: NodeId, request, range| {
            let (holder, retries) = (self.number_of(holder), transfer.operation.retries);
            Leg { request, range, holder, node: holder, retries }
        };
        match (self.request_of(slot), &transfer.step) {
            (Request::PutPiece(piece), _) => {
                let fragments = piece.fragments(ContentHash::of_piece(&piece.bytes)).into_iter();
                fragments
                    .map(|one| Some(leg(one.holder()?, Request::PutFragment(one), None)))
                    .collect()
            }
            (Request::GetRange(whole), Step::Range(range)) => {
                let holders = transfer.route.holders(range.part.id)?;
                let (mut legs, mut offset) = (Vec::new(), range.offset);
                for slice in range.part.slices(range.offset, range.length) {
                    let holder = (*holders.get(usize::from(slice.index))?)?;
                    let length = slice.to - slice.from;
                    let request = Request::GetRange(GetRange {
                        offset,
                        length,
                        unverified: false,
                        ..whole.clone()
                    });
                    legs.push(leg(holder, request, Some(Range { offset, length, ..*range })));
                    offset += length;
                }
                Some(legs)
            }
            _ => None,
        }
    }

    /// Sends a request to its node, or to the next running one, since a stopped node refuses the connection.
    pub(super) fn send_leg(&mut self, slot: u32, mut leg: Leg, wait_ns: u64) {
        let nodes = self.plan.topology.nodes;
        let mut order = (leg.node..leg.node + nodes).map(|node| node % nodes);
        leg.node = order.find(|node| self.nodes[usize::from(*node)].is_up()).unwrap_or(leg.node);
        let transfer = self.transfer(slot);
        // Skips a number, so that a late response to this request is not mistaken for the response to the whole step.
        let number = transfer.request + 1;
        transfer.request += 2;
        let Operation { timeout_us, ref kind, .. } = transfer.operation;
        let is_doubled = matches!(kind, OperationKind::Upload { doubled: true, .. });
        let request_id = u64::from(slot) << 32 | u64::from(number) << 1;
        // A second copy is a hedge: the first answer to either counts.
        for nodes_on in 0..=u16::from(is_doubled) {
            let delay_ns = wait_ns + self.transfer_delay_ns(request_id, u64::from(nodes_on) << 1);
            let (node, request) = ((leg.node + nodes_on) % nodes, leg.request.clone());
            self.after(delay_ns, Event::Ask { node, request_id, request });
        }
        self.after(wait_ns + timeout_us * 1_000, Event::TransferTimeout { slot, request: number });
        self.transfer(slot).route.awaited.insert(number, leg);
    }

    /// Handles the response to a direct request.
    pub(super) fn receive_leg(&mut self, slot: u32, number: u32, response: &Response) {
        if let Response::Error { error } = response {
            return self.lose_leg(slot, number, Some(error.of_attempt()));
        }
        let transfer = self.transfer(slot);
        let Some(leg) = transfer.route.awaited.remove(&number) else { return };
        let (id, is_last) = (transfer.operation.id, transfer.route.awaited.is_empty());
        match (leg.range, response) {
            (None, Response::Done(_)) => {
                transfer.route.has_stored = true;
                if leg.node != leg.holder {
                    self.reached.mark(Rare::FragmentPassedOn);
                }
            }
            (Some(range), Response::Range(done)) => self.check_range(range, &done.bytes),
            (_, other) => return self.report_unexpected(id, other),
        }
        if !is_last {
            return;
        }
        self.transfer(slot).answered += 1;
        if let Step::Piece(place, piece) = self.transfer(slot).step.clone() {
            self.reached.mark(Rare::PieceSentDirectly);
            self.next_piece(slot, place, piece);
        } else {
            self.reached.mark(Rare::RangeReadDirectly);
            self.read_on(slot);
        }
    }

    /// Handles the refusal or timeout of a direct request.
    pub(super) fn lose_leg(&mut self, slot: u32, number: u32, error: Option<&RequestError>) {
        let (nodes, key) = (self.plan.topology.nodes, self.transfer(slot).operation.keys()[0]);
        let Some(leg) = self.transfer(slot).route.awaited.remove(&number) else { return };
        self.log(Some(leg.node), Some(key), || format!("fails a direct request: {error:?}"));
        if let (Some(range), Some(error)) = (leg.range, error) {
            self.check_refused_range(key, range, error);
        }
        let is_final = match error {
            Some(RequestError::Unavailable { .. } | RequestError::DiskFull) => leg.range.is_none(),
            error => error == Some(&RequestError::Replaced),
        };
        if !is_final && leg.retries > 0 {
            let (node, retries) = ((leg.node + 1) % nodes, leg.retries - 1);
            return self.send_leg(slot, Leg { node, retries, ..leg }, 0);
        }
        let transfer = self.transfer(slot);
        transfer.route.awaited.clear();
        match transfer.step.clone() {
            step @ Step::Piece(..) => {
                transfer.route.has_failed = true;
                self.reached.mark(Rare::PieceFellBack);
                self.take_step(slot, step, 0);
            }
            _ if is_final => {
                let outcome = transfer.outcome();
                self.end_transfer(slot, outcome);
            }
            _ => self.try_again(slot),
        }
    }
}
