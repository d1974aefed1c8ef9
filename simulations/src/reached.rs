//! Rare states: evidence that a swarm searches where bugs are.
//!
//! A swarm without a violation proves little if it never crashed a node between mint and sync. The world counts each
//! state where it occurs. Each state has a frequency; a swarm fails if it plays many times as many seeds as the state
//! needs and never reaches it.

use serde::Serialize;

use crate::limits;

/// A rare state that a swarm should reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum Rare {
    /// A node died with a minted dot that was not synced.
    CrashBetweenMintAndSync,
    /// A minted dot reached a peer before its minter lost it in a crash.
    DotOutlivedItsMinter,
    /// A process died within a disk operation.
    CrashWithinDiskOperation,
    /// All nodes were down at once.
    AllDown,
    /// A node died again before it had served anything.
    CrashLoop,
    /// A recovery found its index damaged and rebuilt it.
    IndexRebuilt,
    /// A recovery wrote the last batch again, because nothing proved that it had been synced.
    Relogged,
    /// A recovery found the last batch torn.
    TornTail,
    /// A failed disk operation stopped a node.
    Poisoned,
    /// A disk was wiped.
    Wiped,
    /// A wipe was left out because it would have destroyed the last copy of an acknowledged write.
    WipeOverBudget,
    /// A node drew a fresh actor for a key that it had minted before.
    FreshActorForOldKey,
    /// A reply carried siblings.
    Siblings,
    /// A reply carried three siblings or more.
    ThreeSiblings,
    /// A strict read was checked against acknowledged writes.
    StrictReadOwed,
    /// A write replaced less than its coordinator held.
    StaleContext,
    /// A forged or foreign context was refused.
    BadContextRefused,
    /// A read found a tombstone.
    TombstoneRead,
    /// A write was applied on some replicas and its client was told so.
    PartlyApplied,
    /// A write's outcome was unknown to its client.
    OutcomeUnknown,
    /// A write was definitely refused.
    DefiniteFailure,
    /// One operation was minted twice.
    TwinMint,
    /// A retry was answered from the first attempt's version.
    RetryRecognised,
    /// A read took an owner's digest for its record.
    DigestAgreed,
    /// A digest differed, and its owner was asked for the record.
    DigestDiffered,
    /// Read repair changed a replica.
    ReadRepair,
    /// A message was delivered twice.
    DuplicateDelivered,
    /// A message overtook another one on its link.
    Reordered,
    /// A message arrived from a process that had died.
    MessageFromTheDead,
    /// A healthy peer was considered down.
    WrongSuspicion,
    /// A node woke from a pause with events that had waited.
    WokeLate,
    /// A log was compacted.
    Compacted,
    /// A request was refused for overload.
    Overloaded,
    /// A reclaimed tombstone was durably removed.
    Removed,
    /// A listing was checked against keys that are certainly live.
    ListingOwed,
    /// A listing said that it could not cover everything.
    ListingPartial,
    /// A read did not return a value that had expired.
    ExpiredHidden,
    /// The last copy of a write was destroyed, where the plan allows it.
    LastCopyDestroyed,
    /// A client did not reach the node that the plan names.
    OutOfReach,
    /// A membership machine declared a node down that was.
    DeclaredDown,
    /// A membership machine declared a living node down.
    FalselyDown,
    /// A node learned that it had been declared down, and went on under another renewal.
    Renewed,
    /// A request was forwarded past the first owner that was up, because that one had failed repeatedly.
    PassedOver,
    /// A read of a mergeable value was checked against acknowledged operations.
    MergedOwed,
    /// A record of a bucket that merges held concurrent states.
    BranchesMet,
    /// A write was refused because its coordinator's clock did not agree with a majority.
    ClockRefused,
    /// A node knew that its clock was wrong when its life ended.
    WrongClockKnown,
    /// A fallback was sent a hint.
    HintHeld,
    /// A write was acknowledged with a fallback's copy.
    FallbackCounted,
    /// A fallback coordinated a write.
    FallbackMinted,
    /// A read used replies of fallbacks.
    FallbackRead,
    /// A hint was delivered and ended.
    HintDelivered,
    /// A delivery of a hint failed.
    HintUndelivered,
    /// A node started with hints on its disk.
    HintFoundAtStart,
    /// A hint was refused for lack of room.
    HintRefused,
    /// A spare hint was dropped for its age.
    HintDropped,
    /// An exchange gave an owner what it lacked.
    ExchangeRepaired,
    /// The same while faults ran.
    ExchangedAmidFaults,
    /// A hash tree was counted anew.
    TreeCounted,
    /// An owner lacked a version because its write was under way, its record damaged, or its records lost, and the
    /// explanation said so.
    DifferenceExplained,
    /// An owner lacked a version, and the node that minted it explained why.
    ExplainedByWriter,
    /// An owner lacked a version, and the explanation said that the node that minted it had forgotten or did not
    /// reply.
    WriterForgot,
    /// A record was needed whose file could not be read.
    Unreadable,
    /// A hint was set aside because it could not be read, and was read later.
    HintReadable,
    /// A record rotted on its disk.
    Rotted,
    /// A store found a record damaged.
    RecordDamaged,
    /// A damaged record was healed from all other owners.
    RecordHealed,
    /// A client sent a write to another node while the first one still had it.
    WrittenTwiceAtOnce,
    /// A step of background work waited for the rate limit.
    StepWaited,
    /// Background work was slowed down, because requests took longer than calm ones.
    Yielded,
    /// A session's token listed versions that some owner may lack.
    SessionRemembers,
    /// A session's token had no room for them, so its reads were strict.
    SessionStrict,
    /// A read of a session failed because what the session had seen could not be read.
    SessionUnmet,
    /// A store that had lost records was refilled.
    Refilled,
    /// A reclaim round removed a tombstone.
    Reclaimed,
    /// The same while faults ran.
    ReclaimedAmidFaults,
    /// A reclaim round was broken off.
    ReclaimBrokenOff,
    /// A reclaim round dropped spent entries of a clock.
    ClockPruned,
    /// A message arrived, or arrived again, long after it was sent.
    CameLate,
    /// A node that held hints started again on a slow disk.
    FallbackRestarted,
    /// A retried write was applied after all replicas had been asked for earlier attempts.
    RepeatedForCertain,
    /// A read said that the key certainly does not exist.
    NothingForCertain,
    /// A range of a large value was read.
    RangeRead,
    /// A range was computed, because a fragment that holds its bytes could not be read.
    RangeDecoded,
    /// A value was replaced while it was read.
    ReplacedWhileRead,
    /// A client went away in the middle of an upload.
    UploadBroken,
    /// A client went on with what a broken upload had stored.
    PartsTaken,
    /// Two nodes ended the same upload.
    UploadEndedTwice,
    /// A fragment of a value was computed anew, or copied.
    FragmentMended,
    /// A fragment was given up for another node's copy after the layout had begun to change.
    FragmentFollowed,
    /// The fragments of a replaced value went.
    FragmentsDropped,
    /// The same while an owner was down, so that a majority decided.
    DroppedByMajority,
    /// A fragment rotted on its disk.
    FragmentRotted,
    /// An operator replaced a disk because the status was healthy.
    DiskReplacedByStatus,
    /// A disk had no room for fragments.
    FragmentRefused,
    /// Holders took all fragments of a piece from the client that had cut it.
    PieceSentDirectly,
    /// A client gave a fragment to another node than its holder, which took it from that one.
    FragmentPassedOn,
    /// A client gave a piece to a node, because a fragment of it was not taken.
    PieceFellBack,
    /// A part was sealed of which holders had taken fragments from the client, before the rest went through a node.
    FellBackInMidPart,
    /// A client read a range from the holders of its bytes.
    RangeReadDirectly,
    /// A disk was wiped after something had been reclaimed.
    WipedAfterReclaim,
    /// An epoch with two layouts was chosen.
    CopyingBegan,
    /// The new layout began to serve alone.
    Switched,
    /// A change ended while faults ran.
    ChangeEnded,
    /// A change was cancelled.
    ChangeCancelled,
    /// An operator was refused.
    ChangeRefused,
    /// An operator asked a node that did not know the newest epoch.
    OperatorAtLaggingNode,
    /// A node went after it had handed everything over.
    NodeLeft,
    /// A node was named lost.
    NamedLost,
    /// The same while data was copied.
    LostWhileCopying,
    /// A node that was named lost ran again with its old disk.
    LostNodeReturned,
    /// A wipe or a loss was left out because the cluster does not promise to bear it.
    HarmOverBudget,
    /// Those who were left began a new lineage.
    NewLineage,
    /// A layout with fewer members than copies began to serve.
    FewerMembersThanCopies,
    /// A disk was wiped while data was copied.
    WipedWhileCopying,
    /// A disk was wiped while former owners handed over.
    WipedWhileHandingOver,
    /// A disk was wiped at rest, after a change.
    WipedAfterChange,
    /// An epoch was chosen only to name a new store.
    StoreNamedAnew,
    /// A node died before its epoch or its vote was on its disk.
    KeepLost,
    /// A proposer gave way to a higher ballot.
    VoteContested,
    /// A proposer went on with what another had got accepted.
    AcceptedValueFound,
    /// A node was asked something in an earlier epoch than its own.
    EarlierEpochRefused,
    /// A request was begun again, because its coordinator had adopted an epoch.
    BegunAgain,
    /// A write was acknowledged while its key had two different rows of owners.
    AcknowledgedInBothRows,
    /// A hint for a node that no longer owns its key was given to the owners.
    HintReaddressed,
    /// A former owner removed a record that it had handed over.
    StrayHandedOver,
    /// A tombstone was reclaimed after a change.
    ReclaimedAfterChange,
    /// A layout got a table for another number of copies.
    ClassAdded,
    /// A node started in the middle of its copying, and knew how far it had come.
    CopyingResumed,
}

