//! Runs a command in a process group that does not outlive `kv`, even if `kv` is killed.
//!
//! The group's leader is a shell that waits for the end of a pipe from `kv`, and then kills the group. While that leader exists, the
//! group's id cannot be reused by other processes.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::terminal::failure::{Failure, Outcome};

const LEADER: &str = "trap '' HUP INT TERM TSTP TTIN TTOU; echo; read line; kill -s KILL 0";

/// A running command. Dropping it kills all processes of its group.
pub(super) struct Group {
    command: tokio::process::Child,
    leader: Child,
}

impl Group {
    /// Starts the program `words[0]`, with the fencing token in its environment.
    pub(super) fn start(words: &[OsString], token: u64) -> Outcome<Group> {
        let shell = Path::new("/bin/sh");
        let failed = |error| Failure::file("run", shell, &error);
        let mut leader = Command::new(shell);
        leader.args(["-c", LEADER]).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut leader = leader.spawn().map_err(failed)?;
        // Wait until it ignores the signals that are meant for the command.
        leader.stdout.take().expect("it is piped").read_exact(&mut [0]).map_err(failed)?;
        let command = tokio::process::Command::new(&words[0])
            .args(&words[1..])
            .env("KV_LOCK_TOKEN", token.to_string())
            .process_group(leader.id() as i32)
            .spawn();
        let command = command.map_err(|error| Failure::file("run", words[0].as_ref(), &error))?;
        Ok(Group { command, leader })
    }

    /// Waits for the command. Returns its exit code, or 128 plus its signal as a shell does.
    pub(super) async fn wait(&mut self) -> Outcome<i32> {
        let status = self.command.wait().await;
        let status = status.map_err(|error| {
            Failure::unavailable(format!("cannot wait for the command: {error}"))
        })?;
        Ok(status.code().unwrap_or(128 + status.signal().unwrap_or(0)))
    }

    /// Asks the processes to end, including those that are stopped.
    pub(super) fn terminate(&self) {
        self.signal(Signal::TERM);
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        // This fails only if all of them have ended.
        let _ = kill_process_group(Pid::from_child(&self.leader), signal);
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        // The command may have left the group.
        let _ = self.command.start_kill();
    }
}
