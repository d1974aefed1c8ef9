//! Renders all metrics of a node.
//!
//! The order matches `docs/reference/metrics.md`: process, certificates, requests, engine, store, hints, background work, disk, peers,
//! circuit breakers, clocks, buckets.

use kvorum_protocol::message::{Quota, Usage};
use kvorum_store::ShardStats;

use crate::engine::EngineStats;
use crate::runtime::cluster::{PartitionCounts, PeerState, Snapshot};
use crate::runtime::metrics::{Exposition, Kind};
use crate::runtime::storage::index_memory::reported_limit_bytes;

use Kind::{Counter, Gauge, Histogram};

fn number(value: impl TryInto<u64>) -> f64 {
    // Beyond 2^53 a float rounds; no counter of ours gets there.
    value.try_into().map_or(f64::INFINITY, |value| value as f64)
}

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
    buckets(&mut out, snapshot);
    out.finish()
}

/// Only the node that collects the usage has samples, so that each bucket has one series in a cluster.
fn buckets(out: &mut Exposition, snapshot: &Snapshot) {
    let (totals, buckets) = &snapshot.usage;
    let mut family = |name, help, value: fn(Usage, Quota) -> Option<u64>| {
        out.family(name, Gauge, help);
        let Some(totals) = totals else { return };
        for (stored, settings) in buckets.iter().filter(|(_, it)| !it.is_deleted()) {
            let usage = totals.get(stored).copied().unwrap_or_default();
            if let Some(value) = value(usage, settings.quota.unwrap_or_default()) {
                out.sample(&[("bucket", stored.plain().as_str())], number(value));
            }
        }
    };
    family("kvorum_bucket_keys", "Keys that have a value.", |usage, _| Some(usage.keys));
    let help = "Values, siblings, old versions and delete markers.";
    family("kvorum_bucket_versions", help, |usage, _| Some(usage.versions));
    let help = "Bytes of all versions, and under a quota also those of open uploads.";
    family("kvorum_bucket_bytes", help, |usage, _| Some(usage.quota_bytes()));
    family("kvorum_bucket_quota_bytes", "The quota of bytes.", |_, quota| quota.bytes);
    family("kvorum_bucket_quota_versions", "The quota of versions.", |_, quota| quota.versions);
}

fn process(out: &mut Exposition, snapshot: &Snapshot) {
    let node = &snapshot.node;
    out.family("kvorum_build_info", Gauge, "Always 1; labelled with version and node id.");
    let id = node.node.to_string();
    out.sample(&[("version", &node.version), ("node", &id)], 1);
    let help = "Times that this node has been started.";
    out.single("kvorum_starts_total", Counter, help, number(node.run));
    let help = "Unreadable logs that were set aside and are still on disk.";
    out.single("kvorum_logs_set_aside", Gauge, help, number(snapshot.set_aside.len()));
    let help = "Seconds since this process began.";
    out.single("kvorum_uptime_seconds", Gauge, help, node.uptime_ms as f64 / 1e3);
    let help = "Processor seconds of this process, in user mode and in the kernel.";
    out.single("process_cpu_seconds_total", Counter, help, snapshot.process.cpu_seconds);
    let help = "Processor seconds of the thread that serves all small requests.";
    out.single(
        "kvorum_main_thread_cpu_seconds_total",
        Counter,
        help,
        snapshot.process.thread_cpu_seconds,
    );
    if let Some(bytes) = snapshot.process.resident_bytes {
        let help = "Resident memory of this process in bytes.";
        out.single("process_resident_memory_bytes", Gauge, help, number(bytes));
    }
}

