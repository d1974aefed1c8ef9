//! A deleted bucket is vacant only if every member knows of the deletion and has nothing of the bucket.

use kvorum_node::engine::Input;
use kvorum_protocol::Replaces;
use kvorum_protocol::message::{Request, RequestOptions, Response};

use crate::cluster::{Cluster, bucket, key};
use crate::uploads::{begin, open};

fn delete_on(cluster: &mut Cluster, nodes: std::ops::Range<usize>) {
    let mut view = (*cluster.view).clone();
    view.buckets.get_mut(&bucket()).unwrap().state.get_or_insert_default().is_deleted = true;
    nodes.for_each(|node| cluster.tell(node, Input::View(view.clone().into())));
}

fn check(cluster: &mut Cluster) -> Request {
    Request::BucketVacancy { name: bucket(), options: RequestOptions::new(cluster.new_operation()) }
}

fn is_vacant(cluster: &mut Cluster, at: usize) -> bool {
    let request = check(cluster);
    matches!(cluster.call(at, request), Response::Done(_))
}

#[test]
fn a_member_that_is_down_or_has_not_heard_of_the_deletion_keeps_the_name_in_use() {
    let mut cluster = Cluster::new(5);
    delete_on(&mut cluster, 0..4);
    assert!(!is_vacant(&mut cluster, 0));
    delete_on(&mut cluster, 4..5);
    assert!(is_vacant(&mut cluster, 0));
    cluster.kill(4);
    assert!(!is_vacant(&mut cluster, 0));
}

#[test]
fn a_tombstone_on_other_nodes_keeps_the_name_in_use() {
    let (mut cluster, key) = (Cluster::new(5), key("gone"));
    let (owner, other) = (cluster.owners(&key)[0], cluster.non_owner(&key));
    cluster.put(owner, &key, "v", Replaces::Latest);
    cluster.delete(owner, &key, Replaces::Latest);
    delete_on(&mut cluster, 0..5);
    assert!(!is_vacant(&mut cluster, other));
}

#[test]
fn a_write_that_exists_only_as_a_hint_keeps_the_name_in_use() {
    let (mut cluster, key) = (Cluster::new(5), key("hinted"));
    let (owners, fallbacks) = (cluster.owners(&key), cluster.fallbacks(&key));
    let pause =
        || Input::TaskPaused { kind: kvorum_protocol::message::TaskKind::Hints, paused: true };
    fallbacks.iter().for_each(|node| cluster.tell(*node, pause()));
    owners.iter().for_each(|node| cluster.kill(*node));
    cluster.put(fallbacks[0], &key, "v", Replaces::Latest);
    owners.iter().for_each(|node| cluster.restart(*node));
    delete_on(&mut cluster, 0..5);
    assert!(!is_vacant(&mut cluster, owners[0]));
    assert!(cluster.holdings(&key).iter().all(Option::is_none));
}

#[test]
fn the_check_aborts_open_uploads_only_in_a_deleted_bucket() {
    let mut cluster = Cluster::new(5);
    begin(&mut cluster, 1, &key("large"));
    assert_eq!((is_vacant(&mut cluster, 0), open(&mut cluster, 4).len()), (false, 1));
    delete_on(&mut cluster, 0..5);
    assert_eq!((is_vacant(&mut cluster, 0), open(&mut cluster, 4).len()), (false, 0));
}
