//! The retry rules of `consensus` buckets.

use std::sync::Arc;

use kvorum_client::{Bucket, Client, limits};
use kvorum_protocol::message::{ArgumentKind, PutItem, PutOutcome, Request};
use kvorum_protocol::{Key, Replaces, RequestError, RequestOptions};
use tokio::sync::Notify;

use crate::scripted::Reaction::{Await, Fail, Hang, Hangup, Items};
use crate::scripted::{Cluster, Node};

const FAILED: RequestError = RequestError::ConditionFailed { revision: 7 };
const NO_VALUE: RequestError =
    RequestError::InvalidArgument { argument: ArgumentKind::NothingToDelete };
const LATER_US: u64 = 1 << 55;
const STALE: RequestError = RequestError::StaleOperation { time_us: LATER_US };

/// The bucket, and the owners of its key `k`.
async fn start(nodes: u128) -> (Bucket, Vec<Arc<Node>>) {
    let cluster = Cluster::start(nodes).await;
    let client = cluster.client().await;
    let place = client.topology().place_of(&"locks".parse().unwrap(), &Key::new("k").unwrap());
    let owners = place.unwrap().owners.into_iter().map(|id| Arc::clone(cluster.node(id)));
    (client.bucket("locks").unwrap(), owners.collect())
}

fn attempts(node: &Node) -> Vec<RequestOptions> {
    node.asked().iter().filter_map(|request| request.options().cloned()).collect()
}

#[tokio::test]
async fn only_an_unwrapped_refusal_of_a_retry_settles_all_attempts() {
    let (bucket, owners) = start(1).await;
    let wrapped = NO_VALUE.of_retry(Client::draw_operation());
    for (refusal, settles) in [(FAILED, true), (NO_VALUE, true), (wrapped, false)] {
        owners[0].script([Hangup, Fail(refusal.clone()), Fail(refusal)]);
        for delete in [bucket.delete("k"), bucket.delete("k").retry()] {
            let error = delete.send().await.unwrap_err();
            assert_eq!(error.is_not_applied(), settles, "{error:?}");
        }
    }
}

#[tokio::test]
async fn a_refusal_is_not_final_while_a_hedge_is_in_flight() {
    for refusal in [FAILED, STALE] {
        let (bucket, owners) = start(2).await;
        let [first, hedge]: [Arc<Notify>; 2] = Default::default();
        owners[0].script([Await(first.clone(), Some(refusal))]);
        owners[1].script([Await(hedge.clone(), None)]);
        let release = async {
            while owners[1].asked().is_empty() {
                tokio::task::yield_now().await;
            }
            first.notify_one();
            // This response follows the refusal on the same connection.
            bucket.get("k").send().await.unwrap();
            hedge.notify_one();
        };
        let (put, ()) = tokio::join!(bucket.put("k", "v").if_absent().send(), release);
        assert_eq!(put.unwrap().operation, attempts(&owners[0])[0].operation);
    }
}

#[tokio::test]
async fn a_stale_operation_gets_a_later_time_unless_it_is_in_doubt() {
    let (bucket, owners) = start(1).await;
    owners[0].script([Fail(STALE)]);
    let later = bucket.put("k", "v").send().await.unwrap().operation;
    let [first, second] = &attempts(&owners[0])[..] else { panic!("not two attempts") };
    assert_eq!((second.operation, second.retry), (later, false));
    assert!(later.is_same(first.operation) && later.time_us() >= LATER_US);

    for refusal in [STALE, STALE.of_retry(later)] {
        owners[0].script([Hangup, Fail(refusal)]);
        let error = bucket.put("k", "v").send().await.unwrap_err();
        assert!(!error.is_not_applied() && error.operation.time_us() < LATER_US, "{error:?}");
    }
}

fn item(key: &'static str) -> PutItem {
    PutItem {
        key: Key::new(key).unwrap(),
        value: "v".into(),
        replaces: Replaces::Revision { revision: 0 },
        operation: Client::draw_operation(),
        expires_at_ms: None,
        ttl_ms: None,
    }
}

#[tokio::test]
async fn a_stale_item_of_a_batch_gets_a_later_time_unless_it_is_in_doubt() {
    let (bucket, owners) = start(1).await;
    let items = ["applied", "stale", "in doubt"].map(item);
    let in_doubt = STALE.of_retry(items[2].operation);
    owners[0].script([Items(vec![None, Some(STALE), Some(in_doubt.clone())]), Items(vec![None])]);
    let done = bucket.put_batch(items.to_vec()).send().await.unwrap();
    assert!(matches!(done.outcomes[..2], [PutOutcome::Done(_), PutOutcome::Done(_)]), "{done:?}");
    assert_eq!(done.outcomes[2], PutOutcome::Failed { error: in_doubt });
    let [_, Request::BatchPut(second)] = &owners[0].asked()[..] else { panic!("not two batches") };
    let [again] = &second.items[..] else { panic!("{second:?}") };
    assert!(again.operation.is_same(items[1].operation) && again.operation.time_us() >= LATER_US);
}

#[tokio::test]
async fn a_batch_is_not_hedged() {
    let (bucket, owners) = start(2).await;
    owners.iter().for_each(|owner| owner.script([Hang]));
    // The deadline allows a hedge, but no retry.
    let batch = bucket.put_batch(vec![item("k")]).deadline(limits::SILENCE * 3 / 2);
    assert!(batch.send().await.unwrap_err().attempts <= 1);
}
