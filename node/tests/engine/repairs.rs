//! Manual repair: afterwards all owners durably hold the same record, or the reply says which do not and why.

use kvorum_antientropy::{Answer, Question, Refusal};
use kvorum_node::engine::Input;
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::message::{
    BatchPut, ChangeStep, OwnerCause, PutItem, PutOutcome, Repair, RepairDone, RepairHolding,
    RepairTarget, Request, RequestError, RequestOptions, Response, TaskKind,
};
use kvorum_protocol::{Key, Replaces, VersionSet};
use kvorum_ring::{ClassId, KeyHash, PartitionId};
use kvorum_store::StoreRefusal;

use crate::cluster::{Cluster, bucket, error, key, node_id};

const CLASS: ClassId = ClassId(0);

fn repair(cluster: &mut Cluster, target: RepairTarget) -> Request {
    let options = RequestOptions::new(cluster.new_operation());
    Request::Repair(Repair { target, options })
}

fn done(response: Response) -> RepairDone {
    match response {
        Response::Repair(done) => done,
        other => panic!("not a repair: {other:?}"),
    }
}

fn repair_key(cluster: &mut Cluster, node: usize, key: &Key) -> RepairDone {
    let target = RepairTarget::Key { bucket: bucket(), key: key.clone() };
    let request = repair(cluster, target);
    done(cluster.call(node, request))
}

fn step(cluster: &mut Cluster, partition: PartitionId, from: KeyHash) -> Request {
    repair(cluster, RepairTarget::Partition { class: CLASS, partition, from })
}

/// All steps of a partition's repair, led by one node.
fn repair_partition(cluster: &mut Cluster, node: usize, partition: PartitionId) -> Vec<RepairDone> {
    let (mut steps, mut from) = (Vec::new(), Some(KeyHash(0)));
    while let Some(hash) = from {
        let request = step(cluster, partition, hash);
        let told = done(cluster.call(node, request));
        assert!(told.next.is_none_or(|next| next > hash), "it comes further");
        from = told.next;
        steps.push(told);
    }
    steps
}

/// Keys of one partition.
fn keys_of(cluster: &Cluster, partition: PartitionId, count: usize) -> Vec<Key> {
    let names = (0..).map(|number| key(&format!("key{number}")));
    names.filter(|key| cluster.record(key).partition == partition).take(count).collect()
}

fn live(set: &Option<VersionSet>) -> u128 {
    set.as_ref().map_or(0, |set| set.live_digest().0)
}

fn are_equal(cluster: &mut Cluster, keys: &[Key]) -> bool {
    keys.iter().all(|key| {
        let held = cluster.holdings(key);
        held.iter().all(|set| live(set) == live(&held[0]))
    })
}

/// Applies `change` while a node is down.
fn miss(cluster: &mut Cluster, node: usize, change: impl FnOnce(&mut Cluster)) {
    cluster.kill(node);
    change(cluster);
    cluster.restart(node);
}

#[test]
fn a_repaired_key_is_the_same_everywhere_and_survives_a_crash_of_everybody() {
    let mut cluster = Cluster::new(3);
    let key = key("key");
    cluster.cuts = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
    for node in [0, 1] {
        let put = cluster.put_request(&key, &format!("of {node}"), Replaces::Latest);
        cluster.ask(node, Request::Put(put));
        cluster.settle();
    }
    cluster.cuts.clear();
    let told = repair_key(&mut cluster, 2, &key);
    assert!(told.all_agree(), "{told:?}");
    assert_eq!((told.compared, told.differing, told.left, told.next), (1, 1, 0, None));
    for owner in &told.owners {
        let Some(RepairHolding::Record { values, .. }) = owner.before else {
            panic!("it held one of the two: {owner:?}");
        };
        assert_eq!((values, owner.given), (1, 1));
    }
    let Some(RepairHolding::Record { values: 2, digest, .. }) = told.after else {
        panic!("both of them: {told:?}");
    };
    for node in 0..3 {
        cluster.kill(node);
        cluster.restart(node);
    }
    let held = cluster.holdings(&key);
    assert!(held.iter().all(|set| set == &held[0] && live(set) != 0));
    let again = repair_key(&mut cluster, 0, &key);
    assert!(again.all_agree());
    assert_eq!(
        (again.differing, again.owners.iter().map(|owner| owner.given).sum::<u64>()),
        (0, 0)
    );
    let same = again.owners.iter().all(|owner| {
        matches!(owner.before, Some(RepairHolding::Record { digest: held, .. }) if held == digest)
    });
    assert!(same, "equal records are told by equal digests");
}

