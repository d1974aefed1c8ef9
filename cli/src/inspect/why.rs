//! `kv key why`: shows what each replica of a key stores, which replicas are behind, and why.
//!
//! One node collects a report from every owner and fallback. `kvorum_protocol::explain` analyses the reports, and this module prints the
//! findings as sentences, tables or JSON.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use kvorum_client::Topology;
use kvorum_protocol::Dot;
use kvorum_protocol::explain::{
    Behind, Explanation, Finding, Forgotten, Hint, Lack, Mending, Outage, Reason, Sibling, Suspect,
    Verdict, WaitsFor, explain,
};
use kvorum_protocol::message::{
    Happened, KeptCopy, KeptRecord, Testimony, Way, WhyDone, WriteMode,
};
use kvorum_ring::NodeId;

use crate::connect::{connect, explain};
use crate::inspect::why::history::History;
use crate::inspect::why::large::LargeValues;
use crate::terminal::args::{ConnectionArguments, KeyArguments};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Table, units};

const WHY_EXAMPLES: &str = "\
Examples:
  kv key why cart/17                    a summary, then each node's record and its recent history
  kv key why cart/17 --bucket shop --json

Nodes keep a limited history, and report how far back it goes. If the owners agree, the fragments of large values
are checked too. Exit 0: all owners answered and store the same versions, 1: no node has the key, 4: the owners
agree on siblings, 7: a large value is lost, the records contradict each other or a difference is unexplained,
12: an owner did not answer or its state is unknown, 16: an owner is behind.
";

/// The subcommands of `kv key`. They need the right to read the bucket.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum KeyVerb {
    /// Show what each replica of a key stores, which replicas are behind, and why
    #[command(after_help = WHY_EXAMPLES)]
    Why {
        #[command(flatten)]
        key: KeyArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
}

mod document;
mod history;
mod large;
pub(super) mod obstacles;

/// A key, its replica reports and their analysis.
struct KeyReport<'a> {
    key: &'a KeyArguments,
    topology: &'a Topology,
    done: &'a WhyDone,
    explanation: &'a Explanation,
    /// What delays a repair, if there is a finding.
    obstacles: &'a [String],
    /// Set in a `consensus` bucket.
    history: Option<History>,
    large: LargeValues,
}

impl KeyReport<'_> {
    fn name(&self, node: NodeId) -> String {
        self.topology.name_of(node)
    }

    fn has_siblings(&self) -> bool {
        self.history.is_none() && self.shown_values() > 1
    }

    /// How many values a get returns. It omits expired versions, and shows a retried write once.
    fn shown_values(&self) -> usize {
        let now_ms = self.earliest_clock_ms();
        let versions = self.explanation.siblings.0.iter().map(|sibling| sibling.version);
        let unexpired = versions.filter(|it| it.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
        BTreeSet::from_iter(unexpired.map(|version| version.operation)).len()
    }

    fn earliest_clock_ms(&self) -> u64 {
        self.done.testimonies.iter().map(|it| it.now_ms).min().unwrap_or(0)
    }

    /// Whether any owner has answered, and could read its store.
    fn knows_any_owner(&self) -> bool {
        let mut reports = self.done.testimonies.iter();
        reports.any(|report| {
            let is_read =
                !matches!(report.owned, KeptCopy::Unread { .. } | KeptCopy::Damaged { .. });
            is_read && self.done.owners.contains(&report.node)
        })
    }

    /// Whether an owner has reported this version.
    fn holds(&self, node: NodeId, dot: Dot) -> bool {
        let report = self.done.testimonies.iter().find(|report| report.node == node);
        let Some(KeptCopy::Record(record)) = report.map(|it| &it.owned) else { return false };
        record.versions.iter().any(|version| version.dot == dot)
    }

    /// Lists the nodes' names, as in `n1, n2 and n3`.
    fn names(&self, nodes: &[NodeId]) -> String {
        let names: Vec<String> = nodes.iter().map(|node| self.name(*node)).collect();
        match &names[..] {
            [] => "nobody".to_owned(),
            [only] => only.clone(),
            [first @ .., last] => format!("{} and {last}", first.join(", ")),
        }
    }

    /// A node's wall-clock time `ago_ms` before it made its report.
    fn wall_ms(&self, node: NodeId, ago_ms: u64) -> Option<u64> {
        let report = self.done.testimonies.iter().find(|report| report.node == node)?;
        Some(report.now_ms.saturating_sub(ago_ms))
    }
}

