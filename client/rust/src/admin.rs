//! Administration: node status, membership, access tokens and repair.
//!
//! Methods marked "operator only" require the operator's certificate. No access token permits them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_protocol::limits::DEADLINE_MAX_MS;
use kvorum_protocol::message::{
    AtRiskPage, CatalogList, CertificateRevoke, ChangeAsk, ChangePhase, ChangeStep, ClusterAsk,
    ClusterDone, ClusterMember, Diag, Diagnosis, ExportedTokens, HintsAsk, HintsDone, ListAtRisk,
    Nothing, Repair, RepairDone, RepairTarget, Request, RequestError, RequestOptions, Response,
    RevocationLists, StatusDone, TasksAsk, TasksDone, TokenCreate, TokenRevoke, TokenScope,
    TokenTerms, Tokens, TombstonesDone, Why, WhyDone,
};
use kvorum_protocol::{AccessToken, BucketName, Key, TokenId, Versioning};
use kvorum_ring::{ClassId, KeyHash, Layout, NodeId, PartitionId};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::call::{Attempts, Call, Outcome, Reply, only};
use crate::client::Client;
use crate::connection::NoAnswer;
use crate::error::{ErrorKind, OperationError};
use crate::limits;
use crate::nodes::Destination;
use crate::transport::Purpose;

/// The `is_write` argument for a request that changes nothing.
const READ: bool = false;

/// The `is_write` argument for a request that may have been applied even if no answer arrives.
const WRITE: bool = true;

/// One node's view of the members, the layout and the progress of a layout change.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The responding node.
    pub told_by: NodeId,
    /// Increases with each change that the members agree on, so a higher epoch means a newer view.
    pub epoch: u64,
    /// The generation of the next layout.
    pub lineage: u64,
    /// The version of the next layout.
    pub next_version: u64,
    /// The phase of the current layout change.
    pub phase: ChangePhase,
    /// The active layout.
    pub layout: Layout,
    /// While copying, the new layout. While handing over, the previous or cancelled one.
    pub other: Option<Layout>,
    /// Too many new owners are lost for the change to finish. It must be cancelled.
    pub is_stuck: bool,
    /// All members, including gateway nodes and former members.
    pub members: Vec<ClusterMember>,
}

impl Cluster {
    fn from_wire(told_by: NodeId, answer: ClusterDone) -> Option<Cluster> {
        let ClusterDone { epoch, lineage, next_version, phase, layout, other, is_stuck, members } =
            answer;
        let layout = rmp_serde::from_slice(&layout).ok()?;
        let other = other.map(|other| rmp_serde::from_slice(&other)).transpose().ok()?;
        Some(Cluster {
            told_by,
            epoch,
            lineage,
            next_version,
            phase,
            layout,
            other,
            is_stuck,
            members,
        })
    }

    /// The new layout while data is being copied to it and it is not yet active.
    pub fn target(&self) -> Option<&Layout> {
        if self.phase == ChangePhase::Copying { self.other.as_ref() } else { None }
    }

    /// The source and destination layouts of the current change. Without a change, both are the active layout.
    pub fn course(&self) -> (&Layout, &Layout) {
        match self.target() {
            Some(target) => (&self.layout, target),
            None => (self.other.as_ref().unwrap_or(&self.layout), &self.layout),
        }
    }

    /// Whether the node is in either layout of [`Cluster::course`].
    pub fn places(&self, node: NodeId) -> bool {
        let (from, to) = self.course();
        from.member(node).is_some() || to.member(node).is_some()
    }

    /// A member by its id.
    pub fn member(&self, id: NodeId) -> Option<&ClusterMember> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The name of a node; its id when it is unknown.
    pub fn name_of(&self, id: NodeId) -> String {
        self.member(id).map_or_else(|| id.to_string(), |member| member.name.clone())
    }
}

