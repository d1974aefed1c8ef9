//! The cluster under test: an existing one, or a temporary one that is started for the benchmark.

use std::collections::BTreeMap;

use kvorum_client::{Client, Config, Transport};

use crate::connect::connect_with;
use crate::lab::bench::arguments::{Carrier, Place};
use crate::lab::bench::plain_copy::PlainCopy;
use crate::lab::local::process::{Access, await_free};
use crate::lab::local::ready::wait_until_ready;
use crate::lab::local::{LocalCluster, Plan, Sizing};
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::signals::Signals;

/// A running cluster.
pub(crate) struct Site<'a> {
    /// `None` for an existing cluster.
    own: Option<&'a LocalCluster>,
    place: Place<'a>,
    output: Output,
}

/// Runs `work` on the selected cluster. A temporary cluster is stopped afterwards, even after an error.
pub(crate) async fn at_site<T>(
    place: Place<'_>,
    output: Output,
    work: impl AsyncFnOnce(Site<'_>) -> Outcome<T>,
) -> Outcome<T> {
    let Some(nodes) = place.cluster.nodes else {
        return work(Site { own: None, place, output }).await;
    };
    with_clusters(&[place], nodes, async |own| work(Site::of(&own[0], place, output)).await).await
}

/// Starts a cluster of `nodes` nodes for each place, runs `work` on them, and stops them, even after an error.
pub(crate) async fn with_clusters<T>(
    places: &[Place<'_>],
    nodes: u16,
    work: impl AsyncFnOnce(&mut [LocalCluster]) -> Outcome<T>,
) -> Outcome<T> {
    let mut signals = Signals::watch()?;
    let mut clusters = Vec::new();
    let mut outcome = tokio::select! {
        () = signals.first() => Err(Failure::unavailable("interrupted")),
        outcome = async {
            // Start each cluster before the next one looks for free ports.
            for (position, place) in places.iter().enumerate() {
                clusters.push(LocalCluster::open(&plan(*place, nodes))?);
                clusters[position].program.clone_from(&place.cluster.program);
                start(&mut clusters[position]).await?;
            }
            work(&mut clusters).await
        } => outcome,
    };
    for cluster in clusters {
        let stopped = cluster.stop(signals.first()).await;
        outcome = outcome.and_then(|done| stopped.map(|_| done));
    }
    outcome
}

fn plan(place: Place<'_>, nodes: u16) -> Plan {
    let usual = Sizing::own_machines();
    Plan {
        nodes: Some(nodes),
        directory: place.cluster.dir.clone(),
        port_base: Some(place.cluster.port_base),
        log_level: "warn".to_owned(),
        access: match place.cluster.transport {
            Carrier::Plain => Access::Plaintext,
            Carrier::Quic | Carrier::Tls => Access::Certificates,
        },
        sizing: Sizing {
            partitions: place.cluster.partitions.unwrap_or(usual.partitions),
            ..usual
        },
    }
}

async fn start(cluster: &mut LocalCluster) -> Outcome<()> {
    let nodes: Vec<usize> = (0..cluster.nodes().len()).collect();
    await_free(cluster.nodes().iter()).await?;
    for node in &nodes {
        cluster.start(*node)?;
    }
    wait_until_ready(cluster, &nodes).await
}

impl<'a> Site<'a> {
    /// A cluster that was started for the run.
    pub(crate) fn of(cluster: &'a LocalCluster, place: Place<'a>, output: Output) -> Site<'a> {
        Site { own: Some(cluster), place, output }
    }

    /// Connects to these nodes of the temporary cluster.
    pub(crate) async fn connect_to(&self, nodes: &[usize]) -> Outcome<Client> {
        match self.own {
            Some(cluster) => self.connect_to_own(cluster, nodes, &|config| config).await,
            None => Err(Failure::usage("the nodes were not started for this run")),
        }
    }

    /// The transport to the nodes, for reports.
    pub(crate) fn transport(&self) -> &'static str {
        match (self.own, self.place.cluster.transport) {
            (None, _) => "as configured",
            (Some(_), Carrier::Quic) => "QUIC with mutual TLS",
            (Some(_), Carrier::Tls) => "TCP with mutual TLS",
            (Some(_), Carrier::Plain) => "TCP without TLS",
        }
    }

    /// The process ids of a temporary cluster's nodes, by node name.
    pub(crate) fn pids(&self) -> BTreeMap<String, u32> {
        let Some(own) = self.own else { return BTreeMap::new() };
        let nodes = own.nodes().iter().enumerate();
        nodes.filter_map(|(position, node)| Some((node.name.clone(), own.pid(position)?))).collect()
    }

    /// Starts the plain-copy baseline on the nodes' disk, if they were started for the run and use certificates.
    pub(crate) async fn plain_copy(&self) -> Outcome<Option<PlainCopy>> {
        let (Some(own), Some(transport)) = (self.own, self.secured_by()) else {
            return Ok(None);
        };
        let node = &own.nodes()[0];
        let id = node.id.parse().map_err(|_| Failure::usage("a node has no id"))?;
        let certificates = own.directory().join(&node.name).join("certificates");
        let files = own.directory().join("plain-copy");
        PlainCopy::start(transport, id, &certificates, files).await.map(Some)
    }

    /// Opens `connections` clients, whose configuration `adjust` may change.
    pub(crate) async fn connect(
        &self,
        connections: usize,
        adjust: impl Fn(Config) -> Config,
    ) -> Outcome<Vec<Client>> {
        let mut clients = Vec::new();
        for _ in 0..connections {
            clients.push(match self.own {
                Some(cluster) => {
                    let all: Vec<usize> = (0..cluster.nodes().len()).collect();
                    self.connect_to_own(cluster, &all, &adjust).await?
                }
                None => connect_with(self.place.connection, self.output, &adjust).await?,
            });
        }
        Ok(clients)
    }

    /// The encrypted transport to a temporary cluster, or `None` for plaintext.
    fn secured_by(&self) -> Option<Transport> {
        match self.place.cluster.transport {
            Carrier::Quic => Some(Transport::Quic),
            Carrier::Tls => Some(Transport::Tls),
            Carrier::Plain => None,
        }
    }

    async fn connect_to_own(
        &self,
        cluster: &LocalCluster,
        nodes: &[usize],
        adjust: &impl Fn(Config) -> Config,
    ) -> Outcome<Client> {
        let config = cluster.client_config(nodes, self.secured_by())?;
        let config = adjust(config.deadline(self.place.connection.timeout));
        Client::connect(config).await.map_err(|error| Failure::unavailable(error.to_string()))
    }
}
