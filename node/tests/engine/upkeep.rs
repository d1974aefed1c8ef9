//! The background scheduler controls the store's compaction and scrubbing.

use kvorum_node::engine::Input;
use kvorum_protocol::message::TaskKind;
use kvorum_store::Upkeep;

use crate::cluster::Cluster;

#[test]
fn the_store_is_told_once_what_an_operator_pauses() {
    let mut cluster = Cluster::new(1);
    let mut told = |kind, paused| {
        cluster.tell(0, Input::TaskPaused { kind, paused });
        cluster.nodes[0].engine.upkeep()
    };
    let usual = Upkeep::default();
    assert_eq!(told(TaskKind::Compactions, true), Upkeep { compacts: false, ..usual });
    let neither = Upkeep { compacts: false, scrub_percent: 0 };
    assert_eq!(told(TaskKind::Scrubs, true), neither);
    assert_eq!(told(TaskKind::Hints, true), neither);
    assert_eq!(told(TaskKind::Scrubs, false), Upkeep { compacts: false, ..usual });
    assert_eq!(told(TaskKind::Compactions, false), usual);
    assert_eq!(cluster.nodes[0].disk.upkeeps, 4, "only what changed is said");
}
