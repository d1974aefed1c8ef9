//! The requests of a catalog run about buckets, tokens and members, and the checks of their responses.

use std::collections::BTreeMap;

use kvorum_node::catalog::BucketTable;
use kvorum_protocol::message::{
    Bucket, BucketRequest, BucketSet, ChangeAsk, ChangeStep, ClusterAsk, ClusterDone, MemberState,
    MergeRule, Nothing, RequestOptions, TokenCreate, TokenScope, TokenTerms,
};
use kvorum_protocol::{
    AccessToken, BucketName, BucketSettings, OperationId, Request, RequestError, Response, TokenId,
    Versioning,
};
use kvorum_ring::{Layout, LayoutInput, Member, NodeId};

use super::node::WALL_START_MS;
use super::{Asked, CatalogRun, Event, OpenRequest};
use crate::checkers::p33_catalog::{Origin, SettingsId};
use crate::reached::Rare;
use crate::violation::{Property, Violation};

/// The TTL of some settings is their id times this. It is far longer than a run, and more than twice the error of any clock.
const TTL_STEP_MS: u64 = 10_000_000;

/// The settings of the bucket from an earlier release.
pub(super) const IMPORTED_SETTINGS: SettingsId = 1;

/// The bucket that several clients create with equal settings. Nothing else uses it.
const CONTESTED_BUCKET: u8 = 9;

/// The delay between a response and the client's next request.
const CLIENT_US: u64 = 200;

pub(super) const fn is_consensus(bucket: u8) -> bool {
    bucket < 2
}

pub(super) fn bucket_name(bucket: u8) -> BucketName {
    format!("b{bucket}").parse().expect("the name is valid")
}

pub(super) fn settings_of(bucket: u8, id: SettingsId) -> BucketSettings {
    let rule = if is_consensus(bucket) { MergeRule::Consensus } else { MergeRule::Siblings };
    BucketSettings { rule, ttl_ms: Some(u64::from(id) * TTL_STEP_MS), ..BucketSettings::default() }
}

fn id_of(settings: &BucketSettings) -> SettingsId {
    (settings.ttl_ms.unwrap_or(0) / TTL_STEP_MS) as SettingsId
}

/// The settings with which a value was written.
pub(super) fn settings_of_expiry(expires_at_ms: Option<u64>) -> SettingsId {
    let ttl_ms = expires_at_ms.expect("every bucket has a TTL") - WALL_START_MS;
    ((ttl_ms + TTL_STEP_MS / 2) / TTL_STEP_MS) as SettingsId
}

/// The plan's number for a bucket; `None` for `default`.
pub(super) fn bucket_number(name: &BucketName) -> Option<u8> {
    name.plain().as_str().strip_prefix('b')?.parse().ok()
}

/// The plan's buckets in a table.
pub(super) fn settings_in(buckets: &BucketTable) -> BTreeMap<u8, SettingsId> {
    buckets.iter().filter_map(|(name, it)| Some((bucket_number(name)?, id_of(it)))).collect()
}

/// What a client does besides giving the bucket a new TTL.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SettingsChange {
    /// It also sends the change to the next node after this delay.
    pub(super) hedge_us: Option<u32>,
    pub(super) versioning: Option<Versioning>,
    pub(super) w: Option<u8>,
}

#[derive(Clone, Debug)]
pub(super) enum AdminRequest {
    /// A creation or a change.
    Write {
        bucket: u8,
        settings: SettingsId,
        is_change: bool,
    },
    /// The read before a change.
    Show {
        bucket: u8,
        change: SettingsChange,
    },
    DeleteBucket(u8),
    List,
    CreateToken(TokenId),
    /// The read before a layout change.
    PlanMove {
        join: Vec<NodeId>,
        leave: Vec<NodeId>,
    },
    /// A request whose response nobody reads.
    Other,
}

