//! Uploads of large values: what a get returns during one, which nodes can end one, and that it ends only once.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::engine::Input;
use kvorum_protocol::message::{
    ArgumentKind, BeginUpload, Features, FinishUpload, GetValue, List, ListDone, MergeRule,
    OpenUpload, Request, RequestError, RequestOptions, Response, UploadRequest, Uploads,
};
use kvorum_protocol::{
    About, Actor, Coding, ContentHash, Context, Dot, Key, Part, PartId, Replaces,
};
use kvorum_ring::PartitionId;

use crate::cluster::{Cluster, Settings, bucket, key, put_done};

const LENGTH: u32 = 5 << 20;

fn parts() -> Vec<Part> {
    let coding = Coding { data: 4, parity: 2, piece_bytes: 4 << 20 };
    let (id, partition, hash) = (PartId(7), PartitionId(1), ContentHash([7; 16]));
    vec![Part { id, partition, coding, length: LENGTH, hash }]
}

fn begin_request(cluster: &mut Cluster, key: &Key) -> Request {
    let options = RequestOptions::new(cluster.new_operation());
    Request::BeginUpload(BeginUpload { bucket: bucket(), key: key.clone(), options, ttl_ms: None })
}

pub(crate) fn begin(cluster: &mut Cluster, at: usize, key: &Key) -> Actor {
    let request = begin_request(cluster, key);
    let done = put_done(cluster.call(at, request));
    assert_eq!((done.dot.counter, done.context, done.replaced), (1, None, Vec::new()));
    done.dot.actor
}

pub(crate) fn finish_request(
    cluster: &mut Cluster,
    key: &Key,
    upload: Actor,
    replaces: Replaces<Context>,
) -> FinishUpload {
    FinishUpload {
        bucket: bucket(),
        key: key.clone(),
        upload,
        parts: parts(),
        replaces,
        options: RequestOptions::new(cluster.new_operation()),
        expires_at_ms: None,
        ttl_ms: None,
        about: About::default(),
    }
}

pub(crate) fn finish(cluster: &mut Cluster, at: usize, key: &Key, upload: Actor) -> Response {
    let finish = finish_request(cluster, key, upload, Replaces::Latest);
    cluster.call(at, Request::FinishUpload(finish))
}

pub(crate) fn abort(cluster: &mut Cluster, at: usize, key: &Key, upload: Actor) -> Response {
    let options = RequestOptions::new(cluster.new_operation());
    let abort = UploadRequest { bucket: bucket(), key: key.clone(), upload, options };
    cluster.call(at, Request::AbortUpload(abort))
}

fn refused(error: RequestError) -> Response {
    Response::Error { error }
}

/// The values and context of a get. A large value is represented by its length.
fn shown(cluster: &mut Cluster, at: usize, key: &Key) -> (Vec<String>, Option<Context>) {
    let get = cluster.get_request(key);
    let Response::Get(done) = cluster.call(at, Request::Get(get)) else { panic!("no values") };
    assert!(done.complete);
    let text = |value: &GetValue| match &value.large {
        Some(manifest) => format!("{} bytes", manifest.size()),
        None => String::from_utf8(value.value.to_vec()).expect("text"),
    };
    (done.values.iter().map(text).collect(), done.context)
}

fn list(cluster: &mut Cluster) -> List {
    let options = RequestOptions::new(cluster.new_operation());
    let (prefix, after) = (Bytes::new(), None);
    List {
        bucket: bucket(),
        prefix,
        after,
        limit: 100,
        partial: false,
        options,
        delimiter: Bytes::new(),
        quorum: false,
    }
}

/// All open uploads.
pub(crate) fn open(cluster: &mut Cluster, at: usize) -> Vec<OpenUpload> {
    let list = list(cluster);
    match cluster.call(at, Request::Uploads(list)) {
        Response::Uploads(Uploads { uploads, next: None, .. }) => uploads,
        other => panic!("{other:?}"),
    }
}

/// Keys with their sizes, and open uploads.
fn listed(cluster: &mut Cluster) -> (Vec<(Key, u64)>, Vec<Actor>) {
    let list = list(cluster);
    let keys = cluster.call(0, Request::List(list));
    let Response::List(ListDone { items, .. }) = keys else { panic!("{keys:?}") };
    let items = items.into_iter().map(|item| (item.key, item.value_bytes)).collect();
    (items, open(cluster, 0).into_iter().map(|open| open.upload).collect())
}

