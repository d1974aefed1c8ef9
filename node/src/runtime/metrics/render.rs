//! All figures of a node as one text.
//!
//! The order is the one of `node/METRICS.md`: process, certificates, requests, engine, store, hints, background work, disk, peers, their
//! breakers, clocks.

use kvorum_store::ShardStats;

use crate::engine::EngineStats;
use crate::runtime::cluster::{PartitionCounts, PeerState, Snapshot};
use crate::runtime::metrics::exposition::{Exposition, Kind};
use crate::runtime::storage::index_memory::reported_limit_bytes;

use Kind::{Counter, Gauge, Histogram};

/// A number of anything as a sample.
fn number(value: impl TryInto<u64>) -> f64 {
    // Beyond 2^53 a float rounds; no counter of ours gets there.
    value.try_into().map_or(f64::INFINITY, |value| value as f64)
}

/// Writes everything that a node knows of itself.
pub(crate) fn expose(snapshot: &Snapshot) -> String {
    let mut out = Exposition::default();
    process(&mut out, snapshot);
    snapshot.meters.credentials.expose(&mut out, snapshot.node.certificate_expires_at_ms);
    snapshot.meters.rejections.expose(&mut out);
    snapshot.meters.requests.expose(&mut out);
    engine(&mut out, snapshot);
    store(&mut out, &snapshot.store);
    room(&mut out, snapshot);
    hints(&mut out, snapshot);
    tasks(&mut out, snapshot);
    tombstones(&mut out, snapshot);
    disk(&mut out, snapshot);
    partitions(&mut out, snapshot.partitions);
    peers(&mut out, snapshot);
    breakers(&mut out, &snapshot.peers);
    clocks(&mut out, snapshot);
    out.finish()
}

fn process(out: &mut Exposition, snapshot: &Snapshot) {
    let node = &snapshot.node;
    out.family("kvorum_build_info", Gauge, "Always 1; the labels say what runs.");
    let id = node.node.to_string();
    out.sample(&[("version", &node.version), ("node", &id)], 1);
    let help = "Times that this node has been started.";
    out.single("kvorum_starts_total", Counter, help, number(node.run));
    let help = "Logs that could not be read and were set aside beside the one in use.";
    out.single("kvorum_logs_set_aside", Gauge, help, number(snapshot.set_aside.len()));
    let help = "Seconds since this process began.";
    out.single("kvorum_uptime_seconds", Gauge, help, node.uptime_ms as f64 / 1e3);
    let help = "Processor seconds of this process, in user mode and in the kernel.";
    out.single("process_cpu_seconds_total", Counter, help, snapshot.process.cpu_seconds);
    if let Some(bytes) = snapshot.process.resident_bytes {
        let help = "Bytes of this process in memory.";
        out.single("process_resident_memory_bytes", Gauge, help, number(bytes));
    }
}

