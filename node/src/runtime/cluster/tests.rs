//! Tests that metadata yields the right views and replies, and is durable before a reply.

use kvorum_gossip::facts::{NodeAddresses, decode_file};
use kvorum_gossip::{FactKey, FactSet, Facts, FactsMessage, MemberFact};
use kvorum_protocol::message::{
    ArgumentKind, Bucket, BucketRequest, BucketSet, Diag, Features, Nothing, TopologyDone,
};
use kvorum_protocol::{BucketName, BucketSettings, ContextKeys, Request, RequestError, Response};
use kvorum_ring::{Layout, NodeId, PartitionCount, Weight, Zone};
use kvorum_store::TargetHints;

use crate::config::{
    ClusterConfig, Config, ListenConfig, LogConfig, MemberConfig, NodeConfig, PathsConfig,
    StoreConfig,
};
use crate::epoch::{CatalogPhase, Epoch};
use crate::runtime::cluster::{Cluster, ClusterOutput, DeriveError, Marks, Snapshot, own_member};
use crate::runtime::listener::ClientNumber;
use crate::runtime::peers::Answer;

const CLIENT: ClientNumber = ClientNumber(1);
const NOW_MS: u64 = 1_750_000_000_000;

/// The new address of a node that has moved.
const MOVED: &str = "10.9.9.9:1";

pub(crate) fn config(me: u128) -> Config {
    let at = |port: u16| ([127, 0, 0, 1], port).into();
    let member = |number: u128| MemberConfig {
        id: NodeId(number),
        name: format!("n{number}"),
        addresses: NodeAddresses::from_base(at(7_000 + number as u16 * 10)),
        zone: Zone::default(),
        weight: Weight::default(),
    };
    Config {
        node: NodeConfig { id: NodeId(me), name: format!("n{me}") },
        cluster: ClusterConfig {
            joined: false,
            name: "test".to_owned(),
            partitions: PartitionCount::new(16).unwrap(),
            members: (1..=4).map(member).collect(),
        },
        listen: ListenConfig { peers: at(1), clients: at(2), admin: at(3), dev_plaintext: false },
        paths: PathsConfig::default(),
        store: StoreConfig::default(),
        log: LogConfig::default(),
    }
}

fn with_keys(config: &Config, saved: FactSet) -> Cluster {
    Cluster::new(config, saved, ContextKeys { current: [7; 32], previous: None }).unwrap()
}

fn cluster(me: u128, saved: FactSet) -> Cluster {
    let mut cluster = with_keys(&config(me), saved);
    assert!(save(&mut cluster).is_some(), "what is derived is saved");
    cluster
}

/// A node of an upgraded cluster that keeps its buckets in the metadata, because it has no catalog yet.
fn upgraded(me: u128) -> Cluster {
    let mut saved = Facts::new(NodeId(me), FactSet::default());
    saved.write(FactKey::gossiped(), Vec::new()).unwrap();
    cluster(me, saved.set().clone())
}

/// Completes all requested saves, and returns the last file.
fn save(cluster: &mut Cluster) -> Option<Vec<u8>> {
    let mut last = None;
    while let Some(output) = cluster.poll_output() {
        if let ClusterOutput::Save(file) = output {
            last = Some(file);
            cluster.saved();
        }
    }
    last
}

fn snapshot(up: &[u128]) -> Snapshot {
    let mut snapshot = Snapshot::sample();
    snapshot.peers.iter_mut().for_each(|peer| peer.up = up.contains(&peer.node.0));
    snapshot
}

fn named(name: &str) -> BucketName {
    name.parse().unwrap()
}

/// Sends a request, completes all saves, and returns the response.
fn ask(cluster: &mut Cluster, request: Request) -> Response {
    cluster.request((CLIENT, 9), request, NOW_MS, &snapshot(&[2, 3, 4]));
    loop {
        match cluster.poll_output().expect("an answer") {
            ClusterOutput::Reply { client: CLIENT, request_id: 9, response } => return response,
            ClusterOutput::Save(_) => cluster.saved(),
            _ => {}
        }
    }
}

fn create(name: &str, settings: BucketSettings) -> Request {
    Request::BucketCreate(BucketSet { bucket: Bucket { name: named(name), settings } })
}

