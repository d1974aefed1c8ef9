//! A mutation fuzzer for parsers that prints how to reproduce each failure.
//!
//! Random bytes would fail a parser's first check, so every input is a valid sample with a few mutations. Accepted inputs join the samples,
//! so the inputs gradually diverge from the initial ones. Acceptance is the only feedback. The seed and the samples determine every input.
//!
//! | variable | meaning |
//! |---|---|
//! | `KVORUM_FUZZ_SECONDS` | each target runs this long, in place of its few rounds |
//! | `KVORUM_FUZZ_ROUNDS` | each target runs this many rounds |
//! | `KVORUM_FUZZ_SEED` | the seed, 1 unless given |
//!
//! An input that hangs a parser or overflows its stack is not printed: `KVORUM_FUZZ_ROUNDS` narrows it down.

#![allow(dead_code)] // Each test binary uses a part.
#![allow(clippy::disallowed_methods)] // The clock and the environment say when to stop and which seed to take, never what an input is.

use std::cell::Cell;
use std::fmt::{Debug, Display};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_protocol::codec::{Wire, decode, encode};

#[path = "mutation.rs"]
mod mutation;

use mutation::Mutator;

/// Accepted inputs to keep as samples. Beyond this, a new one replaces a random one.
const KEPT_INPUTS: usize = 256;

/// Memory allowed per input byte, including the target's checks. One byte may decode to a struct of a hundred bytes.
const MEMORY_FOR_A_BYTE: usize = 1_024;

/// The [`Target::memory`] limit for parsers of layouts: serde reserves up to 1 MiB for a list before it detects a false length.
pub(crate) const LAYOUT_MEMORY_BYTES: usize = (1_024 + 256) * 1_024;

/// When a run ends.
#[derive(Clone, Copy)]
pub(crate) enum Budget {
    Rounds(u64),
    Time(Duration),
}

/// Turns a body into a complete input by adding its checksum.
type Seal<'a> = Box<dyn Fn(&[u8]) -> Vec<u8> + 'a>;

/// A fuzz target: one parser's samples, mutation settings and limits.
pub(crate) struct Target<'a> {
    samples: Vec<Vec<u8>>,
    seal: Option<Seal<'a>>,
    is_text: bool,
    rounds: u64,
    memory_bytes: usize,
}

