//! Connects to the cluster that [`mod@find`] names, and explains why that has failed.

pub(crate) mod config_file;
pub(crate) mod explain;
pub(crate) mod find;
mod members_file;
pub(crate) mod reports;
pub(crate) mod request;
pub(crate) mod session_file;

use kvorum_client::{Client, Config, ConnectError, Endpoint, OpenError, TopologyError};
use kvorum_protocol::{CertificateFault, RequestError};
use tokio::time::timeout;

use crate::connect::find::{ClusterAccess, Environment, Origin, find};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

/// Finds the cluster and connects to it.
///
/// # Errors
/// The configuration is invalid, a certificate or token is rejected, or no node answers.
pub(crate) async fn connect(options: &ConnectionArguments, output: Output) -> Outcome<Client> {
    connect_with(options, output, |config| config).await
}

/// Like [`connect`], with an adjusted config.
///
/// # Errors
/// As for [`connect`].
pub(crate) async fn connect_with(
    options: &ConnectionArguments,
    output: Output,
    adjust: impl Fn(Config) -> Config,
) -> Outcome<Client> {
    Ok(find_and_connect(options, output, adjust).await?.1)
}

/// Like [`connect_with`], and also returns the endpoints and credentials that were used.
pub(crate) async fn find_and_connect(
    options: &ConnectionArguments,
    output: Output,
    adjust: impl Fn(Config) -> Config,
) -> Outcome<(ClusterAccess, Client)> {
    connect_in(Environment::read(), options, output, adjust).await
}

/// Like [`find_and_connect`], with other environment variables than those of the process.
pub(crate) async fn connect_in(
    environment: Environment,
    options: &ConnectionArguments,
    output: Output,
    adjust: impl Fn(Config) -> Config,
) -> Outcome<(ClusterAccess, Client)> {
    let mut found = find(options, &environment)?;
    let open = |found: &ClusterAccess| {
        timeout(options.timeout, Client::connect(adjust(config(found, options))))
    };
    let mut opened = open(&found).await;
    if let Ok(Err(OpenError::NoNode(causes))) = &opened
        && let Some(secured) = found.secured(causes)
    {
        let again =
            find(&ConnectionArguments { endpoints: secured, ..options.clone() }, &environment)?;
        if again.token.is_some() {
            found = ClusterAccess { origin: found.origin, ..again };
            opened = open(&found).await;
        }
    }
    let client = match opened {
        Ok(Ok(client)) => client,
        Ok(Err(OpenError::NoNode(causes))) => {
            if let Some(refused) = rejected(&causes) {
                return Err(found.blame(refused));
            }
            if let Some((endpoint, cause)) = causes.iter().find(|(_, it)| it.is_unchecked_token()) {
                return Err(found.blame(unchecked_token(endpoint, cause)));
            }
            let causes: Vec<_> =
                causes.into_iter().map(|(endpoint, cause)| (endpoint, cause.to_string())).collect();
            return Err(found.blame(nobody_answers(&found, &causes)));
        }
        Ok(Err(error)) => {
            let failure = Failure::unavailable(error.to_string());
            return Err(match found.token.is_some() && is_unavailable(&error) {
                true => failure.advise("A node that may have forgotten a revocation accepts no token until it reaches a majority. Retry when more members are up."),
                false => failure,
            });
        }
        Err(_) => {
            let late = |endpoint: &Endpoint| (endpoint.clone(), ConnectError::TimedOut.to_string());
            let causes: Vec<_> = found.endpoints.iter().map(late).collect();
            return Err(nobody_answers(&found, &causes));
        }
    };
    let topology = client.topology();
    let is_by_config = matches!(found.origin, Origin::ConfigFile(_));
    if let Some(file) = &found.members {
        file.check_not_forgotten_by(&topology, is_by_config)?;
        let version = topology.layout.name().version;
        // A node without a majority may have been removed long ago, and know none of today's members.
        let may_know_less = is_by_config && file.is_saved() && !topology.reaches_majority();
        if !may_know_less && let Err(error) = file.save(&client.endpoints(), version, is_by_config)
        {
            output.detail(|| format!("cannot save the members beside the config file: {error}"));
        }
    }
    output.detail(|| {
        format!(
            "cluster {} (from {}), topology from {}",
            topology.cluster,
            found.origin,
            topology.name_of(topology.told_by),
        )
    });
    Ok((found, client))
}

