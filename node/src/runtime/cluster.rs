//! The cluster's facts on this node: kept on disk, kept alike with other nodes, and turned into what the engine needs.
//!
//! [`Facts`] merges and exchanges; this module gives the facts their meaning. Members and buckets become a
//! [`ClusterView`], requests about buckets become facts, and a client is told that its bucket exists once the fact is on
//! disk here. The founders are derived from the settings, and so is the bucket `default`: anew at each start, so that corrected
//! addresses take effect. Layout 1 is derived once (`founding`); which layout holds is the epoch's to say (`epochs`). Later members
//! are let in by any member (`welcome`).
//!
//! Access tokens and their revocations are facts, too. About itself a node's settings are right in any case: it writes
//! its own member fact, and anew when it has moved or hears something else, and the others follow.
//!
//! Pure: files are written and messages sent by whoever takes the [`ClusterOutput`]s.

mod admin;
mod buckets;
mod config_check;
mod epochs;
mod initial_layout;
mod join;
mod revocations;
mod stats;
mod stores;
mod view;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_gossip::facts::FactSummary;
use kvorum_gossip::{FactSet, Facts, FactsMessage, FactsOutput};
use kvorum_protocol::{ContextKeys, Request, Response};
use kvorum_ring::{LayoutName, NodeId};

use crate::config::Config;
use crate::engine::ClusterView;
use crate::epoch::Epoch;
use crate::runtime::access::AccessTokens;
use crate::runtime::cluster::config_check::ConfigCheck;
use crate::runtime::listener::ClientNumber;

pub(crate) use initial_layout::{DeriveError, Marks, saved_layout};
pub(crate) use stats::{Detection, PartitionCounts, PeerState, Snapshot, Traffic};
pub(crate) use view::own_member;

/// What is asked of the surroundings.
#[expect(clippy::large_enum_variant, reason = "outputs are few, and leave their queue at once")]
pub(crate) enum ClusterOutput {
    /// Send to a peer on its facts stream.
    Send { to: NodeId, message: FactsMessage },
    /// Give this to the engine, and its answer to [`Cluster::answered`].
    Ask { number: u64, request: Box<Request> },
    /// Spread the news through membership.
    Announce(FactSummary),
    /// The cluster looks different now.
    View(Arc<ClusterView>),
    /// Replace the facts file with this, durably, then call [`Cluster::saved`].
    Save(Vec<u8>),
    /// What [`Cluster::note_kept`] was told is durable in both files.
    Kept,
    /// [`Cluster::is_at_odds_with`] says something else of this peer now.
    Judged(NodeId),
    /// Let clients in.
    Serves,
    /// Stop: this start has derived another layout than most members have.
    Outvoted,
    /// Answer a client.
    Reply { client: ClientNumber, request_id: u64, response: Response },
}

/// An answer that waits until what it says is on disk.
struct Waiting {
    generation: u64,
    client: ClientNumber,
    request_id: u64,
    response: Response,
}

/// See the module's page.
pub(crate) struct Cluster {
    me: NodeId,
    config: Config,
    context_keys: ContextKeys,
    facts: Facts,
    /// Layout 1.
    first_layout: LayoutName,
    marks: Marks,
    /// The generation with which the marks have changed, until it is on disk.
    marked_at: Option<u64>,
    config_check: ConfigCheck,
    /// The features that each peer lacked in its last greeting, of those that change what other nodes do.
    lacking_features: BTreeMap<NodeId, u64>,
    /// This node has written its own member fact since the last periodic exchange.
    has_corrected: bool,
    view: Arc<ClusterView>,
    access: Arc<AccessTokens>,
    /// Counts the changes of facts.
    generation: u64,
    /// The generation that is on disk.
    saved: u64,
    /// The generation that is being written.
    saving: Option<u64>,
    waiting: Vec<Waiting>,
    awaiting_class: buckets::AwaitingClass,
    outputs: VecDeque<ClusterOutput>,
}

impl Cluster {
    /// Begins with what was saved and what follows from the settings, in epoch 0 unless another one is given.
    ///
    /// # Errors
    /// [`DeriveError`] when no layout follows from the settings, or another one than the data lies by.
    pub(crate) fn resume(
        config: &Config,
        (saved, marks): (FactSet, Marks),
        context_keys: ContextKeys,
        epoch: Option<Arc<Epoch>>,
    ) -> Result<Cluster, DeriveError> {
        let me = config.node.id;
        let held = saved_layout(&saved);
        let config_check = ConfigCheck::new(held.is_none());
        let layout = initial_layout::layout(config, (held, &saved), marks)?;
        let first_layout = layout.name();
        let mut facts = Facts::new(me, initial_layout::lasting(&saved));
        initial_layout::derive(config, &layout, &mut facts);
        view::write_own_member(config, &mut facts);
        let epoch = epoch.unwrap_or_else(|| Arc::new(Epoch::first(layout)));
        let view = Arc::new(view::build(&config.cluster.name, facts.set(), &context_keys, &epoch));
        let access = Arc::new(AccessTokens::of(facts.set()));
        let mut cluster = Cluster {
            me,
            config: config.clone(),
            context_keys,
            facts,
            first_layout,
            marks,
            marked_at: None,
            config_check,
            lacking_features: BTreeMap::new(),
            has_corrected: false,
            view,
            access,
            generation: 0,
            saved: 0,
            saving: None,
            waiting: Vec::new(),
            awaiting_class: buckets::AwaitingClass::new(),
            outputs: VecDeque::new(),
        };
        cluster.settle();
        Ok(cluster)
    }

