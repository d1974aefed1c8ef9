//! `kv status`: the nodes, whether every partition has its quorum, and what is wrong.

use std::time::Duration;

use clap::Args;
use kvorum_client::{ConnectError, ErrorKind, OperationError, Topology};
use kvorum_protocol::message::CatalogState;
use kvorum_protocol::message::{DiskRoom, PeerStatus, TaskKind, TaskStatus};
use kvorum_ring::{Layout, NodeId};
use serde_json::{Value, json};

use crate::admin::encryption;
use crate::connect::connect;
use crate::inspect::tasks;
use crate::state::health::{Health, NodeHealth, Trouble};
use crate::state::large_values::{Survival, Totals, unreadable_partitions};
use crate::state::long_histories;
use crate::state::machines::MachineTolerance;
use crate::state::progress::{NodeProgress, Progress, Role};
use crate::state::quorums::UnmetQuorum;
use crate::state::quotas;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Style, Table, units};

pub(crate) const STATUS_EXAMPLES: &str = "\
Examples:
  kv status                                   exit 0: healthy, 10: degraded, 11: some partition below quorum
  kv status --endpoint 127.0.0.1:7411 --json
";

/// Arguments of `kv status`.
#[derive(Debug, Clone, Args)]
pub(crate) struct StatusArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Prints the state of the cluster, and returns it as the exit code.
pub(crate) async fn run(connection: &ConnectionArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let health = Health::ask(&client).await;
    let code = health.code();
    let topology = client.topology();
    if output.is_json() {
        output.json(&document(&topology, &health))?;
        return Ok(code);
    }
    let style = output.style();
    output.line(&format!(
        "cluster {}  layout {}",
        style.name(&topology.cluster),
        topology.layout.name()
    ))?;
    output.table(&table(&health, style, units::now_ms()))?;
    if let Some(memory) = index_memory(&health) {
        output.line(&memory)?;
    }
    if let Some(tolerance) = machine_tolerance(&topology, &health) {
        output.line(&tolerance.line())?;
    }
    if let Some(line) = encryption::status_line(&health) {
        output.line(&line)?;
    }
    let large = health.large_values();
    if large != Totals::default() {
        let is_counted =
            |node: &NodeHealth| node.status.as_ref().is_ok_and(|it| it.large.is_some());
        let have_all_answered = health.expected().all(is_counted);
        output.line(&large.line(have_all_answered))?;
        let is_redundant = have_all_answered && large.at_risk + large.lost + large.unchecked == 0;
        let condition = if is_redundant { "" } else { "at full redundancy, " };
        for line in Survival::lines(&survival(&topology, &health)) {
            output.line(&format!("{condition}{line}"))?;
        }
        if let Some(warning) = unreadable_values(&topology.layout, &health) {
            output.line(&style.warn(&warning))?;
        }
    }
    if let Some(notice) = health.progress.as_ref().and_then(Progress::notice) {
        output.line(&notice)?;
    }
    if let Some(notice) = catalog_notice(&health) {
        output.line(notice)?;
    }
    if let count @ 1.. = health.partitions.without_read_quorum {
        output.line(&format!(
            "no read quorum for {} until the rebuild ends: strict gets, gets of missing keys and quorum listings can fail",
            units::plural(count.into(), "partition")
        ))?;
    }
    for unmet in &health.unmet_quorums {
        output.line(&style.warn(&unmet.warning()))?;
    }
    if let Some(warning) = long_histories::warning(&long_histories::of(&health)) {
        output.line(&style.warn(&warning))?;
    }
    for warning in quotas::warnings(&client).await {
        output.line(&style.warn(&warning))?;
    }
    output.line(&summary(&health, style))?;
    if output.is_verbose() && health.partitions.below_quorum > 0 {
        let named: Vec<String> =
            health.partitions.first_below_quorum.iter().map(u32::to_string).collect();
        output.line(&format!("below quorum: partitions {}", named.join(", ")))?;
    }
    Ok(code)
}

