//! Buckets with a replication factor other than three.

use kvorum_protocol::message::{
    ArgumentKind, BeginUpload, Bucket, BucketRequest, BucketSet, Get, Nothing, RequestOptions,
};
use kvorum_protocol::{BucketSettings, Key, OperationId, Request, RequestError, Response};
use kvorum_ring::Layout;

use crate::client::values;
use crate::nodes::{TestNode, eventually, started};

const KEYS: u64 = 12;

fn of(n: u8) -> BucketSettings {
    BucketSettings::default().with_n(n).unwrap()
}

fn named(name: &str, settings: BucketSettings) -> BucketSet {
    BucketSet { bucket: Bucket { name: name.parse().unwrap(), settings } }
}

fn create(node: &TestNode, name: &str, settings: BucketSettings) -> Response {
    node.client().ask(&Request::BucketCreate(named(name, settings)))
}

fn created(node: &TestNode, name: &str, n: u8) {
    eventually("the bucket", || {
        matches!(create(node, name, of(n)), Response::Buckets(_)).then_some(())
    });
}

/// The replication factors in a node's layout.
fn classes(node: &TestNode) -> Vec<u8> {
    let Response::Topology(told) = node.client().ask(&Request::Topology(Nothing {})) else {
        panic!("a topology")
    };
    let layout: Layout = rmp_serde::from_slice(&told.layout).unwrap();
    layout.classes().map(|class| class.n()).collect()
}

fn invalid(argument: ArgumentKind) -> Response {
    Response::Error { error: RequestError::InvalidArgument { argument } }
}

/// Puts a key through one node, and returns the write quorum that was used.
fn put(node: &TestNode, bucket: &str, number: u64) -> u8 {
    let mut client = node.client();
    eventually("a put", || match client.put(bucket, &format!("k{number}"), b"v", number.into()) {
        Response::Put(done) => Some(done.needed),
        _ => None,
    })
}

fn has(node: &TestNode, bucket: &str, number: u64) -> bool {
    let options = RequestOptions { strict: true, ..RequestOptions::new(OperationId(1)) };
    let key = Key::new(format!("k{number}")).unwrap();
    let get = Request::Get(Get::new(bucket.parse().unwrap(), key, options));
    let mut client = node.client();
    eventually("a get", || match client.ask(&get) {
        Response::Get(done) => Some(values(&done) == [b"v"]),
        _ => None,
    })
}

#[test]
fn each_bucket_keeps_its_own_number_of_copies_also_after_a_restart_of_all() {
    let mut cluster = started(4);
    // Name, N, copies, write quorum. With N = 5 on four nodes, each node has one copy.
    let buckets = [("one", 1, 1, 1), ("two", 2, 2, 2), ("default", 3, 3, 2), ("five", 5, 4, 3)];
    let mut held = 0;
    for (node, (name, n, copies, majority)) in cluster.nodes.iter().zip(buckets) {
        if name != "default" {
            created(node, name, n);
        }
        for number in 0..KEYS {
            assert_eq!(put(&cluster.nodes[number as usize % 4], name, number), majority, "{name}");
        }
        held += KEYS * copies;
        eventually("so many copies, and no more", || {
            let keys = cluster.nodes.iter().map(|node| node.client().status().node.keys);
            (keys.sum::<u64>() == held).then_some(())
        });
    }
    for node in &mut cluster.nodes {
        node.stop().unwrap();
    }
    cluster.nodes.iter_mut().for_each(TestNode::start);
    for (node, (name, ..)) in cluster.nodes.iter().rev().zip(buckets) {
        assert_eq!(classes(node), [3, 1, 2, 5]);
        assert!((0..KEYS).all(|number| has(node, name, number)), "{name}");
    }
}

#[test]
fn wrong_settings_change_no_layout_and_few_copies_take_no_large_value() {
    let cluster = started(1);
    let node = &cluster.nodes[0];
    let wrong = BucketSettings { w: Some(3), ..of(2) };
    assert_eq!(create(node, "few", wrong), invalid(ArgumentKind::WriteQuorum));
    let exists = Response::Error { error: RequestError::BucketExists };
    assert_eq!(create(node, "default", of(2)), exists);
    assert_eq!(classes(node), [3]);

    created(node, "few", 2);
    let mut client = node.client();
    let more = client.ask(&Request::BucketSet(named("few", of(3))));
    assert_eq!(more, invalid(ArgumentKind::FixedSetting));
    let (bucket, key) = ("few".parse().unwrap(), Key::new("film").unwrap());
    let begin =
        BeginUpload { bucket, key, options: RequestOptions::new(OperationId(1)), ttl_ms: None };
    assert_eq!(client.ask(&Request::BeginUpload(begin)), invalid(ArgumentKind::Copies));
}

#[test]
fn without_a_majority_no_bucket_is_made_or_denied() {
    let mut cluster = started(3);
    created(&cluster.nodes[0], "first", 2);
    for node in &mut cluster.nodes[1..] {
        node.stop().unwrap();
    }
    let node = &cluster.nodes[0];
    let mut client = node.client();
    eventually("peers down", || client.status().peers.iter().all(|peer| !peer.up).then_some(()));
    let shown = client.ask(&Request::BucketShow(BucketRequest { name: "ledger".parse().unwrap() }));
    for answer in [shown, create(node, "ledger", of(5)), create(node, "second", of(2))] {
        let Response::Error { error: RequestError::Unavailable { .. } } = answer else {
            panic!("{answer:?}")
        };
    }
}