fn engine(out: &mut Exposition, snapshot: &Snapshot) {
    let engine = &snapshot.engine;
    let mut one = |name, kind, help, value| out.single(name, kind, help, value);
    one("kvorum_clients", Gauge, "Client connections.", number(snapshot.clients));
    let help = "Client requests in flight.";
    one("kvorum_requests_at_work", Gauge, help, number(engine.requests));
    let help = "Peer requests in flight.";
    one("kvorum_replica_requests_at_work", Gauge, help, number(engine.replica_tasks));
    let help = "Current admission limit on data requests in flight.";
    one("kvorum_admission_limit", Gauge, help, number(snapshot.admission.limit));
    let help = "Admitted data requests that have not been answered yet.";
    one("kvorum_admission_inside", Gauge, help, number(snapshot.admission.inside));
    let help = "Client requests that admission control refused as overloaded.";
    one("kvorum_admission_refused_total", Counter, help, number(snapshot.admission.refused));
    let help = "Client requests refused because their tenant exceeded its fair share.";
    one("kvorum_admission_over_share_total", Counter, help, number(snapshot.admission.over_share));
    let help = "Client requests refused by their token's in-flight limit.";
    one(
        "kvorum_token_over_in_flight_total",
        Counter,
        help,
        number(snapshot.admission.over_in_flight),
    );
    let help = "Client requests refused by their token's rate limit.";
    one("kvorum_token_over_rate_total", Counter, help, number(snapshot.admission.over_rate));
    let help = "Client requests refused by their connection's in-flight limit.";
    let over = number(snapshot.admission.over_connection);
    one("kvorum_connection_over_in_flight_total", Counter, help, over);
    let help = "Client and peer requests whose deadline passed while they were queued.";
    one("kvorum_expired_unstarted_total", Counter, help, number(snapshot.admission.expired));
    let help = "Client requests refused without any effect.";
    one("kvorum_requests_refused_total", Counter, help, number(engine.refused));
    let help = "Client requests forwarded to another node.";
    one("kvorum_requests_forwarded_total", Counter, help, number(engine.forwarded));
    let help = "Forwarded requests that skipped an owner whose circuit breaker was open.";
    one("kvorum_requests_passed_over_total", Counter, help, number(engine.passed_over));
    let help = "Puts and deletes that reached their write quorum.";
    one("kvorum_writes_applied_total", Counter, help, number(engine.writes_applied));
    let help = "Puts and deletes that at least one owner did not acknowledge.";
    one("kvorum_writes_left_behind_total", Counter, help, number(engine.writes_left_behind));
    let help = "Writes of lossy-lww buckets refused, because the clocks of too few owners agreed with this node's.";
    one("kvorum_clock_refusals_total", Counter, help, number(engine.clocks_refused));
    let help = "Replica digests that matched the coordinator's record in a read.";
    one("kvorum_read_digests_agreed_total", Counter, help, number(engine.digests_agreed));
    let help = "Replica digests that differed in a read, so that the record was fetched.";
    one("kvorum_read_digests_differed_total", Counter, help, number(engine.digests_differed));
    let help = "Read repairs: records sent to stale replicas or merged locally.";
    one("kvorum_read_repairs_total", Counter, help, number(engine.repairs));
    exchanges(out, engine);
}

fn exchanges(out: &mut Exposition, engine: &EngineStats) {
    let help = "Partitions left to rebuild, counted once for each source replica.";
    out.single("kvorum_refill_partitions_left", Gauge, help, number(engine.rebuild_left));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Records rebuilt from other replicas after data loss on this node.";
    counter("kvorum_refilled_records_total", help, number(engine.rebuilt));
    let help = "Records that were copied here because a new layout makes this node their owner.";
    counter("kvorum_copied_records_total", help, number(engine.copied));
    let help = "Completed rebuilds from other replicas.";
    counter("kvorum_refills_total", help, number(engine.rebuilds));
    let help = "Completed anti-entropy exchanges that this node started.";
    counter("kvorum_exchanges_total", help, number(engine.exchanges));
    let help = "Records sent in anti-entropy exchanges that this node started.";
    counter("kvorum_exchange_given_total", help, number(engine.exchange_given));
    let help = "Records received in anti-entropy exchanges that this node started.";
    counter("kvorum_exchange_taken_total", help, number(engine.exchange_taken));
    let help = "Keys that anti-entropy failed to synchronise; the next exchange retries them.";
    counter("kvorum_exchange_failures_total", help, number(engine.exchange_failures));
    let help = "Anti-entropy requests that another replica refused.";
    counter("kvorum_exchange_refusals_total", help, number(engine.exchange_refusals));
    let help = "Keys compared across all replicas in manual repairs that this node coordinated.";
    counter("kvorum_repair_compared_total", help, number(engine.ordered_compared));
    let help = "Missing copies of records that manual repairs restored durably.";
    counter("kvorum_repair_given_total", help, number(engine.ordered_given));
}

