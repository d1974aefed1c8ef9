//! Rebuild (bug 45): a node that lost its disk recovers all records, and its "no record" does not count until then.

use std::sync::Arc;

use kvorum_node::engine::planted::Planted;
use kvorum_node::engine::{Input, PaceOptions, TaskFigures, UploadQuery, Verdict};
use kvorum_protocol::message::{TaskKind, TaskState};
use kvorum_protocol::{Actor, ContextKeys, Key, Replaces};

use crate::cluster::{Cluster, Settings, key, node_id, values, view_of};

const KEYS: usize = 60;

/// A value whose record costs about one step of background work.
fn value() -> String {
    "v".repeat(8_000)
}

fn pass(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 50 {
        cluster.pass_ms(50);
    }
}

/// Three nodes with some keys, of which the first was deleted; then node 0 dies and loses its disk.
fn wiped(settings: Settings) -> (Cluster, Vec<Key>) {
    let mut cluster = Cluster::with(3, settings);
    let keys: Vec<Key> = (0..KEYS).map(|number| key(&format!("key{number}"))).collect();
    for key in &keys {
        cluster.put(1, key, &value(), Replaces::Latest);
    }
    cluster.delete(1, &keys[0], Replaces::Latest);
    cluster.settle();
    cluster.kill(0);
    cluster.nodes[0].disk.wipe();
    (cluster, keys)
}

/// Settings that throttle background work to 20 steps per second.
fn slow() -> Settings {
    let mut settings = Settings::default();
    let (least_per_s, first_per_s, most_per_s) = (20, 20, 20);
    settings.engine.pace = PaceOptions {
        least_per_s,
        first_per_s,
        most_per_s,
        rest_every_ms: 0,
        ..PaceOptions::small()
    };
    settings
}

fn is_rebuilding(cluster: &Cluster) -> bool {
    cluster.nodes[0].disk.stats().rebuilding
}

/// Whether node 0 has the same record as node 1 for every key.
fn has_everything(cluster: &mut Cluster, keys: &[Key]) -> bool {
    keys.iter().all(|key| {
        let (owners, held) = (cluster.owners(key), cluster.holdings(key));
        let of = |node| owners.iter().position(|owner| *owner == node).map(|place| &held[place]);
        of(0).is_some() && of(0) == of(1)
    })
}

fn rebuilds(cluster: &Cluster) -> Vec<TaskFigures> {
    let tasks = cluster.nodes[0].engine.tasks(cluster.now).into_iter();
    tasks.filter(|task| task.kind == TaskKind::Refills).collect()
}

/// The verdicts on an unknown upload, during and after the rebuild of node 0.
pub(crate) fn unknown_upload(planted: Option<Planted>) -> [Verdict; 2] {
    let mut settings = slow();
    settings.engine.planted = planted;
    let (mut cluster, keys) = wiped(settings);
    cluster.restart(0);
    [1, 2].map(|number| {
        let (key, work) = (cluster.record(&keys[1]), Some((TaskKind::Collections, 0)));
        let query = UploadQuery {
            number,
            key,
            upload: Actor(9),
            thoroughly: false,
            needs_majority: false,
            work,
        };
        assert_eq!(is_rebuilding(&cluster), number == 1);
        cluster.tell(1, Input::LookUpUpload(query));
        pass(&mut cluster, 12_000);
        cluster.verdicts.remove(&number).expect("it was found out")
    })
}

#[test]
fn an_owner_that_is_being_rebuilt_does_not_count_in_an_upload_lookup() {
    assert_eq!(unknown_upload(None), [Verdict::Unsure, Verdict::Unknown]);
}

#[test]
fn a_wiped_node_has_everything_again_before_it_is_believed() {
    let (mut cluster, keys) = wiped(Settings::default());
    cluster.restart(0);
    pass(&mut cluster, 2_000);
    assert!(!is_rebuilding(&cluster) && has_everything(&mut cluster, &keys), "deletes, too");
    let stats = cluster.nodes[0].engine.stats();
    assert_eq!((stats.rebuilds, stats.rebuilt, stats.rebuild_left), (1, KEYS as u64, 0));
    assert_eq!(cluster.nodes[1].engine.stats().exchange_given, 0, "nothing came twice");
    // The end of the rebuild is durable: a restart does not repeat it.
    cluster.kill(0);
    cluster.restart(0);
    assert!(!is_rebuilding(&cluster));
}

