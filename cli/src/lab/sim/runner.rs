//! Shared by the simulator commands: reading plans, running on all cores, and reporting violations.

use std::panic::resume_unwind;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use kvorum_simulations::plan::Plan;
use kvorum_simulations::run::RunError;
use kvorum_simulations::violation::{FailureClass, Violation};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::read_text_up_to;
use crate::terminal::output::{Output, Step, units};

/// The maximum size of a plan file: enough for all requests of the largest scenario.
const PLAN_BYTES: u64 = 256 << 20;

pub(super) fn read_plan(path: &Path) -> Outcome<Plan> {
    let text = read_text_up_to(path, PLAN_BYTES)?;
    Plan::from_json(&text).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// Runs `work` on the items in parallel on all cores, and returns the results in the order of the items.
pub(super) fn on_all_cores<Item: Sync, Done: Send>(
    items: &[Item],
    (output, title): (Output, &str),
    work: impl Fn(&Item) -> Done + Sync,
) -> Vec<Done> {
    let (next, step) = (AtomicUsize::new(0), Step::begin(output, title, items.len() as u64));
    let share = || {
        let places = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let done = places.map_while(|place| Some((place, work(items.get(place)?))));
        done.inspect(|_| step.advance(1)).collect::<Vec<_>>()
    };
    let mut done: Vec<(usize, Done)> = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores()).map(|_| scope.spawn(share)).collect();
        let shares = workers.into_iter().map(|worker| worker.join());
        shares.flat_map(|share| share.unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    done.sort_by_key(|(place, _)| *place);
    done.into_iter().map(|(_, done)| done).collect()
}

pub(super) fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

pub(super) fn code_of(class: Option<FailureClass>) -> ExitCode {
    class.map_or(ExitCode::Success, ExitCode::from)
}

pub(crate) fn refused(error: RunError) -> Failure {
    match &error {
        RunError::Violated(it) => Failure::new(it.property.class().into(), error.to_string()),
        _ => Failure::usage(error.to_string()),
    }
}

/// Formats a violation: its property, time, node, key and description.
pub(super) fn describe(violation: &Violation) -> String {
    let mut text = format!(
        "{:?} at {}",
        violation.property,
        units::duration(Duration::from_nanos(violation.at_ns))
    );
    if let Some(node) = violation.node {
        text.push_str(&format!(", node {node}"));
    }
    if let Some(key) = violation.key {
        text.push_str(&format!(", key {key}"));
    }
    format!("{text}: {}", violation.what)
}
