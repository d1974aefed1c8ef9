//! Runs the attacks at a fixed rate, alongside the idle connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_protocol::AccessToken;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use crate::hostile::attacks::{Arms, Attack};
use crate::hostile::crowd::Crowd;
use crate::hostile::early::Impostors;
use crate::hostile::kinds::{Tallies, order};
use crate::hostile::replayed::Recording;
use crate::hostile::targets::{PATIENCE, Port, Targets, connect};

/// The maximum number of concurrent attacks. Many are deliberately slow and take seconds.
const UNDER_WAY: usize = 600;

/// The targets and settings of the attacks.
pub(super) struct Flood {
    pub(super) targets: Arc<Targets>,
    pub(super) seed: u64,
    /// Attacks started per second.
    pub(super) rate: u64,
    /// The number of idle connections.
    pub(super) crowd: usize,
    /// Tokens for the single-node cluster.
    pub(super) reads: AccessToken,
    pub(super) revoked: AccessToken,
}

impl Flood {
    /// Attacks until `done` is set. Returns the results, and how many idle connections were opened and how many stayed open.
    ///
    /// # Panics
    /// If a node executes a request that it should have refused.
    pub(super) async fn attack(
        self,
        recording: Recording,
        done: Arc<AtomicBool>,
    ) -> (Tallies, (usize, usize)) {
        let Flood { targets, seed, rate, crowd, reads, revoked } = self;
        let impostors = Impostors::set_up(targets.clone()).await;
        let arms = Arms { targets: targets.clone(), impostors, recording, reads, revoked };
        let attacks = attacks(Arc::new(arms), seed, rate, done);
        let (tallies, crowd) = tokio::join!(attacks, Crowd::gather(&targets, crowd));
        (tallies, crowd.disperse())
    }
}

async fn attacks(arms: Arc<Arms>, seed: u64, rate: u64, done: Arc<AtomicBool>) -> Tallies {
    let mut draws = StdRng::seed_from_u64(seed);
    let order = order(&mut draws);
    let mut pace = interval(Duration::from_secs(1) / u32::try_from(rate).expect("a rate"));
    let (mut running, mut tallies) = (JoinSet::new(), Tallies::default());
    for kind in order.into_iter().cycle() {
        pace.tick().await;
        if done.load(Ordering::Relaxed) {
            break;
        }
        let draws = StdRng::seed_from_u64(draws.random());
        let mut attack = Attack { arms: arms.clone(), draws, refusals: 0 };
        running.spawn(async move {
            let ended = attack.carry_out(kind).await;
            (kind, attack.refusals, ended.is_err())
        });
        while let Some(ended) = match running.len() >= UNDER_WAY {
            true => running.join_next().await,
            false => running.try_join_next(),
        } {
            count(&mut tallies, ended);
        }
    }
    while let Some(ended) = running.join_next().await {
        count(&mut tallies, ended);
    }
    tallies
}

fn count(tallies: &mut Tallies, ended: Result<(usize, u64, bool), tokio::task::JoinError>) {
    let (kind, refusals, is_cut_off) = ended.expect("an attacker found something that must not be");
    tallies.count(kind, refusals, is_cut_off);
}

/// Polls the three nodes until stopped, and returns their highest total of client connections.
pub(super) async fn clients_of(targets: &Targets, done: Arc<AtomicBool>) -> usize {
    let (mut most, mut pace) = (0, interval(Duration::from_millis(500)));
    while !done.load(Ordering::Relaxed) {
        pace.tick().await;
        let mut clients = 0;
        for node in 0..targets.count(Port::Plain) {
            clients += clients_of_one(targets, node).await.unwrap_or(0);
        }
        most = most.max(clients);
    }
    most
}

async fn clients_of_one(targets: &Targets, node: usize) -> Option<usize> {
    let mut address = targets.address(Port::Plain, node);
    // The admin port follows the client port.
    address.set_port(address.port() + 1);
    let mut stream = connect(std::net::Ipv4Addr::LOCALHOST, address).await.ok()?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").await.ok()?;
    let mut text = String::new();
    timeout(PATIENCE, stream.read_to_string(&mut text)).await.ok()?.ok()?;
    let clients = text.lines().find_map(|line| line.strip_prefix("kvorum_clients "));
    clients?.parse().ok()
}
