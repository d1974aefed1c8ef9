//! `kv key why`: what each owner of a key holds, who is behind, and why.
//!
//! One node collects what all owners and fallbacks know. `kvorum_protocol::explain` draws the conclusions, and this module prints them as
//! sentences, tables or JSON.

use std::time::Duration;

use clap::Subcommand;
use kvorum_client::Topology;
use kvorum_protocol::explain::{
    Behind, Explanation, Finding, Forgotten, Hint, Lack, Mending, Outage, Reason, Suspect, Verdict,
    WaitsFor, explain,
};
use kvorum_protocol::message::{
    Happened, KeptCopy, KeptRecord, Testimony, Way, WhyDone, WriteMode,
};
use kvorum_ring::NodeId;

use crate::connect::{connect, explain};
use crate::terminal::args::{ConnectionArguments, KeyArguments};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Table, units};

const WHY_EXAMPLES: &str = "\
Examples:
  kv key why cart/17                    the verdict first, then what each node holds and what happened to it
  kv key why cart/17 --bucket shop --json

Values are not read. Nodes remember what happened lately and say how far back that goes. Exit 0: every owner answered
and holds the same one version, 1: nobody holds anything, 4: the owners agree on siblings, 7: their records contradict
each other or nothing explains a difference, 12: some owner did not answer or cannot tell, 16: some owner is behind.
";

/// The verbs of `kv key`. They need the right to read the bucket.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum KeyVerb {
    /// Explain what a key's owners hold, who is behind, and why
    #[command(after_help = WHY_EXAMPLES)]
    Why {
        #[command(flatten)]
        key: KeyArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
}

mod document;

/// A key and all that is known of it.
struct Told<'a> {
    key: &'a KeyArguments,
    topology: &'a Topology,
    done: &'a WhyDone,
    explanation: &'a Explanation,
}

impl Told<'_> {
    fn name(&self, node: NodeId) -> String {
        self.topology.name_of(node)
    }

    /// Names in a row: `n1, n2 and n3`.
    fn names(&self, nodes: &[NodeId]) -> String {
        let names: Vec<String> = nodes.iter().map(|node| self.name(*node)).collect();
        match &names[..] {
            [] => "nobody".to_owned(),
            [only] => only.clone(),
            [first @ .., last] => format!("{} and {last}", first.join(", ")),
        }
    }

    /// The wall clock of a node so many milliseconds before it testified.
    fn wall_ms(&self, node: NodeId, ago_ms: u64) -> Option<u64> {
        let told = self.done.testimonies.iter().find(|told| told.node == node)?;
        Some(told.now_ms.saturating_sub(ago_ms))
    }
}

/// Asks for the testimony of all nodes, and prints the conclusions.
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
    let told = Told { key, topology: &topology, done: &reply.answer, explanation: &explanation };
    if output.is_json() {
        output.json(&document::of(&told))?;
    } else {
        let style = output.style();
        output.line(&style.bold(&verdict(&told)))?;
        for line in findings(&told) {
            output.line(&format!("  {line}"))?;
        }
        print(&told, output)?;
    }
    Ok(code(&explanation))
}

/// The exit code: of the worst finding.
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
fn verdict(told: &Told<'_>) -> String {
    let silent: Vec<NodeId> = told.done.silent.iter().map(|silent| silent.node).collect();
    match silent.is_empty() {
        true => known(told),
        false => format!("{}; {} could not be asked", known(told), told.names(&silent)),
    }
}

/// The verdict of the nodes that answered.
fn known(told: &Told<'_>) -> String {
    let owners = told.done.owners.len();
    let siblings = told.explanation.siblings.0.len();
    let what = match siblings {
        0 => "nothing is live".to_owned(),
        1 => "1 version".to_owned(),
        more => format!("{more} siblings, of which none replaced another"),
    };
    match told.explanation.verdict {
        Verdict::Nothing => "nobody holds anything of it".to_owned(),
        Verdict::Agree => format!("all {owners} owners agree: {what}"),
        Verdict::AgreeOnLive => format!(
            "all {owners} owners agree on what is live: {what}; some do not know of everything that was replaced"
        ),
        Verdict::AgreeAsFarAsKnown => format!("the owners that can tell agree: {what}"),
        Verdict::Behind { owners: 1 } if siblings == 1 => first_behind(told).unwrap_or_default(),
        Verdict::Behind { owners: 1 } => {
            format!("{}: {what}", first_behind(told).unwrap_or_default())
        }
        Verdict::Behind { owners: behind } => {
            format!("{behind} of {owners} owners are behind: {what}")
        }
        Verdict::Contradiction => "the owners' records contradict each other".to_owned(),
    }
}