fn set(name: &str, settings: BucketSettings) -> Request {
    Request::BucketSet(BucketSet { bucket: Bucket { name: named(name), settings } })
}

#[track_caller]
fn error(response: Response) -> RequestError {
    match response {
        Response::Error { error } => error,
        other => panic!("an error, not {other:?}"),
    }
}

fn quorums(r: Option<u8>, w: Option<u8>) -> BucketSettings {
    BucketSettings { r, w, ..BucketSettings::default() }
}

#[test]
fn every_node_derives_the_same_layout_members_and_first_bucket() {
    let (mut one, mut two) = (cluster(1, FactSet::default()), cluster(2, FactSet::default()));
    assert_eq!(one.view().layout(), two.view().layout());
    connect(&mut one, &mut two);
    assert_eq!(one.facts.set().digest(), two.facts.set().digest());
    assert_eq!(one.view(), two.view());
    // Each node reports only its own features.
    let features = one.view().members.iter().map(|member| member.features);
    assert!(features.eq([Features::KNOWN, Features::KNOWN, Features::NONE, Features::NONE]));
    assert_eq!(one.view().members.len(), 4);
    assert!(one.view().buckets.contains_key(&named("default")));
    assert_eq!(one.view().layout().partitions().get(), 16);
}

#[test]
fn a_new_bucket_is_answered_only_when_it_is_on_disk() {
    let mut cluster = upgraded(1);
    cluster.request(
        (CLIENT, 9),
        create("photos", quorums(Some(1), Some(3))),
        NOW_MS,
        &snapshot(&[2, 3, 4]),
    );
    let mut file = None;
    while let Some(output) = cluster.poll_output() {
        match output {
            ClusterOutput::Reply { .. } => panic!("answered before it was saved"),
            ClusterOutput::Save(content) => file = Some(content),
            _ => {}
        }
    }
    cluster.saved();
    assert!(matches!(cluster.poll_output(), Some(ClusterOutput::Reply { .. })));
    // The bucket survives a restart from the file alone.
    let restarted = self::cluster(1, decode_file(&file.unwrap()).unwrap());
    assert_eq!(restarted.view().buckets[&named("photos")].w, Some(3));
}

#[test]
fn corrected_settings_take_effect_and_a_node_is_right_about_its_own_addresses() {
    let mut one = cluster(1, FactSet::default());
    one.facts.write(FactKey::bucket("kept"), BucketSettings::default().to_bytes()).unwrap();
    one.settle();
    let file = save(&mut one).unwrap();

    // Nodes 1 and 2 have moved, and the settings of node 1 say so.
    let mut moved = config(1);
    for member in &mut moved.cluster.members[..2] {
        member.addresses.peers = MOVED.to_owned();
    }
    let restarted = with_keys(&moved, decode_file(&file).unwrap());
    assert!(restarted.view().members[..2].iter().all(|member| member.peer_addr == MOVED));
    assert!(restarted.view().buckets.contains_key(&named("kept")));

    // Node 3 has written a stale entry for node 1. Node 1 overwrites it with a newer one.
    let mut other = Facts::new(NodeId(3), FactSet::default());
    let stale =
        MemberFact::decode(one.facts.set().body(&FactKey::member(NodeId(1))).unwrap()).unwrap();
    other.write(FactKey::member(NodeId(1)), stale.encode()).unwrap();
    let corrected = with_keys(&moved, other.set().clone());
    assert_eq!(corrected.view().members[0].peer_addr, MOVED);
    let mut older = cluster(3, other.set().clone());
    older.message(
        NodeId(1),
        FactsMessage::Bodies { facts: corrected.facts.set().iter().cloned().collect() },
    );
    assert_eq!(older.view().members[0].peer_addr, MOVED);
}

/// Connects two nodes and delivers their messages. Panics unless the exchange ends.
fn connect(one: &mut Cluster, two: &mut Cluster) {
    let (first, second) = (one.me, two.me);
    one.peer_up(second);
    two.peer_up(first);
    let has_ended = (0..1_000).any(|_| !(carry(one, two) | carry(two, one)));
    assert!(has_ended, "the nodes still exchange metadata after 1,000 rounds");
    one.peer_down(second);
    two.peer_down(first);
}

