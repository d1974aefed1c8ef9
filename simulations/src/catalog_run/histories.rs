//! Keys with long histories, whose old versions are archived: their clients, and the checks of what those read.
//!
//! The actor of a version's dot is the number of its write.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::engine::{Input, UploadQuery, Verdict};
use kvorum_protocol::message::{
    BeginUpload, EditVersion, FinishUpload, Get, GetRange, GetState, GetValue, GetVersions,
    KeyVersion, Put, RequestOptions,
};
use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{
    Actor, BucketName, Coding, ContentHash, Key, Manifest, OperationId, Part, PartId, RecordKey,
    Replaces, Request, RequestError, Response, VersionEdit, Versioning,
};
use kvorum_ring::PartitionId;

use super::admin::{bucket_name, bucket_number};
use super::{Asked, CatalogRun, Event, OpenRequest};
use crate::checkers::p13_integrity;
use crate::checkers::p35_archive::History;
use crate::oracle::WriteId;
use crate::plan::{HISTORY_BUCKET, HistoryAction};
use crate::reached::Rare;
use crate::violation::{Property, Violation};

/// The parts of an upload. Two such manifests exceed what a record keeps.
const PARTS: u64 = 70;

/// The longest time between reading a state and reading its values. Their versions may be removed and collected meanwhile.
const RANGE_DELAY_US: u64 = 3_000_000;

/// What a write has stored.
#[derive(Clone, Copy, Debug)]
enum Contents {
    Bytes(u32),
    Manifest,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum HistoryRequest {
    Begin {
        key: u8,
        write: WriteId,
    },
    Write {
        key: u8,
        write: WriteId,
    },
    Remove,
    /// A read of the current value, of one version or of all.
    Read {
        key: u8,
    },
    Range {
        key: u8,
        write: WriteId,
        hash: ContentHash,
    },
}

#[derive(Debug, Default)]
pub(super) struct HistoryKey {
    history: History,
    /// The revisions of the versions that clients know, and have not asked to remove.
    known: BTreeMap<WriteId, u64>,
    /// The versions that a read has listed after the faults.
    pub(super) last_list: Option<BTreeSet<WriteId>>,
}

#[derive(Debug, Default)]
pub(super) struct Histories {
    last_id: WriteId,
    pub(super) keys: BTreeMap<u8, HistoryKey>,
    contents: BTreeMap<WriteId, Contents>,
    /// The writes whose contents were read after the faults.
    pub(super) verified: BTreeSet<WriteId>,
    /// For each lookup of an upload: its key, its write, and when it began.
    lookups: Vec<(u8, WriteId, u64)>,
}

pub(super) fn key_name(key: u8) -> Key {
    Key::new(format!("h{key}").into_bytes()).expect("the key is short")
}

pub(super) const fn write_of(actor: Actor) -> WriteId {
    actor.0 as WriteId
}

fn manifest_of(write: WriteId) -> Manifest {
    let part = |number| Part {
        id: PartId(u64::from(write) << 32 | number),
        partition: PartitionId(0),
        coding: Coding { data: 1, parity: 2, piece_bytes: 8 },
        length: 8,
        hash: ContentHash([0; 16]),
    };
    Manifest { parts: (0..PARTS).map(part).collect() }
}

impl CatalogRun<'_> {
    pub(super) fn new_options(&mut self) -> (WriteId, RequestOptions) {
        self.histories.last_id += 1;
        let id = self.histories.last_id;
        let operation = OperationId(u128::from(id) << 64).at(self.true_time_us());
        (id, RequestOptions { deadline_ms: 1_000, ..RequestOptions::new(operation) })
    }

    /// A version that clients know, with its revision. Every other one is the newest, whose removal uncovers an older one.
    fn any_version(&mut self, key: u8) -> Option<(WriteId, u64)> {
        let mut stream = self.stream(self.histories.last_id.into());
        let known = &self.histories.keys.entry(key).or_default().known;
        let age = if stream.below(2) == 0 { 0 } else { stream.below(known.len().max(1) as u64) };
        known.iter().rev().nth(age as usize).map(|(write, revision)| (*write, *revision))
    }