#[test]
fn a_repair_waits_until_every_owner_has_the_merge_durably() {
    let mut cluster = Cluster::new(3);
    let key = key("key");
    cluster.put(0, &key, "v", Replaces::Latest);
    let owners = cluster.owners(&key);
    let last = owners[2];
    miss(&mut cluster, last, |cluster| {
        cluster.put(owners[0], &key, "newer", Replaces::Latest);
    });
    cluster.nodes[last].holds_syncs = true;
    let target = RepairTarget::Key { bucket: bucket(), key: key.clone() };
    let request = repair(&mut cluster, target);
    let request = cluster.ask(owners[0], request);
    cluster.settle();
    assert!(cluster.reply(request).is_none(), "the last one has not synced");
    cluster.nodes[last].holds_syncs = false;
    cluster.settle();
    assert!(done(cluster.reply(request).cloned().unwrap()).all_agree());
}

#[test]
fn an_owner_that_is_down_is_named_and_the_others_are_repaired() {
    let mut cluster = Cluster::new(4);
    let key = key("key");
    let owners = cluster.owners(&key);
    cluster.put(owners[0], &key, "v", Replaces::Latest);
    let fallback = cluster.fallbacks(&key)[0];
    cluster.kill(fallback);
    miss(&mut cluster, owners[1], |cluster| {
        cluster.put(owners[0], &key, "newer", Replaces::Latest);
    });
    cluster.kill(owners[2]);
    let told = repair_key(&mut cluster, owners[0], &key);
    assert!(!told.all_agree());
    assert_eq!((told.differing, told.left), (1, 1));
    let causes: Vec<Option<OwnerCause>> = told.owners.iter().map(|owner| owner.cause).collect();
    assert_eq!(causes, [None, None, Some(OwnerCause::Unreachable)]);
    assert_eq!(told.owners[2].before, None, "it said nothing");
    let held = cluster.holdings(&key);
    assert_eq!(held[0], held[1]);
}

#[test]
fn any_node_takes_a_keys_repair_and_what_fallbacks_hold_counts() {
    let mut cluster = Cluster::new(5);
    let key = key("key");
    let owners = cluster.owners(&key);
    for node in 0..5 {
        cluster.tell(node, Input::TaskPaused { kind: TaskKind::Hints, paused: true });
    }
    owners.iter().for_each(|owner| cluster.kill(*owner));
    let fallback = cluster.fallbacks(&key)[0];
    cluster.put(fallback, &key, "v", Replaces::Latest);
    for owner in &owners {
        cluster.restart(*owner);
    }
    assert!(cluster.holdings(&key).iter().all(Option::is_none), "only fallbacks hold it");
    let non_owner = cluster.non_owner(&key);
    let told = repair_key(&mut cluster, non_owner, &key);
    assert!(told.all_agree(), "{told:?}");
    assert!(told.owners.iter().all(|owner| owner.before == Some(RepairHolding::Nothing)));
    assert!(cluster.holdings(&key).iter().all(|set| live(set) != 0));
}

#[test]
fn a_delete_is_given_to_who_has_a_record_and_to_nobody_else() {
    let mut cluster = Cluster::new(3);
    let (known, unknown) = (key("known"), key("unknown"));
    cluster.put(0, &known, "v", Replaces::Latest);
    miss(&mut cluster, 2, |cluster| {
        cluster.put(0, &unknown, "v", Replaces::Latest);
        cluster.delete(0, &unknown, Replaces::Latest);
        cluster.delete(0, &known, Replaces::Latest);
    });
    let told = repair_key(&mut cluster, 0, &unknown);
    assert!(told.all_agree() && told.differing == 0, "{told:?}");
    assert!(cluster.holdings(&unknown).iter().any(Option::is_none), "it is not sent a tombstone");
    let told = repair_key(&mut cluster, 0, &known);
    assert!(told.all_agree() && told.differing == 1, "{told:?}");
    assert!(matches!(told.after, Some(RepairHolding::Record { values: 0, .. })));
    assert!(cluster.holdings(&known).iter().all(|set| live(set) == 0));
}