/// The step that starts rebalancing to `layout`. Plan it from [`Cluster::layout`], [`Cluster::lineage`] and [`Cluster::next_version`].
pub fn move_to(layout: &Layout) -> ChangeStep {
    let layout = rmp_serde::to_vec(layout).expect("a layout can be written to memory");
    ChangeStep::Move { layout: layout.into() }
}

impl Client {
    /// Fetches the members, the layout and the progress of a change from any node. Operator only.
    ///
    /// # Errors
    /// [`OperationError`]; [`Forbidden`](kvorum_protocol::RequestError::Forbidden) if the client uses a token.
    pub async fn cluster(&self) -> Result<Cluster, OperationError> {
        let request = |options| Request::Cluster(ClusterAsk { options });
        let Reply { answer, node, attempts, operation } =
            self.ask_with_options(request, READ, only!(Response::Cluster)).await?;
        let kind = ErrorKind::UnexpectedAnswer { node };
        Cluster::from_wire(node, answer).ok_or(OperationError {
            operation,
            attempts,
            retried: false,
            kind,
        })
    }

    /// Proposes a step of a change. Returns once the members agree, before the data has moved. Idempotent. Operator only.
    ///
    /// # Errors
    /// As for [`Client::cluster`]; [`ChangeRefused`](kvorum_protocol::RequestError::ChangeRefused) if the step is not possible now.
    pub async fn change(&self, step: ChangeStep) -> Result<Reply<()>, OperationError> {
        let request = |options| Request::Change(ChangeAsk { step, options });
        let accept = |response| matches!(response, Response::Done(_)).then_some(());
        self.ask_with_options(request, WRITE, accept).await
    }

    /// Fetches the status of one node.
    ///
    /// # Errors
    /// [`OperationError`] when it cannot be reached or does not answer.
    pub async fn status_of(&self, node: NodeId) -> Result<StatusDone, OperationError> {
        self.ask_node(node, Request::Status(Nothing {}), only!(Response::Status)).await
    }

    /// Checks that one node reaches a majority of the members now. Its status shows a partition only after some seconds.
    ///
    /// # Errors
    /// [`OperationError`] when it cannot be reached, does not answer, or has no majority.
    pub async fn check_majority_of(&self, node: NodeId) -> Result<(), OperationError> {
        let request = Request::BucketList(Nothing {});
        self.ask_node(node, request, only!(Response::Buckets)).await.map(drop)
    }

    /// Fetches a diagnostic report from one node. An empty `sections` selects all sections.
    ///
    /// # Errors
    /// [`OperationError`] when it cannot be reached or does not answer.
    pub async fn diagnosis_of(
        &self,
        node: NodeId,
        sections: &[&str],
    ) -> Result<Diagnosis, OperationError> {
        let sections = sections.iter().map(|name| (*name).to_owned()).collect();
        self.ask_node(node, Request::Diag(Diag { sections }), only!(Response::Diag)).await
    }

    /// Like [`Bucket::why`](crate::Bucket::why), but coordinated by `node`, which waits up to half of `deadline` for the others.
    ///
    /// # Errors
    /// [`OperationError`] when it cannot be reached or does not answer.
    pub async fn why_of(
        &self,
        node: NodeId,
        (bucket, key): (BucketName, Key),
        deadline: Duration,
    ) -> Result<WhyDone, OperationError> {
        let deadline_ms = deadline.as_millis().clamp(1, DEADLINE_MAX_MS.into()) as u32;
        let options =
            RequestOptions { deadline_ms, ..RequestOptions::new(Client::draw_operation()) };
        self.ask_node(node, Request::Why(Why { bucket, key, options }), only!(Response::Why)).await
    }

    /// Lists one node's hints. `Some(true)` pauses hinted handoff, and `Some(false)` resumes it immediately. Operator only.
    ///
    /// # Errors
    /// [`OperationError`] when it cannot be reached or does not answer;
    /// [`Forbidden`](kvorum_protocol::RequestError::Forbidden) if the client uses a token.
    pub async fn hints_of(
        &self,
        node: NodeId,
        paused: Option<bool>,
    ) -> Result<HintsDone, OperationError> {
        self.ask_node(node, Request::Hints(HintsAsk { paused }), only!(Response::Hints)).await
    }