fn engine(out: &mut Exposition, snapshot: &Snapshot) {
    let engine = &snapshot.engine;
    let mut one = |name, kind, help, value| out.single(name, kind, help, value);
    one("kvorum_clients", Gauge, "Client connections.", number(snapshot.clients));
    let help = "Client requests at work.";
    one("kvorum_requests_at_work", Gauge, help, number(engine.requests));
    let help = "Requests of peers at work.";
    one("kvorum_replica_requests_at_work", Gauge, help, number(engine.replica_tasks));
    let help = "Client requests for data that may be at work at a time.";
    one("kvorum_admission_limit", Gauge, help, number(snapshot.admission.limit));
    let help = "Client requests for data that were let in and are not answered.";
    one("kvorum_admission_inside", Gauge, help, number(snapshot.admission.inside));
    let help = "Client requests that were not let in and were answered as overloaded.";
    one("kvorum_admission_refused_total", Counter, help, number(snapshot.admission.refused));
    let help = "Those among them for which there was room, but not for more of one tenant.";
    one("kvorum_admission_over_share_total", Counter, help, number(snapshot.admission.over_share));
    let help = "Client requests over the limit of their token on requests at work.";
    one(
        "kvorum_token_over_in_flight_total",
        Counter,
        help,
        number(snapshot.admission.over_in_flight),
    );
    let help = "Client requests over the rate of their token.";
    one("kvorum_token_over_rate_total", Counter, help, number(snapshot.admission.over_rate));
    let help = "Client requests over the limit of their connection on requests at work.";
    let over = number(snapshot.admission.over_connection);
    one("kvorum_connection_over_in_flight_total", Counter, help, over);
    let help = "Requests of clients and peers whose deadline had passed before anybody looked.";
    one("kvorum_expired_unstarted_total", Counter, help, number(snapshot.admission.expired));
    let help = "Client requests refused before anything happened.";
    one("kvorum_requests_refused_total", Counter, help, number(engine.refused));
    let help = "Client requests passed on to another node.";
    one("kvorum_requests_forwarded_total", Counter, help, number(engine.forwarded));
    let help =
        "Client requests passed on to a later owner while the breaker of an earlier one was open.";
    one("kvorum_requests_passed_over_total", Counter, help, number(engine.passed_over));
    let help = "Puts and deletes applied at their quorum.";
    one("kvorum_writes_applied_total", Counter, help, number(engine.writes_applied));
    let help = "Puts and deletes that ended with an owner not known to hold them.";
    one("kvorum_writes_left_behind_total", Counter, help, number(engine.writes_left_behind));
    let help = "Writes of lossy-lww buckets refused, because the clocks of too few owners agreed with this node's.";
    one("kvorum_clock_refusals_total", Counter, help, number(engine.clocks_refused));
    let help = "Digests of other owners' records that a read found equal to its own record's.";
    one("kvorum_read_digests_agreed_total", Counter, help, number(engine.digests_agreed));
    let help = "Digests that differed, so that the record itself was asked for.";
    one("kvorum_read_digests_differed_total", Counter, help, number(engine.digests_differed));
    let help = "Records sent to owners, or merged here, because a read found a copy stale.";
    one("kvorum_read_repairs_total", Counter, help, number(engine.repairs));
    exchanges(out, engine);
}

fn exchanges(out: &mut Exposition, engine: &EngineStats) {
    let help = "Partitions that are still to be gone through with other owners because records were lost, each counted once for every \
                one of them.";
    out.single("kvorum_refill_partitions_left", Gauge, help, number(engine.refill_left));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Records that came back from other owners after this node had lost its log, or a part of it.";
    counter("kvorum_refilled_records_total", help, number(engine.refilled));
    let help = "Records that were copied here because a new layout makes this node their owner.";
    counter("kvorum_copied_records_total", help, number(engine.copied));
    let help = "Times that everything had come back.";
    counter("kvorum_refills_total", help, number(engine.refills));
    let help = "Exchanges with other owners that this node asked for and that came to their end.";
    counter("kvorum_exchanges_total", help, number(engine.exchanges));
    let help = "Records that other owners took in exchanges that this node asked for.";
    counter("kvorum_exchange_given_total", help, number(engine.exchange_given));
    let help = "Records that this node took in exchanges that it asked for.";
    counter("kvorum_exchange_taken_total", help, number(engine.exchange_taken));
    let help = "Keys that an exchange could not make equal; the next one tries again.";
    counter("kvorum_exchange_failures_total", help, number(engine.exchange_failures));
    let help = "Questions of exchanges that another owner refused to answer.";
    counter("kvorum_exchange_refusals_total", help, number(engine.exchange_refusals));
    let help =
        "Keys that all owners were asked for, because a repair was ordered that this node led.";
    counter("kvorum_repair_compared_total", help, number(engine.ordered_compared));
    let help = "Copies of records that owners lacked then, and have durably.";
    counter("kvorum_repair_given_total", help, number(engine.ordered_given));
}

/// How much room the disks have. What the system does not tell is left out.
fn room(out: &mut Exposition, snapshot: &Snapshot) {
    let help = "1 while this node refuses the writes of clients for want of space.";
    let refuses = snapshot.store.refuses_clients;
    out.single("kvorum_store_refuses_writes", Gauge, help, number(refuses));
    let disks = [("log", snapshot.disks.log), ("index", snapshot.disks.index)];
    let disks = disks.into_iter().filter_map(|(of, disk)| Some((of, disk?)));
    out.family(
        "kvorum_disk_free_bytes",
        Gauge,
        "Bytes that are free on the disk of the log, and of the index.",
    );
    for (of, disk) in disks.clone() {
        out.sample(&[("of", of)], number(disk.free_bytes));
    }
    out.family("kvorum_disk_size_bytes", Gauge, "Bytes of that disk.");
    for (of, disk) in disks {
        out.sample(&[("of", of)], number(disk.total_bytes));
    }
}