impl Rare {
    /// All states in the order of their numbers.
    pub const ALL: [Self; 129] = [
        Self::CrashBetweenMintAndSync,
        Self::DotOutlivedItsMinter,
        Self::CrashWithinDiskOperation,
        Self::AllDown,
        Self::CrashLoop,
        Self::IndexRebuilt,
        Self::Relogged,
        Self::TornTail,
        Self::Poisoned,
        Self::Wiped,
        Self::WipeOverBudget,
        Self::FreshActorForOldKey,
        Self::Siblings,
        Self::ThreeSiblings,
        Self::StrictReadOwed,
        Self::StaleContext,
        Self::BadContextRefused,
        Self::TombstoneRead,
        Self::PartlyApplied,
        Self::OutcomeUnknown,
        Self::DefiniteFailure,
        Self::TwinMint,
        Self::RetryRecognised,
        Self::DigestAgreed,
        Self::DigestDiffered,
        Self::ReadRepair,
        Self::DuplicateDelivered,
        Self::Reordered,
        Self::MessageFromTheDead,
        Self::WrongSuspicion,
        Self::WokeLate,
        Self::Compacted,
        Self::Overloaded,
        Self::Removed,
        Self::ListingOwed,
        Self::ListingPartial,
        Self::ExpiredHidden,
        Self::LastCopyDestroyed,
        Self::OutOfReach,
        Self::DeclaredDown,
        Self::FalselyDown,
        Self::Renewed,
        Self::PassedOver,
        Self::MergedOwed,
        Self::BranchesMet,
        Self::ClockRefused,
        Self::WrongClockKnown,
        Self::HintHeld,
        Self::FallbackCounted,
        Self::FallbackMinted,
        Self::FallbackRead,
        Self::HintDelivered,
        Self::HintUndelivered,
        Self::HintFoundAtStart,
        Self::HintRefused,
        Self::HintDropped,
        Self::ExchangeRepaired,
        Self::ExchangedAmidFaults,
        Self::TreeCounted,
        Self::DifferenceExplained,
        Self::ExplainedByWriter,
        Self::WriterForgot,
        Self::Unreadable,
        Self::HintReadable,
        Self::Rotted,
        Self::RecordDamaged,
        Self::RecordHealed,
        Self::WrittenTwiceAtOnce,
        Self::StepWaited,
        Self::Yielded,
        Self::SessionRemembers,
        Self::SessionStrict,
        Self::SessionUnmet,
        Self::Refilled,
        Self::Reclaimed,
        Self::ReclaimedAmidFaults,
        Self::ReclaimBrokenOff,
        Self::ClockPruned,
        Self::CameLate,
        Self::FallbackRestarted,
        Self::RepeatedForCertain,
        Self::NothingForCertain,
        Self::RangeRead,
        Self::RangeDecoded,
        Self::ReplacedWhileRead,
        Self::UploadBroken,
        Self::PartsTaken,
        Self::UploadEndedTwice,
        Self::FragmentMended,
        Self::FragmentFollowed,
        Self::FragmentsDropped,
        Self::DroppedByMajority,
        Self::FragmentRotted,
        Self::DiskReplacedByStatus,
        Self::FragmentRefused,
        Self::PieceSentDirectly,
        Self::FragmentPassedOn,
        Self::PieceFellBack,
        Self::FellBackInMidPart,
        Self::RangeReadDirectly,
        Self::WipedAfterReclaim,
        Self::CopyingBegan,
        Self::Switched,
        Self::ChangeEnded,
        Self::ChangeCancelled,
        Self::ChangeRefused,
        Self::OperatorAtLaggingNode,
        Self::NodeLeft,
        Self::NamedLost,
        Self::LostWhileCopying,
        Self::LostNodeReturned,
        Self::HarmOverBudget,
        Self::NewLineage,
        Self::FewerMembersThanCopies,
        Self::WipedWhileCopying,
        Self::WipedWhileHandingOver,
        Self::WipedAfterChange,
        Self::StoreNamedAnew,
        Self::KeepLost,
        Self::VoteContested,
        Self::AcceptedValueFound,
        Self::EarlierEpochRefused,
        Self::BegunAgain,
        Self::AcknowledgedInBothRows,
        Self::HintReaddressed,
        Self::StrayHandedOver,
        Self::ReclaimedAfterChange,
        Self::ClassAdded,
        Self::CopyingResumed,
    ];