/// Fetches the replica reports and prints the findings.
pub(crate) async fn run(
    key: &KeyArguments,
    connection: &ConnectionArguments,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let bucket = client.bucket_named(key.bucket.clone());
    let doing = format!("explain {}", key_text(&key.key));
    let reply = bucket.why(key.key.to_bytes()).await;
    let reply = reply.map_err(|error| explain::read(&doing, &error, &client.topology()))?;
    let topology = client.topology();
    let explanation = explain(&reply.answer);
    let done = &reply.answer;
    let obstacles = match explanation.findings.is_empty() {
        true => Vec::new(),
        false => obstacles::ask(&client, done.testimonies.iter().map(|it| it.node)).await,
    };
    let history = match topology.is_consensus(&key.bucket) {
        true => Some(History::of(&bucket, &key.key, &explanation).await),
        false => None,
    };
    let report = KeyReport {
        key,
        topology: &topology,
        done,
        explanation: &explanation,
        obstacles: &obstacles,
        history,
        large: LargeValues::check(&client, key, &explanation).await,
    };
    if output.is_json() {
        output.json(&document::of(&report))?;
    } else {
        let style = output.style();
        output.line(&style.bold(&verdict(&report)))?;
        for line in findings(&report) {
            output.line(&format!("  {line}"))?;
        }
        print(&report, output)?;
    }
    Ok(match code(&explanation) {
        _ if report.large.lost() > 0 => ExitCode::Damaged,
        ExitCode::Conflict if !report.has_siblings() => ExitCode::Success,
        code => code,
    })
}

/// The exit code for the worst finding.
fn code(explanation: &Explanation) -> ExitCode {
    let cannot_be = |finding: &Finding| match finding {
        Finding::Contradiction { .. } => true,
        Finding::Behind(behind) => {
            behind.lacks.iter().any(|lack| lack.reason == Reason::Unexplained)
        }
        _ => false,
    };
    if explanation.findings.iter().any(cannot_be) {
        return ExitCode::Damaged;
    }
    match explanation.verdict {
        Verdict::Contradiction => ExitCode::Damaged,
        Verdict::Behind { .. } => ExitCode::OwnersDiffer,
        Verdict::AgreeAsFarAsKnown => ExitCode::SomeSilent,
        Verdict::Nothing => ExitCode::NotFound,
        Verdict::Agree | Verdict::AgreeOnLive if explanation.siblings.are_several() => {
            ExitCode::Conflict
        }
        Verdict::Agree | Verdict::AgreeOnLive => ExitCode::Success,
    }
}

/// The verdict in one line, and the nodes that did not answer.
fn verdict(report: &KeyReport<'_>) -> String {
    let silent: Vec<NodeId> = report.done.silent.iter().map(|silent| silent.node).collect();
    let mut line = known(report);
    if !silent.is_empty() {
        line += &format!("; {} did not answer", report.names(&silent));
    }
    match report.large.verdict() {
        None => line,
        Some(lost) => format!("{line}; {lost}"),
    }
}

/// The verdict in one line, based on the nodes that answered.
fn known(report: &KeyReport<'_>) -> String {
    let owners = report.done.owners.len();
    let siblings = report.explanation.siblings.0.len();
    let what = match (report.history, siblings) {
        (Some(history), _) => history.text(),
        (None, 0) => "no live value".to_owned(),
        (None, 1) => "1 version".to_owned(),
        (None, _) if report.has_siblings() => {
            format!("{} concurrent siblings", report.shown_values())
        }
        (None, more) => {
            format!("{more} versions, of which a get returns {}", report.shown_values())
        }
    };
    match report.explanation.verdict {
        Verdict::Nothing => "no node has a record of this key".to_owned(),
        Verdict::Agree => format!("all {owners} owners agree: {what}"),
        Verdict::AgreeOnLive => format!(
            "all {owners} owners agree on the live values: {what}; some have not seen every replaced version"
        ),
        Verdict::AgreeAsFarAsKnown if !report.knows_any_owner() => {
            "no owner's state is known".to_owned()
        }
        Verdict::AgreeAsFarAsKnown => format!("the owners whose state is known agree: {what}"),
        Verdict::Behind { owners: 1 } if siblings == 1 => first_behind(report).unwrap_or_default(),
        Verdict::Behind { owners: 1 } => {
            format!("{}: {what}", first_behind(report).unwrap_or_default())
        }
        Verdict::Behind { owners: behind } => {
            format!("{behind} of {owners} owners are behind: {what}")
        }
        Verdict::Contradiction => "the owners' records contradict each other".to_owned(),
    }
}