fn store(out: &mut Exposition, store: &ShardStats) {
    let mut gauge = |name, help, value| out.single(name, Gauge, help, value);
    let help = "Keys that the index names, those of deleted values included.";
    gauge("kvorum_store_keys", help, number(store.keys));
    gauge("kvorum_store_segments", "Segments of the log.", number(store.segments));
    let help = "Preallocated segments in stock.";
    gauge("kvorum_store_spare_segments", help, number(store.spares));
    gauge("kvorum_store_log_bytes", "Bytes written in all segments.", number(store.log_bytes));
    let help = "Bytes of the log that hold the newest version of their key.";
    gauge("kvorum_store_live_bytes", help, number(store.live_bytes));
    let help = "Keys whose newest version the index does not name yet.";
    gauge("kvorum_store_index_backlog", help, number(store.index_backlog));
    let help = "Keys that may still join the backlog before writes are refused as overloaded.";
    gauge("kvorum_store_record_credits", help, number(store.record_credits));
    let help = "Bytes that wait for their sync.";
    gauge("kvorum_store_pending_bytes", help, number(store.pending_bytes));
    let help = "Operations that wait for a read from the disk.";
    gauge("kvorum_store_queued_operations", help, number(store.queued));
    gauge("kvorum_store_table_keys", "Keys held in memory.", number(store.table_keys));
    gauge("kvorum_store_table_bytes", "Bytes held in memory, about.", number(store.table_bytes));
    gauge("kvorum_store_index_bytes", "Memory that the index takes.", number(store.index_bytes));
    let help = "Memory of the index from which on new keys are refused; 0 for no limit.";
    gauge("kvorum_store_index_limit_bytes", help, number(reported_limit_bytes(store)));
    let help = "1 while the disk has no room for another segment.";
    gauge("kvorum_store_disk_full", help, number(store.disk_full));
    let help = "1 while the log has lost something and absences here count for no quorum.";
    gauge("kvorum_store_refilling", help, number(store.refilling));
    let help = "1 while the disk has no room for the index to grow.";
    gauge("kvorum_store_index_full", help, number(store.index_full));
    let help =
        "Records that are damaged, or that took the place of a damaged one and may lack something.";
    gauge("kvorum_records_in_doubt", help, number(store.records_in_doubt));
    let help = "Bytes that the scrub under way, or the last one, has read.";
    gauge("kvorum_scrub_done_bytes", help, number(store.scrub.done_bytes));
    let help = "Bytes that it has to read, about.";
    gauge("kvorum_scrub_total_bytes", help, number(store.scrub.total_bytes));
    let help = "1 while the index is being rebuilt.";
    gauge("kvorum_store_rebuilding", help, number(store.rebuilding));
    let help = "Partitions that hold something and whose hash trees are not known.";
    gauge("kvorum_store_trees_unknown", help, number(store.trees_unknown));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Partitions whose hash trees were counted from the index.";
    counter("kvorum_store_trees_counted_total", help, number(store.trees_counted));
    let help = "Records whose values were hashed because an exchange asked for hash trees.";
    counter("kvorum_store_trees_digested_total", help, number(store.trees_digested));
    let help = "Batches synced; records / batches is how many writes share a sync.";
    counter("kvorum_store_batches_total", help, number(store.batches));
    counter("kvorum_store_records_total", "Records synced.", number(store.entries));
    counter("kvorum_store_appended_bytes_total", "Bytes appended.", number(store.bytes));
    let help = "Records found damaged.";
    counter("kvorum_records_damaged_total", help, number(store.records_damaged));
    let help = "Damaged records in whose place is now what all other owners hold.";
    counter("kvorum_records_healed_total", help, number(store.records_healed));
    let help = "Scrubs that looked at everything.";
    counter("kvorum_scrubs_total", help, number(store.scrub.passes));
    let help = "Damage that scrubs found: in records, in the index, in hash trees.";
    counter("kvorum_scrub_findings_total", help, number(store.scrub.found));
    let help = "Records that compaction moved.";
    counter("kvorum_store_compacted_records_total", help, number(store.moved));
}

