//! The JSON output of `kv key why`. Ages are in milliseconds, relative to `now_ms` in each replica's report (under `testimonies`).

use kvorum_protocol::explain::{
    Behind, Finding, Forgotten, Lack, Mending, Outage, Reason, Sibling, Verdict, WaitsFor,
};
use kvorum_protocol::message::{
    Happened, KeptCopy, KeptRecord, KeyEvent, LogPlace, PeerSight, Testimony, WriteMode,
};
use kvorum_ring::NodeId;
use serde_json::{Value, json};

use super::KeyReport;
use crate::inspect::why;
use crate::terminal::encoding::with_key;

pub(super) fn of(report: &KeyReport<'_>) -> Value {
    let nodes = |nodes: &[NodeId]| -> Vec<Value> {
        nodes.iter().map(|node| named(report, *node)).collect()
    };
    let silent = report.done.silent.iter().map(
        |silent| json!({ "node": named(report, silent.node), "cause": silent.cause.to_string() }),
    );
    // Older versions are in the replicas' reports.
    let current = report.explanation.siblings.0.iter().filter(|one| {
        report.history.is_none_or(|it| !it.is_deleted && it.newest == Some(one.version.dot.counter))
    });
    let document = json!({
        "bucket": report.key.bucket.to_string(),
        "partition": report.done.partition.0,
        "owners": nodes(&report.done.owners),
        "fallbacks": nodes(&report.done.fallbacks),
        "verdict": verdict(report.explanation.verdict),
        "says": why::verdict(report),
        "siblings": current.map(|one| sibling(report, one)).collect::<Vec<_>>(),
        "revision": report.history.and_then(|history| history.newest),
        "findings": report.explanation.findings.iter().map(|one| finding(report, one)).collect::<Vec<_>>(),
        "large_values": report.large.json(),
        "sentences": why::findings(report),
        "testimonies": report.done.testimonies.iter().map(|one| replica(report, one)).collect::<Vec<_>>(),
        "silent": silent.collect::<Vec<_>>(),
    });
    with_key(&report.key.key, document)
}

fn named(report: &KeyReport<'_>, node: NodeId) -> Value {
    json!({ "name": report.name(node), "id": node.to_string() })
}

fn verdict(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Nothing => "nothing",
        Verdict::Agree => "agree",
        Verdict::AgreeAsFarAsKnown => "agree_as_far_as_known",
        Verdict::AgreeOnLive => "agree_on_live",
        Verdict::Behind { .. } => "behind",
        Verdict::Contradiction => "contradiction",
    }
}

fn mode(mode: WriteMode) -> &'static str {
    match mode {
        WriteMode::Latest => "latest",
        WriteMode::Beside => "beside",
        WriteMode::Context => "context",
        WriteMode::Other(_) => "unknown",
    }
}

fn sibling(report: &KeyReport<'_>, sibling: &Sibling) -> Value {
    json!({
        "dot": sibling.version.dot.to_string(),
        "bytes": sibling.version.bytes,
        "operation": sibling.version.operation.to_string(),
        "expires_at_ms": sibling.version.expires_at_ms,
        "writer": sibling.writer.map(|node| named(report, node)),
        "written_at_ms": sibling.written_at_ms,
        "replaced": sibling.mode.map(mode),
        "owners": sibling.owners.iter().map(|node| named(report, *node)).collect::<Vec<_>>(),
    })
}

fn finding(report: &KeyReport<'_>, finding: &Finding) -> Value {
    let node = |node: &NodeId| named(report, *node);
    match finding {
        Finding::Silent { node: silent, cause, seen } => json!({
            "kind": "silent",
            "node": node(silent),
            "cause": cause.to_string(),
            "seen": seen.as_ref().map(|seen| outage(report, seen)),
        }),
        Finding::Unread { node: unread, cause } => {
            json!({ "kind": "unread", "node": node(unread), "cause": cause.to_string() })
        }
        Finding::Damaged { node: damaged } => json!({ "kind": "damaged", "node": node(damaged) }),
        Finding::Refilling { node: refilling } => {
            json!({ "kind": "refilling", "node": node(refilling) })
        }
        Finding::Behind(one) => behind(report, one),
        Finding::Contradiction { holder, other, dot } => json!({
            "kind": "contradiction",
            "holder": node(holder),
            "other": node(other),
            "dot": dot.to_string(),
        }),
        Finding::OtherLayout { node: other } => {
            json!({ "kind": "other_layout", "node": node(other) })
        }
        Finding::Hint(hint) => json!({
            "kind": "hint",
            "node": node(&hint.node),
            "spare": hint.spare,
            "held_ms": hint.held_ms,
            "for": hint.targets.iter().map(node).collect::<Vec<_>>(),
            "failed_deliveries": hint.failed.map_or(0, |(count, _)| count),
            "last_failure": hint.failed.map(|(_, cause)| cause.to_string()),
        }),
        Finding::TreesDiffer { left, right } => {
            json!({ "kind": "trees_differ", "left": node(left), "right": node(right) })
        }
        Finding::Tombstone { waits_for } => json!({
            "kind": "tombstone",
            "waits_for": waits_for.iter().map(|one| waits(report, *one)).collect::<Vec<_>>(),
        }),
    }
}

