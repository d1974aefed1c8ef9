//! Scenario parsing, the effects of steps on a simulated cluster, and the staleness model.

use std::sync::Mutex;

use kvorum_simulations::consistency::{Latencies, LatencyError, Question};
use kvorum_simulations::expand::expand;
use kvorum_simulations::plan::Plan;
use kvorum_simulations::run::watch;
use kvorum_simulations::scenario::{BUILT_IN, Figures, Record, Scenario, Script};

use crate::{cores, fuzz};

const SECOND_US: u64 = 1_000_000;

/// A short scenario with few keys and these settings. Each step is `(action, start, duration)`.
fn text(settings: &str, steps: &[(&str, &str, &str)]) -> String {
    let mut text = format!("time = \"6s\"\npartitions = 16\n{settings}\n");
    if !settings.contains("[workload]") {
        text += "[workload]\nkeys = 40\nrate = 50\n";
    }
    for (words, at, lasts) in steps {
        text += &format!("[[step]]\nat = \"{at}\"\ndo = \"{words}\"\n");
        text.extend((!lasts.is_empty()).then(|| format!("for = \"{lasts}\"\n")));
    }
    text
}

fn play(text: &str, planted: Option<&str>) -> (Figures, Record) {
    let scenario = Scenario::parse(text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let script = Script::of(&scenario, 1);
    let record = watch(scenario.plan(&script), planted).unwrap();
    (Figures::of(&scenario, &script, &record), record)
}

fn figures(settings: &str, steps: &[(&str, &str, &str)]) -> Figures {
    let (figures, record) = play(&text(settings, steps), None);
    assert_eq!(record.violation, None, "{}", record.last_events.join("\n"));
    assert!(figures.complete_us.is_some() && record.left_out.is_empty(), "{figures:?}");
    figures
}

#[test]
fn the_first_seeds_violate_nothing_in_the_scenarios_that_come_with_kv() {
    // The default build plays a quick sample. Overload is slow, and has a smaller test of its own.
    let is_played = |name: &str| match name {
        "zone-lost" | "large-values-lose-a-zone" => true,
        "overload" => false,
        _ => cfg!(feature = "planted"),
    };
    let left = Mutex::new(BUILT_IN.iter().filter(|(name, _)| is_played(name)));
    cores::on_all(|| {
        while let Some((name, text)) = { left.lock().unwrap().next() } {
            let (figures, record) = play(text, None);
            assert_eq!(record.violation, None, "{name}");
            assert!(figures.complete_us.is_some(), "{name}: {figures:?}");
            assert_eq!((figures.refused, figures.unknown, figures.lost), (0, 0, 0), "{name}");
        }
    });
}

#[test]
fn every_file_of_the_folder_comes_with_kv_and_says_what_it_is_about() {
    let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios")).unwrap();
    assert_eq!(folder.count(), BUILT_IN.len());
    for (name, text) in BUILT_IN {
        assert!(Scenario::parse(text).unwrap().about.ends_with('.'), "{name}");
    }
}

#[test]
fn a_scenario_without_steps_is_undisturbed_and_deterministic() {
    let quiet = figures("", &[]);
    assert_eq!((quiet.requests, quiet.refused, quiet.late, quiet.stale), (300, 0, 0, 0));
    assert_eq!((quiet.copies, quiet.most_hints, quiet.complete_us), (3, 0, Some(0)));
    assert_eq!(quiet, figures("", &[]));
}

#[test]
fn a_dead_node_costs_a_copy_and_two_of_three_cost_all_writes() {
    let one = figures("", &[("kill n2", "1s", "4s")]);
    assert_eq!((one.copies, one.refused + one.unknown), (2, 0));
    assert!(one.work.hints_delivered > 0 && one.most_behind > 0.2, "{one:?}");
    let two = figures("nodes = 3\nstrict = true", &[("kill n1,n2", "1s", "4s")]);
    assert!(two.copies == 1 && two.gap_us > 3 * SECOND_US, "{two:?}");
}

#[test]
fn zones_keep_copies_apart() {
    let steps = [("kill zone1", "1s", "2s")];
    assert_eq!(figures("nodes = 6\nzones = 3", &steps).copies, 2);
    assert_eq!(figures("nodes = 6\nzones = 2", &steps).copies, 1);
}

#[test]
fn slow_disks_far_nodes_and_lost_packets_take_their_time() {
    let p50_us = |words| {
        figures("[workload]\nkeys = 40\nrate = 50\nread_percent = 0", &[(words, "0s", "")]).p50_us
    };
    assert!((50_000..110_000).contains(&p50_us("slow-disk all 50ms")));
    assert!((40_000..50_000).contains(&p50_us("delay all 20ms")));
    assert!(figures("", &[("drop all 20%", "0s", "")]).p99_us > 10_000);
}

#[test]
fn a_cut_makes_plain_reads_of_one_owner_stale_and_strict_ones_never() {
    let steps = [("cut n1", "1s", "4s"), ("pause n2", "2s", "1s"), ("pause n3", "3500ms", "1s")];
    assert!(figures("nodes = 3\nr = 1\nw = 1", &steps).stale > 0);
    assert_eq!(figures("nodes = 3\nstrict = true", &steps).stale, 0);
}

#[test]
fn a_full_disk_falls_behind_and_catches_up() {
    let full = figures(
        "nodes = 3\n[workload]\nkeys = 20\nrate = 40\nvalue_bytes = 100_000",
        &[("fill-disk n1", "0s", "5s")],
    );
    assert!(full.most_behind > 0.3 && full.refused + full.unknown == 0, "{full:?}");
}

#[test]
fn overload_is_refused_and_passes() {
    let settings = "nodes = 3\n[machines]\ncpu = \"500us\"\n[workload]\nkeys = 200\nrate = 50\ntimeout = \"500ms\"";
    let (figures, record) = play(&text(settings, &[("load 1500", "1s", "1s")]), None);
    assert!(record.violation.is_none() && figures.refused > 100, "{figures:?}");
    let mut after = record.sightings.iter().filter(|one| one.begun_us > 4_000_000);
    assert!(after.all(|one| one.took_us < 100_000));
}

#[test]
fn a_replacement_keeps_all_copies_unless_the_old_node_is_dead() {
    let alive = figures("nodes = 3", &[("replace n1 n4", "1s", "")]);
    assert!(alive.copies == 3 && alive.work.copied > 20, "{alive:?}");
    let dead = figures("nodes = 3", &[("replace n1 n4 --lost", "1s", ""), ("join n5", "2s", "")]);
    assert!(dead.copies == 2 && dead.changing_us > alive.changing_us, "{dead:?}");
}

#[test]
fn wiping_the_last_copy_is_reported_as_a_loss_or_as_skipped() {
    let settings = "nodes = 3\n[workload]\nkeys = 40\nread_percent = 100\nrate = 10";
    assert_eq!(figures(settings, &[("wipe n1", "1s", "")]).lost, 0);
    assert!(figures(&format!("n = 1\n{settings}"), &[("wipe n1", "1s", "")]).lost > 0);
    let (_, record) = play(&text(settings, &[("wipe all", "1s", ""), ("join n4", "3s", "")]), None);
    assert!(!record.left_out.is_empty());
}

#[test]
fn an_increment_is_lost_with_its_disks_whatever_is_added_later() {
    let settings = "nodes = 3\n[workload]\nkind = \"counter\"\nkeys = 5\nrate = 50";
    assert_eq!(figures(settings, &[("wipe all", "1s", "")]).lost, 5);
}

#[test]
fn clients_outwait_a_short_outage_of_all_nodes_and_no_strict_request_passes_a_cut_of_all() {
    let outage = figures("nodes = 3", &[("kill all", "1s", "1s")]);
    assert_eq!((outage.copies, outage.refused + outage.unknown), (0, 0));
    assert!(figures("strict = true", &[("cut all", "1s", "4s")]).gap_us > 3 * SECOND_US);
}

#[test]
fn a_request_that_has_waited_for_a_paused_node_is_owed_no_answer_by_its_deadline() {
    let settings = "nodes = 3\n[workload]\nkeys = 5\nrate = 400\ntimeout = \"50ms\"\n[machines]\nnetwork = \"20ms\"";
    figures(settings, &[("pause n1", "1s", "200ms")]);
}

#[test]
#[cfg(feature = "planted")]
fn a_scenario_finds_a_planted_bug_and_keeps_what_led_to_it() {
    use kvorum_simulations::violation::Property;
    let (_, record) = play(&text("", &[]), Some("7-sibling-explosion"));
    let violation = record.violation.unwrap();
    assert!(matches!(violation.property, Property::P3 | Property::P6), "{violation:?}");
    assert!(record.sightings.iter().any(|one| Some(one.key) == violation.key && one.begun_us >= 0));
}

#[test]
fn each_and_any_are_settled_by_the_seed_and_the_load_by_its_steps() {
    let step =
        |words| format!("[[step]]\nat = \"1s\"\ndo = \"{words}\"\nfor = \"1s\"\nevery = \"2s\"\n");
    let script = |words, seed| Script::of(&Scenario::parse(&step(words)).unwrap(), seed);
    let words =
        |script: Script| script.incidents.into_iter().map(|it| it.words).collect::<Vec<_>>();
    assert_eq!(
        words(script("restart each", 1)),
        [1, 2, 3, 4, 5].map(|it| format!("restart n{it}"))
    );
    assert_eq!(words(script("kill any", 1)).len(), 10);
    assert_ne!(words(script("kill any", 1)), words(script("kill any", 2)));
    assert_eq!(script("cut others to n2", 1).incidents[0].links(3), [(0, 1), (2, 1)]);
    assert_eq!(script("cut n1 from n2, n3", 1).incidents[0].links(5).len(), 4);
    let requests = script("load 1000", 1).requests;
    assert!(requests.len() == 10 * 1_000 + 10 * 200 && requests.is_sorted_by_key(|it| it.at_us));
}

#[test]
fn gateway_is_an_alias_of_the_released_key_door() {
    for key in ["gateway", "door"] {
        let text = format!("[[node]]\nname = \"a\"\n[[node]]\nname = \"b\"\n{key} = true");
        assert!(Scenario::parse(&text).unwrap().nodes[1].door, "{key}");
    }
}

#[test]
fn scenario_errors_name_the_place_and_the_fix() {
    let step = |words, at| text("", &[(words, at, "")]);
    let wrong = [
        ("nods = 5".to_owned(), "unknown field `nods`, expected one of `about`, `nodes`"),
        ("time = 20".to_owned(), "a time is a number with a unit"),
        ("nodes = 2\nn = 3".to_owned(), "n: 3 replicas need 3 nodes"),
        ("nodes = 100000".to_owned(), "nodes: must be from 1 to 64"),
        ("workload.keys = 5000000000".to_owned(), "workload.keys: must be from 1 to 20000"),
        (
            text("", &[("load 1", "1s", ""); 4_001]),
            "at most 4000 steps are allowed, counting repeats",
        ),
        ("w = 4".to_owned(), "w: must be from 1 to n, which is 3"),
        ("time = \"1h\"".to_owned(), "workload.rate: the scenario makes 720000 requests"),
        ("[workload]\nvalue_bytes = 1000000".to_owned(), "use smaller values"),
        ("node = [{ name = \"../a\" }]".to_owned(), "`../a` is not a valid name"),
        (
            step("kill n9", "1s"),
            "line 9: `kill n9`: no node or zone is called `n9`; there are n1, n2",
        ),
        (step("crash n1", "1s"), "unknown action `crash`; use one of kill, restart"),
        (step("delay n1", "1s"), "write delay NODES 50ms"),
        (step("drop n1 90%", "1s"), "for more, use `cut`"),
        (step("kill n1", "7s"), "the step would begin at 7s, but `time` ends at 6s"),
        (step("kill each", "1s"), "need `every`"),
        (step("join n1", "1s"), "a new node needs a new name"),
        (text("nodes = 3", &[("leave n1", "1s", "")]), "fewer nodes would be left than n = 3"),
    ];
    for (text, told) in wrong {
        let error = Scenario::parse(&text).unwrap_err().to_string();
        assert!(error.contains(told), "{text}\n{error}");
    }
}

#[test]
fn round_trips_are_read_as_ping_prints_them_or_line_by_line() {
    let ping = "PING a (10.0.0.2)\r\n64 bytes from a: icmp_seq=1 ttl=64 time=0,4 ms\r\n64 bytes from a: time=2 ms (DUP!)\r\n2 packets, time 9ms";
    assert_eq!(Latencies::parse(ping), Latencies::parse("# two\n2\n\n400us # fast"));
    assert_eq!(Latencies::parse(ping).unwrap().percentile_us(100), 1_000);
    assert_eq!(Latencies::parse("1\n1,5"), Err(LatencyError::Line(2)));
    assert_eq!(Latencies::parse("# none"), Err(LatencyError::Empty));
}

#[test]
fn the_model_of_stale_reads_agrees_with_the_engine() {
    let tail: String = (1..=100).map(|rank| format!("{}\n", 1 + 400 / rank)).collect();
    let latencies = Latencies::parse(&tail).unwrap();
    let question = |r, w| Question { n: 3, r, w, disk_us: 1_000, latencies: &latencies };
    for (r, w) in [(1, 1), (2, 1)] {
        let (model, simulated) =
            (question(r, w).modelled(0), question(r, w).simulated(0, 1_000).unwrap());
        assert!(
            model > 0.05 && (model - simulated).abs() < 0.04,
            "r {r}, w {w}: {model} and {simulated}"
        );
    }
    assert_eq!((question(2, 2).modelled(0), question(2, 2).simulated(0, 200).unwrap()), (0.0, 0.0));
}

#[test]
fn fuzz_scenarios() {
    let small = BUILT_IN.iter().map(|(_, text)| text.replace("40000", "400").replace("5000", "50"));
    let listed =
        "node = [{ name = \"a\", zone = \"x\", weight = 5 }, { name = \"b\", door = true }]";
    let samples = small.chain([text(listed, &[("join b", "1s", ""), ("zone a y", "2s", "")])]);
    // Every accepted scenario must yield a valid plan.
    fuzz::Target::new(samples).rounds(300).memory(256 << 20).run_on_text(|text| {
        let scenario = Scenario::parse(text).ok()?;
        let script = Script::of(&scenario, 1);
        assert!(
            script
                .incidents
                .iter()
                .all(|it| it.at_us <= it.until_us && it.until_us <= scenario.time_us)
        );
        scenario.plan(&script).validate().unwrap();
        Some(())
    });
}

#[test]
fn fuzz_latencies() {
    let samples = ["# ours\n0.4\n12ms\n300us\n", "64 bytes from a: icmp_seq=1 time=0.4 ms\n"];
    fuzz::Target::new(samples).run_on_text(|text| {
        let latencies = Latencies::parse(text).ok()?;
        assert!(latencies.percentile_us(0) <= latencies.percentile_us(100).min(SECOND_US));
        Some(())
    });
}

#[test]
fn fuzz_plans() {
    let short = |mut plan: Plan| {
        plan.events.truncate(3);
        plan.to_json()
    };
    fuzz::Target::new((0..4).map(expand).map(short)).rounds(500).run_on_text(|text| {
        let plan = Plan::from_json(text).ok()?;
        assert_eq!(Plan::from_json(&plan.to_json()).unwrap(), plan);
        Some(())
    });
}
