//! `kv cluster plan` and the commands that commit a plan: print it, ask for confirmation, and move the cluster to exactly that layout.

use std::collections::BTreeSet;

use kvorum_client::admin::move_to;
use kvorum_protocol::message::{ChangePhase, ChangeStep};
use kvorum_ring::{Layout, NodeId};
use serde_json::{Value, json};

use super::{Operator, lost};
use crate::admin::rebalance::loss::Loss;
use crate::admin::rebalance::plan::{Changes, Plan, id_of, leaving_gateways, plan};
use crate::state::cost::{Both, Copies, Cost, NodeCost};
use crate::state::large_values::Survival;
use crate::state::machines::{MachineTolerance, label};
use crate::state::refusal::Refusal;
use crate::state::survey::Survey;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Style, Table, units};

/// Prints a plan.
pub(super) async fn show(operator: &Operator, changes: &Changes) -> Outcome<ExitCode> {
    let (survey, planned) =
        operator.evaluate(|survey| plan(survey, changes, &BTreeSet::new())).await?;
    let Some(planned) = planned else { return nothing_to_change(operator, &survey).await };
    operator.say(lines(&survey, &planned, operator.output.style()))?;
    let command =
        format!("kv cluster commit{} --plan {}", options(changes), id_of(&planned.target));
    operator.say([format!("To commit it: {command}")])?;
    operator.end(document(&survey, &planned), false).await
}

/// The action that a command requires.
enum Assessment {
    Gateways(BTreeSet<NodeId>),
    Change(Option<Loss>, Option<Box<Plan>>),
}

fn evaluate(survey: &Survey, changes: &Changes, lost: &[String]) -> Result<Assessment, Refusal> {
    if let Some(gateways) = leaving_gateways(survey, changes) {
        check_no_last_copies(survey)?;
        return Ok(Assessment::Gateways(gateways));
    }
    let loss = Some(Loss::of(survey, lost, false)?).filter(|loss| !loss.nodes.is_empty());
    let nodes = loss.as_ref().map(|loss| loss.nodes.clone()).unwrap_or_default();
    Ok(Assessment::Change(loss, plan(survey, changes, &nodes)?.map(Box::new)))
}

/// Refuses to remove a gateway node while it may have the last copies of a partition, as a new owner in a cancelled change.
fn check_no_last_copies(survey: &Survey) -> Result<(), Refusal> {
    let layout = &survey.cluster.layout;
    let has_cancelled_change = survey.cluster.next_version > layout.name().version + 1;
    let has_lost_partition = Loss::of(survey, &[], false)?.buckets.iter().any(|it| it.gone > 0);
    if !has_cancelled_change || !has_lost_partition {
        return Ok(());
    }
    let members = layout.members().iter().map(|member| member.id);
    Err(Refusal::LastCopies { lost: survey.names(members.filter(|node| survey.is_gone(*node))) })
}

/// Plans, confirms and commits. The `lost` nodes are declared lost first. `id` identifies a plan that the operator has already approved.
pub(super) async fn run(
    operator: &Operator,
    changes: &Changes,
    lost: &[String],
    id: Option<&str>,
) -> Outcome<ExitCode> {
    let (survey, loss, planned) =
        match operator.evaluate(|survey| evaluate(survey, changes, lost)).await? {
            (survey, Assessment::Gateways(gateways)) => {
                return remove_gateways(operator, &survey, gateways).await;
            }
            (survey, Assessment::Change(loss, planned)) => (survey, loss, planned),
        };
    let cluster = &survey.cluster;
    let target = planned.as_ref().map_or(cluster.course().1, |planned| &planned.target);
    if let Some(id) = id.filter(|id| *id != id_of(target)) {
        let message = format!("the plan is now {}, not {id}; nothing was changed", id_of(target));
        let advice = format!("kv cluster plan{} shows the current plan.", options(changes));
        return Err(Failure::new(ExitCode::Refused, message).advise(advice));
    }
    let Some(planned) = planned else {
        return match loss {
            // The replacement is under way, and the old node has died meanwhile.
            Some(_) => lost::run(operator, lost, false).await,
            None => nothing_to_change(operator, &survey).await,
        };
    };
    let style = operator.output.style();
    let mut document = document(&survey, &planned);
    operator.say(lines(&survey, &planned, style))?;
    if let Some(loss) = &loss {
        operator.say(lost::lines(&survey, loss, style))?;
        document["loss"] = lost::document(&survey, loss);
    }
    if id.is_none() {
        operator.confirm("Commit?", &document)?;
    }
    let mut named = None;
    if let Some(Loss { nodes, .. }) = loss {
        let names = survey.names(nodes.iter().copied()).join(", ");
        let step = ChangeStep::Lose { nodes: nodes.into_iter().collect(), anew: false };
        operator.take(&format!("declare {names} lost"), step).await?;
        named =
            Some(format!("{names} has already been declared lost. Run the same command again."));
    }
    let moved = operator.take("commit the plan", move_to(&planned.target)).await;
    moved.map_err(|failure| failure.advise_all(named))?;
    operator.say_begun("committed")?;
    operator.end(document, true).await
}