fn hints(out: &mut Exposition, snapshot: &Snapshot) {
    let (engine, held) = (&snapshot.engine, &snapshot.store.hints);
    let mut gauge = |name, help, value| out.single(name, Gauge, help, value);
    let help = "Keys that this node holds for owners that were away.";
    gauge("kvorum_hints", help, number(held.keys));
    let help = "Those of them that count as copies, because too few owners have them.";
    gauge("kvorum_hints_bearing", help, number(held.bearing));
    let help = "Those of them of which it is not known yet since the start whom they are for.";
    gauge("kvorum_hints_unread", help, number(held.unread));
    let help = "Those of them that cannot be read now; they are kept and tried again.";
    gauge("kvorum_hints_unreadable", help, number(held.unreadable));
    let help = "Deliveries to owners that are under way, with what leads them.";
    gauge("kvorum_hint_deliveries", help, number(engine.deliveries));
    let help = "Bytes that hints take, in the log and in memory, about.";
    out.family("kvorum_hint_bytes", Gauge, help);
    out.sample(&[("kind", "bearing")], number(held.bearing_bytes));
    out.sample(&[("kind", "spare")], number(held.spare_bytes));
    out.sample(&[("kind", "unread")], number(held.unread_bytes));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Hints that their owner has durably.";
    counter("kvorum_hints_delivered_total", help, number(engine.hints_delivered));
    let help = "Deliveries that failed and are tried again.";
    counter("kvorum_hints_undelivered_total", help, number(engine.hints_undelivered));
    let help = "Hints that were dropped for their age; enough owners have them.";
    counter("kvorum_hints_dropped_total", help, number(held.dropped));
    let help =
        "Hints that were given up because their bytes are damaged, or that the log has lost.";
    counter("kvorum_hints_damaged_total", help, number(held.damaged));
    let help = "Hints that a write needed and that were refused, because their room is used up.";
    counter("kvorum_hints_refused_total", help, number(held.refused));
    let help = "Hints that no write needed and that were not taken, because their room is used up.";
    counter("kvorum_spare_hints_refused_total", help, number(held.spare_refused));
    let help = "Times that this node, as a coordinator, called a fallback in for an owner.";
    counter("kvorum_fallbacks_called_total", help, number(engine.called_in));
    let help =
        "Gets that asked owners once more, because fallbacks may have handed over meanwhile.";
    counter("kvorum_second_looks_total", help, number(engine.second_looks));
    let help = "Gets that could not show what their session has seen.";
    counter("kvorum_sessions_unmet_total", help, number(engine.sessions_unmet));
    let help =
        "Times that no fallback was called in for a slow owner, because too many would have been.";
    counter("kvorum_slow_owners_spared_total", help, number(engine.slow_owners_spared));
    let help = "Writes that had their quorum only with fallbacks.";
    counter("kvorum_writes_with_fallbacks_total", help, number(engine.writes_with_fallbacks));
    let help = "Reads that asked fallbacks, because owners were away or nothing was found.";
    counter("kvorum_reads_of_fallbacks_total", help, number(engine.fallbacks_asked));
}

fn tasks(out: &mut Exposition, snapshot: &Snapshot) {
    let engine = &snapshot.engine;
    let help = "Steps that background work may begin in a second now.";
    out.single("kvorum_background_pace", Gauge, help, number(engine.pace_per_s));
    let help = "Times that this was lowered, because requests took longer than calm ones.";
    out.single("kvorum_background_yields_total", Counter, help, number(engine.yields));
    let help = "Steps of background work that had to wait.";
    out.single("kvorum_background_waits_total", Counter, help, number(engine.waits));
    let help = "Steps of background work that were begun.";
    out.family("kvorum_background_steps_total", Counter, help);
    for (kind, steps) in &snapshot.steps {
        out.sample(&[("task", kind.name())], number(*steps));
    }
}