/// The document of `--json`.
pub(super) fn document(topology: &Topology, health: &Health) -> Value {
    let nodes: Vec<Value> =
        health.nodes.iter().map(|node| node_json(node, role(health, node))).collect();
    json!({
        "cluster": topology.cluster,
        "layout": topology.layout.name().to_string(),
        "state": state(health.code()),
        "partitions": health.partitions,
        "nodes": nodes,
        "change": health.progress.as_ref().map(Progress::phase),
        "large_values": health.large_values(),
        "large_value_tolerance": survival(topology, health),
        "machine_tolerance": machine_tolerance(topology, health),
        "catalog": health.catalog_state().map(catalog_name),
        "requires_encryption": encryption::is_required(health),
        "long_histories": Vec::from_iter(long_histories::of(health).into_iter().map(long_histories::json)),
        "unmet_quorums": health.unmet_quorums.iter().map(UnmetQuorum::json).collect::<Vec<_>>(),
    })
}

/// The stable name of the catalog's state.
fn catalog_name(state: CatalogState) -> &'static str {
    match state {
        CatalogState::Active => "active",
        CatalogState::Missing => "missing",
        CatalogState::Gossiped => "upgrade_unfinished",
        CatalogState::Importing => "importing",
        CatalogState::Stalled => "stalled",
        CatalogState::Lost => "lost",
        CatalogState::Other(_) => "other",
    }
}

fn catalog_notice(health: &Health) -> Option<&'static str> {
    match health.catalog_state()? {
        CatalogState::Missing if health.nodes.iter().any(|node| node.status.is_err()) => Some(
            "nodes with new disks wait for the others to get the buckets and tokens. Unless the cluster is new, create no bucket or token until they are back",
        ),
        CatalogState::Gossiped => Some(
            "the upgrade is not finished, so changes of buckets can overwrite each other. When you no longer need to downgrade, run: kv cluster upgrade finish",
        ),
        CatalogState::Importing => Some(
            "buckets and tokens cannot be changed until they are imported into the catalog, which needs every member",
        ),
        CatalogState::Lost => Some(
            "the buckets and tokens are lost unless a member still has them. Start all members, or restore the old directory of one. To give up every bucket except default, run: kv cluster upgrade finish",
        ),
        CatalogState::Missing
        | CatalogState::Active
        | CatalogState::Stalled
        | CatalogState::Other(_) => None,
    }
}

fn is_lost(health: &Health, node: NodeId) -> bool {
    health.nodes.iter().any(|it| it.id == node && it.troubles.contains(&Trouble::Lost))
}

/// A node that is being rebuilt counts as lost, because it may lack writes that it acknowledged.
fn machine_tolerance(topology: &Topology, health: &Health) -> Option<MachineTolerance> {
    let answers = || health.nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let is_rebuilt = |node| answers().any(|it| it.node.node == node && it.node.refilling);
    MachineTolerance::of(&topology.layout, &topology.buckets, |node| {
        is_lost(health, node) || is_rebuilt(node)
    })
}

/// The fault tolerance of large values. Empty while a node runs a release that places fragments by other rules.
fn survival(topology: &Topology, health: &Health) -> Vec<Survival> {
    let mut answers = health.nodes.iter().filter_map(|node| node.status.as_ref().ok());
    match answers.all(|status| status.large.is_some()) {
        true => Survival::of(&topology.layout, &topology.buckets, |node| is_lost(health, node)),
        false => Vec::new(),
    }
}

/// A warning if more nodes are down than large values tolerate. The nodes report those values only as below full redundancy.
fn unreadable_values(layout: &Layout, health: &Health) -> Option<String> {
    let is_down =
        |node: &&NodeHealth| node.troubles.iter().any(|it| matches!(it, Trouble::Down { .. }));
    let (ids, names): (Vec<NodeId>, Vec<&str>) =
        health.nodes.iter().filter(is_down).map(|node| (node.id, node.name.as_str())).unzip();
    (unreadable_partitions(layout, |node| is_lost(health, node), |node| ids.contains(&node)) > 0)
        .then(|| {
            format!(
                "large values may be unreadable, because too many nodes are down: start {}",
                names.join(", ")
            )
        })
}

