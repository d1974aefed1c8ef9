//! Turns errors of the client library into failures: an exit code, a sentence and advice. Advice is often a command, quoted for a shell.
//!
//! Also queries several nodes concurrently, and reports which did not answer.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::future::Future;
use std::os::unix::ffi::OsStringExt;

use kvorum_client::large::explain_read;
use kvorum_client::{Client, ConnectError, Endpoint, ErrorKind, OperationError, Topology};
use kvorum_protocol::OperationId;
use kvorum_protocol::message::{ArgumentKind, ErrorClass, OwnerCause, OwnerFailure, RequestError};
use kvorum_ring::NodeId;

use crate::connect::request::together;
use crate::state::health;
use crate::terminal::encoding::quoted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome, without_secrets};
use crate::terminal::output::units;

/// The advice when a node rejects the client's credentials.
pub(crate) const CREDENTIALS_ADVICE: &str = "Provide a valid access token (--token-file, KVORUM_TOKEN) or the operator's certificate (--config).";

const UNDELIVERED_ADVICE: &str = "Deliver the hints with kv hints drain, or wait until kv cluster status shows no layout change.";

/// The exit code of a class of errors.
pub(crate) fn code_of(class: ErrorClass) -> ExitCode {
    match class {
        ErrorClass::NotFound => ExitCode::NotFound,
        ErrorClass::Usage => ExitCode::Usage,
        ErrorClass::Unavailable => ExitCode::Unavailable,
        ErrorClass::Conflict => ExitCode::Conflict,
        ErrorClass::Refused => ExitCode::Refused,
        ErrorClass::Unknown => ExitCode::Unknown,
        ErrorClass::Damaged => ExitCode::Damaged,
    }
}

/// The failure of an operation that may change something. `doing` completes "cannot ..".
pub(crate) fn operation(doing: &str, error: &OperationError, topology: &Topology) -> Failure {
    failure(doing, "; nothing was applied", error, topology)
}

/// The failure of a read. `doing` completes "cannot ..".
pub(crate) fn read(doing: &str, error: &OperationError, topology: &Topology) -> Failure {
    failure(doing, "", error, topology)
}

/// The failure to read the bytes of a large value.
pub(crate) fn large_read(error: &OperationError, topology: &Topology) -> Failure {
    let failure = Failure::new(code_of_operation(error), explain_read(error, topology));
    let failure = match failure.code() {
        ExitCode::Damaged => failure.advise("Put the value again, or delete the key.").advise(
            "If the key has siblings or versions, follow the advice of kv repair ls instead.",
        ),
        _ => failure,
    };
    with_details(failure, error)
}

fn code_of_operation(error: &OperationError) -> ExitCode {
    match &error.kind {
        ErrorKind::Answered { error: RequestError::SessionUnmet { .. }, .. } => {
            ExitCode::SessionUnmet
        }
        // The credentials were revoked after the command had connected.
        ErrorKind::NoNode(_) if error.is_permanent() && error.is_not_applied() => ExitCode::Refused,
        _ => code_of(error.class()),
    }
}

/// The warning for the [silent owners](kvorum_client::changes::SilentOwners) of a watched or mirrored bucket.
pub(crate) fn silent_owners(nodes: &[NodeId], topology: &Topology) -> String {
    let mut names = Vec::from_iter(nodes.iter().map(|node| topology.name_of(*node)));
    names.sort();
    format!(
        "no answer from {}, so the changes of some keys are delayed. This machine must reach every node.",
        names.join(", ")
    )
}

/// `unchanged` is appended to the message if the cluster was unavailable.
fn failure(doing: &str, unchanged: &str, error: &OperationError, topology: &Topology) -> Failure {
    let code = code_of_operation(error);
    let message = match code {
        ExitCode::Unknown if error.retried => {
            format!("{doing}: {error}; an earlier attempt may have been applied")
        }
        ExitCode::Unknown => format!("{doing}: {error}"),
        ExitCode::Unavailable => format!("cannot {doing}: {error}{unchanged}"),
        // The client library's message is written for programmers.
        _ if is_large(error) => format!("cannot {doing}: it holds a value above 1 MiB"),
        _ => format!("cannot {doing}: {error}"),
    };
    let causes = causes(error, topology).into_iter();
    with_details(Failure::new(code, message).advise_all(causes), error)
}

