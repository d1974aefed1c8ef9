//! Caches the cluster's members beside the config file, so that the config keeps working after all nodes that it lists are replaced.
//!
//! Cached members are not trusted: each must present a certificate for its id from the config's authority. The cache is valid only while
//! the config lists the same endpoints, so pointing the config at another cluster discards it. An unreadable or unwritable cache is
//! ignored.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use kvorum_client::{Endpoint, Topology, Transport};
use kvorum_ring::limits::MAX_MEMBERS;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use crate::connect::config_file::ClientConfig;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::read_text;

const HEADER: &str =
    "# The members that kv has seen. It rewrites this file, which may be deleted.\n";

/// The file's content. The Python, TypeScript and Go clients read it, too.
#[derive(Debug, Serialize, Deserialize)]
struct MembersText {
    /// The endpoints of the config file, without their schemes.
    configured: Vec<String>,
    /// `ID@HOST:PORT` of each member.
    members: Vec<String>,
    /// Whether the cluster has changed its first layout.
    #[serde(default)]
    has_later_layout: bool,
}

/// The file `CONFIG.members`.
#[derive(Debug, Clone)]
pub(crate) struct MembersFile {
    path: PathBuf,
    configured: Vec<Endpoint>,
    members: Vec<Endpoint>,
    has_later_layout: bool,
}

impl MembersFile {
    /// Reads the member cache of a config; `None` if the config has no CA certificate to verify the members with.
    pub(crate) fn of(config: &ClientConfig) -> Option<MembersFile> {
        config.identity.as_ref()?;
        let path = fs::canonicalize(&config.path).ok().filter(|path| path.is_file())?;
        let mut path = path.into_os_string();
        path.push(".members");
        Some(MembersFile::read(path.into(), config.endpoints.clone()))
    }

    fn read(path: PathBuf, configured: Vec<Endpoint>) -> MembersFile {
        let saved =
            read_text(&path).ok().and_then(|text| toml::from_str::<MembersText>(&text).ok());
        let saved = saved.filter(|saved| saved.configured == texts(&configured));
        let members = saved.iter().flat_map(|saved| &saved.members);
        let members = members.filter_map(|text| text.parse::<Endpoint>().ok());
        let members = members.filter(|member| member.node.is_some() && member.transport.is_none());
        let has_later_layout = saved.as_ref().is_some_and(|saved| saved.has_later_layout);
        MembersFile { members: members.collect(), has_later_layout, path, configured }
    }

    /// Refuses an initial member that has forgotten the later ones with its disk. It would answer as an empty cluster. The cached
    /// members were tried only if the node was found through the config file.
    pub(crate) fn check_not_forgotten_by(
        &self,
        topology: &Topology,
        is_by_config: bool,
    ) -> Outcome<()> {
        let cached = Vec::from_iter(self.members.iter().filter_map(|member| member.node));
        let is_back_at_start = self.has_later_layout && topology.layout.name().version == 1;
        let lacks_member = cached.iter().any(|node| topology.node(*node).is_none());
        // A first member that was replaced is only in the config file.
        let mut known = self.members.iter().chain(&self.configured);
        let is_of_this_cluster = known.any(|it| it.node == Some(topology.told_by));
        if !(is_back_at_start && lacks_member && is_of_this_cluster) {
            return Ok(());
        }
        let name = topology.name_of(topology.told_by);
        let message = format!(
            "node {name} may have lost its data: it does not know the members that joined later"
        );
        if !is_by_config {
            let advice = "Name another node, or leave out --endpoint and KVORUM_ENDPOINTS to try all members.";
            return Err(Failure::unavailable(message).advise(advice));
        }
        Err(Failure::unavailable(format!("{message}, and none of those answers")).advise(format!(
            "Start the other nodes. If they are lost for good, delete {} to use the cluster without their data.",
            self.path.display()
        )))
    }

