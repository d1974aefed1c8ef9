//! `kv cert revoke`: adds a certificate to the authority's revocation list, gives the list to the cluster, and reports which nodes enforce
//! it.
//!
//! The list is written to disk first, so the command also works with an offline authority. The command then merges in the nodes' own
//! revocation lists, because this copy of the authority's directory may be out of date.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Client, ErrorKind, OperationError};
use kvorum_node::identity::{ClusterAuthority, PeerName, REVOKED_FILE};
use kvorum_node::provision;
use kvorum_protocol::RequestError;
use kvorum_protocol::message::ArgumentKind;
use kvorum_ring::NodeId;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{
    authority, first_certificate, first_client_config, identity, owner, predecessor, refused,
};
use crate::connect::find::Environment;
use crate::connect::{self, connect_with};
use crate::state::health;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::read_text;
use crate::terminal::output::{Output, units};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv cert revoke cluster/alice --ca cluster/authority
  kv cert revoke alice.pem --ca cluster/authority --require-all --json

Nodes refuse the certificate and close its connections. A node that is down gets the list from the others when it is back.
The command may be repeated, to see which nodes enforce the revocation by then.
";

/// The interval for polling a node that has stored the list but does not enforce it yet.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Arguments of `kv cert revoke`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RevokeArguments {
    /// The directory of the node or client, or its certificate in PEM
    #[arg(value_name = "DIR")]
    whose: PathBuf,
    /// The directory of the certificate authority, with its key
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Exit with 10 unless every node enforces the revocation
    #[arg(long)]
    require_all: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// The certificate to revoke, and its authority.
struct Revocation<'a> {
    options: &'a RevokeArguments,
    ca: PathBuf,
    authority: ClusterAuthority,
    certificates: &'a [CertificateDer<'static>],
}

/// The result by node name: `None` if the node enforces the revocation, otherwise the reason why that is unconfirmed.
type Report = BTreeMap<String, Option<String>>;

pub(super) async fn run(options: &RevokeArguments, output: Output) -> Outcome<ExitCode> {
    let RevokeArguments { whose, ca, .. } = options;
    let path = match whose.is_dir() {
        true => owner(whose).map(|owner| owner.certificates.join(owner.certificate))?,
        false => whose.to_owned(),
    };
    let certificates = certificates(&path)?;
    let under =
        |(ca, authority)| Revocation { options, ca, authority, certificates: &certificates };
    let revocation = under((ca.clone(), authority(ca, SystemTime::now())?));
    let former = predecessor(ca, SystemTime::now()).map(under);
    let both = || former.iter().chain([&revocation]);
    if !certificates.iter().all(|one| both().any(|it| it.authority.has_issued(one))) {
        let message = format!("{} is not the authority of {}", ca.display(), path.display());
        return Err(Failure::usage(message));
    }
    both().try_for_each(|it| it.write_list(&[]).map(drop))?;
    let report = match revocation.connect(output).await {
        Ok(client) => {
            if let Some(former) = &former {
                former.distribute(&client).await?;
            }
            // Report only on the new authority's list, because the old list no longer applies after the CA rotation.
            Ok(revocation.distribute(&client).await?)
        }
        Err(failure) => Err(failure),
    };
    let is_enforced = report.as_ref().is_ok_and(|nodes| nodes.values().all(Option::is_none));
    let list = ca.join(REVOKED_FILE);
    if output.is_json() {
        let nodes = report.iter().flatten();
        let nodes = nodes.map(
            |(name, error)| json!({ "name": name, "enforces": error.is_none(), "error": error }),
        );
        output.json(&json!({
            "revoked": path.display().to_string(),
            "list": list.display().to_string(),
            "enforced": is_enforced,
            "nodes": nodes.collect::<Vec<_>>(),
            "error": report.as_ref().err().map(Failure::message),
        }))?;
    } else {
        print((&path, &list), &report, output)?;
    }
    Ok(if options.require_all && !is_enforced { ExitCode::Degraded } else { ExitCode::Success })
}

/// The certificates in a file, except those of authorities. A machine's invitation has one for each node.
fn certificates(path: &Path) -> Outcome<Vec<CertificateDer<'static>>> {
    let name_of = |one: &CertificateDer<'static>| PeerName::of(std::slice::from_ref(one));
    let pem = read_text(path)?;
    name_of(&first_certificate(&pem, path)?)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    Ok(CertificateDer::pem_slice_iter(pem.as_bytes())
        .flatten()
        .filter(|it| name_of(it).is_ok())
        .collect())
}

