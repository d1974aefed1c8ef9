//! A first copy is streamed in log order, and equal partitions cost no page.

use kvorum_antientropy::Answer;
use kvorum_node::engine::Input;
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::message::TaskKind;
use kvorum_protocol::{Key, Replaces};

use crate::cluster::{Cluster, Flight, Settings, key};

const KEYS: usize = 1_000;
const PARTITIONS: usize = 512;

/// Three owners of all keys, and an empty fourth node.
fn filled() -> (Cluster, Vec<Key>) {
    let mut settings = Settings { doors: 1, partitions: PARTITIONS as u32, ..Settings::default() };
    settings.engine.stream_after_records = 16;
    // Compaction would move records past the end of a stream.
    settings.store.compact_segments = 1_000;
    settings.store.unindexed_records = 2 * KEYS;
    let mut cluster = Cluster::with(4, settings);
    let keys: Vec<Key> = (0..KEYS).map(|number| key(&format!("key{number}"))).collect();
    for key in &keys {
        cluster.put(1, key, "value", Replaces::Latest);
    }
    (cluster, keys)
}

/// What the nodes have sent.
#[derive(Default, Debug)]
struct Traffic {
    in_key_order: usize,
    /// Records in log order, by source.
    in_log_order: [usize; 4],
    pages: usize,
    offers: usize,
}

/// Runs the cluster until it is stable. `before` is called before each delivery of the first message in flight.
fn finish(cluster: &mut Cluster, mut before: impl FnMut(&mut Cluster, &Traffic)) -> Traffic {
    let mut traffic = Traffic::default();
    for _ in 0..100_000 {
        cluster.sync_all();
        before(cluster, &traffic);
        let Some(Flight { from, message, .. }) = cluster.in_flight.first() else {
            if cluster.rests() {
                return traffic;
            }
            cluster.wait_ms(50);
            continue;
        };
        traffic.offers += usize::from(matches!(message, PeerMessage::Offer { .. }));
        if let PeerMessage::Answered { answer, .. } = message {
            match &**answer {
                Answer::Log { records, .. } => traffic.in_log_order[*from] += records.len(),
                Answer::Records { records, .. } => {
                    traffic.pages += 1;
                    traffic.in_key_order += records.len();
                }
                _ => {}
            }
        }
        cluster.deliver(0);
    }
    panic!("the cluster did not become stable: {traffic:?}");
}

fn wipe(cluster: &mut Cluster) {
    cluster.kill(0);
    cluster.nodes[0].disk.wipe();
    cluster.restart(0);
}

fn assert_held_by(cluster: &mut Cluster, keys: &[Key], nodes: [usize; 3]) {
    keys.iter().for_each(|key| assert_eq!(cluster.holders(key), nodes, "{key:?}"));
}

fn pause(cluster: &mut Cluster, node: usize, paused: bool) {
    cluster.tell(node, Input::TaskPaused { kind: TaskKind::Moves, paused });
}

/// Commits the replacement of node 0 by node 3, without copying yet.
fn replace(cluster: &mut Cluster) {
    pause(cluster, 3, true);
    cluster.move_to(1, &[1, 2, 3]);
    pause(cluster, 3, false);
}

#[test]
fn a_replacement_streams_from_all_sources_and_hands_over_by_fingerprints() {
    let (mut cluster, keys) = filled();
    replace(&mut cluster);
    let traffic = finish(&mut cluster, |_, _| {});
    assert_held_by(&mut cluster, &keys, [1, 2, 3]);
    assert!(
        traffic.in_log_order[..3].iter().all(|it| (KEYS / 4..KEYS / 2).contains(it)),
        "{traffic:?}"
    );
    assert!(traffic.in_key_order < KEYS / 4, "{traffic:?}");
    // Without fingerprints, each partition would take three of each.
    assert!(traffic.pages < PARTITIONS && traffic.offers < PARTITIONS / 2, "{traffic:?}");
}

#[test]
fn a_stream_resumes_after_its_source_restarts_and_progress_never_falls() {
    let (mut cluster, keys) = filled();
    wipe(&mut cluster);
    let (mut has_restarted, mut left) = (false, Vec::new());
    let traffic = finish(&mut cluster, |cluster, traffic| {
        if traffic.in_log_order[1] > KEYS / 4 && !std::mem::replace(&mut has_restarted, true) {
            cluster.kill(1);
            cluster.restart(1);
        }
        left.extend(has_restarted.then(|| cluster.nodes[0].engine.stats().rebuild_left));
    });
    assert_held_by(&mut cluster, &keys, [0, 1, 2]);
    assert!((KEYS / 3..KEYS * 2 / 3).contains(&traffic.in_log_order[1]), "{traffic:?}");
    assert!(left[0] < 2 * PARTITIONS * 9 / 10 && left.iter().rev().is_sorted(), "{left:?}");
}

#[test]
fn a_source_of_an_older_release_is_not_asked_for_its_log() {
    let (mut cluster, keys) = filled();
    wipe(&mut cluster);
    let traffic = finish(&mut cluster, |cluster, _| {
        if let Some(Flight { from: 1, message: PeerMessage::Answered { answer, .. }, .. }) =
            cluster.in_flight.first_mut()
            && let Answer::Records { fingerprints, .. } = &mut **answer
        {
            *fingerprints = None;
        }
    });
    assert_held_by(&mut cluster, &keys, [0, 1, 2]);
    assert!(traffic.in_log_order[1] == 0 && traffic.in_log_order[2] > 0, "{traffic:?}");
}

#[test]
fn a_node_that_lacks_few_records_streams_none() {
    let (mut cluster, keys) = filled();
    for key in keys.iter().step_by(20) {
        let record = cluster.record(key);
        cluster.nodes[0].disk.forget(&record);
    }
    let token = kvorum_store::Token(0);
    cluster.nodes[0]
        .disk
        .submit(cluster.now, kvorum_store::StoreRequest::BeginRebuilding { token });
    let traffic = finish(&mut cluster, |_, _| {});
    assert_held_by(&mut cluster, &keys, [0, 1, 2]);
    assert!(traffic.in_log_order == [0; 4] && traffic.in_key_order >= KEYS / 20, "{traffic:?}");
}

#[test]
fn a_streamed_copy_that_is_corrupt_is_sent_again_before_the_former_owner_removes_its_own() {
    let (mut cluster, keys) = filled();
    replace(&mut cluster);
    let mut is_corrupt = false;
    finish(&mut cluster, |cluster, _| {
        if cluster.epoch(0).former().is_some() && !std::mem::replace(&mut is_corrupt, true) {
            // The offers stay in flight until a checkpoint has covered the record.
            (0..10).for_each(|_| cluster.wait_ms(500));
            let record = cluster.record(&keys[500]);
            cluster.nodes[3].disk.rot(&record);
        }
    });
    assert_eq!(cluster.nodes[3].disk.stats().records_damaged, 1, "the handover found it");
    assert_held_by(&mut cluster, &keys, [1, 2, 3]);
}
