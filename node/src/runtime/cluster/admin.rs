//! Administrative requests that the receiving node answers itself: topology, status, background tasks, and its own copy of the catalog.

use std::fmt::Write;

use kvorum_protocol::message::{
    ArgumentKind, DepartedNode, DiagSection, Diagnosis, HintsDone, LayoutHash, LayoutLabel,
    LogStatus, LongHistories, NodeStatus, PeerStatus, StatusDone, TargetHints, Task, TaskKind,
    TaskState, TaskStatus, TasksDone, TopologyDone, TopologyNode,
};
use kvorum_protocol::{Request, RequestError, Response};
use kvorum_ring::NodeId;
use kvorum_store::ShardStats;

use crate::engine::{Reading, TaskFigures};
use crate::runtime::cluster::Cluster;
use crate::runtime::cluster::stats::{PartitionCounts, Snapshot};
use crate::runtime::listener::ClientNumber;
use crate::runtime::{metrics, recent};

impl Cluster {
    /// Handles an authorised administrative request. The reply is an output, emitted at once or when the change is durable.
    /// `wall_ms` is cluster time.
    pub(crate) fn request(
        &mut self,
        asker: (ClientNumber, u64),
        request: Request,
        wall_ms: u64,
        snapshot: &Snapshot,
    ) {
        let answer = match request {
            Request::Topology(_) => self.topology(snapshot),
            Request::Status(_) => Ok(self.status(snapshot)),
            Request::Diag(diag) => Ok(self.diagnose(&diag.sections, snapshot)),
            Request::Hints(_) => Ok(self.hints(snapshot)),
            Request::Tasks(ask) => Ok(self.tasks(&ask.kinds, snapshot)),
            Request::TasksFloor { .. } => Ok(self.tasks(&[], snapshot)),
            Request::BucketCreate(set) => return self.create_bucket(asker, &set.bucket, wall_ms),
            Request::BucketSet(set) => return self.set_bucket(asker, &set.bucket),
            Request::BucketDelete(asked) => return self.delete_bucket(asker, &asked.name, None),
            Request::TokenCreate(create) => return self.create_token(asker, &create),
            Request::TokenRevoke(revoke) => return self.revoke_token(asker, revoke, false),
            // The driver passes data requests to the engine.
            request => self
                .view
                .look_up(&request)
                .ok_or(RequestError::InvalidArgument { argument: ArgumentKind::UnknownRequest }),
        };
        self.reply(asker.0, asker.1, answer.unwrap_or_else(|error| Response::Error { error }));
    }

    fn topology(&self, snapshot: &Snapshot) -> Result<Response, RequestError> {
        let view = &self.view;
        let nodes = self.listed().map(|member| TopologyNode {
            id: member.id,
            name: member.name.clone(),
            zone: member.zone.to_string(),
            weight: member.weight.get(),
            peer_address: member.peer_addr.clone(),
            client_address: member.client_addr.clone(),
            admin_address: member.admin_addr.clone(),
            up: snapshot.is_up(member.id),
        });
        let name = view.layout().name();
        let layout =
            rmp_serde::to_vec(view.layout().as_ref()).map_err(|_| RequestError::WrongLayout)?;
        let done = TopologyDone {
            cluster_name: view.cluster_name.clone(),
            node: self.me,
            nodes: nodes.collect(),
            layout_name: LayoutLabel {
                lineage: name.lineage,
                version: name.version,
                hash: LayoutHash(name.hash),
            },
            layout: layout.into(),
            partitions: view.layout().partitions().get(),
            time_ms: snapshot.time_ms.unwrap_or(0),
        };
        Ok(Response::Topology(done))
    }

    fn status(&self, snapshot: &Snapshot) -> Response {
        let peers = snapshot.peers.iter().map(|peer| {
            let (hinted_keys, hinted_ms) = snapshot.hinted_for(peer.node);
            PeerStatus {
                node: peer.node,
                name: self.name_of(peer.node),
                up: peer.up,
                p95_us: peer.answers.p95_us.unwrap_or(0),
                hinted_keys,
                hinted_ms,
                may_lack: peer.may_lack,
                uncompared: peer.answers.uncompared,
                is_ahead: peer.answers.is_ahead,
            }
        });
        let tasks = self.task_remarks(snapshot);
        let node = NodeStatus { name: self.name_of(self.me), ..snapshot.node.clone() };
        let PartitionCounts { degraded, below_quorum, .. } = snapshot.partitions;
        let peers = peers.collect();
        let store = &snapshot.store;
        let corrupt_records =
            store.records_in_doubt + store.records_unreadable + store.hints.unreadable;
        let departed = self.view.epoch.departed.iter();
        let done = StatusDone {
            node,
            peers,
            tasks,
            below_quorum,
            degraded,
            large: Some(snapshot.large().status),
            catalog: Some(Box::new(snapshot.catalog.clone())),
            corrupt_records: corrupt_records as u64,
            corrupt_keys: snapshot.corrupt_keys.clone(),
            log: Some(Box::new(LogStatus {
                newest: store.newest_sequence,
                synced: store.synced_sequence,
                hung_ms: snapshot.hung_ms.unwrap_or(0),
            })),
            departed: departed.map(|(&node, &store)| DepartedNode { node, store }).collect(),
            cancelled_changes: self.view.epoch.cancelled_changes(),
            long_histories: Some(Box::new(LongHistories { keys: snapshot.long_histories.clone() })),
        };
        Response::Status(done)
    }

