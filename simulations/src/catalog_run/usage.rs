//! P37: usage is exact at rest, and quotas refuse only what they may.
//!
//! Three buckets are compared with their usage at the end. One of them is written only at the start, so its usage must be exact throughout,
//! whichever owners are rebuilt or replaced.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{
    Bucket, BucketSet, Delete, GetState, KeyVersion, Put, Quota, QuotaSet, Usage, UsageAsk,
    UsageDone,
};
use kvorum_protocol::{BucketName, BucketSettings, Replaces, Request, RequestError, Response};

use super::histories::key_name;
use super::{Asked, CatalogRun, OpenRequest, locks};
use crate::checkers::p13_integrity;
use crate::oracle::WriteId;
use crate::plan::UsageAction;
use crate::reached::Rare;
use crate::violation::{Property, Violation};

const VALUE_BYTES: u32 = 100;
const QUOTA_BYTES: u64 = 450;

/// The keys of each bucket, and the puts of a burst.
const KEYS: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Counted {
    /// All its owners get all its keys at the start.
    Quiet,
    /// It has a quota.
    Limited,
    /// The bucket with Object Lock.
    Vault,
}

impl Counted {
    fn name(self) -> BucketName {
        match self {
            Self::Quiet => "quiet".parse().expect("the name is valid"),
            Self::Limited => "limited".parse().expect("the name is valid"),
            Self::Vault => locks::bucket_name(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum UsageRequest {
    Fill,
    /// One of the puts that a node with the quota has got at this time.
    Burst(u64),
    Retry,
    Delete,
    Usage,
    Read(Counted, u8),
    Other,
}

#[derive(Debug, Default)]
pub(super) struct Usages {
    is_used: bool,
    /// The puts to the quiet bucket that were sent, that have succeeded, and when the last one has.
    filling: (u64, u64, u64),
    /// The acknowledged bytes of each burst.
    bursts: BTreeMap<u64, u64>,
    /// What the last round of reads at rest has asked for and found.
    asked: BTreeSet<(Counted, u8)>,
    read: BTreeMap<(Counted, u8), Usage>,
    reported: Option<UsageDone>,
}

fn usage_of(versions: &[KeyVersion]) -> Usage {
    let has_value = versions.first().is_some_and(|it| !it.is_marker);
    let bytes = versions.iter().map(|it| it.value.size()).sum();
    Usage { keys: has_value.into(), versions: versions.len() as u64, bytes, upload_bytes: 0 }
}

fn reported(done: &UsageDone, bucket: Counted) -> Usage {
    done.buckets
        .iter()
        .find(|it| it.name == bucket.name())
        .map_or_else(Usage::default, |it| it.usage)
}

impl CatalogRun<'_> {
    fn counted_put(&mut self, bucket: Counted, key: u8) -> Put {
        let (write, options) = self.new_options();
        let value = p13_integrity::value_of(write, VALUE_BYTES).into();
        Put::new(bucket.name(), key_name(key), value, Replaces::Latest, options)
    }

    pub(super) fn use_usage(&mut self, node: u16, action: UsageAction) {
        let Some(view) = self.view_of(node) else { return };
        self.usages.is_used = true;
        let (write, options) = self.new_options();
        let key = (write % WriteId::from(KEYS)) as u8;
        let mut requests = Vec::new();
        match action {
            UsageAction::Create => {
                for name in [Counted::Quiet, Counted::Limited].map(Counted::name) {
                    let bucket = Bucket { name, settings: BucketSettings::default() };
                    requests
                        .push((Request::BucketCreate(BucketSet { bucket }), UsageRequest::Other));
                }
            }
            UsageAction::SetQuota => {
                let quota = Quota { bytes: Some(QUOTA_BYTES), versions: None };
                requests.push((
                    Request::QuotaSet(QuotaSet { name: Counted::Limited.name(), quota }),
                    UsageRequest::Other,
                ));
            }
            UsageAction::Fill if self.usages.filling.0 == 0 => {
                self.usages.filling.0 = KEYS.into();
                for key in 0..KEYS {
                    let mut put = self.counted_put(Counted::Quiet, key);
                    (put.options.w, put.options.strict) = (Some(3), true);
                    requests.push((Request::Put(put), UsageRequest::Fill));
                }
            }
            UsageAction::Fill => {}
            UsageAction::Burst => {
                let has_quota = view.buckets.values().any(|it| it.quota.is_some());
                let asked =
                    if has_quota { UsageRequest::Burst(write.into()) } else { UsageRequest::Other };
                for key in 0..KEYS {
                    requests.push((Request::Put(self.counted_put(Counted::Limited, key)), asked));
                }
            }
            UsageAction::Retry => {
                let mut put = self.counted_put(Counted::Limited, key);
                put.options.retry = true;
                requests.push((Request::Put(put), UsageRequest::Retry));
            }
            UsageAction::Delete => {
                let delete = Delete {
                    bucket: Counted::Limited.name(),
                    key: key_name(key),
                    replaces: Replaces::Latest,
                    options,
                };
                requests.push((Request::Delete(delete), UsageRequest::Delete));
            }
            UsageAction::Ask => requests
                .push((Request::Usage(UsageAsk { bucket: None, options }), UsageRequest::Usage)),
        }
        for (request, asked) in requests {
            self.ask(node, request, Asked::Usage(asked));
        }
    }

    pub(super) fn receive_for_usage(
        &mut self,
        open: &OpenRequest,
        asked: UsageRequest,
        response: Option<Response>,
    ) -> Result<(), Violation> {
        let now_ns = self.now_ns();
        match (asked, response) {
            (UsageRequest::Fill, Some(Response::Put(_))) => {
                let (sent, stored, _) = self.usages.filling;
                self.usages.filling = (sent, stored + 1, now_ns);
            }
            (UsageRequest::Burst(burst), Some(Response::Put(_))) => {
                let bytes = self.usages.bursts.entry(burst).or_default();
                *bytes += u64::from(VALUE_BYTES);
                Property::P37.check(*bytes <= QUOTA_BYTES, || {
                    "one node admits more than the quota at once".to_owned()
                })?;
            }
            (_, Some(Response::Error { error: RequestError::QuotaExceeded { .. } })) => {
                self.reached.mark(Rare::QuotaRefusedPut);
                let may_refuse = !matches!(asked, UsageRequest::Delete | UsageRequest::Retry);
                Property::P37.check(may_refuse, || {
                    format!("a quota refuses {asked:?} as certainly not applied")
                })?;
            }
            (UsageRequest::Usage, Some(Response::Usage(done))) => {
                self.check_quiet(open, &done)?;
                self.usages.reported = Some(done);
            }
            (UsageRequest::Read(bucket, key), Some(Response::State(state))) => {
                self.usages.read.insert((bucket, key), usage_of(&state.versions));
                if bucket == Counted::Vault {
                    self.check_protected(open, key, &state.versions)?;
                }
            }
            (
                UsageRequest::Read(bucket, key),
                Some(Response::Error { error: RequestError::NoSuchBucket }),
            ) => {
                self.usages.read.insert((bucket, key), Usage::default());
            }
            _ => {}
        }
        Ok(())
    }

    fn check_quiet(&self, open: &OpenRequest, done: &UsageDone) -> Result<(), Violation> {
        let (sent, stored, stored_ns) = self.usages.filling;
        let is_listed = done.buckets.iter().any(|it| it.name == Counted::Quiet.name());
        if sent == 0
            || stored < sent
            || stored_ns >= open.began_ns
            || !done.is_complete
            || !is_listed
        {
            return Ok(());
        }
        let exact = Usage {
            keys: sent,
            versions: sent,
            bytes: sent * u64::from(VALUE_BYTES),
            upload_bytes: 0,
        };
        let usage = reported(done, Counted::Quiet);
        Property::P37.check(usage == exact, || {
            format!("a bucket that holds {exact:?} is reported with {usage:?}")
        })
    }

    /// Reads all keys and the usage, until both agree.
    pub(super) fn check_usage_at_rest(&mut self, nodes: &[u16]) -> Result<(), Violation> {
        if !self.usages.is_used && self.locks.keys().next().is_none() {
            return Ok(());
        }
        let checked = self.compare_usage();
        if checked.is_ok() {
            return checked;
        }
        let counted = (0..KEYS).flat_map(|key| [(Counted::Quiet, key), (Counted::Limited, key)]);
        self.usages.asked =
            counted.chain(self.locks.keys().map(|key| (Counted::Vault, key))).collect();
        self.usages.read.clear();
        self.usages.reported = None;
        let node = nodes[self.stream(0).below(nodes.len() as u64) as usize];
        for (bucket, key) in self.usages.asked.clone() {
            let get = GetState {
                bucket: bucket.name(),
                key: key_name(key),
                stored: true,
                options: self.new_options().1,
                manifests_through: None,
            };
            self.ask(node, Request::GetState(get), Asked::Usage(UsageRequest::Read(bucket, key)));
        }
        self.use_usage(node, UsageAction::Ask);
        checked
    }

    fn compare_usage(&self) -> Result<(), Violation> {
        let Usages { asked, read, reported: done, .. } = &self.usages;
        let is_read = !asked.is_empty() && asked.len() == read.len();
        let Some(done) = done.as_ref().filter(|done| done.is_complete && is_read) else {
            return Err(Violation::new(
                Property::P19,
                "the usage or a key cannot be read".to_owned(),
            ));
        };
        for bucket in [Counted::Quiet, Counted::Limited, Counted::Vault] {
            let keys = read.iter().filter(|((of, _), _)| *of == bucket);
            let exact = keys.fold(Usage::default(), |sum, (_, usage)| sum.plus(*usage));
            let usage = reported(done, bucket);
            Property::P37.check(usage == exact, || {
                format!("{bucket:?} holds {exact:?} at rest, but is reported with {usage:?}")
            })?;
        }
        Ok(())
    }
}
