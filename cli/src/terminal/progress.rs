//! Progress bars for many keys, and for one large value.

use std::time::{Duration, Instant};

use crate::terminal::output::{Output, Step, units};

/// The progress of a command over many keys.
pub(crate) struct KeyProgress {
    step: Step,
    begun: Instant,
    /// The number of keys, if it is known.
    total: Option<u64>,
    done: u64,
    /// Bytes of large values so far.
    carried: u64,
}

impl KeyProgress {
    pub(crate) fn begin(output: Output, title: &str, total: Option<u64>) -> KeyProgress {
        let step = Step::measured(output, title, total.unwrap_or(0));
        KeyProgress { step, begun: Instant::now(), total, done: 0, carried: 0 }
    }

    /// One more key is done.
    pub(crate) fn advance(&mut self) {
        self.done += 1;
        // Formatting the text for every key would cost more than processing the key.
        if self.done.is_multiple_of(64) {
            let said = said(self.done, self.total, self.begun.elapsed());
            self.step.reach_saying(self.done, said);
        }
    }

    /// Counts bytes of a large value, because a single key may take hours.
    pub(crate) fn carry(&mut self, bytes: usize) {
        self.carried += bytes as u64;
        let bytes = bytes_progress(self.carried, self.carried, None, self.begun.elapsed());
        self.step.reach_saying(self.done, format!("{}, {bytes}", units::plural(self.done, "key")));
    }

    /// Removes the progress bar, and prints the result and the rate.
    pub(crate) fn end(self, result: &str) {
        let rate = rate(self.done, self.begun.elapsed());
        self.step.end(&format!("{result}, {}/s", units::count(rate)));
    }
}

/// A progress bar for the transfer of one value. It appears only on a terminal, and is erased when dropped.
pub(crate) struct ByteProgress {
    output: Output,
    title: &'static str,
    /// The value's length, if known.
    total: Option<u64>,
    /// The bar, its start time, and the bytes that were already done at that time.
    begun: Option<(Step, Instant, u64)>,
}

impl ByteProgress {
    /// The bar stays hidden until the first call of `reach`.
    pub(crate) fn new(output: Output, title: &'static str, total: Option<u64>) -> ByteProgress {
        ByteProgress { output, title, total, begun: None }
    }

    /// Sets the total number of bytes done.
    pub(crate) fn reach(&mut self, bytes: u64) {
        let (step, begun, before) = self.begun.get_or_insert_with(|| {
            let step = Step::measured(self.output, self.title, self.total.unwrap_or(0));
            (step, Instant::now(), bytes)
        });
        let moved = bytes.saturating_sub(*before);
        step.reach_saying(bytes, bytes_progress(bytes, moved, self.total, begun.elapsed()));
    }
}

/// `moved` counts the bytes transferred during `elapsed`.
fn bytes_progress(bytes: u64, moved: u64, total: Option<u64>, elapsed: Duration) -> String {
    let (done, rate) = (units::bytes(bytes), units::bytes(rate(moved, elapsed)));
    match total.filter(|total| *total >= bytes) {
        Some(total) if moved > 0 => {
            let left = elapsed.mul_f64((total - bytes) as f64 / moved as f64);
            format!("{done} of {}, {rate}/s, {} left", units::bytes(total), units::duration(left))
        }
        Some(total) => format!("{done} of {}", units::bytes(total)),
        None => format!("{done}, {rate}/s"),
    }
}

fn rate(done: u64, elapsed: Duration) -> u64 {
    (done as f64 / elapsed.as_secs_f64().max(0.001)) as u64
}

fn said(done: u64, total: Option<u64>, elapsed: Duration) -> String {
    let rate = units::count(rate(done, elapsed));
    match total.filter(|total| *total >= done) {
        None => format!("{}, {rate}/s", units::plural(done, "key")),
        Some(total) => {
            let left = elapsed.mul_f64((total - done) as f64 / done.max(1) as f64);
            let (done, total) = (units::count(done), units::plural(total, "key"));
            format!("{done} of {total}, {rate}/s, {} left", units::duration(left))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{bytes_progress, said};

    #[test]
    fn the_rate_of_bytes_leaves_out_what_was_there_before() {
        let (mib, ten) = (1 << 20, Duration::from_secs(10));
        let told = bytes_progress(300 * mib, 100 * mib, Some(400 * mib), ten);
        assert_eq!(told, "300.0 MiB of 400.0 MiB, 10.0 MiB/s, 10.0 s left");
        assert_eq!(bytes_progress(mib, 0, Some(2 * mib), ten), "1.0 MiB of 2.0 MiB");
        assert_eq!(bytes_progress(20 * mib, 20 * mib, None, ten), "20.0 MiB, 2.0 MiB/s");
    }

    #[test]
    fn the_time_left_follows_from_the_rate() {
        let ten = Duration::from_secs(10);
        assert_eq!(said(1_000, Some(4_000), ten), "1,000 of 4,000 keys, 100/s, 30.0 s left");
        assert_eq!(said(1_000, None, ten), "1,000 keys, 100/s");
        assert_eq!(said(1_000, Some(500), ten), "1,000 keys, 100/s", "more came meanwhile");
    }
}