fn role(health: &Health, node: &NodeHealth) -> Option<Role> {
    health.progress.as_ref()?.role(node.id)
}

/// The cluster's state as a stable name.
fn state(code: ExitCode) -> &'static str {
    match code {
        ExitCode::Success => "healthy",
        other => other.name(),
    }
}

fn summary(health: &Health, style: Style) -> String {
    let partitions = &health.partitions;
    let word = match health.code() {
        ExitCode::Success => style.good("healthy"),
        ExitCode::BelowQuorum => style.bad("below quorum"),
        _ => style.warn("degraded"),
    };
    let up = health.expected().filter(|node| node.status.is_ok()).count();
    format!(
        "{word}: {up} of {} nodes up; partitions: {} healthy, {} degraded, {} below quorum{}",
        health.expected().count(),
        units::count(partitions.healthy.into()),
        units::count(partitions.degraded.into()),
        units::count(partitions.below_quorum.into()),
        troubles(health),
    )
}

/// Lists each problem with the affected nodes or buckets, as in `; catching up: n3; disk full: n1, n2`.
fn troubles(health: &Health) -> String {
    let mut having: Vec<(&str, Vec<&str>)> = Vec::new();
    for node in &health.nodes {
        for title in node.troubles.iter().map(Trouble::title) {
            match having.iter_mut().find(|(other, _)| *other == title) {
                Some((_, names)) => names.push(&node.name),
                None => having.push((title, vec![&node.name])),
            }
        }
    }
    let mut buckets = Vec::from_iter(health.unmet_quorums.iter().map(|it| it.bucket.as_str()));
    buckets.dedup();
    if !buckets.is_empty() {
        having.push(("too few nodes for bucket", buckets));
    }
    having.iter().map(|(title, names)| format!("; {title}: {}", names.join(", "))).collect()
}

/// A row for each node. `indexed` and `backlog` are not added up, because only the index can tell new keys from new versions of old ones.
fn table(health: &Health, style: Style, now_ms: u64) -> Table {
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("state", Align::Left),
        ("indexed", Align::Right),
        ("log", Align::Right),
        ("live", Align::Right),
        ("backlog", Align::Right),
        ("requests", Align::Right),
        ("up for", Align::Right),
        ("remarks", Align::Left),
    ]);
    for node in &health.nodes {
        let mut row = vec![style.name(&node.name)];
        match &node.status {
            Ok(status) => {
                let figures = &status.node;
                row.push(style.good("up"));
                row.push(units::count(figures.keys));
                row.push(units::bytes(figures.log_bytes));
                row.push(units::bytes(figures.live_bytes));
                row.push(units::count(figures.index_backlog));
                row.push(units::count(figures.requests));
                row.push(units::duration(Duration::from_millis(figures.uptime_ms)));
            }
            Err(_) => {
                let is_reached =
                    node.troubles.iter().any(|one| matches!(one, Trouble::NoAnswer { .. }));
                let word = if node.troubles.contains(&Trouble::Lost) { "lost" } else { "down" };
                row.push(if is_reached { style.warn("silent") } else { style.bad(word) });
                row.resize(8, style.dim("-"));
            }
        }
        let role = role(health, node)
            .filter(|role| matches!(role, Role::Joining | Role::Leaving | Role::Gateway));
        let progress = health.progress.as_ref().and_then(|it| it.node(node.id));
        let mut remarks = remarks(node, progress, now_ms);
        remarks.extend(role.map(|role| role.label().to_owned()));
        row.push(remarks.join("; "));
        table.row(row);
    }
    table
}

/// `index memory: n1 61 MiB of 1.8 GiB, n2 60 MiB (no limit)`, for the nodes that report it.
fn index_memory(health: &Health) -> Option<String> {
    let told = health.nodes.iter().filter_map(|node| {
        let figures = &node.status.as_ref().ok()?.node;
        let (name, used) = (&node.name, units::bytes(figures.index_bytes));
        match (figures.index_bytes, figures.index_limit_bytes) {
            (0, 0) => None,
            (_, 0) => Some(format!("{name} {used} (no limit)")),
            (_, limit) => Some(format!("{name} {used} of {}", units::bytes(limit))),
        }
    });
    let told: Vec<String> = told.collect();
    (!told.is_empty()).then(|| format!("index memory: {}", told.join(", ")))
}