fn first_behind(told: &Told<'_>) -> Option<String> {
    let behind = told.explanation.findings.iter().find_map(|finding| match finding {
        Finding::Behind(behind) if behind.shows => Some(behind),
        _ => None,
    })?;
    Some(format!("{} is behind by {}", told.name(behind.node), by(behind)))
}

fn by(behind: &Behind) -> String {
    let live = behind.lacks.iter().filter(|lack| lack.live).count();
    match live {
        0 => "a delete or a replacement".to_owned(),
        live => units::plural(live as u64, "version"),
    }
}

/// The findings, a line each.
fn findings(told: &Told<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for finding in &told.explanation.findings {
        match finding {
            Finding::Behind(behind) => lines.extend(behind_lines(told, behind)),
            finding => lines.push(sentence(told, finding)),
        }
    }
    if told.explanation.siblings.are_several() {
        lines.extend(sibling_lines(told));
    }
    lines
}

fn sentence(told: &Told<'_>, finding: &Finding) -> String {
    match finding {
        Finding::Silent { node, cause, seen } => {
            let seen = seen.map(|seen| format!(" ({})", outage(told, &seen))).unwrap_or_default();
            format!("{} did not answer: {cause}{seen}", told.name(*node))
        }
        Finding::Unread { node, cause } => {
            format!("{} could not look: {cause}", told.name(*node))
        }
        Finding::Damaged { node } => {
            format!("{} cannot read its record; the next merge heals it", told.name(*node))
        }
        Finding::Refilling { node } => {
            format!("{} lost records and is being refilled", told.name(*node))
        }
        Finding::Contradiction { holder, other, dot } => format!(
            "{} holds {dot}, which {} has seen and neither holds nor replaced: please report this",
            told.name(*holder),
            told.name(*other),
        ),
        Finding::OtherLayout { node } => {
            format!("{} goes by another layout", told.name(*node))
        }
        Finding::Hint(hint) => hint_line(told, hint),
        Finding::TreesDiffer { left, right } => format!(
            "the hash trees of {} and {} differ near this key: the next exchange looks",
            told.name(*left),
            told.name(*right),
        ),
        Finding::Tombstone { waits_for } => {
            let waits: Vec<String> = waits_for.iter().map(|one| waits(told, *one)).collect();
            format!("it is deleted; the record of that stays until {}", waits.join(", "))
        }
        Finding::Behind(behind) => {
            format!("{} is behind by {}", told.name(behind.node), by(behind))
        }
    }
}

fn waits(told: &Told<'_>, waits: WaitsFor) -> String {
    match waits {
        WaitsFor::Silent(node) => format!("{} answers", told.name(node)),
        WaitsFor::Hint(node) => format!("{} has handed over what it holds", told.name(node)),
        WaitsFor::Behind(node) => format!("{} knows of it", told.name(node)),
        WaitsFor::Refilling(node) => format!("{} is refilled", told.name(node)),
        WaitsFor::Round => "the next round of reclaiming".to_owned(),
    }
}

fn behind_lines(told: &Told<'_>, behind: &Behind) -> Vec<String> {
    let name = told.name(behind.node);
    let mut lines: Vec<String> = behind
        .lacks
        .iter()
        .map(|lack| format!("{name} lacks {}: {}", event(told, lack), reason(told, lack, &name)))
        .collect();
    let mending: Vec<String> = behind.mending.iter().map(|one| mends(told, *one)).collect();
    lines.push(match mending.is_empty() {
        true => format!("{name} learns of it by the next read or exchange"),
        false => format!("{name} learns of it by {}", mending.join(", or by ")),
    });
    lines
}

fn event(told: &Told<'_>, lack: &Lack) -> String {
    let what = if lack.live { "version" } else { "event" };
    format!("{what} {} (known to {})", lack.dot, told.names(&lack.holders))
}