/// A line for each node that has failed, or the advice if the cluster is too small.
pub(crate) fn causes(error: &OperationError, topology: &Topology) -> Vec<String> {
    let mut causes: Vec<String> = owner_failures(error)
        .iter()
        .map(|cause| format!("{}: {}", topology.name_of(cause.node), cause.cause))
        .collect();
    // A node that stores several fragments is listed once per fragment, so remove the duplicates.
    causes.sort();
    causes.dedup();
    causes.extend(name_of_reporter(error, topology));
    causes.extend(too_few_members(error, topology));
    if owner_failures(error).iter().any(|failure| failure.cause == OwnerCause::Undelivered) {
        causes.push(UNDELIVERED_ADVICE.to_owned());
    }
    causes
}

/// Names the node that reports several others as unreachable. It may be the one at fault.
fn name_of_reporter(error: &OperationError, topology: &Topology) -> Option<String> {
    let ErrorKind::Answered { node, .. } = &error.kind else { return None };
    let mut unreachable = BTreeSet::new();
    for failure in owner_failures(error) {
        if matches!(failure.cause, OwnerCause::Unreachable | OwnerCause::TimedOut) {
            unreachable.insert(failure.node);
        }
    }
    (unreachable.len() > 1).then(|| {
        format!("That is the view of {}, which may itself be cut off.", topology.name_of(*node))
    })
}

/// The advice when a quorum is larger than the cluster. No node is at fault then, and waiting does not help.
fn too_few_members(error: &OperationError, topology: &Topology) -> Option<String> {
    let ErrorKind::Answered { error: RequestError::Unavailable { needed, causes, .. }, .. } =
        &error.kind
    else {
        return None;
    };
    let members = topology.layout.members().len();
    (causes.is_empty() && usize::from(*needed) > members).then(|| {
        let nodes = units::plural(members as u64, "node");
        format!("The quorum is {needed}, but the cluster has {nodes}. Add nodes, or lower -r or -w, here or with kv bucket set.")
    })
}

/// A line for each of the first endpoints that could not be used.
pub(crate) fn unreached(causes: &[(Endpoint, ConnectError)]) -> impl Iterator<Item = String> {
    causes.iter().take(5).map(|(endpoint, cause)| format!("{endpoint}: {cause}"))
}

/// Adds the fields of `--json`, the endpoints that could not be reached, and advice.
fn with_details(failure: Failure, error: &OperationError) -> Failure {
    let mut failure =
        failure.detail("operation", error.operation.to_string()).detail("attempts", error.attempts);
    if let ErrorKind::NoNode(causes) = &error.kind {
        failure = failure.advise_all(unreached(causes));
    }
    match advice(error) {
        Some(advice) => failure.advise(advice),
        None => failure,
    }
}

/// The failure of a write, with the command that repeats it under the same operation id when its outcome is in doubt.
pub(crate) fn write(doing: &str, error: &OperationError, topology: &Topology) -> Failure {
    let failure = operation(doing, error, topology);
    if let Some(revision) = error.failed_at_revision() {
        return failure.detail("revision", revision);
    }
    if failure.code() != ExitCode::Unknown {
        return failure;
    }
    if is_refused_for_its_time(error) {
        return failure.advise(
            "Another retry with this id would be refused too. Read the key to see whether the write took effect.",
        );
    }
    let command = retry_command(std::env::args_os().skip(1), error.operation);
    let operation = error.operation;
    let failure = failure.advise(format!(
        "operation {operation}: retry with this id, so that the write takes effect only once:"
    ));
    // Do not print a command that contains secrets: once redacted, it would write a different value.
    match without_secrets(command.clone()) == command {
        true => failure.detail("retry", command.as_str()).advise(format!("  {command}")),
        false => failure.advise(format!("  the same command with --operation {operation} --retry")),
    }
}

/// Whether a `consensus` bucket has refused the time in the operation's id.
fn is_refused_for_its_time(error: &OperationError) -> bool {
    let ErrorKind::Answered { error, .. } = &error.kind else { return false };
    matches!(
        error.of_attempt(),
        RequestError::StaleOperation { .. }
            | RequestError::InvalidArgument { argument: ArgumentKind::OperationTime }
    )
}

/// The failure of a page of `kv ls`.
pub(crate) fn listing(error: &OperationError, topology: &Topology) -> Failure {
    let failure = read("list keys", error, topology);
    match &error.kind {
        ErrorKind::Answered { error: RequestError::Uncovered { .. }, .. } => {
            failure.advise("kv ls --partial lists the reachable keys.")
        }
        _ => failure,
    }
}

