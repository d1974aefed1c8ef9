//! The mirror while nodes join the source. `tests/backup` has its other tests, whose clusters cannot grow.

use std::fs;

use crate::catalog::run;
use crate::site::Site;
use crate::until::until;

const DAMAGED: i32 = 7;
const KEYS: usize = 60;
const MIRROR: &str = "mirror --to west/config.toml --to-token-file token --state state";

/// A source and a target of one node each. The source has a bucket with one copy of each key.
fn clusters() -> (Site, Site) {
    let (east, west) = (Site::start(1), Site::start(1));
    let token = run(&west, "auth create mirror --bucket *:read,write,admin").expect(0);
    fs::write(east.home().join("token"), token.stdout).expect("written");
    std::os::unix::fs::symlink(west.directory("client"), east.home().join("west")).expect("linked");
    run(&east, "bucket create orders --n 1").expect(0);
    (east, west)
}

fn join(site: &mut Site) {
    site.add("n2");
    run(site, "cluster join n2 --yes --wait").expect(0);
}

fn count_keys(site: &Site) -> usize {
    run(site, "ls --bucket orders").text().lines().count()
}

#[test]
fn the_loss_of_a_node_that_joined_between_two_runs_is_not_copied() {
    let (mut east, west) = clusters();
    for number in 0..KEYS {
        run(&east, &format!("put k{number} paid --bucket orders")).expect(0);
    }
    let once = format!("{MIRROR} --once");
    run(&east, &once).expect(0);
    join(&mut east);
    east.stop("n2");
    for folder in ["log", "index"] {
        fs::remove_dir_all(east.directory("n2").join(folder)).expect("removed");
    }
    east.start_node("n2");
    east.is_healthy();
    // With most of the keys back, the guard against mass deletes does not apply.
    for number in 0..KEYS / 2 {
        run(&east, &format!("put k{number} paid --bucket orders")).expect(0);
    }
    assert!(count_keys(&east) < KEYS);

    run(&east, &once).expect(DAMAGED);
    assert_eq!(count_keys(&west), KEYS);
}

#[test]
fn a_stopping_mirror_copies_the_writes_on_a_node_that_has_just_joined() {
    let (mut east, west) = clusters();
    run(&east, "put first paid --bucket orders").expect(0);
    east.spawn("mirror", &Vec::from_iter(MIRROR.split(' ')));
    until("the mirror runs", || (count_keys(&west) == 1).then_some(()));
    join(&mut east);
    let is_on_new_node = |key: &String| {
        let places = run(&east, &format!("ring where {key} --bucket orders")).expect(0).text();
        places.lines().any(|line| line.contains("owner") && line.contains("n2"))
    };
    let key =
        (0..KEYS).map(|number| format!("k{number}")).find(is_on_new_node).expect("n2 owns half");
    run(&east, &format!("put {key} paid --bucket orders")).expect(0);

    east.stop("mirror");
    assert_eq!(count_keys(&west), 2);
}
