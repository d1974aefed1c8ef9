//! `kv cluster lost`: reports which data may be gone, asks for confirmation, and declares the nodes permanently lost.

use kvorum_protocol::message::ChangeStep;
use kvorum_ring::NodeId;
use serde_json::{Value, json};

use super::Operator;
use crate::admin::rebalance::loss::{Loss, Missing};
use crate::state::refusal::FORCED_RECOVERY;
use crate::state::survey::Survey;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Style, units};

pub(super) async fn run(operator: &Operator, names: &[String], anew: bool) -> Outcome<ExitCode> {
    let (survey, loss) = operator.evaluate(|survey| Loss::of(survey, names, anew)).await?;
    let mut document = document(&survey, &loss);
    (document["anew"], document["committed"]) = (anew.into(), false.into());
    if loss.nodes.is_empty() {
        operator.say([format!(
            "nothing to change: {} already left or was declared lost",
            names.join(", ")
        )])?;
        return operator.end(document, false).await;
    }
    let style = operator.output.style();
    operator.say(lines(&survey, &loss, style))?;
    operator.say(anew.then(|| format!("{} {FORCED_RECOVERY}", style.warn("--force-recovery:"))))?;
    let names = survey.names(loss.nodes.iter().copied());
    operator.confirm(&format!("Declare {} permanently lost?", names.join(", ")), &document)?;
    let step = ChangeStep::Lose { nodes: loss.nodes.iter().copied().collect(), anew };
    operator.take(&format!("declare {} lost", names.join(", ")), step).await?;
    let next = survey.cluster.course().1;
    let owners =
        survey.names(loss.nodes.iter().copied().filter(|node| next.member(*node).is_some()));
    operator.say([style.good("declared lost")])?;
    operator.say(next_steps(&owners, survey.cluster.target().is_some()))?;
    operator.end(document, true).await
}

/// Says how to replace the lost nodes that own partitions. No other change can begin while one is copying.
fn next_steps(owners: &[String], is_copying: bool) -> Vec<String> {
    let Some(first) = owners.first() else { return Vec::new() };
    let mut steps = Vec::new();
    if is_copying {
        steps.push(
            "The current change must end first. kv cluster status says whether it can finish, or needs kv cluster cancel"
                .to_owned(),
        );
    }
    steps.push(format!(
        "To restore the missing replicas, run kv cluster replace {first} NEW, or kv cluster leave {}",
        owners.join(" ")
    ));
    steps
}

/// Describes the possible data loss.
pub(super) fn lines(survey: &Survey, loss: &Loss, style: Style) -> Vec<String> {
    let names = survey.names(loss.nodes.iter().copied()).join(", ");
    let all = units::plural(survey.cluster.layout.partitions().get().into(), "partition");
    let of_all = |count: usize| format!("{} of {all}", units::count(count as u64));
    let mut lines = vec![format!("{names} can never rejoin, even with the same disk")];
    for Missing { bucket, is_consensus, w, in_doubt, gone } in &loss.buckets {
        lines.extend((*gone > 0).then(|| {
            format!(
                "{} bucket {bucket}: all keys of {}, which have no replica left",
                style.bad("gone:"),
                of_all(*gone)
            )
        }));
        lines.extend(is_consensus.then(|| {
            format!(
                "{} bucket {bucket}, in {}: requests fail until the nodes are replaced; then writes may be undone and locks held twice",
                style.bad("no majority:"),
                of_all(in_doubt + gone)
            )
        }));
        lines.extend((*in_doubt > 0 && !is_consensus).then(|| {
            format!(
                "{} bucket {bucket}, in {}: writes and deletes that only lost nodes had acknowledged (w = {w})",
                style.warn("may be gone:"),
                of_all(*in_doubt)
            )
        }));
    }
    if loss.large_value_partitions > 0 {
        lines.push(format!(
            "{} large values with a part in {}; kv repair ls lists the lost ones",
            style.warn("may be gone:"),
            of_all(loss.large_value_partitions)
        ));
    }
    lines.extend(known_damage(loss, style));
    if !loss.failing_disks.is_empty() {
        lines.push(format!(
            "{} large values that need a failing disk, on {}. Start the absent nodes if you can",
            style.warn("may be gone:"),
            survey.names(loss.failing_disks.iter().copied()).join(", ")
        ));
    }
    if loss.includes_sloppy_quorum {
        lines.push(format!(
            "{} writes that the lost nodes acknowledged with a sloppy quorum, while they could not reach the other owners",
            style.warn("may be gone:")
        ));
    }
    if lines.len() == 1 {
        lines.push(
            "every write that met its bucket's current W is on a remaining node. One with a lower W, by its request or by earlier settings, may be gone".to_owned(),
        );
    }
    lines.extend(lost_new_owners(survey, loss, style));
    lines
}

