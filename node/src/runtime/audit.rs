//! The audit log: administrative changes, removed versions and refusals, each with its caller.
//!
//! A change has one line before it starts, and one before its response is sent. So a node that crashes in between still names the caller.
//! Lines have the target `audit`. The subscriber limits those that are named `refusal`, because anyone can cause them.
//!
//! **Invariants.** No line has a secret, a digest or a value. Text from a client is quoted, so it cannot forge a line.

mod action;

use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::Rc;

use kvorum_protocol::message::PutOutcome;
use kvorum_protocol::{ErrorClass, Request, RequestError, Response, TokenId};
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::access::{AccessTokens, Caller, Shown};
use crate::runtime::audit::action::{Action, audited, serial_text};

/// A client as the transport knows it.
pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    pub(crate) shown: Shown,
    /// The serial number of its certificate, in hex.
    serial: Option<String>,
}

impl Origin {
    /// `chain` is verified, and may be empty.
    pub(crate) fn new(address: SocketAddr, shown: Shown, chain: &[CertificateDer<'_>]) -> Origin {
        let certificate = chain.first().and_then(|der| EndEntityCert::try_from(der).ok());
        let serial = certificate.map(|certificate| serial_text(certificate.serial()));
        Origin { address, shown, serial }
    }

    /// Logs a refused greeting. The client has only claimed to have this `token`.
    pub(crate) fn log_refused(&self, token: Option<TokenId>, error: &RequestError) {
        tracing::info!(
            name: "refusal", target: "audit",
            outcome = "refused", action = "connect", token = token.map(|id| id.to_string()),
            certificate = self.serial, address = %self.address, error = error.to_string(),
        );
    }
}

/// Logs a connection that has failed because of a certificate.
pub(crate) fn log_refused_certificate(address: SocketAddr, error: &dyn Display) {
    tracing::info!(
        name: "refusal", target: "audit",
        outcome = "refused", action = "connect", %address, error = error.to_string(),
    );
}

/// What the lines about one request have in common.
pub(crate) struct Entry {
    id: String,
    origin: Rc<Origin>,
    caller: Caller,
    token_name: Option<String>,
    action: Action,
}

/// Logs one line of an entry. The event's name must be a constant.
macro_rules! log {
    ($name:literal, $entry:expr, $outcome:expr, $error:expr) => {{
        let Entry { id, origin, caller, token_name, action } = $entry;
        let (caller, token) = match caller {
            Caller::Operator => ("operator", None),
            Caller::Gateway => ("gateway", None),
            Caller::Token(id) => ("token", Some(id.to_string())),
        };
        tracing::info!(
            name: $name, target: "audit",
            outcome = $outcome, action = action.name, bucket = action.bucket, key = action.key, detail = action.detail,
            caller, token, token_name, certificate = origin.serial, address = %origin.address, id, error = $error,
        );
    }};
}

impl Entry {
    /// Logs the start of a request that the caller may make. `None` if the request is not audited.
    pub(crate) fn start(
        origin: &Rc<Origin>,
        caller: Caller,
        access: &AccessTokens,
        request: &Request,
    ) -> Option<Box<Entry>> {
        let entry = Entry::new(origin, caller, access, audited(request.bare())?);
        log!("change", &entry, "started", None::<&str>);
        Some(Box::new(entry))
    }

    /// Logs a request that the caller may not make.
    pub(crate) fn log_refused(
        origin: &Rc<Origin>,
        caller: Caller,
        access: &AccessTokens,
        request: &Request,
        error: &RequestError,
    ) {
        let action = audited(request.bare()).unwrap_or_else(|| Action::of(request));
        let entry = Entry::new(origin, caller, access, action.brief());
        log!("refusal", &entry, "refused", error.to_string());
    }

    fn new(origin: &Rc<Origin>, caller: Caller, access: &AccessTokens, action: Action) -> Entry {
        let token = match caller {
            Caller::Token(id) => access.0.entries.get(&id),
            Caller::Operator | Caller::Gateway => None,
        };
        Entry {
            id: format!("{:016X}", rand::random::<u64>()),
            origin: origin.clone(),
            caller,
            token_name: token.map(|token| token.terms.name.to_string()),
            action,
        }
    }

    pub(crate) fn end(self, response: &Response) {
        let (outcome, error) = match response.bare() {
            Response::Error { error } if error.class() == ErrorClass::Unknown => {
                ("unknown", Some(error.to_string()))
            }
            Response::Error { error } => ("failed", Some(error.to_string())),
            Response::BatchPut(batch)
                if batch.outcomes.iter().any(|it| matches!(it, PutOutcome::Failed { .. })) =>
            {
                ("unknown", Some("some items have failed".to_owned()))
            }
            _ => ("done", None),
        };
        log!("change", &self, outcome, error);
    }

    pub(crate) fn end_unknown(self, reason: &str) {
        log!("change", &self, "unknown", reason);
    }
}
