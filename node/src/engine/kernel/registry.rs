//! The table of running machines, and their timers.
//!
//! A token identifies a machine in requests to the store and to peers, and in their replies. Its low bits are a slot index. Its high bits
//! are a sequence number that starts at a random value in each process. So a reply to an ended machine, or to an earlier process, matches
//! nothing. This is needed for safety: an acknowledgement of an old write must never count for a new one.
//!
//! A machine with many store requests in flight also gets a token for each of its *items*. They have the following sequence numbers.

use std::collections::BTreeSet;

use kvorum_ring::NodeId;
use kvorum_store::Token;

use crate::engine::input::ClientId;
use crate::engine::kernel::machine::Machine;
use crate::engine::kernel::pace::Foreground;

/// A machine with its bookkeeping.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) machine: Box<dyn Machine>,
    /// The recipient of the reply. `None` once the reply is sent, or if none is expected.
    pub(crate) origin: Option<Origin>,
    /// When the machine wants to be woken, in monotonic nanoseconds.
    pub(crate) alarm_ns: Option<u64>,
    /// Selects the admission limit that the machine counts against.
    pub(crate) kind: Kind,
    /// For foreground work: its kind and start time, in monotonic nanoseconds. Cleared by the reply.
    pub(crate) foreground: Option<(Foreground, u64)>,
    /// The number of the epoch that it belongs to.
    pub(crate) epoch: u64,
}

/// The class in which a machine is counted, for admission control and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A client's request.
    Request,
    /// A peer's request.
    Replica,
    /// Hinted handoff.
    Delivery,
    /// Any other work. It does not count against the limits on requests.
    Background,
}

#[derive(Clone)]
struct Slot {
    token: Token,
    items: usize,
    running: Option<Running>,
}

/// A table of machines whose tokens are never used twice.
#[derive(Clone)]
pub(crate) struct Machines {
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// The sequence number of this process's first machine.
    first: u64,
    sequence: u64,
    /// The number of running machines, indexed by `Kind`.
    live: [usize; 4],
}

impl Machines {
    /// An empty table. `start` must be random for each process.
    pub(crate) fn new(start: u64) -> Machines {
        Machines {
            slots: Vec::new(),
            free: Vec::new(),
            first: start,
            sequence: start,
            live: [0; 4],
        }
    }

    pub(crate) fn requests(&self) -> usize {
        self.live[Kind::Request as usize]
    }

    pub(crate) fn replica_tasks(&self) -> usize {
        self.live[Kind::Replica as usize]
    }

    pub(crate) fn deliveries(&self) -> usize {
        self.live[Kind::Delivery as usize]
    }

    /// Whether the machine with this token is still running.
    pub(crate) fn has(&self, token: Token) -> bool {
        self.slots.get(slot_of(token)).is_some_and(|slot| slot.token == token)
    }

    /// Allocates a token for a new machine. The machine must be [put back](Machines::put_back) before the next call.
    pub(crate) fn reserve(&mut self, kind: Kind, items: usize) -> Token {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot { token: Token(0), items: 0, running: None });
            u32::try_from(self.slots.len() - 1).expect("machines are bounded far below 2^20")
        });
        assert!(slot >> SLOT_BITS == 0, "machines are bounded far below 2^20");
        self.sequence = self.sequence.wrapping_add(1);
        let token = Token(self.sequence << SLOT_BITS | u64::from(slot));
        self.slots[slot as usize] = Slot { token, items, running: None };
        self.sequence = self.sequence.wrapping_add(items as u64);
        self.live[kind as usize] += 1;
        token
    }

    /// The machine and the index of the item with this token, if it is an item's.
    pub(crate) fn item(&self, token: Token) -> Option<(Token, usize)> {
        let slot = self.slots.get(slot_of(token))?;
        let index = since(number_of(slot.token), number_of(token)).checked_sub(1)?;
        (index < slot.items as u64).then_some((slot.token, index as usize))
    }

    /// Takes a machine out of its slot in order to call it. `None` if it has ended or is already taken out.
    pub(crate) fn take(&mut self, token: Token) -> Option<Running> {
        let slot = self.slots.get_mut(slot_of(token))?;
        if slot.token == token { slot.running.take() } else { None }
    }

    /// Returns a machine to its slot.
    pub(crate) fn put_back(&mut self, token: Token, running: Running) {
        let slot = &mut self.slots[slot_of(token)];
        assert!(slot.token == token && slot.running.is_none(), "a machine returns to its own slot");
        slot.running = Some(running);
    }

    /// Frees the slot of an ended machine, which must have been taken out.
    pub(crate) fn release(&mut self, token: Token, kind: Kind) {
        let slot = &mut self.slots[slot_of(token)];
        assert!(slot.token == token && slot.running.is_none(), "only a machine taken out can end");
        (slot.token, slot.items) = (Token(0), 0);
        self.live[kind as usize] -= 1;
        self.free.push(u32::try_from(slot_of(token)).expect("machines are bounded far below 2^20"));
    }

    /// The sequence numbers (see [`number_of`]) of this process's first machine and of the next one.
    pub(crate) fn numbers(&self) -> (u64, u64) {
        (self.first.wrapping_add(1) & LAST, self.sequence.wrapping_add(1) & LAST)
    }

    /// The first slot from `slot` on whose machine may write records and is older than sequence number `before`.
    pub(crate) fn carrier_before(&self, before: u64, slot: usize) -> Option<usize> {
        let (first, _) = self.numbers();
        let is_older = |token: Token| since(first, number_of(token)) < since(first, before);
        let rest = self.slots.iter().skip(slot);
        let found = rest.into_iter().position(|slot| is_older(slot.token) && carries(slot));
        found.map(|further| slot + further)
    }

    /// The sequence number of the oldest machine that may write records.
    pub(crate) fn oldest_carrier(&self) -> Option<u64> {
        let (first, _) = self.numbers();
        let carriers = self.slots.iter().filter(|slot| carries(slot));
        carriers.map(|slot| number_of(slot.token)).min_by_key(|number| since(first, *number))
    }

    /// Whether a machine from before `epoch` may still write records.
    pub(crate) fn has_carrier_behind(&self, epoch: u64) -> bool {
        let is_behind = |slot: &Slot| slot.running.as_ref().is_some_and(|one| one.epoch < epoch);
        self.slots.iter().any(|slot| is_behind(slot) && carries(slot))
    }

    /// The tokens of all machines in the order of their slots.
    pub(crate) fn tokens(&self) -> Vec<Token> {
        self.slots.iter().filter(|slot| slot.running.is_some()).map(|slot| slot.token).collect()
    }
}

