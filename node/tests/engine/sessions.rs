//! Sessions guarantee read-your-writes and monotonic reads through any node.

use bytes::Bytes;
use kvorum_node::engine::{EngineOptions, Input};
use kvorum_protocol::limits::SESSION_VERSIONS;
use kvorum_protocol::mergeable::{Joined, Operation};
use kvorum_protocol::message::{
    ArgumentKind, BatchGet, BatchPut, GetDone, GetOutcome, List, MergeRule, PutItem, PutOutcome,
    Request, RequestError, RequestOptions, Response, TaskKind, Update,
};
use kvorum_protocol::{Actor, Dot, Key, Replaces, Session, SessionToken};
use kvorum_ring::KeyHash;
use kvorum_store::ShardOptions;

use crate::cluster::{Cluster, Settings, bucket, error, get_done, key, values};

/// A client that sends its latest session token with each request.
#[derive(Default)]
struct Client {
    token: SessionToken,
}

impl Client {
    fn ask(&self, cluster: &mut Cluster, node: usize, request: Request) -> u64 {
        let (session, request) = (self.token.clone(), Box::new(request));
        cluster.ask(node, Request::InSession { session, request })
    }

    /// Waits for the reply and stores its token. Advances time if the coordinator is still waiting for the last owner.
    fn hear(&mut self, cluster: &mut Cluster, request: u64) -> Response {
        cluster.settle();
        if cluster.reply(request).is_none() {
            cluster.pass_ms(20);
        }
        match cluster.reply(request).cloned().expect("an answer within a session's patience") {
            Response::InSession { session, response } => {
                self.token = session;
                *response
            }
            response => response,
        }
    }

    fn call(&mut self, cluster: &mut Cluster, node: usize, request: Request) -> Response {
        let request = self.ask(cluster, node, request);
        self.hear(cluster, request)
    }

    fn put(&mut self, cluster: &mut Cluster, node: usize, key: &Key, value: &str) {
        let put = cluster.put_request(key, value, Replaces::Latest);
        let response = self.call(cluster, node, Request::Put(put));
        assert!(matches!(response, Response::Put(_)), "{response:?}");
    }

    /// Reads with R = 1, so that only the session prevents a stale result.
    fn get(&mut self, cluster: &mut Cluster, node: usize, key: &Key) -> Response {
        let mut get = cluster.get_request(key);
        get.options.r = Some(1);
        self.call(cluster, node, Request::Get(get))
    }

    fn read(&mut self, cluster: &mut Cluster, node: usize, key: &Key) -> GetDone {
        get_done(self.get(cluster, node, key))
    }

    fn listed(&self) -> usize {
        let session = Session::open(&self.token).unwrap();
        (0..=SESSION_VERSIONS)
            .rev()
            .find(|free| session.has_room(*free))
            .map_or(0, |free| SESSION_VERSIONS - free)
    }
}

/// A cluster whose third owner was down during the session's latest write, and is back with a stale record.
fn written_without_the_third() -> (Cluster, Vec<usize>, Client) {
    let mut cluster = Cluster::new(3);
    let owners = cluster.owners(&key("k"));
    let mut client = Client::default();
    client.put(&mut cluster, owners[0], &key("k"), "old");
    assert_eq!(client.listed(), 0, "all owners have it");
    cluster.kill(owners[2]);
    client.put(&mut cluster, owners[0], &key("k"), "new");
    assert_eq!(client.listed(), 1);
    cluster.restart(owners[2]);
    (cluster, owners, client)
}

#[test]
fn a_session_reads_what_it_wrote_through_an_owner_that_was_away() {
    let (mut cluster, owners, mut client) = written_without_the_third();
    // Without a session, R = 1 returns the stale local record before the other owners reply.
    let mut plain = cluster.get_request(&key("k"));
    plain.options.r = Some(1);
    let plain = cluster.ask(owners[2], Request::Get(plain));
    assert_eq!(values(&get_done(cluster.reply(plain).unwrap().clone())), ["old"]);
    let read = client.read(&mut cluster, owners[2], &key("k"));
    assert_eq!(values(&read), ["new"]);
}

#[test]
fn a_delete_through_an_owner_that_was_away_covers_the_write_of_its_session() {
    let (mut cluster, owners, mut client) = written_without_the_third();
    let delete = cluster.delete_request(&key("k"), Replaces::Latest);
    let response = client.call(&mut cluster, owners[2], Request::Delete(delete));
    assert!(matches!(response, Response::Put(_)), "{response:?}");
    assert!(client.read(&mut cluster, owners[0], &key("k")).values.is_empty());
}