    /// At least one run in this many reaches the state. Measured over some ten thousand seeds, and rounded up. A
    /// change that makes a state rarer than this weakened the search.
    pub const fn one_in(self) -> u64 {
        match self {
            Self::LastCopyDestroyed | Self::ClockPruned => 400,
            Self::WipedAfterReclaim => 150,
            Self::ListingPartial | Self::TornTail | Self::ClockRefused => 100,
            Self::ReplacedWhileRead | Self::PartsTaken | Self::FragmentRefused => 1_000,
            Self::UploadEndedTwice
            | Self::DroppedByMajority
            | Self::FragmentRotted
            | Self::DiskReplacedByStatus => 150,
            Self::RangeRead | Self::RangeDecoded | Self::UploadBroken => 40,
            Self::PieceSentDirectly | Self::PieceFellBack | Self::RangeReadDirectly => 64,
            Self::FragmentPassedOn | Self::FellBackInMidPart => 400,
            Self::HintDropped | Self::HintRefused | Self::HintReadable => 400,
            Self::HintHeld
            | Self::FallbackCounted
            | Self::FallbackMinted
            | Self::FallbackRead
            | Self::HintDelivered
            | Self::HintUndelivered
            | Self::HintFoundAtStart => 40,
            Self::Rotted | Self::RecordDamaged | Self::RecordHealed | Self::FragmentsDropped => 40,
            Self::Refilled | Self::StepWaited | Self::Yielded | Self::FragmentMended => 40,
            Self::DeclaredDown | Self::FalselyDown | Self::Renewed => 64,
            Self::Reclaimed | Self::ReclaimedAmidFaults | Self::ReclaimBrokenOff => 64,
            Self::FallbackRestarted | Self::RepeatedForCertain => 64,
            Self::Unreadable
            | Self::WrittenTwiceAtOnce
            | Self::RetryRecognised
            | Self::Removed
            | Self::ExchangedAmidFaults => 40,
            Self::Poisoned | Self::WipeOverBudget | Self::BadContextRefused | Self::TwinMint => 20,
            Self::DotOutlivedItsMinter
            | Self::AllDown
            | Self::Wiped
            | Self::TombstoneRead
            | Self::CameLate
            | Self::Reordered
            | Self::MessageFromTheDead
            | Self::WrongSuspicion
            | Self::WokeLate
            | Self::Compacted
            | Self::ExpiredHidden
            | Self::ListingOwed
            | Self::OutOfReach
            | Self::MergedOwed
            | Self::BranchesMet
            | Self::SessionStrict
            | Self::SessionUnmet
            | Self::WrongClockKnown
            | Self::PassedOver => 20,
            _ => self.one_in_of_changes(),
        }
    }