/// Disk space metrics. A disk that could not be measured is omitted.
fn room(out: &mut Exposition, snapshot: &Snapshot) {
    let help = "1 while this node refuses client writes for lack of disk space.";
    let refuses = snapshot.store.refuses_clients;
    out.single("kvorum_store_refuses_writes", Gauge, help, number(refuses));
    let measured = &snapshot.disks;
    let disks =
        [("log", measured.log), ("index", measured.index), ("fragments", measured.fragments)];
    let disks = disks.into_iter().filter_map(|(of, disk)| Some((of, disk?)));
    out.family(
        "kvorum_disk_free_bytes",
        Gauge,
        "Bytes that are free on the disk of the log, of the index, and of the fragments if they have another.",
    );
    for (of, disk) in disks.clone() {
        out.sample(&[("of", of)], number(disk.free_bytes));
    }
    out.family("kvorum_disk_size_bytes", Gauge, "Size of each of those disks in bytes.");
    for (of, disk) in disks {
        out.sample(&[("of", of)], number(disk.total_bytes));
    }
}

fn store(out: &mut Exposition, store: &ShardStats) {
    let mut gauge = |name, help, value| out.single(name, Gauge, help, value);
    let help = "Keys in the index, including tombstones.";
    gauge("kvorum_store_keys", help, number(store.keys));
    let help = "An estimate of the keys in the index whose records were removed.";
    gauge("kvorum_store_removed_keys", help, number(store.markers));
    gauge("kvorum_store_segments", "Segments of the log.", number(store.segments));
    let help = "Preallocated segments that are not in use yet.";
    gauge("kvorum_store_spare_segments", help, number(store.spares));
    gauge("kvorum_store_log_bytes", "Bytes written in all segments.", number(store.log_bytes));
    let help = "Bytes of the log that hold the newest version of their key.";
    gauge("kvorum_store_live_bytes", help, number(store.live_bytes));
    let help = "Keys whose newest version is not indexed yet.";
    gauge("kvorum_store_index_backlog", help, number(store.index_backlog));
    let help = "Keys that may still join the backlog before writes are refused as overloaded.";
    gauge("kvorum_store_record_credits", help, number(store.record_credits));
    let help = "Bytes that wait for their sync.";
    gauge("kvorum_store_pending_bytes", help, number(store.pending_bytes));
    let help = "Operations that wait for a read from the disk.";
    gauge("kvorum_store_queued_operations", help, number(store.queued));
    gauge("kvorum_store_table_keys", "Keys held in memory.", number(store.table_keys));
    gauge("kvorum_store_table_bytes", "Estimated bytes in memory.", number(store.table_bytes));
    gauge("kvorum_store_index_bytes", "Memory that the index takes.", number(store.index_bytes));
    let help = "Index memory at which new keys are refused; 0 for no limit.";
    gauge("kvorum_store_index_limit_bytes", help, number(reported_limit_bytes(store)));
    let help = "1 while the disk has no room for another segment.";
    gauge("kvorum_store_disk_full", help, number(store.disk_full));
    let help = "1 while lost records are rebuilt and a key missing here counts for no quorum.";
    gauge("kvorum_store_refilling", help, number(store.rebuilding));
    let help = "1 while the disk has no room for the index to grow.";
    gauge("kvorum_store_index_full", help, number(store.index_full));
    let help = "Records that are damaged, or that replaced a damaged one and may be incomplete.";
    gauge("kvorum_records_in_doubt", help, number(store.records_in_doubt));
    let help = "Bytes read by the current or the last scrub.";
    gauge("kvorum_scrub_done_bytes", help, number(store.scrub.done_bytes));
    let help = "Estimated total bytes of the current or the last scrub.";
    gauge("kvorum_scrub_total_bytes", help, number(store.scrub.total_bytes));
    let help = "1 while the index is being rebuilt.";
    gauge("kvorum_store_rebuilding", help, number(store.reindexing));
    let help = "Non-empty partitions whose Merkle trees have not been computed.";
    gauge("kvorum_store_trees_unknown", help, number(store.trees_unknown));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Partitions whose Merkle trees were computed from the index.";
    counter("kvorum_store_trees_counted_total", help, number(store.trees_counted));
    let help = "Records whose values were hashed because anti-entropy needed Merkle trees.";
    counter("kvorum_store_trees_digested_total", help, number(store.trees_digested));
    let help = "Batches synced; records / batches is how many writes share a sync.";
    counter("kvorum_store_batches_total", help, number(store.batches));
    counter("kvorum_store_records_total", "Records synced.", number(store.entries));
    counter("kvorum_store_appended_bytes_total", "Bytes appended.", number(store.bytes));
    let help = "Records found damaged.";
    counter("kvorum_records_damaged_total", help, number(store.records_damaged));
    let help = "Damaged records that were repaired from the other replicas.";
    counter("kvorum_records_healed_total", help, number(store.records_healed));
    let help = "Completed scrubs.";
    counter("kvorum_scrubs_total", help, number(store.scrub.passes));
    let help = "Corruptions that scrubs found in records, the index or Merkle trees.";
    counter("kvorum_scrub_findings_total", help, number(store.scrub.found));
    let help = "Records that compaction moved.";
    counter("kvorum_store_compacted_records_total", help, number(store.moved));
}

