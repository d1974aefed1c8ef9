//! Loads the cluster metadata, the epoch and the catalog at startup: from disk, or from a member if this node is joining.
//!
//! The epoch file is always written before the facts file that refers to it, so a crash between the two loses nothing.

use std::path::Path;
use std::sync::Arc;

use kvorum_gossip::FactSet;
use kvorum_gossip::facts::decode_file;
use kvorum_protocol::{ContextKeys, text};
use quinn::Endpoint;

use crate::catalog::Catalog;
use crate::config::Config;
use crate::epoch::{Epoch, EpochFileState, Kept, StoreIds};
use crate::identity::{parse_context_keys, write_private};
use crate::runtime::cluster::{Cluster, Marks, own_member, saved_layout};
use crate::runtime::error::{JoinError, RunError};
use crate::runtime::handicap;
use crate::runtime::peers::{Welcome, ask_to_join};
use crate::runtime::storage::directory::{self, Directory};
use crate::runtime::storage::epoch_file::{self, EpochFile};
use crate::runtime::tls::Current;

/// The state that is loaded before the store opens.
pub(crate) struct Known {
    pub(crate) context_keys: ContextKeys,
    facts: FactSet,
    marks: Marks,
    found: EpochFileState,
    /// The epoch received by joining at this start, if it is above 0.
    given: Option<Arc<Epoch>>,
    /// The catalog received with that epoch.
    given_catalog: Option<Arc<Catalog>>,
}

impl Known {
    /// Reads the directory. An invited node that lacks the layout or the context keys sends a join request to get them.
    ///
    /// # Errors
    /// [`RunError::Gone`], [`RunError::Join`], or an error reading a file.
    pub(crate) async fn gather(
        directory: &Directory,
        config: &Config,
        way_out: (&Endpoint, &Current),
    ) -> Result<Known, RunError> {
        let mut facts = directory.load_metadata()?;
        let marks = Marks::of(&facts);
        let log = directory.path(&config.paths.log);
        let has_lost_directory = facts.is_empty() && epoch_file::has_had_catalog(&log);
        let has_had_file = marks.has_kept || has_lost_directory;
        let found = epoch_file::load(&directory.epoch_path(), &log, has_had_file)?;
        let is_gone = found.epoch().is_some_and(|epoch| epoch.gone.contains(&config.node.id));
        if is_gone || directory.is_gone() {
            return Err(RunError::Gone { name: config.node.name.clone() });
        }
        let keys = directory.path(&config.paths.context_keys);
        let (mut given, mut given_catalog) = (None, None);
        if config.cluster.joined && (saved_layout(&facts).is_none() || !keys.exists()) {
            let Welcome { context_keys, facts: theirs, epoch, catalog } =
                ask_to_join(config, own_member(config), way_out).await?;
            let theirs = decode_file(&theirs).ok().filter(|facts| saved_layout(facts).is_some());
            for fact in theirs.ok_or(JoinError::Unreadable)?.iter() {
                facts.merge(fact.clone());
            }
            if !keys.exists() {
                save_context_keys(&keys, &context_keys).map_err(RunError::file(&keys))?;
            }
            tracing::info!(epoch = epoch.number, "a member has accepted the join request");
            given = Some(epoch).filter(|epoch| epoch.number > 0);
            given_catalog = catalog;
        }
        let context_keys = load_context_keys(&keys)?;
        Ok(Known { context_keys, facts, marks, found, given, given_catalog })
    }

    /// Builds the cluster metadata and the engine's epoch state for this store.
    ///
    /// # Errors
    /// If the settings do not match the saved layout, or a file cannot be written.
    pub(crate) fn resume(
        self,
        directory: &Directory,
        config: &Config,
        store: u128,
    ) -> Result<(Cluster, Kept), RunError> {
        let Known { context_keys, facts, marks: saved_marks, found, given, given_catalog } = self;
        let has_forgotten = matches!(found, EpochFileState::Lost);
        let epoch = found.epoch().or(given.as_ref()).cloned();
        let marks = match &epoch {
            Some(epoch) => saved_marks.with(epoch),
            None => Marks { has_kept: has_forgotten, ..saved_marks },
        };
        let is_unsaved = matches!(found, EpochFileState::Nothing) && given.is_some();
        let cluster = Cluster::resume(config, (facts, marks), context_keys, epoch);
        let mut cluster = cluster.map_err(RunError::derive)?;
        let ids = StoreIds { in_use: store, unused: rand::random() };
        let epoch = cluster.view().epoch.clone();
        let kept = found.resume(ids, epoch, given_catalog, handicap::planted());
        let log = directory.path(&config.paths.log);
        // A node must also start on a full disk.
        if cluster.view().uses_gossip()
            && let Err(error) = epoch_file::mark_log(&log)
        {
            tracing::warn!(log = %log.display(), %error, "cannot record that this log's buckets are in the facts file");
        }
        if is_unsaved {
            let path = directory.epoch_path();
            EpochFile::new(path.clone(), &log, store).save(&kept).map_err(RunError::file(&path))?;
        }
        if let Some(catalog) = &kept.catalog {
            cluster.adopt_catalog(catalog.clone());
        }
        if marks != saved_marks {
            let path = directory.metadata_path();
            directory::replace(&path, &cluster.file()).map_err(RunError::file(&path))?;
        }
        Ok((cluster, kept))
    }
}

fn load_context_keys(path: &Path) -> Result<ContextKeys, RunError> {
    let bytes = std::fs::read(path).map_err(RunError::file(path))?;
    // A file that is not text fails to parse in its first line.
    let text = text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes));
    parse_context_keys(&text).map_err(|error| RunError::ContextKeys { path: path.into(), error })
}

/// Writes the keys atomically, readable only by their owner.
fn save_context_keys(path: &Path, text: &str) -> std::io::Result<()> {
    let next = path.with_extension("next");
    // Remove the leftover of an interrupted attempt.
    let _ = std::fs::remove_file(&next);
    write_private(&next, text.as_bytes())?;
    std::fs::rename(&next, path)?;
    directory::sync_directory(path.parent())
}
