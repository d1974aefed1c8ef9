//! Invitations: the file with which a new machine joins a running cluster.
//!
//! An invitation is created with the authority's key. It names and certifies the new node, and lists the members' addresses. The node
//! fetches everything else from one of them (`runtime::peers::join`), so an invitation works as long as any of them is a member.
//!
//! The file is TOML. Its first PEM block is the node's certificate, so it can be used wherever a certificate file is expected.

use std::time::SystemTime;

use kvorum_gossip::facts::NodeAddresses;
use kvorum_ring::{NodeId, PartitionCount, Weight, Zone};
use serde::{Deserialize, Serialize};

use crate::config::{
    ClusterConfig, Config, Invalid, ListenConfig, LogConfig, MemberConfig, NodeConfig, PathsConfig,
    StoreConfig,
};
use crate::identity::{CERTIFICATE_VALID, ClusterAuthority, IssueError, PublicKey, make_key};

/// The latest version of the file format. It is written only if a node names its machine, which releases that read only 1 must refuse.
const FORMAT: u32 = 2;

/// The first line of an invitation. A machine's file is the concatenation of its nodes' invitations.
const HEADING: &str = "# An invitation to a Kvorum cluster, for kv node join.";

/// An invitation could not be parsed. The message quotes none of the text, because that may hold a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    /// The text is truncated, or is not an invitation.
    #[error("not a complete invitation from kv cluster invite")]
    Malformed,
    /// It was written by a later version.
    #[error("an invitation of format {0}; this version reads up to {FORMAT}")]
    Format(u32),
}

/// The invited node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Guest {
    /// A new id, never used by another node.
    #[serde(with = "as_text")]
    pub id: NodeId,
    /// Its human-readable name.
    pub name: String,
    /// Its failure domain.
    pub zone: Zone,
    /// Its relative share of the data.
    pub weight: Weight,
}

/// A member at the time of the invitation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Host {
    #[serde(flatten)]
    node: Guest,
    peers: String,
    clients: String,
    admin: String,
}

/// The PEM files for the node's `certificates` directory.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PemFiles {
    pub(crate) node: String,
    pub(crate) metrics: String,
    pub(crate) authority: String,
    pub(crate) revoked: Option<String>,
    /// The private key. Absent if the new machine generated its own.
    pub(crate) key: Option<String>,
}

/// An invitation. It is secret if it holds the node's key, so only [`Invitation::render`] prints it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    format: u32,
    cluster: String,
    partitions: PartitionCount,
    node: Guest,
    members: Vec<Host>,
    pub(crate) certificates: PemFiles,
}

impl Invitation {
    /// Invites a node into a cluster. If `key` is `None`, a private key is generated and included in the invitation. `revoked` is the
    /// authority's revocation list, if it has one.
    ///
    /// # Errors
    /// [`IssueError`] when no certificate could be made.
    pub fn new(
        cluster: ClusterConfig,
        (guest, key): (Guest, Option<PublicKey>),
        (authority, revoked): (&ClusterAuthority, Option<String>),
        now: SystemTime,
    ) -> Result<Invitation, IssueError> {
        let private = key.is_none().then(make_key).transpose()?;
        let public = key.or_else(|| PublicKey::of_private(private.as_ref()?));
        let public = public.ok_or(IssueError::Certificate)?;
        let certified = authority.certify_node(guest.id, &public, CERTIFICATE_VALID, now)?;
        let host = |MemberConfig { id, name, addresses, zone, weight }| {
            let NodeAddresses { peers, clients, admin } = addresses;
            Host { node: Guest { id, name, zone, weight }, peers, clients, admin }
        };
        let has_machines = guest.zone.machine().is_some()
            || cluster.members.iter().any(|it| it.zone.machine().is_some());
        Ok(Invitation {
            format: if has_machines { FORMAT } else { 1 },
            cluster: cluster.name,
            partitions: cluster.partitions,
            node: guest,
            members: cluster.members.into_iter().map(host).collect(),
            certificates: PemFiles {
                node: certified.node_pem,
                metrics: certified.metrics_pem,
                authority: authority.certificate_pem().to_owned(),
                revoked,
                key: private,
            },
        })
    }

    /// Reads what [`Invitation::render`] wrote.
    ///
    /// # Errors
    /// [`InvitationError`].
    pub fn parse(text: &str) -> Result<Invitation, InvitationError> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }
        let text = text.replace("\r\n", "\n");
        let Versioned { format } = toml::from_str(&text).or(Err(InvitationError::Malformed))?;
        if format > FORMAT {
            return Err(InvitationError::Format(format));
        }
        toml::from_str(&text).or(Err(InvitationError::Malformed))
    }

    /// Reads one invitation, or the concatenated invitations of one machine's nodes.
    ///
    /// # Errors
    /// [`InvitationError`].
    pub fn parse_all(text: &str) -> Result<Vec<Invitation>, InvitationError> {
        if text.matches(HEADING).count() < 2 {
            return Ok(vec![Invitation::parse(text)?]);
        }
        let all =
            text.split(HEADING).skip(1).map(Invitation::parse).collect::<Result<Vec<_>, _>>()?;
        let is_one_machine = all.iter().all(|one| one.node.zone.shares_machine(&all[0].node.zone));
        is_one_machine.then_some(all).ok_or(InvitationError::Malformed)
    }

    /// Renders the invitation file.
    pub fn render(&self) -> String {
        let secret = match self.certificates.key {
            Some(_) => "Secret: whoever has this file can read all data of the cluster.",
            None => "It works only in the directory in which kv node request created the key.",
        };
        let body = toml::to_string(self).expect("texts and numbers are TOML");
        format!("{HEADING}\n# {secret}\n{body}")
    }

    /// The invited node.
    pub fn guest(&self) -> &Guest {
        &self.node
    }

    /// The addresses of the members' peer ports.
    pub fn peer_addresses(&self) -> impl Iterator<Item = &str> {
        self.members.iter().map(|host| host.peers.as_str())
    }

    /// The settings of the invited node, which the others reach at `addresses`.
    ///
    /// # Errors
    /// [`Invalid`] when a node would not start with them.
    pub fn settings(
        &self,
        addresses: NodeAddresses,
        listen: ListenConfig,
    ) -> Result<Config, Invalid> {
        let member = |Guest { id, name, zone, weight }, addresses| MemberConfig {
            id,
            name,
            addresses,
            zone,
            weight,
        };
        let hosts = self.members.iter().cloned().map(|Host { node, peers, clients, admin }| {
            member(node, NodeAddresses { peers, clients, admin })
        });
        let members = hosts.chain([member(self.node.clone(), addresses)]).collect();
        let (name, partitions) = (self.cluster.clone(), self.partitions);
        let config = Config {
            node: NodeConfig { id: self.node.id, name: self.node.name.clone() },
            cluster: ClusterConfig { name, partitions, joined: true, members },
            listen,
            paths: PathsConfig::default(),
            store: StoreConfig::default(),
            log: LogConfig::default(),
        };
        Config::parse(&config.render())
    }
}