/// Warns if the current change is copying data to a lost node. Once that is declared, the change may end at any moment.
fn lost_new_owners(survey: &Survey, loss: &Loss, style: Style) -> Option<String> {
    let names = new_owners(survey, loss);
    (!names.is_empty()).then(|| {
        format!(
            "{} the current change can then finish without the copies on {}, and a node that is leaving can never rejoin. To keep all copies, run kv cluster cancel first",
            style.warn("warning:"),
            names.join(", ")
        )
    })
}

/// The names of the lost nodes that the current change is adding to the layout.
fn new_owners(survey: &Survey, loss: &Loss) -> Vec<String> {
    let Some(target) = survey.cluster.target() else { return Vec::new() };
    let layout = &survey.cluster.layout;
    let is_new = |node: &NodeId| target.member(*node).is_some() && layout.member(*node).is_none();
    survey.names(loss.nodes.iter().copied().filter(is_new))
}

/// Warns of damage on the remaining nodes that only the lost ones could repair.
fn known_damage(loss: &Loss, style: Style) -> Vec<String> {
    let large = (
        loss.large_values,
        "large value",
        "unreadable without the absent nodes, or not checked yet",
    );
    let records = (loss.corrupt_records, "record", "corrupt or unreadable on a remaining node");
    let line = |(count, what, state): (u64, &str, &str)| {
        let (warning, count) = (style.warn("may be gone:"), units::plural(count, what));
        format!("{warning} at least {count}, {state}. Start the absent nodes if you can")
    };
    [large, records].into_iter().filter(|(count, ..)| *count > 0).map(line).collect()
}

pub(super) fn document(survey: &Survey, loss: &Loss) -> Value {
    let bucket = |Missing { bucket, w, in_doubt, gone, .. }: &Missing| json!({ "bucket": bucket.as_str(), "w": w, "partitions_in_doubt": in_doubt, "partitions_gone": gone });
    json!({
        "lost": survey.names(loss.nodes.iter().copied()),
        "partitions": survey.cluster.layout.partitions().get(),
        "buckets": loss.buckets.iter().map(bucket).collect::<Vec<_>>(),
        "large_value_partitions_in_doubt": loss.large_value_partitions,
        "large_values_in_doubt": loss.large_values,
        "corrupt_records": loss.corrupt_records,
        "failing_disks": survey.names(loss.failing_disks.iter().copied()),
        "lost_new_owners": new_owners(survey, loss),
        "sloppy_writes_in_doubt": loss.includes_sloppy_quorum,
    })
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::ChangePhase;
    use kvorum_ring::NodeId;

    use super::lost_new_owners;
    use crate::admin::rebalance::loss::Loss;
    use crate::state::sample::{layout_of, member, names, survey};
    use crate::terminal::output::Style;

    #[test]
    fn losing_a_new_owner_during_a_copy_is_warned_of_beforehand() {
        for (node, is_warned) in [(4, true), (2, false)] {
            let mut survey = survey(3, 1);
            survey.cluster.other = Some(layout_of(&survey, &[1, 2, 4]));
            survey.cluster.phase = ChangePhase::Copying;
            survey.loads.remove(&NodeId(node));
            member(&mut survey, node).up = false;
            let loss = Loss::of(&survey, &names(&[&format!("n{node}")]), false).unwrap();
            assert_eq!(lost_new_owners(&survey, &loss, Style::plain()).is_some(), is_warned);
        }
    }
}