/// The token of an item of the machine with this token.
pub(crate) fn item_token(machine: Token, index: usize) -> Token {
    Token(machine.0.wrapping_add((index as u64 + 1) << SLOT_BITS))
}

fn carries(slot: &Slot) -> bool {
    slot.running.as_ref().is_some_and(|one| one.machine.carries_records())
}

fn slot_of(token: Token) -> usize {
    (token.0 & ((1 << SLOT_BITS) - 1)) as usize
}

/// The number of low bits of a token that hold the slot index.
pub(crate) const SLOT_BITS: u32 = 20;

/// The highest sequence number. The numbers wrap around after years.
pub(crate) const LAST: u64 = u64::MAX >> SLOT_BITS;

/// The sequence number in a token.
pub(crate) fn number_of(token: Token) -> u64 {
    token.0 >> SLOT_BITS
}

/// The distance from `first` to `number`, allowing for wraparound.
pub(crate) fn since(first: u64, number: u64) -> u64 {
    number.wrapping_sub(first) & LAST
}

/// Where a request came from, and where its reply goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// A client of this node.
    Client { client: ClientId, request_id: u64 },
    /// A peer that forwarded the request, with the token of its machine.
    Peer { node: NodeId, token: u64 },
    /// A local parent machine, which knows this sub-request or child by `index`.
    Machine { parent: Token, index: usize },
}

/// The timers of all machines, earliest first. Equal times fire in token order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deadlines {
    alarms: BTreeSet<(u64, Token)>,
}

impl Deadlines {
    /// Sets a timer at a monotonic time in nanoseconds.
    pub(crate) fn arm(&mut self, at_ns: u64, token: Token) {
        let fresh = self.alarms.insert((at_ns, token));
        assert!(fresh, "a machine has one alarm");
    }

    /// Cancels a timer.
    pub(crate) fn disarm(&mut self, at_ns: u64, token: Token) {
        let known = self.alarms.remove(&(at_ns, token));
        assert!(known, "only a set alarm is forgotten");
    }

    /// Sets a machine's timer to another time, or to none.
    pub(crate) fn move_to(&mut self, token: Token, old_ns: Option<u64>, new_ns: Option<u64>) {
        if old_ns != new_ns {
            old_ns.inspect(|at_ns| self.disarm(*at_ns, token));
            new_ns.inspect(|at_ns| self.arm(*at_ns, token));
        }
    }

    /// The earliest timer's time.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.alarms.first().map(|alarm| alarm.0)
    }

    /// Removes and returns the earliest timer that is due.
    pub(crate) fn take_due(&mut self, now_ns: u64) -> Option<Token> {
        let earliest = *self.alarms.first()?;
        if earliest.0 > now_ns {
            return None;
        }
        self.alarms.remove(&earliest);
        Some(earliest.1)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_store::Token;

    use super::Deadlines;

    #[test]
    fn alarms_ring_in_order_of_time_and_never_early() {
        let mut deadlines = Deadlines::default();
        for (at, token) in [(30, 1), (10, 2), (10, 3), (20, 4)] {
            deadlines.arm(at, Token(token));
        }
        deadlines.disarm(10, Token(3));
        assert_eq!(deadlines.next_ns(), Some(10));
        assert_eq!(deadlines.take_due(9), None);
        let rung: Vec<u64> =
            std::iter::from_fn(|| deadlines.take_due(20)).map(|token| token.0).collect();
        assert_eq!(rung, [2, 4]);
        assert_eq!(deadlines.next_ns(), Some(30));
    }
}
