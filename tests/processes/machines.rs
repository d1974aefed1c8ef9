//! Several nodes on each machine, deployed and replaced with an operator's commands.

use std::fs;

use crate::kv::Run;
use crate::site::{Site, free_bases};

fn kv(site: &Site, words: &str) -> Run {
    site.kv(&words.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_machine_that_is_lost_while_a_node_is_down_is_replaced_without_losing_a_value() {
    let machine = |name| format!("--node={name}=127.0.0.1:{},nodes=2", free_bases(2));
    let mut site =
        Site::init(0, &[&machine("m1"), &machine("m2"), &machine("m3"), "--partitions=8"]);
    ["m1", "m2"].iter().for_each(|name| site.start_node(name));
    for name in ["m3-1", "m3-2"] {
        site.spawn(name, &["node", "start", &format!("cluster/m3/{name}")]);
    }
    let status = site.patiently(&["status"]).text();
    assert!(status.contains("3 machines: losing one loses no acknowledged write"), "{status}");
    for (machine, is_new) in [("m2", false), ("m22", true)] {
        let invite =
            format!("cluster invite n9 --machine {machine} --ca cluster/authority --timeout 60s");
        let warnings = kv(&site, &invite).expect(0).stderr;
        assert_eq!(warnings.contains("counts as a new machine"), is_new, "{warnings}");
    }
    let invitation = site.invite("m4", &["--nodes", "2"]);
    let at = format!("127.0.0.1:{}", free_bases(2));
    site.spawn("m4", &["node", "join", &invitation, "--at", &at, "cluster/m4"]);

    site.stop("m3-1");
    let large: Vec<u8> = (0..2_000_000_u32).map(|number| (number % 251) as u8).collect();
    fs::write(site.home().join("large"), &large).expect("written");
    site.patiently(&["put", "large", "--file", "large"]);
    (0..8).for_each(|key| drop(kv(&site, &format!("put k{key} v --timeout 30s")).expect(0)));
    site.stop("m1");
    fs::remove_dir_all(site.directory("m1")).expect("removed");
    assert!(site.patiently(&["get", "large"]).stdout == large);

    site.spawn("m3-1", &["node", "start", "cluster/m3/m3-1"]);
    let plan =
        kv(&site, "cluster replace m1 m4 --nodes 2 --lost --yes --timeout 30s").expect(0).text();
    assert!(
        plan.contains("afterwards 3 machines") && plan.contains("or any one machine"),
        "{plan}"
    );
    for key in 0..8 {
        assert_eq!(site.patiently(&["get", &format!("k{key}"), "--strict"]).text(), "v");
    }
}

#[test]
fn revoking_a_machines_invitation_revokes_all_its_nodes() {
    let mut site = Site::make(1);
    site.start_node("n1");
    site.patiently(&["status"]);
    let invitation = site.invite("m", &["--nodes", "2"]);
    let at = format!("127.0.0.1:{}", free_bases(2));
    kv(&site, &format!("node join {invitation} --at {at} m --no-start")).expect(0);
    kv(&site, &format!("cert revoke {invitation} --ca cluster/authority")).expect(0);
    for node in ["m-1", "m-2"] {
        let run = kv(&site, &format!("cert renew --dir m/{node} --ca cluster/authority"));
        assert!(run.code != Some(0) && run.stderr.contains("revoked"), "{run:?}");
    }
}

#[test]
fn conflicting_machines_are_refused() {
    let site = Site::make(1);
    for (nodes, told) in [
        ("m=a:7400,nodes=0", "1 to 64 nodes"),
        ("m=a:65530,nodes=3", "too high"),
        ("m=a:7400,nodes=2 --node n=a:7500", "both on a"),
        ("m=a:7400,nodes=2 --node m=b:7400", "is taken"),
        ("client=a:7400,nodes=2", "is taken"),
    ] {
        let run = kv(&site, &format!("cluster init --out other --node {nodes}")).expect(2);
        assert!(run.stderr.contains(told) && !site.home().join("other").exists(), "{run:?}");
    }
}
