//! Cluster metadata on this node: persisted, synchronised by gossip, and converted into the engine's view.
//!
//! A *fact* is one metadata entry. [`Facts`] merges and exchanges entries, and this module interprets them. They become a [`ClusterView`],
//! together with the engine's epoch and catalog. Until an upgraded cluster has a catalog, its buckets and tokens are entries too (`buckets`,
//! `tokens`). A request that writes an entry is answered once that is durable here.
//!
//! The initial members and the bucket `default` are derived from the settings at every start, so corrected addresses take effect. Layout 1
//! is derived only once (`initial_layout`), and the epoch selects the layout in force (`epochs`). Any member can admit a new one (`join`).
//! A node is authoritative for its own member entry, and rewrites it when that differs from its settings.
//!
//! This module is pure: the driver carries out the [`ClusterOutput`]s.

mod admin;
mod buckets;
mod catalog;
mod config_check;
mod epochs;
mod initial_layout;
mod join;
mod revocations;
mod stats;
mod stores;
mod tokens;
mod view;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_gossip::facts::FactSummary;
use kvorum_gossip::{FactSet, Facts, FactsMessage, FactsOutput};
use kvorum_protocol::{ContextKeys, Request, Response};
use kvorum_ring::{LayoutName, NodeId};

use crate::access::AccessTokens;
use crate::catalog::Catalog;
use crate::config::Config;
use crate::engine::ClusterView;
use crate::epoch::Epoch;
use crate::runtime::listener::ClientNumber;
use crate::serving::ConfigCheck;

pub(crate) use initial_layout::{DeriveError, Marks, saved_layout};
pub(crate) use stats::{Detection, PartitionCounts, PeerState, Snapshot, Traffic};
pub(crate) use tokens::barrier_request;
#[cfg(test)]
pub(crate) use tokens::gossiped_tokens;
pub(crate) use view::own_member;

/// An action for the driver.
#[expect(clippy::large_enum_variant, reason = "outputs are few, and leave their queue at once")]
pub(crate) enum ClusterOutput {
    /// Send to a peer on its metadata stream.
    Send { to: NodeId, message: FactsMessage },
    /// Pass this request to the engine, and the response to [`Cluster::answered`].
    Ask { number: u64, request: Box<Request> },
    /// Announce a changed entry by gossip.
    Announce(FactSummary),
    /// The cluster view has changed.
    View(Arc<ClusterView>),
    /// Replace the facts file with this, durably, then call [`Cluster::saved`].
    Save(Vec<u8>),
    /// The epoch passed to [`Cluster::note_kept`] is durable in both files.
    Kept,
    /// The result of [`Cluster::has_config_mismatch`] has changed for this peer.
    UploadQuery(NodeId),
    /// Start accepting clients.
    Serves,
    /// Stop the node: the initial layout that it has just derived differs from the majority's.
    Outvoted,
    /// Answer a client.
    Reply { client: ClientNumber, request_id: u64, response: Response },
}

/// A reply that is held until its change is durable.
struct Waiting {
    generation: u64,
    client: ClientNumber,
    request_id: u64,
    response: Response,
}

pub(crate) struct Cluster {
    me: NodeId,
    config: Config,
    context_keys: ContextKeys,
    facts: Facts,
    /// Layout 1.
    first_layout: LayoutName,
    marks: Marks,
    /// The generation in which `marks` changed. Cleared once it is on disk.
    marked_at: Option<u64>,
    config_check: ConfigCheck,
    /// The features missing from each peer's last greeting. Covers only features that affect the behaviour of other nodes.
    lacking_features: BTreeMap<NodeId, u64>,
    /// This node has written its own member entry since the last periodic exchange.
    has_corrected: bool,
    /// The catalog that the engine has adopted.
    catalog: Option<Arc<Catalog>>,
    view: Arc<ClusterView>,
    access: Arc<AccessTokens>,
    /// Counts changes to the cluster metadata.
    generation: u64,
    /// The generation that is on disk.
    saved: u64,
    /// The generation that is being written.
    saving: Option<u64>,
    waiting: Vec<Waiting>,
    /// The requests to the engine that are in flight, by their numbers.
    pending: BTreeMap<u64, (buckets::Asker, buckets::Pending)>,
    outputs: VecDeque<ClusterOutput>,
}