async fn nothing_to_change(operator: &Operator, survey: &Survey) -> Outcome<ExitCode> {
    let target = survey.cluster.course().1;
    let version = target.name().version;
    operator.say([match survey.cluster.phase {
        ChangePhase::Resting => format!("nothing to change: layout {version} already matches"),
        _ => format!("nothing to change: the change to layout {version} is already under way"),
    }])?;
    operator.end(json!({ "plan": id_of(target), "changes": false }), false).await
}

/// Gateway nodes store no data, so removing them needs no new layout.
async fn remove_gateways(
    operator: &Operator,
    survey: &Survey,
    gateways: BTreeSet<NodeId>,
) -> Outcome<ExitCode> {
    let names = survey.names(gateways.iter().copied());
    let document = json!({ "changes": true, "removed": names, "committed": false });
    let names = names.join(", ");
    operator.say([format!(
        "{names}: no partitions, so nothing moves. A removed node can never rejoin."
    )])?;
    operator.confirm("Remove?", &document)?;
    let step = ChangeStep::Lose { nodes: gateways.into_iter().collect(), anew: false };
    operator.take(&format!("remove {names}"), step).await?;
    operator.say([operator.output.style().good("removed")])?;
    operator.end(document, true).await
}

/// The changes as options of `kv cluster plan` and `commit`. Node names need no quoting.
fn options(changes: &Changes) -> String {
    let mut text = String::new();
    text.extend(changes.join.iter().map(|node| format!(" --join {node}")));
    text.extend(changes.leave.iter().map(|node| format!(" --leave {node}")));
    text.extend(changes.replace.iter().map(|(old, new)| format!(" --replace {old}={new}")));
    text.extend(changes.weights.iter().map(|(node, weight)| format!(" --weight {node}={weight}")));
    text.extend(changes.zones.iter().map(|(node, zone)| format!(" --zone {node}={zone}")));
    text
}

fn lines(survey: &Survey, plan: &Plan, style: Style) -> Vec<String> {
    let (layout, Plan { target, cost, warnings }) = (&survey.cluster.layout, plan);
    let (from, to) = (layout.name().version, target.name().version);
    let mut lines = vec![format!("plan {}: layout {from} -> {to}", style.bold(&id_of(target)))];
    lines.extend(table(layout, plan, style).lines(style));
    lines.push(
        format!(
            "{} to move, with {}: about {}",
            units::bytes(cost.moved_bytes),
            units::plural(cost.moved_records, "record"),
            units::rough_duration(cost.time),
        ) + &style.dim(&format!(
            ", at {} records or {} per second per node{}",
            units::count(cost.rates.records_per_s),
            units::bytes(cost.rates.bytes_per_s),
            if cost.rates.is_floor() { "; faster if the load allows" } else { "" },
        )),
    );
    lines.extend(cost.copies.iter().map(|copies| redundancy(copies, cost.copies.len() > 1)));
    let machines = MachineTolerance::of(target, &survey.buckets, |_| false);
    lines.extend(machines.map(|it| format!("afterwards {}", it.line())));
    if survey.has_large_values() {
        lines.extend(
            Survival::lines(&Survival::of(target, &survey.buckets, |_| false))
                .iter()
                .map(|it| format!("afterwards {it}")),
        );
    }
    lines.extend(warnings.iter().map(|warning| format!("{} {warning}", style.warn("warning:"))));
    lines
}

