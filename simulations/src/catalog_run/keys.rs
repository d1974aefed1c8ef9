//! The puts, gets and deletes of a catalog run, and their histories.
//!
//! A value's expiry shows which settings its put has used, because all settings have different TTLs.

use std::collections::BTreeMap;

use kvorum_protocol::message::{
    ArgumentKind, Delete, Get, GetDone, GetVersions, Put, RequestOptions,
};
use kvorum_protocol::version::Ballot;
use kvorum_protocol::{
    BucketName, Dot, Key, OperationId, Replaces, Request, RequestError, Response, VersionSet,
};

use super::admin::{bucket_name, bucket_number, is_consensus, settings_in, settings_of_expiry};
use super::{Asked, CatalogRun, OpenRequest};
use crate::checkers::p13_integrity;
use crate::checkers::p26_linearizability::{self, Answer, Call, Write};
use crate::checkers::p33_catalog::SettingsId;
use crate::checkers::p34_bucket_changes::{self, EffectivePut, VersionList};
use crate::oracle::WriteId;
use crate::plan::CatalogKey;
use crate::reached::Rare;
use crate::violation::{Property, Violation};

const VALUE_BYTES: u32 = 16;

/// The deadline of gets and deletes.
const DEADLINE_MS: u32 = 1_000;