fn waits(report: &KeyReport<'_>, waits: WaitsFor) -> Value {
    let (what, node) = match waits {
        WaitsFor::Silent(node) => ("silent", Some(node)),
        WaitsFor::Hint(node) => ("hint", Some(node)),
        WaitsFor::Behind(node) => ("behind", Some(node)),
        WaitsFor::Refilling(node) => ("refilling", Some(node)),
        WaitsFor::Round => ("round", None),
    };
    json!({ "what": what, "node": node.map(|node| named(report, node)) })
}

fn outage(report: &KeyReport<'_>, outage: &Outage) -> Value {
    json!({ "by": named(report, outage.by), "fell_ms": outage.fell_ms, "rose_ms": outage.rose_ms })
}

fn behind(report: &KeyReport<'_>, behind: &Behind) -> Value {
    let remedy = |mending: &Mending| match mending {
        Mending::Hint { node } => json!({ "by": "hint", "node": named(report, *node) }),
        Mending::Write { by } => json!({ "by": "write", "node": named(report, *by) }),
        Mending::Exchange { with, compared_ms } => {
            json!({ "by": "exchange", "node": named(report, *with), "compared_ms": compared_ms })
        }
    };
    json!({
        "kind": "behind",
        "node": named(report, behind.node),
        "shows": behind.shows,
        "lacks": behind.lacks.iter().map(|one| lack(report, one)).collect::<Vec<_>>(),
        "mending": behind.mending.iter().map(remedy).collect::<Vec<_>>(),
    })
}

fn lack(report: &KeyReport<'_>, lack: &Lack) -> Value {
    let reason = match &lack.reason {
        Reason::LeftBehind { by, cause, ago_ms, outage: seen } => json!({
            "kind": "left_behind",
            "by": named(report, *by),
            "cause": cause.to_string(),
            "ago_ms": ago_ms,
            "outage": seen.as_ref().map(|seen| outage(report, seen)),
        }),
        Reason::UnderWay { by, left_ms } => {
            json!({ "kind": "under_way", "by": named(report, *by), "left_ms": left_ms })
        }
        Reason::Damaged => json!({ "kind": "damaged" }),
        Reason::Refilling => json!({ "kind": "refilling" }),
        Reason::Reclaimed { ago_ms } => json!({ "kind": "reclaimed", "ago_ms": ago_ms }),
        Reason::WriterUnknown { suspects } => {
            let suspects = suspects.iter().map(|suspect| {
                let (why, ago_ms, is_writer, lacks) = match suspect.why {
                    Forgotten::Silent => ("silent", None, false, None),
                    Forgotten::Unanswered { ago_ms } => ("unanswered", Some(ago_ms), false, None),
                    Forgotten::Restarted { ago_ms, is_writer, lacks } => {
                        ("restarted", Some(ago_ms), is_writer, Some(lacks))
                    }
                    Forgotten::Overwritten { ago_ms, is_writer, lacks } => {
                        ("overwritten", Some(ago_ms), is_writer, Some(lacks))
                    }
                };
                json!({
                    "node": named(report, suspect.node),
                    "why": why,
                    "ago_ms": ago_ms,
                    "is_writer": is_writer,
                    "lacks": lacks,
                })
            });
            json!({ "kind": "writer_unknown", "suspects": suspects.collect::<Vec<_>>() })
        }
        Reason::OwnersChanged => json!({ "kind": "owners_changed" }),
        Reason::NotVoted => json!({ "kind": "not_voted" }),
        Reason::Unexplained => json!({ "kind": "unexplained" }),
    };
    json!({
        "dot": lack.dot.to_string(),
        "live": lack.live,
        "ago_ms": lack.ago_ms,
        "reason": reason,
        "holders": lack.holders.iter().map(|node| named(report, *node)).collect::<Vec<_>>(),
    })
}

fn replica(report: &KeyReport<'_>, replica: &Testimony) -> Value {
    let peer = |sight: &PeerSight| {
        json!({
            "node": named(report, sight.node),
            "up": sight.up,
            "fell_ms": sight.fell_ms,
            "rose_ms": sight.rose_ms,
            "compared_ms": sight.compared_ms,
        })
    };
    json!({
        "node": named(report, replica.node),
        "now_ms": replica.now_ms,
        "up_ms": replica.up_ms,
        "remembers_ms": replica.remembers_ms,
        "refilling": replica.refilling,
        "layout": { "lineage": replica.layout.lineage, "version": replica.layout.version },
        "owned": copy(report, &replica.owned),
        "hinted": copy(report, &replica.hinted),
        "leaf": replica.leaf.map(|leaf| format!("{:032x}", leaf.0)),
        "peers": replica.peers.iter().map(peer).collect::<Vec<_>>(),
        "events": replica.events.iter().map(|one| event(report, one)).collect::<Vec<_>>(),
    })
}