/// The failure of a request that has no quorum only because copies of its key are corrupt. For a command on many keys, that is damage and
/// no outage: the cluster can serve the others.
pub(crate) fn corruption(doing: &str, error: &OperationError) -> Option<Failure> {
    let failures = owner_failures(error);
    if failures.is_empty() || failures.iter().any(|failure| failure.cause != OwnerCause::Damaged) {
        return None;
    }
    let message = format!("cannot {doing}: too many of its copies are corrupt");
    Some(Failure::new(ExitCode::Damaged, message))
}

/// Like [`read`], for one of the many keys of a copy.
pub(crate) fn read_for_copy(doing: &str, error: &OperationError, topology: &Topology) -> Failure {
    corruption(doing, error).unwrap_or_else(|| read(doing, error, topology))
}

/// Whether a read failed because the value is large and the command does not support that.
fn is_large(error: &OperationError) -> bool {
    matches!(&error.kind, ErrorKind::Answered { error: RequestError::LargeValue, .. })
}

fn owner_failures(error: &OperationError) -> &[OwnerFailure] {
    match &error.kind {
        ErrorKind::Answered {
            error:
                RequestError::Unavailable { causes, .. }
                | RequestError::AppliedBelowW { causes, .. }
                | RequestError::SessionUnmet { causes, .. },
            ..
        } => causes,
        _ => &[],
    }
}

fn advice(error: &OperationError) -> Option<&'static str> {
    let error = match &error.kind {
        ErrorKind::Answered { error, .. } => error,
        ErrorKind::UnexpectedAnswer { .. } => {
            return Some(
                "The bucket may have another merge rule. Check with kv bucket show BUCKET.",
            );
        }
        _ => return None,
    };
    match error.of_attempt() {
        RequestError::InvalidArgument { argument } => argument_advice(*argument),
        RequestError::ClockSkew { .. } => {
            Some("Correct that node's clock, or send the request to another owner.")
        }
        RequestError::SessionUnmet { .. } => Some(
            "Try again when those nodes are back, or start a new session: --session with another file.",
        ),
        RequestError::BadContext { .. } | RequestError::TooManySiblings => {
            Some("Read the key again (kv get KEY --all --json) and put with that context.")
        }
        RequestError::NoSuchBucket => {
            Some("kv bucket ls shows the buckets; kv bucket create NAME creates one.")
        }
        RequestError::BucketNotEmpty => {
            Some("Add --force to delete its keys and all their versions too.")
        }
        RequestError::BucketBeingRemoved { .. } => Some(
            "Create it with that rule and n, or first free the name with kv cluster upgrade finish.",
        ),
        RequestError::TooManyVersions | RequestError::NoSuchVersion => {
            Some("kv versions ls KEY lists the versions.")
        }
        RequestError::Locked => Some(
            "kv versions ls --bucket BUCKET shows each version's retention and legal hold. Governance mode yields to --bypass-governance.",
        ),
        RequestError::QuotaExceeded { .. } => Some(
            "Delete values or old versions, or have the operator raise it with kv bucket quota.",
        ),
        RequestError::BucketExists => Some("kv bucket set changes its settings."),
        RequestError::Uncovered { .. } => Some(
            "kv status shows which nodes are down, full or being rebuilt, or have corrupt records.",
        ),
        RequestError::Unavailable { causes, .. } => Some(unavailable_advice(causes)),
        RequestError::Unauthenticated { .. } => Some(CREDENTIALS_ADVICE),
        RequestError::Forbidden { .. } => Some(
            "An operator can list each token's rights and key prefixes with kv auth ls. Other rights need a new token.",
        ),
        RequestError::NoSuchToken => Some("kv auth ls shows the tokens."),
        RequestError::LargeValue => Some("kv get KEY --file FILE reads it."),
        RequestError::Replaced => Some("The output so far is incomplete. Read the value again."),
        RequestError::NoSuchUpload => Some("kv uploads ls shows the open uploads."),
        RequestError::PartsMissing { .. } => {
            Some("The nodes lost these parts during the upload. Put the value again.")
        }
        RequestError::DiskFull => Some(
            "kv status names the nodes that lack space or inodes. Delete data, or add disk space.",
        ),
        RequestError::MemoryFull => Some(
            "Keys that exist can still be written. Raise store.index_mib, add nodes, or delete keys; kv status shows the memory.",
        ),
        _ => None,
    }
}

