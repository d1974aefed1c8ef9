//! A copy or rebuild reads all sources again when one of them has lost data.
//!
//! In each schedule an acknowledged write moves to a source that the reader has read already, and then disappears from the source that
//! the reader could not reach. A schedule returns whether the reader has the write when it is done.

use kvorum_node::engine::Input;
use kvorum_node::engine::planted::Planted;
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::message::Request;
use kvorum_protocol::{Key, Replaces};

use crate::cluster::{Cluster, Settings, key, node_id, put_done};
use crate::operator::losing;

type Schedule = fn(Option<Planted>) -> bool;

pub(crate) const SCHEDULES: [(&str, Schedule); 5] = [
    ("copy, source declared lost", |bug| copy(bug, Loss::Declared)),
    ("copy, source declared lost during a restart", |bug| copy(bug, Loss::DeclaredDuringRestart)),
    ("copy, source wiped", |bug| copy(bug, Loss::Wiped)),
    ("two rebuilds, source declared lost", two_rebuilds),
    ("rebuild, coordinator crashed", crashed_coordinator),
];

#[test]
fn a_write_that_moves_between_sources_is_not_missed() {
    for (name, schedule) in SCHEDULES {
        assert!(schedule(None), "{name}");
    }
}

/// A cluster in which the first `owners` nodes own the only partition.
fn cluster(owners: u8, doors: usize, planted: Option<Planted>) -> (Cluster, Key) {
    let mut settings = Settings { owners, doors, partitions: 1, ..Settings::default() };
    settings.engine.planted = planted;
    (Cluster::with(usize::from(owners) + doors, settings), key("key"))
}

/// Node 0 writes a key while some owners are down.
fn put_without(cluster: &mut Cluster, key: &Key, absent: &[usize]) {
    absent.iter().for_each(|node| cluster.kill(*node));
    let mut put = cluster.put_request(key, "value", Replaces::Latest);
    put.options.strict = true;
    put_done(cluster.call(0, Request::Put(put)));
    absent.iter().for_each(|node| cluster.restart(*node));
}

/// Cuts or restores the link between two nodes. Both notice it.
fn link(cluster: &mut Cluster, (one, other): (usize, usize), is_up: bool) {
    for (from, to) in [(one, other), (other, one)] {
        cluster.cuts.retain(|cut| *cut != (from, to));
        cluster.cuts.extend((!is_up).then_some((from, to)));
        let node = node_id(to);
        cluster.tell(from, if is_up { Input::PeerUp { node } } else { Input::PeerDown { node } });
    }
}

fn is_rebuilt(cluster: &Cluster, node: usize) -> bool {
    !cluster.nodes[node].disk.stats().rebuilding
}

/// How a source loses its records.
#[derive(Clone, Copy, PartialEq)]
enum Loss {
    Declared,
    /// The reader then restarts with a saved checkpoint.
    DeclaredDuringRestart,
    Wiped,
}

/// Nodes 0 and 1 have the write. Node 3 copies from the wiped node 0. Node 0 is rebuilt from node 1, which then loses its records.
fn copy(planted: Option<Planted>, loss: Loss) -> bool {
    let (mut cluster, key) = cluster(3, 1, planted);
    put_without(&mut cluster, &key, &[2]);
    cluster.wipe(0);
    link(&mut cluster, (0, 1), false);
    link(&mut cluster, (3, 1), false);
    cluster.move_to(2, &[0, 2, 3]);
    cluster.pass_until(|cluster| cluster.nodes[3].kept.walked.iter().any(|it| it.count > 0));
    assert_eq!(cluster.holders(&key), [1]);
    link(&mut cluster, (0, 1), true);
    cluster.pass_until(|cluster| is_rebuilt(cluster, 0));
    assert_eq!(cluster.holders(&key), [0, 1]);
    // Node 0's vote counts again once an epoch records its new store id.
    cluster
        .pass_until(|cluster| cluster.epoch(2).stores[&node_id(0)] == cluster.nodes[0].kept.store);
    if loss == Loss::Wiped {
        cluster.wipe(1);
        link(&mut cluster, (0, 1), false);
        link(&mut cluster, (3, 1), true);
    } else {
        cluster.kill(1);
        cluster.nodes[3].holds_syncs = loss == Loss::DeclaredDuringRestart;
        cluster.order(2, losing(&[1], false));
    }
    if loss == Loss::DeclaredDuringRestart {
        // The new epoch reaches the disk, and the process dies before adopting it.
        let node = &mut cluster.nodes[3];
        node.kept = node.keeping.as_deref().expect("it writes the epoch").clone();
        node.holds_syncs = false;
        cluster.kill(3);
        cluster.restart(3);
    }
    cluster.pass_until(|cluster| cluster.nodes[3].kept.done.is_some());
    cluster.holders(&key).contains(&3)
}