/// The copies that a put to a `siblings` bucket waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quorum {
    /// The bucket's W, on owners.
    Strict,
    /// The bucket's W, on owners or fallbacks.
    Sloppy,
    /// One, on any node.
    One,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyAction {
    Put { deadline_ms: u16, quorum: Quorum },
    Get,
    GetVersions,
    Delete,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct KeyRequest {
    id: WriteId,
    key: CatalogKey,
    action: KeyAction,
    /// The bucket's settings at the node when the request arrived.
    known: Option<SettingsId>,
}

/// What the clients have learned about one key, in all generations of its bucket.
#[derive(Debug, Default)]
struct KeyHistory {
    calls: Vec<Call>,
    /// The puts that were acknowledged or read, each with its revision and its settings. In a `siblings` bucket, only strict ones.
    effective: BTreeMap<WriteId, (u64, SettingsId)>,
    /// In a `siblings` bucket, the puts that a sloppy quorum has acknowledged, each with its settings.
    sloppy: BTreeMap<WriteId, SettingsId>,
    /// In a `consensus` bucket, the versions that were listed.
    version_lists: Vec<VersionList>,
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    last_id: WriteId,
    histories: BTreeMap<CatalogKey, KeyHistory>,
    /// The bucket of every request, and when it began.
    began: BTreeMap<WriteId, (u8, u64)>,
    /// Every value that any store has held.
    stored: BTreeMap<(WriteId, Dot), StoredValue>,
}

/// Two attempts of a `consensus` write can get the same dot under different settings. The one in the highest-ranked record is chosen.
#[derive(Clone, Copy, Debug)]
struct StoredValue {
    rank: (Ballot, u64),
    settings: SettingsId,
}

pub(super) fn key_name(key: CatalogKey) -> Key {
    Key::new(format!("k{}", key.number).into_bytes()).expect("the key is short")
}

impl Keys {
    /// The keys that were used.
    pub(super) fn used(&self) -> Vec<CatalogKey> {
        self.histories.keys().copied().collect()
    }

    /// Records the values of a stored record. Returns the new ones.
    pub(super) fn note_values(&mut self, set: &VersionSet) -> Vec<(WriteId, SettingsId)> {
        let mut new = Vec::new();
        // Delete markers and the values of the bucket `default` have no expiry.
        for (dot, version) in set.values().filter(|(_, it)| it.expires_at_ms.is_some()) {
            let write = p13_integrity::write_of(&version.value).expect("a client wrote it");
            let settings = settings_of_expiry(version.expires_at_ms);
            let value = StoredValue { rank: set.rank(), settings };
            let known = self.stored.entry((write, *dot)).or_insert_with(|| {
                new.push((write, settings));
                value
            });
            if value.rank >= known.rank {
                *known = value;
            }
        }
        new
    }

    /// Records that a bucket is removed now. That counts as a read that finds each of its keys empty, and without versions.
    pub(super) fn note_removal(&mut self, bucket: u8, now_ns: u64) {
        for (_, history) in self.histories.iter_mut().filter(|(key, _)| key.bucket == bucket) {
            self.last_id += 1;
            let (began, ended) = (now_ns as i64, now_ns as i64);
            let answer = Answer::Saw(0);
            history.calls.push(Call { id: self.last_id, began, ended, write: None, answer });
            history.version_lists.push(VersionList { began, ended, revisions: Vec::new() });
        }
    }
}

impl CatalogRun<'_> {
    pub(super) fn ask_for_key(&mut self, node: u16, key: CatalogKey, action: KeyAction) {
        let Some(view) = self.view_of(node) else { return };
        let known = settings_in(&view.buckets).get(&key.bucket).copied();
        // Before the catalog, a node denies a bucket that gossip has not brought yet.
        let is_too_early = view.uses_gossip() && known.is_none();
        if is_too_early || action == KeyAction::GetVersions && !is_consensus(key.bucket) {
            return;
        }
        // A node that has lost its epoch file may be back at the buckets in its gossip. It then accepts no clients.
        if view.uses_gossip() && self.node(node).has_had_epoch && !self.serves(node) {
            return;
        }
        self.keys.last_id += 1;
        self.keys.histories.entry(key).or_default();
        let (id, name) = (self.keys.last_id, key_name(key));
        let bucket = self.name_in_request(id, key.bucket);
        self.keys.began.insert(id, (key.bucket, self.now_ns()));
        let operation = OperationId(u128::from(id) << 64);
        let mut options = RequestOptions::new(operation.at(self.true_time_us()));
        options.deadline_ms = DEADLINE_MS;
        let request = match action {
            KeyAction::Put { deadline_ms, quorum } => {
                options.deadline_ms = deadline_ms.max(1).into();
                if !is_consensus(key.bucket) {
                    options.w = (quorum == Quorum::One).then_some(1);
                    options.strict = quorum == Quorum::Strict;
                }
                let value = p13_integrity::value_of(id, VALUE_BYTES).into();
                Request::Put(Put::new(bucket, name, value, Replaces::Latest, options))
            }
            KeyAction::Get => Request::Get(Get::new(bucket, name, options)),
            KeyAction::GetVersions => {
                Request::GetVersions(GetVersions { bucket, key: name, revision: None, options })
            }
            KeyAction::Delete => {
                Request::Delete(Delete { bucket, key: name, replaces: Replaces::Latest, options })
            }
        };
        if view.position().revision < self.history.newest() {
            self.reached.mark(Rare::CatalogStaleNodeAsked);
        }
        self.ask(node, request, Asked::Key(KeyRequest { id, key, action, known }));
    }

    /// Every third request names the bucket's newest generation, which its node may not know yet.
    fn name_in_request(&self, id: WriteId, bucket: u8) -> BucketName {
        let newest = self.catalogs.values().next_back().filter(|_| id.is_multiple_of(3));
        let mut names = newest.into_iter().flat_map(|catalog| catalog.buckets.keys());
        let stored = names.find(|name| bucket_number(name) == Some(bucket));
        stored.cloned().unwrap_or_else(|| bucket_name(bucket))
    }

    pub(super) fn receive_for_key(
        &mut self,
        open: &OpenRequest,
        request: KeyRequest,
        response: Option<&Response>,
    ) -> Result<(), Violation> {
        let KeyRequest { id, key, action, .. } = request;
        let (began, ended) = (open.began_ns as i64, self.now_ns() as i64);
        let is_read = matches!(action, KeyAction::Get | KeyAction::GetVersions);
        let answer = match response.map(Response::bare) {
            Some(Response::Get(done)) => {
                let call = Call { id, began, ended, write: None, answer: Answer::Unknown };
                self.check_not_of_deleted(&call, done)?;
                self.receive_values(request, done)?
            }
            Some(Response::Put(done)) => {
                self.note_acknowledged(request, done.dot);
                Answer::Applied(done.revision())
            }
            Some(Response::Versions(done)) => {
                let revisions = done.versions.iter().map(|version| version.revision()).collect();
                self.history_of(key).version_lists.push(VersionList { began, ended, revisions });
                let null_versions = done.versions.iter().filter(|version| version.is_null).count();
                return p34_bucket_changes::check_null_versions(null_versions);
            }
            Some(Response::Error { error: RequestError::NoSuchBucket }) => {
                return self.check_denial(open, key.bucket);
            }
            Some(&Response::Error { error: RequestError::ConditionFailed { revision } }) => {
                Answer::Saw(revision)
            }
            // A coordinator whose cluster time is slow refuses the time in the operation's id.
            Some(Response::Error {
                error: RequestError::InvalidArgument { argument: ArgumentKind::OperationTime },
            }) if self.plan.may_have_slow_time() => return Ok(()),
            Some(Response::Error { error: error @ RequestError::InvalidArgument { .. } })
                if action != KeyAction::Delete =>
            {
                return Err(Violation::new(
                    Property::P14,
                    format!("{request:?} is refused: {error}"),
                ));
            }
            Some(Response::Error { error }) if error.is_not_applied() => return Ok(()),
            _ if is_read => return Ok(()),
            _ => Answer::Unknown,
        };
        let deletes = action == KeyAction::Delete;
        let marks = deletes && self.plan.has_versioning() && !matches!(answer, Answer::Saw(_));
        let write = (!is_read).then(|| Write { deletes, marks, ..Write::default() });
        self.history_of(key).calls.push(Call { id, began, ended, write, answer });
        Ok(())
    }

    /// Checks the settings of a new value against the catalog that had been announced to its coordinator when its put began.
    pub(super) fn check_coordinator(
        &self,
        node: u16,
        write: WriteId,
        used: SettingsId,
    ) -> Result<(), Violation> {
        // A put to the bucket with Object Lock has a time to live of its own.
        let Some(&(bucket, began_ns)) = self.keys.began.get(&write) else { return Ok(()) };
        let process = self.nodes[usize::from(node)].process.as_ref().expect("it has a store");
        let announced = process.announced.iter().rfind(|(at_ns, _)| *at_ns < began_ns);
        let (Some((_, catalog)), Some(origin)) = (announced, self.history.origin(used)) else {
            return Ok(());
        };
        let has_them = settings_in(&catalog.buckets).get(&bucket) == Some(&used);
        p34_bucket_changes::check_announced(write, origin, (catalog.position.revision, has_them))
    }

    fn note_acknowledged(&mut self, KeyRequest { id, key, action, .. }: KeyRequest, dot: Dot) {
        let KeyAction::Put { quorum, .. } = action else { return };
        let Some(&StoredValue { settings, .. }) = self.keys.stored.get(&(id, dot)) else { return };
        let history = self.history_of(key);
        if is_consensus(key.bucket) || quorum == Quorum::Strict {
            history.effective.insert(id, (dot.counter, settings));
        } else if quorum == Quorum::Sloppy {
            history.sloppy.insert(id, settings);
        }
    }

    fn history_of(&mut self, key: CatalogKey) -> &mut KeyHistory {
        self.keys.histories.entry(key).or_default()
    }

    /// Checks that a get has returned no value of a bucket that was removed before it began.
    fn check_not_of_deleted(&self, get: &Call, done: &GetDone) -> Result<(), Violation> {
        for value in &done.values {
            if let Some(written) = self.history.origin(settings_of_expiry(value.expires_at_ms)) {
                self.deletions.check_not_late(written.generation, get)?;
            }
        }
        Ok(())
    }

    fn receive_values(&mut self, request: KeyRequest, done: &GetDone) -> Result<Answer, Violation> {
        let mut answer = Answer::Saw(0);
        for value in &done.values {
            let write = p13_integrity::check(&value.value)?;
            let settings = settings_of_expiry(value.expires_at_ms);
            let known = request.known.and_then(|known| self.history.origin(known));
            if let (Some(written), Some(known)) = (self.history.origin(settings), known) {
                p34_bucket_changes::check_generation(write, written, known)?;
            }
            if is_consensus(request.key.bucket) {
                self.history_of(request.key).effective.insert(write, (done.revision(), settings));
                answer = Answer::Read(done.revision(), write);
            }
        }
        Ok(answer)
    }

    /// Checks the history of every key. All requests must have ended.
    pub(super) fn check_keys(&self) -> Result<(), Violation> {
        for (key, KeyHistory { calls, effective, sloppy, version_lists }) in &self.keys.histories {
            let call_of = |id| calls.iter().find(|call| call.id == id).expect("it was answered");
            let changes = self.admin.acknowledged_changes(key.bucket);
            for (id, (key_revision, used)) in effective {
                let settings = self.history.origin(*used).expect("a node has adopted them");
                if is_consensus(key.bucket) {
                    let put = EffectivePut { id: *id, key_revision: *key_revision, settings };
                    p34_bucket_changes::check_put(put, calls, changes)?;
                } else if self.history.is_removed(key.bucket, *used) {
                    p34_bucket_changes::check_deleted(call_of(*id), calls)?;
                }
            }
            for (id, used) in sloppy {
                let settings = self.history.origin(*used).expect("a node has adopted them");
                self.deletions.check_not_late(settings.generation, call_of(*id))?;
                if self.deletions.could_see(settings.generation, call_of(*id)) {
                    p34_bucket_changes::check_deleted(call_of(*id), calls)?;
                }
            }
            if is_consensus(key.bucket) {
                p26_linearizability::check(calls)?;
                let periods = self.versioned_periods(key.bucket);
                for list in version_lists {
                    p34_bucket_changes::check_versions(list, calls, &periods)?;
                }
            }
        }
        Ok(())
    }
}