#[test]
fn a_key_shows_nothing_of_an_upload_before_its_end_and_no_write_ends_it() {
    let (mut cluster, key) = (Cluster::new(5), key("k"));
    let at = cluster.non_owner(&key);
    let upload = begin(&mut cluster, at, &key);
    let (values, nothing) = shown(&mut cluster, at, &key);
    assert_eq!((values, &nothing), (Vec::new(), &None));
    assert_eq!(listed(&mut cluster), (Vec::new(), vec![upload]));
    let delete = cluster.delete_request(&key, Replaces::Latest);
    let argument = ArgumentKind::NothingToDelete;
    let nothing_there = refused(RequestError::InvalidArgument { argument });
    assert_eq!(cluster.call(at, Request::Delete(delete)), nothing_there);

    cluster.put(at, &key, "small", Replaces::Latest);
    let (_, context) = shown(&mut cluster, at, &key);
    let context = context.expect("something was read");
    cluster.put(at, &key, "smaller", Replaces::Context { context });
    let (values, context) = shown(&mut cluster, at, &key);
    assert_eq!(values, ["smaller"]);
    assert_eq!(listed(&mut cluster), (vec![(key.clone(), 7)], vec![upload]));

    let replaces = Replaces::Context { context: context.expect("something was read") };
    let finish = finish_request(&mut cluster, &key, upload, replaces);
    let done = put_done(cluster.call(at, Request::FinishUpload(finish)));
    assert_eq!((done.dot, done.replaced.len()), (Dot::new(upload, 2), 1));
    assert_eq!(shown(&mut cluster, at, &key).0, [format!("{LENGTH} bytes")]);
    assert_eq!(listed(&mut cluster), (vec![(key.clone(), LENGTH.into())], Vec::new()));
    let context = done.context.expect("its client has seen all of it");
    cluster.put(at, &key, "small again", Replaces::Context { context });
    assert_eq!(shown(&mut cluster, at, &key).0, ["small again"]);
}

#[test]
fn an_upload_is_ended_by_an_owner_that_does_not_know_it() {
    for aborts in [false, true] {
        let (mut cluster, key) = (Cluster::new(3), key("k"));
        let owners = cluster.owners(&key);
        cluster.put(owners[0], &key, "small", Replaces::Latest);
        cluster.cuts.push((owners[0], owners[2]));
        let upload = begin(&mut cluster, owners[0], &key);
        cluster.cuts.clear();
        let holds = |cluster: &mut Cluster| cluster.holdings(&key)[2].clone().unwrap();
        assert_eq!(holds(&mut cluster).uploads().count(), 0);
        let (dot, expected) = match aborts {
            false => (Dot::new(upload, 2), format!("{LENGTH} bytes")),
            true => (Dot::new(upload, 1), "small".to_owned()),
        };
        let end = if aborts { abort } else { finish };
        assert_eq!(put_done(end(&mut cluster, owners[2], &key, upload)).dot, dot);
        assert_eq!(put_done(end(&mut cluster, owners[1], &key, upload)).dot, dot, "again");
        assert_eq!(shown(&mut cluster, owners[0], &key).0, [expected]);
        let held = cluster.holdings(&key);
        assert!(held.iter().all(|set| *set == held[0]) && held[0].is_some());
        // A completed upload cannot be aborted, and an aborted one cannot be completed.
        let end = if aborts { finish } else { abort };
        let answer = end(&mut cluster, owners[0], &key, upload);
        assert_eq!(answer, refused(RequestError::NoSuchUpload));
    }
}

#[test]
fn an_unknown_upload_is_denied_only_when_everybody_has_denied_it() {
    let (mut cluster, key) = (Cluster::new(5), key("k"));
    let (owners, unknown) = (cluster.owners(&key), Actor(9));
    // This get fetches the fallbacks' handover counters, which a conclusive lookup needs.
    shown(&mut cluster, owners[0], &key);
    cluster.pass_ms(1);
    for end in [finish, abort] {
        let answer = end(&mut cluster, owners[0], &key, unknown);
        assert_eq!(answer, refused(RequestError::NoSuchUpload));
    }
    cluster.kill(owners[1]);
    let answer = finish(&mut cluster, owners[0], &key, unknown);
    let Response::Error { error: RequestError::Unavailable { needed, got, .. } } = answer else {
        panic!("{answer:?}")
    };
    assert_eq!((needed, got), (5, 4));
}

#[test]
fn fallbacks_take_an_upload_from_its_beginning_to_its_end_while_all_owners_are_away() {
    let (mut cluster, key) = (Cluster::new(6), key("k"));
    let (owners, fallbacks) = (cluster.owners(&key), cluster.fallbacks(&key));
    let early = begin(&mut cluster, owners[0], &key);
    owners.iter().for_each(|owner| cluster.kill(*owner));
    let upload = begin(&mut cluster, fallbacks[0], &key);
    let done = put_done(finish(&mut cluster, fallbacks[2], &key, upload));
    assert_eq!((done.dot, done.acked_owners), (Dot::new(upload, 2), 0));
    // Only the owners know the earlier upload.
    let answer = finish(&mut cluster, fallbacks[1], &key, early);
    assert!(matches!(answer, Response::Error { error: RequestError::Unavailable { .. } }));

    owners.iter().for_each(|owner| cluster.restart(*owner));
    cluster.settle();
    cluster.pass_ms(60_000);
    assert_eq!(cluster.hints(), 0);
    let large = [format!("{LENGTH} bytes")];
    assert_eq!(shown(&mut cluster, owners[0], &key).0, large);
    put_done(finish(&mut cluster, fallbacks[1], &key, early));
    let both = [large.clone(), large].concat();
    assert_eq!(shown(&mut cluster, owners[0], &key).0, both, "the other came after its beginning");
}