fn first_behind(report: &KeyReport<'_>) -> Option<String> {
    let behind = report.explanation.findings.iter().find_map(|finding| match finding {
        Finding::Behind(behind) if behind.shows => Some(behind),
        _ => None,
    })?;
    Some(format!("{} is behind by {}", report.name(behind.node), by(report, behind)))
}

fn by(report: &KeyReport<'_>, behind: &Behind) -> String {
    let live = behind.lacks.iter().filter(|lack| lack.live).count();
    match live {
        0 if report.history.is_some() => "a removal, a change of tags or an upload".to_owned(),
        0 => "a delete or a replacement".to_owned(),
        live => units::plural(live as u64, "version"),
    }
}

/// The findings, a line each.
fn findings(report: &KeyReport<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for finding in &report.explanation.findings {
        match finding {
            Finding::Behind(behind) => lines.extend(behind_lines(report, behind)),
            finding => lines.push(sentence(report, finding)),
        }
    }
    if report.has_siblings() {
        lines.extend(sibling_lines(report));
    }
    lines.extend(report.large.lines());
    lines.extend(expiry_lines(report));
    let is_behind = matches!(report.explanation.verdict, Verdict::Behind { .. });
    if is_behind && report.done.unchanged_ms == Some(0) {
        lines.push(
            "a layout change is in progress, and new owners receive the key by rebalancing: kv cluster status shows how far it is"
                .to_owned(),
        );
    }
    lines.extend_from_slice(report.obstacles);
    lines
}

/// A line for each version that is still stored, but has expired by the clock of every node that answered.
fn expiry_lines(report: &KeyReport<'_>) -> Vec<String> {
    let now_ms = report.earliest_clock_ms();
    let line = |sibling: &Sibling| {
        let ago_ms = now_ms.checked_sub(sibling.version.expires_at_ms?)?;
        let ago = units::duration(Duration::from_millis(ago_ms));
        Some(format!("version {} expired {ago} ago, so gets do not return it", sibling.version.dot))
    };
    report.explanation.siblings.0.iter().filter_map(line).collect()
}

fn sentence(report: &KeyReport<'_>, finding: &Finding) -> String {
    match finding {
        Finding::Silent { node, cause, seen } => {
            let seen = seen.map(|seen| format!(" ({})", outage(report, &seen))).unwrap_or_default();
            format!("{} did not answer: {cause}{seen}", report.name(*node))
        }
        Finding::Unread { node, cause } => {
            format!("{} could not read its record: {cause}", report.name(*node))
        }
        Finding::Damaged { node } => {
            // An owner with a corrupt record does not vote, so a put may find no majority.
            let otherwise = match report.history {
                Some(_) => "follow the advice of kv repair ls",
                None => "by the next put",
            };
            format!(
                "{} cannot read its record; it is repaired if another node has a copy, and otherwise {otherwise}",
                report.name(*node)
            )
        }
        Finding::Refilling { node } => {
            format!("{} lost records and is being rebuilt", report.name(*node))
        }
        Finding::Contradiction { holder, other, dot } => format!(
            "{} holds {dot}, which {} has seen and neither holds nor replaced: please report this",
            report.name(*holder),
            report.name(*other),
        ),
        Finding::OtherLayout { node } => {
            format!("{} uses a different layout", report.name(*node))
        }
        Finding::Hint(hint) => hint_line(report, hint),
        Finding::TreesDiffer { left, right } => format!(
            "the Merkle trees of {} and {} differ near this key: the next anti-entropy round will compare them",
            report.name(*left),
            report.name(*right),
        ),
        Finding::Tombstone { waits_for } => {
            let waits: Vec<String> = waits_for.iter().map(|one| waits(report, *one)).collect();
            // A conditional write leaves a record even if it fails.
            let cause = match report.history {
                Some(_) => "it is deleted, or a conditional write has failed on it",
                None => "it is deleted",
            };
            format!("{cause}; the tombstone stays until {}", waits.join(", "))
        }
        Finding::Behind(behind) => {
            format!("{} is behind by {}", report.name(behind.node), by(report, behind))
        }
    }
}