#[derive(Debug, Default)]
pub(super) struct Admin {
    /// The number of settings that clients have made up.
    settings_made: SettingsId,
    /// For each creation or change that has ended, whether any copy of its request may have been applied.
    may_be_applied: BTreeMap<SettingsId, bool>,
    /// For each bucket, the acknowledged changes with their times.
    changes: BTreeMap<u8, Vec<(i64, Origin)>>,
    /// The settings of [`CONTESTED_BUCKET`].
    contested_settings: Option<SettingsId>,
    tokens: Vec<TokenCreate>,
}

impl Admin {
    const fn new_settings(&mut self) -> SettingsId {
        self.settings_made += 1;
        IMPORTED_SETTINGS + self.settings_made
    }

    pub(super) fn acknowledged_changes(&self, bucket: u8) -> &[(i64, Origin)] {
        self.changes.get(&bucket).map_or(&[], Vec::as_slice)
    }

    /// The settings that every response has refused for certain.
    pub(super) fn refused(&self) -> impl Iterator<Item = SettingsId> {
        self.may_be_applied.iter().filter(|(_, may)| !**may).map(|(settings, _)| *settings)
    }
}

pub(super) fn change_request(step: ChangeStep) -> Request {
    Request::Change(ChangeAsk { step, options: RequestOptions::new(OperationId(0)) })
}

/// The token with this id. All have the same secret.
pub(super) fn access_token(id: TokenId) -> AccessToken {
    AccessToken::new(id, [7; 32])
}

