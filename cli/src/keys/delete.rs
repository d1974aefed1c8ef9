//! `kv delete`: deletes the values of keys.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use kvorum_client::OperationError;
use kvorum_client::bucket::DeleteRequest;
use kvorum_protocol::{BucketName, Context, Key, OperationId};
use kvorum_ring::KeyHash;

use crate::connect::request::{Write, check_consensus};
use crate::connect::session_file::SessionFile;
use crate::connect::{connect, explain};
use crate::keys::get::{each_key, failed};
use crate::keys::put;
use crate::terminal::args::{KeysArguments, ReplacesArguments, WriteArguments};
use crate::terminal::encoding::{key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

/// What `kv delete` is to delete.
#[derive(Debug, Clone)]
pub(crate) enum DeleteVerb {
    /// The named keys.
    Keys(DeleteArguments),
    /// The keys with a prefix.
    Prefix(PrefixArguments),
}

/// Arguments of `kv delete --prefix`.
#[derive(Debug, Clone)]
pub(crate) struct PrefixArguments {
    pub(crate) bucket: BucketName,
    pub(crate) prefix: Bytes,
    /// Whether to skip the confirmation.
    pub(crate) yes: bool,
    pub(crate) write: WriteArguments,
}

/// The options that are only for `--prefix`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Many keys")]
struct PrefixOptions {
    /// Delete all keys with this prefix, after showing their number and asking for confirmation
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true, conflicts_with_all = ["context", "if_revision", "operation", "base64_key"])]
    prefix: Option<OsString>,
    /// Do not ask for confirmation; required when there is no terminal
    #[arg(long, requires = "prefix")]
    yes: bool,
}

impl FromArgMatches for DeleteVerb {
    fn from_arg_matches(matches: &ArgMatches) -> Result<DeleteVerb, clap::Error> {
        let PrefixOptions { prefix, yes } = PrefixOptions::from_arg_matches(matches)?;
        let Some(prefix) = prefix else {
            return DeleteArguments::from_arg_matches(matches).map(DeleteVerb::Keys);
        };
        let bucket = matches.get_one::<BucketName>("bucket").expect("it has a default").clone();
        let write = WriteArguments::from_arg_matches(matches)?;
        let prefix = prefix.into_vec().into();
        Ok(DeleteVerb::Prefix(PrefixArguments { bucket, prefix, yes, write }))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = DeleteVerb::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for DeleteVerb {
    fn augment_args(command: Command) -> Command {
        let command = DeleteArguments::augment_args(command).mut_args(|argument| {
            match argument.is_positional() {
                true => argument
                    .required(false)
                    .required_unless_present("prefix")
                    .conflicts_with("prefix"),
                false => argument,
            }
        });
        PrefixOptions::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        DeleteVerb::augment_args(command)
    }
}

pub(crate) const DELETE_EXAMPLES: &str = "\
Examples:
  kv delete greeting                                       exit 1 when there is nothing to delete
  kv delete host port                                      exit 1 if one is missing; the other is still deleted
  kv delete --prefix cart/                                 counts the keys, and asks for confirmation
  kv delete cart --context \"$(kv get cart --json | jq -r .context)\"
";

/// Arguments of `kv delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArguments {
    #[command(flatten)]
    pub(crate) keys: KeysArguments,
    #[command(flatten)]
    replaces: ReplacesArguments,
    #[command(flatten)]
    pub(crate) write: WriteArguments,
}

impl DeleteArguments {
    /// The context of the versions to delete. Without one, the latest versions are deleted.
    ///
    /// # Errors
    /// `--context` or `--if-revision` was given with several keys.
    pub(crate) fn context(&self) -> Outcome<Option<&Context>> {
        match &self.replaces.context {
            Some(_) if self.keys.keys.len() > 1 => Err(Failure::usage(
                "--context works with only one key, because each key has its own context",
            )),
            None if self.keys.keys.len() > 1 && self.replaces.if_revision.is_some() => {
                Err(Failure::usage(
                    "--if-revision works with only one key, because each key has its own revisions",
                ))
            }
            context => Ok(context.as_ref()),
        }
    }
}

/// Deletes the keys. Each succeeds or fails by itself.
pub(crate) async fn run(options: &DeleteArguments, output: Output) -> Outcome<ExitCode> {
    let context = options.context()?;
    let mut session = SessionFile::open(&options.write.session)?;
    let client = connect(&options.write.connection, output).await?;
    let KeysArguments { keys, bucket: name } = &options.keys;
    if options.replaces.if_revision.is_some() {
        check_consensus(&client, name)?;
    }
    let bucket = client.bucket_named(name.clone());
    // Each key's operation id is derived from this one, so a single id is enough to retry the whole command.
    let command = options.write.operation.unwrap_or_else(|| client.new_operation());
    let request = |key: &Key| {
        let operation = match keys.len() {
            1 => command,
            _ if client.topology().is_consensus(name) => {
                of_key(command, name, key).at(command.time_us())
            }
            _ => of_key(command, name, key),
        };
        let request = bucket.delete(key.to_bytes()).with(&options.write).operation(operation);
        let request =
            options.replaces.if_revision.into_iter().fold(request, DeleteRequest::if_revision);
        context.into_iter().cloned().fold(request, DeleteRequest::context)
    };
    let failure = |key, error| {
        let error = OperationError { operation: command, ..error };
        explain::write(&format!("delete {}", key_text(key)), &error, &client.topology())
    };
    if let [key] = &keys[..] {
        let reply = session.send(request(key)).await.map_err(|error| failure(key, error))?;
        session.save()?;
        return put::report(&client, name, &reply, "delete", output);
    }
    each_key(keys, session, output, request, |key, reply| {
        Ok(match reply.map_err(|error| failure(key, error)) {
            Ok(reply) => {
                let mut document = key_json(key);
                merge(&mut document, put::report_json(&client, name, &reply));
                put::remark(&client, &reply, "delete", output);
                (document, None)
            }
            Err(failure) => (failed(key, &failure), Some(failure)),
        })
    })
    .await
}

/// Derives one key's operation id from the command's id, so that a retry of the command uses the same ids.
fn of_key(command: OperationId, bucket: &BucketName, key: &Key) -> OperationId {
    OperationId(command.0 ^ KeyHash::of(bucket.as_bytes(), key.as_bytes()).0)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::DeleteVerb;
    use crate::command::{Arguments, Verb};

    fn parse(words: &[&str]) -> Result<DeleteVerb, clap::Error> {
        let words = ["kv", "delete"].into_iter().chain(words.iter().copied());
        Arguments::try_parse_from(words).map(|parsed| match parsed.verb {
            Verb::Delete(verb) => verb,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn keys_are_named_or_begin_with_a_prefix_and_never_both() {
        assert!(matches!(parse(&["k"]), Ok(DeleteVerb::Keys(_))));
        match parse(&["--prefix", "-a/", "--bucket", "shop", "--yes"]) {
            Ok(DeleteVerb::Prefix(options)) => {
                assert_eq!((&options.prefix[..], options.yes), (&b"-a/"[..], true));
                assert_eq!(options.bucket.as_str(), "shop");
            }
            other => panic!("{other:?}"),
        }
        for wrong in [
            &[][..],
            &["k", "--prefix", "a"],
            &["--yes"],
            &["--prefix", "a", "--context", "00"],
            &["--prefix", "YQ==", "--base64-key"],
        ] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