#[test]
fn an_owner_that_is_away_is_waited_for() {
    let (mut cluster, keys) = wiped(Settings::default());
    cluster.kill(2);
    cluster.restart(0);
    pass(&mut cluster, 20_000);
    assert!(is_rebuilding(&cluster), "the third one may hold more");
    assert!(has_everything(&mut cluster, &keys), "of the second one everything is here");
    let stats = cluster.nodes[0].engine.stats();
    assert_eq!((stats.rebuild_left, stats.rebuilds), (8, 0), "all partitions of one of them");
    let waiting = rebuilds(&cluster);
    assert_eq!(waiting.len(), 1);
    assert_eq!((waiting[0].peer, waiting[0].state), (Some(node_id(2)), TaskState::Waiting));
    // A restart loses the rebuild's position, but no record is transferred twice.
    cluster.kill(0);
    cluster.restart(0);
    cluster.restart(2);
    pass(&mut cluster, 2_000);
    assert!(!is_rebuilding(&cluster));
    assert_eq!(cluster.nodes[0].engine.stats().rebuilt, 0);
    assert_eq!(values(&cluster.strict_get(0, &keys[1])), [value()]);
}

#[test]
fn a_store_that_takes_few_records_at_a_time_gets_them_all() {
    let mut settings = Settings::default();
    settings.store.queued_operations = 2;
    let (mut cluster, keys) = wiped(settings);
    cluster.restart(0);
    pass(&mut cluster, 20_000);
    assert!(!is_rebuilding(&cluster) && has_everything(&mut cluster, &keys));
}

#[test]
fn rebuilding_keeps_to_the_pace_waits_when_told_to_and_says_how_far_it_is() {
    let (mut cluster, keys) = wiped(slow());
    cluster.restart(0);
    pass(&mut cluster, 1_500);
    let stats = cluster.nodes[0].engine.stats();
    assert!((10..=40).contains(&stats.rebuilt), "{} in a second and a half", stats.rebuilt);
    assert_eq!(rebuilds(&cluster).len(), 2, "from either of the others");
    let is_told = |task: &TaskFigures| task.reading.total == 8 && task.state == TaskState::Running;
    assert!(rebuilds(&cluster).iter().all(is_told), "{:?}", rebuilds(&cluster));
    cluster.tell(0, Input::TaskPaused { kind: TaskKind::Refills, paused: true });
    pass(&mut cluster, 1_000);
    let paused = cluster.nodes[0].engine.stats().rebuilt;
    pass(&mut cluster, 5_000);
    assert_eq!(cluster.nodes[0].engine.stats().rebuilt, paused);
    assert!(rebuilds(&cluster).iter().all(|task| task.state == TaskState::Paused));
    cluster.tell(0, Input::TaskPaused { kind: TaskKind::Refills, paused: false });
    pass(&mut cluster, 20_000);
    assert!(!is_rebuilding(&cluster) && has_everything(&mut cluster, &keys));
}

#[test]
fn owners_that_come_and_go_are_gone_on_with_from_where_it_was() {
    let (mut cluster, keys) = wiped(slow());
    cluster.restart(0);
    for round in 0..30 {
        pass(&mut cluster, 1_000);
        let other = 1 + round % 2;
        cluster.kill(other);
        cluster.restart(other);
    }
    pass(&mut cluster, 2_000);
    assert!(!is_rebuilding(&cluster) && has_everything(&mut cluster, &keys));
    assert!(cluster.nodes[0].engine.stats().rebuilt <= 2 * KEYS as u64);
}

#[test]
fn two_nodes_that_lost_their_disks_fill_each_other() {
    let (mut cluster, keys) = wiped(Settings::default());
    cluster.kill(1);
    cluster.nodes[1].disk.wipe();
    cluster.restart(0);
    cluster.restart(1);
    pass(&mut cluster, 5_000);
    for (number, node) in cluster.nodes[..3].iter().enumerate() {
        assert!(!node.disk.stats().rebuilding, "{number}");
    }
    assert!(keys.iter().all(|key| cluster.holdings(key).iter().all(Option::is_some)));
}

#[test]
fn where_partitions_are_shared_out_otherwise_it_begins_again() {
    let (mut cluster, keys) = wiped(slow());
    cluster.restart(0);
    pass(&mut cluster, 1_000);
    let mut view = view_of(3, 8);
    view.context_keys = ContextKeys { current: [8; 32], previous: Some([7; 32]) };
    let view = Arc::new(view);
    // The new key changes the anti-entropy scope. The other nodes send no records until they have that key too.
    cluster.tell(0, Input::View(Arc::clone(&view)));
    pass(&mut cluster, 10_000);
    assert!(is_rebuilding(&cluster));
    for node in [1, 2] {
        cluster.tell(node, Input::View(Arc::clone(&view)));
    }
    pass(&mut cluster, 20_000);
    assert!(!is_rebuilding(&cluster) && has_everything(&mut cluster, &keys));
    assert_eq!(rebuilds(&cluster).iter().filter(|task| task.peer.is_some()).count(), 0, "over");
}