    /// The background work of one node, which `ask` may pause or resume. Operator only.
    ///
    /// # Errors
    /// As for [`Client::hints_of`].
    pub async fn tasks_of(&self, node: NodeId, ask: TasksAsk) -> Result<TasksDone, OperationError> {
        self.ask_node(node, Request::Tasks(ask), only!(Response::Tasks)).await
    }

    /// Sets the rate below which one node never throttles its background work, until the node restarts. The reply has the floor in effect,
    /// which is within [`FLOOR_MIB_PER_S`](kvorum_protocol::limits::FLOOR_MIB_PER_S). Operator only.
    ///
    /// # Errors
    /// As for [`Client::hints_of`]; [`UnknownRequest`](kvorum_protocol::message::ArgumentKind::UnknownRequest) from an older node.
    pub async fn set_floor_of(
        &self,
        node: NodeId,
        bytes_per_s: u64,
    ) -> Result<TasksDone, OperationError> {
        self.ask_node(node, Request::TasksFloor { bytes_per_s }, only!(Response::Tasks)).await
    }

    /// Lists one node's tombstones and what blocks their removal. Operator only.
    ///
    /// # Errors
    /// As for [`Client::hints_of`].
    pub async fn tombstones_of(&self, node: NodeId) -> Result<TombstonesDone, OperationError> {
        self.ask_node(node, Request::Tombstones(Nothing {}), only!(Response::Tombstones)).await
    }

    /// A page of the large values that one node counts as below full redundancy or lost. Begin with `None`, and continue with
    /// [`AtRiskPage::next`]. A token needs the right to read all buckets.
    ///
    /// # Errors
    /// As for [`Client::hints_of`].
    pub async fn at_risk_of(
        &self,
        node: NodeId,
        after: Option<Bytes>,
    ) -> Result<AtRiskPage, OperationError> {
        let list = ListAtRisk { after, options: RequestOptions::new(Client::draw_operation()) };
        self.ask_node(node, Request::AtRisk(list), only!(Response::AtRisk)).await
    }

    /// Generates a random access token. Register it with [`Client::create_token`].
    pub fn draw_token() -> AccessToken {
        AccessToken::new(TokenId(rand::random()), rand::random())
    }

    /// Registers an access token. The cluster receives only a digest of the secret. Operator only.
    ///
    /// # Errors
    /// [`OperationError`]; [`Forbidden`](kvorum_protocol::RequestError::Forbidden) if the client uses a token.
    pub async fn create_token(
        &self,
        id: TokenId,
        terms: TokenTerms,
    ) -> Result<Reply<Tokens>, OperationError> {
        self.create_scoped_token(id, terms, TokenScope::default()).await
    }

    /// Like [`Client::create_token`], with grants by key prefix or a role in S3.
    ///
    /// # Errors
    /// As for [`Client::create_token`].
    pub async fn create_scoped_token(
        &self,
        id: TokenId,
        terms: TokenTerms,
        scope: TokenScope,
    ) -> Result<Reply<Tokens>, OperationError> {
        self.ask_for_tokens(Request::TokenCreate(TokenCreate { id, terms, scope }), WRITE).await
    }

    /// The tokens that S3 gateways honour, with their S3 secrets. Needs a gateway's or the operator's certificate.
    ///
    /// # Errors
    /// As for [`Client::create_token`].
    pub async fn gateway_tokens(&self) -> Result<Reply<Tokens>, OperationError> {
        self.ask_for_tokens(Request::GatewayTokens(Nothing {}), READ).await
    }

