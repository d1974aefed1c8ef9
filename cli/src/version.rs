//! `kv version`: identifies this build.

use serde::Serialize;

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::Output;

/// The version of this binary and how it was built.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Version {
    version: &'static str,
    /// Set by `build.rs`. Uncommitted changes are not detected.
    commit: Option<&'static str>,
    protocol: u16,
    profile: &'static str,
    target: String,
    planted_bugs: bool,
}

impl Version {
    pub(crate) fn of_this_binary() -> Version {
        Version {
            version: env!("CARGO_PKG_VERSION"),
            commit: option_env!("KVORUM_COMMIT").filter(|commit| !commit.is_empty()),
            protocol: kvorum_protocol::PROTOCOL_VERSION,
            profile: if cfg!(debug_assertions) { "debug" } else { "release" },
            target: format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
            planted_bugs: cfg!(feature = "planted"),
        }
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Version { version, commit, protocol, profile, target, planted_bugs } = self;
        let commit = commit.unwrap_or("unknown");
        write!(
            formatter,
            "kv {version} (commit {commit}, protocol {protocol}, {target}, {profile} build)"
        )?;
        if *planted_bugs {
            formatter.write_str(", WITH PLANTED BUGS: for kv sim and kv chaos only")?;
        }
        Ok(())
    }
}

pub(crate) fn run(output: Output) -> Outcome<ExitCode> {
    let version = Version::of_this_binary();
    if output.is_json() {
        output.json(&version)?;
    } else {
        output.line(&version.to_string())?;
    }
    Ok(ExitCode::Success)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Version;

    #[test]
    fn text_and_json_show_the_commit_if_it_is_known() {
        for (commit, text) in [(Some("0123456789ab"), "0123456789ab"), (None, "unknown")] {
            let version = Version { version: "1.2.3", commit, ..Version::of_this_binary() };
            assert!(version.to_string().starts_with(&format!("kv 1.2.3 (commit {text}, ")));
            assert_eq!(json!(version).get("commit"), Some(&json!(commit)));
        }
    }
}
