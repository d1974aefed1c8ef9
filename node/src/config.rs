//! A node's settings: `kvorum.toml`, parsed and validated once.
//!
//! Nothing else in the node parses settings or reads the environment. An unknown key is an error, so that a misspelt setting is not
//! silently ignored. [`Config::render`] writes the file with a comment on every key, and parsing that file gives the same settings.

mod error;
mod parse;
mod render;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use kvorum_gossip::facts::NodeAddresses;
use kvorum_protocol::message::{DiskEncryption, Features};
use kvorum_protocol::text;
use kvorum_ring::{NodeId, PartitionCount, Weight, Zone};

pub use error::{AddressKey, ConfigError, Invalid};

use crate::limits::{STEP_BYTES, STEPS_LEAST_PER_S};

/// The file's name in a node's directory.
pub const CONFIG_FILE: &str = "kvorum.toml";

/// All settings of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The node's identity.
    pub node: NodeConfig,
    /// Which cluster it belongs to.
    pub cluster: ClusterConfig,
    /// Where it listens.
    pub listen: ListenConfig,
    /// The locations of its files.
    pub paths: PathsConfig,
    /// Memory and disk limits of the store.
    pub store: StoreConfig,
    /// Logging.
    pub log: LogConfig,
}

/// The node's identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeConfig {
    /// The node's id, which must match its certificate.
    pub id: NodeId,
    /// Its human-readable name.
    pub name: String,
}

/// The cluster at the time this node was created. The initial members derive the first layout from these settings, so they are the same in
/// all files from `kv cluster init`. Later membership changes do not appear here.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterConfig {
    /// Its human-readable name.
    pub name: String,
    /// Partitions of the first layout.
    pub partitions: PartitionCount,
    /// The node joined a running cluster. `members` are then only its first contacts, and define no layout.
    pub joined: bool,
    /// The members at the time this node was created, including this node, sorted by id.
    pub members: Vec<MemberConfig>,
}

/// One entry of the member list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberConfig {
    /// The node.
    pub id: NodeId,
    /// Its human-readable name.
    pub name: String,
    /// Where other nodes and clients reach it.
    pub addresses: NodeAddresses,
    /// Its failure domain.
    pub zone: Zone,
    /// Its relative share of the data.
    pub weight: Weight,
}

/// Where a node listens. `0.0.0.0` means all IPv4 addresses of the machine, `[::]` all addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListenConfig {
    /// For other nodes: QUIC over UDP.
    pub peers: SocketAddr,
    /// For clients: TLS over TCP, and QUIC over UDP on the same port.
    pub clients: SocketAddr,
    /// For metrics and health over HTTP: plain on loopback, mutual TLS elsewhere.
    pub admin: SocketAddr,
    /// Accept TCP clients without TLS or authentication. Requires `clients` on 127.0.0.1.
    pub dev_plaintext: bool,
}

/// The locations of a node's files. Relative paths start from the node's directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PathsConfig {
    /// The directory with `authority.pem`, `node.pem` and `node.key`.
    pub certificates: PathBuf,
    /// The cluster's context keys: the same file on every node.
    pub context_keys: PathBuf,
    /// The log, which holds the data and must not be lost.
    pub log: PathBuf,
    /// The index: can be rebuilt from the log.
    pub index: PathBuf,
    /// The fragments of large values; `None` for a subdirectory of the log's.
    pub fragments: Option<PathBuf>,
}