fn hints(out: &mut Exposition, snapshot: &Snapshot) {
    let (engine, held) = (&snapshot.engine, &snapshot.store.hints);
    let mut gauge = |name, help, value| out.single(name, Gauge, help, value);
    let help = "Hints: keys stored here for owners that were unreachable.";
    gauge("kvorum_hints", help, number(held.keys));
    let help = "Quorum hints, which count as copies because too few owners have the write.";
    gauge("kvorum_hints_bearing", help, number(held.bearing));
    let help = "Hints whose target owners have not been loaded since the start.";
    gauge("kvorum_hints_unread", help, number(held.unread));
    let help = "Hints that cannot be read now; they are kept and retried.";
    gauge("kvorum_hints_unreadable", help, number(held.unreadable));
    let help = "Hint deliveries in flight, including the tasks that coordinate them.";
    gauge("kvorum_hint_deliveries", help, number(engine.deliveries));
    let help = "Estimated bytes of hints in the log and in memory.";
    out.family("kvorum_hint_bytes", Gauge, help);
    out.sample(&[("kind", "bearing")], number(held.bearing_bytes));
    out.sample(&[("kind", "spare")], number(held.spare_bytes));
    out.sample(&[("kind", "unread")], number(held.unread_bytes));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Hints delivered to their owner and durable there.";
    counter("kvorum_hints_delivered_total", help, number(engine.hints_delivered));
    let help = "Hint deliveries that failed and will be retried.";
    counter("kvorum_hints_undelivered_total", help, number(engine.hints_undelivered));
    let help = "Best-effort hints that expired.";
    counter("kvorum_hints_dropped_total", help, number(held.dropped));
    let help = "Hints dropped because they were damaged or missing from the log.";
    counter("kvorum_hints_damaged_total", help, number(held.damaged));
    let help = "Quorum hints refused because their space was used up.";
    counter("kvorum_hints_refused_total", help, number(held.refused));
    let help = "Best-effort hints refused because their space was used up.";
    counter("kvorum_spare_hints_refused_total", help, number(held.spare_refused));
    let help = "Times that this node, as a coordinator, used a fallback instead of an owner.";
    counter("kvorum_fallbacks_called_total", help, number(engine.called_in));
    let help = "Gets that read the owners again because hints may have been delivered meanwhile.";
    counter("kvorum_second_looks_total", help, number(engine.second_looks));
    let help = "Gets that could not meet their session's guarantees.";
    counter("kvorum_sessions_unmet_total", help, number(engine.sessions_unmet));
    let help = "Times that a slow owner got no fallback because the fallback budget was used up.";
    counter("kvorum_slow_owners_spared_total", help, number(engine.slow_owners_spared));
    let help = "Writes that needed fallbacks to reach their quorum (sloppy quorum).";
    counter("kvorum_writes_with_fallbacks_total", help, number(engine.writes_with_fallbacks));
    let help = "Reads that asked fallbacks, because owners were unreachable or nothing was found.";
    counter("kvorum_reads_of_fallbacks_total", help, number(engine.fallbacks_asked));
}

