//! `kv lock`: mutual exclusion, fencing tokens, and the end of a command whose lease is lost.

use std::fs;
use std::process::Child;

use crate::consensus::{on, site};
use crate::dev::gone;
use crate::site::Site;
use crate::until::until;

/// Starts a holder whose command ignores SIGTERM. Returns it, and the process id of that command's child.
fn hold(site: &Site, name: &str) -> (Child, u32) {
    let script = format!("trap '' TERM; sleep 900 & echo $! > {name}; wait");
    let holder = site.command(&["lock", name, "--ttl", "10s", "--", "sh", "-c", &script]).spawn();
    let pid = until("the command runs", || {
        fs::read_to_string(site.home().join(name)).ok()?.trim().parse().ok()
    });
    (holder.expect("kv starts"), pid)
}

#[test]
fn commands_run_one_at_a_time_with_rising_tokens() {
    let site = site(1);
    let script =
        "mkdir inside && echo $KV_LOCK_TOKEN >> tokens && sleep 0.1 && rmdir inside && exit 42";
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                site.kv(&["lock", "job", "--ttl", "5m", "--", "sh", "-c", script]).expect(42)
            });
        }
    });
    let tokens = fs::read_to_string(site.home().join("tokens")).expect("written");
    let tokens: Vec<u64> = tokens.lines().map(|line| line.parse().expect("a number")).collect();
    assert!(tokens.len() == 4 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    site.kv(&["lock", "job", "--", "./missing"]).expect(2);
    on(&site, "put job other --if-absent").expect(0);
    assert!(
        site.kv(&["lock", "job", "--no-wait", "--", "true"]).expect(4).stderr.contains("other")
    );
    site.kv(&["lock", "job", "--bucket", "default", "--", "true"]).expect(2);
}

#[test]
fn a_command_ends_with_its_lease_or_with_kv() {
    let mut site = site(1);
    let [mut taken, mut killed, mut cut_off] =
        ["taken", "killed", "cut-off"].map(|name| hold(&site, name));
    let revision = || on(&site, "get cut-off --json").json()["revision"].as_u64();
    let first = revision();
    killed.0.kill().and_then(|()| killed.0.wait()).expect("it ends");
    on(&site, "put taken other").expect(0);
    assert_eq!(taken.0.wait().expect("it ends").code(), Some(9));
    assert_eq!(on(&site, "get taken").expect(0).text(), "other");
    until("the lease is renewed", || (revision() > first).then_some(()));
    site.stop("n1");
    assert_eq!(cut_off.0.wait().expect("it ends").code(), Some(9));
    gone(&[taken.1, killed.1, cut_off.1]);
}
