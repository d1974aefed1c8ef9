//! A value's metadata is written and removed with the value, and affects nothing else.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::engine::Input;
use kvorum_protocol::mergeable::Operation;
use kvorum_protocol::message::{
    ArgumentKind, Features, Get, GetValue, MergeRule, Put, Request, RequestError, RequestOptions,
    Response, Update,
};
use kvorum_protocol::{About, Description, Replaces};

use crate::cluster::{Cluster, Settings, bucket, error, get_done, key, put_done};
use crate::uploads::{begin, finish};

/// Metadata with this content type and one tag.
fn described(content_type: &str, written_ms: Option<u64>) -> About {
    let tags = [("year".to_owned(), "2024".to_owned())];
    let content_type = Some(content_type.to_owned());
    let description = Description { content_type, ..Description::of_tags(tags) };
    About { written_ms, description: Some(description.into()), lock: None }
}

fn put(cluster: &mut Cluster, node: usize, value: &str, about: About) -> Response {
    let put = cluster.put_request(&key("k"), value, Replaces::Nothing);
    cluster.call(node, Request::Put(Put { about, ..put }))
}

/// The result of a metadata-only get through this node.
fn told(cluster: &mut Cluster, node: usize) -> Vec<GetValue> {
    let get = Get { about_only: true, ..cluster.get_request(&key("k")) };
    get_done(cluster.call(node, Request::Get(get))).values
}

#[test]
fn every_sibling_tells_at_every_node_what_was_said_about_it_and_when_it_was_written() {
    let mut cluster = Cluster::new(5);
    let first_ms = cluster.now.wall_ms;
    put_done(put(&mut cluster, 0, "one", described("text/plain", None)));
    cluster.pass_ms(1_000);
    put_done(put(&mut cluster, 3, "other", About::default()));
    let second_ms = cluster.now.wall_ms;
    for node in 0..5 {
        let mut values = told(&mut cluster, node);
        values.sort_by_key(|value| value.about.written_ms);
        let [one, other] = &values[..] else { panic!("two siblings: {values:?}") };
        let one_ms = one.about.written_ms.expect("a time");
        assert!((first_ms..second_ms).contains(&one_ms));
        assert_eq!(one.about, described("text/plain", Some(one_ms)));
        assert!(other.about.written_ms > Some(one_ms) && other.about.description.is_none());
        assert_eq!((one.value.len(), one.size(), other.size()), (0, 3, 5));
    }
}

#[test]
fn a_copy_keeps_the_time_of_its_original_and_a_large_value_has_that_of_its_beginning() {
    let mut cluster = Cluster::new(3);
    let copy = described("text/plain", Some(7));
    put_done(put(&mut cluster, 0, "copied", copy.clone()));
    assert_eq!(told(&mut cluster, 1)[0].about, copy);

    let begun_ms = cluster.now.wall_ms;
    let upload = begin(&mut cluster, 0, &key("k"));
    cluster.pass_ms(60_000);
    // An upload that is completed through two nodes has one dot, so it must have one write time too.
    for node in [1, 2] {
        put_done(finish(&mut cluster, node, &key("k"), upload));
        let value = told(&mut cluster, 0).remove(0);
        let written_ms = value.about.written_ms.expect("a time");
        assert!((begun_ms..begun_ms + 10_000).contains(&written_ms), "{written_ms}");
        assert!(value.large.is_some() && value.left_out == Some(value.size()));
    }
}

#[test]
fn what_cannot_be_kept_is_refused_and_changes_nothing() {
    let mut cluster = Cluster::new(3);
    let before = cluster.state_hash();
    let refused = error(put(&mut cluster, 0, "v", described("text/plain\n", None)));
    assert_eq!(refused, RequestError::InvalidArgument { argument: ArgumentKind::About });

    let mut view = (*cluster.view).clone();
    view.members[2].features = Features::LARGE_VALUES;
    let node = view.members[2].name.clone();
    let view = Arc::new(view);
    (0..3).for_each(|at| cluster.tell(at, Input::View(Arc::clone(&view))));
    let refused = error(put(&mut cluster, 0, "v", described("text/plain", None)));
    assert_eq!(refused, RequestError::OldNode { node });
    assert_eq!(cluster.state_hash(), before);
    put_done(put(&mut cluster, 0, "says nothing", About::default()));
}

#[test]
fn of_a_lossy_lww_bucket_the_winner_keeps_what_was_said_about_it() {
    let rule = MergeRule::LossyLww;
    let mut cluster = Cluster::with(3, Settings { rule, ..Settings::default() });
    put_done(put(&mut cluster, 0, "exported", described("text/old", None)));
    let get = cluster.get_request(&key("k"));
    let Response::Stored(exported) = cluster.call(0, Request::GetStored(get)) else {
        panic!("not what is stored")
    };
    let GetValue { value: stamped, about, .. } = exported.values[0].clone();
    let restore = |cluster: &mut Cluster| {
        let change = Operation::Restore { stamped: stamped.clone(), expires_at_ms: None };
        let options = RequestOptions::new(cluster.new_operation());
        let update = Update::new(bucket(), key("k"), change, options);
        cluster.call(1, Request::Update(Update { about: about.clone(), ..update }));
        told(cluster, 2).remove(0).about
    };
    cluster.pass_ms(1_000);
    put_done(put(&mut cluster, 0, "later", described("text/new", Some(9))));
    assert_eq!(restore(&mut cluster), described("text/new", Some(9)));
    let delete = cluster.delete_request(&key("k"), Replaces::Latest);
    put_done(cluster.call(0, Request::Delete(delete)));
    assert_eq!(restore(&mut cluster), about);
}

#[test]
fn a_value_that_merges_itself_tells_when_it_was_last_changed() {
    let rule = MergeRule::Set;
    let mut cluster = Cluster::with(3, Settings { rule, ..Settings::default() });
    let add = |cluster: &mut Cluster, element: &'static str| {
        let change = Operation::Add { elements: vec![Bytes::from_static(element.as_bytes())] };
        let options = RequestOptions::new(cluster.new_operation());
        cluster.call(0, Request::Update(Update::new(bucket(), key("k"), change, options)));
        let get = cluster.get_request(&key("k"));
        match cluster.call(1, Request::Get(get)) {
            Response::Merged(done) => done.written_ms.expect("a time"),
            other => panic!("not a merged value: {other:?}"),
        }
    };
    let first_ms = add(&mut cluster, "a");
    cluster.pass_ms(5_000);
    assert!((first_ms + 4_000..first_ms + 6_000).contains(&add(&mut cluster, "b")));
}