fn waits(report: &KeyReport<'_>, waits: WaitsFor) -> String {
    match waits {
        WaitsFor::Silent(node) => format!("{} answers", report.name(node)),
        WaitsFor::Hint(node) => format!("{} has delivered its hint", report.name(node)),
        WaitsFor::Behind(node) => format!("{} has received it", report.name(node)),
        WaitsFor::Refilling(node) => format!("{} is rebuilt", report.name(node)),
        WaitsFor::Round => "the next round of tombstone GC".to_owned(),
    }
}

fn behind_lines(report: &KeyReport<'_>, behind: &Behind) -> Vec<String> {
    let name = report.name(behind.node);
    let mut lines: Vec<String> = behind
        .lacks
        .iter()
        .map(|lack| {
            let reason = reason(report, lack, &name);
            match report.history.is_some() && report.holds(behind.node, lack.dot) {
                true => format!(
                    "{name} still holds revision {}, and lacks its removal (known to {}): {reason}",
                    lack.dot.counter,
                    report.names(&lack.holders)
                ),
                false => format!("{name} lacks {}: {reason}", event(report, lack)),
            }
        })
        .collect();
    let mending: Vec<String> = behind.mending.iter().map(|one| remedy(report, *one)).collect();
    lines.push(match mending.is_empty() {
        true => format!("{name} will catch up through read repair or anti-entropy"),
        false => format!("{name} will catch up through {}", mending.join(", or through ")),
    });
    lines
}

fn event(report: &KeyReport<'_>, lack: &Lack) -> String {
    let what = match (report.history, lack.live) {
        (Some(_), true) => format!("revision {}", lack.dot.counter),
        (None, true) => format!("version {}", lack.dot),
        (_, false) => format!("event {}", lack.dot),
    };
    format!("{what} (known to {})", report.names(&lack.holders))
}

fn reason(report: &KeyReport<'_>, lack: &Lack, name: &str) -> String {
    match &lack.reason {
        Reason::LeftBehind { by, cause, ago_ms, outage: seen } => {
            let at = report.wall_ms(*by, *ago_ms).map(units::time_of_day).unwrap_or_default();
            let seen = seen.map(|seen| format!("; {}", outage(report, &seen))).unwrap_or_default();
            format!(
                "{} wrote it, and at {at} finished without {name}: {cause}{seen}",
                report.name(*by)
            )
        }
        Reason::UnderWay { by, left_ms } => format!(
            "{} is still writing it, for {} at most",
            report.name(*by),
            units::duration(Duration::from_millis(*left_ms))
        ),
        Reason::Damaged => format!("{name}'s record was damaged, and is not repaired yet"),
        Reason::Refilling => format!("{name} lost records and is being rebuilt"),
        Reason::Reclaimed { ago_ms } => {
            let ago = units::duration(Duration::from_millis(*ago_ms));
            format!("{name} removed its tombstone {ago} ago")
        }
        Reason::WriterUnknown { suspects } => {
            let former =
                report.done.unchanged_ms.map(|_| "a former owner may have written it".to_owned());
            let suspects = suspects.iter().map(|one| suspect(report, *one));
            let suspects: Vec<String> = suspects.chain(former).collect();
            format!("no node that answered remembers coordinating it; {}", suspects.join("; "))
        }
        Reason::OwnersChanged => "the layout has changed since it was written".to_owned(),
        Reason::NotVoted => {
            format!("{name} has not voted for it; gets ask a majority, so they are never stale")
        }
        Reason::Unexplained => "nothing explains this: please report it with kv diag".to_owned(),
    }
}

