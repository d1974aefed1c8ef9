//! Runs `kv` as a child process with a time limit, and captures its exit code and output.
//!
//! Each run has a clean environment, so the machine's config files and variables do not affect it.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;

use serde_json::Value;

use crate::until::HANGS;

/// The binary under test.
pub(crate) fn binary() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_kv"))
}

/// A `kv` command in a clean environment. `home` stands for the user's home directory.
pub(crate) fn command(home: &Path) -> Command {
    let mut command = Command::new(binary());
    command
        .env_remove("KVORUM_ENDPOINTS")
        .env_remove("KVORUM_TOKEN")
        .env_remove("XDG_CONFIG_HOME")
        .env_remove("RUST_LOG");
    command.env("HOME", home).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The result of running `kv`.
#[derive(Debug)]
pub(crate) struct Run {
    /// The command's arguments, for failure messages.
    pub(crate) arguments: Vec<String>,
    /// The exit code; none if a signal ended it.
    pub(crate) code: Option<i32>,
    /// Standard output, byte for byte.
    pub(crate) stdout: Vec<u8>,
    /// Standard error.
    pub(crate) stderr: String,
}

/// Runs `command` with `input` as its standard input.
pub(crate) fn run(mut command: Command, input: &[u8]) -> Run {
    let arguments: Vec<String> =
        command.get_args().map(|word| word.to_string_lossy().into_owned()).collect();
    if !input.is_empty() {
        command.stdin(Stdio::piped());
    }
    let mut child = command.spawn().expect("kv starts");
    let pid = child.id();
    let (done, finished) = mpsc::sync_channel(1);
    let stdin = child.stdin.take();
    std::thread::scope(|scope| {
        scope.spawn(move || done.send(child.wait_with_output()));
        scope.spawn(move || {
            // A child that fails early closes the pipe. Its exit code reports the failure.
            let _ = stdin.map(|mut stdin| stdin.write_all(input));
        });
        let output: Output = match finished.recv_timeout(HANGS) {
            Ok(output) => output.expect("the streams of kv can be read"),
            Err(_) => {
                kill(pid);
                panic!("kv {} did not end within {HANGS:?}", arguments.join(" "));
            }
        };
        Run {
            arguments,
            code: output.status.code(),
            stdout: output.stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    })
}

impl Run {
    /// Asserts the exit code, and prints all output if it differs.
    #[track_caller]
    pub(crate) fn expect(self, code: i32) -> Run {
        assert!(
            self.code == Some(code),
            "kv {} ended with {:?}, expected {code}\n{}{}",
            self.arguments.join(" "),
            self.code,
            String::from_utf8_lossy(&self.stdout),
            self.stderr,
        );
        self
    }

    /// Standard output as text, without trailing newlines.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).trim_end_matches('\n').to_owned()
    }

    /// Standard output as one JSON document.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| {
            panic!("kv {}: {error}: {}", self.arguments.join(" "), self.text())
        })
    }
}

/// Sends SIGKILL. The process need not be a direct child.
pub(crate) fn kill(pid: u32) {
    signal(pid, "KILL");
}

/// Sends a signal by name. The shell's own `kill` needs no package and no unsafe code.
pub(crate) fn signal(pid: u32, name: &str) {
    let script = format!("kill -{name} {pid}");
    let sent = Command::new("sh").args(["-c", &script]).stderr(Stdio::null()).status();
    sent.expect("sh runs");
}

/// Whether the process is running. A zombie is not.
pub(crate) fn is_running(pid: u32) -> bool {
    // The main thread can be a zombie while another thread is blocked on disk I/O. The process then still holds its files, locks and ports.
    if std::fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1) {
        return true;
    }
    let state = if Path::new("/proc/self/stat").exists() {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The state follows the parenthesised process name, which may contain any character.
        stat.rsplit_once(')').map(|(_, rest)| rest.trim_start().to_owned()).unwrap_or_default()
    } else {
        let output = Command::new("ps").args(["-o", "stat=", "-p", &pid.to_string()]).output();
        String::from_utf8_lossy(&output.expect("ps runs").stdout).trim().to_owned()
    };
    !state.is_empty() && !state.starts_with(['Z', 'X'])
}
