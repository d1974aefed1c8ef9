//! A writer for Prometheus' text exposition format 0.0.4, shared by nodes, S3 gateways and mirrors.
//!
//! It allocates one string. Metric and label names are constants, so only label values are escaped.

use std::fmt::Write;

/// The media type of the text.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The Prometheus type of a metric family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A count that only grows while the process runs.
    Counter,
    /// A value that rises and falls.
    Gauge,
    /// Observations, counted in buckets.
    Histogram,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        }
    }
}

/// A label's name and its value.
pub type Label<'a> = (&'static str, &'a str);

/// The durations that a histogram has counted.
#[derive(Clone, Copy, Debug)]
pub struct Durations<'a> {
    /// The buckets' upper bounds in nanoseconds, ascending.
    pub bounds_ns: &'a [u64],
    /// The count of each bucket alone, and then that of the durations above the last bound.
    pub counts: &'a [u64],
    /// The sum of all durations.
    pub sum_ns: u64,
}

/// The text under construction.
#[derive(Default, Debug)]
pub struct Exposition {
    text: String,
    family: &'static str,
}

impl Exposition {
    /// Starts a metric family. Its samples must be written before the next family starts.
    pub fn family(&mut self, name: &'static str, kind: Kind, help: &str) {
        self.family = name;
        self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.name()));
    }

    /// A family of one sample.
    pub fn single(&mut self, name: &'static str, kind: Kind, help: &str, value: impl Into<f64>) {
        self.family(name, kind, help);
        self.sample(&[], value);
    }

    /// Writes one sample of the current family.
    pub fn sample(&mut self, labels: &[Label<'_>], value: impl Into<f64>) {
        self.line("", labels, value.into());
    }

    /// Writes one histogram of the current family.
    pub fn histogram(&mut self, labels: &[Label<'_>], durations: Durations<'_>) {
        let mut sum = 0;
        for (bucket, count) in durations.counts.iter().enumerate() {
            sum += count;
            let bound = durations.bounds_ns.get(bucket).map(|ns| format!("{}", *ns as f64 / 1e9));
            let mut labels = labels.to_vec();
            labels.push(("le", bound.as_deref().unwrap_or("+Inf")));
            self.line("_bucket", &labels, sum as f64);
        }
        self.line("_sum", labels, durations.sum_ns as f64 / 1e9);
        self.line("_count", labels, sum as f64);
    }

    /// The whole text.
    pub fn finish(self) -> String {
        self.text
    }

    fn line(&mut self, suffix: &str, labels: &[Label<'_>], value: f64) {
        let family = self.family;
        self.write(format_args!("{family}{suffix}"));
        for (position, (name, text)) in labels.iter().enumerate() {
            let before = if position == 0 { '{' } else { ',' };
            self.write(format_args!("{before}{name}=\"{}\"", escaped(text)));
        }
        let end = if labels.is_empty() { "" } else { "}" };
        self.write(format_args!("{end} {value}\n"));
    }

    fn write(&mut self, what: std::fmt::Arguments<'_>) {
        self.text.write_fmt(what).expect("writing to memory does not fail");
    }
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::{Durations, Exposition, Kind};

    #[test]
    fn samples_stand_below_their_family_with_their_labels() {
        let mut text = Exposition::default();
        text.single("up", Kind::Gauge, "Whether it is up.", 1);
        text.family("peers", Kind::Counter, "Peers.");
        text.sample(&[("name", "a \"b\"\n"), ("zone", "z")], 2.5);
        assert_eq!(
            text.finish(),
            "# HELP up Whether it is up.\n# TYPE up gauge\nup 1\n\
             # HELP peers Peers.\n# TYPE peers counter\npeers{name=\"a \\\"b\\\"\\n\",zone=\"z\"} 2.5\n"
        );
    }

    #[test]
    fn buckets_of_a_histogram_are_cumulative_and_end_at_infinity() {
        let durations = Durations {
            bounds_ns: &[16_000, 16_000 << 20],
            counts: &[0, 1, 1],
            sum_ns: 20_000_000_000,
        };
        let mut text = Exposition::default();
        text.family("t", Kind::Histogram, "T.");
        text.histogram(&[("a", "b")], durations);
        let text = text.finish();
        assert!(text.contains("t_bucket{a=\"b\",le=\"0.000016\"} 0\n"), "{text}");
        assert!(text.contains("t_bucket{a=\"b\",le=\"16.777216\"} 1\n"), "{text}");
        assert!(text.contains("t_bucket{a=\"b\",le=\"+Inf\"} 2\n"), "{text}");
        assert!(text.contains("t_sum{a=\"b\"} 20\n"), "{text}");
        assert!(text.contains("t_count{a=\"b\"} 2\n"), "{text}");
    }
}
