//! Hostile clients must not disturb a normal workload.
//!
//! Normal clients run an open loop at 40 % of saturation ([`crate::pace`]): alone, then under attack, then alone again. The attackers use
//! all ports at once: plaintext TCP, TLS, QUIC and the peer port. [`kinds`] lists the attacks, and thousands of idle connections stay open.
//! Attacks are rate-limited and their CPU time is reported, because merely saturating the machine would show nothing about the nodes.
//!
//! Every normal operation must succeed, no node may exit or exceed its memory limit, and the attackers must change neither data nor
//! metadata.
//!
//! By default the test takes seconds and ignores latency. `KVORUM_HOSTILE_SECONDS=600 cargo test --release -p kvorum-cli --test processes
//! hostile -- --nocapture` runs for ten minutes with 10,000 connections, and fails if the p99 more than doubles under attack.
//! `KVORUM_HOSTILE_SEED` sets the seed, and `KVORUM_HOSTILE_RATE` the attacks per second.
//!
//! Hostile frames are built with the protocol's encoder and then truncated or corrupted.

mod attacks;
mod crowd;
mod early;
mod flood;
mod frames;
mod kinds;
mod replayed;
mod report;
mod targets;
mod workload;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvorum_protocol::AccessToken;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};

use crate::dev::{Dev, directory};
use crate::hostile::flood::{Flood, clients_of};
use crate::hostile::replayed::Recording;
use crate::hostile::report::{Attackers, Memory, Phase, Report};
use crate::hostile::targets::Targets;
use crate::hostile::workload::{Load, Workload};
use crate::kv;
use crate::site::Site;

/// The default duration of the attack.
const TIME: Duration = Duration::from_secs(6);

/// Runs of at least this length open 10,000 idle connections and, in a release build, check the p99.
const LONG: Duration = Duration::from_secs(60);

/// The maximum duration of the baseline phase without attackers.
const ALONE_MAX: Duration = Duration::from_secs(120);

/// The default number of attacks started per second.
const RATE: u64 = 100;

/// The load of the normal clients, as a fraction of their saturation throughput.
const PART: f64 = 0.4;

/// The memory limit per node. One source address may use half of the 256 MiB for large requests, and half of the 256 MiB for unread replies
/// (`node/src/runtime/limits.rs`). The rest is for the store's table and the idle connections.
const RESIDENT_MAX_MIB: u64 = 900;

#[test]
fn hostile_clients_hurt_nobody_else() {
    let time = setting("KVORUM_HOSTILE_SECONDS").map_or(TIME, Duration::from_secs);
    let seed = setting("KVORUM_HOSTILE_SEED").unwrap_or_else(rand::random);
    println!("KVORUM_HOSTILE_SEED={seed} KVORUM_HOSTILE_SECONDS={}", time.as_secs());
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .expect("up to the hard limit");

    let home = directory();
    let (dev, alone) = (Dev::start(home.path(), 3), Site::start(1));
    let targets = Arc::new(Targets::of(&dev, home.path(), &alone));
    let [reads, revoked] = tokens(&alone);
    let facts = facts(&dev, &alone);
    let pids: Vec<u32> = dev.node_pids().into_iter().chain([alone.pid("n1")]).collect();
    let rate = setting("KVORUM_HOSTILE_RATE").unwrap_or(RATE);
    let crowd = if time >= LONG { 10_000 } else { 1_000 };
    let flood = Flood { targets, seed, rate, crowd, reads, revoked };
    let report = runtime().block_on(play(flood, time, &pids));

    for pid in &pids {
        assert!(kv::is_running(*pid), "seed {seed}: a node has ended");
    }
    println!("{report}");
    assert_eq!(facts, self::facts(&dev, &alone), "seed {seed}: what the clusters know");
    let most = report.memory.iter().map(|memory| memory.in_all).max();
    assert!(most <= Some(RESIDENT_MAX_MIB), "seed {seed}: {:?}", report.memory);
    let nothing = report.attackers.tallies.shown_nothing();
    assert!(nothing.is_empty(), "seed {seed}: attacks that showed nothing: {nothing:?}");
    let (opened, open) = report.attackers.crowd;
    assert_eq!(
        (opened, open),
        (crowd, crowd),
        "seed {seed}: all of the crowd gets in and may stay"
    );
    if time >= LONG {
        let counted = report.attackers.counted;
        assert!(counted >= crowd, "seed {seed}: the nodes counted {counted} clients of {crowd}");
    }
    if time >= LONG && !cfg!(debug_assertions) {
        assert!(report.is_calm(), "seed {seed}: normal clients were slowed down");
    }
    crate::until::until("the cluster is whole", || {
        (dev.kv(&["status"]).code == Some(0)).then_some(())
    });
    dev.stop();
}

