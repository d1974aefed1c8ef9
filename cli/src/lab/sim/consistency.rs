//! `kv sim consistency`: estimates how often reads are stale and for how long, with both a model and the simulated engine.

use std::path::PathBuf;

use clap::Args;
use kvorum_simulations::consistency::{Latencies, Question};
use kvorum_simulations::scenario::parse_time;
use serde::Serialize;
use serde_json::json;

use crate::lab::answer::run::time;
use crate::lab::sim::runner::{on_all_cores, refused};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::read_text;
use crate::terminal::output::{Align, Output, Table, units};

pub(super) const EXAMPLES: &str = "\
Examples:
  ping -c 500 -i 0.2 10.0.0.2 > ping.txt
  kv sim consistency --n 3 --r 1 --w 2 --latency ping.txt
  kv sim consistency --all --latency ping.txt

The file lists round-trip times between two nodes: either the output of ping, or one time per line.
";

/// The report gives the time until the fraction of stale reads falls below this.
const RARE: f64 = 0.001;

/// Arguments of `kv sim consistency`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConsistencyArguments {
    /// Replication factor
    #[arg(long, short, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    n: u8,
    /// Read quorum [default: a majority]
    #[arg(long, short, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=5))]
    r: Option<u8>,
    /// Write quorum [default: a majority]
    #[arg(long, short, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=5))]
    w: Option<u8>,
    /// Compare all 20 settings in which r + w does not exceed n
    #[arg(long, conflicts_with_all = ["n", "r", "w"])]
    all: bool,
    /// File of measured round-trip times between two nodes
    #[arg(long, value_name = "FILE")]
    latency: PathBuf,
    /// Mean duration of a disk sync
    #[arg(long, value_name = "TIME", default_value = "1ms", value_parser = sync_time)]
    disk: u64,
    /// Simulated reads per data point
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    reads: u32,
}

fn sync_time(text: &str) -> Result<u64, String> {
    Some(parse_time(text)?).filter(|us| *us <= 200_000).ok_or("the maximum is 200ms".to_owned())
}

/// The fraction of stale reads at a given time after a write.
#[derive(Debug, Clone, Copy, Serialize)]
struct Stale {
    after_us: u64,
    model: f64,
    simulated: f64,
}

impl Stale {
    fn points(&self) -> f64 {
        100.0 * (self.model - self.simulated).abs()
    }
}

/// The results for one combination of N, R and W.
#[derive(Debug, Serialize)]
struct Setting<'a> {
    #[serde(flatten)]
    question: Question<'a>,
    stale: Vec<Stale>,
    /// The time after which the model predicts fewer than one stale read in a thousand.
    fresh_after_us: u64,
    /// The largest difference between the model and the simulation, in percentage points.
    difference: f64,
}

fn questions<'a>(
    options: &ConsistencyArguments,
    latencies: &'a Latencies,
) -> Outcome<Vec<Question<'a>>> {
    let question = |n, r, w| Question { n, r, w, disk_us: options.disk, latencies };
    if options.all {
        let of = |n: u8| (1..n).flat_map(move |w| (1..=n - w).map(move |r| question(n, r, w)));
        return Ok((2..=5).flat_map(of).collect());
    }
    let n = options.n;
    let [r, w] = [options.r, options.w].map(|quorum| quorum.unwrap_or(n / 2 + 1));
    match r.max(w) <= n {
        true => Ok(vec![question(n, r, w)]),
        false => Err(Failure::usage(format!("--r and --w must be at most --n, which is {n}"))),
    }
}