    /// Like [`Client::gateway_tokens`], from one node's copy. It needs no majority, and may be stale.
    ///
    /// # Errors
    /// As for [`Client::create_token`].
    pub async fn local_gateway_tokens(&self) -> Result<Reply<Tokens>, OperationError> {
        self.local_list(CatalogList::GatewayTokens, only!(Response::Tokens)).await
    }

    /// Like [`Client::local_gateway_tokens`], from this node.
    ///
    /// # Errors
    /// [`OperationError`] when it cannot be reached, does not answer, or runs a release without the catalog.
    pub async fn gateway_tokens_of(&self, node: NodeId) -> Result<Tokens, OperationError> {
        let request = Request::LocalList { list: CatalogList::GatewayTokens };
        self.ask_node(node, request, only!(Response::Tokens)).await
    }

    /// Like [`Client::list_tokens`], from the copies of the reachable nodes. It needs no majority, and may be stale.
    ///
    /// # Errors
    /// As for [`Client::create_token`].
    pub async fn local_tokens(&self) -> Result<Reply<Tokens>, OperationError> {
        let list = CatalogList::Tokens;
        let mut reply = self.local_list(list, only!(Response::Tokens)).await?;
        let mut listed = BTreeSet::from_iter(reply.tokens.iter().map(|token| token.id));
        for (_, answer) in self.ask_others_for_tokens(reply.node, Request::LocalList { list }).await
        {
            let Some(Tokens { mut tokens }) = answer else { continue };
            tokens.retain(|token| listed.insert(token.id));
            reply.answer.tokens.extend(tokens);
        }
        Ok(reply)
    }

    pub(crate) async fn local_list<T>(
        &self,
        list: CatalogList,
        accept: impl Fn(Response) -> Option<T>,
    ) -> Result<Reply<T>, OperationError> {
        match self.ask_any(Request::LocalList { list }, READ, &accept).await {
            // A release without the catalog answers every list from its own copy.
            Err(error) if matches!(error.refusal(), Some(RequestError::OldNode { .. })) => {
                let request = match list {
                    CatalogList::Buckets => Request::BucketList(Nothing {}),
                    CatalogList::Tokens => Request::TokenList(Nothing {}),
                    CatalogList::GatewayTokens => Request::GatewayTokens(Nothing {}),
                };
                self.ask_any(request, READ, accept).await
            }
            listed => listed,
        }
    }

    /// All access tokens without their secrets, including the latest revoked and expired ones. Needs a majority. Operator only.
    ///
    /// # Errors
    /// As for [`Client::create_token`].
    pub async fn list_tokens(&self) -> Result<Reply<Tokens>, OperationError> {
        self.ask_for_tokens(Request::TokenList(Nothing {}), READ).await
    }

    /// All access tokens with their digests and S3 secrets, for a backup. Operator only.
    ///
    /// # Errors
    /// As for [`Client::create_token`].
    pub async fn export_tokens(&self) -> Result<Reply<ExportedTokens>, OperationError> {
        self.ask_any(Request::TokenExport(Nothing {}), READ, only!(Response::ExportedTokens)).await
    }

    /// Permanently revokes an access token. The nodes that this client reaches reject it at once, and the others within
    /// seconds of becoming reachable. `now_ms` is informational. Operator only.
    ///
    /// # Errors
    /// As for [`Client::create_token`]; [`NoSuchToken`](kvorum_protocol::RequestError::NoSuchToken) when there is none.
    pub async fn revoke_token(
        &self,
        id: TokenId,
        now_ms: u64,
    ) -> Result<Reply<Tokens>, OperationError> {
        let (reply, _) = self.revoke_token_and_confirm(id, now_ms).await?;
        Ok(reply)
    }

    /// Like [`Client::revoke_token`], but also returns the members that have not confirmed the revocation.
    ///
    /// # Errors
    /// As for [`Client::revoke_token`].
    pub async fn revoke_token_and_confirm(
        &self,
        id: TokenId,
        now_ms: u64,
    ) -> Result<(Reply<Tokens>, Vec<NodeId>), OperationError> {
        let request = Request::TokenRevoke(TokenRevoke { id, revoked_at_ms: now_ms });
        let reply = self.ask_for_tokens(request.clone(), WRITE).await?;
        let mut answers = self.ask_others_for_tokens(reply.node, request).await;
        answers.retain(|_, answer| answer.is_none());
        Ok((reply, answers.into_keys().collect()))
    }

