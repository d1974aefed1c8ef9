//! Clock skew: one node's wrong clock does not affect expiry, and `kv status` reports that node.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::certificates::figure;
use crate::dev::{Dev, directory};
use crate::kv::run;
use crate::site::{NODES, Site};
use crate::until::until;

/// A preloaded library that shifts the clock of a whole process, without support from the program under test.
const SHIFTED: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>
int clock_gettime(clockid_t id, struct timespec *time) {
  int (*real)(clockid_t, struct timespec *) = dlsym(RTLD_NEXT, "clock_gettime");
  int result = real(id, time);
  if (id == CLOCK_REALTIME) time->tv_sec += SHIFT;
  return result;
}
"#;

/// Builds a library that shifts a process's wall clock by `seconds`. `cc` is available because Rust links with it.
fn shifted_clock(home: &Path, seconds: i64) -> PathBuf {
    let (source, library) = (home.join("clock.c"), home.join(format!("clock{seconds}.so")));
    std::fs::write(&source, SHIFTED).expect("written");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", &format!("-DSHIFT=({seconds})"), "-o"]).arg(&library).arg(source);
    assert!(cc.status().expect("a C compiler").success());
    library
}

#[test]
fn expiry_is_correct_and_the_skew_is_reported_when_one_clock_is_an_hour_off() {
    let mut site = Site::start(3);
    let wrong = site.id("n3");
    let endpoints = NODES.map(|name| format!("tls://{}", site.endpoint(name)));
    let create = ["auth", "create", "short", "--bucket", "default:read", "--expires", "30m"];
    let token = site.home().join("token");
    std::fs::write(&token, site.kv(&create).expect(0).text()).expect("written");
    let token = token.to_str().expect("UTF-8");
    for seconds in [-3_600, 3_600] {
        let mut node = site.command(&["node", "start", "cluster/n3"]);
        node.env("LD_PRELOAD", shifted_clock(site.home(), seconds));
        site.stop("n3");
        site.adopt("n3", node);
        for name in NODES {
            let series = match name {
                "n3" => "kvorum_clock_offset_seconds ".to_owned(),
                _ => format!("kvorum_peer_clock_offset_seconds{{peer=\"{wrong}\"}}"),
            };
            until("the wrong clock is known", || {
                let diagnosis = site.kv(&["diag", "--json"]).json();
                let off = figure(&diagnosis, name, &series)?;
                ((off - seconds as f64).abs() < 5.0).then_some(())
            });
        }
        let keys = [0, 1, 2].map(|writer| (format!("long{writer}"), format!("short{writer}")));
        for ((long, short), endpoint) in keys.iter().zip(&endpoints) {
            site.kv(&["put", short, "v", "--ttl", "1s", "--endpoint", endpoint]).expect(0);
            site.kv(&["put", long, "v", "--ttl", "10m", "--endpoint", endpoint]).expect(0);
        }
        for (long, short) in keys {
            for endpoint in &endpoints {
                let get = |key: &str| site.kv(&["get", key, "--endpoint", endpoint]);
                assert_eq!(get(&long).expect(0).text(), "v");
                let bearer = ["get", &long, "--endpoint", endpoint, "--token-file", token];
                until("a token is valid", || (site.kv(&bearer).code == Some(0)).then_some(()));
                until("a value expires", || (get(&short).code == Some(1)).then_some(()));
            }
        }
    }
}

/// Restarts n1 with a fast clock and n2, but not n3, so that nobody can tell the time. Returns the library for n1's machine.
fn restart_with_unclear_time(site: &mut Site) -> PathBuf {
    site.kv(&["put", "session", "v", "--ttl", "30m"]).expect(0);
    site.kv(&["backup", "create", "repository"]).expect(0);
    NODES.into_iter().for_each(|name| site.stop(name));
    let fast_clock = shifted_clock(site.home(), 3_600);
    let mut node = site.command(&["node", "start", "cluster/n1"]);
    node.env("LD_PRELOAD", &fast_clock);
    site.adopt("n1", node);
    site.start_node("n2");
    let through_n1 = format!("tls://{}", site.endpoint("n1"));
    until("the nodes have compared their clocks", || {
        (site.kv(&["get", "session", "--endpoint", &through_n1]).code == Some(0)).then_some(())
    });
    fast_clock
}

