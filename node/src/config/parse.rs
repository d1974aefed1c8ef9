//! Parses `kvorum.toml`: serde checks structure and types, and this module validates the values.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use kvorum_gossip::facts::NodeAddresses;
use kvorum_protocol::limits::FLOOR_MIB_PER_S;
use kvorum_protocol::message::DiskEncryption;
use kvorum_protocol::text;
use kvorum_ring::limits::MAX_ZONE_AND_MACHINE_BYTES;
use kvorum_ring::{NodeId, PartitionCount, Weight, Zone};
use serde::{Deserialize, Deserializer, de::Error};

use crate::config::error::{AddressKey, Invalid};
use crate::config::{
    ClusterConfig, Config, ListenConfig, LogConfig, LogFormat, MemberConfig, NodeConfig,
    PathsConfig, StoreConfig,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    node: Node,
    cluster: Cluster,
    listen: Listen,
    #[serde(default)]
    paths: Paths,
    #[serde(default)]
    store: Store,
    #[serde(default)]
    log: Log,
    members: Vec<Member>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Node {
    #[serde(deserialize_with = "from_text")]
    id: NodeId,
    name: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cluster {
    name: String,
    #[serde(default)]
    partitions: PartitionCount,
    #[serde(default)]
    joined: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Listen {
    #[serde(deserialize_with = "listen_address")]
    peers: SocketAddr,
    #[serde(deserialize_with = "listen_address")]
    clients: SocketAddr,
    #[serde(deserialize_with = "listen_address")]
    admin: SocketAddr,
    #[serde(default)]
    dev_plaintext: bool,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Paths {
    certificates: Option<PathBuf>,
    context_keys: Option<PathBuf>,
    log: Option<PathBuf>,
    index: Option<PathBuf>,
    fragments: Option<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Store {
    segment_mib: Option<u64>,
    table_mib: Option<u64>,
    index_mib: Option<u64>,
    index_cache_mib: Option<u64>,
    bearing_hints_mib: Option<u64>,
    spare_hints_mib: Option<u64>,
    spare_hints_minutes: Option<u64>,
    scrub_mib_per_s: Option<u64>,
    scrub_days: Option<u64>,
    background_floor_mib_per_s: Option<u64>,
    encryption: Option<Encryption>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Encryption {
    DmCrypt,
    External,
}

impl From<Encryption> for DiskEncryption {
    fn from(encryption: Encryption) -> DiskEncryption {
        match encryption {
            Encryption::DmCrypt => DiskEncryption::DmCrypt,
            Encryption::External => DiskEncryption::External,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Log {
    level: Option<String>,
    format: Option<LogFormat>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Member {
    #[serde(deserialize_with = "from_text")]
    id: NodeId,
    name: String,
    peers: String,
    clients: String,
    admin: String,
    #[serde(default)]
    zone: Zone,
    machine: Option<String>,
    #[serde(default)]
    weight: Weight,
}

fn from_text<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(
    deserializer: D,
) -> Result<T, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

fn listen_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(deserializer)?;
    let expected =
        "expected an IP address of this machine and a port, as in 0.0.0.0:7400 or [::]:7400";
    text.parse().map_err(|_| D::Error::custom(format!("\"{text}\": {expected}")))
}

pub(crate) fn parse(text: &str) -> Result<Config, Invalid> {
    let File { node, cluster, listen, paths, store, log, members } = toml::from_str(text)?;
    let config = Config {
        node: NodeConfig { id: node.id, name: checked_name("node.name", node.name)? },
        cluster: ClusterConfig {
            name: checked_name("cluster.name", cluster.name)?,
            partitions: cluster.partitions,
            joined: cluster.joined,
            members: checked_members(members)?,
        },
        listen: checked_listen(listen)?,
        paths: with_defaults(paths),
        store: checked_store(store)?,
        log: LogConfig {
            level: log_level(&log.level.unwrap_or_default())?,
            format: log.format.unwrap_or(LogConfig::default().format),
        },
    };
    let me = config.cluster.members.iter().find(|member| member.id == config.node.id);
    match me {
        None => Err(Invalid::NotAMember(config.node.id)),
        Some(me) if me.name != config.node.name => {
            Err(Invalid::OtherName { name: config.node.name, listed: me.name.clone() })
        }
        Some(_) => Ok(config),
    }
}

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Validates a level or filter; empty text gives the default. `MODULE=LEVEL` must end in a level. A directive without `=` must be a level,
/// one of our modules, or a foreign module if the filter also sets a default level. Filters with fields in brackets are not checked.
pub(crate) fn log_level(text: &str) -> Result<String, Invalid> {
    let text = text::bare(text);
    if text.is_empty() {
        return Ok(LogConfig::default().level);
    }
    let is_level = |word: &str| {
        LEVELS.iter().any(|level| level.eq_ignore_ascii_case(word))
            || matches!(word.as_bytes(), [b'0'..=b'5'])
    };
    if text.contains('[') {
        return Ok(text.to_owned());
    }
    let text: String = text.split_whitespace().collect();
    let has_level = text.split(',').any(is_level);
    let wrong = text.split(',').find_map(|part| match part.rsplit_once('=') {
        Some((_, level)) if !is_level(level) => Some(level),
        Some((module, _)) => (is_ours(module) == Some(false)).then_some(module),
        None if is_level(part) => None,
        None => (!is_ours(part).unwrap_or(has_level)).then_some(part),
    });
    match wrong {
        None => Ok(text),
        Some(wrong) => Err(Invalid::Level(wrong.to_owned())),
    }
}

/// Whether a name that starts with `kvorum` matches one of our crates; `None` for other names. Filters match by prefix.
fn is_ours(name: &str) -> Option<bool> {
    const CRATES: [&str; 7] =
        ["antientropy", "client", "gossip", "node", "protocol", "ring", "store"];
    let name = name.strip_prefix("kvorum")?;
    let name = name.strip_prefix('_').unwrap_or(name);
    let (name, is_whole) = name.split_once("::").map_or((name, false), |(name, _)| (name, true));
    Some(CRATES.iter().any(|it| if is_whole { *it == name } else { it.starts_with(name) }))
}

fn checked_name(key: &'static str, name: String) -> Result<String, Invalid> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if (1..=63).contains(&name.len()) && name.bytes().all(allowed) {
        Ok(name)
    } else {
        Err(Invalid::Name { key, name })
    }
}

fn checked_members(members: Vec<Member>) -> Result<Vec<MemberConfig>, Invalid> {
    let mut names = BTreeSet::new();
    let mut checked = Vec::with_capacity(members.len());
    for Member { id, name, peers, clients, admin, zone, machine, weight } in members {
        let zone = match machine {
            None => zone,
            Some(name) => zone.with_machine(Some(&name)).ok_or_else(|| {
                toml::de::Error::custom(format!(
                    "machine = \"{name}\": a zone and its machine together have at most {MAX_ZONE_AND_MACHINE_BYTES} characters from a-z A-Z 0-9 - _ ."
                ))
            })?,
        };
        let name = checked_name("members: name", name)?;
        let address = |key, address: String| match is_host_and_port(&address) {
            true => Ok(address),
            false => Err(Invalid::Address { member: name.clone(), key, address }),
        };
        let addresses = NodeAddresses {
            peers: address(AddressKey::Peers, peers)?,
            clients: address(AddressKey::Clients, clients)?,
            admin: address(AddressKey::Admin, admin)?,
        };
        if !names.insert(name.clone()) {
            return Err(Invalid::NameTwice(name));
        }
        checked.push(MemberConfig { id, name, addresses, zone, weight });
    }
    checked.sort_by_key(|member: &MemberConfig| member.id);
    match checked.windows(2).find(|pair| pair[0].id == pair[1].id) {
        Some(pair) => Err(Invalid::MemberTwice(pair[0].id)),
        None => Ok(checked),
    }
}

/// Whether `address` has the form `host:port` with a non-zero port. The host is not resolved.
fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let host_is_right =
        if bracketed { address.parse::<SocketAddr>().is_ok() } else { host.bytes().all(plain) };
    !host.is_empty() && host_is_right && port.parse::<u16>().is_ok_and(|port| port > 0)
}

fn checked_listen(listen: Listen) -> Result<ListenConfig, Invalid> {
    let Listen { peers, clients, admin, dev_plaintext } = listen;
    if dev_plaintext && clients.ip() != IpAddr::V4(Ipv4Addr::LOCALHOST) {
        return Err(Invalid::PlaintextBeyondLoopback(clients));
    }
    for (one, other) in [(peers, clients), (clients, admin), (admin, peers)] {
        if one.port() == other.port() {
            return Err(Invalid::PortTwice(one));
        }
    }
    Ok(ListenConfig { peers, clients, admin, dev_plaintext })
}

fn with_defaults(paths: Paths) -> PathsConfig {
    let default = PathsConfig::default();
    PathsConfig {
        certificates: paths.certificates.unwrap_or(default.certificates),
        context_keys: paths.context_keys.unwrap_or(default.context_keys),
        log: paths.log.unwrap_or(default.log),
        index: paths.index.unwrap_or(default.index),
        fragments: paths.fragments,
    }
}

fn checked_store(store: Store) -> Result<StoreConfig, Invalid> {
    let default = StoreConfig::default();
    let within = |key, value, min, max| match (min..=max).contains(&value) {
        true => Ok(value),
        false => Err(Invalid::Range { key, value, min, max }),
    };
    Ok(StoreConfig {
        encryption: store.encryption.map(DiskEncryption::from),
        segment_mib: within(
            "store.segment_mib",
            store.segment_mib.unwrap_or(default.segment_mib),
            1,
            1_024,
        )?,
        table_mib: within(
            "store.table_mib",
            store.table_mib.unwrap_or(default.table_mib),
            1,
            1 << 20,
        )?,
        index_mib: within(
            "store.index_mib",
            store.index_mib.unwrap_or(default.index_mib),
            0,
            1 << 24,
        )?,
        index_cache_mib: within(
            "store.index_cache_mib",
            store.index_cache_mib.unwrap_or(default.index_cache_mib),
            1,
            1 << 20,
        )?,
        bearing_hints_mib: within(
            "store.bearing_hints_mib",
            store.bearing_hints_mib.unwrap_or(default.bearing_hints_mib),
            1,
            1 << 20,
        )?,
        spare_hints_mib: within(
            "store.spare_hints_mib",
            store.spare_hints_mib.unwrap_or(default.spare_hints_mib),
            0,
            1 << 20,
        )?,
        spare_hints_minutes: within(
            "store.spare_hints_minutes",
            store.spare_hints_minutes.unwrap_or(default.spare_hints_minutes),
            1,
            60 * 24 * 365,
        )?,
        scrub_mib_per_s: within(
            "store.scrub_mib_per_s",
            store.scrub_mib_per_s.unwrap_or(default.scrub_mib_per_s),
            0,
            1_024,
        )?,
        scrub_days: within(
            "store.scrub_days",
            store.scrub_days.unwrap_or(default.scrub_days),
            1,
            3_650,
        )?,
        background_floor_mib_per_s: within(
            "store.background_floor_mib_per_s",
            store.background_floor_mib_per_s.unwrap_or(default.background_floor_mib_per_s),
            *FLOOR_MIB_PER_S.start(),
            *FLOOR_MIB_PER_S.end(),
        )?,
    })
}
