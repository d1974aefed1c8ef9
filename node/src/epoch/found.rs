//! Decides with which epoch state a node starts, given what is left of its epoch file.
//!
//! A voter that has forgotten its promises must not vote under the same store id. Neither may a voter whose records are gone. In both cases
//! the node takes an unused id and rebuilds, as after a lost disk. It votes again once an epoch names that id.

use std::sync::Arc;

use crate::catalog::Catalog;
use crate::engine::planted::Planted;
use crate::epoch::{Epoch, Kept};

/// The state of the epoch file at startup.
#[derive(Debug)]
pub enum EpochFileState {
    /// There has never been a file.
    Nothing,
    /// The file existed, but is missing or damaged.
    Lost,
    /// The file is intact.
    Kept {
        /// The id of the store at the time of writing.
        store: u128,
        /// The saved state.
        kept: Box<Kept>,
    },
}

/// The ids under which a starting node could vote.
#[derive(Clone, Copy, Debug)]
pub struct StoreIds {
    /// The id of the store that it has opened.
    pub in_use: u128,
    /// A random id.
    pub unused: u128,
}

impl EpochFileState {
    /// The saved epoch.
    pub fn epoch(&self) -> Option<&Arc<Epoch>> {
        match self {
            EpochFileState::Kept { kept, .. } => Some(&kept.epoch),
            EpochFileState::Nothing | EpochFileState::Lost => None,
        }
    }

    /// The engine's initial state. It starts from `epoch` unless there is saved state for the store in use. `given` is the catalog that a
    /// joining node has received.
    pub fn resume(
        self,
        ids: StoreIds,
        epoch: Arc<Epoch>,
        given: Option<Arc<Catalog>>,
        planted: Option<Planted>,
    ) -> Kept {
        let (catalog, is_catalog_unconfirmed) = match self {
            EpochFileState::Nothing => {
                return Kept { catalog: given, ..Kept::new(ids.in_use, epoch) };
            }
            EpochFileState::Kept { store, kept } if store == ids.in_use => return *kept,
            EpochFileState::Kept { kept, .. } if Planted::LostLogKeepsId.is_armed(planted) => {
                return *kept;
            }
            EpochFileState::Kept { kept, .. } => (kept.catalog, kept.is_catalog_unconfirmed),
            EpochFileState::Lost if Planted::LostVotesKeepId.is_armed(planted) => {
                return Kept::new(ids.in_use, epoch);
            }
            EpochFileState::Lost => (given, !Planted::OlderCatalogTrusted.is_armed(planted)),
        };
        // A restored store may have voted before, so its own id is not safe either.
        Kept { lacks: true, catalog, is_catalog_unconfirmed, ..Kept::new(ids.unused, epoch) }
    }
}
