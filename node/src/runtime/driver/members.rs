//! Applies membership changes: dials and probes new members, disconnects removed ones, and stops this node if it was removed.
//!
//! A removed node exits at once, as if killed. Its replies could only be errors or stale, and disconnected clients retry on other nodes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use kvorum_gossip::Seed;
use kvorum_ring::NodeId;

use crate::engine::ClusterView;
use crate::engine::{MemberView, Now};
use crate::epoch::Epoch;
use crate::peer_message::PeerMessage;
use crate::runtime::driver::{Driver, Parts};
use crate::runtime::error::RunError;
use crate::runtime::peers::{CloseCode, Members, Purpose};

/// Host names are not resolved here: gossip only passes addresses on, and the dialler resolves names on every attempt.
pub(crate) fn seed(node: NodeId, address: &str) -> Seed {
    Seed { node, address: address.parse().unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))) }
}

impl Driver {
    /// Publishes the member list to the listeners, the dialler and the failure detector. Connects to new members and disconnects removed
    /// ones.
    pub(super) fn follow_members(&mut self, now: Now) {
        let view = Arc::clone(self.parts.cluster.view());
        self.enforce_features(&view);
        let address = |member: &MemberView| (member.id, member.peer_addr.clone());
        let listed: Members = view.members.iter().map(address).collect();
        let mut is_news = *self.parts.members.borrow() != listed;
        for node in &view.epoch.gone {
            is_news |= self.disconnect_removed(now, *node);
        }
        if !is_news {
            return;
        }
        let seeds = listed.iter().map(|(node, address)| seed(*node, address)).collect();
        self.parts.membership.expect(now.mono_ns, seeds, |node| view.epoch.gone.contains(&node));
        self.parts.members.send_replace(listed);
        for member in &view.members {
            self.start_dialling(member.id);
            if self.peers.link(member.id, Purpose::Membership).is_some() {
                self.parts.membership.reachable(now.mono_ns, member.id);
            }
            self.report_peer_state(now, member.id);
        }
    }

    /// Refuses the nodes that lack a feature which the epoch requires. They may have restarted while it was being chosen.
    fn enforce_features(&mut self, view: &ClusterView) {
        let (required, book) = (view.epoch.required_features(), &self.parts.dialler.address_book);
        book.require(required);
        for member in &view.members {
            let links = Purpose::ALL.into_iter().filter_map(|it| self.peers.link(member.id, it));
            for link in links {
                if let Err(code) = book.check_features(member.id, link.features) {
                    code.close(&link.connection);
                }
            }
        }
        if !self.parts.dialler.features.contains(required) {
            self.fail(RunError::NotEncrypted);
        }
    }

    /// Starts the tasks that dial a node or announce this node to it, unless they are running.
    pub(super) fn start_dialling(&mut self, node: NodeId) {
        let Parts { me, dialler, seed, .. } = &self.parts;
        if node != *me && self.dialled.insert(node) {
            dialler.keep_connected(node, seed.wrapping_add(node.0 as u64));
        }
    }

    /// Whether to accept a peer's messages: it was not removed, and has the same initial layout.
    pub(super) fn accepts_from(&self, peer: NodeId) -> bool {
        let cluster = &self.parts.cluster;
        !cluster.view().epoch.gone.contains(&peer) && !cluster.has_config_mismatch(peer)
    }

    /// Closes a removed node's connections. Returns false if that was already done.
    fn disconnect_removed(&mut self, now: Now, node: NodeId) -> bool {
        if !self.parts.dialler.address_book.forget(node) {
            return false;
        }
        for link in Purpose::ALL.into_iter().filter_map(|purpose| self.peers.link(node, purpose)) {
            CloseCode::Gone.close(&link.connection);
        }
        self.report_peer_state(now, node);
        true
    }

    /// Sends the epoch number before any metadata, which could otherwise convince a starting peer that it may serve.
    pub(super) fn show_epoch(&mut self, now: Now, peer: NodeId) {
        let frame = self.parts.engine.frame(0, PeerMessage::Hello);
        if frame.epoch > 0 {
            self.send(now, peer, &frame);
        }
    }

    /// Call when the engine has adopted this epoch.
    pub(super) fn adopted(&mut self, epoch: &Arc<Epoch>) {
        tracing::info!(epoch = epoch.number, layout = %epoch.layout.name(), "adopted a new epoch");
        if epoch.gone.contains(&self.parts.me) {
            return self.stop_as_removed();
        }
        let replaced = self.parts.engine.stats().majorities_replaced;
        if std::mem::replace(&mut self.majorities_replaced, replaced) < replaced {
            tracing::warn!(
                "most members have new disks. Changes of buckets and tokens that only their old disks had are lost: check kv bucket \
                 ls and kv auth ls, and repeat recent revocations"
            );
        }
        self.parts.cluster.adopt(epoch);
    }

    /// Stops this node because it is no longer a member. It counts as having left cleanly if its last epoch gave it no data.
    pub(super) fn stop_as_removed(&mut self) {
        if self.is_gone() {
            return;
        }
        let Parts { me, cluster, .. } = &self.parts;
        let (name, epoch) = (cluster.own_name(), &cluster.view().epoch);
        let is_awaited = epoch.target().is_some_and(|target| target.member(*me).is_some());
        self.failed = Some(match is_awaited || epoch.layout.member(*me).is_some() {
            true => RunError::Gone { name },
            false => RunError::Left { name },
        });
        tracing::info!("stopping: this node is no longer a member of the cluster");
    }

    /// Whether this node knows that it was removed. It then handles no more events.
    pub(super) fn is_gone(&self) -> bool {
        matches!(self.failed, Some(RunError::Gone { .. } | RunError::Left { .. }))
    }
}
