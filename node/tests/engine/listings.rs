//! Listings return each key once, even with slow owners, and count siblings as a get would.

use bytes::Bytes;
use kvorum_node::limits::LIST_GET_BYTES;
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::Replaces;
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::{
    List, ListDone, ListVersions, Request, RequestError, RequestOptions, Response,
};

use crate::cluster::{Cluster, bucket, error, key};

const DEADLINE_MS: u32 = 4_000;

fn page(cluster: &mut Cluster) -> List {
    let options =
        RequestOptions { deadline_ms: DEADLINE_MS, ..RequestOptions::new(cluster.new_operation()) };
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

fn keys_and_siblings(response: &Response) -> Vec<(String, u32)> {
    let (Response::List(ListDone { items, next, .. })
    | Response::Conflicts(ListDone { items, next, .. })) = response
    else {
        panic!("{response:?}")
    };
    assert_eq!(*next, None);
    let name = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    items.iter().map(|item| (name(item.key.as_bytes()), item.siblings)).collect()
}

#[test]
fn a_page_is_whole_although_an_owner_says_nothing() {
    let mut cluster = Cluster::new(5);
    let names: Vec<String> = (0..20).map(|number| format!("k{number:02}")).collect();
    for name in &names {
        let owner = cluster.owners(&key(name))[0];
        cluster.put(owner, &key(name), "v", Replaces::Latest);
    }
    let list = page(&mut cluster);
    let request = cluster.ask(0, Request::List(list));
    // One of the scanned owners stops replying, but is not declared down.
    cluster.cuts.push((cluster.in_flight[0].to, 0));
    cluster.settle();
    assert_eq!(cluster.reply(request), None);
    cluster.pass_ms(u64::from(DEADLINE_MS / 2));
    let listed = keys_and_siblings(cluster.reply(request).expect("others own the same"));
    assert_eq!(listed, names.into_iter().map(|name| (name, 1)).collect::<Vec<_>>());
}

#[test]
fn one_of_two_owners_is_a_quorum_only_if_it_has_heard_from_the_other_since_its_start() {
    let mut cluster = Cluster::new(2);
    cluster.put(0, &key("k"), "v", Replaces::Latest);
    cluster.kill(1);
    let list = |cluster: &mut Cluster, quorum| {
        let request = Request::List(List { quorum, ..page(cluster) });
        cluster.call(0, request)
    };
    let all = [("k".to_owned(), 1)];
    assert_eq!(keys_and_siblings(&list(&mut cluster, true)), all);
    cluster.restart(0);
    assert!(matches!(error(list(&mut cluster, true)), RequestError::Uncovered { .. }));
    assert_eq!(keys_and_siblings(&list(&mut cluster, false)), all);
    cluster.restart(1);
    assert_eq!(keys_and_siblings(&list(&mut cluster, true)), all);
}

#[test]
fn a_sibling_that_has_expired_is_no_conflict() {
    let mut cluster = Cluster::new(3);
    cluster.put(0, &key("k"), "stays", Replaces::Latest);
    let mut put = cluster.put_request(&key("k"), "goes", Replaces::Nothing);
    put.expires_at_ms = Some(cluster.now.wall_ms + 1_000);
    cluster.call(0, Request::Put(put));
    for conflicts in [vec![("k".to_owned(), 2)], Vec::new()] {
        let list = page(&mut cluster);
        let found = cluster.call(0, Request::Conflicts(list.clone()));
        assert_eq!(keys_and_siblings(&found), conflicts);
        let listed = keys_and_siblings(&cluster.call(0, Request::List(list)));
        assert_eq!(listed, [("k".to_owned(), if conflicts.is_empty() { 1 } else { 2 })]);
        cluster.pass_ms(1_000);
    }
}

#[test]
fn a_listing_limits_its_gets_by_the_bytes_that_they_may_have_to_send() {
    let mut cluster = Cluster::new(3);
    let value = "v".repeat(INLINE_VALUE_BYTES);
    let at_once = LIST_GET_BYTES as usize / value.len();
    for number in 0..at_once + 2 {
        cluster.put(0, &key(&format!("k{number:02}")), &value, Replaces::Latest);
    }
    let list = List { quorum: true, ..page(&mut cluster) };
    let request = cluster.ask(0, Request::ListVersions(ListVersions { list, history: false }));
    let is_fetch = |message: &PeerMessage| matches!(message, PeerMessage::Fetch { .. });
    while !cluster.in_flight.iter().any(|it| is_fetch(&it.message)) {
        cluster.deliver(0);
    }
    // Each get asks both other owners.
    assert_eq!(cluster.in_flight.iter().filter(|it| is_fetch(&it.message)).count(), 2 * at_once);
    cluster.settle();
    let Some(Response::VersionPage(page)) = cluster.reply(request) else { panic!("a page") };
    assert_eq!(page.items.len(), at_once + 2);
}
