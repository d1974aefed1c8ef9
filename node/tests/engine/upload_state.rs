//! Upload state lookups: needed fragments are never released, and one node that is down does not block fragment GC.

use std::sync::Arc;

use kvorum_node::engine::planted::Planted;
use kvorum_node::engine::{EngineOptions, Input, UploadQuery, Verdict};
use kvorum_node::epoch::{Epoch, Phase};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::message::{FinishUpload, Request, TaskKind};
use kvorum_protocol::{Actor, Key, Replaces};
use kvorum_ring::{Layout, LayoutInput, Member};

use crate::cluster::{Cluster, Settings, key, node_id};
use crate::uploads::{abort, begin, finish, finish_request};

/// The next query of fragment GC.
fn gc_query(cluster: &Cluster, key: &Key, upload: Actor) -> UploadQuery {
    UploadQuery {
        number: cluster.verdicts.len() as u64,
        key: cluster.record(key),
        upload,
        thoroughly: false,
        needs_majority: false,
        work: Some((TaskKind::Collections, 0)),
    }
}

fn look_up_with(
    cluster: &mut Cluster,
    at: usize,
    key: &Key,
    upload: Actor,
    thoroughly: bool,
) -> Verdict {
    let query = UploadQuery { thoroughly, ..gc_query(cluster, key, upload) };
    let number = query.number;
    cluster.tell(at, Input::LookUpUpload(query));
    cluster.settle();
    cluster.pass_ms(10_000);
    cluster.verdicts[&number].clone()
}

pub(crate) fn look_up(cluster: &mut Cluster, at: usize, key: &Key, upload: Actor) -> Verdict {
    look_up_with(cluster, at, key, upload, false)
}

#[test]
fn one_stale_owner_does_not_let_a_client_take_a_value_for_an_open_upload() {
    let (mut cluster, key) = (Cluster::new(3), key("k"));
    let owners = cluster.owners(&key);
    let ask_last_owner = |cluster: &mut Cluster, upload| {
        let query =
            UploadQuery { needs_majority: true, work: None, ..gc_query(cluster, &key, upload) };
        let number = query.number;
        cluster.tell(owners[2], Input::LookUpUpload(query));
        cluster.settle();
        cluster.verdicts[&number].clone()
    };
    let upload = begin(&mut cluster, owners[0], &key);
    cluster.kill(owners[1]);
    assert_eq!(ask_last_owner(&mut cluster, upload), Verdict::Open);
    // The two others might have acknowledged the value.
    cluster.kill(owners[0]);
    assert_eq!(ask_last_owner(&mut cluster, upload), Verdict::Unsure);
}

#[test]
fn a_value_is_replaced_once_a_majority_of_its_owners_hold_that_durably() {
    let (mut cluster, key) = (Cluster::new(6), key("k"));
    let (owners, at) = (cluster.owners(&key), cluster.non_owner(&key));
    let upload = begin(&mut cluster, owners[0], &key);
    assert_eq!(look_up(&mut cluster, at, &key, upload), Verdict::Open);
    finish(&mut cluster, owners[0], &key, upload);
    let value = look_up_with(&mut cluster, at, &key, upload, true);
    assert!(matches!(value, Verdict::Value { is_agreed: true, .. }), "{value:?}");

    cluster.cuts.extend([(owners[0], owners[1]), (owners[0], owners[2])]);
    let mut put = cluster.put_request(&key, "small", Replaces::Latest);
    put.options.w = Some(1);
    cluster.call(owners[0], Request::Put(put));
    cluster.cuts.clear();
    assert_eq!(look_up(&mut cluster, at, &key, upload), Verdict::Unsure, "one word is not enough");
    cluster.get(owners[1], &key);
    cluster.settle();
    for down in [owners[0], owners[1], at] {
        cluster.kill(down);
        let asker = (0..6).find(|node| *node != down).unwrap();
        assert_eq!(look_up(&mut cluster, asker, &key, upload), Verdict::Replaced);
        cluster.restart(down);
    }
    cluster.kill(owners[0]);
    cluster.kill(owners[1]);
    assert_eq!(look_up(&mut cluster, at, &key, upload), Verdict::Unsure);
}

#[test]
fn an_expired_value_is_needed_no_more_also_while_an_owner_is_down() {
    let (mut cluster, key) = (Cluster::new(3), key("k"));
    let upload = begin(&mut cluster, 0, &key);
    let finish = finish_request(&mut cluster, &key, upload, Replaces::Latest);
    cluster.call(0, Request::FinishUpload(FinishUpload { ttl_ms: Some(5_000), ..finish }));
    cluster.kill(2);
    assert!(matches!(look_up(&mut cluster, 1, &key, upload), Verdict::Value { .. }));
    assert_eq!(look_up(&mut cluster, 1, &key, upload), Verdict::Ending);
}