impl Cluster {
    /// Combines the saved metadata with the settings. Starts in epoch 0 unless `epoch` is given.
    ///
    /// # Errors
    /// [`DeriveError`] if the settings give no layout, or not the one under which the data is stored.
    pub(crate) fn resume(
        config: &Config,
        (saved, marks): (FactSet, Marks),
        context_keys: ContextKeys,
        epoch: Option<Arc<Epoch>>,
    ) -> Result<Cluster, DeriveError> {
        let me = config.node.id;
        let held = saved_layout(&saved);
        let config_check = config_check::begin(config, held.is_none());
        let has_been_changed = initial_layout::has_been_changed(marks, epoch.as_deref());
        let layout = initial_layout::layout(config, (held, &saved), has_been_changed)?;
        let first_layout = layout.name();
        let mut facts = Facts::new(me, initial_layout::lasting(&saved));
        initial_layout::derive(config, &layout, &mut facts);
        view::write_own_member(config, &mut facts);
        let epoch = epoch.unwrap_or_else(|| Arc::new(Epoch::first(layout)));
        let view = Arc::new(view::build(&config.cluster.name, facts.set(), &context_keys, &epoch));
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
            catalog: None,
            access: Arc::new(AccessTokens(view.tokens.clone())),
            view,
            generation: 0,
            saved: 0,
            saving: None,
            waiting: Vec::new(),
            pending: BTreeMap::new(),
            outputs: VecDeque::new(),
        };
        if catalog::is_from_earlier_release(&saved, me) {
            cluster.note_earlier_release();
        }
        cluster.settle();
        Ok(cluster)
    }

    /// A cluster in epoch 0 that skips the configuration check.
    #[cfg(test)]
    pub(crate) fn new(
        config: &Config,
        saved: FactSet,
        context_keys: ContextKeys,
    ) -> Result<Cluster, DeriveError> {
        let marks = Marks::of(&saved);
        let mut cluster = Cluster::resume(config, (saved, marks), context_keys, None)?;
        cluster.config_check.serve();
        cluster.outputs.push_back(ClusterOutput::Serves);
        cluster.settle();
        Ok(cluster)
    }

    /// Encodes the facts file.
    pub(crate) fn file(&self) -> Vec<u8> {
        self.marks.file(self.facts.set(), self.first_layout)
    }

    pub(crate) fn view(&self) -> &Arc<ClusterView> {
        &self.view
    }

    pub(crate) fn access(&self) -> &Arc<AccessTokens> {
        &self.access
    }

    /// A peer's metadata stream is open.
    pub(crate) fn peer_up(&mut self, peer: NodeId) {
        self.facts.peer_up(peer);
        self.settle();
    }

    /// A peer's metadata stream is lost.
    pub(crate) fn peer_down(&mut self, peer: NodeId) {
        self.facts.peer_down(peer);
    }

    /// Handles a peer's message about cluster metadata.
    pub(crate) fn message(&mut self, from: NodeId, message: FactsMessage) {
        self.look_up(from, &message);
        if let Some(message) = self.filter(from, message) {
            let message = self.without_obsolete(message);
            self.facts.handle(from, message);
        }
        self.settle();
    }

    /// A peer announced a metadata entry in a membership datagram.
    pub(crate) fn heard(&mut self, from: NodeId, news: &FactSummary) {
        self.facts.heard(from, news);
        self.settle();
    }

    pub(crate) fn tick(&mut self, now_ns: u64) {
        if self.facts.next_deadline() <= now_ns {
            self.facts.tick(now_ns);
            self.has_corrected = false;
        }
        self.tick_config_check(now_ns);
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

    /// Returns the oldest pending output.
    pub(crate) fn poll_output(&mut self) -> Option<ClusterOutput> {
        self.outputs.pop_front()
    }

    fn reply(&mut self, client: ClientNumber, request_id: u64, response: Response) {
        self.outputs.push_back(ClusterOutput::Reply { client, request_id, response });
    }

    /// Replies as soon as the current metadata is durable.
    fn reply_when_saved(&mut self, client: ClientNumber, request_id: u64, response: Response) {
        if self.generation <= self.saved {
            return self.reply(client, request_id, response);
        }
        self.waiting.push(Waiting { generation: self.generation, client, request_id, response });
    }

    /// Drains the outputs of `facts`, and starts a save if the metadata has changed.
    fn settle(&mut self) {
        // Correct at most once per periodic exchange, or two processes with one id would overwrite each other for ever.
        self.has_corrected =
            self.has_corrected || view::write_own_member(&self.config, &mut self.facts);
        let mut changed = false;
        while let Some(output) = self.facts.poll_output() {
            match output {
                FactsOutput::Send { to, message } => {
                    let message = self.filter(to, message);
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
            self.show_view(&self.view.epoch.clone());
        }
        self.decide_serving();
        let may_save = self.config_check.may_save(self.marked_at.is_some());
        // Only one write runs at a time. Changes made meanwhile go into the next.
        if self.generation > self.saved && self.saving.is_none() && may_save {
            self.saving = Some(self.generation);
            self.outputs.push_back(ClusterOutput::Save(self.file()));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
