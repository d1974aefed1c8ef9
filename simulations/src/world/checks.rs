//! Observes the cluster, updates the oracle, and calls the property checkers.
//!
//! The rules of the properties are in `crate::checkers`, which knows nothing of `World`. These modules collect the evidence and decide when
//! a rule applies. Start with `store` (store events), `responses` (client responses) and `finish` (liveness after healing).

pub(super) mod ballots;
pub(super) mod crdts;
pub(super) mod deletes;
pub(super) mod expiries;
pub(super) mod explanations;
pub(super) mod finish;
pub(super) mod fragment_upkeep;
pub(super) mod fragments;
pub(super) mod last_write;
pub(super) mod machine_loss;
pub(super) mod notices;
pub(super) mod offers;
pub(super) mod rebuilds;
pub(super) mod redundancy;
pub(super) mod replies;
pub(super) mod responses;
pub(super) mod sources;
pub(super) mod store;
pub(super) mod surveys;
pub(super) mod tombstone_gc;
pub(super) mod transitions;
pub(super) mod votes;
pub(super) mod watch;