#[test]
fn a_fallback_hands_off_the_upload_that_it_fetched_for_an_end_that_timed_out() {
    let (mut cluster, key) = (Cluster::new(6), key("k"));
    let (owners, fallbacks) = (cluster.owners(&key), cluster.fallbacks(&key));
    let slow = fallbacks[2];
    owners.iter().for_each(|owner| cluster.kill(*owner));
    cluster.cuts.push((fallbacks[0], slow));
    let upload = begin(&mut cluster, fallbacks[0], &key);
    cluster.nodes[slow].holds_syncs = true;
    let finish = finish_request(&mut cluster, &key, upload, Replaces::Latest);
    let request = cluster.ask(slow, Request::FinishUpload(finish));
    // The owners return before the hint exists, so their return does not deliver it.
    owners.iter().for_each(|owner| cluster.restart(*owner));
    cluster.settle();
    assert_eq!(cluster.nodes[slow].disk.hints(), 1);
    cluster.pass_ms(60_000);
    assert_eq!(cluster.reply(request), Some(&refused(RequestError::DeadlineExceeded)));
    cluster.nodes[slow].holds_syncs = false;
    cluster.settle();
    cluster.pass_ms(60_000);
    assert_eq!(cluster.nodes[slow].disk.hints(), 0);
}

#[test]
fn an_end_that_is_repeated_at_another_coordinator_has_one_dot() {
    let (mut cluster, key) = (Cluster::new(3), key("k"));
    let owners = cluster.owners(&key);
    let upload = begin(&mut cluster, owners[0], &key);
    // The first coordinator applies the completion only locally, and dies.
    let mut request = finish_request(&mut cluster, &key, upload, Replaces::Latest);
    cluster.cuts.extend(owners[1..].iter().map(|other| (owners[0], *other)));
    cluster.ask(owners[0], Request::FinishUpload(request.clone()));
    cluster.settle();
    cluster.kill(owners[0]);
    cluster.cuts.clear();
    request.options.retry = true;
    let done = put_done(cluster.call(owners[1], Request::FinishUpload(request)));
    assert_eq!(done.dot, Dot::new(upload, 2));
    cluster.put(owners[1], &key, "later", Replaces::Latest);
    cluster.restart(owners[0]);
    cluster.settle();
    assert_eq!(shown(&mut cluster, owners[0], &key).0, ["later"], "it does not come back");
    let held = cluster.holdings(&key);
    assert!(held.iter().all(|set| *set == held[0]));
}

#[test]
fn no_upload_begins_before_every_member_has_said_that_it_knows_them() {
    let (mut cluster, key) = (Cluster::new(3), key("k"));
    let mut view = (*cluster.view).clone();
    view.members[1].features = Features::NONE;
    let node = view.members[1].name.clone();
    let at = cluster.owners(&key)[0];
    cluster.tell(at, Input::View(Arc::new(view)));
    let request = begin_request(&mut cluster, &key);
    assert_eq!(cluster.call(at, request), refused(RequestError::OldNode { node }));
    let view = Arc::clone(&cluster.view);
    cluster.tell(at, Input::View(view));
    begin(&mut cluster, at, &key);
}

#[test]
fn values_that_merge_by_themselves_are_never_large() {
    for rule in [MergeRule::Counter, MergeRule::LossyLww] {
        let mut cluster = Cluster::with(3, Settings { rule, ..Settings::default() });
        let request = begin_request(&mut cluster, &key("k"));
        let argument = ArgumentKind::Rule;
        let expected = refused(RequestError::InvalidArgument { argument });
        assert_eq!(cluster.call(0, request), expected);
    }
}

#[test]
fn a_put_that_is_repeated_through_another_upload_names_the_value_that_it_has() {
    for is_replaced in [false, true] {
        let (mut cluster, key) = (Cluster::new(5), key("k"));
        let at = cluster.non_owner(&key);
        let [first, second] = [(); 2].map(|()| begin(&mut cluster, at, &key));
        let mut finish = finish_request(&mut cluster, &key, first, Replaces::Latest);
        let done = put_done(cluster.call(at, Request::FinishUpload(finish.clone())));
        let mut known = done.dot;
        if is_replaced {
            known = cluster.put(at, &key, "small", Replaces::Latest).dot;
        }
        (finish.upload, finish.options.retry) = (second, true);
        let repeated = put_done(cluster.call(at, Request::FinishUpload(finish)));
        assert_eq!(repeated.dot, known, "replaced: {is_replaced}");
        assert_eq!(listed(&mut cluster).1, [second], "its client gives it up");
    }
}
