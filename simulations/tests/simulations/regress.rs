//! Saved plans that once violated a property: `simulations/regress/*.json`.
//!
//! All of them must pass without planted bugs. The plan of a planted bug must violate the property that it names in a
//! build that has the bug.

use std::fs;
use std::path::PathBuf;

use kvorum_simulations::plan::Plan;
use kvorum_simulations::run::{RunOptions, Source, run};

fn saved_plans() -> Vec<(String, Plan)> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("regress");
    let mut plans: Vec<(String, Plan)> = fs::read_dir(&folder)
        .unwrap()
        .map(|entry| {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            let plan = Plan::from_json(&fs::read_to_string(&path).unwrap());
            (name.clone(), plan.unwrap_or_else(|error| panic!("{name}: {error}")))
        })
        .collect();
    plans.sort_by(|left, right| left.0.cmp(&right.0));
    // Raise these counts when you add a plan, so that none can vanish unnoticed.
    let planted = plans.iter().filter(|(_, plan)| plan.planted.is_some()).count();
    assert!(planted >= 50 && plans.len() - planted >= 190, "saved plans are missing");
    plans
}

#[test]
fn saved_plans_pass_without_planted_bugs() {
    for (name, plan) in saved_plans() {
        let plan = Plan { planted: None, ..plan };
        let source = Source::Plan(Box::new(plan));
        let report = run(&RunOptions { source, planted: None, trace: false }).unwrap();
        assert_eq!(report.violation, None, "{name}\n{}", report.last_events.join("\n"));
    }
}

#[test]
#[cfg(feature = "planted")]
fn saved_plans_expose_their_planted_bugs() {
    for (name, plan) in saved_plans().into_iter().filter(|(_, plan)| plan.planted.is_some()) {
        assert!(plan.events.len() <= 30, "{name} is not small");
        assert!(plan.expect.is_some(), "{name} does not say what it shows");
        let expected = plan.expect;
        let source = Source::Plan(Box::new(plan));
        let report = run(&RunOptions { source, planted: None, trace: false }).unwrap();
        assert_eq!(report.violation.map(|violation| violation.property), expected, "{name}");
    }
}
