//! Retentions and locks as the command line reads and prints them.

use kvorum_protocol::lock::YEAR_MS;
use kvorum_protocol::{DefaultRetention, Lock, Retention, RetentionMode};
use serde_json::{Value, json};

use crate::terminal::args::{TIME_UNITS, duration_in, end_of_time};
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::units;

/// `MODE:DURATION` or `MODE:DATE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GivenRetention {
    For(DefaultRetention),
    Until(Retention),
}

impl GivenRetention {
    pub(crate) fn parse(text: &str) -> Result<GivenRetention, String> {
        let (mode, end) = split_mode(text)?;
        match end_of_time(end) {
            Some(until_ms) => Ok(GivenRetention::Until(Retention { mode, until_ms })),
            None => lasting(mode, end)
                .map(GivenRetention::For)
                .map_err(|advice| format!("{advice}; or a time in UTC like 2030-01-31")),
        }
    }

    /// `now_ms` is cluster time.
    pub(crate) fn at(self, now_ms: u64) -> Outcome<Retention> {
        match self {
            GivenRetention::For(duration) => Ok(duration.starting_at(now_ms)),
            GivenRetention::Until(retention) if retention.until_ms > now_ms => Ok(retention),
            GivenRetention::Until(retention) => Err(Failure::usage(format!(
                "the retention would end in the past, at {} UTC",
                units::date(retention.until_ms)
            ))),
        }
    }
}

/// Parses `MODE:DURATION`.
pub(crate) fn default_retention(text: &str) -> Result<DefaultRetention, String> {
    let (mode, duration) = split_mode(text)?;
    lasting(mode, duration)
}

fn split_mode(text: &str) -> Result<(RetentionMode, &str), String> {
    let parts =
        text.split_once(':').and_then(|(mode, rest)| Some((RetentionMode::named(mode)?, rest)));
    parts.ok_or_else(|| {
        "write governance or compliance, a colon, and how long: governance:30d".to_owned()
    })
}

fn lasting(mode: RetentionMode, text: &str) -> Result<DefaultRetention, String> {
    if text.ends_with('m') {
        return Err("m could be minutes or months: use the unit s, h, d or y".to_owned());
    }
    let range_ms = 1..=mode.longest_ms();
    let duration_ms = match text.strip_suffix('y') {
        Some(years) => years.parse().ok().map(|years: u64| years.saturating_mul(YEAR_MS)),
        None => duration_in(text, range_ms.clone(), "").ok().map(|it| it.as_millis() as u64),
    };
    let duration_ms = duration_ms.filter(|ms| range_ms.contains(ms));
    duration_ms.map(|duration_ms| DefaultRetention { mode, duration_ms }).ok_or_else(|| {
        format!(
            "write a whole number and a unit (s, h, d or y), up to {}y",
            mode.longest_ms() / YEAR_MS
        )
    })
}

/// The inverse of [`default_retention`].
pub(crate) fn default_text(DefaultRetention { mode, duration_ms }: DefaultRetention) -> String {
    let mut units = [(YEAR_MS, "y")].into_iter().chain(TIME_UNITS).filter(|(_, unit)| *unit != "m");
    let (unit_ms, unit) =
        units.find(|(ms, _)| duration_ms.is_multiple_of(*ms)).expect("the last is 1 ms");
    format!("{mode}:{}{unit}", duration_ms / unit_ms)
}

/// Empty if there is no lock.
pub(crate) fn lock_text(lock: Lock) -> String {
    let retention =
        lock.retention.map(|it| format!("{} until {}", it.mode, units::date(it.until_ms)));
    let hold = lock.hold.then(|| "legal hold".to_owned());
    Vec::from_iter(retention.into_iter().chain(hold)).join(", ")
}

pub(crate) fn lock_json(lock: Lock) -> Value {
    let retention =
        lock.retention.map(|it| json!({ "mode": it.mode.name(), "until_ms": it.until_ms }));
    json!({ "retention": retention, "legal_hold": lock.hold })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_is_a_duration_or_the_end_of_a_day() {
        let until_ms = |text| GivenRetention::parse(text).unwrap().at(5).unwrap().until_ms;
        assert_eq!(until_ms("governance:2s"), 2_005);
        assert_eq!(until_ms("compliance:1970-01-01"), 86_399_999);
        for text in ["compliance:10y", "governance:400d", "governance:5400s"] {
            assert_eq!(default_text(default_retention(text).unwrap()), text);
        }
        for text in [
            "30d",
            "compliance",
            "compliance:11y",
            "governance:0d",
            "governance:30",
            "governance:6m",
            "legal:1d",
        ] {
            assert!(GivenRetention::parse(text).is_err(), "{text}");
        }
    }
}
