//! The cost per node grows slowly with cluster size, both idle and during a change. `kv sim scale` runs larger clusters.

use kvorum_simulations::scale::{ScaleError, ScaleOptions, ScaleReport, run};

fn options(nodes: u16) -> ScaleOptions {
    ScaleOptions { nodes, loss_percent: 10, rest_s: 30, seed: 0 }
}

#[test]
fn thirty_nodes_cost_each_hardly_more_than_ten() {
    let [ten, thirty] = [10, 30].map(|nodes| run(&options(nodes)).expect("the change ends"));
    let both = format!("kv sim scale --nodes 10,30 --seconds 30\n{ten:?}\n{thirty:?}");
    // Gossip traffic and durations depend on which packets are lost, so they get absolute bounds below.
    let steady: [fn(&ScaleReport) -> u64; 2] = [
        |report| report.rest.bytes_per_s - report.rest.membership,
        |report| report.change.bytes_per_node_and_member,
    ];
    for figure in steady {
        // Allow logarithmic growth: log 30 / log 10 is 1.48.
        assert!(figure(&thirty) * 100 <= figure(&ten) * 148, "{both}");
    }
    for ScaleReport { rest, change, false_downs, .. } in [ten, thirty] {
        assert!((500..5_000).contains(&rest.bytes_per_s), "{both}");
        assert!(change.agreed_ms < 1_000 && change.ended_ms < 6_000, "{both}");
        assert!(change.bytes_per_node < 1_500_000 && false_downs == 0, "{both}");
    }
}

#[test]
fn results_are_deterministic_and_invalid_options_are_refused() {
    let small = ScaleOptions { rest_s: 1, ..options(2) };
    assert_eq!(run(&small).expect("the change ends"), run(&small).expect("the change ends"));
    assert_eq!(run(&options(1)), Err(ScaleError::OutOfRange));
    assert_eq!(run(&ScaleOptions { loss_percent: 100, ..small }), Err(ScaleError::OutOfRange));
}