fn argument_advice(argument: ArgumentKind) -> Option<&'static str> {
    match argument {
        ArgumentKind::Rule => Some(
            "Check the merge rule with kv bucket show BUCKET. kv put works with siblings, and with lossy-lww up to 1 MiB. Otherwise use kv counter, set, register or map.",
        ),
        ArgumentKind::UnknownRequest => {
            Some("That node runs an older version without this feature. Upgrade all nodes.")
        }
        ArgumentKind::Copies => Some(
            "Use a bucket with more replicas. kv bucket ls shows each bucket's n, which cannot be changed.",
        ),
        ArgumentKind::NoObjectLock => {
            Some("kv bucket set BUCKET --object-lock enables it. That cannot be undone.")
        }
        _ => None,
    }
}

fn unavailable_advice(causes: &[OwnerFailure]) -> &'static str {
    if causes.iter().any(|it| it.cause == OwnerCause::CatalogLost) {
        return "Such a node needs a majority of the members to check tokens and find buckets. kv status shows which nodes are up.";
    }
    if causes.iter().any(|it| it.cause == OwnerCause::Damaged) {
        return "kv status shows which nodes are up. If the error persists, kv repair ls says what to do about damaged copies.";
    }
    "kv status shows which nodes are up."
}

/// The command line of this process with the operation's id, quoted for a shell.
fn retry_command(arguments: impl Iterator<Item = OsString>, operation: OperationId) -> String {
    let (mut words, mut behind) = (vec!["kv".to_owned()], Vec::new());
    let mut skip = false;
    for argument in arguments.map(OsString::into_vec) {
        let is_id = argument == b"--operation";
        let is_ours = is_id || argument == b"--retry" || argument.starts_with(b"--operation=");
        if !behind.is_empty() || argument == b"--" && !skip {
            // After -- there are no options.
            behind.push(quoted(&argument));
        } else if !skip && !is_ours {
            words.push(quoted(&argument));
        }
        skip = is_id && !skip;
    }
    words.extend(["--operation".to_owned(), operation.to_string(), "--retry".to_owned()]);
    words.extend(behind);
    words.join(" ")
}

/// A node and its answer.
pub(crate) struct NodeReply<T> {
    pub(crate) name: String,
    pub(crate) id: NodeId,
    /// The answer, or why there is none.
    pub(crate) answer: Result<T, OperationError>,
}

/// The nodes to ask, in the order of their names: all that are not lost, or the one with this name or id.
///
/// # Errors
/// No node has this name or id.
pub(crate) async fn wanted(client: &Client, node: Option<&str>) -> Outcome<Vec<(NodeId, String)>> {
    let topology = client.topology();
    let lost = health::lost(client, &topology).await;
    let is_meant = |name: &str, id: NodeId| match node {
        Some(wanted) => wanted == name || wanted == id.to_string(),
        None => !lost.contains(&id),
    };
    let known = topology.nodes.iter().filter(|known| is_meant(&known.name, known.id));
    let mut nodes: Vec<(NodeId, String)> =
        known.map(|known| (known.id, known.name.clone())).collect();
    nodes.sort_by(|one, other| one.1.cmp(&other.1));
    match node {
        Some(wanted) if nodes.is_empty() => {
            Err(Failure::usage(format!("no node of this cluster is called {wanted}")))
        }
        _ => Ok(nodes),
    }
}

/// Queries the nodes concurrently, and returns the replies in the order of `nodes`.
pub(crate) async fn ask_each<T, F>(
    nodes: &[(NodeId, String)],
    ask: impl Fn(NodeId) -> F,
) -> Vec<NodeReply<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T, OperationError>> + Send + 'static,
{
    let asking = nodes.iter().cloned().map(|(id, name)| {
        let answer = ask(id);
        async move { NodeReply { name, id, answer: answer.await } }
    });
    together(asking).await
}

/// The exit code for a query to several nodes. `doing` completes "cannot ..".
///
/// # Errors
/// No node answered: the failure of the first one.
pub(crate) fn code_of_replies<T>(
    told: &[NodeReply<T>],
    doing: &str,
    topology: &Topology,
) -> Outcome<ExitCode> {
    let silent = || told.iter().filter_map(|told| told.answer.as_ref().err());
    match silent().next() {
        None => Ok(ExitCode::Success),
        Some(error) if silent().count() == told.len() => Err(read(doing, error, topology)),
        Some(_) => Ok(ExitCode::SomeSilent),
    }
}

