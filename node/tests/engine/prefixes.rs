//! Delimiter and quorum listings match a sorted set of the live keys, for any page size.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::engine::Input;
use kvorum_node::peer_message::{PeerMessage, ScanOutcome};
use kvorum_protocol::Replaces;
use kvorum_protocol::message::{
    BucketSettings, Features, List, ListDone, Request, RequestError, RequestOptions, Response,
};

use crate::cluster::{Cluster, bucket, error, key, put_done};
use crate::uploads::begin;

fn list(cluster: &mut Cluster, delimiter: &'static str, quorum: bool) -> List {
    let options = RequestOptions::new(cluster.new_operation());
    let (prefix, delimiter) = (Bytes::new(), Bytes::from(delimiter));
    List {
        bucket: bucket(),
        prefix,
        after: None,
        limit: 100,
        partial: false,
        options,
        delimiter,
        quorum,
    }
}

fn done(response: Response) -> ListDone {
    let Response::List(done) = response else { panic!("{response:?}") };
    done
}

/// Collects the keys and prefixes of all pages. `meddle` can inspect or change every message between nodes.
fn names_with(
    cluster: &mut Cluster,
    node: usize,
    mut list: List,
    mut meddle: impl FnMut(&mut PeerMessage),
) -> Vec<String> {
    let mut names = Vec::new();
    loop {
        let request = cluster.ask(node, Request::List(list.clone()));
        while let Some(flight) = cluster.in_flight.first_mut() {
            meddle(&mut flight.message);
            cluster.deliver(0);
            cluster.sync_all();
        }
        let page = done(cluster.reply(request).expect("an answer").clone());
        let mut shown: Vec<_> =
            page.items.into_iter().map(|item| item.key).chain(page.prefixes).collect();
        assert!(shown.len() <= list.limit as usize);
        shown.sort();
        names.extend(shown.iter().map(ToString::to_string));
        if page.next.is_none() {
            return names;
        }
        assert_ne!(page.next, list.after, "every page gets farther");
        list.after = page.next;
    }
}

fn names(cluster: &mut Cluster, node: usize, delimiter: &'static str, quorum: bool) -> Vec<String> {
    let list = list(cluster, delimiter, quorum);
    names_with(cluster, node, list, |_| {})
}

/// Writes a key, or deletes it if `value` is `None`. The node `deaf` misses the write.
fn write(cluster: &mut Cluster, name: &str, value: Option<&str>, deaf: Option<usize>) {
    let key = key(name);
    let owner = cluster.owners(&key).into_iter().find(|owner| Some(*owner) != deaf).expect("three");
    cluster.cuts.extend(deaf.map(|deaf| (owner, deaf)));
    let request = match value {
        Some(value) => Request::Put(cluster.put_request(&key, value, Replaces::Latest)),
        None => Request::Delete(cluster.delete_request(&key, Replaces::Latest)),
    };
    put_done(cluster.call(owner, request));
    cluster.cuts.clear();
}

/// Writes and deletes keys with many shared prefixes, and returns the live ones. Node 0 may miss the last write of each.
fn history(cluster: &mut Cluster, seed: u8, misses: bool) -> BTreeSet<String> {
    let (mut seen, mut live) = (BTreeSet::new(), BTreeSet::new());
    for number in 0..60 {
        let hash = blake3::hash(&[seed, number]);
        let [length, fate, heard, letters @ ..] = hash.as_bytes().map(usize::from);
        let name: String =
            letters[..1 + length % 4].iter().map(|at| ['-', '/', 'a'][at % 3]).collect();
        let deaf = (misses && heard % 3 > 0).then_some(0);
        if !seen.insert(name.clone()) {
            continue;
        }
        if fate % 3 == 0 {
            write(cluster, &name, Some("v"), deaf);
            live.insert(name);
        } else {
            write(cluster, &name, Some("v"), None);
            write(cluster, &name, None, deaf);
        }
    }
    live
}

fn agrees_with_a_sorted_set(quorum: bool, meddle: fn(&mut PeerMessage)) {
    for seed in 0..40 {
        let pick = usize::from(seed);
        let mut cluster = Cluster::new([3, 5][pick / 20]);
        let live = history(&mut cluster, seed, quorum);
        let (prefix, delimiter) =
            [("", "/"), ("a", "/"), ("/", "/"), ("", "a/"), ("", "")][pick % 5];
        let rolled = |rest: &str| match rest.split_once(delimiter) {
            Some((first, _)) if !delimiter.is_empty() => format!("{prefix}{first}{delimiter}"),
            _ => format!("{prefix}{rest}"),
        };
        let expected: BTreeSet<String> =
            live.iter().filter_map(|name| name.strip_prefix(prefix)).map(rolled).collect();
        let limit = [1, 2, 3, 100][pick % 4];
        let list = List { prefix: prefix.into(), limit, ..list(&mut cluster, delimiter, quorum) };
        assert_eq!(
            names_with(&mut cluster, 0, list, meddle),
            Vec::from_iter(expected),
            "seed {seed}"
        );
    }
}