    fn hints(&self, snapshot: &Snapshot) -> Response {
        let (engine, held) = (&snapshot.engine, &snapshot.store.hints);
        let target = |target: &kvorum_store::TargetHints| TargetHints {
            node: target.target,
            name: self.name_of(target.target),
            up: snapshot.is_up(target.target),
            keys: target.keys as u64,
            bytes: target.bytes as u64,
            bearing: target.bearing as u64,
            oldest_ms: target.oldest_ms,
        };
        Response::Hints(HintsDone {
            paused: engine.hints_paused,
            keys: held.keys as u64,
            unread: held.unread as u64,
            bearing: held.bearing as u64,
            bearing_bytes: held.bearing_bytes as u64,
            spare_bytes: held.spare_bytes as u64,
            delivered: engine.hints_delivered,
            dropped: held.dropped,
            refused: held.refused,
            damaged: held.damaged,
            targets: snapshot.hinted.iter().map(target).collect(),
            unreadable: held.unreadable as u64,
            unread_bytes: held.unread_bytes as u64,
            spare_refused: held.spare_refused,
        })
    }

    /// The name of a node that is or was a member; empty for any other.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let member = self.view.members.iter().chain(&self.view.gone).find(|it| it.id == node);
        member.map_or_else(String::new, |member| member.name.clone())
    }

    /// Counts the partitions that have an owner down, and those without a majority of owners up.
    pub(crate) fn partitions(&self, is_up: impl Fn(NodeId) -> bool) -> PartitionCounts {
        let layout = self.view.layout();
        let mut told = PartitionCounts::default();
        for partition in layout.partitions().partitions() {
            let (mut is_degraded, mut is_below_quorum) = (false, false);
            for class in layout.classes() {
                let Some(row) = layout.preference(class.id(), partition) else { continue };
                let (up, owners) =
                    (row.owners().filter(|owner| is_up(*owner)).count(), row.owners().len());
                is_degraded |= up < owners;
                is_below_quorum |= up <= owners / 2;
            }
            told.all += 1;
            told.degraded += u32::from(is_degraded);
            told.below_quorum += u32::from(is_below_quorum);
        }
        told
    }

    fn diagnose(&self, wanted: &[String], snapshot: &Snapshot) -> Response {
        let sections = [
            ("node", self.describe_node(snapshot)),
            ("peers", describe_peers(snapshot)),
            ("store", describe_store(snapshot)),
            ("engine", format!("{:#?}\n", snapshot.engine)),
            ("facts", self.describe_metadata()),
            ("settings", without_comments(&self.config.render())),
            ("recent errors", recent::lines()),
            ("metrics", metrics::expose(snapshot)),
        ];
        let is_wanted =
            |name: &str| wanted.is_empty() || wanted.iter().any(|wanted| wanted == name);
        let section = |(name, text): (&str, String)| DiagSection { name: name.to_owned(), text };
        let sections =
            sections.into_iter().filter(|(name, _)| is_wanted(name)).map(section).collect();
        Response::Diag(Diagnosis { sections })
    }

    fn describe_node(&self, snapshot: &Snapshot) -> String {
        let NodeStatus { version, run, uptime_ms, requests, .. } = &snapshot.node;
        format!(
            "id {}\ncluster {}\nversion {version}\nrun {run}\nuptime {uptime_ms} ms\nrequests {requests}\nclients {}\n",
            self.me, self.config.cluster.name, snapshot.clients
        )
    }

    fn describe_metadata(&self) -> String {
        let facts = self.facts.set();
        let layout = self.view.layout();
        format!(
            "facts {}\ndigest {:?}\nsaved {} of {} changes\nepoch {}\ncatalog revision {}\nlayout {}\npartitions {}\nmembers {}\nbuckets {}\naccess tokens {}\n",
            facts.len(),
            facts.digest(),
            self.saved,
            self.generation,
            self.view.epoch.number,
            self.view.position().revision,
            layout.name(),
            layout.partitions().get(),
            self.view.members.len(),
            self.view.buckets.len(),
            self.view.tokens.entries.len(),
        )
    }
}