fn suspect(report: &KeyReport<'_>, Suspect { node, why }: Suspect) -> String {
    let name = report.name(node);
    let is = |is_writer: bool| if is_writer { "wrote it" } else { "may have written it" };
    let since = |ago_ms| {
        report.wall_ms(node, ago_ms).map(units::time_of_day).unwrap_or_else(|| "lately".to_owned())
    };
    match why {
        Forgotten::Silent => format!("{name} may have written it, but does not answer"),
        Forgotten::Unanswered { ago_ms } => {
            format!(
                "{name} may have written it: its store was late with a write at {}",
                since(ago_ms)
            )
        }
        Forgotten::Restarted { ago_ms, is_writer, lacks } => {
            let now = just_now(lacks);
            format!("{name} {}{now} before it started at {}", is(is_writer), since(ago_ms))
        }
        Forgotten::Overwritten { ago_ms, is_writer, lacks } => {
            let (now, at) = (just_now(lacks), since(ago_ms));
            format!("{name} {}{now} before {at}, where its history begins", is(is_writer))
        }
    }
}

fn just_now(lacks: bool) -> &'static str {
    if lacks { " just now, or" } else { "" }
}

fn outage(report: &KeyReport<'_>, outage: &Outage) -> String {
    let at = |ago_ms: u64| units::time_of_day(outage.now_ms.saturating_sub(ago_ms));
    let by = report.name(outage.by);
    match (outage.fell_ms, outage.rose_ms) {
        (Some(fell), Some(rose)) if rose < fell => {
            format!("{by} saw it down from {} to {}", at(fell), at(rose))
        }
        (Some(fell), _) => format!("{by} has seen it down since {}", at(fell)),
        (None, _) => format!("{by} has not seen it since it started"),
    }
}

fn remedy(report: &KeyReport<'_>, mending: Mending) -> String {
    match mending {
        Mending::Hint { node } => format!("the hint on {}", report.name(node)),
        Mending::Write { by } => format!("the write in progress on {}", report.name(by)),
        Mending::Exchange { with, compared_ms: None } => {
            format!("anti-entropy with {} (no round yet)", report.name(with))
        }
        Mending::Exchange { with, compared_ms: Some(ago_ms) } => format!(
            "anti-entropy with {} (last round {} ago)",
            report.name(with),
            units::duration(Duration::from_millis(ago_ms))
        ),
    }
}

fn hint_line(report: &KeyReport<'_>, hint: &Hint) -> String {
    let kind = if hint.spare { "best-effort" } else { "quorum" };
    let held = hint.held_ms.map(|held_ms| units::duration(Duration::from_millis(held_ms)));
    let held = held.map(|held| format!(" for {held}")).unwrap_or_default();
    let failed = hint.failed.map(|(count, cause)| {
        format!("; delivery failed {}: {cause}", units::plural(count as u64, "time"))
    });
    format!(
        "{} has held a hint{held} on behalf of {} ({kind}{})",
        report.name(hint.node),
        report.names(&hint.targets),
        failed.unwrap_or_default(),
    )
}

fn sibling_lines(report: &KeyReport<'_>) -> Vec<String> {
    let siblings = report.explanation.siblings.0.iter();
    let line = siblings.map(|sibling| {
        let wrote = match (sibling.writer, sibling.written_at_ms) {
            (Some(writer), Some(at_ms)) => {
                format!("written by {} at {}", report.name(writer), units::time_of_day(at_ms))
            }
            _ => "its writer is unknown".to_owned(),
        };
        let how = match sibling.mode {
            Some(WriteMode::Beside) => ", explicitly as a sibling",
            Some(WriteMode::Context) => ", with a context that did not cover the others",
            Some(WriteMode::Latest) => ", at a node that did not hold the others then",
            _ => "",
        };
        format!("sibling {}: {wrote}{how}", sibling.version.dot)
    });
    line.collect()
}

