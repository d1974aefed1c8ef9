//! Encrypted disks: the option that gives new nodes the setting, and `kv cluster require-encryption`.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use kvorum_protocol::message::{ChangeRefusal, ChangeStep, DiskEncryption, RequestError};
use serde_json::json;

use crate::connect::{connect, explain};
use crate::state::health::Health;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::question;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv cluster require-encryption --yes

Every node needs the setting encryption first. Afterwards S3 gateways accept and report AES256.
See docs/operate/encryption.md.
";

const KINDS: [DiskEncryption; 2] = [DiskEncryption::DmCrypt, DiskEncryption::External];

/// The option of the commands that create nodes.
#[derive(Debug, Clone, Args)]
pub(crate) struct EncryptionArgument {
    /// What encrypts the disks: dm-crypt is checked at every start, and external is taken on trust
    #[arg(long, value_name = "KIND", value_parser = kind_parser())]
    pub(crate) encryption: Option<DiskEncryption>,
}

fn kind_parser() -> impl TypedValueParser<Value = DiskEncryption> {
    PossibleValuesParser::new(KINDS.map(DiskEncryption::name)).map(|name| {
        KINDS.into_iter().find(|kind| kind.name() == name).expect("one of the possible values")
    })
}

/// Arguments of `kv cluster require-encryption`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RequireArguments {
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(crate) async fn require(options: &RequireArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let was_required = is_required(&Health::ask(&client).await);
    if !was_required {
        let text = "Refuse nodes without encrypted disks from now on? This cannot be undone.";
        if !options.yes && !question::can_ask(output) {
            return Err(Failure::usage(
                "nothing was changed: there is no terminal to confirm on. Add --yes",
            ));
        }
        if !options.yes && !question::ask(text)? {
            return Err(Failure::new(ExitCode::Refused, "nothing was changed"));
        }
        let changed = client.change(ChangeStep::RequireEncryption).await;
        changed.map_err(|error| {
            let failure = explain::operation("require encryption", &error, &client.topology());
            match error.refusal() {
                Some(RequestError::ChangeRefused {
                    reason: ChangeRefusal::NotEncrypted { .. },
                }) => failure.with_code(ExitCode::Refused),
                _ => failure,
            }
        })?;
    }
    if output.is_json() {
        output.json(&json!({ "requires_encryption": true, "changed": !was_required }))?;
    } else if was_required {
        output.line("nothing to change: the cluster already requires encrypted disks")?;
    } else {
        output.line("the cluster now requires encrypted disks")?;
    }
    Ok(ExitCode::Success)
}

pub(crate) fn is_required(health: &Health) -> bool {
    let mut statuses = health.nodes.iter().filter_map(|node| node.status.as_ref().ok());
    statuses.any(|status| status.catalog.as_ref().is_some_and(|it| it.requires_encryption))
}

/// The line of `kv status`; `None` if no node has the setting.
pub(crate) fn status_line(health: &Health) -> Option<String> {
    let names_with = |kind: Option<DiskEncryption>| {
        let nodes = health.nodes.iter().filter(|node| {
            // The setting of a node that has not answered is unknown.
            let Ok(status) = &node.status else { return false };
            let declared = status.catalog.as_ref().and_then(|catalog| catalog.encryption);
            declared == kind
        });
        Vec::from_iter(nodes.map(|node| node.name.as_str())).join(", ")
    };
    let groups = [
        ("dm-crypt", names_with(Some(DiskEncryption::DmCrypt))),
        ("external and unverified", names_with(Some(DiskEncryption::External))),
        ("none", names_with(None)),
    ];
    if groups[..2].iter().all(|(_, names)| names.is_empty()) {
        return None;
    }
    let named = groups.iter().filter(|(_, names)| !names.is_empty());
    let kinds = Vec::from_iter(named.map(|(kind, names)| format!("{kind} on {names}"))).join("; ");
    let required = if is_required(health) { "required" } else { "not required" };
    Some(format!("disk encryption: {required}; {kinds}"))
}