    pub(super) fn use_history(&mut self, node: u16, number: u8, action: HistoryAction) {
        let version = self.any_version(number);
        let (write, options) = self.new_options();
        let (bucket, key) = (bucket_name(HISTORY_BUCKET), key_name(number));
        let read = HistoryRequest::Read { key: number };
        let (request, asked) = match (action, version) {
            (HistoryAction::Put { bytes }, _) => {
                self.histories.contents.insert(write, Contents::Bytes(bytes.max(4)));
                let value = p13_integrity::value_of(write, bytes).into();
                let mut put = Put::new(bucket, key, value, Replaces::Latest, options);
                (put.ttl_ms, put.about) = (Some(0), p13_integrity::about_of(write));
                (Request::Put(put), HistoryRequest::Write { key: number, write })
            }
            (HistoryAction::Upload, _) => {
                self.histories.contents.insert(write, Contents::Manifest);
                let begin = BeginUpload { bucket, key, options, ttl_ms: None };
                (Request::BeginUpload(begin), HistoryRequest::Begin { key: number, write })
            }
            (HistoryAction::Remove, Some((removed, revision))) => {
                let state = self.history_key(number);
                state.known.remove(&removed);
                state.history.remove(removed);
                let (edit, condition) = (VersionEdit::Remove, None);
                let edit = EditVersion { bucket, key, revision, edit, condition, options };
                (Request::EditVersion(edit), HistoryRequest::Remove)
            }
            (HistoryAction::Get, _) => (Request::Get(Get::new(bucket, key, options)), read),
            (HistoryAction::GetVersion, Some((_, revision))) => {
                let get = GetVersions { bucket, key, revision: Some(revision), options };
                (Request::GetVersions(get), read)
            }
            (HistoryAction::GetState, _) => {
                let get = GetState { bucket, key, stored: true, options, manifests_through: None };
                (Request::GetState(get), read)
            }
            (HistoryAction::LookUpUpload, Some((write, _))) => {
                return self.look_up(node, number, write);
            }
            (HistoryAction::Sweep, _) => return self.sweep(node),
            (_, None) => return,
        };
        self.ask(node, request, Asked::History(asked));
    }

    fn history_key(&mut self, key: u8) -> &mut HistoryKey {
        self.histories.keys.entry(key).or_default()
    }

    pub(super) fn sweep(&mut self, node: u16) {
        let now = self.now_at(node);
        if let Some(process) = self.process(node) {
            process.engine.sweep_archives(now);
            self.pump(node);
        }
    }

    /// The bucket's name with its generation in the newest catalog, and its key under that name.
    fn stored_key(&self, key: u8) -> Option<RecordKey> {
        let mut buckets = self.catalogs.values().next_back()?.buckets.iter();
        let is_meant = |name: &BucketName| bucket_number(name) == Some(HISTORY_BUCKET);
        let (name, settings) = buckets.find(|(name, _)| is_meant(name))?;
        let partitions = self.epoch.layout.partitions();
        Some(RecordKey::new(settings.class, partitions, name.clone(), key_name(key)))
    }

    /// Has a node look up an upload, as a holder of its fragments would.
    fn look_up(&mut self, node: u16, key: u8, write: WriteId) {
        let (Contents::Manifest, Some(record)) =
            (self.histories.contents[&write], self.stored_key(key))
        else {
            return;
        };
        let query = UploadQuery {
            number: self.histories.lookups.len() as u64,
            key: record,
            upload: Actor(write.into()),
            thoroughly: false,
            needs_majority: false,
            work: None,
        };
        self.histories.lookups.push((key, write, self.now_ns()));
        self.feed(node, Input::LookUpUpload(query));
    }