fn print((path, list): (&Path, &Path), report: &Outcome<Report>, output: Output) -> Outcome<()> {
    let (path, list) = (path.display(), list.display());
    output.line(&format!("{path} is on the revocation list {list}"))?;
    let nodes = match report {
        Ok(nodes) => nodes,
        Err(failure) => {
            output.line(&format!("NOT ENFORCED: no node was told: {}", failure.message()))?;
            return output.line(&format!(
                "Repeat the command where it reaches the cluster, or copy {list} to certificates/ of every node."
            ));
        }
    };
    let enforcing = nodes.iter().filter(|(_, error)| error.is_none()).map(|(name, _)| &name[..]);
    let enforcing: Vec<&str> = enforcing.collect();
    let all = units::plural(nodes.len() as u64, "node");
    let line = format!("enforced by {} of {all}: {}", enforcing.len(), enforcing.join(", "));
    output.line(line.trim_end_matches(": "))?;
    for (name, error) in nodes {
        if let Some(error) = error {
            output.line(&format!("NOT CONFIRMED by {name}: {error}"))?;
        }
    }
    if enforcing.len() < nodes.len() {
        output.line("Repeat the command until every node enforces it.")?;
    }
    Ok(())
}

impl Revocation<'_> {
    /// Adds the certificates and the entries of the `known` lists to the authority's revocation list on disk.
    fn write_list(&self, known: &[Bytes]) -> Outcome<Bytes> {
        let (ca, now) = (&self.ca, SystemTime::now());
        let add = |_, certificate| provision::revoke(ca, &self.authority, certificate, known, now);
        self.certificates.iter().try_fold(Bytes::new(), add).map_err(|error| refused(&error))
    }

    /// Connects with a fresh certificate, because the operator's own may be the one to revoke.
    async fn connect(&self, output: Output) -> Outcome<Client> {
        let mut options = self.options.connection.clone();
        let is_named = options.config.is_some() || !options.endpoints.is_empty();
        if !is_named && !Environment::read().names_a_cluster() {
            let config = Some(first_client_config(&self.options.ca)).filter(|it| it.is_file());
            let unnamed = || Failure::usage("no cluster is named; give --config or --endpoint");
            options.config = Some(config.ok_or_else(unnamed)?);
        }
        let fresh = identity(&self.authority, SystemTime::now())?;
        match connect_with(&options, output, |config| config.identity(fresh.clone())).await {
            // During a CA rotation, the nodes' certificates may come from the other authority.
            Err(failure) if failure.code() == ExitCode::Refused => {
                connect::connect(&options, output).await.map_err(|_| failure)
            }
            connected => connected,
        }
    }

    /// Sends the list to every reachable member, and polls each until it enforces the list or the timeout expires.
    async fn distribute(&self, client: &Client) -> Outcome<Report> {
        let topology = client.topology();
        let lost = health::lost(client, &topology).await;
        let members = topology.nodes.iter().map(|node| node.id).filter(|id| !lost.contains(id));
        let (mut report, mut waiting, mut known) = (Report::new(), Vec::new(), Vec::new());
        for (node, answer) in send_list(client, members.collect(), &Bytes::new()).await {
            report.insert(topology.name_of(node), answer.as_ref().err().map(reason));
            if let Ok(lists) = answer {
                known.extend(lists);
                waiting.push(node);
            }
        }
        let list = self.write_list(&known)?;
        let begun = Instant::now();
        while !waiting.is_empty() {
            let is_late = begun.elapsed() > self.options.connection.timeout;
            for (node, answer) in send_list(client, std::mem::take(&mut waiting), &list).await {
                let error = match answer {
                    Ok(lists) if self.is_listed_in(&lists) => None,
                    Ok(_) => {
                        waiting.extend((!is_late).then_some(node));
                        Some("it has stored the list, and does not enforce it yet".to_owned())
                    }
                    Err(error) => Some(reason(&error)),
                };
                report.insert(topology.name_of(node), error);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(report)
    }

    fn is_listed_in(&self, lists: &[Bytes]) -> bool {
        let mut lists = lists.iter().filter_map(|der| self.authority.own_list(der));
        lists.any(|list| self.certificates.iter().all(|it| list.names(it)))
    }
}

/// Sends a list to these nodes concurrently. Each replies with the lists that it enforces.
async fn send_list(
    client: &Client,
    nodes: Vec<NodeId>,
    list: &Bytes,
) -> Vec<(NodeId, Result<Vec<Bytes>, OperationError>)> {
    let mut asking = JoinSet::new();
    for node in nodes {
        let (client, list) = (client.clone(), list.clone());
        asking.spawn(async move {
            (node, client.revoke_certificates_at(node, list).await.map(|answer| answer.lists))
        });
    }
    asking.join_all().await
}

fn reason(error: &OperationError) -> String {
    let unknown = RequestError::InvalidArgument { argument: ArgumentKind::UnknownRequest };
    match &error.kind {
        ErrorKind::Answered { error, .. } if *error == unknown => {
            format!(
                "it runs an earlier release. Upgrade it, or copy {REVOKED_FILE} to its certificates/"
            )
        }
        _ => connect::explain::why_silent(error),
    }
}
