//! The join request: an invited node contacts any member on a separate connection, before it opens its store.
//!
//! The reply holds the context keys, the cluster metadata and the epoch. A joining node therefore derives nothing from its settings, and
//! the keys go only to holders of a node certificate. A node that has lost its metadata repeats the request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_gossip::MemberFact;
use kvorum_protocol::codec::{self, Wire};
use kvorum_ring::NodeId;
use quinn::{
    Connection, ConnectionError, ConnectionId, Endpoint, Incoming, RecvStream, SendStream,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::Catalog;
use crate::config::{Config, MemberConfig};
use crate::epoch::Epoch;
use crate::runtime::error::{JoinError, RunError};
use crate::runtime::limits;
use crate::runtime::net::transport;
use crate::runtime::peers::addresses::{first_of, system_lookup};
use crate::runtime::peers::link::{CloseCode, PeerEvent, marked_connection_id};
use crate::runtime::tls::Current;
use crate::runtime::tls::rejections::is_own_revoked;

/// Prefix of a join connection's initial id. Older releases ignore it, and refuse the node as a non-member.
const JOIN_MARK: [u8; 8] = *b"kv join\0";

/// The cluster's name in a node's join request. If the node names its machine, the name has a suffix that no cluster's name can have. A
/// release without machines therefore refuses the node before it has changed anything.
fn requested_cluster(cluster: &str, member: &MemberFact) -> String {
    [cluster, member.zone.machine().map_or("", |_| " with machines")].concat()
}

kvorum_protocol::wire_struct! {
    /// The invited node's request.
    struct JoinRequest {
        /// The cluster that it was invited to.
        cluster: String,
        /// Its member entry.
        member: MemberFact,
    }
}

kvorum_protocol::wire_struct! {
    /// What a node needs to start as a member. Secret.
    pub(crate) struct Welcome {
        /// The content of the context keys file.
        pub(crate) context_keys: String,
        /// The content of the facts file.
        pub(crate) facts: Bytes,
        /// The member's current epoch.
        pub(crate) epoch: Arc<Epoch>,
        /// Its catalog, if that epoch has one.
        pub(crate) catalog: Option<Arc<Catalog>> = None,
    }
}

kvorum_protocol::wire_enum! {
    /// A member's reply to a join request.
    pub(crate) enum Answer {
        /// The node is a member.
        1 = Welcome {
            /// The state that it needs to start.
            welcome: Welcome,
        },
        /// This member cannot decide now. Retry, or ask another.
        2 = NotNow,
        /// Another node has its name.
        3 = NameTaken,
        /// A member has not announced support for epochs, or for machines where they are named.
        4 = OldMember {
            /// The member's name.
            name: String,
        },
        /// The cluster requires encrypted disks, and the node's settings name none.
        5 = NotEncrypted,
    }
}

/// Whether an incoming connection carries a join request.
pub(super) fn is_join_request(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(&JOIN_MARK)
}

fn join_connection_id() -> ConnectionId {
    marked_connection_id(JOIN_MARK)
}

/// The member's side: passes an authenticated node's request to the driver, and sends the reply.
pub(super) async fn answer(
    (peer, connection): (NodeId, &Connection),
    cluster: &str,
    events: &mpsc::Sender<PeerEvent>,
) -> Result<(), CloseCode> {
    let (mut send, mut receive) = connection.accept_bi().await.or(Err(CloseCode::Protocol))?;
    let join_request: JoinRequest =
        read_message(&mut receive, limits::GREETING_BYTES).await.ok_or(CloseCode::Protocol)?;
    if join_request.cluster != requested_cluster(cluster, &join_request.member) {
        return Err(CloseCode::OtherCluster);
    }
    if join_request.member.id != peer {
        return Err(CloseCode::Protocol);
    }
    let (answer, answered) = oneshot::channel();
    let event = PeerEvent::JoinRequest { member: Box::new(join_request.member), answer };
    events.send(event).await.or(Err(CloseCode::Stopping))?;
    let answer = answered.await.or(Err(CloseCode::Stopping))?;
    write_message(&mut send, &answer).await.ok_or(CloseCode::Protocol)?;
    // Closing the connection here would discard the reply in flight.
    connection.closed().await;
    Ok(())
}

async fn write_message(stream: &mut SendStream, message: &impl Wire) -> Option<()> {
    stream.write_chunk(codec::encode(message)).await.ok()?;
    stream.finish().ok()
}

async fn read_message<T: Wire>(stream: &mut RecvStream, most_bytes: usize) -> Option<T> {
    codec::decode(stream.read_to_end(most_bytes).await.ok()?.into()).ok()
}

/// The invited node's side.
struct Joiner {
    endpoint: Endpoint,
    security: Current,
    join_request: JoinRequest,
    /// The last error for each member, by name.
    troubles: RefCell<BTreeMap<String, String>>,
}

/// Asks the members listed in the settings until one accepts or refuses, for up to [`limits::JOIN_WITHIN`].
///
/// # Errors
/// [`RunError::Join`], or [`RunError::Gone`] if this node was removed from the cluster.
pub(crate) async fn ask_to_join(
    config: &Config,
    member: MemberFact,
    (endpoint, security): (&Endpoint, &Current),
) -> Result<Welcome, RunError> {
    let joiner = Rc::new(Joiner {
        endpoint: endpoint.clone(),
        security: security.clone(),
        join_request: JoinRequest {
            cluster: requested_cluster(&config.cluster.name, &member),
            member,
        },
        troubles: RefCell::default(),
    });
    let others = config.cluster.members.iter().filter(|member| member.id != config.node.id);
    let others: Vec<MemberConfig> = others.cloned().collect();
    tracing::info!(members = others.len(), "asking to join the cluster");
    let until = Instant::now() + limits::JOIN_WITHIN;
    while Instant::now() < until {
        let attempts = others.iter().map(|member| joiner.clone().ask(member.clone()));
        if let Some(decided) = first_of(attempts).await {
            return decided;
        }
        sleep(limits::RECONNECT_MAX).await;
    }
    let troubles = joiner.troubles.take().into_values().collect();
    Err(JoinError::Unanswered { troubles }.into())
}

/// A member's acceptance or refusal; `None` if it gave neither.
type Decided = Option<Result<Welcome, RunError>>;

impl Joiner {
    async fn ask(self: Rc<Joiner>, member: MemberConfig) -> Decided {
        self.note(&member, "no answer");
        let found =
            timeout(limits::GREETING_WITHIN, system_lookup()(member.addresses.peers.clone()));
        let Ok(Ok(mut addresses)) = found.await else {
            self.note(&member, "the name does not resolve");
            return None;
        };
        addresses.retain(|address| transport::reaches(&self.endpoint, *address));
        first_of(addresses.into_iter().map(|at| self.clone().ask_at(member.clone(), at))).await
    }

    async fn ask_at(self: Rc<Joiner>, member: MemberConfig, address: SocketAddr) -> Decided {
        let mut tls = self.security.borrow().dial.clone();
        tls.initial_dst_cid_provider(Arc::new(join_connection_id));
        let connecting = self.endpoint.connect_with(tls, address, &member.id.dns_name()).ok()?;
        let connected = timeout(limits::GREETING_WITHIN, connecting).await.ok()?;
        let connection = match connected {
            Ok(connection) => connection,
            Err(error) => return self.closed(&member, &error),
        };
        let exchange = async {
            let (mut send, mut receive) = connection.open_bi().await.ok()?;
            write_message(&mut send, &self.join_request).await?;
            read_message(&mut receive, limits::WELCOME_BYTES).await
        };
        let name = self.join_request.member.name.clone();
        let has_machine = self.join_request.member.zone.machine().is_some();
        let refused = match timeout(limits::JOIN_WITHIN, exchange).await.ok()? {
            Some(Answer::Welcome { welcome }) => return Some(Ok(welcome)),
            Some(Answer::NotNow) => return None,
            Some(Answer::NotEncrypted) => RunError::NotEncrypted,
            Some(Answer::NameTaken) => JoinError::NameTaken { name }.into(),
            Some(Answer::OldMember { name }) => JoinError::OldMember { name }.into(),
            None => match connection.close_reason()? {
                reason if CloseCode::Gone.is_reason_of(&reason) => RunError::Gone { name },
                reason
                    if CloseCode::NotAMember.is_reason_of(&reason)
                        || has_machine && CloseCode::OtherCluster.is_reason_of(&reason) =>
                {
                    JoinError::OldMember { name: member.name }.into()
                }
                reason => return self.closed(&member, &reason),
            },
        };
        Some(Err(refused))
    }

    /// Handles a connection that failed without an answer. A revocation is never undone, so asking again would not help.
    fn closed(&self, member: &MemberConfig, error: &ConnectionError) -> Decided {
        if is_own_revoked(error) {
            return Some(Err(JoinError::Revoked { member: member.name.clone() }.into()));
        }
        self.note(member, error);
        None
    }

    fn note(&self, member: &MemberConfig, trouble: impl std::fmt::Display) {
        let line = format!("{} at {}: {trouble}", member.name, member.addresses.peers);
        self.troubles.borrow_mut().insert(member.name.clone(), line);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvorum_gossip::MemberFact;
    use kvorum_gossip::facts::NodeAddresses;
    use kvorum_protocol::codec::encode;
    use kvorum_ring::{Layout, LayoutInput, NodeId, PartitionCount};

    use super::{Answer, JoinRequest, Welcome};
    use crate::epoch::Epoch;
    use crate::fuzz::{LAYOUT_MEMORY_BYTES, Target, reads_back};
    use crate::runtime::peers::link::{PeerHello, Purpose};

    /// The first message on a peer connection, from a member or from a joining node.
    #[test]
    fn fuzz_first_words_of_peers() {
        let addresses = NodeAddresses::from_base(([10, 0, 0, 1], 7_400).into());
        let (zone, weight) = Default::default();
        let member = MemberFact::new(NodeId(1), "n1".to_owned(), addresses, zone, weight);
        let (partitions, classes) = (PartitionCount::new(1).unwrap(), vec![Default::default()]);
        let members = vec![member.placement()];
        let input = LayoutInput { lineage: 0, version: 1, partitions, classes, members };
        let epoch = Arc::new(Epoch::first(Arc::new(Layout::plan(input, None).unwrap())));
        let catalog = Some(Arc::new(crate::catalog::Catalog::new(7, 1)));
        let welcome =
            Welcome { context_keys: "keys".to_owned(), facts: "facts".into(), epoch, catalog };
        let samples = [
            encode(&PeerHello::new(
                "test",
                (7, kvorum_protocol::message::Features::KNOWN),
                Purpose::Bulk,
            )),
            encode(&JoinRequest { cluster: "test".to_owned(), member }),
            encode(&Answer::Welcome { welcome }),
            encode(&Answer::OldMember { name: "n2".to_owned() }),
        ];
        Target::new(samples).memory(LAYOUT_MEMORY_BYTES).run(|input| {
            let hello = reads_back::<PeerHello>(input).map(drop);
            hello
                .or(reads_back::<JoinRequest>(input).map(drop))
                .or(reads_back::<Answer>(input).map(drop))
        });
    }
}