fn redundancy(Copies { n, lowest, after }: &Copies, is_one_of_several: bool) -> String {
    let copies = |count: usize| format!("{count} {}", if count == 1 { "copy" } else { "copies" });
    let whose = if is_one_of_several { format!("buckets with n = {n}: ") } else { String::new() };
    match (lowest == after, *after < usize::from(*n)) {
        (true, false) => format!("{whose}{} throughout", copies(*after)),
        (true, true) => {
            format!("{whose}only {} of {n}, because there are too few nodes", copies(*after))
        }
        (false, _) => {
            format!("{whose}as few as {} until the data is copied, then {after}", copies(*lowest))
        }
    }
}

/// Formats `before -> after`, or just one value if they are equal.
pub(super) fn arrow(before: String, after: String) -> String {
    if before == after { before } else { format!("{before} -> {after}") }
}

fn table(layout: &Layout, Plan { target, cost, .. }: &Plan, style: Style) -> Table {
    let has_large = cost.nodes.iter().any(|node| node.fragment_bytes.before > 0);
    let mut columns = vec![("node", Align::Left), ("zone", Align::Left), ("weight", Align::Right)];
    columns.extend([("partitions", Align::Right), ("records", Align::Right)]);
    columns.extend(has_large.then_some(("large values", Align::Right)));
    columns.extend([("gets", Align::Right), ("free", Align::Right)]);
    let mut table = Table::new(&columns);
    for node in &cost.nodes {
        let (old, new) = (layout.member(node.id), target.member(node.id));
        let (Some(old), Some(new)) = (old.or(new), new.or(old)) else { continue };
        let bytes = |both: Both| match node.is_lost {
            true => style.bad("lost"),
            false => arrow(units::bytes(both.before), units::bytes(both.after)),
        };
        let mut row = vec![
            style.name(&node.name),
            arrow(label(old.zone.as_str()), label(new.zone.as_str())),
            arrow(old.weight.to_string(), new.weight.to_string()),
            arrow(units::count(node.partitions.before), units::count(node.partitions.after)),
            bytes(node.record_bytes),
        ];
        row.extend(has_large.then(|| bytes(node.fragment_bytes)));
        let or_none = |bytes: Option<u64>| bytes.map_or_else(|| style.dim("-"), units::bytes);
        row.extend([
            or_none(Some(node.incoming_bytes).filter(|bytes| *bytes > 0)),
            or_none(node.free_bytes),
        ]);
        table.row(row);
    }
    table
}

fn document(survey: &Survey, Plan { target, cost, warnings }: &Plan) -> Value {
    let node = |node: &NodeCost| {
        let member = target.member(node.id).or(survey.cluster.layout.member(node.id));
        json!({
            "name": node.name,
            "id": node.id.to_string(),
            "lost": node.is_lost,
            "zone": member.map(|member| member.zone.name()),
            "weight": member.map(|member| member.weight.get()),
            "machine": member.and_then(|member| member.zone.machine()),
            "partitions": node.partitions,
            "record_bytes": node.record_bytes,
            "fragment_bytes": node.fragment_bytes,
            "incoming_bytes": node.incoming_bytes,
            "disk_free_bytes": node.free_bytes,
        })
    };
    let Cost { nodes, moved_records, moved_bytes, time, rates, copies } = cost;
    json!({
        "plan": id_of(target),
        "changes": true,
        "committed": false,
        "layout": survey.cluster.layout.name().to_string(),
        "target": target.name().to_string(),
        "nodes": nodes.iter().map(node).collect::<Vec<_>>(),
        "moved_records": moved_records,
        "moved_bytes": moved_bytes,
        "seconds": time.as_secs(),
        "assumes": rates,
        "copies": copies,
        "large_value_tolerance": Survival::of(target, &survey.buckets, |_| false),
        "warnings": warnings,
        "machine_tolerance": MachineTolerance::of(target, &survey.buckets, |_| false),
    })
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::MemberState;

    use super::check_no_last_copies;
    use crate::state::refusal::Refusal;
    use crate::state::sample::{member, names, survey};

    #[test]
    fn a_gateway_stays_while_it_may_have_the_last_copies_of_a_partition() {
        let mut survey = survey(4, 1);
        survey.cluster.next_version += 1;
        for node in 1..=3 {
            assert_eq!(check_no_last_copies(&survey), Ok(()), "each partition has an owner");
            member(&mut survey, node).state = MemberState::Gone;
        }
        let lost = names(&["n1", "n2", "n3"]);
        assert_eq!(check_no_last_copies(&survey), Err(Refusal::LastCopies { lost }));
        survey.cluster.next_version -= 1;
        assert_eq!(check_no_last_copies(&survey), Ok(()), "no change was cancelled");
    }
}