/// How many days before a certificate's expiry the warning starts.
const WARNED_DAYS: u64 = 30;

/// A warning if a node's certificate expires soon or has expired. An expiry of 0 means unknown.
fn certificate_remark(expires_at_ms: u64, now_ms: u64) -> Option<String> {
    const DAY_MS: u64 = 24 * 3_600 * 1_000;
    let left_ms = expires_at_ms.saturating_sub(now_ms);
    match expires_at_ms {
        0 => None,
        _ if left_ms == 0 => Some("certificate EXPIRED: kv cert renew".to_owned()),
        _ if left_ms < WARNED_DAYS * DAY_MS => {
            let days = units::plural(left_ms / DAY_MS, "day");
            Some(format!("certificate expires in {days}: kv cert renew"))
        }
        _ => None,
    }
}

/// The remarks in a node's row: its problems, then its hints, tasks and certificate warnings.
fn remarks(node: &NodeHealth, progress: Option<&NodeProgress>, now_ms: u64) -> Vec<String> {
    let mut remarks: Vec<String> = node.troubles.iter().map(Trouble::remark).collect();
    if let Ok(status) = &node.status {
        if status.node.hinted_keys > 0 {
            let keys = units::plural(status.node.hinted_keys, "key");
            remarks.push(format!("holds hints for {keys}"));
        }
        // A node has one rebalancing task per source node. Show the node's progress once, as `kv cluster status` does.
        let (moves, others): (Vec<_>, Vec<_>) =
            status.tasks.iter().partition(|task| task.name == TaskKind::Moves.name());
        remarks.extend(others.into_iter().map(task_remark));
        let work = progress.map(NodeProgress::work).filter(|work| !work.is_empty());
        remarks.extend(moves.first().map(|task| match work {
            Some(work) if !task.paused => format!("rebalancing: {work}"),
            _ if task.paused => task_remark(task),
            _ => "rebalancing".to_owned(),
        }));
        remarks.extend(certificate_remark(status.node.certificate_expires_at_ms, now_ms));
    }
    if let Err(OperationError { kind: ErrorKind::NoNode(causes), .. }) = &node.status {
        remarks.extend(causes.iter().find_map(|(_, cause)| certificate_fault(cause)));
    }
    remarks
}

fn task_remark(task: &TaskStatus) -> String {
    // Translate the released task names, which are either a task kind or a phrase that ends with a peer's name.
    let phrase = task.name.replace("exchange of partitions ", "anti-entropy ");
    let phrase = phrase.replace("refill from ", "rebuild from ");
    let name = TaskKind::named(&task.name).map(tasks::label).unwrap_or(&phrase);
    let is_in_bytes = TaskKind::named(&task.name).is_some_and(TaskKind::is_upkeep);
    let [done, total] =
        [task.done, task.total].map(if is_in_bytes { units::bytes } else { units::count });
    match &task.waits_for {
        _ if task.paused => format!("{name} paused"),
        Some(node) if task.name == TaskKind::Collections.name() => {
            format!("fragment GC of {} waits for {node}", units::plural(task.total, "large value"))
        }
        _ => format!("{name}: {done} of {total}"),
    }
}

/// A remark if the node rejected this client's certificate.
fn certificate_fault(cause: &ConnectError) -> Option<String> {
    match cause {
        ConnectError::OwnCertificate { fault } => {
            Some(format!("does not accept our certificate: it {fault}: {}", fault.remedy()))
        }
        _ => None,
    }
}