#[test]
fn an_owner_that_has_not_synced_a_write_does_not_count() {
    let (mut cluster, key) = (Cluster::new(6), key("k"));
    let (owners, at) = (cluster.owners(&key), cluster.non_owner(&key));
    let upload = begin(&mut cluster, owners[0], &key);
    finish(&mut cluster, owners[0], &key, upload);
    let (_, _, held) = cluster.put_unsynced(&key, "small");
    assert_eq!(look_up(&mut cluster, at, &key, upload), Verdict::Ending);
    held.into_iter().for_each(|owner| cluster.nodes[owner].holds_syncs = false);
    cluster.sync_all();
    cluster.settle();
    assert_eq!(look_up(&mut cluster, at, &key, upload), Verdict::Replaced);
}

#[test]
fn an_upload_is_unknown_only_when_everybody_says_so() {
    let (mut cluster, key) = (Cluster::new(6), key("k"));
    let (owners, fallbacks) = (cluster.owners(&key), cluster.fallbacks(&key));
    let unknown = Actor(9);
    assert_eq!(look_up(&mut cluster, fallbacks[0], &key, unknown), Verdict::Unknown);
    owners.iter().for_each(|owner| cluster.kill(*owner));
    let upload = begin(&mut cluster, fallbacks[0], &key);
    cluster.kill(fallbacks[0]);
    owners.iter().for_each(|owner| cluster.restart(*owner));
    assert_eq!(
        look_up(&mut cluster, owners[0], &key, unknown),
        Verdict::Unsure,
        "a fallback is away"
    );
    cluster.restart(fallbacks[0]);
    assert_ne!(look_up(&mut cluster, owners[0], &key, upload), Verdict::Unknown);
    assert_eq!(look_up(&mut cluster, owners[0], &key, unknown), Verdict::Unknown);
}

#[test]
fn an_aborted_upload_may_still_end_somewhere() {
    let (mut cluster, key) = (Cluster::new(6), key("k"));
    let owners = cluster.owners(&key);
    let upload = begin(&mut cluster, owners[0], &key);
    abort(&mut cluster, owners[1], &key, upload);
    assert_eq!(look_up(&mut cluster, owners[2], &key, upload), Verdict::Ending);
}

#[test]
fn an_owner_that_has_lost_its_disk_knows_nothing() {
    let (mut cluster, key) = (Cluster::new(3), key("k"));
    let owners = cluster.owners(&key);
    assert_eq!(look_up(&mut cluster, owners[0], &key, Actor(9)), Verdict::Unknown);
    cluster.kill(owners[1]);
    cluster.nodes[owners[1]].disk.wipe();
    cluster.reboot(owners[1]);
    cluster.tell(owners[0], Input::PeerUp { node: cluster.nodes[owners[1]].id });
    assert_eq!(look_up(&mut cluster, owners[0], &key, Actor(9)), Verdict::Unsure);
}

/// Announces `epoch`, with the next number, to every running node as chosen.
fn choose(cluster: &mut Cluster, epoch: Epoch) {
    let epoch = Arc::new(Epoch { number: epoch.number + 1, ..epoch });
    let up: Vec<usize> = (0..cluster.nodes.len()).filter(|node| cluster.nodes[*node].up).collect();
    for (node, from) in up.iter().zip(up.iter().cycle().skip(1)) {
        let message = PeerMessage::Epoch { epoch: Arc::clone(&epoch), catalog: None };
        let frame = PeerFrame::new(0, epoch.number, message);
        cluster.tell(*node, Input::Peer { from: node_id(*from), frame });
    }
    cluster.sync_all();
}

/// Seven nodes with a large value that is being copied to three new owners. The copy phase cannot end, because one node is down.
fn copying(planted: Option<Planted>, key: &Key) -> (Cluster, Actor, Vec<usize>) {
    let settings = Settings::default();
    let engine = EngineOptions { planted, ..settings.engine };
    let mut cluster = Cluster::with(7, Settings { engine, ..settings });
    let old = cluster.owners(key);
    let upload = begin(&mut cluster, old[0], key);
    finish(&mut cluster, old[0], key, upload);
    let new = cluster.fallbacks(key);
    cluster.kill((0..7).find(|node| !old.contains(node) && !new.contains(node)).unwrap());
    let epoch = Epoch::clone(&cluster.view.epoch);
    let input = LayoutInput {
        lineage: 1,
        version: 2,
        partitions: epoch.layout.partitions(),
        classes: epoch.layout.classes().collect(),
        members: new.iter().map(|node| Member::new(node_id(*node))).collect(),
    };
    let target = Arc::new(Layout::plan(input, Some(&epoch.layout)).unwrap());
    choose(&mut cluster, Epoch { since: 1, phase: Phase::Copying { target }, ..epoch });
    (0..10).for_each(|_| cluster.pass_ms(1_000));
    assert!(cluster.nodes[new[0]].engine.epoch().target().is_some());
    (cluster, upload, new)
}