fn without_comments(settings: &str) -> String {
    let lines = settings.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.fold(String::new(), |text, line| text + line + "\n")
}

fn describe_peers(snapshot: &Snapshot) -> String {
    let mut out = format!("irregularities {}\n", snapshot.detection.irregularities);
    for peer in &snapshot.peers {
        let rtt = peer.rtt_us.map_or_else(|| "no connection".to_owned(), |rtt| format!("{rtt} us"));
        let line = (peer.node, peer.up, peer.alive, peer.dropped);
        writeln!(out, "{} up={} alive={} dropped={} rtt={rtt}", line.0, line.1, line.2, line.3)
            .expect("writing to memory does not fail");
    }
    out
}

fn describe_store(snapshot: &Snapshot) -> String {
    let NodeStatus { keys, log_bytes, live_bytes, index_backlog, refilling, .. } = snapshot.node;
    let ShardStats { records_damaged, records_healed, records_in_doubt, scrub, .. } =
        snapshot.store;
    let aside = snapshot.set_aside.join(" ");
    format!(
        "keys {keys}\nlog {log_bytes} bytes\nlive {live_bytes} bytes\nindex backlog {index_backlog}\nrefilling {refilling}\n\
         records damaged {records_damaged}, healed {records_healed}, in doubt {records_in_doubt}\n\
         scrub {:?}, {} of {} bytes, {} passes, {} findings\nlogs set aside {} {aside}\n",
        scrub.phase,
        scrub.done_bytes,
        scrub.total_bytes,
        scrub.passes,
        scrub.found,
        snapshot.set_aside.len(),
    )
}

impl Cluster {
    /// Lists this node's background tasks of the requested kinds.
    pub(super) fn tasks(&self, kinds: &[TaskKind], snapshot: &Snapshot) -> Response {
        let is_meant = |task: &&TaskFigures| kinds.is_empty() || kinds.contains(&task.kind);
        let task = |task: &TaskFigures| {
            let reading = whole(task, snapshot);
            Task {
                kind: task.kind,
                peer: task.peer,
                peer_name: task.peer.map_or_else(String::new, |peer| self.name_of(peer)),
                state: task.state,
                done: reading.done,
                total: reading.total,
                steps: reading.steps,
                per_s: reading.per_s,
                left_ms: reading.left_ms(),
            }
        };
        Response::Tasks(TasksDone {
            tasks: snapshot.tasks.iter().filter(is_meant).map(task).collect(),
            pace_per_s: snapshot.engine.pace_per_s,
            yields: snapshot.engine.yields,
            floor_bytes_per_s: Some(snapshot.engine.floor_bytes_per_s),
        })
    }

    /// The tasks to show in a status: those that are paused, blocked on a peer, or have progress to report.
    pub(super) fn task_remarks(&self, snapshot: &Snapshot) -> Vec<TaskStatus> {
        let remark = |task: &TaskFigures| {
            let Reading { done, total, .. } = whole(task, snapshot);
            let paused = task.state == TaskState::Paused;
            let name = match (task.kind, task.peer) {
                (TaskKind::Exchanges, Some(peer)) if !paused => {
                    format!("exchange of partitions with {}", self.name_of(peer))
                }
                (TaskKind::Hints, Some(peer)) if !paused => {
                    format!("hints for {}", self.name_of(peer))
                }
                (TaskKind::Refills, Some(peer)) if !paused => {
                    format!("refill from {}", self.name_of(peer))
                }
                (kind, _) => kind.name().to_owned(),
            };
            let away = task.peer.filter(|_| task.state == TaskState::Waiting);
            let waits_for = away.map(|peer| self.name_of(peer));
            (paused || total > 0).then_some(TaskStatus { name, done, total, paused, waits_for })
        };
        snapshot.tasks.iter().filter_map(remark).collect()
    }
}

/// A task's progress. For hints the total is delivered plus pending, and for tombstone GC it is confirmed plus unconfirmed.
fn whole(task: &TaskFigures, snapshot: &Snapshot) -> Reading {
    let held = snapshot.hinted.iter().find(|held| Some(held.target) == task.peer);
    match (task.kind, held) {
        (TaskKind::Hints, Some(held)) => {
            let done = task.reading.steps;
            Reading { done, total: done + held.keys as u64, ..task.reading }
        }
        (TaskKind::Reclaims, _) if task.state != TaskState::Idle => {
            let done = task.reading.steps;
            Reading { done, total: done + snapshot.engine.unconfirmed as u64, ..task.reading }
        }
        _ => task.reading,
    }
}