fn node_json(node: &NodeHealth, role: Option<Role>) -> Value {
    let figures = node.status.as_ref().ok().map(|status| {
        let figures = &status.node;
        let tasks: Vec<Value> = status.tasks.iter().map(task_json).collect();
        json!({
            "version": figures.version,
            "run": figures.run,
            "uptime_ms": figures.uptime_ms,
            "keys": figures.keys,
            "log_bytes": figures.log_bytes,
            "live_bytes": figures.live_bytes,
            "index_backlog": figures.index_backlog,
            "refilling": figures.refilling,
            "requests": figures.requests,
            "hinted_keys": figures.hinted_keys,
            "tasks": tasks,
            "certificate_expires_at_ms": figures.certificate_expires_at_ms,
            "disk": disk_name(figures.disk),
            "disk_free_bytes": figures.disk_free_bytes,
            "index_bytes": figures.index_bytes,
            "index_limit_bytes": figures.index_limit_bytes,
            "clock_ahead_ms": figures.clock_ahead_ms,
            "clock_behind_ms": figures.clock_behind_ms,
            "fragments": status.large.map(|it| it.fragments),
            "fragment_bytes": status.large.map(|it| it.bytes),
            "peers": status.peers.iter().map(peer_json).collect::<Vec<_>>(),
        })
    });
    let error = node.status.as_ref().err().map(ToString::to_string);
    json!({
        "name": node.name,
        "id": node.id.to_string(),
        "up": node.status.is_ok(),
        "error": error,
        "role": role.map(Role::name),
        "believed_down_by": node.doubted_by,
        "figures": figures,
        "troubles": node.troubles.iter().map(trouble_json).collect::<Vec<_>>(),
    })
}

fn task_json(task: &TaskStatus) -> Value {
    json!({
        "name": task.name,
        "done": task.done,
        "total": task.total,
        "paused": task.paused,
        "waits_for": task.waits_for,
    })
}

fn trouble_json(trouble: &Trouble) -> Value {
    json!({ "kind": trouble.name(), "says": trouble.remark() })
}

/// A peer as the node sees it.
fn peer_json(peer: &PeerStatus) -> Value {
    json!({
        "name": peer.name,
        "id": peer.node.to_string(),
        "up": peer.up,
        "p95_us": peer.p95_us,
        "hinted_keys": peer.hinted_keys,
    })
}