/// Why a node did not answer, in a few words.
pub(crate) fn why_silent(error: &OperationError) -> String {
    match &error.kind {
        ErrorKind::NoNode(causes) => match causes.first() {
            Some((_, cause)) => format!("cannot be reached: {cause}"),
            None => "cannot be reached".to_owned(),
        },
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::process::Command;

    use kvorum_protocol::message::ErrorClass;
    use kvorum_protocol::{Key, OperationId};

    use super::{code_of, retry_command};
    use crate::terminal::encoding::{key_argument, key_arguments, key_text, quoted};

    #[test]
    fn every_class_of_errors_has_its_exit_code() {
        let classes = [
            ErrorClass::NotFound,
            ErrorClass::Usage,
            ErrorClass::Unavailable,
            ErrorClass::Conflict,
            ErrorClass::Refused,
            ErrorClass::Unknown,
            ErrorClass::Damaged,
        ];
        assert_eq!(classes.map(|class| code_of(class).number()), [1, 2, 3, 4, 5, 6, 7]);
    }

    #[test]
    fn the_retry_is_the_same_command_with_the_same_operation() {
        let id = OperationId(0xab);
        let line = |words: &[&str]| retry_command(words.iter().map(OsString::from), id);
        let ending = "--operation 000000000000000000000000000000ab --retry";
        assert_eq!(line(&["put", "a key", "it's"]), format!(r"kv put 'a key' 'it'\''s' {ending}"));
        assert_eq!(
            line(&["put", "k", "v", "--retry", "--operation", "cd"]),
            format!("kv put k v {ending}")
        );
        assert_eq!(line(&["put", "k", "--operation=cd", "v"]), format!("kv put k v {ending}"));
    }

    #[test]
    fn an_option_of_a_retry_stands_where_options_are_read() {
        let words = ["put", "--", "-key", "--retry"].iter().map(OsString::from);
        let ending = "--operation 000000000000000000000000000000ab --retry -- -key --retry";
        assert_eq!(retry_command(words, OperationId(0xab)), format!("kv put {ending}"));
    }

    #[test]
    fn words_are_quoted_only_where_a_shell_needs_it() {
        assert_eq!(
            [quoted("a/b.c"), quoted(""), quoted("a b"), quoted("$x")],
            ["a/b.c", "''", "'a b'", "'$x'"]
        );
        assert_eq!([quoted("=ls"), quoted("a=b")], ["'=ls'", "a=b"], "zsh");
    }

    #[test]
    fn printable_keys_are_shown_as_they_are_and_others_as_a_shell_reads_them() {
        let text = |bytes: &'static [u8]| key_text(&Key::new(bytes).expect("a key"));
        for same in ["käse", "a b", "it's", r"a\nb", "!x"] {
            assert_eq!(text(same.as_bytes()), same);
        }
        assert_eq!(text("👩\u{200d}💻".as_bytes()), "👩\u{200d}💻");
        assert_eq!(text(b"a\nb"), r"$'a\nb'");
        assert_eq!(text("\u{feff}a\u{202e}".as_bytes()), r"$'\xef\xbb\xbfa\xe2\x80\xae'");
        assert_eq!(text(b"\xff1'\\!\x1b\xc2\x85"), r"$'\xff1\'\\\x21\x1b\xc2\x85'");
    }

    /// Covers every non-zero byte, both alone and followed by hex digits that a shell could mistake for part of its escape.
    #[test]
    fn a_shell_reads_back_every_key_that_an_argument_can_hold() {
        let bytes = (1..=255).flat_map(|byte| [byte, b'1', b'a', b' ']);
        let keys: Vec<Key> =
            bytes.clone().map(|byte| Key::new(vec![byte]).expect("a key")).collect();
        let whole = Key::new(bytes.collect::<Vec<u8>>()).expect("a key");
        let printed: Vec<String> = keys.iter().chain([&whole]).map(key_argument).collect();
        let shell = Command::new("bash")
            .args(["-c", &format!("printf '%s\\0' {}", printed.join(" "))])
            .output()
            .expect("bash runs");
        let expected = keys.iter().chain([&whole]).flat_map(|key| [key.as_bytes(), &[0]].concat());
        assert!(shell.stdout == expected.collect::<Vec<u8>>(), "{printed:?}");
    }

    #[test]
    fn a_key_with_a_zero_byte_is_printed_in_base64() {
        let key = |bytes: &'static [u8]| Key::new(bytes).expect("a key");
        let (default, shop) = ("default".parse().expect("a name"), "shop".parse().expect("a name"));
        assert_eq!(key_argument(&key(b"a\0b")), "YQBi --base64-key");
        assert_eq!(key_argument(&key(b"-x")), "-x", "behind --after");
        assert_eq!(key_arguments(&key(b"-x"), &default), "LXg= --base64-key");
        assert_eq!(key_arguments(&key(b"a b"), &shop), "'a b' --bucket shop");
    }
}