    /// Repeats a request at all other members, because the node that has `answered` may be cut off from them.
    async fn ask_others_for_tokens(
        &self,
        answered: NodeId,
        request: Request,
    ) -> BTreeMap<NodeId, Option<Tokens>> {
        let mut others = JoinSet::new();
        let topology = self.topology();
        for member in &topology.nodes {
            let node = member.id;
            if node == answered {
                continue;
            }
            let client = self.clone();
            let request = request.clone();
            others.spawn(async move {
                let answer = client.ask_node(node, request, only!(Response::Tokens));
                match timeout(limits::CUT_OFF_PATIENCE, answer).await {
                    Ok(Ok(tokens)) => (node, Some(tokens)),
                    _ => (node, None),
                }
            });
        }
        others.join_all().await.into_iter().collect()
    }

    /// Sends one node a DER certificate revocation list to store and distribute; an empty `list` changes nothing. Returns the lists that
    /// the node enforces. Repeat the call until they include the new one. Operator only.
    ///
    /// # Errors
    /// As for [`Client::hints_of`]; [`InvalidArgument`](kvorum_protocol::RequestError::InvalidArgument) when no authority of the cluster
    /// has signed the list, or the node's release does not know the request.
    pub async fn revoke_certificates_at(
        &self,
        node: NodeId,
        list: Bytes,
    ) -> Result<RevocationLists, OperationError> {
        let request = Request::CertificateRevoke(CertificateRevoke { list });
        self.ask_node(node, request, only!(Response::RevocationLists)).await
    }

    /// Durably synchronises the replicas of one key. Requires the write right on the bucket.
    ///
    /// # Errors
    /// [`OperationError`] when no owner answers. The answer names owners that are down.
    pub async fn repair_key(
        &self,
        bucket: BucketName,
        key: Key,
    ) -> Result<Reply<RepairDone>, OperationError> {
        let operation = Client::draw_operation();
        let mut deadline = self.shared.deadline;
        let topology = self.topology();
        if topology
            .buckets
            .get(&bucket.plain())
            .is_some_and(|it| it.versioning() != Versioning::Off)
        {
            // The owners write up to a thousand archived versions again.
            deadline = deadline.max(Duration::from_millis(DEADLINE_MAX_MS.into()));
        }
        let target = RepairTarget::Key { bucket, key };
        let request = Request::Repair(Repair { target, options: RequestOptions::new(operation) });
        let call = Call::new(request, operation, deadline);
        self.shared.call(call, only!(Response::Repair)).await
    }

    /// Runs one step of a partition repair on `node`, which must be an owner. Start with the hash 0 and continue with [`RepairDone::next`].
    /// Nodes keep no state between steps, so any client can resume the repair later. Operator only.
    ///
    /// # Errors
    /// [`OperationError`] when that node cannot be reached, does not answer, or is not an owner. The answer names other owners that are
    /// down.
    pub async fn repair_step(
        &self,
        node: NodeId,
        class: ClassId,
        partition: PartitionId,
        from: KeyHash,
    ) -> Result<RepairDone, OperationError> {
        // A busy step uses its whole deadline, so it gets four fifths of the client's. The rest is for the response to arrive.
        let deadline = (self.shared.deadline / 5 * 4).max(Duration::from_millis(1));
        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        let options = RequestOptions {
            deadline_ms: deadline_ms.min(DEADLINE_MAX_MS),
            ..RequestOptions::new(Client::draw_operation())
        };
        let target = RepairTarget::Partition { class, partition, from };
        let repair = Request::Repair(Repair { target, options });
        self.ask_node(node, repair, only!(Response::Repair)).await
    }