/// An id as its 32 hex digits: TOML has no numbers that large.
mod as_text {
    use kvorum_ring::NodeId;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(id: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(id)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<NodeId, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use kvorum_gossip::facts::NodeAddresses;
    use kvorum_ring::{NodeId, PartitionCount, Weight, Zone};
    use rustls::pki_types::{CertificateDer, pem::PemObject};

    use super::{Guest, Invitation, InvitationError, PemFiles};
    use crate::config::{ClusterConfig, ListenConfig, MemberConfig};
    use crate::fuzz::Target;
    use crate::identity::{ClusterAuthority, PeerName};

    fn invitation() -> Invitation {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let (zone, weight) = (Zone::default(), Weight::default());
        let addresses = NodeAddresses::from_base(([10, 0, 0, 1], 7_400).into());
        let name = "n1".to_owned();
        let members =
            vec![MemberConfig { id: NodeId(9), name, addresses, zone: zone.clone(), weight }];
        let (name, partitions) = ("test".to_owned(), PartitionCount::default());
        let cluster = ClusterConfig { name, partitions, joined: true, members };
        let guest = Guest { id: NodeId(4), name: "n4".to_owned(), zone, weight };
        let authority = ClusterAuthority::create("test", now).unwrap();
        Invitation::new(cluster, (guest, None), (&authority, None), now).unwrap()
    }

    #[test]
    fn an_invitation_reads_back_whatever_its_line_ends_and_is_the_nodes_certificate_too() {
        let invitation = invitation();
        let text = invitation.render();
        assert!(Invitation::parse(&text) == Ok(invitation.clone()));
        assert!(Invitation::parse(&text.replace('\n', "\r\n")) == Ok(invitation));
        let first = CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
        assert_eq!(PeerName::of(&[first]), Ok(PeerName::Node(NodeId(4))));
    }

    #[test]
    fn what_is_cut_off_or_of_a_later_version_is_refused() {
        let text = invitation().render();
        let error = |text: &str| Invitation::parse(text).err();
        assert_eq!(error(&text[..text.len() - 20]), Some(InvitationError::Malformed));
        assert_eq!(error(""), Some(InvitationError::Malformed));
        assert_eq!(error("format = 3"), Some(InvitationError::Format(3)));
    }

    #[test]
    fn no_text_of_an_invitation_is_taken_for_toml_in_the_settings() {
        let [peers, clients, admin] = [1, 2, 3].map(|port| ([10, 0, 0, 4], port).into());
        let listen = ListenConfig { peers, clients, admin, dev_plaintext: false };
        let texts: [fn(&mut Invitation) -> &mut String; 6] = [
            |it| &mut it.cluster,
            |it| &mut it.node.name,
            |it| &mut it.members[0].node.name,
            |it| &mut it.members[0].peers,
            |it| &mut it.members[0].clients,
            |it| &mut it.members[0].admin,
        ];
        for (number, text) in texts.into_iter().enumerate() {
            let mut invitation = invitation();
            text(&mut invitation).push_str("\" # and more");
            let settings = invitation.settings(NodeAddresses::from_base(peers), listen.clone());
            assert!(settings.is_err(), "text {number}");
        }
    }

    #[test]
    fn fuzz_invitations() {
        // Real PEM files have random keys, which would make runs irreproducible.
        let [node, metrics, authority, key] = ["a\nb\n", "c", "d", "e"].map(str::to_owned);
        let certificates = PemFiles { node, metrics, authority, revoked: None, key: Some(key) };
        let [peers, clients, admin] = [1, 2, 3].map(|port| ([10, 0, 0, 4], port).into());
        let listen = ListenConfig { peers, clients, admin, dev_plaintext: false };
        let sample = Invitation { certificates, ..invitation() }.render();
        Target::new([sample]).rounds(200).run_on_text(|text| {
            let read = Invitation::parse(text).ok()?;
            assert!(Invitation::parse(&read.render()).as_ref() == Ok(&read));
            let config = read.settings(NodeAddresses::from_base(peers), listen.clone()).ok()?;
            assert_eq!((&config.me().name, &config.cluster.name), (&read.node.name, &read.cluster));
            assert_eq!(config.cluster.members.len(), read.members.len() + 1);
            Some(())
        });
    }
}