#[test]
fn a_lock_on_the_machine_with_the_fast_clock_outlasts_the_return_of_a_node() {
    let mut site = Site::start(3);
    site.kv(&["bucket", "create", "locks", "--rule", "consensus"]).expect(0);
    let fast_clock = restart_with_unclear_time(&mut site);
    let script = "touch began; while [ ! -e end ]; do sleep 0.1; done; sleep 20";
    let mut lock = site.command(&["lock", "job", "--", "sh", "-c", script]);
    lock.env("LD_PRELOAD", &fast_clock);
    let holder = std::thread::spawn(move || run(lock, b""));
    until("the command runs", || site.home().join("began").exists().then_some(()));
    site.start_node("n3");
    std::fs::write(site.home().join("end"), "").expect("written");
    holder.join().expect("no panic").expect(0);
}

#[test]
fn a_restore_on_the_machine_with_the_fast_clock_deletes_nothing_while_a_node_is_down() {
    let mut site = Site::start(3);
    let fast_clock = restart_with_unclear_time(&mut site);
    let mut restore = site.command(&["restore", "repository", "--existing", "replace", "--delete"]);
    restore.env("LD_PRELOAD", &fast_clock);
    run(restore, b"").expect(0);
    assert_eq!(site.kv(&["get", "session"]).expect(0).text(), "v");
}

#[test]
fn a_last_write_that_has_expired_only_by_the_nodes_clocks_is_imported_without_an_error() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    dev.kv(&["bucket", "create", "seen", "--rule", "lossy-lww"]).expect(0);
    let export = until("the value is exported before it expires", || {
        dev.kv(&["put", "ada", "today", "--bucket", "seen", "--ttl", "1s"]).expect(0);
        let export = dev.kv(&["export", "--bucket", "seen"]).expect(0);
        export.text().contains("\"ada\"").then_some(export.stdout)
    });
    let is_absent = || dev.kv(&["get", "ada", "--bucket", "seen"]).code == Some(1);
    until("the value expires", || is_absent().then_some(()));
    let mut import = dev.command(&["import", "-", "--existing", "replace"]);
    import.env("LD_PRELOAD", shifted_clock(home.path(), -3_600));
    run(import, &export).expect(0);
    assert!(is_absent());
}

#[test]
fn a_token_is_not_refused_for_good_while_most_known_clocks_are_fast() {
    let mut site = Site::start(5);
    let create = ["auth", "create", "short", "--bucket", "default:read", "--expires", "30m"];
    std::fs::write(site.home().join("token"), site.kv(&create).expect(0).text()).expect("written");
    site.kv(&["put", "k", "v"]).expect(0);
    for name in ["n1", "n2", "n3", "n4", "n5"] {
        site.stop(name);
    }
    let fast_clock = shifted_clock(site.home(), 3_600);
    site.start_node("n3");
    for name in ["n1", "n2"] {
        let mut node = site.command(&["node", "start", &format!("cluster/{name}")]);
        node.env("LD_PRELOAD", &fast_clock);
        site.adopt(name, node);
    }
    let endpoint = format!("tls://{}", site.endpoint("n3"));
    let get = ["get", "k", "--endpoint", &endpoint, "--token-file", "token"];
    // Until n1 and n2 have heard the clock of n3, they know only fast ones, and call the token expired.
    for name in ["n1", "n2", "n3"] {
        let endpoint = format!("tls://{}", site.endpoint(name));
        until("the node cannot tell whether the token has expired", || {
            let ran = site.kv(&["get", "k", "--endpoint", &endpoint, "--token-file", "token"]);
            ran.stderr.contains("too few clocks").then(|| assert_ne!(ran.code, Some(5)))
        });
    }
    site.start_node("n4");
    site.start_node("n5");
    until("the token is valid", || (site.kv(&get).code == Some(0)).then_some(()));
}
