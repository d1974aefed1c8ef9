//! One node aborts abandoned uploads after 30 days. A single wrong clock does not make that happen earlier.

use kvorum_node::engine::{EngineOptions, Input};
use kvorum_protocol::Actor;
use kvorum_protocol::message::{RequestError, TaskKind};

use crate::cluster::{Cluster, Settings, error, key};
use crate::uploads::{begin, finish, open};

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

fn cluster(ask_clock_every_ms: u64) -> Cluster {
    let settings = Settings::default();
    let abandoned_every_ms = DAY_MS;
    let engine = EngineOptions { abandoned_every_ms, ask_clock_every_ms, ..settings.engine };
    Cluster::with(5, Settings { engine, ..settings })
}

fn pass_days(cluster: &mut Cluster, days: u64) {
    for _ in 0..days {
        cluster.pass_ms(DAY_MS);
        cluster.pass_ms(1);
    }
}

fn names(cluster: &mut Cluster) -> Vec<Actor> {
    open(cluster, 4).into_iter().map(|open| open.upload).collect()
}

#[test]
fn an_upload_is_given_up_after_30_days_and_its_client_is_told() {
    let mut cluster = cluster(0);
    let began_ms = cluster.now.wall_ms;
    let [old, ended, young] = ["old", "ended", "young"].map(key);
    let [upload, value] = [&old, &ended].map(|key| begin(&mut cluster, 1, key));
    pass_days(&mut cluster, 29);
    finish(&mut cluster, 2, &ended, value);
    let late = begin(&mut cluster, 1, &young);
    let found: Vec<(Actor, u64)> = open(&mut cluster, 4)
        .into_iter()
        .map(|open| (open.upload, open.begun_ms - began_ms))
        .collect();
    assert_eq!(found, [(upload, 0), (late, 29 * DAY_MS + 29)]);
    pass_days(&mut cluster, 2);
    assert_eq!(names(&mut cluster), [late]);
    let answer = finish(&mut cluster, 3, &old, upload);
    assert_eq!(error(answer), RequestError::NoSuchUpload);
    assert_eq!(cluster.get(3, &ended).values.len(), 1);
}

#[test]
fn one_node_looks_for_all_and_another_one_while_it_is_away() {
    for is_away in [false, true] {
        let mut cluster = cluster(0);
        let upload = begin(&mut cluster, 1, &key("k"));
        let pause = |paused| Input::TaskPaused { kind: TaskKind::Collections, paused };
        cluster.tell(0, pause(true));
        pass_days(&mut cluster, 40);
        assert_eq!(names(&mut cluster), [upload], "the others leave it to the first");
        match is_away {
            true => cluster.kill(0),
            false => cluster.tell(0, pause(false)),
        }
        pass_days(&mut cluster, 1);
        assert_eq!(names(&mut cluster), []);
    }
}

#[test]
fn a_wrong_clock_gives_nothing_up_while_most_are_right() {
    let mut cluster = cluster(10_000);
    cluster.settle();
    cluster.nodes[0].ahead_ms = 60 * DAY_MS as i64;
    cluster.pass_ms(10_000);
    let uploads = [0, 1].map(|node| begin(&mut cluster, node, &key(&format!("k{node}"))));
    pass_days(&mut cluster, 2);
    assert_eq!(names(&mut cluster), uploads);
    pass_days(&mut cluster, 29);
    assert_eq!(names(&mut cluster), []);
}
