//! The machines that are under way, each under its token, and their alarms.
//!
//! A token names a machine to the store and to peers, and comes back in their answers. It is a slot's number below a sequence number that
//! starts at a random place in every process. So an answer to a machine that has ended, or to one of an earlier process, finds nobody: a peer's
//! "durable" for an old write must never count for a new one.

use std::collections::BTreeSet;

use kvorum_ring::NodeId;
use kvorum_store::Token;

use crate::engine::input::ClientId;
use crate::engine::kernel::machine::Machine;
use crate::engine::kernel::pace::Foreground;

/// One machine with what the engine keeps about it.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) machine: Box<dyn Machine>,
    /// Who gets the reply; taken when it is given.
    pub(crate) origin: Option<Origin>,
    /// When the machine wants to be woken, in monotonic nanoseconds.
    pub(crate) alarm_ns: Option<u64>,
    /// Which bound it counts against.
    pub(crate) kind: Kind,
    /// If clients wait for it: for what, and since when, in monotonic nanoseconds. Taken with the reply.
    pub(crate) felt: Option<(Foreground, u64)>,
    /// The number of the epoch that it belongs to.
    pub(crate) epoch: u64,
}

/// What a machine works for. Each kind has a bound of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A client's request.
    Request,
    /// A peer's request.
    Replica,
    /// A hint on its way to its owner.
    Delivery,
    /// Other background work.
    Background,
}

#[derive(Clone)]
struct Slot {
    token: Token,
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
    /// How many there are of each kind.
    live: [usize; 4],
}

impl Machines {
    /// No machines; `start` is a random number of this process.
    pub(crate) fn new(start: u64) -> Machines {
        Machines {
            slots: Vec::new(),
            free: Vec::new(),
            first: start,
            sequence: start,
            live: [0; 4],
        }
    }

    /// Machines that work for clients.
    pub(crate) fn requests(&self) -> usize {
        self.live[Kind::Request as usize]
    }

    /// Machines that work for peers.
    pub(crate) fn replica_tasks(&self) -> usize {
        self.live[Kind::Replica as usize]
    }

    /// Machines that deliver hints.
    pub(crate) fn deliveries(&self) -> usize {
        self.live[Kind::Delivery as usize]
    }

    /// Whether a machine has not ended.
    pub(crate) fn has(&self, token: Token) -> bool {
        self.slots.get(slot_of(token)).is_some_and(|slot| slot.token == token)
    }

