//! Limits pending handshakes: the connections to a port that have not authenticated yet.
//!
//! A handshake costs memory and a few hundred microseconds of CPU, and its initiator may never finish it. Each port therefore limits their
//! number, their number per source, and their duration. A new connection is never refused. Instead, the oldest handshake of the source with
//! the most is evicted. Handshakes take milliseconds, so the oldest of hundreds has stalled, and a flood evicts its own connections.
//!
//! **Not here:** the limit on authenticated connections, which is a [`Quota`](crate::runtime::net::quota::Quota).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::rc::Rc;

use quinn::{Endpoint, Incoming};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use crate::runtime::limits;
use crate::runtime::net::quota::Source;

/// The pending handshakes of one port.
pub(crate) struct Handshakes {
    limit: usize,
    limit_per_source: usize,
    table: RefCell<Table>,
}

#[derive(Default)]
struct Table {
    entered: u64,
    present: usize,
    /// In arrival order. Dropping a sender evicts its connection.
    by_source: BTreeMap<Source, BTreeMap<u64, oneshot::Sender<()>>>,
}

/// One pending handshake, removed on drop.
pub(crate) struct HandshakeSlot {
    handshakes: Rc<Handshakes>,
    source: Source,
    number: u64,
    deadline: Instant,
    evicted: oneshot::Receiver<()>,
}

/// A handshake timed out or was evicted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("no greeting within {0:?}, or evicted by newer connections", limits::GREETING_WITHIN)]
pub(crate) struct Late;

impl Handshakes {
    pub(crate) fn new() -> Rc<Handshakes> {
        Handshakes::with_limits(limits::HANDSHAKES, limits::HANDSHAKES_PER_SOURCE)
    }

    fn with_limits(limit: usize, limit_per_source: usize) -> Rc<Handshakes> {
        Rc::new(Handshakes { limit, limit_per_source, table: RefCell::default() })
    }

    /// Registers a connection, evicting another if a limit is reached.
    pub(crate) fn enter(self: &Rc<Handshakes>, address: IpAddr) -> HandshakeSlot {
        let source = Source::of(address);
        let (stays, evicted) = oneshot::channel();
        let mut table = self.table.borrow_mut();
        if table.of(source) >= self.limit_per_source {
            table.evict(source);
        } else if table.present >= self.limit
            && let Some(largest) = table.largest()
        {
            table.evict(largest);
        }
        table.entered += 1;
        table.present += 1;
        let number = table.entered;
        table.by_source.entry(source).or_default().insert(number, stays);
        let deadline = Instant::now() + limits::GREETING_WITHIN;
        HandshakeSlot { handshakes: self.clone(), source, number, deadline, evicted }
    }

    /// Call after each accept. Yields to other tasks every few connections.
    pub(crate) async fn pace(&self) {
        if self.table.borrow().entered.is_multiple_of(limits::ACCEPTED_PER_TURN) {
            yield_now().await;
        }
    }

    /// The next connection to a QUIC endpoint; `None` when the endpoint is closed.
    pub(crate) async fn accept_quic(
        self: &Rc<Handshakes>,
        endpoint: &Endpoint,
    ) -> Option<(Incoming, HandshakeSlot)> {
        loop {
            self.pace().await;
            let incoming = endpoint.accept().await?;
            if self.is_busy() && incoming.may_retry() && !incoming.remote_address_validated() {
                // A sender with a spoofed address never sees the retry, and costs one packet and no memory.
                let _ = incoming.retry();
                yield_now().await;
                continue;
            }
            let slot = self.enter(incoming.remote_address().ip());
            return Some((incoming, slot));
        }
    }

    /// Whether new QUIC connections must validate their address first.
    fn is_busy(&self) -> bool {
        self.table.borrow().present >= self.limit / 4
    }
}

impl Table {
    fn of(&self, source: Source) -> usize {
        self.by_source.get(&source).map_or(0, BTreeMap::len)
    }

    fn largest(&self) -> Option<Source> {
        self.by_source.iter().max_by_key(|(_, present)| present.len()).map(|(source, _)| *source)
    }

    fn evict(&mut self, source: Source) {
        if let Some(present) = self.by_source.get_mut(&source)
            && present.pop_first().is_some()
        {
            self.present -= 1;
        }
    }

    fn leave(&mut self, source: Source, number: u64) {
        if let Some(present) = self.by_source.get_mut(&source) {
            if present.remove(&number).is_some() {
                self.present -= 1;
            }
            if present.is_empty() {
                self.by_source.remove(&source);
            }
        }
    }
}

impl HandshakeSlot {
    /// Waits for a step of the handshake.
    ///
    /// # Errors
    /// [`Late`] if the whole handshake has timed out, or was evicted.
    pub(crate) async fn until<T>(&mut self, step: impl Future<Output = T>) -> Result<T, Late> {
        tokio::select! {
            biased;
            _ = &mut self.evicted => Err(Late),
            done = step => Ok(done),
            () = sleep_until(self.deadline) => Err(Late),
        }
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.handshakes.table.borrow_mut().leave(self.source, self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::net::IpAddr;

    use super::{Handshakes, Late};

    fn address(last: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, last])
    }

    #[tokio::test]
    async fn a_source_at_its_limit_loses_its_oldest_handshake() {
        let handshakes = Handshakes::with_limits(8, 2);
        let mut other = handshakes.enter(address(2));
        let mut table = [(); 3].map(|()| handshakes.enter(address(1)));
        assert_eq!(table[0].until(pending::<()>()).await, Err(Late));
        for stays in table[1..].iter_mut().chain([&mut other]) {
            assert_eq!(stays.until(ready(7)).await, Ok(7));
        }
    }

    #[tokio::test]
    async fn a_full_table_evicts_from_the_source_with_the_most_handshakes() {
        let handshakes = Handshakes::with_limits(4, 4);
        let mut alone = handshakes.enter(address(2));
        let mut many = [(); 3].map(|()| handshakes.enter(address(1)));
        let mut newcomer = handshakes.enter(address(3));
        assert_eq!(many[0].until(pending::<()>()).await, Err(Late));
        for stays in [&mut alone, &mut newcomer] {
            assert_eq!(stays.until(ready(())).await, Ok(()));
        }
    }

    #[tokio::test]
    async fn who_leaves_makes_room() {
        let handshakes = Handshakes::with_limits(2, 2);
        for _ in 0..10 {
            drop(handshakes.enter(address(1)));
        }
        let mut first = handshakes.enter(address(1));
        let _second = handshakes.enter(address(1));
        assert_eq!(first.until(ready(())).await, Ok(()));
        assert!(handshakes.table.borrow().present == 2 && handshakes.is_busy());
    }

    #[tokio::test(start_paused = true)]
    async fn a_handshake_ends_at_the_greeting_timeout() {
        let handshakes = Handshakes::new();
        let mut silent = handshakes.enter(address(1));
        assert_eq!(silent.until(pending::<()>()).await, Err(Late));
        drop(silent);
        assert!(handshakes.table.borrow().by_source.is_empty());
    }
}