    /// The same of the states that need operators.
    const fn one_in_of_changes(self) -> u64 {
        match self {
            Self::CopyingResumed => 1_000,
            Self::NewLineage
            | Self::WipedAfterChange
            | Self::ReclaimedAfterChange
            | Self::ClassAdded => 100,
            Self::LostNodeReturned
            | Self::WipedWhileHandingOver
            | Self::AcceptedValueFound
            | Self::HintReaddressed
            | Self::LostWhileCopying => 64,
            Self::ChangeCancelled
            | Self::OperatorAtLaggingNode
            | Self::WipedWhileCopying
            | Self::KeepLost
            | Self::FragmentFollowed
            | Self::StoreNamedAnew
            | Self::VoteContested
            | Self::HarmOverBudget => 40,
            Self::NamedLost | Self::FewerMembersThanCopies | Self::ChangeEnded => 20,
            Self::ChangeRefused
            | Self::NodeLeft
            | Self::AcknowledgedInBothRows
            | Self::StrayHandedOver => 10,
            // All others are common. A rarer one that is not named above makes a swarm fail.
            _ => 5,
        }
    }

    /// The state's name as reports print it.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_uppercase() && !name.is_empty() {
                name.push(' ');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }
}

/// How often a run, or all runs of a swarm, reached a rare state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Visits {
    /// The state's name.
    pub state: String,
    /// How many times it was reached.
    pub times: u64,
    /// Runs that reached it.
    pub runs: u64,
}