    /// A token for a new machine. It must be [put back](Machines::put_back) before the next one is drawn.
    pub(crate) fn reserve(&mut self, kind: Kind) -> Token {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot { token: Token(0), running: None });
            u32::try_from(self.slots.len() - 1).expect("machines are bounded far below 2^20")
        });
        assert!(slot >> SLOT_BITS == 0, "machines are bounded far below 2^20");
        self.sequence = self.sequence.wrapping_add(1);
        let token = Token(self.sequence << SLOT_BITS | u64::from(slot));
        self.slots[slot as usize].token = token;
        self.live[kind as usize] += 1;
        token
    }

    /// Takes a machine out to work on it. None when it has ended.
    pub(crate) fn take(&mut self, token: Token) -> Option<Running> {
        let slot = self.slots.get_mut(slot_of(token))?;
        if slot.token == token { slot.running.take() } else { None }
    }

    /// Puts a machine back after work.
    pub(crate) fn put_back(&mut self, token: Token, running: Running) {
        let slot = &mut self.slots[slot_of(token)];
        assert!(slot.token == token && slot.running.is_none(), "a machine returns to its own slot");
        slot.running = Some(running);
    }

    /// Gives up the slot of a machine that has ended and was taken out.
    pub(crate) fn release(&mut self, token: Token, kind: Kind) {
        let slot = &mut self.slots[slot_of(token)];
        assert!(slot.token == token && slot.running.is_none(), "only a machine taken out can end");
        slot.token = Token(0);
        self.live[kind as usize] -= 1;
        self.free.push(u32::try_from(slot_of(token)).expect("machines are bounded far below 2^20"));
    }

    /// The numbers of the first machine and of the next one, as [`number_of`] gives them.
    pub(crate) fn numbers(&self) -> (u64, u64) {
        (self.first.wrapping_add(1) & LAST, self.sequence.wrapping_add(1) & LAST)
    }

    /// The first slot from `slot` on with a machine that began before the one of number `before`, and that may write records.
    pub(crate) fn carrier_before(&self, before: u64, slot: usize) -> Option<usize> {
        let (first, _) = self.numbers();
        let is_older = |token: Token| since(first, number_of(token)) < since(first, before);
        let rest = self.slots.iter().skip(slot);
        let found = rest.into_iter().position(|slot| is_older(slot.token) && carries(slot));
        found.map(|further| slot + further)
    }

    /// The number of the oldest machine that carries records.
    pub(crate) fn oldest_carrier(&self) -> Option<u64> {
        let (first, _) = self.numbers();
        let carriers = self.slots.iter().filter(|slot| carries(slot));
        carriers.map(|slot| number_of(slot.token)).min_by_key(|number| since(first, *number))
    }

    /// Whether a machine of an earlier epoch than this may still write records.
    pub(crate) fn has_carrier_behind(&self, epoch: u64) -> bool {
        let is_behind = |slot: &Slot| slot.running.as_ref().is_some_and(|one| one.epoch < epoch);
        self.slots.iter().any(|slot| is_behind(slot) && carries(slot))
    }

    /// The tokens of all machines in the order of their slots.
    pub(crate) fn tokens(&self) -> Vec<Token> {
        self.slots.iter().filter(|slot| slot.running.is_some()).map(|slot| slot.token).collect()
    }
}

fn carries(slot: &Slot) -> bool {
    slot.running.as_ref().is_some_and(|one| one.machine.carries_records())
}

fn slot_of(token: Token) -> usize {
    (token.0 & ((1 << SLOT_BITS) - 1)) as usize
}

/// Bits of a token that name the machine's slot, below its number.
pub(crate) const SLOT_BITS: u32 = 20;

/// The highest number. After years the numbers begin anew.
pub(crate) const LAST: u64 = u64::MAX >> SLOT_BITS;

/// A machine's number.
pub(crate) fn number_of(token: Token) -> u64 {
    token.0 >> SLOT_BITS
}

/// How far a number is behind another one.
pub(crate) fn since(first: u64, number: u64) -> u64 {
    number.wrapping_sub(first) & LAST
}

/// Where a request came from, and where its reply goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// A client of this node.
    Client { client: ClientId, request_id: u64 },
    /// A peer that passed a request on, under its own token.
    Peer { node: NodeId, token: u64 },
    /// A machine on this node, of which this is the part at `index`.
    Machine { parent: Token, index: usize },
}

/// The alarms of all machines, earliest first; equal times ring in the order of their tokens.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deadlines {
    alarms: BTreeSet<(u64, Token)>,
}

impl Deadlines {
    /// Sets an alarm at a monotonic time in nanoseconds.
    pub(crate) fn arm(&mut self, at_ns: u64, token: Token) {
        let fresh = self.alarms.insert((at_ns, token));
        assert!(fresh, "a machine has one alarm");
    }

    /// Forgets an alarm that was set.
    pub(crate) fn disarm(&mut self, at_ns: u64, token: Token) {
        let known = self.alarms.remove(&(at_ns, token));
        assert!(known, "only a set alarm is forgotten");
    }

    /// Sets a machine's alarm to another time, or to none.
    pub(crate) fn move_to(&mut self, token: Token, old_ns: Option<u64>, new_ns: Option<u64>) {
        if old_ns != new_ns {
            old_ns.inspect(|at_ns| self.disarm(*at_ns, token));
            new_ns.inspect(|at_ns| self.arm(*at_ns, token));
        }
    }

    /// The earliest alarm's time.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.alarms.first().map(|alarm| alarm.0)
    }

    /// Takes out the earliest alarm whose time has come.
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