#[test]
fn a_partition_is_repaired_with_any_leader_and_any_stale_replica() {
    for leader in 0..3 {
        let mut cluster = Cluster::new(3);
        let partition = PartitionId(3);
        let keys = keys_of(&cluster, partition, 40);
        for key in &keys[..30] {
            cluster.put(0, key, "before", Replaces::Latest);
        }
        for (dead, part) in [(0, 0..10), (1, 10..20), (2, 20..40)] {
            miss(&mut cluster, dead, |cluster| {
                for (number, key) in keys[part].iter().enumerate() {
                    let coordinator = (dead + 1) % 3;
                    match number % 4 {
                        0 if live(&cluster.holdings(key)[0]) != 0 => {
                            cluster.delete(coordinator, key, Replaces::Latest);
                        }
                        _ => drop(cluster.put(coordinator, key, "meanwhile", Replaces::Latest)),
                    }
                }
            });
        }
        assert!(!are_equal(&mut cluster, &keys));
        let steps = repair_partition(&mut cluster, leader, partition);
        assert!(steps.iter().all(RepairDone::all_agree), "{steps:?}");
        assert!(are_equal(&mut cluster, &keys), "led by {leader}");
        let differing: u64 = steps.iter().map(|step| step.differing).sum();
        assert_eq!(differing, 40, "each key was missed by somebody");
        let given = |node: usize| -> u64 {
            let owners = steps.iter().flat_map(|step| &step.owners);
            owners.filter(|owner| owner.node == node_id(node)).map(|owner| owner.given).sum()
        };
        assert_eq!([given(0), given(1), given(2)], [10, 10, 20], "and given to nobody else");

        let steps = repair_partition(&mut cluster, leader, partition);
        assert!(steps.iter().all(|step| step.all_agree() && step.differing == 0));
        let elsewhere = repair_partition(&mut cluster, leader, PartitionId(4));
        assert_eq!(elsewhere.iter().map(|step| step.compared).sum::<u64>(), 0);
    }
}

#[test]
fn a_leader_that_lost_everything_learns_of_it_in_steps() {
    let mut cluster = Cluster::new(3);
    let partition = PartitionId(0);
    let keys = keys_of(&cluster, partition, 530);
    miss(&mut cluster, 0, |cluster| {
        let mut left = keys.clone();
        for _ in 0..100 {
            if left.is_empty() {
                break;
            }
            let some: Vec<Key> = left.drain(..left.len().min(50)).collect();
            let items = some.iter().map(|key| PutItem {
                key: key.clone(),
                value: bytes::Bytes::from_static(b"v"),
                replaces: Replaces::Latest,
                operation: cluster.new_operation(),
                expires_at_ms: None,
                ttl_ms: None,
            });
            let items = items.collect();
            let options = RequestOptions::new(cluster.new_operation());
            let put = BatchPut::new(bucket(), items, options);
            let Response::BatchPut(done) = cluster.call(1, Request::BatchPut(put)) else {
                panic!("a batch is answered by a batch");
            };
            // A small store refuses writes while its index catches up, so failed items are retried.
            let failed = some.into_iter().zip(done.outcomes);
            let failed = failed.filter(|(_, outcome)| matches!(outcome, PutOutcome::Failed { .. }));
            left.extend(failed.map(|(key, _)| key));
            cluster.pass_ms(20);
        }
        assert_eq!(left, [], "all were taken at last");
    });
    let steps = repair_partition(&mut cluster, 0, partition);
    assert!(steps.len() > 1, "an answer names so many keys that were not listed");
    assert!(steps.iter().all(RepairDone::all_agree));
    assert_eq!(steps.iter().map(|step| step.compared).sum::<u64>(), 530, "each once");
    assert_eq!(steps.iter().map(|step| step.owners.len()).max(), Some(3));
    assert!(are_equal(&mut cluster, &keys));
}

