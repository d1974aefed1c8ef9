//! The process's limit on open files.
//!
//! Systems set a soft limit of about a thousand and a much higher hard limit. The node raises the former to the latter. If that is still
//! too low, it accepts fewer clients and logs a warning, because running out of descriptors would also break the log and peer connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::runtime::limits;

/// The lowest client connection limit.
const CLIENTS_MIN: u64 = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OpenFiles {
    pub(crate) limit: u64,
}

impl OpenFiles {
    /// Raises the limit as far as the system allows.
    pub(crate) fn raise() -> OpenFiles {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        if current != maximum
            && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        {
            tracing::info!(%error, ?current, ?maximum, "cannot raise the limit of open files");
        }
        // Read back the effective limit. `None` means unlimited.
        let files = OpenFiles { limit: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) };
        if let Some(advice) = files.advice() {
            tracing::warn!("{advice}");
        }
        files
    }

    /// The client connection limit that this many files allow.
    pub(crate) fn places(self) -> usize {
        let room = self.limit.saturating_sub(limits::OTHER_FILES).max(CLIENTS_MIN);
        usize::try_from(room).unwrap_or(usize::MAX).min(limits::CLIENTS)
    }

    /// A warning for the operator, if the file limit lowers the client connection limit.
    pub(crate) fn advice(self) -> Option<String> {
        let wanted = limits::OTHER_FILES + limits::CLIENTS as u64;
        let (limit, places, all) = (self.limit, self.places(), limits::CLIENTS);
        (limit < wanted).then(|| {
            format!(
                "only {limit} files may be open, so {places} clients can connect at once instead of {all}: raise the hard \
                 limit to {wanted} (ulimit -Hn, or LimitNOFILE of a systemd unit)"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Resource, getrlimit};

    use super::{CLIENTS_MIN, OpenFiles};
    use crate::runtime::limits;

    #[test]
    fn the_limit_is_what_the_system_allows_at_most() {
        let files = OpenFiles::raise();
        let limits = getrlimit(Resource::Nofile);
        assert_eq!(limits.current, limits.maximum);
        assert_eq!(files.limit, limits.current.unwrap_or(u64::MAX));
    }

    #[test]
    fn too_few_files_mean_fewer_clients_and_are_said() {
        let wanted = limits::OTHER_FILES + limits::CLIENTS as u64;
        let enough = OpenFiles { limit: wanted };
        assert_eq!((enough.places(), enough.advice()), (limits::CLIENTS, None));
        let scarce = OpenFiles { limit: limits::OTHER_FILES + 100 };
        assert_eq!(scarce.places(), 100);
        assert!(scarce.advice().unwrap().contains(&wanted.to_string()));
        assert_eq!(OpenFiles { limit: 10 }.places() as u64, CLIENTS_MIN);
    }
}
