//! The log of a node or an S3 gateway: its format, its filter, and the limit on the audit log's refusals.

use std::fmt::Write;
use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use kvorum_node::config::{self, LogConfig};
use kvorum_node::runtime::recent;
use tracing::field::{Field, Visit};
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::{FilterExt, LevelFilter};
use tracing_subscriber::layer::{Context, Filter, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, fmt, registry};

use crate::terminal::failure::{Failure, Outcome};

/// Anyone who reaches a port can cause refusals, and must not be able to fill the disk with them.
const REFUSALS_PER_SECOND: u64 = 100;

/// The refusals of the current second.
static REFUSALS: AtomicU64 = AtomicU64::new(0);

/// Sets up logging. Call it once per process.
///
/// # Errors
/// The configured level is neither a log level nor a filter, or logging is already set up.
pub(crate) fn begin(config: &LogConfig) -> Outcome<LogGuard> {
    let filter = filter(&config.level)?.and(RefusalLimit);
    // Drop log lines that cannot be written: reporting the error on the same broken standard error would panic.
    let lines = fmt::layer().with_writer(io::stderr).log_internal_errors(false);
    let lines = match config.format {
        config::LogFormat::Json => lines.json().flatten_event(true).boxed(),
        config::LogFormat::Text => lines.with_ansi(has_colour()).boxed(),
    };
    // Warnings are kept for `kv diag` even if the level excludes them from the log.
    let begun = registry()
        .with(lines.with_filter(filter))
        .with(RecentWarnings.with_filter(LevelFilter::WARN))
        .try_init();
    begun.map_err(|error| Failure::usage(format!("cannot set up logging: {error}")))?;
    thread::spawn(|| {
        loop {
            thread::sleep(Duration::from_secs(1));
            end_second();
        }
    });
    Ok(LogGuard)
}

/// Logs the last count of dropped refusals when the process ends.
#[must_use]
pub(crate) struct LogGuard;

impl Drop for LogGuard {
    fn drop(&mut self) {
        end_second();
    }
}

/// Logs how many refusals were dropped, and starts counting again. A filter cannot log by itself.
fn end_second() {
    let count = REFUSALS.swap(0, Ordering::Relaxed).saturating_sub(REFUSALS_PER_SECOND);
    if count > 0 {
        tracing::info!(target: "audit", outcome = "refused", action = "not logged", count);
    }
}

/// Drops the audit log's refusals beyond the limit.
struct RefusalLimit;

impl<S> Filter<S> for RefusalLimit {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn callsite_enabled(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::always()
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        event.metadata().name() != "refusal"
            || REFUSALS.fetch_add(1, Ordering::Relaxed) < REFUSALS_PER_SECOND
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }
}

/// Remembers warnings and errors for `kv diag`.
struct RecentWarnings;

impl<S: Subscriber> Layer<S> for RecentWarnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let since_1970 =
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let mut line =
            Line(format!("{} {level} {}:", since_1970.as_secs(), event.metadata().target()));
        event.record(&mut line);
        recent::note(&line.0);
    }
}

/// An event as one line: the message, then its fields.
struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to memory does not fail.
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}

/// Builds the log filter. Modules that it does not name still log errors, unless it sets a global level. The audit log is on at every
/// global level.
fn filter(level: &str) -> Outcome<EnvFilter> {
    EnvFilter::try_new(format!("error,audit=info,{level}")).map_err(|error| {
        Failure::usage(format!("log level {level:?} is neither a level nor a filter: {error}"))
    })
}

fn has_colour() -> bool {
    let forbidden = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stderr().is_terminal() && !forbidden
}

#[cfg(test)]
mod tests {
    use super::filter;

    #[test]
    fn a_level_and_a_filter_are_taken_and_nonsense_is_not() {
        for level in ["info", "off", "warn,kvorum_node=debug"] {
            assert!(filter(level).is_ok(), "{level}");
        }
        assert!(filter("kvorum_node=loud").is_err());
    }

    #[test]
    fn errors_are_logged_unless_the_level_is_off() {
        let told = |level| filter(level).expect("a filter").to_string();
        assert!(told("qiunn=off").split(',').any(|part| part == "error"));
        assert_eq!([told("info"), told("off")], ["audit=info,info", "audit=info,off"]);
    }
}