#[test]
fn what_an_owner_does_not_take_is_told_and_the_rest_is_repaired() {
    let mut cluster = Cluster::new(3);
    let partition = PartitionId(3);
    let keys = keys_of(&cluster, partition, 20);
    miss(&mut cluster, 2, |cluster| {
        keys.iter().for_each(|key| drop(cluster.put(0, key, "v", Replaces::Latest)));
    });
    cluster.nodes[2].disk.refuses_merges = Some(StoreRefusal::DiskFull);
    let steps = repair_partition(&mut cluster, 0, partition);
    assert_eq!(steps.iter().map(|step| step.left).sum::<u64>(), 20);
    let causes: Vec<_> = steps[0].owners.iter().map(|owner| owner.cause).collect();
    assert_eq!(causes.iter().flatten().collect::<Vec<_>>(), [&OwnerCause::DiskFull]);
    cluster.nodes[2].disk.refuses_merges = None;
    assert!(repair_partition(&mut cluster, 0, partition).iter().all(RepairDone::all_agree));
    assert!(are_equal(&mut cluster, &keys));
}

#[test]
fn only_an_owner_leads_the_repair_of_a_partition() {
    let mut cluster = Cluster::new(5);
    let key = key("key");
    let (non_owner, partition) = (cluster.non_owner(&key), cluster.record(&key).partition);
    let request = step(&mut cluster, partition, KeyHash(0));
    assert_eq!(error(cluster.call(non_owner, request)), RequestError::WrongLayout);
    let request = step(&mut cluster, PartitionId(8), KeyHash(0));
    let refused = error(cluster.call(non_owner, request));
    assert!(matches!(refused, RequestError::InvalidArgument { .. }), "{refused:?}");
}

#[test]
fn an_owner_that_is_busy_with_the_partition_is_asked_again() {
    let mut cluster = Cluster::new(3);
    let partition = PartitionId(3);
    let keys = keys_of(&cluster, partition, 5);
    miss(&mut cluster, 1, |cluster| {
        keys.iter().for_each(|key| drop(cluster.put(0, key, "v", Replaces::Latest)));
    });
    let mut request = step(&mut cluster, partition, KeyHash(0));
    request.options_mut().unwrap().deadline_ms = 30_000;
    let request = cluster.ask(0, request);
    for flight in std::mem::take(&mut cluster.in_flight) {
        let PeerMessage::Ask { number, .. } = flight.message else { continue };
        let answer = Box::new(Answer::Refused { reason: Refusal::Busy });
        let frame =
            PeerFrame::new(flight.token, 0, PeerMessage::Answered { number, answer, credit: 1 });
        cluster.tell(0, Input::Peer { from: node_id(flight.to), frame });
    }
    cluster.settle();
    assert!(cluster.reply(request).is_none(), "it waits");
    for _ in 0..40 {
        cluster.pass_ms(250);
    }
    let told = done(cluster.reply(request).cloned().expect("it has asked again"));
    assert!(told.all_agree() && told.differing == 5, "{told:?}");
    assert!(are_equal(&mut cluster, &keys));
}

#[test]
fn neither_an_exchange_nor_an_earlier_repair_holds_a_repair_up() {
    let mut cluster = Cluster::new(3);
    let partition = PartitionId(3);
    let (scope, leaves) = (scope_of(&mut cluster, partition), bytes::Bytes::from(vec![0; 256]));
    let question = Box::new(Question::Leaves { class: CLASS, partition, scope, leaves });
    let message = PeerMessage::Ask { number: 1, question };
    cluster.tell(1, Input::Peer { from: node_id(2), frame: PeerFrame::new(1, 0, message) });
    for node in 0..3 {
        let request = step(&mut cluster, partition, KeyHash(0));
        let request = cluster.ask(node, request);
        cluster.settle();
        let told = done(cluster.reply(request).cloned().expect("it does not wait"));
        assert!(told.all_agree(), "{told:?}");
    }
}

