//! Versions: what a key holds, and which writes a write replaced.
//!
//! A key holds a *dotted version vector set* (Preguiça, Baquero and others, "Dotted version vectors", 2012): the live versions, each
//! named by its *dot* (an actor and a counter), and one clock that covers every event the set has seen. A version was replaced if
//! the clock covers its dot and the set does not hold it. Sets merge by this rule alone, so replicas agree in whatever order messages
//! arrive. Concurrent writes stay side by side as siblings until a client that has read them replaces them.
//!
//! A large value is uploaded under an actor of its own, and its record tells at any time what became of it (`upload.rs`).
//!
//! Nothing here draws an actor, reads a clock or knows which node it runs on. [`choose_actor`] says when a node may use an actor
//! again.

mod clock;
mod mint;
mod set;
mod upload;

pub(crate) use mint::Content;

pub use clock::{Actor, Clock, Dot, OperationId};
pub use mint::{
    Change, Mark, MintRefusal, Minted, Replaces, Run, Stamping, choose_actor, mark_after_merge,
};
pub use set::{
    Deletion, EncodedSet, Found, LiveDigest, SetDigest, SupersededIds, Version, VersionSet,
};
pub use upload::{Finish, Upload};