fn tombstones(out: &mut Exposition, snapshot: &Snapshot) {
    let engine = &snapshot.engine;
    let help = "Tombstones that were found when they were listed last, and wait for their removal.";
    out.single("kvorum_tombstones", Gauge, help, number(engine.tombstones));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Tombstones that this node removed, because no owner needs them any more.";
    counter("kvorum_tombstones_reclaimed_total", help, number(engine.reclaimed));
    let help = "Reclaim rounds that this node led to their end.";
    counter("kvorum_reclaim_rounds_total", help, number(engine.reclaim_rounds));
    let help = "Reclaim rounds that were broken off, because somebody was away or held something.";
    counter("kvorum_reclaim_rounds_broken_total", help, number(engine.reclaim_rounds_broken));
}

fn disk(out: &mut Exposition, snapshot: &Snapshot) {
    let help = "Time of each sync of the log. `commit`: a batch of writes waits for it; `other`: new segments, the \
                manifest, directories.";
    out.family("kvorum_sync_seconds", Histogram, help);
    out.histogram(&[("purpose", "commit")], &snapshot.meters.syncs.commits);
    out.histogram(&[("purpose", "other")], &snapshot.meters.syncs.others);
    snapshot.large().expose(out);
}

fn partitions(out: &mut Exposition, told: PartitionCounts) {
    let mut gauge = |name, help, value| out.single(name, Gauge, help, number(value));
    gauge("kvorum_partitions", "Partitions of the default class.", told.all);
    let help = "Partitions of which this node cannot reach every owner.";
    gauge("kvorum_partitions_degraded", help, told.degraded);
    let help = "Partitions of which this node cannot reach a majority of the owners.";
    gauge("kvorum_partitions_below_quorum", help, told.below_quorum);
}

fn peers(out: &mut Exposition, snapshot: &Snapshot) {
    let help =
        "Times that membership found its own timing broken: the process was not run for long.";
    out.single(
        "kvorum_membership_irregularities_total",
        Counter,
        help,
        number(snapshot.detection.irregularities),
    );
    let help = "How late this node was of late, 0 to 3: it gives suspects one time more than usual for each.";
    out.single("kvorum_membership_lateness", Gauge, help, number(snapshot.detection.lateness));
    let help = "Peers that did not answer and have some time left to say that they are alive.";
    out.single("kvorum_membership_suspects", Gauge, help, number(snapshot.detection.suspects));
    type Sample = fn(&PeerState) -> Option<f64>;
    let families: [(&str, Kind, &str, Sample); 9] = [
        ("kvorum_peer_up", Gauge, "1 while a peer can be asked.", |peer| Some(number(peer.up))),
        ("kvorum_peer_rtt_seconds", Gauge, "Round trip to a peer.", |peer| {
            peer.rtt_us.map(|us| us as f64 / 1e6)
        }),
        (
            "kvorum_peer_dropped_frames_total",
            Counter,
            "Messages to a peer that its full buffer did not take.",
            |peer| Some(number(peer.dropped)),
        ),
        ("kvorum_peer_pending_bytes", Gauge, "Bytes that wait to be written to a peer.", |peer| {
            Some(number(peer.traffic.pending_bytes))
        }),
        (
            "kvorum_peer_sent_bytes_total",
            Counter,
            "UDP bytes sent to a peer on the connections now open.",
            |peer| Some(number(peer.traffic.sent_bytes)),
        ),
        (
            "kvorum_peer_received_bytes_total",
            Counter,
            "UDP bytes received from a peer on the connections now open.",
            |peer| Some(number(peer.traffic.received_bytes)),
        ),
        (
            "kvorum_peer_sent_packets_total",
            Counter,
            "QUIC packets sent to a peer on the connections now open.",
            |peer| Some(number(peer.traffic.sent_packets)),
        ),
        (
            "kvorum_peer_lost_packets_total",
            Counter,
            "QUIC packets to a peer that were lost.",
            |peer| Some(number(peer.traffic.lost_packets)),
        ),
        (
            "kvorum_peer_congestion_events_total",
            Counter,
            "Times that QUIC slowed down for a peer.",
            |peer| Some(number(peer.traffic.congestion_events)),
        ),
    ];
    for (name, kind, help, sample) in families {
        out.family(name, kind, help);
        for peer in &snapshot.peers {
            if let Some(value) = sample(peer) {
                out.sample(&[("peer", &peer.node.to_string())], value);
            }
        }
    }
}