fn tasks(out: &mut Exposition, snapshot: &Snapshot) {
    let engine = &snapshot.engine;
    let help = "Current rate limit of background work, in steps per second.";
    out.single("kvorum_background_pace", Gauge, help, number(engine.pace_per_s));
    let help = "The rate below which background work is never throttled.";
    out.single(
        "kvorum_background_floor_bytes_per_second",
        Gauge,
        help,
        number(engine.floor_bytes_per_s),
    );
    let help = "Times that background work was throttled because request latency rose.";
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
    let help = "Tombstones awaiting garbage collection, as of the last scan.";
    out.single("kvorum_tombstones", Gauge, help, number(engine.tombstones));
    let mut counter = |name, help, value| out.single(name, Counter, help, value);
    let help = "Tombstones that this node removed, because no owner needs them any more.";
    counter("kvorum_tombstones_reclaimed_total", help, number(engine.collected));
    let help = "Completed tombstone GC rounds that this node coordinated.";
    counter("kvorum_reclaim_rounds_total", help, number(engine.gc_rounds));
    let help = "Tombstone GC rounds aborted because a node was unreachable or held hints.";
    counter("kvorum_reclaim_rounds_broken_total", help, number(engine.gc_rounds_broken));
}

fn disk(out: &mut Exposition, snapshot: &Snapshot) {
    let help = "Time of each sync of the log. `commit`: a batch of writes waits for it; `other`: new segments, the \
                manifest, directories.";
    out.family("kvorum_sync_seconds", Histogram, help);
    snapshot.meters.syncs.commits.expose(out, &[("purpose", "commit")]);
    snapshot.meters.syncs.others.expose(out, &[("purpose", "other")]);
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
    let help = "Times that the failure detector noticed a long pause of this process.";
    out.single(
        "kvorum_membership_irregularities_total",
        Counter,
        help,
        number(snapshot.detection.irregularities),
    );
    let help = "This node's recent lateness, 0 to 3. Each step adds one timeout for suspects.";
    out.single("kvorum_membership_lateness", Gauge, help, number(snapshot.detection.lateness));
    let help = "Peers that are suspected to be down and can still refute that.";
    out.single("kvorum_membership_suspects", Gauge, help, number(snapshot.detection.suspects));
    type Sample = fn(&PeerState) -> Option<f64>;
    let families: [(&str, Kind, &str, Sample); 9] = [
        ("kvorum_peer_up", Gauge, "1 while a peer is reachable.", |peer| Some(number(peer.up))),
        ("kvorum_peer_rtt_seconds", Gauge, "Round trip to a peer.", |peer| {
            peer.rtt_us.map(|us| us as f64 / 1e6)
        }),
        (
            "kvorum_peer_dropped_frames_total",
            Counter,
            "Messages to a peer dropped because the send buffer was full.",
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
    let help = "1 while a peer's circuit breaker is open, so that forwarding prefers others.";
    out.family("kvorum_peer_breaker_open", Gauge, help);
    for peer in peers {
        let open = number(peer.answers.breaker_open);
        out.sample(&[("peer", &peer.node.to_string())], open);
    }
    let help = "Times that a peer's circuit breaker opened.";
    out.family("kvorum_peer_breaker_opened_total", Counter, help);
    for peer in peers {
        let opened = number(peer.answers.breaker_opened);
        out.sample(&[("peer", &peer.node.to_string())], opened);
    }
}

fn clocks(out: &mut Exposition, snapshot: &Snapshot) {
    let help = "Offset of this node's wall clock from that of most nodes; positive if ahead.";
    let off_ms = snapshot.engine.clock_off_ms;
    out.single("kvorum_clock_offset_seconds", Gauge, help, off_ms as f64 / 1e3);
    out.family("kvorum_peer_clock_offset_seconds", Gauge, "Offset of a peer's wall clock.");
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

    /// The names of the metric families in a text.
    fn families(text: &str) -> BTreeSet<&str> {
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        types.filter_map(|line| line.split(' ').next()).collect()
    }

    #[test]
    fn every_family_is_explained_and_every_explanation_has_its_family() {
        let snapshot = Snapshot::sample();
        let text = expose(&snapshot);
        // Only the first table lists metric families.
        let page = include_str!("../../../../docs/reference/metrics.md");
        let rows = page.split("\n## ").next().unwrap_or_default().lines();
        let explained: BTreeSet<&str> =
            rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
        let mut told = families(&text);
        // Resident memory is reported only on Linux.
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
            // `tests/backup/test_metrics.py` checks those of the mirror.
            let named = named.filter(|name| !name.starts_with("kvorum_mirror_"));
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