/// The verdicts on a replaced value, before and after the replacement is durable on a majority of the new owners.
pub(crate) fn replaced_while_copying(planted: Option<Planted>) -> [Verdict; 2] {
    let key = key("k");
    let (mut cluster, upload, new) = copying(planted, &key);
    let at = cluster.owners(&key)[0];
    new[1..].iter().for_each(|node| cluster.nodes[*node].holds_syncs = true);
    let put = cluster.put_request(&key, "small", Replaces::Latest);
    cluster.ask(at, Request::Put(put));
    cluster.settle();
    let before = look_up(&mut cluster, at, &key, upload);
    cluster.nodes[new[1]].holds_syncs = false;
    cluster.settle();
    [before, look_up(&mut cluster, at, &key, upload)]
}

#[test]
fn while_two_layouts_serve_it_takes_a_majority_of_the_owners_by_each() {
    assert_eq!(replaced_while_copying(None), [Verdict::Ending, Verdict::Replaced]);
}

/// The verdicts of thorough lookups during the handover after a cancelled change: for an unknown upload, and for a live value.
pub(crate) fn unknown_while_handing_over(planted: Option<Planted>) -> [Verdict; 2] {
    let key = key("k");
    let (mut cluster, upload, new) = copying(planted, &key);
    let epoch = Epoch::clone(cluster.nodes[new[0]].engine.epoch());
    let former = Arc::clone(epoch.target().unwrap());
    choose(&mut cluster, Epoch { since: 2, phase: Phase::HandingOver { former }, ..epoch });
    [Actor(9), upload].map(|upload| look_up_with(&mut cluster, new[0], &key, upload, true))
}

#[test]
fn nothing_rests_on_what_everybody_says_while_the_layout_changes() {
    let [unknown, value] = unknown_while_handing_over(None);
    assert_eq!(unknown, Verdict::Unsure);
    assert!(matches!(value, Verdict::Value { is_agreed: false, .. }), "{value:?}");
}

#[test]
fn a_later_epoch_voids_the_replies_that_have_come() {
    let (mut cluster, key) = (Cluster::new(6), key("k"));
    let query = gc_query(&cluster, &key, Actor(9));
    cluster.tell(0, Input::LookUpUpload(query));
    (0..4).for_each(|_| cluster.deliver(0));
    let epoch = Epoch::clone(&cluster.view.epoch);
    choose(&mut cluster, epoch);
    cluster.settle();
    assert_eq!(cluster.verdicts[&0], Verdict::Postponed);
}

#[test]
fn owners_that_are_gone_are_not_waited_for() {
    for (n, gone) in [(3, 1), (3, 2), (5, 2)] {
        let mut cluster = Cluster::with(7, Settings { owners: n, ..Settings::default() });
        let key = key("k");
        let owners = cluster.owners(&key);
        let (at, other) = (owners[gone], cluster.non_owner(&key));
        let upload = begin(&mut cluster, at, &key);
        finish(&mut cluster, at, &key, upload);
        cluster.put(at, &key, "small", Replaces::Latest);
        owners[..gone].iter().for_each(|owner| cluster.kill(*owner));
        assert_eq!(look_up(&mut cluster, other, &key, Actor(9)), Verdict::Unsure);
        let gone = owners[..gone].iter().copied().map(node_id).collect();
        let epoch = Epoch { gone, ..Epoch::clone(&cluster.view.epoch) };
        choose(&mut cluster, epoch);
        assert_eq!(look_up(&mut cluster, other, &key, Actor(9)), Verdict::Unknown);
        assert_eq!(look_up(&mut cluster, other, &key, upload), Verdict::Replaced);
        cluster.kill(at);
        assert_ne!(look_up(&mut cluster, other, &key, upload), Verdict::Replaced, "{n}");
    }
}

#[test]
fn a_move_that_is_paused_is_told_so_after_a_while() {
    let (mut cluster, key) = (Cluster::new(3), key("k"));
    cluster.tell(0, Input::TaskPaused { kind: TaskKind::Moves, paused: true });
    let query =
        UploadQuery { work: Some((TaskKind::Moves, 0)), ..gc_query(&cluster, &key, Actor(9)) };
    cluster.tell(0, Input::LookUpUpload(query));
    cluster.pass_ms(1_000);
    assert!(cluster.verdicts.is_empty());
    cluster.pass_ms(5_000);
    assert_eq!(cluster.verdicts[&0], Verdict::Postponed);
}
