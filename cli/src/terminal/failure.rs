//! The error type of all commands: an exit code, a message and advice. Secrets are removed from its texts.

use std::fmt;
use std::io;
use std::path::Path;

use rustix::io::Errno;
use serde_json::{Map, Value, json};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::files::PartlyOverwritten;

/// Errors that no other argument would avoid: a full or failing disk, too many open files or processes, a lack of memory, and an
/// unreachable network file system.
const DISK_ERRORS: [Errno; 13] = [
    Errno::AGAIN,
    Errno::NOMEM,
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::IO,
    Errno::MFILE,
    Errno::NFILE,
    Errno::STALE,
    Errno::NOTCONN,
    Errno::HOSTDOWN,
    Errno::TIMEDOUT,
    Errno::HOSTUNREACH,
    Errno::NETUNREACH,
];

/// Why a command did not succeed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Failure {
    code: ExitCode,
    message: String,
    advice: Vec<String>,
    details: Map<String, Value>,
    quiet: bool,
    is_of_disk: bool,
}

/// The result type of most functions of this crate.
pub(crate) type Outcome<T> = Result<T, Failure>;

impl Failure {
    /// A failure with its code and one sentence that says what happened.
    pub(crate) fn new(code: ExitCode, message: impl Into<String>) -> Failure {
        Failure {
            code,
            message: without_secrets(message.into()),
            advice: Vec::new(),
            details: Map::new(),
            quiet: false,
            is_of_disk: false,
        }
    }

    /// The arguments, or a file that they name, are invalid.
    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(ExitCode::Usage, message)
    }

    /// Something is not available. Nothing was applied.
    pub(crate) fn unavailable(message: impl Into<String>) -> Failure {
        Failure::new(ExitCode::Unavailable, message)
    }

    /// An I/O error on a file of this machine.
    pub(crate) fn file(doing: &str, path: &Path, error: &io::Error) -> Failure {
        let is_of_disk = Errno::from_io_error(error).is_some_and(|it| DISK_ERRORS.contains(&it));
        let code = if PartlyOverwritten::is(error) { ExitCode::Unknown } else { ExitCode::Usage };
        let message = format!("cannot {doing} {}: {error}", path.display());
        let failure = Failure { is_of_disk, ..Failure::new(code, message) };
        if error.kind() == io::ErrorKind::PermissionDenied
            && path.is_relative()
            && let Ok(directory) = std::env::current_dir()
            && !directory.exists()
        {
            let directory = directory.display();
            return failure.advise(format!(
                "This user may not enter a parent of the working directory {directory}. Work in another one."
            ));
        }
        failure
    }

    /// The failure as the process reports it. A full or failing disk is no usage error, after which a service would not be restarted. Until
    /// then it must not pass for an unavailable cluster, whose requests are repeated.
    pub(crate) fn at_exit(self) -> Failure {
        if self.is_of_disk && self.code == ExitCode::Usage {
            return Failure { code: ExitCode::Unavailable, ..self };
        }
        self
    }

    /// The failure of a step that follows a change. The exit codes 2 and 5 would claim that nothing was changed, so they become 6.
    pub(crate) fn after_change(self, advice: &str) -> Failure {
        if !matches!(self.code, ExitCode::Refused | ExitCode::Usage) {
            return self;
        }
        Failure::new(ExitCode::Unknown, self.message).advise(advice)
    }

    /// Standard output is a closed pipe. Like a Unix filter, the process exits at once without a message.
    pub(crate) fn closed_pipe() -> Failure {
        Failure {
            quiet: true,
            ..Failure::new(ExitCode::Success, "the reader of standard output has gone")
        }
    }

    /// Whether it is [`Failure::closed_pipe`].
    pub(crate) fn is_closed_pipe(&self) -> bool {
        self.quiet && self.code() == ExitCode::Success
    }

    /// Adds a line of advice.
    #[must_use]
    pub(crate) fn advise(mut self, advice: impl Into<String>) -> Failure {
        self.advice.push(without_secrets(advice.into()));
        self
    }

    /// Adds several lines of advice.
    pub(crate) fn advise_all(
        mut self,
        lines: impl IntoIterator<Item = impl Into<String>>,
    ) -> Failure {
        for line in lines {
            self = self.advise(line);
        }
        self
    }

    /// Puts `text` before the message.
    #[must_use]
    pub(crate) fn prefix(mut self, text: &str) -> Failure {
        self.message.insert_str(0, &without_secrets(text.to_owned()));
        self
    }

    /// Adds a field for `--json`.
    #[must_use]
    pub(crate) fn detail(mut self, name: &str, value: impl Into<Value>) -> Failure {
        self.details.insert(name.to_owned(), value.into());
        self
    }

    /// Replaces all earlier advice.
    pub(crate) fn advise_only(mut self, advice: impl Into<String>) -> Failure {
        self.advice.clear();
        self.advise(advice)
    }

    pub(crate) fn with_code(mut self, code: ExitCode) -> Failure {
        self.code = code;
        self
    }

    pub(crate) fn code(&self) -> ExitCode {
        self.code
    }

    pub(crate) fn has_detail(&self, name: &str) -> bool {
        self.details.contains_key(name)
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn advice(&self) -> &[String] {
        &self.advice
    }

    /// Whether nothing is to be printed.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet
    }

    /// The failure as `--json` prints it on standard error.
    pub(crate) fn to_json(&self) -> Value {
        let mut error = self.details.clone();
        error.insert("code".to_owned(), json!(self.code.number()));
        error.insert("kind".to_owned(), json!(self.code.name()));
        error.insert("message".to_owned(), json!(self.message));
        error.insert("advice".to_owned(), json!(self.advice));
        json!({ "error": error })
    }
}