#[test]
fn a_delete_fails_if_the_write_of_its_session_cannot_be_read() {
    let (mut cluster, owners, mut client) = written_without_the_third();
    owners[..2].iter().for_each(|owner| cluster.kill(*owner));
    let mut delete = cluster.delete_request(&key("k"), Replaces::Latest);
    delete.options.w = Some(1);
    let refused = error(client.call(&mut cluster, owners[2], Request::Delete(delete)));
    assert!(matches!(refused, RequestError::SessionUnmet { .. }), "{refused}");
}

#[test]
fn a_version_leaves_the_token_once_all_owners_are_known_to_hold_it() {
    let (mut cluster, owners, mut client) = written_without_the_third();
    client.read(&mut cluster, owners[0], &key("k"));
    assert_eq!(client.listed(), 1, "the third owner was repaired after the answer");
    client.read(&mut cluster, owners[0], &key("k"));
    assert_eq!(client.listed(), 0);
}

#[test]
fn a_session_is_told_that_it_cannot_be_met_and_is_never_shown_less() {
    let (mut cluster, owners, mut client) = written_without_the_third();
    cluster.kill(owners[0]);
    cluster.kill(owners[1]);
    let token = client.token.clone();
    let response = client.get(&mut cluster, owners[2], &key("k"));
    let RequestError::SessionUnmet { heard: 1, of: 3, causes } = error(response) else { panic!() };
    assert_eq!((causes.len(), &client.token), (2, &token));
    assert_eq!(cluster.nodes[owners[2]].engine.stats().sessions_unmet, 1);
    cluster.restart(owners[0]);
    assert_eq!(values(&client.read(&mut cluster, owners[2], &key("k"))), ["new"]);
}

#[test]
fn an_owner_that_hangs_keeps_a_session_waiting_no_longer_than_its_deadline() {
    let (mut cluster, owners, mut client) = written_without_the_third();
    cluster.kill(owners[1]);
    cluster.cuts.push((owners[2], owners[0]));
    let mut get = cluster.get_request(&key("k"));
    get.options.r = Some(1);
    let request = client.ask(&mut cluster, owners[2], Request::Get(get));
    cluster.pass_ms(30);
    assert_eq!(cluster.reply(request), None);
    cluster.pass_ms(10_000);
    let response = client.hear(&mut cluster, request);
    assert!(matches!(error(response), RequestError::SessionUnmet { heard: 1, .. }));
}

#[test]
fn what_a_session_was_shown_it_is_shown_again_although_it_was_written_by_others() {
    let (mut cluster, owners, _) = written_without_the_third();
    let mut reader = Client::default();
    cluster.kill(owners[2]);
    assert_eq!(values(&reader.read(&mut cluster, owners[1], &key("k"))), ["new"]);
    cluster.restart(owners[2]);
    assert_eq!(values(&reader.read(&mut cluster, owners[2], &key("k"))), ["new"]);
}

#[test]
fn a_deleted_value_is_not_shown_again_by_an_owner_that_missed_the_delete() {
    let (mut cluster, owners, mut client) = written_without_the_third();
    cluster.kill(owners[2]);
    let delete = cluster.delete_request(&key("k"), Replaces::Latest);
    client.call(&mut cluster, owners[0], Request::Delete(delete));
    cluster.restart(owners[2]);
    let read = client.read(&mut cluster, owners[2], &key("k"));
    assert!(read.values.is_empty() && read.context.is_some(), "{read:?}");
}

#[test]
fn a_session_finds_what_fallbacks_hold_for_owners_that_were_all_away() {
    let mut cluster = Cluster::new(6);
    let (owners, fallbacks) = (cluster.owners(&key("k")), cluster.fallbacks(&key("k")));
    cluster.put(owners[0], &key("k"), "old", Replaces::Latest);
    owners.iter().for_each(|owner| cluster.kill(*owner));
    let mut client = Client::default();
    client.put(&mut cluster, fallbacks[0], &key("k"), "new");
    assert_eq!(values(&client.read(&mut cluster, fallbacks[1], &key("k"))), ["new"]);
    // The owners return while hinted handoff is paused.
    for fallback in &fallbacks {
        cluster.tell(*fallback, Input::TaskPaused { kind: TaskKind::Hints, paused: true });
    }
    owners.iter().for_each(|owner| cluster.restart(*owner));
    assert_eq!(values(&cluster.get(owners[1], &key("k"))), ["old"]);
    assert_eq!(values(&client.read(&mut cluster, owners[1], &key("k"))), ["new", "old"]);
}

