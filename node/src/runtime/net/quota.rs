//! A quota of which each source address may use half.
//!
//! Quotas limit client connections, request bytes and unread reply bytes. A [`Taken`] is released on drop, so no exit from a task can leak
//! it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::rc::Rc;

pub(crate) struct Quota {
    limit: usize,
    limit_per_source: usize,
    taken: Cell<usize>,
    by_source: RefCell<BTreeMap<Source, usize>>,
}

/// A reservation from a quota, released on drop.
pub(crate) struct Taken {
    quota: Rc<Quota>,
    source: Source,
    amount: usize,
}

impl Quota {
    /// A quota of `limit` units, of which one source may use half.
    pub(crate) fn new(limit: usize) -> Rc<Quota> {
        let (taken, by_source) = Default::default();
        Rc::new(Quota { limit, limit_per_source: limit.div_ceil(2), taken, by_source })
    }

    /// Reserves `amount`. `None` if that would exceed the total limit or the source's share.
    pub(crate) fn take(self: &Rc<Quota>, source: Source, amount: usize) -> Option<Taken> {
        let taken = self.taken.get() + amount;
        let mut by_source = self.by_source.borrow_mut();
        let of_source = by_source.get(&source).unwrap_or(&0) + amount;
        if taken > self.limit || of_source > self.limit_per_source {
            return None;
        }
        self.taken.set(taken);
        by_source.insert(source, of_source);
        Some(Taken { quota: self.clone(), source, amount })
    }

    #[cfg(test)]
    pub(crate) fn taken(&self) -> usize {
        self.taken.get()
    }
}

impl Taken {
    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Merges another reservation of the same source into this one.
    pub(crate) fn join(&mut self, mut more: Taken) {
        assert!(Rc::ptr_eq(&self.quota, &more.quota) && self.source == more.source);
        self.amount += std::mem::take(&mut more.amount);
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let Quota { taken, by_source, .. } = &*self.quota;
        taken.set(taken.get() - self.amount);
        let mut by_source = by_source.borrow_mut();
        let left = by_source.get(&self.source).unwrap_or(&0).saturating_sub(self.amount);
        match left {
            0 => by_source.remove(&self.source),
            left => by_source.insert(self.source, left),
        };
    }
}

/// The unit of per-source limits: an IPv4 address, or an IPv6 /64, within which one machine can use any number of addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Source(IpAddr);

impl Source {
    pub(crate) fn of(address: IpAddr) -> Source {
        Source(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            v4 => v4,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::Quota;
    use crate::runtime::net::quota::Source;

    fn source(last: u8) -> Source {
        Source::of(IpAddr::from([127, 0, 0, last]))
    }

    #[test]
    fn one_source_gets_half_and_what_is_dropped_comes_back() {
        let quota = Quota::new(10);
        let first = quota.take(source(1), 5).unwrap();
        assert!(quota.take(source(1), 1).is_none(), "its share is taken");
        let mut second = quota.take(source(2), 3).unwrap();
        assert!(quota.take(source(3), 3).is_none(), "more than is left");
        second.join(quota.take(source(2), 2).unwrap());
        assert_eq!((second.amount(), quota.taken()), (5, 10));
        drop(first);
        assert_eq!(quota.take(source(3), 5).unwrap().amount(), 5);
        drop(second);
        assert_eq!(quota.taken(), 0);
        assert!(quota.by_source.borrow().is_empty());
    }
}

#[cfg(test)]
mod source_tests {
    use super::Source;

    #[test]
    fn a_network_of_64_bits_is_one_source() {
        let source = |text: &str| Source::of(text.parse().unwrap());
        assert_eq!(source("2001:db8::1"), source("2001:db8::ffff:1"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_eq!(source("::ffff:10.0.0.1"), source("10.0.0.1"));
        assert_ne!(source("10.0.0.2"), source("10.0.0.1"));
    }
}