fn reason(told: &Told<'_>, lack: &Lack, name: &str) -> String {
    match &lack.reason {
        Reason::LeftBehind { by, cause, ago_ms, outage: seen } => {
            let at = told.wall_ms(*by, *ago_ms).map(units::time_of_day).unwrap_or_default();
            let seen = seen.map(|seen| format!("; {}", outage(told, &seen))).unwrap_or_default();
            format!("{} wrote it, and at {at} ended without {name}: {cause}{seen}", told.name(*by))
        }
        Reason::UnderWay { by, left_ms } => format!(
            "{} is still writing it, for {} at most",
            told.name(*by),
            units::duration(Duration::from_millis(*left_ms))
        ),
        Reason::Damaged => format!("{name}'s record was damaged, and is not whole again yet"),
        Reason::Refilling => format!("{name} lost records and is being refilled"),
        Reason::Reclaimed { ago_ms } => {
            let ago = units::duration(Duration::from_millis(*ago_ms));
            format!("{name} reclaimed its record {ago} ago")
        }
        Reason::WriterUnknown { suspects } => {
            let former = told.done.unchanged_ms.map(|_| "a former owner may have".to_owned());
            let suspects = suspects.iter().map(|one| suspect(told, *one));
            let suspects: Vec<String> = suspects.chain(former).collect();
            format!("nobody who answered remembers its writing; {}", suspects.join("; "))
        }
        Reason::OwnersChanged => "the layout has changed since it was written".to_owned(),
        Reason::Unexplained => "nothing explains this: please report it with kv diag".to_owned(),
    }
}

fn suspect(told: &Told<'_>, Suspect { node, why }: Suspect) -> String {
    let name = told.name(node);
    let is = |is_writer: bool| if is_writer { "wrote it" } else { "may have" };
    let since = |ago_ms| {
        told.wall_ms(node, ago_ms).map(units::time_of_day).unwrap_or_else(|| "lately".to_owned())
    };
    match why {
        Forgotten::Silent => format!("{name} may have, and does not answer"),
        Forgotten::Unanswered { ago_ms } => {
            format!("{name} may have, whose store was late with a write at {}", since(ago_ms))
        }
        Forgotten::Restarted { ago_ms, is_writer, lacks } => {
            let now = just_now(lacks);
            format!("{name} {}{now} before it started at {}", is(is_writer), since(ago_ms))
        }
        Forgotten::Overwritten { ago_ms, is_writer, lacks } => {
            let (now, at) = (just_now(lacks), since(ago_ms));
            format!("{name} {}{now} before {at}, where its memory ends", is(is_writer))
        }
    }
}

fn just_now(lacks: bool) -> &'static str {
    if lacks { " just now, or" } else { "" }
}

fn outage(told: &Told<'_>, outage: &Outage) -> String {
    let at = |ago_ms: u64| units::time_of_day(outage.now_ms.saturating_sub(ago_ms));
    let by = told.name(outage.by);
    match (outage.fell_ms, outage.rose_ms) {
        (Some(fell), Some(rose)) if rose < fell => {
            format!("{by} saw it down from {} to {}", at(fell), at(rose))
        }
        (Some(fell), _) => format!("{by} sees it down since {}", at(fell)),
        (None, _) => format!("{by} has not seen it since it started"),
    }
}

fn mends(told: &Told<'_>, mending: Mending) -> String {
    match mending {
        Mending::Hint { node } => format!("what {} holds for it", told.name(node)),
        Mending::Write { by } => format!("the write of {}", told.name(by)),
        Mending::Exchange { with, compared_ms: None } => {
            format!("an exchange with {} (none yet)", told.name(with))
        }
        Mending::Exchange { with, compared_ms: Some(ago_ms) } => format!(
            "an exchange with {} (the last one {} ago)",
            told.name(with),
            units::duration(Duration::from_millis(ago_ms))
        ),
    }
}

fn hint_line(told: &Told<'_>, hint: &Hint) -> String {
    let kind = if hint.spare { "spare" } else { "bearing" };
    let held = hint.held_ms.map(|held_ms| units::duration(Duration::from_millis(held_ms)));
    let held = held.map(|held| format!(" for {held}")).unwrap_or_default();
    let failed = hint.failed.map(|(count, cause)| {
        format!("; handing it over failed {}: {cause}", units::plural(count as u64, "time"))
    });
    format!(
        "{} has held it{held} in the place of {} ({kind}{})",
        told.name(hint.node),
        told.names(&hint.targets),
        failed.unwrap_or_default(),
    )
}

fn sibling_lines(told: &Told<'_>) -> Vec<String> {
    let siblings = told.explanation.siblings.0.iter();
    let line = siblings.map(|sibling| {
        let wrote = match (sibling.writer, sibling.written_at_ms) {
            (Some(writer), Some(at_ms)) => {
                format!("written by {} at {}", told.name(writer), units::time_of_day(at_ms))
            }
            _ => "nobody remembers who wrote it".to_owned(),
        };
        let how = match sibling.mode {
            Some(WriteMode::Beside) => ", meant to stand beside the others",
            Some(WriteMode::Context) => ", with a context that did not cover the others",
            Some(WriteMode::Latest) => ", at a node that did not hold the others then",
            _ => "",
        };
        format!("sibling {}: {wrote}{how}", sibling.version.dot)
    });
    line.collect()
}