fn breakers(out: &mut Exposition, peers: &[PeerState]) {
    let help = "1 while a peer fails, so that requests are passed on to others before it.";
    out.family("kvorum_peer_breaker_open", Gauge, help);
    for peer in peers {
        let open = number(peer.answers.breaker_open);
        out.sample(&[("peer", &peer.node.to_string())], open);
    }
    let help = "Times that the breaker of a peer opened.";
    out.family("kvorum_peer_breaker_opened_total", Counter, help);
    for peer in peers {
        let opened = number(peer.answers.breaker_opened);
        out.sample(&[("peer", &peer.node.to_string())], opened);
    }
}

fn clocks(out: &mut Exposition, snapshot: &Snapshot) {
    let help = "By how much this node's wall clock is ahead of the time that most nodes share; behind it, if negative.";
    let off_ms = snapshot.engine.clock_off_ms;
    out.single("kvorum_clock_offset_seconds", Gauge, help, off_ms as f64 / 1e3);
    out.family("kvorum_peer_clock_offset_seconds", Gauge, "The same of a peer's wall clock.");
    for peer in &snapshot.peers {
        let off_s = peer.answers.clock_off_ms as f64 / 1e3;
        out.sample(&[("peer", &peer.node.to_string())], off_s);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::expose;
    use crate::runtime::cluster::Snapshot;

    /// The families of a text, by name and kind.
    fn families(text: &str) -> BTreeSet<&str> {
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        types.filter_map(|line| line.split(' ').next()).collect()
    }

    #[test]
    fn every_family_is_explained_and_every_explanation_has_its_family() {
        let snapshot = Snapshot::sample();
        let text = expose(&snapshot);
        // The first table is about families; what comes after its section is about other figures.
        let page = include_str!("../../../METRICS.md");
        let rows = page.split("\n## ").next().unwrap_or_default().lines();
        let explained: BTreeSet<&str> =
            rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
        let mut told = families(&text);
        // Elsewhere than on Linux nobody tells the memory.
        told.insert("process_resident_memory_bytes");
        assert_eq!(told, explained);
    }

    #[test]
    fn alerts_and_dashboard_name_families_that_a_node_tells() {
        let text = expose(&Snapshot::sample());
        let mut told = families(&text);
        told.insert("process_resident_memory_bytes");
        let files = [
            include_str!("../../../../docs/monitoring/alerts.yml"),
            include_str!("../../../../docs/monitoring/dashboard.json"),
        ];
        for file in files {
            let words = file.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            let named = words
                .filter(|word| ["kvorum_", "process_"].iter().any(|own| word.starts_with(own)));
            let named: BTreeSet<&str> =
                named.map(|name| name.strip_suffix("_bucket").unwrap_or(name)).collect();
            let unknown: Vec<&&str> = named.difference(&told).collect();
            assert!(named.len() > 10 && unknown.is_empty(), "no node tells {unknown:?}");
        }
    }

    #[test]
    fn the_text_is_one_that_a_scraper_reads() {
        let mut snapshot = Snapshot::sample();
        snapshot.node.version = "1.0 \"x\"".to_owned();
        let text = expose(&snapshot);
        let (mut families, mut all) = (BTreeSet::new(), BTreeSet::new());
        let mut family = "";
        for line in text.lines() {
            if let Some(name) = line.strip_prefix("# TYPE ") {
                family = name.split(' ').next().unwrap_or_default();
                assert!(families.insert(family), "{family} stands there twice");
            } else if !line.starts_with("# HELP ") {
                let (series, value) = line.rsplit_once(' ').expect("a value");
                assert!(series.starts_with(family), "{series} stands below {family}");
                assert!(value.parse::<f64>().is_ok_and(f64::is_finite), "{line}");
                assert!(all.insert(series), "{series} stands there twice");
            }
        }
        assert!(text.contains("kvorum_peer_up{peer=\"00000000000000000000000000000002\"} 1"));
    }
}
