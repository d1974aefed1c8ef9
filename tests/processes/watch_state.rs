//! The state file of `kv watch` belongs to one cluster.

use crate::dev::{Dev, directory};

#[test]
fn a_watch_refuses_the_state_of_another_cluster_unless_told_otherwise() {
    let homes = [directory(), directory()];
    let [one, other] = homes.each_ref().map(|home| Dev::start(home.path(), 1));
    let state = homes[0].path().join("watch.state");
    let watch = ["watch", "--once", "--state", state.to_str().expect("text")];
    one.kv(&["put", "only-here", "v"]).expect(0);
    one.kv(&watch).expect(0);
    assert!(other.kv(&watch).expect(2).stderr.contains("a cluster with other nodes"));
    assert_eq!(one.kv(&watch).expect(0).text(), "", "the refusal left the file unchanged");
    let accepted = other.kv(&[&watch[..], &["--other-cluster"]].concat()).expect(0);
    assert!(accepted.text().contains("delete  only-here"));
    other.kv(&watch).expect(0);
}