impl CatalogRun<'_> {
    /// Sends a request that only a cluster with a catalog gives to its engine.
    fn ask_catalog(&mut self, node: u16, request: Request, asked: AdminRequest) {
        if self.view_of(node).is_some_and(|view| !view.uses_gossip()) {
            self.ask(node, request, Asked::Admin(asked));
        }
    }

    fn ask_later(&mut self, node: u16, delay_us: u64, request: Request, asked: AdminRequest) {
        let (request, asked) = (Box::new(request), Asked::Admin(asked));
        self.after_us(delay_us, Event::Request { node, request, asked });
    }

    pub(super) fn create_bucket(&mut self, node: u16, bucket: u8, copies: u8) {
        let id = self.admin.new_settings();
        self.send_creation(node, (bucket, id), copies);
    }

    pub(super) fn create_twice(&mut self, node: u16) {
        let id = self.admin.contested_settings.unwrap_or_else(|| self.admin.new_settings());
        self.admin.contested_settings = Some(id);
        for node in [node, self.wrapped(node + 1)] {
            self.send_creation(node, (CONTESTED_BUCKET, id), 3);
        }
    }

    fn send_creation(&mut self, node: u16, (bucket, id): (u8, SettingsId), copies: u8) {
        let Ok(settings) = settings_of(bucket, id).with_n(copies.max(3)) else { return };
        let set = BucketSet { bucket: Bucket { name: bucket_name(bucket), settings } };
        let asked = AdminRequest::Write { bucket, settings: id, is_change: false };
        self.ask_catalog(node, Request::BucketCreate(set), asked);
    }

    pub(super) fn set_bucket(&mut self, node: u16, bucket: u8, change: SettingsChange) {
        let request = Request::BucketShow(BucketRequest { name: bucket_name(bucket) });
        self.ask_catalog(node, request, AdminRequest::Show { bucket, change });
    }

    pub(super) fn delete_bucket(&mut self, node: u16, bucket: u8) {
        let request = Request::BucketDelete(BucketRequest { name: bucket_name(bucket) });
        self.ask_catalog(node, request, AdminRequest::DeleteBucket(bucket));
    }

    pub(super) fn list_buckets(&mut self, node: u16) {
        self.ask_catalog(node, Request::BucketList(Nothing {}), AdminRequest::List);
    }

    pub(super) fn create_token(&mut self, node: u16) {
        let id = TokenId(self.admin.tokens.len() as u64 + 1);
        let terms = TokenTerms {
            name: "simulated".parse().expect("the name is valid"),
            digest: access_token(id).digest(),
            grants: vec!["*:read".parse().expect("the grant is valid")],
            created_at_ms: self.true_time_us() / 1_000,
            expires_at_ms: None,
            in_flight: None,
            rate: None,
        };
        let create = TokenCreate { id, terms, scope: TokenScope::default() };
        self.admin.tokens.push(create.clone());
        self.ask_catalog(node, Request::TokenCreate(create), AdminRequest::CreateToken(id));
    }

    pub(super) fn replay_token(&mut self, node: u16) {
        let place = self.stream(node.into()).below(self.admin.tokens.len() as u64);
        if let Some(create) = self.admin.tokens.get(place as usize).cloned() {
            self.ask_catalog(node, Request::TokenCreate(create), AdminRequest::Other);
        }
    }

    pub(super) fn finish_upgrade(&mut self, node: u16) {
        self.ask(node, change_request(ChangeStep::StartCatalog), Asked::Admin(AdminRequest::Other));
    }

    pub(super) fn move_members(&mut self, node: u16, join: &[u16], leave: &[u16]) {
        let id = |number: &u16| self.nodes[usize::from(self.wrapped(*number))].id;
        let (join, leave) = (join.iter().map(id).collect(), leave.iter().map(id).collect());
        let request = Request::Cluster(ClusterAsk { options: RequestOptions::new(OperationId(0)) });
        self.ask(node, request, Asked::Admin(AdminRequest::PlanMove { join, leave }));
    }

    /// Checks the answer "no such bucket".
    pub(super) fn check_denial(&self, open: &OpenRequest, bucket: u8) -> Result<(), Violation> {
        let answer = format!("that there is no bucket {bucket}");
        self.history.check_answer(open.newest, &answer, |it| !it.buckets.contains_key(&bucket))
    }

    fn check_settings(
        &self,
        open: &OpenRequest,
        bucket: u8,
        id: SettingsId,
    ) -> Result<(), Violation> {
        let answer = format!("that bucket {bucket} has settings {id}");
        self.history.check_answer(open.newest, &answer, |it| it.buckets.get(&bucket) == Some(&id))
    }

    /// Checks that a node has asked its peers after a read arrived. Answers to an earlier barrier may precede an acknowledged change, but
    /// a read rarely falls into that moment.
    fn check_barrier(&self, open: &OpenRequest) -> Result<(), Violation> {
        let Some(process) = &self.nodes[usize::from(open.node)].process else { return Ok(()) };
        let has_peers = process.engine.epoch().voters().len() > 1;
        Property::P33.check(!has_peers || process.asked_position_ns >= Some(open.began_ns), || {
            "a read of the catalog is answered by a barrier that began before it".to_owned()
        })
    }

    pub(super) fn receive_for_admin(
        &mut self,
        open: &OpenRequest,
        asked: &AdminRequest,
        response: Option<Response>,
    ) -> Result<(), Violation> {
        use AdminRequest::{CreateToken, DeleteBucket, List, PlanMove, Show, Write};
        if let Write { bucket, settings, .. } = *asked {
            let is_refused =
                matches!(&response, Some(Response::Error { error }) if error.is_not_applied());
            let may_be_applied = self.admin.may_be_applied.entry(settings).or_default();
            *may_be_applied |= !is_refused;
            let is_copy = |other: &OpenRequest| match other.asked {
                Asked::Admin(Write { settings: theirs, .. }) => theirs == settings,
                _ => false,
            };
            if !*may_be_applied && !self.requests.values().any(is_copy) {
                self.check_not_proposed(open.node, bucket, settings)?;
            }
        }
        if let DeleteBucket(bucket) = asked {
            self.deletions.note_response(*bucket, response.as_ref());
        }
        let Some(response) = response else { return Ok(()) };
        if let (List | Show { .. }, Response::Buckets(_)) = (asked, &response) {
            self.check_barrier(open)?;
        }
        match (asked, response) {
            (
                Write { bucket, .. } | Show { bucket, .. } | DeleteBucket(bucket),
                Response::Error { error: RequestError::NoSuchBucket },
            )
            | (DeleteBucket(bucket), Response::Done(_)) => self.check_denial(open, *bucket)?,
            (&Write { bucket, settings, is_change }, Response::Buckets(_)) => {
                self.check_settings(open, bucket, settings)?;
                self.acknowledge_settings(bucket, settings, is_change)?;
            }
            (Write { .. }, Response::Error { error: RequestError::BucketChanged }) => {
                self.reached.mark(Rare::CatalogChangesCollided);
            }
            (&Show { bucket, change }, Response::Buckets(mut done)) => {
                let read = done.buckets.remove(0);
                self.check_settings(open, bucket, id_of(&read.settings))?;
                self.change_settings(open.node, (bucket, read), change);
            }
            (List, Response::Buckets(done)) => {
                let listed = settings_in(
                    &done.buckets.into_iter().map(|it| (it.name, it.settings)).collect(),
                );
                self.history
                    .check_answer(open.newest, &format!("{listed:?}"), |it| it.buckets == listed)?;
            }
            (CreateToken(id), Response::Tokens(_)) => self.revoke(open.node, *id),
            (PlanMove { join, leave }, Response::Cluster(cluster)) => {
                if let Some(step) = move_step(&cluster, join, leave) {
                    self.ask_later(open.node, CLIENT_US, change_request(step), AdminRequest::Other);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that a client was told that its creation or change has succeeded.
    fn acknowledge_settings(
        &mut self,
        bucket: u8,
        settings: SettingsId,
        is_change: bool,
    ) -> Result<(), Violation> {
        if !is_change {
            return self.history.acknowledge_creation(settings);
        }
        let change = (self.now_ns() as i64, self.history.origin(settings).expect("checked"));
        self.admin.changes.entry(bucket).or_default().push(change);
        Ok(())
    }

    /// Replaces the settings that a client has read.
    fn change_settings(
        &mut self,
        node: u16,
        (bucket, mut read): (u8, Bucket),
        change: SettingsChange,
    ) {
        let settings = self.admin.new_settings();
        self.history.note_change(id_of(&read.settings), settings);
        read.settings.ttl_ms = settings_of(bucket, settings).ttl_ms;
        read.settings.w = change.w.or(read.settings.w);
        if let Some(versioning) = change.versioning {
            read.settings = read.settings.with_versioning(versioning);
        }
        let request = Request::BucketSet(BucketSet { bucket: read });
        let asked = AdminRequest::Write { bucket, settings, is_change: true };
        if let Some(hedge_us) = change.hedge_us {
            self.ask_later(self.wrapped(node + 1), hedge_us.into(), request.clone(), asked.clone());
        }
        self.ask_later(node, CLIENT_US, request, asked);
    }
}

/// The step that changes the members; `None` if they would be unchanged, or too few for three copies.
fn move_step(cluster: &ClusterDone, join: &[NodeId], leave: &[NodeId]) -> Option<ChangeStep> {
    let present: Layout = rmp_serde::from_slice(&cluster.layout).expect("a layout was sent");
    let candidates = cluster.members.iter().filter(|member| member.state == MemberState::Member);
    let is_wanted =
        |id: &NodeId| (present.member(*id).is_some() || join.contains(id)) && !leave.contains(id);
    let members: Vec<Member> =
        candidates.map(|it| it.id).filter(is_wanted).map(Member::new).collect();
    if members == present.members() || members.len() < present.members().len().min(3) {
        return None;
    }
    let input = LayoutInput {
        lineage: cluster.lineage,
        version: cluster.next_version,
        partitions: present.partitions(),
        classes: present.classes().collect(),
        members,
    };
    let layout = Layout::plan(input, Some(&present)).ok()?;
    Some(ChangeStep::Move { layout: rmp_serde::to_vec(&layout).ok()?.into() })
}
