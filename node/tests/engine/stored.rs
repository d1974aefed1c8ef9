//! Export and import of stored values: an import takes effect once, and never wins over later writes.

use bytes::Bytes;
use kvorum_protocol::Replaces;
use kvorum_protocol::mergeable::{Joined, Operation};
use kvorum_protocol::message::{GetDone, MergeRule, Request, RequestOptions, Response, Update};

use crate::cluster::{Cluster, Settings, bucket, get_done, key, put_done, values};

/// A cluster, and an owner of the key.
fn cluster_of(rule: MergeRule) -> (Cluster, usize) {
    let cluster = Cluster::with(3, Settings { rule, ..Settings::default() });
    let owner = cluster.owners(&key("k"))[0];
    (cluster, owner)
}

fn update(cluster: &mut Cluster, node: usize, change: Operation) {
    let options = RequestOptions::new(cluster.new_operation());
    let update = Update::new(bucket(), key("k"), change, options);
    let response = cluster.call(node, Request::Update(update));
    assert!(matches!(response, Response::Update(_)), "{response:?}");
}

fn stored(cluster: &mut Cluster, node: usize) -> GetDone {
    let get = cluster.get_request(&key("k"));
    match cluster.call(node, Request::GetStored(get)) {
        Response::Stored(done) => done,
        other => panic!("not what is stored: {other:?}"),
    }
}

#[test]
fn a_counter_that_is_taken_in_through_every_owner_counts_once() {
    let (mut source, _) = cluster_of(MergeRule::Counter);
    // Use a different owner than in the target cluster: both clusters have the same seeds, so their actors would collide.
    let owner = source.owners(&key("k"))[1];
    assert_eq!(stored(&mut source, owner).values, []);
    update(&mut source, owner, Operation::Increment { by: 5 });
    let exported = stored(&mut source, owner).values.remove(0).value;

    let (mut target, owner) = cluster_of(MergeRule::Counter);
    update(&mut target, owner, Operation::Increment { by: 100 });
    for node in target.owners(&key("k")) {
        update(&mut target, node, Operation::Join { state: exported.clone() });
    }
    let get = target.get_request(&key("k"));
    match target.call(owner, Request::Get(get)) {
        Response::Merged(done) => {
            let sum = Joined::Counter { negative: false, magnitude: 105 };
            assert_eq!(done.value, Some(sum));
        }
        other => panic!("not a merged value: {other:?}"),
    }
}

#[test]
fn a_stamped_value_is_taken_in_where_nothing_later_was_written() {
    let (mut source, owner) = cluster_of(MergeRule::LossyLww);
    let put = source.put_request(&key("k"), "exported", Replaces::Latest);
    put_done(source.call(owner, Request::Put(put)));
    let stamped: Bytes = stored(&mut source, owner).values.remove(0).value;
    let restore = || Operation::Restore { stamped: stamped.clone(), expires_at_ms: None };

    let (mut target, owner) = cluster_of(MergeRule::LossyLww);
    update(&mut target, owner, restore());
    assert_eq!(stored(&mut target, owner).values[0].value, stamped, "with its stamp");
    target.pass_ms(1_000);
    let put = target.put_request(&key("k"), "later", Replaces::Latest);
    put_done(target.call(owner, Request::Put(put)));
    update(&mut target, owner, restore());
    let get = target.get_request(&key("k"));
    assert_eq!(values(&get_done(target.call(owner, Request::Get(get)))), ["later"]);
}