    /// In epoch 0, and serving at once.
    #[cfg(test)]
    pub(crate) fn new(
        config: &Config,
        saved: FactSet,
        context_keys: ContextKeys,
    ) -> Result<Cluster, DeriveError> {
        let marks = Marks::of(&saved);
        let mut cluster = Cluster::resume(config, (saved, marks), context_keys, None)?;
        cluster.serve();
        cluster.settle();
        Ok(cluster)
    }

    /// The facts file.
    pub(crate) fn file(&self) -> Vec<u8> {
        self.marks.file(self.facts.set(), self.first_layout)
    }

    /// The cluster as it looks now.
    pub(crate) fn view(&self) -> &Arc<ClusterView> {
        &self.view
    }

    /// The access tokens that are known now.
    pub(crate) fn access(&self) -> &Arc<AccessTokens> {
        &self.access
    }

    /// A peer's facts stream is open.
    pub(crate) fn peer_up(&mut self, peer: NodeId) {
        self.facts.peer_up(peer);
        self.settle();
    }

    /// A peer's facts stream is lost.
    pub(crate) fn peer_down(&mut self, peer: NodeId) {
        self.facts.peer_down(peer);
    }

    /// A peer said something on its facts stream.
    pub(crate) fn message(&mut self, from: NodeId, message: FactsMessage) {
        self.judge(from, &message);
        if let Some(message) = self.config_check.filter(from, message) {
            self.facts.handle(from, message);
        }
        self.settle();
    }

    /// A peer mentioned a fact on a membership datagram.
    pub(crate) fn heard(&mut self, from: NodeId, news: &FactSummary) {
        self.facts.heard(from, news);
        self.settle();
    }

    /// Time has passed.
    pub(crate) fn tick(&mut self, now_ns: u64) {
        if self.facts.next_deadline() <= now_ns {
            self.facts.tick(now_ns);
            self.has_corrected = false;
        }
        self.config_check.tick(now_ns);
        self.settle();
    }

    /// When [`Cluster::tick`] wants to be called next.
    pub(crate) fn next_deadline(&self) -> u64 {
        self.facts.next_deadline().min(self.config_check.deadline_ns().unwrap_or(u64::MAX))
    }

    /// The last [`ClusterOutput::Save`] is on disk.
    pub(crate) fn saved(&mut self) {
        self.saved = self.saving.take().unwrap_or(self.saved);
        if self.marked_at.take_if(|generation| *generation <= self.saved).is_some() {
            self.outputs.push_back(ClusterOutput::Kept);
        }
        let (ready, waiting) = std::mem::take(&mut self.waiting)
            .into_iter()
            .partition(|waiting| waiting.generation <= self.saved);
        self.waiting = waiting;
        for Waiting { client, request_id, response, .. } in ready {
            self.outputs.push_back(ClusterOutput::Reply { client, request_id, response });
        }
        self.settle();
    }

    /// The next thing to do, oldest first.
    pub(crate) fn poll_output(&mut self) -> Option<ClusterOutput> {
        self.outputs.pop_front()
    }

    fn reply(&mut self, client: ClientNumber, request_id: u64, response: Response) {
        self.outputs.push_back(ClusterOutput::Reply { client, request_id, response });
    }

    /// Replies once the facts of now are on disk, which they may be already.
    fn reply_when_saved(&mut self, client: ClientNumber, request_id: u64, response: Response) {
        if self.generation <= self.saved {
            return self.reply(client, request_id, response);
        }
        self.waiting.push(Waiting { generation: self.generation, client, request_id, response });
    }

    /// Passes on what the facts want done, and begins to save them when they have changed.
    fn settle(&mut self) {
        // Two processes under one id would go on correcting each other: once between two periodic exchanges is enough.
        self.has_corrected =
            self.has_corrected || view::write_own_member(&self.config, &mut self.facts);
        let mut changed = false;
        while let Some(output) = self.facts.poll_output() {
            match output {
                FactsOutput::Send { to, message } => {
                    let message = self.config_check.filter(to, message);
                    self.outputs.extend(message.map(|message| ClusterOutput::Send { to, message }));
                }
                FactsOutput::Announce(summary) => {
                    self.outputs.push_back(ClusterOutput::Announce(summary))
                }
                FactsOutput::Changed { .. } => changed = true,
                FactsOutput::Full => {
                    tracing::error!("dropped an entry from a peer: the cluster metadata is full")
                }
            }
        }
        if changed {
            self.generation += 1;
            self.access = Arc::new(AccessTokens::of(self.facts.set()));
            self.show_view(&self.view.epoch.clone());
        }
        self.decide_serving();
        // An epoch is adopted only when the facts tell of it, and a node that is behind does not serve before.
        let may_save = self.config_check.may_save()
            || self.marked_at.is_some() && self.config_check.has_matching_peer();
        // One write at a time; what changes meanwhile is in the next one.
        if self.generation > self.saved && self.saving.is_none() && may_save {
            self.saving = Some(self.generation);
            self.outputs.push_back(ClusterOutput::Save(self.file()));
        }
    }
}

#[cfg(test)]
mod tests;
