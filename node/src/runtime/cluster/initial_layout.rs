//! The initial layout (layout 1), and the local marks that record later epochs in the facts file.
//!
//! An initial member plans layout 1 at its first start, and afterwards reads it from the metadata, because a later planner might place the
//! data differently. The entry that names it as current never changes. It only detects mismatched settings (`config_check`), while the
//! epoch selects the layout in force.
//!
//! Releases without epochs would use layout 1 for ever. They refuse to start if the saved entry names a different layout than they derive.
//! After the first change, the file therefore names a layout that no settings produce.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_gossip::facts::encode_file;
use kvorum_gossip::{Fact, FactKey, FactKind, FactSet, FactVersion, Facts};
use kvorum_protocol::BucketSettings;
use kvorum_ring::{Layout, LayoutError, LayoutInput, LayoutName, Member, ReplicationClass};

use crate::catalog::DEFAULT_BUCKET;
use crate::config::Config;
use crate::epoch::{CatalogPhase, Epoch};
use crate::runtime::cluster::view::member_metadata;

/// The version of layout 1, and the one that stands for "some later layout" in the file.
const FIRST: u64 = 1;
const LATER: u64 = 2;

/// The initial layout could not be derived from the settings.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeriveError {
    /// No layout can be planned for these members.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The data is stored under a different layout than the settings describe.
    #[error("the settings describe layout {derived}, but the data is stored under layout {held}")]
    LayoutChanged { held: LayoutName, derived: LayoutName },
}

/// Marks in the facts file about the epoch file. They are not gossiped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Marks {
    /// An epoch file has been written.
    pub(crate) has_kept: bool,
    /// The epoch file has held an epoch above 0.
    pub(crate) has_changed: bool,
}

impl Marks {
    pub(crate) fn of(saved: &FactSet) -> Marks {
        Marks {
            has_kept: saved.get(&kept_key()).is_some(),
            has_changed: saved_name(saved).is_some_and(|name| name.version != FIRST),
        }
    }

    /// The marks after `kept` was written to the epoch file.
    pub(crate) fn with(self, kept: &Epoch) -> Marks {
        Marks { has_kept: true, has_changed: self.has_changed || kept.number > 0 }
    }

    /// Encodes the facts file with these marks.
    pub(super) fn file(self, facts: &FactSet, first: LayoutName) -> Vec<u8> {
        if self == Marks::default() {
            return encode_file(facts);
        }
        let mut marked = FactSet::default();
        let version = if self.has_changed { LATER } else { FIRST };
        let name = encoded(LayoutName { version, ..first });
        marked.merge(Fact::new(current_layout_key(), FactVersion::DERIVED, name));
        marked.merge(Fact::new(kept_key(), FactVersion::DERIVED, Bytes::new()));
        for fact in facts.iter().filter(|fact| fact.key.kind != FactKind::CURRENT_LAYOUT) {
            marked.merge(fact.clone());
        }
        encode_file(&marked)
    }
}

/// The saved entries to keep: written ones, and the layout. All others are derived again.
pub(super) fn lasting(saved: &FactSet) -> FactSet {
    let lasts = |fact: &&Fact| match fact.key.kind {
        FactKind::LAYOUT => true,
        FactKind::CURRENT_LAYOUT => false,
        _ => fact.version != FactVersion::DERIVED,
    };
    let mut lasting = FactSet::default();
    for fact in saved.iter().filter(lasts) {
        lasting.merge(fact.clone());
    }
    lasting
}

/// Layout 1, if it is in the saved metadata.
pub(crate) fn saved_layout(saved: &FactSet) -> Option<Layout> {
    let name = LayoutName { version: FIRST, ..saved_name(saved)? };
    let layout: Layout = rmp_serde::from_slice(saved.body(&layout_key(encoded(name)))?).ok()?;
    layout.check_name(name).ok().map(|()| layout)
}

/// Whether the cluster has had any epoch besides the one in which a new cluster starts its catalog.
pub(super) fn has_been_changed(marks: Marks, epoch: Option<&Epoch>) -> bool {
    let is_start = |epoch: &Epoch| epoch.number == 1 && epoch.catalog == CatalogPhase::Active;
    marks.has_changed && !epoch.is_some_and(is_start)
}

/// Layout 1, either as saved or as derived from the settings. A node that joined later has it in its cluster metadata.
pub(super) fn layout(
    config: &Config,
    (held, saved): (Option<Layout>, &FactSet),
    has_been_changed: bool,
) -> Result<Arc<Layout>, DeriveError> {
    let members = config.cluster.members.iter().map(|member| member_metadata(member).placement());
    let members: Vec<Member> = members.collect();
    let partitions = config.cluster.partitions;
    if let Some(held) = held {
        if config.cluster.joined || (held.members() == members && held.partitions() == partitions) {
            return Ok(Arc::new(held));
        }
        if has_been_changed {
            tracing::warn!(
                "the members, zones or weights in kvorum.toml differ from the cluster's initial ones, and are ignored. Use `kv cluster \
                 status` to see the current ones, and the other `kv cluster` commands to change them"
            );
            return Ok(Arc::new(held));
        }
    }
    let classes = vec![ReplicationClass::default()];
    let input = LayoutInput { lineage: 0, version: FIRST, partitions, classes, members };
    let layout = Layout::plan(input, None)?;
    match saved_name(saved).map(|name| LayoutName { version: FIRST, ..name }) {
        Some(held) if held != layout.name() => {
            Err(DeriveError::LayoutChanged { held, derived: layout.name() })
        }
        _ => Ok(Arc::new(layout)),
    }
}

/// Adds the entries that all initial members derive identically: themselves, layout 1 and the default bucket.
pub(super) fn derive(config: &Config, layout: &Layout, facts: &mut Facts) {
    for member in config.cluster.members.iter().filter(|it| layout.member(it.id).is_some()) {
        facts.derive(FactKey::member(member.id), member_metadata(member).encode());
    }
    facts.derive(FactKey::bucket(DEFAULT_BUCKET), BucketSettings::default().to_bytes());
    let name = encoded(layout.name());
    let body = rmp_serde::to_vec(layout).expect("a layout always encodes");
    facts.derive(layout_key(name.clone()), body);
    facts.derive(current_layout_key(), name);
}

fn saved_name(saved: &FactSet) -> Option<LayoutName> {
    rmp_serde::from_slice(saved.body(&current_layout_key())?).ok()
}

fn encoded(name: LayoutName) -> Bytes {
    rmp_serde::to_vec(&name).expect("a layout's name always encodes").into()
}

fn layout_key(name: Bytes) -> FactKey {
    FactKey { kind: FactKind::LAYOUT, name }
}

pub(super) fn current_layout_key() -> FactKey {
    FactKey { kind: FactKind::CURRENT_LAYOUT, name: Bytes::new() }
}

fn kept_key() -> FactKey {
    FactKey { kind: FactKind::KEPT, name: Bytes::new() }
}