    async fn ask_for_tokens(
        &self,
        request: Request,
        is_write: bool,
    ) -> Result<Reply<Tokens>, OperationError> {
        self.ask_any(request, is_write, only!(Response::Tokens)).await
    }

    pub(crate) async fn ask_any<T>(
        &self,
        request: Request,
        is_write: bool,
        accept: impl Fn(Response) -> Option<T>,
    ) -> Result<Reply<T>, OperationError> {
        let operation = Client::draw_operation();
        let deadline = self.shared.deadline;
        let call = Call { is_write, ..Call::new(request, operation, deadline) };
        self.shared.call(call, accept).await
    }

    /// Asks any node with a request that carries its operation id and its deadline.
    async fn ask_with_options<T>(
        &self,
        request: impl FnOnce(RequestOptions) -> Request,
        is_write: bool,
        accept: impl Fn(Response) -> Option<T>,
    ) -> Result<Reply<T>, OperationError> {
        let operation = Client::draw_operation();
        let request = request(RequestOptions::new(operation));
        let call = Call { is_write, ..Call::new(request, operation, self.shared.deadline) };
        self.shared.call(call, accept).await
    }

    /// Sends an idempotent request to one node. Retries only if the connection closes first, which can happen when another request abandons
    /// the connection to a busy node.
    pub(crate) async fn ask_node<T>(
        &self,
        node: NodeId,
        request: Request,
        accept: fn(Response) -> Option<T>,
    ) -> Result<T, OperationError> {
        let mut attempts = Attempts::new(false, limits::ATTEMPTS_AT_ONE_NODE);
        let Some(known) = self.topology().node(node).cloned() else {
            return Err(failed(attempts, ErrorKind::NoNode(Vec::new())));
        };
        // Other requests must reach a node with a new disk too, and may take long on a healthy one.
        let is_poll = matches!(request, Request::RecentKeys(_));
        let begun = Instant::now();
        let time_left = || self.shared.deadline.saturating_sub(begun.elapsed());
        loop {
            let reaching = self.shared.reach(&known, Purpose::Requests, Destination::ThisNode);
            let connection = match reaching.await {
                Ok(connection) => connection,
                Err(failure) => {
                    // A watch may make no other request that would notice new members.
                    if is_poll {
                        self.shared.doubt_topology();
                    }
                    return Err(failed(attempts, ErrorKind::NoNode(vec![failure])));
                }
            };
            if is_poll && !self.shared.knows_owners(&connection, Purpose::Requests).await {
                return Err(failed(attempts, ErrorKind::NoNode(Vec::new())));
            }
            attempts.begin(node);
            let outcome = match connection.ask(&request, time_left()).await {
                Ok(Response::Error { error }) => Outcome::Answered(node, error),
                Ok(response) => match accept(response) {
                    Some(answer) => return Ok(answer),
                    None => Outcome::Unexpected(node),
                },
                Err(no_answer) => Outcome::Silent(node, no_answer),
            };
            if is_poll && matches!(outcome, Outcome::Silent(_, NoAnswer::Silent)) {
                self.shared.nodes(Purpose::Requests).abandon(&connection);
            }
            let is_cut_off = matches!(outcome, Outcome::Silent(..)) && !connection.is_open();
            attempts.failed(outcome);
            if !is_cut_off
                || attempts.made() >= limits::ATTEMPTS_AT_ONE_NODE
                || time_left().is_zero()
            {
                return Err(failed(attempts, ErrorKind::NoAnswer));
            }
        }
    }
}

/// The error for a request to one node. Its kind is `otherwise` if no attempt was made.
fn failed(attempts: Attempts, otherwise: ErrorKind) -> OperationError {
    let made = attempts.made();
    OperationError {
        operation: Client::draw_operation(),
        attempts: made,
        retried: false,
        kind: attempts.verdict(otherwise),
    }
}
