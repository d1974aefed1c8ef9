//! Follows archived contents through the stores, and checks at the end that exactly the needed ones are left.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{Change, RecordKey, VersionSet};
use kvorum_store::{StoreRequest, StoreWrite};

use super::CatalogRun;
use super::histories::write_of;
use crate::checkers::p35_archive;
use crate::oracle::WriteId;
use crate::plan::HistoryAction;
use crate::reached::Rare;
use crate::violation::{Property, Violation};

#[derive(Debug, Default)]
pub(super) struct Archive {
    /// For each version, its write and the nodes that have held it.
    holders: BTreeMap<ArchiveId, (WriteId, BTreeSet<u16>)>,
    /// For each version, the key of its contents, and the nodes that were given them.
    copies: BTreeMap<ArchiveId, (RecordKey, BTreeSet<u16>)>,
}

impl CatalogRun<'_> {
    /// The smallest majority of a key's owners, in any layout so far.
    fn least_majority(&self) -> usize {
        if self.has_had_single_member { 1 } else { 2 }
    }

    /// Checks a record that a node's store holds.
    pub(super) fn check_archived(&mut self, node: u16, set: &VersionSet) -> Result<(), Violation> {
        if self.histories.keys.is_empty() || set.agreement().is_none() {
            return Ok(());
        }
        for entry @ (dot, version) in set.versions() {
            let (id, write) = (ArchiveId::of(entry), write_of(dot.actor));
            self.archive.holders.entry(id).or_insert((write, BTreeSet::new())).1.insert(node);
            if version.archived.is_some() {
                self.reached.mark(Rare::VersionArchived);
                let copies = self.archive.copies.get(&id).map_or(0, |(_, nodes)| nodes.len());
                p35_archive::check_stored(write, copies, self.least_majority())?;
            }
        }
        if set.current().is_some_and(|(_, version)| version.archived.is_some()) {
            self.reached.mark(Rare::ArchivedVersionCurrent);
        }
        Ok(())
    }

    /// Checks a request to a node's store, if it writes to an archive.
    pub(super) fn check_archiving(
        &mut self,
        node: u16,
        request: &StoreRequest,
    ) -> Result<(), Violation> {
        let StoreRequest::Write { key, write, hint: None, .. } = request else { return Ok(()) };
        let Some((_, id)) = ArchiveId::split(&key.key)
            .filter(|_| key.bucket.is_archive() && !self.histories.keys.is_empty())
        else {
            return Ok(());
        };
        self.archive.copies.entry(id).or_insert((key.clone(), BTreeSet::new())).1.insert(node);
        let StoreWrite::Update { change: Change::Value { .. }, .. } = write else { return Ok(()) };
        let (write, holders) = &self.archive.holders[&id];
        p35_archive::check_chosen(*write, holders.len(), self.least_majority())
    }

    /// Reads all versions and sweeps the archives, until all contents were read and no others are stored.
    pub(super) fn check_archive_at_rest(&mut self, nodes: &[u16]) -> Result<(), Violation> {
        let lists = self.histories.keys.values().map(|key| key.last_list.clone());
        let listed = lists
            .collect::<Option<Vec<_>>>()
            .map(|lists| BTreeSet::from_iter(lists.into_iter().flatten()));
        let Some(listed) = listed.filter(|it| it.is_subset(&self.histories.verified)) else {
            for key in Vec::from_iter(self.histories.keys.keys().copied()) {
                self.use_history(
                    nodes[usize::from(key) % nodes.len()],
                    key,
                    HistoryAction::GetState,
                );
            }
            return Err(Violation::new(Property::P35, "a version cannot be read".to_owned()));
        };
        let is_garbage = |id: &ArchiveId| !listed.contains(&self.archive.holders[id].0);
        let garbage = self.archive.copies.iter().filter(|(id, _)| is_garbage(id));
        let garbage = Vec::from_iter(garbage.map(|(_, (key, _))| key.clone()));
        let (records, values) = self.count_records(nodes, &garbage);
        if values > 0 {
            nodes.iter().for_each(|node| self.sweep(*node));
        }
        Property::P35
            .check(records == 0, || format!("{records} records of unneeded contents remain"))
    }
}