/// Prints each node's record and the key's history.
fn print(report: &KeyReport<'_>, output: Output) -> Outcome<()> {
    let style = output.style();
    output.line("")?;
    output.line(&format!(
        "key {} in bucket {}, partition {}",
        style.name(&key_text(&report.key.key)),
        style.name(&report.key.bucket.to_string()),
        report.done.partition.0,
    ))?;
    output.table(&holdings(report, output))?;
    let events = events(report);
    if !events.is_empty() {
        output.line("")?;
        let mut table = Table::new(&[
            ("time", Align::Left),
            ("node", Align::Left),
            ("what happened", Align::Left),
        ]);
        for (at_ms, node, what) in events {
            let name = style.name(&report.name(node));
            table.row(vec![style.dim(&units::time_of_day(at_ms)), name, what]);
        }
        output.table(&table)?;
    }
    Ok(())
}

fn holdings(report: &KeyReport<'_>, output: Output) -> Table {
    let style = output.style();
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("role", Align::Left),
        ("holds", Align::Left),
        ("bytes", Align::Right),
        ("sequence", Align::Right),
        ("where", Align::Left),
        ("history", Align::Right),
    ]);
    let owners = report.done.owners.iter().map(|node| ("owner", node));
    for (role, node) in owners.chain(report.done.fallbacks.iter().map(|node| ("fallback", node))) {
        let name = style.name(&report.name(*node));
        let Some(replica) = report.done.testimonies.iter().find(|report| report.node == *node)
        else {
            table.row(vec![name, role.to_owned(), style.bad("does not answer")]);
            continue;
        };
        let copy = if role == "owner" { &replica.owned } else { &replica.hinted };
        let remembers = units::duration(Duration::from_millis(replica.remembers_ms));
        let [holds, bytes, sequence, place] = cells(copy);
        table.row(vec![name, role.to_owned(), holds, bytes, sequence, place, remembers]);
    }
    table
}

fn cells(copy: &KeptCopy) -> [String; 4] {
    let none = || String::from("-");
    match copy {
        KeptCopy::Absent => ["nothing".to_owned(), none(), none(), none()],
        KeptCopy::Removed { sequence } => {
            ["a removal".to_owned(), none(), sequence.to_string(), none()]
        }
        KeptCopy::Damaged { sequence, place } => {
            let place = place.map(|place| format!("log {:08x} +{}", place.segment, place.offset));
            ["damaged".to_owned(), none(), sequence.to_string(), place.unwrap_or_else(none)]
        }
        KeptCopy::Unread { cause } => [format!("not read: {cause}"), none(), none(), none()],
        KeptCopy::Other(_) => ["?".to_owned(), none(), none(), none()],
        KeptCopy::Record(record) => {
            let bytes: u64 = record.versions.iter().map(|version| version.bytes).sum();
            let hidden = record.versions.iter().filter(|version| version.hidden).count();
            let holds = match record.live {
                0 if record.is_promise() => "only a promise".to_owned(),
                0 => "a tombstone".to_owned(),
                live if hidden > 0 => {
                    format!("{}, {hidden} hidden", units::plural(live.into(), "version"))
                }
                live => units::plural(live.into(), "version"),
            };
            [holds, units::count(bytes), record.sequence.to_string(), place(record)]
        }
    }
}

fn place(record: &KeptRecord) -> String {
    let log = record.place.map(|place| format!("log {:08x} +{}", place.segment, place.offset));
    let memory = record.in_memory.then(|| match record.synced {
        true => "memory".to_owned(),
        false => "memory, not synced yet".to_owned(),
    });
    let parts: Vec<String> = memory.into_iter().chain(log).collect();
    parts.join(", ")
}

/// The events of all nodes, sorted by their wall-clock times.
fn events(report: &KeyReport<'_>) -> Vec<(u64, NodeId, String)> {
    let of_node = |replica: &Testimony| -> Vec<(u64, NodeId, String)> {
        let events = replica.events.iter();
        let event = events.map(|event| {
            let at_ms = replica.now_ms.saturating_sub(event.ago_ms);
            (at_ms, replica.node, happened(report, &event.what))
        });
        event.collect()
    };
    let mut events: Vec<_> = report.done.testimonies.iter().flat_map(of_node).collect();
    events.sort_by_key(|(at_ms, ..)| *at_ms);
    events
}