#[test]
fn each_prefix_with_a_live_key_is_shown_once() {
    agrees_with_a_sorted_set(false, |_| {});
}

#[test]
fn a_quorum_shows_what_an_owner_has_missed() {
    agrees_with_a_sorted_set(true, |_| {});
}

#[test]
fn an_owner_that_is_of_an_old_release_unnoticed_changes_no_listing() {
    agrees_with_a_sorted_set(true, |message| {
        if let PeerMessage::Scan { range, .. } = message {
            (range.delimiter, range.digests) = (Bytes::new(), false);
        }
    });
}

#[test]
fn owners_send_one_key_for_a_prefix_and_nothing_is_read_where_they_agree() {
    let mut cluster = Cluster::new(3);
    (0..50).for_each(|number| write(&mut cluster, &format!("a/{number}"), Some("v"), None));
    let (list, mut scans) = (list(&mut cluster, "/", true), 0);
    let names = names_with(&mut cluster, 0, list, |message| match message {
        PeerMessage::Scanned { outcome: ScanOutcome::Page(page), .. } => {
            assert_eq!(page.entries.len(), 1)
        }
        PeerMessage::Scan { .. } => scans += 1,
        other => assert!(!matches!(other, PeerMessage::Fetch { .. })),
    });
    assert_eq!((names, scans), (vec!["a/".to_owned()], 2));
}

#[test]
fn expired_keys_and_open_uploads_neither_make_a_prefix_nor_hide_one() {
    let mut cluster = Cluster::new(3);
    for name in ["a/1", "b/1", "c/1"] {
        let mut put = cluster.put_request(&key(name), "v", Replaces::Latest);
        put.expires_at_ms = Some(cluster.now.wall_ms + 60_000);
        put_done(cluster.call(0, Request::Put(put)));
    }
    for name in ["b/1", "c/1", "d/1"] {
        begin(&mut cluster, 0, &key(name));
    }
    write(&mut cluster, "c/2", Some("v"), None);
    assert_eq!(names(&mut cluster, 0, "/", false), ["a/", "b/", "c/"]);
    cluster.pass_ms(60_000);
    assert_eq!(names(&mut cluster, 0, "/", false), ["c/"]);
}

#[test]
fn a_quorum_tells_the_size_of_the_last_write_and_needs_two_of_three() {
    let mut cluster = Cluster::new(3);
    write(&mut cluster, "k", Some("old"), None);
    write(&mut cluster, "k", Some("longer"), Some(0));
    cluster.kill(1);
    for (quorum, bytes) in [(false, 3), (true, 6)] {
        let list = list(&mut cluster, "", quorum);
        assert_eq!(done(cluster.call(0, Request::List(list))).items[0].value_bytes, bytes);
    }
    cluster.kill(2);
    let list = list(&mut cluster, "", true);
    let refused = error(cluster.call(0, Request::List(list.clone())));
    assert_eq!(refused, RequestError::Uncovered { partitions: 8 });
    let page = done(cluster.call(0, Request::List(List { partial: true, ..list })));
    assert_eq!((page.items.len(), page.uncovered.len()), (1, 8));
}

#[test]
fn a_silent_owner_is_replaced_by_one_that_was_not_asked_yet() {
    let mut cluster = Cluster::new(3);
    (0..20).for_each(|number| write(&mut cluster, &format!("k{number}"), Some("v"), Some(0)));
    cluster.cuts.push((1, 0));
    let mut list = list(&mut cluster, "", true);
    list.options.deadline_ms = 100;
    let request = cluster.ask(0, Request::List(list));
    cluster.settle();
    cluster.pass_ms(50);
    assert_eq!(done(cluster.reply(request).expect("two have answered").clone()).items.len(), 20);
}

#[test]
fn a_quorum_listing_finds_a_write_from_before_w_was_raised() {
    let mut cluster = Cluster::new(3);
    write(&mut cluster, "k", Some("v"), Some(0));
    let mut view = (*cluster.view).clone();
    let settings = BucketSettings { w: Some(3), ..BucketSettings::default() };
    view.buckets = Arc::new([(bucket(), settings)].into());
    cluster.tell(0, Input::View(Arc::new(view)));
    assert!(names(&mut cluster, 0, "", false).is_empty(), "node 0 has missed the write");
    assert_eq!(names(&mut cluster, 0, "", true), ["k"]);
}

#[test]
fn an_old_member_is_named() {
    let mut cluster = Cluster::new(3);
    let mut view = (*cluster.view).clone();
    view.members[2].features = Features::ABOUT;
    let old = RequestError::OldNode { node: view.members[2].name.clone() };
    cluster.tell(0, Input::View(Arc::new(view)));
    for (delimiter, quorum) in [("/", false), ("", true)] {
        let request = Request::List(list(&mut cluster, delimiter, quorum));
        assert_eq!(request.needs(), Features::LISTINGS);
        assert_eq!(error(cluster.call(0, request)), old);
    }
    assert!(names(&mut cluster, 0, "", false).is_empty());
}