fn copy(report: &KeyReport<'_>, copy: &KeptCopy) -> Value {
    match copy {
        KeptCopy::Absent => json!({ "kind": "absent" }),
        KeptCopy::Removed { sequence } => json!({ "kind": "removed", "sequence": sequence }),
        KeptCopy::Damaged { sequence, place: at } => {
            json!({ "kind": "damaged", "sequence": sequence, "log": at.map(place) })
        }
        KeptCopy::Unread { cause } => json!({ "kind": "unread", "cause": cause.to_string() }),
        KeptCopy::Other(_) => json!({ "kind": "unknown" }),
        KeptCopy::Record(record) => record_json(report, record),
    }
}

fn place(place: LogPlace) -> Value {
    json!({ "segment": place.segment, "offset": place.offset, "length": place.length })
}

fn record_json(report: &KeyReport<'_>, record: &KeptRecord) -> Value {
    let versions = record.versions.iter().map(|version| {
        json!({
            "dot": version.dot.to_string(),
            "operation": version.operation.to_string(),
            "bytes": version.bytes,
            "expires_at_ms": version.expires_at_ms,
            "hidden": version.hidden,
        })
    });
    let deletions = record.deletions.iter().map(|deletion| {
        json!({ "dot": deletion.dot.to_string(), "operation": deletion.operation.to_string() })
    });
    let kind = match record.live {
        0 if record.is_promise() => "promise",
        0 => "tombstone",
        _ => "record",
    };
    let ballots = record.ballots.as_ref().map(|it| {
        let [promised, accepted] =
            [it.promised, it.accepted].map(|it| format!("{}.{:016x}", it.round, it.actor));
        json!({ "promised": promised, "accepted": accepted, "count": it.count })
    });
    let clock = record.clock.iter().map(|(actor, counter)| format!("{actor}:{counter}"));
    json!({
        "kind": kind,
        "versions": versions.collect::<Vec<_>>(),
        "live": record.live,
        "deletions": deletions.collect::<Vec<_>>(),
        "clock": clock.collect::<Vec<_>>(),
        "ballots": ballots,
        "digest": format!("{:032x}", record.digest.0),
        "sequence": record.sequence,
        "synced": record.synced,
        "in_memory": record.in_memory,
        "indexed": record.indexed,
        "log": record.place.map(place),
        "actor": record.actor.map(|actor| actor.to_string()),
        "held_for": record.held_for.iter().map(|node| named(report, *node)).collect::<Vec<_>>(),
        "spare": record.spare,
        "held_ms": record.held_ms,
    })
}

fn event(report: &KeyReport<'_>, event: &KeyEvent) -> Value {
    let mut document = match event.what {
        Happened::Minted { dot, operation, mode: how, replaced, live, within_ms, stands_in } => {
            json!({
                "kind": "minted",
                "dot": dot.to_string(),
                "operation": operation.to_string(),
                "replaces": mode(how),
                "replaced": replaced,
                "live": live,
                "within_ms": within_ms,
                "stands_in": stands_in,
            })
        }
        Happened::Merged { from, way, live } => json!({
            "kind": "merged",
            "from": named(report, from),
            "way": why::way(way),
            "live": live,
        }),
        Happened::LeftBehind { node, cause, dot } => json!({
            "kind": "left_behind",
            "node": named(report, node),
            "cause": cause.to_string(),
            "dot": dot.to_string(),
        }),
        Happened::Refused { from, way, cause } => json!({
            "kind": "refused",
            "from": named(report, from),
            "way": why::way(way),
            "cause": cause.to_string(),
        }),
        Happened::HintDelivered { to } => {
            json!({ "kind": "hint_delivered", "to": named(report, to) })
        }
        Happened::HintUndelivered { to, cause } => json!({
            "kind": "hint_undelivered",
            "to": named(report, to),
            "cause": cause.to_string(),
        }),
        Happened::HintDropped => json!({ "kind": "hint_dropped" }),
        Happened::FoundDamaged => json!({ "kind": "found_damaged" }),
        Happened::Reclaimed => json!({ "kind": "reclaimed" }),
        Happened::Unanswered { operation } => {
            json!({ "kind": "unanswered", "operation": operation.to_string() })
        }
        Happened::Other(tag) => json!({ "kind": "unknown", "tag": tag }),
    };
    document["ago_ms"] = event.ago_ms.into();
    document
}
