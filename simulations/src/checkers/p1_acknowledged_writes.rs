//! P1: no acknowledged write is lost.
//!
//! At the end, the union of the owners' records must account for every acknowledged write: it is live, superseded by a known version,
//! deleted, or garbage-collected after a delete. A write with an unknown outcome may be present or absent.
//!
//! A strict read whose quorum overlaps the write's (`r + w > n`) must account for every write that was acknowledged before the read began.
//!
//! A listing asks one owner of each partition, which may lack recent writes. So a key must be listed only if all its owners durably held
//! the same live version before the listing began, and nothing has deleted it since.
//!
//! An owner that lost records must not answer "not found" until it is rebuilt. It then holds every version that another owner durably held
//! when the loss was noticed, unless that owner has lost it too.

use crate::bits::Bits;
use crate::oracle::{KeyOracle, Seen, WriteId};
use crate::violation::{Property, Violation};

/// Checks that the owners' final records together account for the acknowledged writes in `owed`.
pub fn check_final(oracle: &KeyOracle, owed: &Bits, owners: &[Seen]) -> Result<(), Violation> {
    let mut known = oracle.collected().clone();
    for seen in owners {
        known.union_with(&oracle.recorded(seen));
    }
    match first_lost(oracle, owed, &known) {
        None => Ok(()),
        Some(write) => Err(Violation::new(
            Property::P1,
            format!(
                "write {write} was acknowledged, but at the end no owner holds it or a write that superseded it"
            ),
        )),
    }
}

/// Checks a strict read. `owed` are the writes acknowledged before it began, `seen` is what it returned. If it found nothing, `seen` is
/// empty, and only deletes can account for owed writes.
pub fn check_strict_read(oracle: &KeyOracle, owed: &Bits, seen: &Seen) -> Result<(), Violation> {
    let known = oracle.known(seen);
    let nothing_found = seen.clock.is_empty();
    let accounted = |write| {
        oracle.write_is_in(write, &known)
            || oracle.write_is_in(write, oracle.collected())
            || (nothing_found && oracle.is_deleted(write))
    };
    let lost = owed.iter().map(|write| write as WriteId).find(|write| !accounted(*write));
    match lost {
        None => Ok(()),
        Some(write) => Err(Violation::new(
            Property::P1,
            format!(
                "a strict read missed write {write}, which was acknowledged before the read began"
            ),
        )),
    }
}

/// Checks that the copies of an acknowledged write are on as many machines as its quorum promises.
pub fn check_machines(write: WriteId, machines: usize, needed: usize) -> Result<(), Violation> {
    Property::P1.check(machines >= needed, || {
        format!(
            "write {write} is acknowledged, but its copies are on {machines} of {needed} machines"
        )
    })
}

fn first_lost(oracle: &KeyOracle, owed: &Bits, known: &Bits) -> Option<WriteId> {
    owed.iter().map(|write| write as WriteId).find(|write| !oracle.write_is_in(*write, known))
}

/// A page of a listing, with its request.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// The key after which it begins.
    pub after: Option<&'a [u8]>,
    /// The most keys that it may contain.
    pub limit: usize,
    /// Its keys.
    pub keys: &'a [&'a [u8]],
    /// Where the next page begins; none if this is the last.
    pub next: Option<&'a [u8]>,
}

/// Checks the order, the beginning and the length of a page.
pub fn check_page(page: &Page<'_>) -> Result<(), Violation> {
    let ascending = page.keys.is_sorted_by(|left, right| left < right);
    let begins = page.keys.first().is_none_or(|first| Some(*first) > page.after);
    if ascending && begins && page.keys.len() <= page.limit {
        return Ok(());
    }
    let what = "a listing is out of order, too long, or begins too early".to_owned();
    Err(Violation::new(Property::P13, what))
}

/// Checks that a page lists every key that is certainly live in the partitions that it covers.
pub fn check_listed(page: &Page<'_>, certain: &[&[u8]]) -> Result<(), Violation> {
    let within =
        |key: &&&[u8]| Some(**key) > page.after && page.next.is_none_or(|next| **key <= next);
    let missing = certain.iter().filter(within).find(|key| !page.keys.contains(key));
    match missing {
        None => Ok(()),
        Some(key) => Err(Violation::new(
            Property::P1,
            format!(
                "a listing omits {}, which enough owners held when the listing began",
                String::from_utf8_lossy(key)
            ),
        )),
    }
}

/// Checks one key at a rebuilt owner. Its versions (`here`) must include `held`: those that another owner held when the loss was noticed,
/// and still holds.
pub fn check_rebuilt(held: &Bits, here: &Bits) -> Result<(), Violation> {
    match held.first_missing_from(here) {
        None => Ok(()),
        Some(version) => {
            let what =
                format!("a rebuild finished without version {version}, which another owner holds");
            Err(Violation::new(Property::P1, what))
        }
    }
}

