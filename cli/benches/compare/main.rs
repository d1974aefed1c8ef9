//! `just compare`: runs the same workloads on Kvorum, etcd and Redis, one after the other on this machine.
//!
//! Absolute results vary with the machine and its load, so compare only the ratios within one run. Each system has three local nodes. After
//! loading the keys, 64 workers (for puts also 256) overwrite or read uniformly drawn keys, each with one request in flight.
//!
//! - **Kvorum** runs under `kv bench run`: N=3 W=2 R=2, an fdatasync before each acknowledgement, and mutual TLS on all connections. Gets
//!   are also measured at R=1, which reads one copy as Redis does.
//! - **Kvorum CAS** is a `consensus` bucket. The workload `cas` makes each write conditional on the revision of the previous one. In etcd
//!   that is a transaction.
//! - **etcd** gets all requests at its leader, which saves a hop. Eight workers share a plaintext HTTP/2 connection, through the library
//!   that its Rust clients use. A put is synced to the write-ahead log of a majority. A get is linearizable.
//! - **Redis** gets one plaintext connection per worker. A put is `SET` and `WAIT 1` in one write: synced to the master's append-only
//!   file (`appendfsync always`) and received by one replica. A get reads one copy.
//!
//! So etcd and Redis do not pay for TLS. `just compare --seconds 30` measures longer; `--json` prints one document.

#![allow(clippy::disallowed_methods, reason = "a benchmark reads clocks and starts processes")]

mod consensus;
mod etcd;
mod grpc;
mod load;
mod ours;
mod processes;
mod redis;

use std::io;

use serde_json::{Value, json};

use load::Figures;

/// The number of keys in each workload.
pub(crate) const KEYS: u64 = 100_000;
/// The size of each value.
pub(crate) const VALUE_BYTES: usize = 256;

/// Baseline puts a second for each concurrency level: an upper bound for replication over QUIC on a two-core machine. Measured once, in
/// November 2026, with three processes that keep values in memory without versions, syncs or checks, and forward each put to the other two
/// over one QUIC connection per pair.
const FLOOR: [(u32, f64); 2] = [(64, 127_870.0), (256, 253_700.0)];

/// One line of the comparison.
pub(crate) struct Row {
    pub(crate) system: &'static str,
    pub(crate) work: &'static str,
    pub(crate) in_flight: u32,
    pub(crate) figures: Figures,
}

struct Settings {
    seconds: u64,
    json: bool,
}

fn settings() -> Settings {
    let mut settings = Settings { seconds: 10, json: false };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        match word.as_str() {
            "--seconds" => {
                let seconds = words.next().and_then(|word| word.parse().ok());
                settings.seconds = seconds.filter(|seconds| *seconds > 0).unwrap_or(10);
            }
            "--json" => settings.json = true,
            // Cargo passes arguments of its own.
            _ => {}
        }
    }
    settings
}

fn main() -> std::process::ExitCode {
    let settings = settings();
    match compare(&settings) {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compare: {error}");
            std::process::ExitCode::FAILURE
        }
    }
}

fn compare(settings: &Settings) -> io::Result<()> {
    for program in ["etcd", "redis-server"] {
        processes::installed(program)?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let tasks = tokio::task::LocalSet::new();
    let mut rows = Vec::new();
    for in_flight in [64, 256] {
        let works: &[&str] = if in_flight == 64 { &["put", "get", "mixed"] } else { &["put"] };
        eprintln!("{in_flight} in flight: kvorum");
        rows.extend(ours::measure(works, 2, in_flight, settings.seconds)?);
        if works.contains(&"get") {
            rows.extend(ours::measure(&["get"], 1, in_flight, settings.seconds)?);
        }
        if in_flight == 64 {
            eprintln!("{in_flight} in flight: conditional writes");
            rows.extend(tasks.block_on(
                &runtime,
                consensus::measure(&["cas", "get"], in_flight, settings.seconds),
            )?);
            rows.extend(
                tasks.block_on(&runtime, etcd::measure(&["cas"], in_flight, settings.seconds))?,
            );
        }
        eprintln!("{in_flight} in flight: etcd");
        rows.extend(tasks.block_on(&runtime, etcd::measure(works, in_flight, settings.seconds))?);
        eprintln!("{in_flight} in flight: redis");
        rows.extend(tasks.block_on(&runtime, redis::measure(works, in_flight, settings.seconds))?);
    }
    let ratios = ratios(&rows);
    if settings.json {
        println!(
            "{}",
            json!({ "rows": rows.iter().map(row_json).collect::<Vec<_>>(), "ratios": ratios })
        );
    } else {
        print(&rows, &ratios);
    }
    Ok(())
}

fn row_json(row: &Row) -> Value {
    let Figures { per_second, p50_ms, p99_ms, cpu_us } = row.figures;
    json!({
        "system": row.system, "work": row.work, "in_flight": row.in_flight, "per_second": per_second,
        "p50_ms": p50_ms, "p99_ms": p99_ms, "cpu_us": cpu_us,
    })
}

/// Kvorum's results relative to the other systems and to the baseline.
fn ratios(rows: &[Row]) -> Vec<Value> {
    let mut ratios = Vec::new();
    for ours in rows.iter().filter(|row| row.system.starts_with("kvorum")) {
        let same = |row: &&Row| row.work == ours.work && row.in_flight == ours.in_flight;
        for other in rows.iter().filter(|row| !row.system.starts_with("kvorum")).filter(same) {
            ratios.push(json!({
                "work": ours.work, "in_flight": ours.in_flight, "of": ours.system, "to": other.system,
                "rate": ours.figures.per_second / other.figures.per_second,
                "cpu": ours.figures.cpu_us / other.figures.cpu_us,
            }));
        }
        let floor = FLOOR.iter().find(|(in_flight, _)| *in_flight == ours.in_flight);
        if let (Some((_, floor)), "put") = (floor, ours.work) {
            ratios.push(json!({
                "work": ours.work, "in_flight": ours.in_flight, "to": "floor",
                "rate": ours.figures.per_second / floor,
            }));
        }
    }
    ratios
}

fn print(rows: &[Row], ratios: &[Value]) {
    println!(
        "{:<10} {:<6} {:>9} {:>12} {:>9} {:>9} {:>12}",
        "system", "work", "in flight", "per second", "p50 ms", "p99 ms", "CPU/op \u{b5}s"
    );
    for row in rows {
        let Figures { per_second, p50_ms, p99_ms, cpu_us } = row.figures;
        let (system, work, in_flight) = (row.system, row.work, row.in_flight);
        println!(
            "{system:<10} {work:<6} {in_flight:>9} {per_second:>12.0} {p50_ms:>9.2} {p99_ms:>9.2} {cpu_us:>12.1}"
        );
    }
    println!();
    for ratio in ratios {
        let text = |name: &str| ratio[name].as_str().unwrap_or_default().to_owned();
        let rate = ratio["rate"].as_f64().unwrap_or_default();
        let (work, in_flight) = (text("work"), &ratio["in_flight"]);
        match (text("to").as_str(), ratio["cpu"].as_f64()) {
            ("floor", _) => println!(
                "kvorum {work} at {in_flight}: {:.1} % of the baseline of three QUIC nodes in memory",
                rate * 100.0
            ),
            (to, cpu) => println!(
                "{} {work} at {in_flight}: {rate:.2} times the rate of {to}, at {:.2} times its CPU",
                text("of"),
                cpu.unwrap_or_default()
            ),
        }
    }
}
