//! Generates `kvorum.toml`, with a comment on every key.

use std::fmt::Write;
use std::path::Path;

use crate::config::{Config, LogFormat, MemberConfig, StoreConfig};

/// Written only for a node that joined, because earlier releases reject the key.
const JOINED: &str = "\
# This node joined a running cluster. It gets the layout from the other members, not from this file.
joined = true
";

const INITIAL_MEMBERS: &str = "\
# The initial members of the cluster, including this node. The first layout is derived from this list, so it must be the
# same on all of them. Do not edit ids, zones or weights here: use `kv cluster` to change members.
# Addresses are host:port as the other machines reach them.
";

const JOIN_MEMBERS: &str = "\
# This node, and the members that it contacts to join. After joining it learns the members from the cluster, and only its
# own addresses matter. Addresses are host:port as the other machines reach them.
";

#[expect(clippy::too_many_lines, reason = "one template, read as the file that it writes")]
pub(crate) fn render(config: &Config) -> String {
    let Config { node, cluster, listen, paths, store, log } = config;
    let format = match log.format {
        LogFormat::Text => "text",
        LogFormat::Json => "json",
    };
    let (joined, members) =
        if cluster.joined { (JOINED, JOIN_MEMBERS) } else { ("", INITIAL_MEMBERS) };
    let default = StoreConfig::default();
    let mut out = format!(
        r#"# Settings of one Kvorum node. Read once, when the node starts. Unknown keys are errors.

[node]
# The node's id: 32 hex digits, the same as in its certificate. It never changes, even when the disk is replaced.
id = "{id}"
# The node's name in commands and their output.
name = {name}

[cluster]
# The cluster's name. The same in every node's file.
name = {cluster_name}
# Partitions of the first layout: a power of two. The same in every node's file, and fixed once there is data.
partitions = {partitions}
{joined}
[listen]
# Where other nodes connect: QUIC with mutual TLS, over UDP. [::] is every address of the machine, 0.0.0.0 every IPv4 address.
peers = "{peers}"
# Where clients connect: TLS over TCP, and QUIC over UDP on the same port.
clients = "{clients}"
# Metrics (/metrics) and health (/healthz) over HTTP: plain on a loopback address, under mutual TLS on any other.
admin = "{admin}"
# For development: accept TCP clients without TLS or authentication. Allowed only with `clients` on 127.0.0.1.
dev_plaintext = {dev_plaintext}

# Relative paths start from the directory of this file.
[paths]
# The directory with authority.pem, node.pem and node.key.
certificates = {certificates}
# The keys that authenticate contexts: the same file on every node.
context_keys = {context_keys}
# The log: the data itself. Must not be lost.
log = {log_path}
# The index over the log: can be rebuilt from it.
index = {index}
# The fragments of large values, if they should not be in the log's directory. Must not be lost.
{fragments}

[store]
# Size of one log segment in MiB, 1 to 1024. Reduced automatically if the disk cannot hold 64 segments.
segment_mib = {segment_mib}
# Memory for the newest and the hottest records in MiB.
table_mib = {table_mib}
# Memory for the index in MiB. A key takes about 55 bytes, plus the bytes in which it differs from its neighbour. At the limit, new
# keys are refused. 0 means: take the memory of the machine or the node's cgroup, subtract twice table_mib, and use half.
{index_mib}
# Memory for sled's own cache in MiB. It is used only to write the index to its disk, and makes no read faster.
index_cache_mib = {index_cache_mib}
# Hinted handoff: space in MiB for quorum hints, which are writes stored here for an unreachable owner that counted towards the
# write quorum. They are never dropped. When the space is used up, this node refuses new ones.
bearing_hints_mib = {bearing_hints_mib}
# Space in MiB for best-effort hints, whose writes reached their quorum without them; 0 disables them. When the space is used
# up, this node refuses new ones, and anti-entropy repairs the owner instead.
spare_hints_mib = {spare_hints_mib}
# How long best-effort hints are kept, in minutes.
spare_hints_minutes = {spare_hints_minutes}
# Scrubbing reads all stored data periodically, to find corruption and repair it while the other replicas are intact.
# Its read rate in MiB per second; 0 disables it.
scrub_mib_per_s = {scrub_mib_per_s}
# Days between the end of one scrub and the start of the next.
scrub_days = {scrub_days}
# Background work, such as rebuilding and rebalancing, slows down for clients, but not below this rate in MiB per second, 1 to 1024.
# `kv tasks floor` changes it until the next restart.
{floor}
# What encrypts all disks of this node: "dm-crypt", which the node checks at its start, or "external", which it cannot check.
# A cluster refuses nodes without this setting after `kv cluster require-encryption`.
{encryption}

[log]
# What to log to standard error: error, warn, info, debug or trace, or a filter like "info,kvorum_node=debug".
level = {level}
# The format of log lines: "text" or "json".
format = "{format}"

{members}"#,
        id = node.id,
        name = quoted(&node.name),
        cluster_name = quoted(&cluster.name),
        partitions = cluster.partitions.get(),
        peers = listen.peers,
        clients = listen.clients,
        admin = listen.admin,
        dev_plaintext = listen.dev_plaintext,
        certificates = quoted_path(&paths.certificates),
        context_keys = quoted_path(&paths.context_keys),
        log_path = quoted_path(&paths.log),
        index = quoted_path(&paths.index),
        // Earlier releases refuse the key, so it is written only if it is set.
        fragments = match &paths.fragments {
            Some(path) => format!("fragments = {}", quoted_path(path)),
            None => "# fragments = \"../disk/fragments\"".to_owned(),
        },
        encryption = match store.encryption {
            Some(encryption) => format!("encryption = {}", quoted(encryption.name())),
            None => "# encryption = \"dm-crypt\"".to_owned(),
        },
        segment_mib = store.segment_mib,
        table_mib = store.table_mib,
        index_mib = newer_setting("index_mib", store.index_mib, default.index_mib),
        index_cache_mib = store.index_cache_mib,
        bearing_hints_mib = store.bearing_hints_mib,
        spare_hints_mib = store.spare_hints_mib,
        spare_hints_minutes = store.spare_hints_minutes,
        scrub_mib_per_s = store.scrub_mib_per_s,
        scrub_days = store.scrub_days,
        floor = newer_setting(
            "background_floor_mib_per_s",
            store.background_floor_mib_per_s,
            default.background_floor_mib_per_s
        ),
        level = quoted(&log.level),
    );
    for member in &cluster.members {
        render_member(member, &mut out);
    }
    out
}

/// The default is commented out, because a release that does not know the key would refuse the file.
fn newer_setting(key: &str, value: u64, default: u64) -> String {
    format!("{}{key} = {value}", if value == default { "# " } else { "" })
}

fn render_member(member: &MemberConfig, out: &mut String) {
    let MemberConfig { id, name, addresses, zone, weight } = member;
    // Earlier releases reject this key, and so never take a machine for a zone.
    let machine = zone.machine().map_or(String::new(), |machine| {
        format!("# The machine that it shares with other nodes. It never changes.\nmachine = \"{machine}\"\n")
    });
    let zone = zone.name();
    let text = format_args!(
        r#"[[members]]
id = "{id}"
name = {name}
peers = {peers}
clients = {clients}
admin = {admin}
# The failure domain, such as a rack or a room. The replicas of a key are placed in different zones if there are enough.
zone = "{zone}"
{machine}# The node's share of the data, relative to the others: 1 to 1000.
weight = {weight}

"#,
        name = quoted(name),
        peers = quoted(&addresses.peers),
        clients = quoted(&addresses.clients),
        admin = quoted(&addresses.admin),
    );
    out.write_fmt(text).expect("writing to memory does not fail");
}

/// Quotes and escapes a TOML string.
fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}