/// Prints the detail behind the verdict.
fn print(told: &Told<'_>, output: Output) -> Outcome<()> {
    let style = output.style();
    output.line("")?;
    output.line(&format!(
        "key {} in bucket {}, partition {}",
        style.name(&key_text(&told.key.key)),
        style.name(&told.key.bucket.to_string()),
        told.done.partition.0,
    ))?;
    output.table(&holdings(told, output))?;
    let events = events(told);
    if !events.is_empty() {
        output.line("")?;
        let mut table = Table::new(&[
            ("time", Align::Left),
            ("node", Align::Left),
            ("what happened", Align::Left),
        ]);
        for (at_ms, node, what) in events {
            let name = style.name(&told.name(node));
            table.row(vec![style.dim(&units::time_of_day(at_ms)), name, what]);
        }
        output.table(&table)?;
    }
    Ok(())
}

fn holdings(told: &Told<'_>, output: Output) -> Table {
    let style = output.style();
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("role", Align::Left),
        ("holds", Align::Left),
        ("bytes", Align::Right),
        ("sequence", Align::Right),
        ("where", Align::Left),
        ("remembers", Align::Right),
    ]);
    let owners = told.done.owners.iter().map(|node| ("owner", node));
    for (role, node) in owners.chain(told.done.fallbacks.iter().map(|node| ("fallback", node))) {
        let name = style.name(&told.name(*node));
        let Some(testimony) = told.done.testimonies.iter().find(|told| told.node == *node) else {
            table.row(vec![name, role.to_owned(), style.bad("does not answer")]);
            continue;
        };
        let copy = if role == "owner" { &testimony.owned } else { &testimony.hinted };
        let remembers = units::duration(Duration::from_millis(testimony.remembers_ms));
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
            let holds = match record.live {
                0 => "a tombstone".to_owned(),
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

/// What happened, by the wall clock of each node, in that order.
fn events(told: &Told<'_>) -> Vec<(u64, NodeId, String)> {
    let of_node = |testimony: &Testimony| -> Vec<(u64, NodeId, String)> {
        let events = testimony.events.iter();
        let event = events.map(|event| {
            let at_ms = testimony.now_ms.saturating_sub(event.ago_ms);
            (at_ms, testimony.node, happened(told, &event.what))
        });
        event.collect()
    };
    let mut events: Vec<_> = told.done.testimonies.iter().flat_map(of_node).collect();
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

fn happened(told: &Told<'_>, what: &Happened) -> String {
    let siblings = |live: u32| match live {
        0 => ", nothing is live".to_owned(),
        1 => String::new(),
        more => format!(", {more} siblings"),
    };
    match what {
        Happened::Minted { dot, mode, replaced, live, stands_in, .. } => {
            let mode = match mode {
                WriteMode::Beside => " beside what was there",
                WriteMode::Context => " with a context",
                _ => "",
            };
            let place = if *stands_in { " in the owners' place" } else { "" };
            let replaced = units::plural((*replaced).into(), "version");
            format!("wrote {dot}{mode}{place}, replacing {replaced}{}", siblings(*live))
        }
        Happened::Merged { from, way: on, live } => {
            format!("merged what {} sent by {}{}", told.name(*from), way(*on), siblings(*live))
        }
        Happened::LeftBehind { node, cause, dot } => {
            format!("ended the write of {dot} without {}: {cause}", told.name(*node))
        }
        Happened::Refused { from, way: on, cause } => {
            format!("refused what {} sent by {}: {cause}", told.name(*from), way(*on))
        }
        Happened::HintDelivered { to } => format!("gave {} what it held for it", told.name(*to)),
        Happened::HintUndelivered { to, cause } => {
            format!("could not give {} what it holds for it: {cause}", told.name(*to))
        }
        Happened::HintDropped => "dropped what it held; enough owners have it".to_owned(),
        Happened::FoundDamaged => "found its record damaged".to_owned(),
        Happened::Reclaimed => "reclaimed its record".to_owned(),
        Happened::Unanswered { operation } => {
            format!("ended operation {operation} before its own store had answered")
        }
        Happened::Other(_) => "something that this version does not know".to_owned(),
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