/// Delivers the pending outputs of `from`, and returns whether there were any.
fn carry(from: &mut Cluster, to: &mut Cluster) -> bool {
    let mut any = false;
    while let Some(output) = from.poll_output() {
        any = true;
        match output {
            ClusterOutput::Send { message, .. } => to.message(from.me, message),
            ClusterOutput::Save(_) => from.saved(),
            _ => {}
        }
    }
    any
}

#[test]
fn a_node_that_has_moved_is_believed_wherever_its_new_address_sorts_and_whatever_others_settings_say()
 {
    let address = |cluster: &Cluster| cluster.view().members[0].peer_addr.clone();
    // These sort before and after the old address in the other nodes' settings, 127.0.0.1:7010.
    for moved_to in ["10.0.0.1:1", "[::1]:1", "zebra.example:1"] {
        let mut moved = config(1);
        moved.cluster.members[0].addresses.peers = moved_to.to_owned();
        let file = save(&mut with_keys(&config(1), FactSet::default())).unwrap();
        // Once with its saved metadata, and once without.
        for saved in [decode_file(&file).unwrap(), FactSet::default()] {
            let (mut one, mut two) = (with_keys(&moved, saved), cluster(2, FactSet::default()));
            connect(&mut one, &mut two);
            assert_eq!([address(&one), address(&two)], [moved_to, moved_to]);

            // The new address survives a restart of node 2, and spreads from there to node 3.
            let mut two = with_keys(&config(2), two.facts.set().clone());
            let mut three = cluster(3, FactSet::default());
            connect(&mut three, &mut two);
            assert_eq!([address(&two), address(&three)], [moved_to, moved_to]);

            // Node 1 moves back.
            let mut one = with_keys(&config(1), one.facts.set().clone());
            connect(&mut two, &mut one);
            assert_eq!([address(&one), address(&two)], ["127.0.0.1:7010", "127.0.0.1:7010"]);
        }
    }
}

#[test]
fn two_processes_under_one_id_do_not_correct_each_other_without_end() {
    let mut copy = config(1);
    copy.cluster.members[0].addresses.peers = MOVED.to_owned();
    let (mut one, mut other) =
        (cluster(1, FactSet::default()), with_keys(&copy, FactSet::default()));
    // Asserts that the exchange ends.
    connect(&mut one, &mut other);
}

#[test]
fn settings_that_would_move_the_data_are_refused_until_the_first_change_and_ignored_after_it() {
    let mut one = cluster(1, FactSet::default());
    let mut other = config(1);
    other.cluster.members.pop();
    let refused = Cluster::new(&other, decode_file(&one.file()).unwrap(), keys());
    assert!(matches!(refused, Err(DeriveError::LayoutChanged { .. })));

    // Starting the catalog of a new cluster is no change.
    let started = Epoch { catalog: CatalogPhase::Active, ..one.view().epoch.next() };
    one.note_kept(&started);
    let saved = decode_file(&one.file()).unwrap();
    let marks = Marks::of(&saved);
    let refused = Cluster::resume(&other, (saved, marks), keys(), Some(started.into()));
    assert!(matches!(refused, Err(DeriveError::LayoutChanged { .. })));

    let restarted = with_keys(&other, decode_file(&one.file()).unwrap());
    assert_eq!(restarted.view().layout(), one.view().layout());
}

fn keys() -> ContextKeys {
    ContextKeys { current: [7; 32], previous: None }
}

/// A node at its first start, before it serves.
fn starting(config: &Config) -> Cluster {
    Cluster::resume(config, Default::default(), keys(), None).unwrap()
}

#[test]
fn an_initial_member_with_other_settings_gossips_nothing_saves_nothing_and_stops() {
    let mut other = config(4);
    other.cluster.members.push(MemberConfig { id: NodeId(5), ..other.me().clone() });
    let mut wrong = starting(&other);
    wrong.tick(0);
    for me in 1..=3 {
        let mut right = cluster(me, FactSet::default());
        let before = right.facts.set().clone();
        connect(&mut right, &mut wrong);
        assert_eq!(*right.facts.set(), before);
        assert!(right.has_config_mismatch(NodeId(4)) && wrong.has_config_mismatch(NodeId(me)));
        wrong.tick(u64::MAX / 2);
        let outputs: Vec<_> = std::iter::from_fn(|| wrong.poll_output()).collect();
        assert_eq!(outputs.iter().any(|it| matches!(it, ClusterOutput::Outvoted)), me == 3);
        assert!(!wrong.config_check.serves() && wrong.saved == 0 && wrong.saving.is_none());
        // With the right settings, node 4 is accepted.
        connect(&mut right, &mut starting(&config(4)));
        assert!(!right.has_config_mismatch(NodeId(4)));
    }
}