/// Checks a source's first page for a rebuild: the source must have synced the writes that it had minted when it was asked.
pub fn check_first_page(is_early: bool) -> Result<(), Violation> {
    let what = "a source first answers a rebuild before its own writes are synced";
    Property::P1.check(!is_early, || what.to_owned())
}

/// Checks one source of a finished rebuild. `later` is another source whose first answer came after this one was last read.
pub fn check_read_again(source: u16, later: Option<u16>) -> Result<(), Violation> {
    let Some(later) = later else { return Ok(()) };
    let what = format!(
        "a rebuild finished without rereading node {source} after node {later} first answered"
    );
    Err(Violation::new(Property::P1, what))
}

#[cfg(test)]
mod tests {
    use super::{Page, check_final, check_listed, check_page, check_rebuilt, check_strict_read};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    const FIRST: ShadowDot = ShadowDot { actor: 10, counter: 1 };
    const SECOND: ShadowDot = ShadowDot { actor: 20, counter: 2 };

    /// Write 1, superseded by write 2; both acknowledged.
    fn two_writes(delete: bool) -> KeyOracle {
        let mut key = KeyOracle::default();
        let first = key.register(1, FIRST, false, Bits::new());
        let past = key.closure([first]);
        key.register(2, SECOND, delete, past);
        key.acknowledge(1);
        key.acknowledge(2);
        key
    }

    #[test]
    fn a_superseded_write_is_not_lost() {
        let seen = Seen { clock: vec![(10, 1), (20, 2)], live: vec![SECOND] };
        let key = two_writes(false);
        assert_eq!(check_final(&key, key.acknowledged(), &[Seen::default(), seen]), Ok(()));
    }

    #[test]
    fn an_acknowledged_write_that_no_owner_accounts_for_is_caught() {
        let old = Seen { clock: vec![(10, 1)], live: vec![FIRST] };
        let key = two_writes(false);
        let verdict = check_final(&key, key.acknowledged(), &[old, Seen::default()]);
        assert!(verdict.unwrap_err().what.contains("write 2"));
    }

    #[test]
    fn a_strict_read_that_misses_an_owed_write_is_caught() {
        let key = two_writes(false);
        let owed: Bits = [1, 2].into_iter().collect();
        let old = Seen { clock: vec![(10, 1)], live: vec![FIRST] };
        assert!(check_strict_read(&key, &owed, &old).is_err());
        assert!(
            check_strict_read(&key, &owed, &Seen::default()).is_err(),
            "not found is no excuse without a delete"
        );
        assert_eq!(check_strict_read(&key, &[1].into_iter().collect(), &old), Ok(()));
    }

    #[test]
    fn not_found_is_right_after_a_delete() {
        let owed: Bits = [1, 2].into_iter().collect();
        assert_eq!(check_strict_read(&two_writes(true), &owed, &Seen::default()), Ok(()));
    }

    const KEYS: [&[u8]; 2] = [b"b", b"d"];
    const PAGE: Page<'_> = Page { after: Some(b"a"), limit: 2, keys: &KEYS, next: Some(b"d") };

    #[test]
    fn a_page_out_of_order_too_long_or_too_early_is_caught() {
        assert_eq!(check_page(&PAGE), Ok(()));
        assert!(check_page(&Page { keys: &[b"d", b"b"], ..PAGE }).is_err());
        assert!(check_page(&Page { limit: 1, ..PAGE }).is_err());
        assert!(check_page(&Page { after: Some(b"b"), ..PAGE }).is_err());
    }

    #[test]
    fn a_key_that_is_stored_and_not_listed_is_caught() {
        assert_eq!(check_listed(&PAGE, &[b"b"]), Ok(()));
        assert!(check_listed(&PAGE, &[b"b", b"c"]).is_err());
        assert_eq!(check_listed(&PAGE, &[b"a", b"e"]), Ok(()), "on other pages");
        assert!(check_listed(&Page { next: None, ..PAGE }, &[b"e"]).is_err(), "the last page");
    }

    #[test]
    fn a_rebuild_that_finishes_too_early_is_caught() {
        let [held, more]: [Bits; 2] =
            [[1, 4].into_iter().collect(), [0, 1, 4].into_iter().collect()];
        assert_eq!(check_rebuilt(&held, &more), Ok(()));
        assert!(check_rebuilt(&more, &held).is_err());
        assert!(check_rebuilt(&held, &Bits::new()).is_err());
    }
}