/// How often each rare state was reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reached {
    times: [u64; Rare::ALL.len()],
    /// Of a sum: the runs that reached the state.
    runs: [u64; Rare::ALL.len()],
}

impl Default for Reached {
    fn default() -> Self {
        Self { times: [0; Rare::ALL.len()], runs: [0; Rare::ALL.len()] }
    }
}

impl Reached {
    /// Counts a state.
    pub const fn mark(&mut self, state: Rare) {
        self.times[state as usize] += 1;
    }

    /// How often `state` was reached.
    pub const fn count(&self, state: Rare) -> u64 {
        self.times[state as usize]
    }

    /// The states that were reached, in the order of their numbers.
    pub fn visits(&self) -> Vec<Visits> {
        let reached = Rare::ALL.into_iter().filter(|state| self.count(*state) > 0);
        let visits = reached.map(|state| Visits {
            state: state.name(),
            times: self.count(state),
            runs: self.runs[state as usize].max(1),
        });
        visits.collect()
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Self) {
        for state in 0..Rare::ALL.len() {
            self.times[state] += other.times[state];
            self.runs[state] += u64::from(other.times[state] > 0);
        }
    }

    /// The states that were never reached.
    pub fn never(&self) -> Vec<Rare> {
        Rare::ALL.into_iter().filter(|state| self.count(*state) == 0).collect()
    }

    /// The states that were never reached although `seeds` seeds should be enough.
    pub fn missed(&self, seeds: u64) -> Vec<Rare> {
        let enough = |state: &Rare| seeds >= state.one_in().saturating_mul(limits::MISSED_AFTER);
        self.never().into_iter().filter(enough).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Rare, Reached};
    use crate::limits;

    #[test]
    fn all_states_are_listed_at_their_numbers_and_named() {
        for (number, state) in Rare::ALL.into_iter().enumerate() {
            assert_eq!(state as usize, number, "{state:?}");
        }
        assert_eq!(Rare::CrashLoop.name(), "crash loop");
    }

    /// The sum of a run that reached everything but `missing`.
    fn all_but(missing: Rare) -> Reached {
        let mut reached = Reached::default();
        for state in Rare::ALL.into_iter().filter(|state| *state != missing) {
            reached.mark(state);
        }
        let mut sum = Reached::default();
        sum.add(&reached);
        sum
    }

    #[test]
    fn what_was_never_reached_is_named_and_blamed_once_the_seeds_were_enough() {
        for state in Rare::ALL {
            let sum = all_but(state);
            let enough = state.one_in() * limits::MISSED_AFTER;
            assert_eq!(sum.never(), [state]);
            assert_eq!(sum.missed(enough - 1), [], "bad luck is no fault");
            assert_eq!(sum.missed(enough), [state]);
        }
    }

    #[test]
    fn visits_tell_runs_from_times() {
        let mut run = Reached::default();
        run.mark(Rare::Wiped);
        run.mark(Rare::Wiped);
        let mut sum = Reached::default();
        sum.add(&run);
        sum.add(&run);
        sum.add(&Reached::default());
        let visits = sum.visits();
        assert_eq!((visits[0].times, visits[0].runs, visits.len()), (4, 2, 1));
    }
}