pub(super) fn run(options: &ConsistencyArguments, output: Output) -> Outcome<ExitCode> {
    let latencies = Latencies::parse(&read_text(&options.latency)?);
    let latencies = latencies
        .map_err(|error| Failure::usage(format!("{}: {error}", options.latency.display())))?;
    let mut ages = vec![0];
    ages.extend([50, 90, 99].map(|percent| latencies.percentile_us(percent)));
    ages.dedup();
    let questions = questions(options, &latencies)?;
    let cases: Vec<(Question<'_>, u64)> =
        questions.iter().flat_map(|question| ages.iter().map(|age| (*question, *age))).collect();
    let stale = on_all_cores(&cases, (output, "simulating reads"), |(question, after_us)| {
        let simulated = question.simulated(*after_us, options.reads).map_err(refused)?;
        Ok(Stale { after_us: *after_us, model: question.modelled(*after_us), simulated })
    });
    let stale: Vec<Stale> = stale.into_iter().collect::<Outcome<_>>()?;
    let settings =
        questions.into_iter().zip(stale.chunks(ages.len())).map(|(question, stale)| Setting {
            question,
            stale: stale.to_vec(),
            fresh_after_us: question.fresh_after_us(RARE),
            difference: stale.iter().map(Stale::points).fold(0.0, f64::max),
        });
    let settings: Vec<Setting<'_>> = settings.collect();
    let difference = settings.iter().map(|setting| setting.difference).fold(0.0, f64::max);
    if output.is_json() {
        output.json(
            &json!({ "reads": options.reads, "difference": difference, "settings": settings }),
        )?;
        return Ok(ExitCode::Success);
    }
    output.line(&format!(
        "{}: median {}, p99 {}. A disk sync takes {}.\n",
        units::plural(latencies.count() as u64, "round trip"),
        time(2 * latencies.percentile_us(50)),
        time(2 * latencies.percentile_us(99)),
        time(options.disk),
    ))?;
    match &settings[..] {
        [setting] => print_one(setting, output)?,
        _ => output.table(&table(&settings))?,
    }
    output.line(&format!(
        "\nThese results assume reads through any owner, and no faults. While a key's first owner is up, Kvorum's clients read and write through it, so their reads are not stale.\n\
         The model is within {difference:.1} points of the simulated engine: {}, {} per data point.",
        units::plural(settings.len() as u64, "setting"),
        units::plural(options.reads.into(), "read"),
    ))?;
    Ok(ExitCode::Success)
}

fn share(part: f64) -> String {
    format!("{:.2} %", part * 100.0)
}

fn after(us: u64) -> String {
    if us == 0 { "at once".to_owned() } else { time(us) }
}

fn print_one(setting: &Setting<'_>, output: Output) -> Outcome<()> {
    let Question { n, r, w, .. } = setting.question;
    let heads = ["after the acknowledgement", "stale by the model", "simulated"];
    let mut table = Table::new(&heads.map(|head| (head, Align::Right)));
    for stale in &setting.stale {
        table.row(vec![after(stale.after_us), share(stale.model), share(stale.simulated)]);
    }
    let at_once = share(setting.stale[0].model);
    let finding = match setting.fresh_after_us {
        _ if r + w > n => "no read is stale: r + w exceeds n".to_owned(),
        0 => format!("{at_once} of the reads right after a write are stale: less than 1 in 1,000"),
        us => format!(
            "{at_once} of the reads right after a write are stale, and less than 1 in 1,000 after {}",
            time(us)
        ),
    };
    output.line(&format!("With n = {n}, r = {r}, w = {w}, {finding}.\n"))?;
    output.table(&table)
}

fn table(settings: &[Setting<'_>]) -> Table {
    let heads =
        ["n", "r", "w", "stale at once", "simulated", "below 1 in 1,000", "largest difference"];
    let mut table = Table::new(&heads.map(|head| (head, Align::Right)));
    for Setting { question, stale, fresh_after_us, difference } in settings {
        let mut row = [question.n, question.r, question.w].map(|count| count.to_string()).to_vec();
        row.extend([share(stale[0].model), share(stale[0].simulated)]);
        row.extend([after(*fresh_after_us), format!("{difference:.1} points")]);
        table.row(row);
    }
    table
}