#[test]
fn a_node_serves_when_a_majority_matches_or_has_had_time_to_object() {
    let mut one = starting(&config(1));
    for (peer, serves) in [(2, false), (3, false), (4, true)] {
        connect(&mut one, &mut starting(&config(peer)));
        assert_eq!(one.config_check.serves(), serves, "without facts it hears all");
    }
    for latest in [0, 1] {
        let saved = (one.facts.set().clone(), Marks::default());
        let mut one = Cluster::resume(&config(1), saved, keys(), None).unwrap();
        one.note_stamp(latest, 0);
        for (peer, serves) in [(2, false), (3, latest == 0)] {
            connect(&mut one, &mut starting(&config(peer)));
            assert_eq!(one.config_check.serves(), serves);
        }
        one.adopt(&one.view().epoch.next().into());
        assert!(one.config_check.serves());
    }
    let saved = (one.facts.set().clone(), Marks::default());
    let mut alone = Cluster::resume(&config(1), saved, keys(), None).unwrap();
    alone.tick(0);
    assert!(!alone.config_check.serves());
    alone.tick(alone.next_deadline());
    assert!(alone.config_check.serves());
}

#[test]
fn a_restarted_node_serves_once_it_has_the_catalog_that_its_peers_have() {
    let saved = (cluster(1, FactSet::default()).facts.set().clone(), Marks::default());
    let mut one = Cluster::resume(&config(1), saved, keys(), None).unwrap();
    one.note_stamp(0, 7);
    (2..=4).for_each(|peer| connect(&mut one, &mut starting(&config(peer))));
    assert!(!one.config_check.serves());
    one.adopt_catalog(crate::catalog::Catalog::new(1, 7).into());
    assert!(one.config_check.serves());
}

#[test]
fn a_new_directory_serves_only_with_a_majority_or_a_peer_that_remembers_it() {
    let waited = || {
        let mut new = starting(&config(1));
        new.note_store(8);
        new.tick(0);
        new.tick(u64::MAX / 2);
        assert!(!new.config_check.serves() && new.saved == 0 && new.saving.is_none());
        new
    };
    let mut new = waited();
    for (peer, serves) in [(2, false), (3, true)] {
        connect(&mut new, &mut starting(&config(peer)));
        assert_eq!(new.config_check.serves(), serves);
    }

    let (mut earlier, mut peer) = (cluster(1, FactSet::default()), cluster(2, FactSet::default()));
    earlier.note_store(7);
    connect(&mut earlier, &mut peer);
    let mut new = waited();
    connect(&mut new, &mut peer);
    assert!(new.config_check.serves());
}

#[test]
fn an_epoch_counts_as_kept_when_the_facts_file_tells_of_it_and_no_peer_is_told() {
    let mut one = cluster(1, FactSet::default());
    let first = one.view().epoch.clone();
    for (epoch, has_changed) in [((*first).clone(), false), (first.next(), true)] {
        let digest = one.facts.set().digest();
        one.note_kept(&epoch);
        let Some(ClusterOutput::Save(file)) = one.poll_output() else { panic!("a save first") };
        assert!(one.poll_output().is_none());
        one.saved();
        assert!(matches!(one.poll_output(), Some(ClusterOutput::Kept)));
        let saved = decode_file(&file).unwrap();
        assert_eq!(Marks::of(&saved), Marks { has_kept: true, has_changed });
        assert_eq!(with_keys(&config(1), saved).facts.set().digest(), digest);
    }
    // A node that has lost its epoch file must not serve under layout 1.
    let saved = decode_file(&one.file()).unwrap();
    let marks = Marks::of(&saved);
    let mut forgetful = Cluster::resume(&config(1), (saved, marks), keys(), None).unwrap();
    forgetful.tick(0);
    forgetful.tick(u64::MAX / 2);
    assert!(!forgetful.config_check.serves());
    forgetful.adopt(&first.next().into());
    assert!(forgetful.config_check.serves());
}