/// Of five owners, nodes 0 to 2 have the write. Nodes 0 and 1 are wiped, and node 0 reads the empty node 1. Node 1 is rebuilt from node 2,
/// which is then declared lost.
fn two_rebuilds(planted: Option<Planted>) -> bool {
    let (mut cluster, key) = cluster(5, 1, planted);
    // Leave epoch 0, in which a wiped node does not register its new store.
    cluster.kill(5);
    cluster.order(0, losing(&[5], false));
    put_without(&mut cluster, &key, &[3, 4]);
    cluster.kill(2);
    cluster.wipe(0);
    cluster.wipe(1);
    // Both learn the epoch first, and then retry their walks.
    (0..40).for_each(|_| cluster.pass_ms(1_000));
    cluster.restart(2);
    link(&mut cluster, (0, 2), false);
    cluster.pass_until(|cluster| is_rebuilt(cluster, 1));
    assert_eq!(cluster.holders(&key), [1, 2]);
    // Node 1's vote counts again once an epoch records its new store id.
    cluster.pass_until(|cluster| {
        cluster.epoch(3).stores.get(&node_id(1)) == Some(&cluster.nodes[1].kept.store)
    });
    cluster.kill(2);
    cluster.order(3, losing(&[2], false));
    cluster.pass_until(|cluster| is_rebuilt(cluster, 0));
    cluster.holders(&key).contains(&0)
}

/// Node 1 acknowledges a write, is wiped, and reads node 2 before the write arrives there. Node 0 then acknowledges the write to its
/// client, and crashes before its own copy is synced.
fn crashed_coordinator(planted: Option<Planted>) -> bool {
    let (mut cluster, key) = cluster(3, 0, planted);
    cluster.nodes[0].holds_syncs = true;
    let mut put = cluster.put_request(&key, "value", Replaces::Latest);
    put.options.strict = true;
    let request = cluster.ask(0, Request::Put(put));
    let late = cluster.in_flight.iter().position(|flight| flight.to == 2).unwrap();
    let late = cluster.in_flight.remove(late);
    assert!(matches!(late.message, PeerMessage::Replicate { .. }));
    cluster.settle();
    cluster.wipe(1);
    link(&mut cluster, (0, 1), false);
    cluster.settle();
    cluster.in_flight.push(late);
    cluster.settle();
    put_done(cluster.reply(request).expect("two owners have acknowledged it").clone());
    cluster.kill(0);
    cluster.nodes[0].holds_syncs = false;
    cluster.restart(0);
    assert_eq!(cluster.holders(&key), [2]);
    link(&mut cluster, (0, 1), true);
    cluster.pass_until(|cluster| is_rebuilt(cluster, 1));
    cluster.holders(&key).contains(&1)
}

#[test]
fn a_source_syncs_before_its_first_answer_to_a_rebuild() {
    let (mut cluster, key) = cluster(3, 0, None);
    cluster.put_unsynced(&key, "value");
    cluster.nodes[1].holds_syncs = false;
    cluster.wipe(1);
    cluster.pass_ms(1_000);
    assert!(!cluster.holders(&key).contains(&1) && !is_rebuilt(&cluster, 1));
    cluster.nodes.iter_mut().for_each(|node| node.holds_syncs = false);
    cluster.pass_until(|cluster| is_rebuilt(cluster, 1));
    assert!(cluster.holders(&key).contains(&1));
}