/// Memory and disk limits of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreConfig {
    /// Size of one log segment in MiB; smaller on a disk that has no room for 64 of them.
    pub segment_mib: u64,
    /// Memory for the newest and the hottest records in MiB.
    pub table_mib: u64,
    /// Index memory in MiB at which new keys are refused; 0 for a share of the machine's memory.
    pub index_mib: u64,
    /// Memory for sled's own cache in MiB, which is used only to write the index to its disk.
    pub index_cache_mib: u64,
    /// Space in MiB for quorum hints, which counted towards a write quorum.
    pub bearing_hints_mib: u64,
    /// Space in MiB for best-effort hints.
    pub spare_hints_mib: u64,
    /// How long best-effort hints are kept, in minutes.
    pub spare_hints_minutes: u64,
    /// Read rate of the scrub in MiB per second; 0 disables it.
    pub scrub_mib_per_s: u64,
    /// Days between scrubs.
    pub scrub_days: u64,
    /// The rate in MiB per second below which background work is never throttled.
    pub background_floor_mib_per_s: u64,
    /// What encrypts the node's disks, if anything does.
    pub encryption: Option<DiskEncryption>,
}

/// What a node reports on standard error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// A level (`error`, `warn`, `info`, `debug`, `trace`) or a filter such as `info,kvorum_node=debug`.
    pub level: String,
    /// The format of log lines.
    pub format: LogFormat,
}

impl LogConfig {
    /// Validates a level or a filter. A misspelt level would otherwise be read as a module name and silence the log.
    ///
    /// # Errors
    /// [`Invalid::Level`] names the word.
    pub fn parse_level(text: &str) -> Result<String, Invalid> {
        parse::log_level(text)
    }
}

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Config {
    /// Reads `kvorum.toml` in a node's directory.
    ///
    /// # Errors
    /// [`ConfigError`] names the file and what is wrong with it.
    pub fn load(directory: &Path) -> Result<Config, ConfigError> {
        let path = directory.join(CONFIG_FILE);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) => return Err(ConfigError::Read { path, error }),
        };
        let text = text::decode(&bytes).map_err(Invalid::from);
        text.and_then(|text| Config::parse(&text)).map_err(|error| ConfigError::at(path, error))
    }

    /// Parses and checks the file's content.
    ///
    /// # Errors
    /// [`Invalid`] says what is wrong.
    pub fn parse(text: &str) -> Result<Config, Invalid> {
        parse::parse(text)
    }

    /// Renders these settings as `kvorum.toml`, with a comment on every key.
    pub fn render(&self) -> String {
        render::render(self)
    }

    /// The features that this node announces to its peers.
    pub fn features(&self) -> Features {
        match self.store.encryption {
            Some(_) => Features::KNOWN | Features::ENCRYPTED_DISKS,
            None => Features::KNOWN,
        }
    }

    /// This node among the cluster's members.
    pub fn me(&self) -> &MemberConfig {
        let me = self.cluster.members.iter().find(|member| member.id == self.node.id);
        me.expect("parsing has checked that this node is a member")
    }
}

/// The node directories directly inside a machine's directory, sorted. Empty if the directory cannot be read.
pub fn node_directories(machine: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(machine).into_iter().flatten().flatten();
    let mut nodes: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    // An unreadable directory may be a node's, whose start should then report the error.
    nodes.retain(|node| {
        node.is_dir()
            && !node.ends_with("lost+found")
            && node.join(CONFIG_FILE).try_exists().unwrap_or(true)
    });
    nodes.sort();
    nodes
}

impl Default for StoreConfig {
    fn default() -> StoreConfig {
        StoreConfig {
            segment_mib: 64,
            table_mib: 128,
            index_mib: 0,
            index_cache_mib: 8,
            bearing_hints_mib: 256,
            spare_hints_mib: 256,
            spare_hints_minutes: 180,
            scrub_mib_per_s: 4,
            scrub_days: 7,
            background_floor_mib_per_s: (STEPS_LEAST_PER_S * STEP_BYTES) >> 20,
            encryption: None,
        }
    }
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig { level: "info".to_owned(), format: LogFormat::Text }
    }
}

impl Default for PathsConfig {
    fn default() -> PathsConfig {
        PathsConfig {
            certificates: "certificates".into(),
            context_keys: "context.keys".into(),
            log: "log".into(),
            index: "index".into(),
            fragments: None,
        }
    }
}