#[test]
fn fallbacks_alone_do_not_answer_a_session_that_has_seen_what_all_owners_hold() {
    let mut cluster = Cluster::new(6);
    let (owners, fallbacks) = (cluster.owners(&key("k")), cluster.fallbacks(&key("k")));
    let mut client = Client::default();
    client.put(&mut cluster, owners[0], &key("k"), "mine");
    owners.iter().for_each(|owner| cluster.kill(*owner));
    assert!(values(&cluster.get(fallbacks[0], &key("k"))).is_empty());
    let response = client.get(&mut cluster, fallbacks[0], &key("k"));
    assert!(matches!(error(response), RequestError::SessionUnmet { heard: 3, of: 6, .. }));
}

#[test]
fn what_nobody_has_although_all_answered_was_forgotten_and_is_asked_for_no_more() {
    let mut cluster = Cluster::new(3);
    let hash = KeyHash::of(bucket().as_bytes(), key("k").as_bytes());
    let mut session = Session::default();
    session.add(hash, &[Dot::new(Actor(7), 3)]);
    let mut client = Client { token: session.token() };
    let read = client.read(&mut cluster, 0, &key("k"));
    assert!(read.values.is_empty() && read.complete);
    assert_eq!(client.token, SessionToken::default());
}

/// A session that deleted a key while an owner was down, and the cluster after it has removed the tombstone.
fn collected() -> (Cluster, Vec<usize>, Client) {
    let engine =
        EngineOptions { gc_every_ms: 1_000, gc_rest_ms: 10_000, ..Settings::default().engine };
    let mut cluster = Cluster::with(3, Settings { engine, ..Settings::default() });
    let owners = cluster.owners(&key("k"));
    let mut client = Client::default();
    client.put(&mut cluster, owners[0], &key("k"), "old");
    cluster.kill(owners[2]);
    let delete = cluster.delete_request(&key("k"), Replaces::Latest);
    client.call(&mut cluster, owners[0], Request::Delete(delete));
    assert_eq!(client.listed(), 1, "one owner lacks the delete");
    cluster.restart(owners[2]);
    (0..400).for_each(|_| cluster.pass_ms(100));
    assert!(cluster.holdings(&key("k")).iter().all(Option::is_none), "it was reclaimed");
    (cluster, owners, client)
}

#[test]
fn a_session_whose_tombstone_was_removed_reads_on() {
    let (mut cluster, owners, mut client) = collected();
    let mut other = Client { token: client.token.clone() };
    let read = client.read(&mut cluster, owners[1], &key("k"));
    assert!(read.values.is_empty() && read.complete);
    assert_eq!(client.listed(), 0);
    cluster.put(owners[1], &key("k"), "new", Replaces::Latest);
    assert_eq!(values(&other.read(&mut cluster, owners[2], &key("k"))), ["new"]);
    assert_eq!(other.listed(), 0);
}

#[test]
fn a_session_whose_tombstone_was_removed_reads_on_while_an_owner_is_away() {
    let (mut cluster, owners, mut client) = collected();
    let mut other = Client { token: client.token.clone() };
    cluster.kill(owners[2]);
    assert!(client.read(&mut cluster, owners[1], &key("k")).values.is_empty());
    assert_eq!(client.listed(), 0);
    // A restarted owner has forgotten which tombstones it removed, so it needs replies from all owners.
    cluster.kill(owners[0]);
    cluster.restart(owners[0]);
    let response = other.get(&mut cluster, owners[0], &key("k"));
    assert!(matches!(error(response), RequestError::SessionUnmet { .. }));
    assert!(other.read(&mut cluster, owners[1], &key("k")).values.is_empty());
}

#[test]
fn past_the_tokens_room_reads_are_strict_and_miss_nothing() {
    let mut cluster = Cluster::new(3);
    let away = cluster.owners(&key("k"))[2];
    let here = cluster.owners(&key("k"))[0];
    cluster.kill(away);
    let mut client = Client::default();
    let keys: Vec<Key> = (0..40).map(|number| key(&format!("k{number}"))).collect();
    for key in &keys {
        client.put(&mut cluster, here, key, "mine");
    }
    let session = Session::open(&client.token).unwrap();
    assert!(session.is_strict() && !session.has_room(1));
    cluster.restart(away);
    for key in &keys {
        let read = client.read(&mut cluster, away, key);
        assert_eq!(values(&read), ["mine"], "{key:?}");
    }
    assert_eq!(client.listed(), 0, "what a strict read has shown needs no place");
}

