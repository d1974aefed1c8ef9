//! Reloads renewed certificates while the node runs.
//!
//! The node polls its certificate files, so no signal is needed and any way of replacing them works. Changed content must be the same in
//! two consecutive polls, because several files cannot be replaced atomically. It is then validated as at startup. A failure is logged
//! once, and the old credentials stay in use.
//!
//! Revocation lists also come from the cluster metadata. They are enforced at once, whatever state the files are in.
//!
//! New handshakes use the new credentials. Open connections stay open unless their certificate was revoked. The node warns 30, 7 and 1 days
//! before its certificate expires, and when it has expired.
//!
//! **Not here:** context keys and settings, which are read only at startup.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kvorum_protocol::message::CertificateErrors;
use kvorum_ring::NodeId;
use quinn::Endpoint;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{MissedTickBehavior, interval};

use crate::identity::{
    CLIENT_NAME, CredentialFiles, Credentials, CredentialsError, ExpiryStage, GATEWAY_NAME,
    METRICS_FILE, METRICS_NAME, PeerName, REVOKED_FILE,
};
use crate::runtime::clock::Clock;
use crate::runtime::error::RunError;
use crate::runtime::limits;
use crate::runtime::metrics::Meters;
use crate::runtime::tls::{Current, Security};

/// A node's id and the directory of its certificate files.
#[derive(Clone)]
pub(crate) struct Home {
    pub(crate) node: NodeId,
    pub(crate) directory: PathBuf,
}

impl Home {
    /// Parses the files and checks that they belong to this node.
    ///
    /// # Errors
    /// The credentials are invalid.
    pub(crate) fn credentials(&self, files: &CredentialFiles) -> Result<Credentials, RunError> {
        let credentials = Credentials::parse(&self.directory, files)?;
        let configured = self.node;
        match PeerName::of(&credentials.chain())? {
            PeerName::Node(node) if node == configured => Ok(credentials),
            PeerName::Node(node) => {
                Err(RunError::OtherNode { configured, certified: node.to_string() })
            }
            PeerName::Client => {
                Err(RunError::OtherNode { configured, certified: CLIENT_NAME.to_owned() })
            }
            PeerName::Gateway => {
                Err(RunError::OtherNode { configured, certified: GATEWAY_NAME.to_owned() })
            }
            PeerName::Scraper => {
                Err(RunError::OtherNode { configured, certified: METRICS_NAME.to_owned() })
            }
        }
    }
}

/// The result of one poll.
enum Look {
    /// Nothing to do: the files are unchanged, still changing, or already reported as invalid.
    Same,
    /// The files have changed and are valid.
    Renewed(Box<Security>),
    /// The files have changed and are invalid, for this reason.
    Refused(String),
}

/// Compares the credentials on disk with those in use.
struct Comparison {
    home: Home,
    used: CredentialFiles,
    /// The revocation lists in the cluster metadata.
    spread: Vec<Bytes>,
    /// The result of the previous poll, if it differed from `used`.
    last: Option<Result<CredentialFiles, String>>,
    /// The last reported error. Cleared when the files are usable again.
    said: Option<String>,
}

impl Comparison {
    fn look(&mut self, found: Result<CredentialFiles, CredentialsError>, now: SystemTime) -> Look {
        let found = found.map_err(|error| error.to_string());
        if found.as_ref() == Ok(&self.used) {
            (self.last, self.said) = (None, None);
            return Look::Same;
        }
        if self.last.as_ref() != Some(&found) {
            self.last = Some(found);
            return Look::Same;
        }
        // Unchanged for two polls, so the update is complete.
        let checked = found.and_then(|files| {
            let security = self.check(&files, now).map_err(|error| error.to_string())?;
            Ok((files, security))
        });
        match checked {
            Ok((files, security)) => {
                self.used = files;
                (self.last, self.said) = (None, None);
                Look::Renewed(Box::new(security))
            }
            Err(error) if self.said.as_ref() == Some(&error) => Look::Same,
            Err(error) => {
                self.said = Some(error.clone());
                Look::Refused(error)
            }
        }
    }

    fn check(&self, files: &CredentialFiles, now: SystemTime) -> Result<Security, RunError> {
        let mut credentials = self.home.credentials(files)?;
        if files.has_other_list_than(&self.used) && credentials.revoked().lists().is_empty() {
            let path = self.home.directory.join(REVOKED_FILE);
            return Err(CredentialsError::ForeignList(path).into());
        }
        credentials.revoke(&self.spread);
        credentials.check(now)?;
        Security::of(&credentials)
    }
}

/// The QUIC endpoints on which renewed credentials are installed.
pub(crate) struct Endpoints {
    /// Where nodes connect.
    pub(crate) peers: Endpoint,
    /// Where clients connect over QUIC.
    pub(crate) clients: Endpoint,
}

/// Watches and reloads a node's credentials.
pub(crate) struct Renewal {
    comparison: Comparison,
    security: watch::Sender<Rc<Security>>,
    warned: ExpiryStage,
}