impl<'a> Target<'a> {
    /// Creates a target. The parser must accept every sample.
    pub(crate) fn new(samples: impl IntoIterator<Item: AsRef<[u8]>>) -> Target<'a> {
        let samples = samples.into_iter().map(|sample| sample.as_ref().to_vec()).collect();
        Target { samples, seal: None, is_text: false, rounds: 3_000, memory_bytes: 256 * 1_024 }
    }

    /// `seal` turns each sample into an input. Most samples are sealed after mutation, so that they pass the checksum.
    pub(crate) fn sealed(self, seal: impl Fn(&[u8]) -> Vec<u8> + 'a) -> Target<'a> {
        Target { seal: Some(Box::new(seal)), ..self }
    }

    /// Uses mutations for text, such as digits and quotation marks, instead of those for msgpack.
    pub(crate) fn textual(self) -> Target<'a> {
        Target { is_text: true, ..self }
    }

    /// Sets the default number of rounds. A slow parser needs a lower one.
    pub(crate) fn rounds(self, rounds: u64) -> Target<'a> {
        Target { rounds, ..self }
    }

    /// Sets the memory allowed regardless of input length. A parser with fixed-size buffers needs more than the default.
    pub(crate) fn memory(self, memory_bytes: usize) -> Target<'a> {
        Target { memory_bytes, ..self }
    }

    /// Runs as configured by the environment. `check` parses an input, asserts the invariants, and returns `None` if it was rejected.
    #[track_caller]
    pub(crate) fn run(self, check: impl Fn(&[u8]) -> Option<()>) {
        let time = variable("KVORUM_FUZZ_SECONDS").map(Duration::from_secs).map(Budget::Time);
        let budget = variable("KVORUM_FUZZ_ROUNDS").map(Budget::Rounds).or(time);
        let seed = variable("KVORUM_FUZZ_SEED").unwrap_or(1);
        match self.search(seed, budget.unwrap_or(Budget::Rounds(self.rounds)), check) {
            // Bypass the test harness, which captures `println!`.
            Ok(line) if budget.is_some() => drop(writeln!(std::io::stdout(), "{line}")),
            Ok(line) => println!("{line}"),
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Like `run`, for a parser of UTF-8 text.
    #[track_caller]
    pub(crate) fn run_on_text(self, check: impl Fn(&str) -> Option<()>) {
        self.textual().run(|input| check(&String::from_utf8_lossy(input)));
    }

    /// Fuzzes until the budget is spent. Returns a one-line summary, or a report of the first failure.
    pub(crate) fn search(
        &self,
        seed: u64,
        budget: Budget,
        check: impl Fn(&[u8]) -> Option<()>,
    ) -> Result<String, String> {
        for sample in self.samples.iter().map(|sample| self.input_of(sample)) {
            let accepted = self.evaluate(&check, &sample);
            accepted
                .and_then(|accepted| accepted.ok_or_else(|| "a sample was refused".to_owned()))
                .map_err(|cause| failure(seed, 0, &sample, &cause))?;
        }
        let (mut mutator, mut kept) = (Mutator::new(seed, self.is_text), Vec::<Vec<u8>>::new());
        let (begun, mut rounds, mut accepted) = (Instant::now(), 0, 0);
        while match budget {
            Budget::Rounds(most) => rounds < most,
            Budget::Time(time) => begun.elapsed() < time,
        } {
            rounds += 1;
            let among = if kept.is_empty() || mutator.one_in(2) { &self.samples } else { &kept };
            let (sample, other) = (mutator.pick(among), mutator.pick(&self.samples));
            let (body, input) = match self.seal.is_some() && mutator.one_in(8) {
                true => (None, mutator.mutated(&self.input_of(sample), other)),
                false => {
                    let body = mutator.mutated(sample, other);
                    let input = self.input_of(&body);
                    (Some(body), input)
                }
            };
            let verdict = self.evaluate(&check, &input);
            if verdict.map_err(|cause| failure(seed, rounds, &input, &cause))?.is_none() {
                continue;
            }
            accepted += 1;
            kept.extend(body);
            if kept.len() > KEPT_INPUTS {
                kept.swap_remove(mutator.below(KEPT_INPUTS));
            }
        }
        let line = format!("fuzz {}: {rounds} inputs, {accepted} accepted", name());
        match accepted == 0 || accepted == rounds {
            true => Err(format!("{line}, with seed {seed}: that tests half of the parser at best")),
            false => Ok(line),
        }
    }

    fn input_of(&self, body: &[u8]) -> Vec<u8> {
        self.seal.as_ref().map_or_else(|| body.to_vec(), |seal| seal(body))
    }

    /// Runs `check` on one input and returns its result. Fails if it panics or uses too much memory.
    fn evaluate(
        &self,
        check: impl Fn(&[u8]) -> Option<()>,
        input: &[u8],
    ) -> Result<Option<()>, String> {
        MEMORY.set((0, 0));
        let accepted = catch_unwind(AssertUnwindSafe(|| check(input))).map_err(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
        })?;
        let (_, peak) = MEMORY.get();
        match peak as usize > self.memory_bytes + MEMORY_FOR_A_BYTE * input.len() {
            true => Err(format!("{peak} bytes of memory for {} of input", input.len())),
            false => Ok(accepted),
        }
    }
}

/// Decodes an input, and checks that an accepted value survives an encoding round trip.
pub(crate) fn reads_back<T: Wire + PartialEq + Debug>(input: &[u8]) -> Option<T> {
    let value: T = decode(Bytes::copy_from_slice(input)).ok()?;
    assert_eq!(decode::<T>(encode(&value)).as_ref(), Ok(&value));
    Some(value)
}

/// Parses an input, and checks that an accepted value survives a printing round trip.
pub(crate) fn reads_back_as_text<T: FromStr + Display + PartialEq + Debug>(
    text: &str,
) -> Option<T> {
    let value: T = text.parse().ok()?;
    assert_eq!(value.to_string().parse::<T>().ok().as_ref(), Some(&value));
    Some(value)
}

thread_local! {
    /// Current and peak bytes that this thread has allocated for the input.
    static MEMORY: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

/// Called by the allocator with the bytes that this thread allocated (positive) or freed (negative).
pub(super) fn note_memory(bytes: isize) {
    let (now, peak) = MEMORY.get();
    let now = now.saturating_add(bytes);
    MEMORY.set((now, if now > peak { now } else { peak }));
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a whole number, not {text:?}")))
}

/// The target's name, taken from the current thread, which the test harness names after the test.
fn name() -> String {
    let thread = std::thread::current();
    let test = thread.name().and_then(|path| path.rsplit("::").next()).unwrap_or_default();
    test.trim_start_matches("fuzz_").to_owned()
}

fn failure(seed: u64, round: u64, input: &[u8], cause: &str) -> String {
    let hex: String = input.iter().map(|byte| format!("{byte:02x}")).collect();
    let (name, package) = (name(), env!("CARGO_PKG_NAME"));
    format!(
        "fuzz {name}: seed {seed}, round {round}: {cause}\ninput: {hex}\n\
         again: KVORUM_FUZZ_SEED={seed} KVORUM_FUZZ_ROUNDS={round} cargo test -p {package} fuzz_{name}"
    )
}
