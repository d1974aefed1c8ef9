//! Errors that prevent a node from starting, or stop it.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use kvorum_ring::{LayoutError, LayoutName, NodeId};
use kvorum_store::{OpenError, PoisonReason};

use crate::config::ConfigError;
use crate::identity::{ContextKeysError, CredentialsError, NameError, TlsError};
use crate::runtime::cluster::DeriveError;

/// Which of a node's ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Listener {
    /// Other nodes, UDP.
    Peers,
    /// Clients, TCP.
    ClientsTcp,
    /// Clients, UDP.
    ClientsQuic,
    /// Metrics and health, TCP.
    Admin,
}

impl fmt::Display for Listener {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Listener::Peers => "peers (UDP)",
            Listener::ClientsTcp => "clients (TCP)",
            Listener::ClientsQuic => "clients (UDP)",
            Listener::Admin => "administration (TCP)",
        })
    }
}

/// Why a node failed to start, or stopped. All acknowledged writes are on its disk.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The settings cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A certificate or key cannot be read.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// QUIC cannot use the TLS configuration.
    #[error("QUIC needs TLS 1.3")]
    Quic(#[from] quinn::crypto::rustls::NoInitialCipherSuite),
    /// The certificate has no recognised identity.
    #[error("the node's certificate cannot be used: {0}")]
    Certificate(#[from] NameError),
    /// The cluster requires encrypted disks, and the node's settings name none.
    #[error(
        "the cluster requires encrypted disks: put this node's directories on such disks, and set `encryption` in the section [store] of \
         its kvorum.toml"
    )]
    NotEncrypted,
    /// The settings name dm-crypt, but sysfs does not confirm it.
    #[error(
        "kvorum.toml says encryption = \"dm-crypt\", but {} is not on a dm-crypt device: mount the encrypted disk. If the node cannot see \
         the device, as with btrfs, ZFS or some containers, set encryption = \"external\"",
        path.display()
    )]
    NotOnDmCrypt {
        /// The first path that is not.
        path: PathBuf,
    },
    /// The node's certificate is another node's.
    #[error("kvorum.toml says this is node {configured}, its certificate says {certified}")]
    OtherNode {
        /// The id in the settings.
        configured: NodeId,
        /// The name in the certificate.
        certified: String,
    },
    /// Another process listens on the port.
    #[error("port for {listener} taken: {address} is in use by another process")]
    PortTaken {
        /// What the port is for.
        listener: Listener,
        /// The address.
        address: SocketAddr,
    },
    /// The port cannot be opened.
    #[error("cannot listen for {listener} on {address}: {error}")]
    Listen {
        /// What the port is for.
        listener: Listener,
        /// The address.
        address: SocketAddr,
        /// The cause.
        #[source]
        error: io::Error,
    },
    /// The socket of an open port has failed. Start the node again.
    #[error("the socket for {0} has failed: restart the node")]
    Deaf(Listener),
    /// A file or directory cannot be used.
    #[error("{path}: {error}", path = path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        error: io::Error,
    },
    /// Another process uses the node's directory.
    #[error("{path} is in use by process {holder}", path = path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
        /// The process id in the lock file.
        holder: String,
    },
    /// Another process has this node's id and was there first.
    #[error("another process runs as node {0}; this one stops")]
    DuplicateNode(NodeId),
    /// The file with the context keys is wrong.
    #[error("{path}: {error}", path = path.display())]
    ContextKeys {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        #[source]
        error: ContextKeysError,
    },
    /// No layout can be planned for the members in the settings.
    #[error("cannot build a layout from the members in kvorum.toml: {0}")]
    Layout(#[source] LayoutError),
    /// The settings describe a different layout than the data is stored under. Restore the members' ids, zones and weights and the number
    /// of partitions.
    #[error(
        "kvorum.toml describes layout {derived}, but this node's data is stored under layout {held}: restore the members' ids, zones and \
         weights and the number of partitions. To change members, use `kv cluster invite`, `join`, `leave`, `replace`, `zone` \
         and `weight`"
    )]
    LayoutChanged {
        /// The layout of the stored data.
        held: LayoutName,
        /// The layout derived from the settings.
        derived: LayoutName,
    },
    /// The initial layout derived at this start differs from the majority's. It was not gossiped.
    #[error(
        "kvorum.toml describes a different initial layout than most other nodes have: the members' ids, zones and weights and the number \
         of partitions must be as `kv cluster init` wrote them. Correct them, and remove the file `facts` if there is one. A new \
         machine is added by `kv cluster invite`"
    )]
    OtherFounders,
    /// An invited node could not join.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The node left the cluster while it was running. This is a normal exit.
    #[error(
        "{name} has left the cluster: its machine may be switched off, and its directory removed"
    )]
    Left {
        /// The node's name.
        name: String,
    },
    /// The node is no longer a member, and must not serve its data.
    #[error("{name} is no longer a member of the cluster: it has left, or was declared lost")]
    Gone {
        /// The node's name.
        name: String,
    },
    /// The directory of the log or of the index is on a read-only mount.
    #[error(
        "{path} is on a read-only file system. Under systemd, add it to ReadWritePaths= in kvorum.service",
        path = path.display()
    )]
    ReadOnly {
        /// The directory.
        path: PathBuf,
    },
    /// The store cannot be opened.
    #[error("the store cannot be opened: {0}")]
    Store(#[from] OpenError),
    /// The log belongs to another node, or to a node of another cluster. Nothing was touched.
    #[error("{path} is the log of node {node} of cluster {cluster}, not of this one", path = path.display())]
    OtherOwner {
        /// The log's directory.
        path: PathBuf,
        /// The node that owns the log.
        node: NodeId,
        /// That node's cluster.
        cluster: String,
    },
    /// `paths.fragments` belongs to another node. Nothing was touched.
    #[error("{path} has the fragments of node {node} of cluster {cluster}: give each node its own paths.fragments", path = path.display())]
    OtherFragments {
        /// The directory.
        path: PathBuf,
        /// The node that owns it.
        node: NodeId,
        /// That node's cluster.
        cluster: String,
    },
    /// `paths.fragments` is set, but the default directory still has fragments.
    #[error("paths.fragments is set, but {old} still has files: move them all to {new}, or remove the setting", old = old.display(), new = new.display())]
    FragmentsLeft {
        /// The default directory.
        old: PathBuf,
        /// The configured one.
        new: PathBuf,
    },
    /// `paths.fragments` is in a directory that the node may remove or set aside.
    #[error("paths.fragments must not be in the directory of the log or the index: choose another than {path}", path = path.display())]
    FragmentsMisplaced {
        /// The configured directory.
        path: PathBuf,
    },
    /// The separate directory of the fragments is empty, although the node has used one. Nothing was changed.
    #[error(
        "{path} has none of this node's files: check that its disk is mounted, and paths.fragments. If that disk is lost, remove {mark}, \
         and the other nodes reconstruct the fragments", path = path.display(), mark = mark.display()
    )]
    FragmentsAbsent {
        /// The directory of the fragments.
        path: PathBuf,
        /// The file that says that the node has used one.
        mark: PathBuf,
    },
    /// `paths.fragments` was removed, but the default directory is empty. Nothing was changed.
    #[error(
        "paths.fragments is no longer set, but {path} has none of this node's files: set it again, or move all files of that directory to \
         {path}. If its disk is lost, remove {mark}, and the other nodes reconstruct the fragments",
        path = path.display(), mark = mark.display()
    )]
    FragmentsNotMovedBack {
        /// The default directory.
        path: PathBuf,
        /// The file that says that the node has used another one.
        mark: PathBuf,
    },
    /// A directory of the fragments cannot be listed or synced.
    #[error("the fragments in {path} cannot be opened: {error}. Check that directory's permissions and its disk", path = path.display())]
    FragmentsUnopenable {
        /// The directory.
        path: PathBuf,
        /// The cause.
        error: kvorum_store::FileError,
    },
    /// The fragments were moved to a directory below the configured one. Nothing was changed.
    #[error(
        "{nested} has fragments, but this node looks for them in {path}: move all its files there. If they are another node's, give this \
         node a directory of its own in paths.fragments", nested = nested.display(), path = path.display()
    )]
    FragmentsNested {
        /// The directory that has them.
        nested: PathBuf,
        /// The configured one.
        path: PathBuf,
    },
    /// The separate directory of the fragments was used with another log. No fragment was changed.
    #[error(
        "the fragments in {path} were stored with another log than the one in {log}: check that its disk is mounted, and paths.log. If \
         that log is lost and the other nodes have theirs, remove {path}/owner", path = path.display(), log = log.display()
    )]
    FragmentsOfOtherLog {
        /// The directory of the fragments.
        path: PathBuf,
        /// The log's directory.
        log: PathBuf,
    },
    /// The log is unreadable, and too many logs have already been set aside. Nothing was changed.
    #[error(
        "{path} cannot be read, and {count} unreadable logs have already been set aside next to it: check the disk, then move them \
         away", path = path.display()
    )]
    TooManySetAside {
        /// The log's directory.
        path: PathBuf,
        /// The number of logs already set aside.
        count: usize,
    },
    /// The store's disk failed while running. Nothing is acknowledged any more; start the node again once the disk works.
    #[error("the store stopped: {0}")]
    Poisoned(PoisonReason),
    /// A thread of the store panicked: a defect. Nothing acknowledged is lost.
    #[error("the store's {0} thread died")]
    WorkerDied(&'static str),
    /// The cluster metadata could not be saved.
    #[error("the cluster metadata (file `facts`) could not be saved: {0}")]
    Facts(#[source] io::Error),
    /// The epoch could not be saved.
    #[error("the epoch file could not be saved: {0}")]
    Epoch(#[source] io::Error),
    /// The runtime itself could not be started.
    #[error("cannot start the runtime: {0}")]
    Runtime(#[source] io::Error),
}

/// Why an invited node could not join. The cluster is unchanged, and the start can be retried.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No member listed in the settings accepted or refused the request.
    #[error(
        "cannot join: no member accepted the request ({}). If the certificate is refused, get a new invitation. Otherwise check that UDP \
         is open both ways, and the members' addresses in kvorum.toml",
        troubles.join("; ")
    )]
    Unanswered {
        /// The last error for each member.
        troubles: Vec<String>,
    },
    /// Another node has its name.
    #[error(
        "the cluster has a node called {name}: invite this one under another name, into an empty directory"
    )]
    NameTaken {
        /// The name.
        name: String,
    },
    /// A member has not announced support for epochs.
    #[error(
        "{name} has not yet run a release that can admit this node: upgrade it to this release, or if it is gone for good run \
         `kv cluster lost {name}`; then start this node again"
    )]
    OldMember {
        /// The member's name.
        name: String,
    },
    /// A member has the node's certificate on its revocation list.
    #[error(
        "cannot join: {member} reports that this node's certificate is revoked. Get a new invitation, and use it with an empty directory"
    )]
    Revoked {
        /// The member's name.
        member: String,
    },
    /// The cluster metadata in the member's reply cannot be decoded.
    #[error("cannot join: a member sent cluster metadata that this release cannot read")]
    Unreadable,
}

impl RunError {
    pub(crate) fn listen(listener: Listener, address: SocketAddr, error: io::Error) -> RunError {
        match error.kind() {
            io::ErrorKind::AddrInUse => RunError::PortTaken { listener, address },
            _ => RunError::Listen { listener, address, error },
        }
    }

    pub(crate) fn derive(error: DeriveError) -> RunError {
        match error {
            DeriveError::Layout(error) => RunError::Layout(error),
            DeriveError::LayoutChanged { held, derived } => {
                RunError::LayoutChanged { held, derived }
            }
        }
    }

    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> RunError {
        let path = path.into();
        |error| RunError::File { path, error }
    }
}