async fn play(flood: Flood, time: Duration, pids: &[u32]) -> Report {
    let targets = flood.targets.clone();
    let workload = Workload::begin(&targets).await;
    let recording = Recording::make(&targets).await;
    let alone = time.min(ALONE_MAX);
    let phase = async |name, time, load| {
        let (begun, cpu) = (Instant::now(), cpu_of(pids));
        let groups = workload.run(time, load).await;
        Phase { name, groups, nodes_cpu: cpu_of(pids) - cpu, time: begun.elapsed() }
    };
    let saturation = phase("saturation", alone / 4, Load::Saturating).await;
    let paced = Load::Paced(saturation.groups.each_ref().map(|group| PART * group.rate()));
    // Only long runs compare latencies with this baseline.
    let before = phase("before", if time >= LONG { alone } else { alone / 4 }, paced).await;
    let memory = high_water_mib(pids);
    // A separate thread keeps the attackers' own work out of the latencies that the normal clients measure.
    let done = Arc::new(AtomicBool::new(false));
    let until_done = done.clone();
    let attackers = std::thread::spawn(move || {
        let begun = Instant::now();
        let (tallies, crowd) = runtime().block_on(flood.attack(recording, until_done));
        (tallies, crowd, begun.elapsed(), cpu_of_this_thread())
    });
    let counted = clients_of(&targets, done.clone());
    let (beside, counted) = tokio::join!(
        async {
            let beside = phase("beside", time, paced).await;
            done.store(true, Ordering::Relaxed);
            beside
        },
        counted
    );
    let joined = attackers.join();
    let (tallies, crowd, time, cpu) = joined.expect("no attacker found what must not be");
    let after = phase("after", alone / 4, paced).await;
    let others = [(replayed::KEY, replayed::VALUE)];
    workload.check_that_nothing_else_was_written(&targets, &others).await;
    let pairs = memory.into_iter().zip(high_water_mib(pids));
    let memory = pairs.map(|(before, in_all)| Memory { before, in_all }).collect();
    let attackers = Attackers { tallies, time, crowd, counted, cpu };
    Report { saturation, before, beside, after, attackers, memory }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// A read-only token and a revoked one for the single-node cluster.
fn tokens(alone: &Site) -> [AccessToken; 2] {
    let tokens = [("reader", "default:read"), ("revoked", "*:read,write,admin")];
    let tokens = tokens.map(|(name, grant)| {
        let made = alone.kv(&["auth", "create", name, "--bucket", grant]).expect(0);
        made.text().parse().expect("a token")
    });
    alone.kv(&["auth", "revoke", "revoked"]).expect(0);
    tokens
}

/// The metadata of both clusters: buckets, tokens, members and layout.
fn facts(dev: &Dev, alone: &Site) -> Vec<String> {
    let questions =
        [["bucket", "ls", "--json"], ["auth", "ls", "--json"], ["ring", "show", "--json"]];
    let answers = questions.iter().flat_map(|question| [dev.kv(question), alone.kv(question)]);
    answers.map(|answer| answer.expect(0).text()).collect()
}

/// The peak resident memory of each process, from the kernel's high-water mark.
fn high_water_mib(pids: &[u32]) -> Vec<u64> {
    let of_one = |pid: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib / 1024)
    };
    pids.iter().map(|pid| of_one(pid).expect("a node runs")).collect()
}

/// The total user and system CPU time of these processes.
fn cpu_of(pids: &[u32]) -> Duration {
    let of_one = |pid: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("a node runs");
        // The process name may contain any character. The 12th and 13th fields after it are the times, in units of 10 ms.
        let (_, rest) = stat.rsplit_once(')').expect("a name");
        let fields = rest.split_whitespace().skip(11).take(2);
        fields.map(|field| field.parse::<u64>().expect("a number")).sum::<u64>()
    };
    Duration::from_millis(10 * pids.iter().map(of_one).sum::<u64>())
}

fn cpu_of_this_thread() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let ns = stat.split_whitespace().next().and_then(|field| field.parse().ok());
    Duration::from_nanos(ns.unwrap_or(0))
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}