    pub(super) fn check_verdict(&self, number: u64, verdict: &Verdict) -> Result<(), Violation> {
        let (key, write, began_ns) = self.histories.lookups[number as usize];
        match verdict {
            Verdict::Value { manifest, .. } => check_manifest(write, manifest),
            Verdict::Replaced | Verdict::Unknown | Verdict::Open => {
                self.histories.keys[&key].history.check_gone(write, began_ns)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn receive_for_history(
        &mut self,
        open: &OpenRequest,
        asked: HistoryRequest,
        response: Option<Response>,
    ) -> Result<(), Violation> {
        let Some(response) = response else { return Ok(()) };
        match (asked, response) {
            (_, Response::Error { error: RequestError::Damaged | RequestError::NeedsUpload }) => {
                let what = format!("{asked:?} finds contents lost, or no room for a small value");
                return Err(Violation::new(Property::P35, what));
            }
            (HistoryRequest::Begin { key, write }, Response::Put(_)) => {
                self.finish(open.node, key, write)
            }
            (HistoryRequest::Write { key, write }, Response::Put(done)) => {
                let now_ns = self.now_ns();
                let state = self.history_key(key);
                state.known.insert(write, done.revision());
                if done.versioning == Some(Versioning::Enabled) && write_of(done.dot.actor) == write
                {
                    state.history.add(write, now_ns);
                }
            }
            (HistoryRequest::Read { key }, Response::Get(done)) => {
                done.values.iter().try_for_each(|value| self.check_value(open, key, value))?;
            }
            (HistoryRequest::Read { key }, Response::Versions(done)) => {
                self.check_list(open, key, &done.versions)?;
                let mut values = done.versions.iter().map(|it| &it.value);
                if let Some(value) = values.find(|it| it.left_out.is_none()) {
                    self.check_value(open, key, value)?;
                }
            }
            (HistoryRequest::Read { key }, Response::State(state)) => {
                self.check_list(open, key, &state.versions)?;
                state.versions.iter().try_for_each(|it| self.check_value(open, key, &it.value))?;
            }
            (
                HistoryRequest::Read { key },
                Response::Error { error: RequestError::NoSuchBucket },
            ) => {
                self.check_list(open, key, &[])?;
            }
            (HistoryRequest::Range { write, hash, .. }, Response::Range(range)) => {
                let is_intact =
                    hash == ContentHash::of_part(&[ContentHash::of_piece(&range.bytes)]);
                Property::P13.check(is_intact, || format!("write {write} has a wrong hash"))?;
                self.check_bytes(open, write, &range.bytes)?;
            }
            (
                HistoryRequest::Range { key, write, .. },
                Response::Error { error: RequestError::Replaced },
            ) => {
                self.reached.mark(Rare::ArchivedVersionRemovedDuringRead);
                self.history_key(key).history.check_gone(write, open.began_ns)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, node: u16, key: u8, write: WriteId) {
        let finish = FinishUpload {
            bucket: bucket_name(HISTORY_BUCKET),
            key: key_name(key),
            upload: Actor(write.into()),
            parts: manifest_of(write).parts,
            replaces: Replaces::Latest,
            options: self.new_options().1,
            expires_at_ms: None,
            ttl_ms: Some(0),
            about: p13_integrity::about_of(write),
        };
        let asked = Asked::History(HistoryRequest::Write { key, write });
        self.after_us(
            200,
            Event::Request { node, request: Box::new(Request::FinishUpload(finish)), asked },
        );
    }

    fn check_list(
        &mut self,
        open: &OpenRequest,
        key: u8,
        versions: &[KeyVersion],
    ) -> Result<(), Violation> {
        let listed = BTreeSet::from_iter(versions.iter().map(|it| write_of(it.value.dot.actor)));
        let is_last = self.ending.was_at_rest(open.began_ns);
        let state = self.history_key(key);
        state.history.check_list(&listed, open.began_ns)?;
        if is_last {
            state.last_list = Some(listed);
        }
        Ok(())
    }

    /// Checks a value that was read with its contents. If it only stands for archived ones, those are read later.
    fn check_value(
        &mut self,
        open: &OpenRequest,
        key: u8,
        value: &GetValue,
    ) -> Result<(), Violation> {
        let write = write_of(value.dot.actor);
        p13_integrity::check_about(write, &value.about)?;
        let Some(manifest) = &value.large else {
            return self.check_bytes(open, write, &value.value);
        };
        let part = manifest.parts[0];
        if ArchiveId::of_part(value.dot.actor, &part).is_none() {
            self.note_verified(open, write);
            return check_manifest(write, manifest);
        }
        let mut stream = self.stream(write.into());
        if self.ending.is_healed() || stream.below(4) == 0 {
            let (bucket, options) = (bucket_name(HISTORY_BUCKET), self.new_options().1);
            let (upload, length) = (value.dot.actor, part.length);
            let range = GetRange {
                bucket,
                key: key_name(key),
                upload,
                part,
                offset: 0,
                length,
                options,
                unverified: false,
            };
            let asked = Asked::History(HistoryRequest::Range { key, write, hash: part.hash });
            let delay_us = if self.ending.is_healed() { 1 } else { stream.below(RANGE_DELAY_US) };
            let request = Box::new(Request::GetRange(range));
            self.after_us(delay_us, Event::Request { node: open.node, request, asked });
        }
        Ok(())
    }

    fn check_bytes(
        &mut self,
        open: &OpenRequest,
        write: WriteId,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        self.note_verified(open, write);
        let is_intact = match self.histories.contents.get(&write) {
            Some(Contents::Bytes(length)) => p13_integrity::value_of(write, *length) == bytes,
            _ => false,
        };
        Property::P13.check(is_intact, || format!("the version of write {write} has other bytes"))
    }

    fn note_verified(&mut self, open: &OpenRequest, write: WriteId) {
        if self.ending.was_at_rest(open.began_ns) {
            self.histories.verified.insert(write);
        }
    }
}

fn check_manifest(write: WriteId, manifest: &Manifest) -> Result<(), Violation> {
    Property::P13.check(*manifest == manifest_of(write), || {
        format!("the version of write {write} has another manifest")
    })
}
