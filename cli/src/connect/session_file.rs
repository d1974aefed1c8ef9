//! Keeps a session's token in a file between commands.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use kvorum_client::SessionToken;
use kvorum_protocol::limits::SESSION_BYTES;

use crate::connect::request::{Answer, Request, together};
use crate::terminal::args::SessionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{beside, inherit};

/// The file of `--session FILE`, if the option was given. It holds the session's token in hex digits.
///
/// The file is replaced atomically, so a killed command leaves the old token intact. The new file is created before anything is sent, so
/// that an unwritable directory fails the command before it has any effect.
#[derive(Debug)]
pub(crate) struct SessionFile(Option<Opened>);

#[derive(Debug)]
struct Opened {
    path: PathBuf,
    token: SessionToken,
    /// The temporary file that replaces `path` when the session is saved.
    next: PathBuf,
    writer: File,
}

impl SessionFile {
    /// Reads the file, or begins a session if there is none.
    ///
    /// # Errors
    /// The file cannot be read or replaced, or is not a session file. Nothing was sent.
    pub(crate) fn open(arguments: &SessionArguments) -> Outcome<SessionFile> {
        let Some(path) = &arguments.session else { return Ok(SessionFile(None)) };
        let token = read_session(path)?;
        let place = fs::canonicalize(path).unwrap_or_else(|_| path.clone());
        let next = beside(&place, &std::process::id().to_string());
        let _ = fs::remove_file(&next);
        let writer =
            File::create_new(&next).map_err(|error| Failure::file("write", path, &error))?;
        // Best effort: there may be no file yet, and only root may change a file's owner.
        let _ = inherit(&writer, &place);
        Ok(SessionFile(Some(Opened { path: place, token, next, writer })))
    }

    /// Sends a request, in the session if there is one.
    pub(crate) async fn send<R: Request>(&mut self, request: R) -> Answer<R> {
        match &mut self.0 {
            Some(file) => request.send_in(&mut file.token).await,
            None => request.send().await,
        }
    }

    /// Sends requests concurrently, or sequentially if there is a session. Returns the replies in request order.
    pub(crate) async fn send_all<R: Request>(
        &mut self,
        requests: impl Iterator<Item = R>,
    ) -> Vec<Answer<R>> {
        let Some(file) = &mut self.0 else { return together(requests.map(R::send)).await };
        let mut answers = Vec::new();
        for request in requests {
            answers.push(request.send_in(&mut file.token).await);
        }
        answers
    }

    /// Stores the token for the next command.
    ///
    /// # Errors
    /// The file cannot be written. The requests have already taken effect.
    pub(crate) fn save(mut self) -> Outcome<()> {
        let Some(file) = &mut self.0 else { return Ok(()) };
        let written = writeln!(file.writer, "{}", file.token)
            .and_then(|()| file.writer.sync_all())
            .and_then(|()| fs::rename(&file.next, &file.path));
        written.map_err(|error| {
            let path = file.path.display();
            let message = format!(
                "the request succeeded, but the session cannot be saved in {path}: {error}"
            );
            Failure::new(ExitCode::Unknown, message)
                .advise("Start a new session: use another file.")
        })
    }
}

/// Removes the new file of a session that was not saved.
impl Drop for SessionFile {
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            let _ = fs::remove_file(&file.next);
        }
    }
}

fn read_session(path: &Path) -> Outcome<SessionToken> {
    let not_one = || {
        Failure::usage(format!("{} is not a session file", path.display()))
            .advise("To start a session, name a file that does not exist yet.")
    };
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(SessionToken::default()),
        Err(error) => return Err(Failure::file("read", path, &error)),
        Ok(file) if !file.is_file() || file.len() > 2 * SESSION_BYTES as u64 + 1 => {
            return Err(not_one());
        }
        Ok(_) => {}
    }
    let bytes = fs::read(path).map_err(|error| Failure::file("read", path, &error))?;
    let text = std::str::from_utf8(&bytes).map_err(|_| not_one())?;
    text.trim_end().parse().map_err(|_| not_one())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kvorum_protocol::{Actor, Dot};
    use kvorum_ring::KeyHash;

    use super::SessionFile;
    use crate::terminal::args::SessionArguments;
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn a_session_is_kept_whole_or_not_at_all_and_leaves_nothing_else() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("mine");
        let arguments = SessionArguments { session: Some(path.clone()) };
        let mut seen = kvorum_protocol::Session::default();
        seen.add(KeyHash(1), &[Dot::new(Actor(2), 3)]);

        drop(SessionFile::open(&arguments).expect("a new session"));
        assert!(!path.exists(), "the command failed");
        let mut session = SessionFile::open(&arguments).expect("a new session");
        session.0.as_mut().expect("there is one").token = seen.token();
        session.save().expect("kept");
        let session = SessionFile::open(&arguments).expect("the same session");
        assert_eq!(session.0.as_ref().map(|file| &file.token), Some(&seen.token()));
        drop(session);
        assert_eq!(fs::read_dir(directory.path()).expect("readable").count(), 1);
    }

    #[test]
    fn a_file_that_is_no_session_is_left_alone() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("notes");
        for content in [&b"milk, eggs"[..], b"\xff", &[b'0'; 10_000], b"07"] {
            fs::write(&path, content).expect("written");
            let arguments = SessionArguments { session: Some(path.clone()) };
            let failure = SessionFile::open(&arguments).expect_err("no session");
            assert_eq!(failure.code(), ExitCode::Usage);
            assert_eq!(fs::read(&path).expect("readable"), content);
        }
        let arguments = SessionArguments { session: Some(directory.path().join("no/such")) };
        assert_eq!(
            SessionFile::open(&arguments).expect_err("no directory").code(),
            ExitCode::Usage
        );
    }
}