#[test]
fn a_session_without_room_writes_to_owners_alone_so_that_strict_reads_meet_it() {
    let mut cluster = Cluster::new(6);
    let owners = cluster.owners(&key("k"));
    let mut session = Session::default();
    let dots: Vec<Dot> = (0..32).map(|actor| Dot::new(Actor(actor), 1)).collect();
    session.add(KeyHash(1), &dots);
    let mut client = Client { token: session.token() };
    owners[1..].iter().for_each(|owner| cluster.kill(*owner));
    let mut put = cluster.put_request(&key("k"), "v", Replaces::Latest);
    put.options.w = Some(1);
    let response = client.call(&mut cluster, owners[0], Request::Put(put.clone()));
    assert!(matches!(error(response), RequestError::Unavailable { needed: 2, .. }));
    let mut fresh = Client::default();
    assert!(matches!(fresh.call(&mut cluster, owners[0], Request::Put(put)), Response::Put(_)));
}

#[test]
fn a_batch_is_one_request_of_its_session() {
    let store = ShardOptions {
        pending_bytes: 1 << 20,
        unindexed_records: 1_000,
        table_bytes: 1 << 20,
        ..ShardOptions::small()
    };
    let mut cluster = Cluster::with(3, Settings { store, ..Settings::default() });
    let (away, here) = (cluster.owners(&key("k"))[2], cluster.owners(&key("k"))[0]);
    cluster.kill(away);
    let mut client = Client::default();
    for count in [3, 50] {
        let keys: Vec<Key> = (0..count).map(|number| key(&format!("{count}/{number}"))).collect();
        let item = |key: &Key| PutItem {
            key: key.clone(),
            value: Bytes::from_static(b"mine"),
            replaces: Replaces::Latest,
            operation: cluster.new_operation(),
            expires_at_ms: None,
            ttl_ms: None,
        };
        let items = keys.iter().map(item).collect();
        let options = RequestOptions::new(cluster.new_operation());
        let put = BatchPut::new(bucket(), items, options.clone());
        let done = client.call(&mut cluster, here, Request::BatchPut(put));
        let Response::BatchPut(done) = done else { panic!("{done:?}") };
        assert!(done.outcomes.iter().all(|one| matches!(one, PutOutcome::Done(_))), "{done:?}");
        assert_eq!(Session::open(&client.token).unwrap().is_strict(), count == 50);
        cluster.restart(away);
        let options = RequestOptions { r: Some(1), ..options };
        let get = BatchGet::new(bucket(), keys, options);
        let Response::BatchGet(read) = client.call(&mut cluster, away, Request::BatchGet(get))
        else {
            panic!()
        };
        for outcome in read.outcomes {
            let GetOutcome::Done(done) = outcome else { panic!("{outcome:?}") };
            assert_eq!(values(&done), ["mine"]);
        }
        cluster.kill(away);
    }
}

#[test]
fn a_session_counts_its_own_increments() {
    let settings = Settings { rule: MergeRule::Counter, ..Settings::default() };
    let mut cluster = Cluster::with(3, settings);
    let owners = cluster.owners(&key("k"));
    let mut client = Client::default();
    cluster.kill(owners[2]);
    let options = RequestOptions::new(cluster.new_operation());
    let (bucket, change) = (bucket(), Operation::Increment { by: 5 });
    let update = Update::new(bucket, key("k"), change, options);
    client.call(&mut cluster, owners[0], Request::Update(update));
    cluster.restart(owners[2]);
    match client.get(&mut cluster, owners[2], &key("k")) {
        Response::Merged(done) => {
            assert_eq!(done.value, Some(Joined::Counter { negative: false, magnitude: 5 }));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn what_is_no_token_and_what_no_session_can_ask_is_refused() {
    let mut cluster = Cluster::new(3);
    let invalid = RequestError::InvalidArgument { argument: ArgumentKind::Session };
    let mut client = Client { token: SessionToken::from_bytes(&b"\x01\xff"[..]) };
    assert_eq!(error(client.get(&mut cluster, 0, &key("k"))), invalid);
    let mut client = Client::default();
    let options = RequestOptions::new(cluster.new_operation());
    let list = List {
        bucket: bucket(),
        prefix: Bytes::new(),
        after: None,
        limit: 1,
        partial: false,
        options,
        delimiter: Bytes::new(),
        quorum: false,
    };
    assert_eq!(error(client.call(&mut cluster, 0, Request::List(list))), invalid);
    let (session, request) = (SessionToken::default(), cluster.get_request(&key("k")));
    let nested = Request::InSession { session, request: Box::new(Request::Get(request)) };
    assert_eq!(error(client.call(&mut cluster, 0, nested)), invalid);
}