/// The failure if a node rejects the client's credentials, or the client rejects the cluster's authority or every node's certificate.
/// Unlike an outage, this is permanent.
fn rejected(causes: &[(Endpoint, ConnectError)]) -> Option<Failure> {
    let refused = |endpoint: &Endpoint, what: &dyn std::fmt::Display| {
        Failure::new(ExitCode::Refused, format!("{endpoint}: {what}"))
    };
    let is_nodes = |cause: &ConnectError| matches!(cause, ConnectError::NodeCertificate { .. });
    let all_nodes = causes.iter().all(|(_, cause)| is_nodes(cause));
    causes.iter().find_map(|(endpoint, cause)| match cause {
        ConnectError::Refused(error @ RequestError::Unauthenticated { .. }) => {
            Some(refused(endpoint, error).advise(explain::CREDENTIALS_ADVICE))
        }
        ConnectError::OwnCertificate { .. }
        | ConnectError::NodeCertificate { fault: CertificateFault::ForeignAuthority, .. } => {
            Some(refused(endpoint, cause))
        }
        ConnectError::NodeCertificate { .. } if all_nodes => Some(refused(endpoint, cause)),
        _ => None,
    })
}

fn config(found: &ClusterAccess, options: &ConnectionArguments) -> Config {
    let mut config = Config::new(found.endpoints.clone()).deadline(options.timeout);
    if let Some(identity) = &found.identity {
        config = config.identity(identity.clone());
    }
    if let Some(token) = &found.token {
        config = config.token(token.clone());
    }
    if let Some(cluster) = &found.cluster {
        config = config.cluster(cluster.as_str());
    }
    config
}

/// The failure when a node answered, but could not decide on the token.
fn unchecked_token(endpoint: &Endpoint, cause: &ConnectError) -> Failure {
    Failure::unavailable(format!("{endpoint} cannot check the access token: {cause}")).advise(
        "The token may be new, expired or wrong. Retry when more members are up. kv status with an operator's certificate shows which are down.",
    )
}

/// Whether a node has accepted the connection, but needs other nodes to answer its first request.
fn is_unavailable(error: &OpenError) -> bool {
    let OpenError::Topology { error: TopologyError::Answered(refusal), .. } = error else {
        return false;
    };
    matches!(refusal, RequestError::Unavailable { .. })
}

/// The failure when no node answered.
fn nobody_answers(found: &ClusterAccess, causes: &[(Endpoint, String)]) -> Failure {
    let mut failure = Failure::unavailable(format!("no node answers (tried {})", found.origin));
    for (endpoint, cause) in causes.iter().take(5) {
        failure = failure.advise(format!("{endpoint}: {cause}"));
    }
    if causes.len() > 5 {
        failure = failure.advise(format!("and {} more", causes.len() - 5));
    }
    let advice = match found.origin {
        Origin::DevPorts => {
            "Start a cluster with `kv dev`, or name a node: --endpoint HOST:PORT or KVORUM_ENDPOINTS."
        }
        _ => {
            "Check that a node runs there (`kv node start DIR`) and that this machine reaches its client port. \
             If these nodes were replaced, name a new one: `kv status --endpoint HOST:PORT`."
        }
    };
    failure.advise(advice)
}

#[cfg(test)]
mod tests {
    use kvorum_client::{ConnectError, Endpoint};
    use kvorum_protocol::CertificateFault;

    use super::{nobody_answers, rejected};
    use crate::connect::find::tests::options;
    use crate::connect::find::{Environment, find};
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn a_certificate_that_is_not_accepted_is_no_outage_unless_other_nodes_may_come_back() {
        let causes = |causes: Vec<ConnectError>| -> Vec<(Endpoint, ConnectError)> {
            causes.into_iter().map(|cause| (Endpoint::loopback(1), cause)).collect()
        };
        let fault = CertificateFault::Expired;
        let own = ConnectError::OwnCertificate { fault };
        let nodes = ConnectError::NodeCertificate { fault, detail: "".into() };
        let down = ConnectError::TimedOut;
        for refused in [vec![down.clone(), own], vec![nodes.clone(), nodes.clone()]] {
            let failure = rejected(&causes(refused)).expect("refused");
            assert_eq!(failure.code(), ExitCode::Refused);
            assert!(failure.message().contains("kv cert renew"), "{failure}");
        }
        assert_eq!(rejected(&causes(vec![nodes, down.clone()])), None);
        let fault = CertificateFault::ForeignAuthority;
        let foreign = ConnectError::NodeCertificate { fault, detail: "".into() };
        assert!(rejected(&causes(vec![down, foreign])).is_some(), "all nodes have that authority");
    }

    #[test]
    fn when_nobody_answers_the_exit_code_is_3_and_it_says_what_to_do() {
        let found = find(&options(&[]), &Environment::default()).expect("dev ports");
        let failure = nobody_answers(
            &found,
            &[(found.endpoints[0].clone(), "connection refused".to_owned())],
        );
        assert_eq!(failure.code(), ExitCode::Unavailable);
        assert!(failure.advice().iter().any(|line| line.contains("kv dev")), "{failure:?}");
    }
}