#[test]
fn epoch_0_names_the_stores_of_those_that_have_had_only_one() {
    let (mut one, mut two) = (cluster(1, FactSet::default()), cluster(2, FactSet::default()));
    one.note_store(11);
    two.note_store(21);
    two.note_store(22);
    connect(&mut one, &mut two);
    assert_eq!(one.view().epoch.stores, [(NodeId(1), 11)].into());
}

#[test]
fn an_invited_node_joins_under_a_free_name_when_all_members_know_epochs() {
    let mut one = cluster(1, FactSet::default());
    let mut guest = own_member(&config(1));
    guest.id = NodeId(9);
    assert_eq!(one.welcome(&guest), Answer::NameTaken);
    guest.name = "n9".to_owned();
    let old = |name: &str| Answer::OldMember { name: name.to_owned() };
    assert_eq!(one.welcome(&guest), old("n2"));
    (2..=4).for_each(|peer| connect(&mut one, &mut cluster(peer, FactSet::default())));
    // Node 3 was downgraded.
    one.greeted(NodeId(3), Features::NONE);
    assert_eq!(one.welcome(&guest), old("n3"));
    one.greeted(NodeId(3), Features::KNOWN);
    for _again in 0..2 {
        assert!(matches!(one.welcome(&guest), Answer::Welcome { .. }));
        assert_eq!(one.view().members.len(), 5);
    }
}

#[test]
fn a_node_that_learns_of_later_members_serves_no_keys_until_it_has_their_epoch() {
    let mut one = cluster(1, FactSet::default());
    (2..=4).for_each(|peer| connect(&mut one, &mut cluster(peer, FactSet::default())));
    one.note_stamp(1, 0);
    assert_eq!(one.check_is_not_outgrown(), Ok(()), "it knows only the initial members");
    let mut guest = own_member(&config(1));
    (guest.id, guest.name) = (NodeId(9), "n9".to_owned());
    assert!(matches!(one.welcome(&guest), Answer::Welcome { .. }));
    assert!(matches!(one.check_is_not_outgrown(), Err(RequestError::Unavailable { .. })));
    one.adopt(&one.view().epoch.next().into());
    assert_eq!(one.check_is_not_outgrown(), Ok(()));
}

#[test]
fn a_lost_node_is_listed_while_the_layout_names_it() {
    let mut one = cluster(1, FactSet::default());
    one.adopt(&one.view().epoch.without(&[NodeId(2)], false).into());
    assert!(one.view().member(NodeId(2)).is_none());
    assert!(one.listed().map(|member| member.id.0).eq(1..=4));
}

#[test]
fn a_bucket_is_created_once_and_its_fixed_settings_stay() {
    let mut cluster = upgraded(1);
    assert!(matches!(ask(&mut cluster, create("a", quorums(None, None))), Response::Buckets(_)));
    assert_eq!(
        error(ask(&mut cluster, create("a", quorums(None, None)))),
        RequestError::BucketExists
    );
    assert_eq!(error(ask(&mut cluster, set("b", quorums(None, None)))), RequestError::NoSuchBucket);
    assert!(matches!(ask(&mut cluster, set("a", quorums(None, Some(2)))), Response::Buckets(_)));
    assert_eq!(cluster.view().buckets[&named("a")].w, Some(2));
    let other_class =
        BucketSettings { class: kvorum_ring::ClassId(6), ..BucketSettings::default() };
    let fixed = RequestError::InvalidArgument { argument: ArgumentKind::FixedSetting };
    assert_eq!(error(ask(&mut cluster, set("a", other_class.clone()))), fixed);
    let class = RequestError::InvalidArgument { argument: ArgumentKind::Class };
    assert_eq!(error(ask(&mut cluster, create("c", other_class))), class);
    for (r, w, argument) in
        [(Some(0), None, ArgumentKind::ReadQuorum), (None, Some(4), ArgumentKind::WriteQuorum)]
    {
        let refused = RequestError::InvalidArgument { argument };
        assert_eq!(error(ask(&mut cluster, create("d", quorums(r, w)))), refused);
    }
    let show = Request::BucketShow(BucketRequest { name: named("d") });
    assert_eq!(error(ask(&mut cluster, show)), RequestError::NoSuchBucket);
}

