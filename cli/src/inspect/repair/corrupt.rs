//! The corrupt records in `kv repair`. Merkle trees do not show them, because a tree keeps the digest from before the damage.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_client::{Client, Topology};
use kvorum_protocol::message::CorruptKey;
use kvorum_ring::{ClassId, PartitionId};
use serde_json::{Value, json};

use crate::state::health::Health;
use crate::terminal::encoding::{key_arguments, key_text, with_key};
use crate::terminal::output::{Align, Style, Table, units};

/// The records that the nodes have found corrupt, and have not repaired.
pub(super) struct CorruptRecords {
    /// Each key with the names of the nodes whose copy is corrupt.
    keys: BTreeMap<CorruptKey, BTreeSet<String>>,
    /// Further corrupt copies and hints, which the nodes have only counted.
    unnamed: u64,
}

impl CorruptRecords {
    pub(super) fn of(health: &Health) -> CorruptRecords {
        let mut records = CorruptRecords { keys: BTreeMap::new(), unnamed: 0 };
        for node in &health.nodes {
            let Ok(status) = &node.status else { continue };
            for key in &status.corrupt_keys {
                records.keys.entry(key.clone()).or_default().insert(node.name.clone());
            }
            records.unnamed +=
                status.corrupt_records.saturating_sub(status.corrupt_keys.len() as u64);
        }
        records
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.unnamed == 0
    }

    pub(super) fn json(&self) -> Value {
        let one = |(CorruptKey { bucket, key, is_old_version }, nodes): (&CorruptKey, _)| {
            with_key(
                key,
                json!({ "bucket": bucket.as_str(), "nodes": nodes, "old_version": is_old_version }),
            )
        };
        json!({ "keys": self.keys.iter().map(one).collect::<Vec<_>>(), "unnamed": self.unnamed })
    }

    /// A table of the keys, and what to do. Empty if there are none.
    pub(super) fn lines(&self, topology: &Topology, style: Style) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.keys.is_empty() {
            lines.extend(self.table(style).lines(style));
            lines.extend(self.advice(topology));
        }
        if self.unnamed > 0 {
            lines.push(format!(
                "{} not listed. If kv hints ls shows unreadable hints for more than a minute, replace the disk of their node.",
                units::plural(self.unnamed, "further corrupt record")
            ));
        }
        lines
    }

    fn table(&self, style: Style) -> Table {
        let mut table =
            Table::new(&["bucket", "key", "corrupt on"].map(|name| (name, Align::Left)));
        for (CorruptKey { bucket, key, is_old_version }, nodes) in &self.keys {
            let nodes = Vec::from_iter(nodes.iter().cloned()).join(", ");
            let remark = if *is_old_version { " (an old version)" } else { "" };
            table.row(vec![bucket.to_string(), key_text(key) + remark, style.bad(&nodes)]);
        }
        table
    }

    /// What to do, for each kind of bucket among the keys.
    fn advice(&self, topology: &Topology) -> Vec<String> {
        let Some(CorruptKey { bucket, key, .. }) = self.keys.keys().next() else {
            return Vec::new();
        };
        let is_consensus = |corrupt: &CorruptKey| topology.is_consensus(&corrupt.bucket);
        let is_register = |corrupt: &CorruptKey| is_consensus(corrupt) && !corrupt.is_old_version;
        let mut lines = vec![
            "If a node logs that a file cannot be read, check its disk and restart it.",
            "Otherwise, start all owners, and see whether kv tasks shows corruption-repair as paused.",
        ];
        if !self.keys.keys().all(is_consensus) {
            lines.push("If none has an intact copy, put the key again.");
        }
        if self.keys.keys().any(|corrupt| corrupt.is_old_version) {
            lines.push("If none has an intact copy of an old version, kv repair key names its revision. Remove or restore that version.");
        }
        if self.keys.keys().any(is_register) {
            lines.extend([
                "If most owners of a consensus key have no intact copy, end any layout change with kv cluster cancel.",
                "Then replace their disks one at a time, each when all nodes are ready, and restore the key.",
            ]);
        }
        let copies = format!("This shows the copies: kv repair key {}", key_arguments(key, bucket));
        lines.into_iter().map(str::to_owned).chain([copies]).collect()
    }

    /// Repairs the keys in the selected partitions, and returns a message for each that stays corrupt.
    ///
    /// Records that are not named may lie in these partitions too, so they count as a failure.
    pub(super) async fn repair(
        &self,
        client: &Client,
        is_selected: impl Fn(ClassId, PartitionId) -> bool,
    ) -> Vec<String> {
        let (topology, mut failures) = (client.topology(), Vec::new());
        if self.unnamed > 0 {
            failures.push(format!(
                "{} could not be checked. Follow the advice of kv repair ls, and repeat the command",
                units::plural(self.unnamed, "further corrupt record")
            ));
        }
        for CorruptKey { bucket, key, .. } in self.keys.keys() {
            let place = topology.place_of(bucket, key);
            if !place.is_some_and(|place| is_selected(place.class, place.partition)) {
                continue;
            }
            let reply = client.repair_key(bucket.clone(), key.clone()).await;
            if !reply.is_ok_and(|reply| reply.all_agree()) {
                let key = key_arguments(key, bucket);
                failures
                    .push(format!("a corrupt record could not be repaired: kv repair key {key}"));
            }
        }
        failures
    }
}