/// Text counts as an access token if this prefix is followed by at least `TOKEN_DIGITS` hex digits or underscores.
const TOKEN_PREFIX: &str = "kvorum_";
const TOKEN_DIGITS: usize = 12;
/// The end of a private key's PEM header line.
const PRIVATE_KEY: &str = "PRIVATE KEY-----";

/// Redacts access tokens and private keys. Messages quote arguments and settings, and a user may have put a secret in the wrong one, such
/// as the token itself in `--token-file`.
pub(crate) fn without_secrets(mut text: String) -> String {
    if let Some(at) = text.find(PRIVATE_KEY) {
        text.truncate(at + PRIVATE_KEY.len());
        text.push('…');
    }
    let mut from = 0;
    while let Some(at) = text[from..].find(TOKEN_PREFIX) {
        from += at + TOKEN_PREFIX.len();
        let is_of_token = |character: char| character.is_ascii_hexdigit() || character == '_';
        let rest = &text[from..];
        let length = rest.find(|character| !is_of_token(character)).unwrap_or(rest.len());
        if length >= TOKEN_DIGITS {
            text.replace_range(from..from + length, "…");
        }
    }
    text
}

/// Redacts context keys, which are 64 hex digits. Use it only for messages about a node's settings: elsewhere such digits may be data.
pub(crate) fn without_context_keys(text: &str) -> String {
    const DIGITS: usize = 64;
    let is_other = |character: char| !character.is_ascii_hexdigit();
    let parts = text.split_inclusive(is_other).map(|part| {
        let digits = part.trim_end_matches(is_other);
        if digits.len() == DIGITS { part.replace(digits, "…") } else { part.to_owned() }
    });
    parts.collect()
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

/// For standard output and standard error only. Errors of files become [`Failure::file`], with the path.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        if error.kind() == io::ErrorKind::BrokenPipe {
            Failure::closed_pipe()
        } else {
            // Other exit codes would promise that nothing was changed.
            Failure::new(ExitCode::Unknown, format!("cannot write the output: {error}"))
                .advise("The command may have done its work.")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{Errno, Failure, without_context_keys, without_secrets};
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn an_unreachable_network_file_system_is_no_usage_error() {
        let code =
            |number: Errno| Failure::file("use", "nas".as_ref(), &number.into()).at_exit().code();
        assert_eq!(code(Errno::STALE), ExitCode::Unavailable);
        assert_eq!(code(Errno::NOTDIR), ExitCode::Usage);
    }

    #[test]
    fn a_message_never_repeats_a_secret() {
        let token = format!("kvorum_{}_{}", "0a".repeat(8), "b1".repeat(32));
        let failure = Failure::usage(format!("cannot read {token}: no such file"))
            .advise(format!("{token}, {}", &token[..30]));
        assert_eq!(failure.message(), "cannot read kvorum_…: no such file");
        assert_eq!(failure.advice(), ["kvorum_…, kvorum_…"]);
        let key = "a -----BEGIN PRIVATE KEY-----\nMC4CAQAw".to_owned();
        assert_eq!(without_secrets(key), "a -----BEGIN PRIVATE KEY-----…");
        let harmless = "kvorum_accepted_total of kvorum_ and kvorum_node".to_owned();
        assert_eq!(without_secrets(harmless.clone()), harmless);
    }

    #[test]
    fn a_message_about_settings_never_repeats_a_context_key() {
        let (key, id) = ("0a".repeat(32), "0a".repeat(16));
        let said = without_context_keys(&format!("{id}: n1/{key}: no such file, {key}"));
        assert_eq!(said, format!("{id}: n1/…: no such file, …"));
    }

    #[test]
    fn a_closed_pipe_ends_quietly_and_any_other_write_error_is_said() {
        let closed = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(closed.is_quiet());
        assert_eq!(closed.code(), ExitCode::Success);
        let full = Failure::from(io::Error::from(io::ErrorKind::StorageFull));
        assert!(!full.is_quiet());
        assert_eq!(full.code(), ExitCode::Unknown);
    }

    #[test]
    fn json_carries_code_kind_advice_and_details() {
        let failure = Failure::new(ExitCode::Unknown, "no answer")
            .advise("try again")
            .detail("operation", "ab");
        let error = &failure.to_json()["error"];
        assert_eq!(error["code"], 6);
        assert_eq!(error["kind"], "unknown");
        assert_eq!(error["operation"], "ab");
        assert_eq!(error["advice"][0], "try again");
    }
}