#[test]
fn a_bucket_made_on_one_node_is_known_on_its_peers_in_one_message() {
    let (mut one, mut two) = (upgraded(1), upgraded(2));
    one.peer_up(NodeId(2));
    one.request((CLIENT, 9), create("photos", quorums(None, None)), NOW_MS, &snapshot(&[2, 3, 4]));
    while let Some(output) = one.poll_output() {
        if let ClusterOutput::Send { to: NodeId(2), message } = output {
            two.message(NodeId(1), message);
        }
    }
    assert!(two.view().buckets.contains_key(&named("photos")));
    let mut told = false;
    while let Some(output) = two.poll_output() {
        told |= matches!(output, ClusterOutput::View(_));
    }
    assert!(told, "the engine is told");
}

#[test]
fn the_topology_carries_a_layout_that_decodes_to_its_name() {
    let mut cluster = cluster(1, FactSet::default());
    let Response::Topology(TopologyDone { layout, layout_name, nodes, .. }) =
        ask(&mut cluster, Request::Topology(Nothing {}))
    else {
        panic!("a topology")
    };
    let layout: Layout = rmp_serde::from_slice(&layout).unwrap();
    assert_eq!(layout.name().hash, layout_name.hash.0);
    assert_eq!(nodes.len(), 4);
    assert_eq!(nodes[1].client_address, "127.0.0.1:7021");
}

#[test]
fn partitions_are_counted_by_the_owners_that_are_up() {
    let cluster = cluster(1, FactSet::default());
    let counted = |up: &[u128]| {
        let snapshot = snapshot(up);
        cluster.partitions(|node| snapshot.is_up(node))
    };
    let healthy = counted(&[2, 3, 4]);
    assert!(healthy.all > 0 && (healthy.degraded, healthy.below_quorum) == (0, 0));
    let degraded = counted(&[2, 3]);
    assert!(degraded.degraded > 0 && degraded.below_quorum == 0);
    let alone = counted(&[]);
    assert!(alone.below_quorum > 0 && alone.below_quorum <= alone.degraded);
}

#[test]
fn a_status_says_what_is_known_of_each_peer() {
    let mut cluster = cluster(1, FactSet::default());
    let mut snapshot = snapshot(&[2, 3]);
    let known = snapshot.peers.iter_mut().find(|peer| peer.node == NodeId(2)).expect("a peer");
    (known.may_lack, known.answers.uncompared) = (true, true);
    snapshot.hinted =
        vec![TargetHints { target: NodeId(4), keys: 7, bytes: 1, bearing: 0, oldest_ms: 900 }];
    snapshot.partitions.below_quorum = 5;
    cluster.request((CLIENT, 9), Request::Status(Nothing {}), NOW_MS, &snapshot);
    let Some(ClusterOutput::Reply { response: Response::Status(done), .. }) = cluster.poll_output()
    else {
        panic!("a status")
    };
    assert_eq!((done.node.name.as_str(), done.below_quorum), ("n1", 5));
    let told: Vec<_> = done
        .peers
        .iter()
        .map(|peer| (peer.up, peer.may_lack, peer.uncompared, peer.hinted_keys, peer.hinted_ms))
        .collect();
    let nothing = (true, false, false, 0, 0);
    assert_eq!(told, [(true, true, true, 0, 0), nothing, (false, false, false, 7, 900)]);
}

#[test]
fn a_diagnosis_has_the_sections_that_were_asked_for() {
    let mut cluster = cluster(1, FactSet::default());
    let mut sections = |wanted: &[&str]| -> Vec<String> {
        let sections = wanted.iter().map(|name| (*name).to_owned()).collect();
        match ask(&mut cluster, Request::Diag(Diag { sections })) {
            Response::Diag(done) => done.sections.into_iter().map(|section| section.name).collect(),
            other => panic!("a diagnosis, not {other:?}"),
        }
    };
    assert_eq!(
        sections(&[]),
        ["node", "peers", "store", "engine", "facts", "settings", "recent errors", "metrics"]
    );
    assert_eq!(sections(&["facts"]), ["facts"]);
}