pub(super) fn way(way: Way) -> &'static str {
    match way {
        Way::Write => "write",
        Way::ReadRepair => "read repair",
        Way::Exchange => "exchange",
        Way::Hint => "hint",
        Way::Hold => "hold",
        Way::Retry => "retry",
        Way::HandOver => "hand-over",
        Way::Rebuild => "rebuild",
        Way::Streaming => "streaming",
        Way::Repair => "ordered repair",
        Way::TombstoneGc => "tombstone GC",
        Way::Other(_) => "unknown",
    }
}

fn happened(report: &KeyReport<'_>, what: &Happened) -> String {
    let way = |on| match on {
        Way::Exchange => "anti-entropy",
        Way::Hold => "sloppy quorum",
        _ => way(on),
    };
    let siblings = |live: u32| match live {
        0 => ", no live value".to_owned(),
        1 => String::new(),
        more if report.history.is_some() => format!(", {more} versions"),
        more => format!(", {more} siblings"),
    };
    match what {
        Happened::Minted { dot, mode, replaced, live, stands_in, .. } => {
            let mode = match mode {
                WriteMode::Beside => " as a sibling",
                WriteMode::Context => " with a context",
                _ => "",
            };
            let place = if *stands_in { " as a fallback" } else { "" };
            let replaced = units::plural((*replaced).into(), "version");
            format!("wrote {dot}{mode}{place}, replacing {replaced}{}", siblings(*live))
        }
        Happened::Merged { from, way: on, live } => {
            format!(
                "merged a record from {} by {}{}",
                report.name(*from),
                way(*on),
                siblings(*live)
            )
        }
        Happened::LeftBehind { node, cause, dot } => {
            format!("finished the write of {dot} without {}: {cause}", report.name(*node))
        }
        Happened::Refused { from, way: on, cause } => {
            format!("refused a record from {} by {}: {cause}", report.name(*from), way(*on))
        }
        Happened::HintDelivered { to } => format!("delivered its hint to {}", report.name(*to)),
        Happened::HintUndelivered { to, cause } => {
            format!("could not deliver its hint to {}: {cause}", report.name(*to))
        }
        Happened::HintDropped => {
            "dropped its hint, because enough owners have the write".to_owned()
        }
        Happened::FoundDamaged => "found its record damaged".to_owned(),
        Happened::Reclaimed => "removed its tombstone".to_owned(),
        Happened::Unanswered { operation } => {
            format!("ended operation {operation} before its own store had answered")
        }
        Happened::Other(_) => "an event unknown to this version".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::explain::{Behind, Explanation, Finding, Lack, Reason, Siblings, Verdict};
    use kvorum_protocol::{Actor, Dot};
    use kvorum_ring::NodeId;

    use super::code;
    use crate::terminal::exit_code::ExitCode;

    fn behind(reason: Reason) -> Explanation {
        let lack = Lack {
            dot: Dot::new(Actor(1), 1),
            live: true,
            holders: Vec::new(),
            ago_ms: None,
            reason,
        };
        let behind =
            Behind { node: NodeId(1), lacks: vec![lack], shows: true, mending: Vec::new() };
        Explanation {
            verdict: Verdict::Behind { owners: 1 },
            siblings: Siblings::default(),
            findings: vec![Finding::Behind(behind)],
        }
    }

    #[test]
    fn a_difference_has_its_code_and_one_that_nothing_explains_another() {
        assert_eq!(code(&behind(Reason::Damaged)), ExitCode::OwnersDiffer);
        assert_eq!(code(&behind(Reason::Unexplained)), ExitCode::Damaged);
        let verdict = |verdict| {
            code(&Explanation { verdict, siblings: Siblings::default(), findings: Vec::new() })
        };
        assert_eq!(verdict(Verdict::Agree), ExitCode::Success);
        assert_eq!(verdict(Verdict::Nothing), ExitCode::NotFound);
        assert_eq!(verdict(Verdict::AgreeAsFarAsKnown), ExitCode::SomeSilent);
    }
}
