//! `kv delete --prefix`: deletes all keys with a prefix, after a confirmation.

use kvorum_client::{Client, ErrorKind, OperationError};
use kvorum_protocol::message::ArgumentKind;
use kvorum_protocol::{Key, RequestError};
use serde_json::json;

use crate::connect::connect;
use crate::connect::request::Write as _;
use crate::connect::session_file::SessionFile;
use crate::keys::delete::PrefixArguments;
use crate::keys::in_flight::InFlight;
use crate::keys::read_ahead::quorum_listing;
use crate::keys::transfer::{deadline, failed};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};
use crate::terminal::progress::KeyProgress;
use crate::terminal::question;

/// The command stops after this many failures.
const FAULTS: usize = 10;

/// Counts the keys, asks for confirmation, and deletes only the counted keys.
pub(crate) async fn run(options: &PrefixArguments, output: Output) -> Outcome<ExitCode> {
    if options.prefix.is_empty() {
        return Err(Failure::usage(
            "an empty prefix would delete the whole bucket: nothing was deleted",
        ));
    }
    if !options.yes && !question::can_ask(output) {
        return Err(Failure::usage(
            "nothing was deleted: there is no terminal to confirm on. Add --yes",
        )
        .advise("kv ls PREFIX shows the keys."));
    }
    let mut session = SessionFile::open(&options.write.session)?;
    let client = connect(&options.write.connection, output).await?;
    let keys = list(&client, options).await?;
    let (bucket, found) = (&options.bucket, keys.len() as u64);
    let what =
        format!("{} of bucket {bucket} that begin with the prefix", units::plural(found, "key"));
    if keys.is_empty() {
        return Err(Failure::new(
            ExitCode::NotFound,
            format!("no key of bucket {bucket} begins with this prefix"),
        )
        .detail("found", 0)
        .detail("deleted", 0));
    }
    if !options.yes && !question::ask(&format!("Delete {what}?"))? {
        return Err(Failure::new(ExitCode::Refused, "nothing was deleted"));
    }
    let progress = KeyProgress::begin(output, "Deleting", Some(found));
    let deleted = delete(&client, options, keys, &mut session, progress).await;
    session.save()?;
    let Deleted { deleted, gone, failures, progress } = deleted;
    let counts =
        json!({ "bucket": bucket.as_str(), "found": found, "deleted": deleted, "gone": gone });
    if let Some(first) = failures.first() {
        let is_untouched =
            deleted == 0 && failures.iter().all(|other| other.code() != ExitCode::Unknown);
        let code = if is_untouched { first.code() } else { ExitCode::Unknown };
        let left = units::plural(found - deleted - gone, "key");
        let failure = Failure::new(
            code,
            format!("{deleted} of {found} keys were deleted; {left} may be left"),
        );
        let failure = failure.detail("done", counts);
        let failure = failures.iter().fold(failure, |failure, one| failure.advise(one.message()));
        return Err(failure.advise("Repeat the command to delete the remaining keys."));
    }
    progress.end(&units::plural(deleted, "key"));
    if output.is_json() {
        output.json(&counts)?;
    }
    Ok(ExitCode::Success)
}

async fn list(client: &Client, options: &PrefixArguments) -> Outcome<Vec<Key>> {
    let bucket = client.bucket_named(options.bucket.clone());
    let mut pages = quorum_listing(&bucket, &options.prefix, deadline(&options.write.connection));
    let mut keys = Vec::new();
    let unlisted = |error| failed("list the keys", &error, client);
    while let Some(page) = pages.next().await.map_err(unlisted)? {
        keys.extend(page.items.into_iter().map(|item| item.key));
    }
    Ok(keys)
}

struct Deleted {
    deleted: u64,
    /// Keys that expired or were deleted by another client after they were counted.
    gone: u64,
    failures: Vec<Failure>,
    progress: KeyProgress,
}

async fn delete(
    client: &Client,
    options: &PrefixArguments,
    keys: Vec<Key>,
    session: &mut SessionFile,
    progress: KeyProgress,
) -> Deleted {
    let mut done = Deleted { deleted: 0, gone: 0, failures: Vec::new(), progress };
    let mut deletes = InFlight::new();
    for key in keys {
        let request = client.bucket_named(options.bucket.clone()).delete(key.to_bytes());
        let request = request.with(&options.write).deadline(deadline(&options.write.connection));
        let ended = match options.write.session.session {
            // The requests of a session are sent one after the other.
            Some(_) => vec![(key, session.send(request).await.map(drop))],
            None => deletes.begin(0, async move { (key, request.send().await.map(drop)) }).await,
        };
        ended.into_iter().for_each(|ended| done.note(client, ended));
        if done.failures.len() >= FAULTS {
            break;
        }
    }
    while let Some(ended) = deletes.next().await {
        done.note(client, ended);
    }
    done
}

impl Deleted {
    fn note(&mut self, client: &Client, (key, ended): (Key, Result<(), OperationError>)) {
        self.progress.advance();
        let nothing = RequestError::InvalidArgument { argument: ArgumentKind::NothingToDelete };
        match ended {
            Ok(()) => self.deleted += 1,
            Err(OperationError { kind: ErrorKind::Answered { error, .. }, .. })
                if error == nothing =>
            {
                self.gone += 1;
            }
            Err(error) => {
                let doing = format!("delete {}", key_text(&key));
                self.failures.push(failed(&doing, &error, client));
            }
        }
    }
}