/// The anti-entropy scope, captured from the first message of a partition repair.
fn scope_of(cluster: &mut Cluster, partition: PartitionId) -> u64 {
    let request = step(cluster, partition, KeyHash(0));
    cluster.ask(0, request);
    let asked = cluster.in_flight.iter().find_map(|flight| match &flight.message {
        PeerMessage::Ask { question, .. } => match **question {
            Question::Contents { scope, .. } => Some(scope),
            _ => None,
        },
        _ => None,
    });
    // Drop the messages, so that the partition is not claimed on any node.
    cluster.in_flight.clear();
    asked.expect("it asks what the others hold")
}

#[test]
fn a_silent_owner_holds_a_repair_up_no_longer_than_its_deadline() {
    let mut cluster = Cluster::new(3);
    let partition = PartitionId(3);
    let keys = keys_of(&cluster, partition, 5);
    miss(&mut cluster, 1, |cluster| {
        keys.iter().for_each(|key| drop(cluster.put(0, key, "v", Replaces::Latest)));
    });
    cluster.cuts = vec![(2, 0)];
    let of_partition = step(&mut cluster, partition, KeyHash(0));
    let of_key = repair(&mut cluster, RepairTarget::Key { bucket: bucket(), key: keys[0].clone() });
    let asked = [cluster.ask(0, of_partition), cluster.ask(0, of_key)];
    cluster.settle();
    for _ in 0..40 {
        cluster.pass_ms(250);
    }
    for request in asked {
        let told = done(cluster.reply(request).cloned().expect("within ten seconds"));
        let silent = told.owners.iter().find(|owner| owner.node == node_id(2)).unwrap();
        assert_eq!(silent.cause, Some(OwnerCause::TimedOut));
    }
    let held = cluster.holdings(&keys[0]);
    assert!(held.iter().all(|set| live(set) == live(&held[0])), "the others are equal");
}

#[test]
fn a_step_for_which_there_is_no_time_says_where_it_stopped() {
    let mut cluster = Cluster::new(3);
    let partition = PartitionId(3);
    let keys = keys_of(&cluster, partition, 100);
    miss(&mut cluster, 1, |cluster| {
        keys.iter().for_each(|key| drop(cluster.put(0, key, "v", Replaces::Latest)));
    });
    cluster.nodes[1].holds_syncs = true;
    let request = step(&mut cluster, partition, KeyHash(0));
    let request = cluster.ask(0, request);
    cluster.settle();
    for _ in 0..40 {
        cluster.pass_ms(250);
    }
    let told = done(cluster.reply(request).cloned().expect("within ten seconds"));
    assert!((1..100).contains(&told.differing) && told.left == told.differing, "{told:?}");
    let next = told.next.expect("most are left");
    let hashes = || keys.iter().map(|key| KeyHash::of(bucket().as_bytes(), key.as_bytes()));
    assert_eq!(hashes().filter(|hash| *hash < next).count() as u64, told.differing);
    assert_eq!(told.compared, told.differing, "the next step counts the other keys");
    cluster.nodes[1].holds_syncs = false;
    cluster.settle();
    let steps = repair_partition(&mut cluster, 0, partition);
    assert!(steps.iter().all(RepairDone::all_agree));
    assert!(are_equal(&mut cluster, &keys));
}

#[test]
fn a_repair_of_a_key_starts_over_in_a_new_epoch() {
    let mut cluster = Cluster::new(3);
    let key = key("key");
    miss(&mut cluster, 2, |cluster| drop(cluster.put(0, &key, "missed", Replaces::Latest)));
    let request = repair(&mut cluster, RepairTarget::Key { bucket: bucket(), key: key.clone() });
    let request_id = cluster.ask(0, request);
    // Its questions arrive too late.
    cluster.in_flight.clear();
    cluster.order(0, ChangeStep::AllowConsensus);
    cluster.pass_until(|cluster| cluster.reply(request_id).is_some());
    let told = done(cluster.reply(request_id).unwrap().clone());
    assert!(told.all_agree(), "{told:?}");
    assert!(are_equal(&mut cluster, &[key]));
}