fn disk_name(room: DiskRoom) -> Option<&'static str> {
    match room {
        DiskRoom::Enough => Some("enough"),
        DiskRoom::Low => Some("low"),
        DiskRoom::Full => Some("full"),
        DiskRoom::Unknown(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use kvorum_client::{ConnectError, Endpoint, ErrorKind, OperationError};
    use kvorum_protocol::message::{DiskRoom, NodeStatus, StatusDone, TaskKind, TaskStatus};
    use kvorum_protocol::{CertificateFault, OperationId};
    use kvorum_ring::NodeId;

    use super::{remarks, summary, table, unreadable_values};
    use crate::state::health::tests::node_status;
    use crate::state::health::{Health, NodeHealth, Partitions, Trouble};
    use crate::state::progress::Progress;
    use crate::state::sample::{member, survey};
    use crate::terminal::output::Style;

    fn up(name: &str, id: u128) -> NodeHealth {
        let node = NodeStatus {
            keys: 1_234,
            log_bytes: 5 << 20,
            live_bytes: 1 << 20,
            refilling: true,
            requests: 7,
            disk_free_bytes: 0,
            disk: DiskRoom::Unknown(0),
            ..node_status(id, name)
        };
        let status = StatusDone {
            node,
            peers: Vec::new(),
            tasks: Vec::new(),
            below_quorum: 0,
            degraded: 0,
            large: None,
            catalog: None,
            corrupt_records: 0,
            corrupt_keys: Vec::new(),
            departed: Vec::new(),
            cancelled_changes: 0,
            long_histories: None,
            log: None,
        };
        NodeHealth {
            id: NodeId(id),
            name: name.to_owned(),
            status: Ok(status),
            doubted_by: Vec::new(),
            troubles: vec![Trouble::Refilling],
        }
    }

    fn down(name: &str, id: u128) -> NodeHealth {
        let error = OperationError {
            operation: OperationId(1),
            attempts: 0,
            retried: false,
            kind: ErrorKind::NoAnswer,
        };
        let doubted_by = vec!["n1".to_owned()];
        let troubles = vec![Trouble::Down { seen_by: doubted_by.clone() }];
        let name = name.to_owned();
        NodeHealth { id: NodeId(id), name, status: Err(error), doubted_by, troubles }
    }

    #[test]
    fn a_certificate_that_expires_within_a_month_is_remarked() {
        const DAY_MS: u64 = 86_400_000;
        let remark = |days: u64| {
            crate::inspect::status::certificate_remark(100 * DAY_MS, (100 - days) * DAY_MS)
        };
        assert_eq!((remark(30), crate::inspect::status::certificate_remark(0, 1)), (None, None));
        assert!(remark(29).is_some_and(|text| text.contains("29 days")));
        assert!(remark(0).is_some_and(|text| text.contains("EXPIRED")));
    }

    #[test]
    fn a_node_that_cannot_be_asked_because_of_its_certificate_is_marked() {
        let mut node = down("n2", 2);
        let detail = "not after yesterday".into();
        let cause = ConnectError::NodeCertificate { fault: CertificateFault::Expired, detail };
        let kind = ErrorKind::NoNode(vec![(Endpoint::loopback(1), cause)]);
        node.status = node.status.map_err(|error| OperationError { kind, ..error });
        node.troubles = Trouble::of(&node.status, (&[], &[]), (&[], 0));
        let remarks = remarks(&node, None, 0).join(", ");
        assert!(remarks.contains("its certificate has expired: kv cert renew"), "{remarks}");
    }

    #[test]
    fn an_outage_beyond_the_tolerance_of_large_values_is_reported() {
        let layout = survey(3, 0).cluster.layout;
        let warning = |n3| {
            let nodes = vec![up("n1", 1), down("n2", 2), n3];
            unreadable_values(
                &layout,
                &Health {
                    nodes,
                    partitions: Partitions::default(),
                    unmet_quorums: Vec::new(),
                    progress: None,
                },
            )
        };
        assert_eq!(warning(up("n3", 3)), None);
        assert!(warning(down("n3", 3)).is_some_and(|text| text.ends_with("start n2, n3")));
    }

    #[test]
    fn rebalancing_shows_the_same_progress_as_cluster_status() {
        let mut survey = survey(3, 0);
        let duty = member(&mut survey, 1).duty.as_mut().expect("a duty");
        (duty.done, duty.partitions_done, duty.partitions) = (false, 16, 64);
        let progress = Progress::of(survey.cluster, &[].into());
        for (paused, progress, remark) in [
            (false, progress.node(NodeId(1)), "rebalancing: 25 % of its partitions"),
            (true, progress.node(NodeId(1)), "rebalancing paused"),
            (false, None, "rebalancing"),
        ] {
            let (mut node, name) = (up("n1", 1), TaskKind::Moves.name().to_owned());
            node.status.as_mut().expect("a status").tasks =
                vec![TaskStatus { name, done: 1, total: 64, paused, waits_for: None }; 2];
            assert_eq!(remarks(&node, progress, 0), ["rebuilding", remark]);
        }
    }

    #[test]
    fn every_node_has_a_line_and_the_last_line_counts_the_partitions() {
        let partitions = Partitions { healthy: 200, degraded: 56, ..Partitions::default() };
        let health = Health {
            nodes: vec![up("n1", 1), down("n2", 2)],
            partitions,
            unmet_quorums: Vec::new(),
            progress: None,
        };
        let lines = table(&health, Style::plain(), 0).lines(Style::plain());
        assert_eq!(lines.len(), 3);
        assert!(lines[1].contains("1,234") && lines[1].ends_with("rebuilding"), "{}", lines[1]);
        assert!(
            lines[2].contains("down") && lines[2].ends_with("seen down by this client, n1"),
            "{}",
            lines[2]
        );
        let summary = summary(&health, Style::plain());
        assert_eq!(
            summary,
            "degraded: 1 of 2 nodes up; partitions: 200 healthy, 56 degraded, 0 below quorum; rebuilding: n1; down: n2"
        );
    }
}