impl Renewal {
    /// Loads the credentials at startup. They must belong to the cluster, but may be expired or not yet valid, because the clock or the
    /// certificate can be fixed while the node runs.
    ///
    /// # Errors
    /// What is wrong with the credentials.
    pub(crate) fn begin(home: Home, now: SystemTime) -> Result<(Renewal, Current), RunError> {
        use kvorum_protocol::CertificateFault::{Expired, NotYetValid};
        let used = CredentialFiles::read(&home.directory)?;
        let credentials = home.credentials(&used)?;
        match credentials.check(now) {
            Err(error @ CredentialsError::Fault(Expired | NotYetValid)) => {
                tracing::error!(%error, "peers and clients will refuse this node's certificate");
            }
            checked => checked?,
        }
        let (security, current) = watch::channel(Rc::new(Security::of(&credentials)?));
        let comparison = Comparison { home, used, spread: Vec::new(), last: None, said: None };
        Ok((Renewal { comparison, security, warned: ExpiryStage::Far }, current))
    }

    /// Enforces the cluster's revocation lists at once, then starts the task that watches the files and the lists.
    pub(crate) fn spawn(
        mut self,
        clock: Clock,
        mut lists: watch::Receiver<Vec<Bytes>>,
        endpoints: Endpoints,
        meters: Rc<Meters>,
    ) -> JoinHandle<()> {
        let now = move || SystemTime::UNIX_EPOCH + Duration::from_millis(clock.now().wall_ms);
        if let Some(security) = self.enforce(lists.borrow_and_update().clone()) {
            self.install(security, &endpoints);
        }
        spawn_local(async move {
            let mut looks = interval(limits::CREDENTIALS_LOOKED_AT_EVERY);
            looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                self.warn(clock.now().wall_ms);
                meters.credentials.errors.replace(self.errors(now()));
                let renewed = tokio::select! {
                    Ok(()) = lists.changed() => self.enforce(lists.borrow_and_update().clone()),
                    _ = looks.tick() => self.look(now(), &meters).await,
                };
                if let Some(security) = renewed {
                    self.install(security, &endpoints);
                }
            }
        })
    }

    /// Notes the cluster's revocation lists. Returns new credentials if they revoke more than is enforced.
    fn enforce(&mut self, lists: Vec<Bytes>) -> Option<Security> {
        if lists == self.comparison.spread {
            return None;
        }
        let current = self.security.borrow().clone();
        let mut credentials = current.credentials.clone();
        credentials.revoke(&lists);
        self.comparison.spread = lists;
        if credentials.revoked() == current.credentials.revoked() {
            return None;
        }
        Security::of(&credentials)
            .inspect(|_| tracing::info!("the cluster's revocation lists are enforced"))
            .inspect_err(|error| tracing::error!(%error, "a revocation list cannot be enforced"))
            .ok()
    }

    /// Reads the files. Returns new credentials if they have changed and can be used.
    async fn look(&mut self, now: SystemTime, meters: &Meters) -> Option<Security> {
        let directory = self.comparison.home.directory.clone();
        // A hung disk must not block this thread.
        let found = spawn_blocking(move || CredentialFiles::read(&directory)).await.ok()?;
        match self.comparison.look(found, now) {
            Look::Same => None,
            Look::Renewed(security) => {
                meters.credentials.taken();
                tracing::info!("renewed certificates are in use");
                self.warned = ExpiryStage::Far;
                Some(*security)
            }
            Look::Refused(error) => {
                meters.credentials.refused();
                let directory = self.directory().display();
                tracing::error!(
                    %directory, error,
                    "the changed certificates cannot be used; the previous ones stay in use"
                );
                None
            }
        }
    }

    fn install(&self, security: Security, endpoints: &Endpoints) {
        endpoints.peers.set_server_config(Some(security.peers.clone()));
        endpoints.clients.set_server_config(Some(security.clients_quic.clone()));
        self.security.send_replace(Rc::new(security));
    }

    /// The current certificate errors, for status, readiness and metrics.
    fn errors(&self, now: SystemTime) -> CertificateErrors {
        let credentials = &self.security.borrow().credentials;
        let in_use = credentials.fault(now).map(|fault| format!("{fault}: {}", fault.remedy()));
        let metrics = credentials.metrics_fault(now).filter(|_| in_use.is_none());
        let metrics = metrics.map(|fault| format!("{METRICS_FILE} {fault}: {}", fault.remedy()));
        CertificateErrors { in_use, files: self.comparison.said.clone().or(metrics) }
    }

    fn directory(&self) -> &Path {
        &self.comparison.home.directory
    }

    /// Logs the approaching expiry once per stage.
    fn warn(&mut self, now_ms: u64) {
        let expires_at_ms = self.security.borrow().expires_at_ms;
        let stage = ExpiryStage::at(expires_at_ms, now_ms);
        if stage > self.warned {
            let directory = self.directory().display();
            match stage {
                ExpiryStage::Over => tracing::error!(
                    %directory,
                    "this node's certificate has expired: no new connection will be accepted; kv cert renew makes a new one"
                ),
                _ => tracing::warn!(
                    %directory, days = days_left(expires_at_ms, now_ms),
                    "this node's certificate expires soon; kv cert renew makes a new one"
                ),
            }
        }
        self.warned = stage;
    }
}

fn days_left(expires_at_ms: u64, now_ms: u64) -> u64 {
    expires_at_ms.saturating_sub(now_ms) / (24 * 3_600 * 1_000)
}

#[cfg(test)]
mod tests;