    /// Whether any members are cached.
    pub(crate) fn is_saved(&self) -> bool {
        !self.members.is_empty()
    }

    /// The configured and cached endpoints, in the order to try them. Former members come last.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let is_member = |endpoint: &Endpoint| {
            endpoint.node.is_none()
                || self.members.iter().any(|member| member.node == endpoint.node)
        };
        let (mut endpoints, former): (Vec<_>, Vec<_>) =
            self.configured.iter().cloned().partition(is_member);
        let transport = self.configured.first().and_then(|first| first.transport);
        let transport = transport.filter(|transport| *transport != Transport::Plain);
        let members = self.members.iter().map(|member| Endpoint { transport, ..member.clone() });
        endpoints.extend(members.filter(|member| !self.configured.contains(member)));
        endpoints.extend(former);
        endpoints
    }

    /// Saves the members that a node reported. A node that was not found through the config file may belong to another cluster, so in that
    /// case the cached members are kept and come first.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn save(
        &self,
        seen: &[Endpoint],
        layout_version: u64,
        is_by_config: bool,
    ) -> io::Result<()> {
        if seen.iter().any(|member| member.transport == Some(Transport::Plain)) {
            return Ok(());
        }
        let saved = texts(&self.members);
        let mut members = if is_by_config { Vec::new() } else { saved.clone() };
        let new: Vec<String> = texts(seen).into_iter().filter(|it| !members.contains(it)).collect();
        members.extend(new);
        members.drain(..members.len().saturating_sub(2 * MAX_MEMBERS));
        let has_later_layout = self.has_later_layout || is_by_config && layout_version > 1;
        if members == saved && has_later_layout == self.has_later_layout {
            return Ok(());
        }
        let text = toml::to_string(&MembersText {
            configured: texts(&self.configured),
            members,
            has_later_layout,
        });
        let mut file = NamedTempFile::new_in(self.path.parent().unwrap_or(Path::new(".")))?;
        write!(file, "{HEADER}{}", text.map_err(io::Error::other)?)?;
        file.as_file().set_permissions(Permissions::from_mode(0o644))?;
        file.as_file().sync_all()?;
        file.persist(&self.path)?;
        Ok(())
    }
}

fn texts(endpoints: &[Endpoint]) -> Vec<String> {
    let text = |endpoint: &Endpoint| Endpoint { transport: None, ..endpoint.clone() }.to_string();
    endpoints.iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use kvorum_client::{Endpoint, Transport};
    use kvorum_ring::NodeId;

    use super::MembersFile;

    fn nodes(ids: &[u16]) -> Vec<Endpoint> {
        let node =
            |id: &u16| Endpoint { node: Some(NodeId((*id).into())), ..Endpoint::loopback(*id) };
        ids.iter().map(node).collect()
    }

    #[test]
    fn members_are_tried_before_former_ones_and_only_for_the_config_that_led_to_them() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file =
            |configured| MembersFile::read(directory.path().join("members"), nodes(configured));
        assert_eq!(file(&[1, 2]).endpoints(), nodes(&[1, 2]));
        file(&[1, 2]).save(&nodes(&[2, 3]), 1, true).expect("saved");
        assert_eq!(file(&[1, 2]).endpoints(), nodes(&[2, 3, 1]));
        assert_eq!(file(&[9]).endpoints(), nodes(&[9]), "another cluster");
        file(&[1, 2]).save(&nodes(&[4]), 1, false).expect("saved");
        assert_eq!(file(&[1, 2]).endpoints(), nodes(&[2, 3, 4, 1]));
        file(&[1, 2]).save(&nodes(&[4]), 1, true).expect("saved");
        let plain = Endpoint { transport: Some(Transport::Plain), ..nodes(&[5]).remove(0) };
        file(&[1, 2]).save(&[plain], 1, true).expect("ignored");
        assert_eq!(file(&[1, 2]).endpoints(), nodes(&[4, 1, 2]));
    }
}
