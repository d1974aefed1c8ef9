//! The client's error types.
//!
//! An error from a node is passed on unchanged. The client adds its own for connection failures and timeouts.
//! [`OperationError::is_not_applied`] says whether it is *certain* that nothing was written.

use std::io;
use std::sync::Arc;

use kvorum_protocol::access::AccessRefusal;
use kvorum_protocol::codec::{DecodeError, Invalid};
use kvorum_protocol::frame::FrameError;
use kvorum_protocol::message::OwnerCause;
use kvorum_protocol::message::{ErrorClass, RequestError};
use kvorum_protocol::{CertificateFault, OperationId};
use kvorum_ring::NodeId;

use crate::endpoint::Endpoint;

/// Why connecting to an endpoint failed. At most a greeting was sent.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The host name could not be resolved.
    #[error("the host name cannot be resolved ({0})")]
    Resolve(io::ErrorKind),
    /// The host name has no address.
    #[error("the host name has no address")]
    NoAddress,
    /// No TCP connection could be made.
    #[error("{0}")]
    Tcp(io::ErrorKind),
    /// No UDP socket could be opened on this machine.
    #[error("no UDP socket: {0}")]
    Udp(io::ErrorKind),
    /// The client rejected the node's certificate. Nothing was sent. A retry fails, too, until the certificate is renewed or the endpoint
    /// corrected.
    #[error("the node's certificate {fault}: {remedy} ({detail})", remedy = fault.remedy())]
    NodeCertificate {
        /// What is wrong with it.
        fault: CertificateFault,
        /// The message of the TLS library, with dates and names.
        detail: Arc<str>,
    },
    /// The node rejected the client's certificate. Nothing was sent. A retry fails, too, until it is renewed.
    #[error("the node does not accept our certificate: it {fault}: {remedy}", remedy = fault.remedy())]
    OwnCertificate {
        /// The fault, as far as the node's TLS alert identifies it.
        fault: CertificateFault,
    },
    /// The TLS handshake failed for a reason other than a certificate.
    #[error("TLS: {0}")]
    Tls(Arc<str>),
    /// The QUIC connection failed for a reason other than a certificate.
    #[error("QUIC: {0}")]
    Quic(quinn::ConnectionError),
    /// The identity cannot be used for QUIC, or the address cannot be dialled.
    #[error("QUIC cannot be set up with this identity and address")]
    QuicCrypto,
    /// Connecting exceeded [`limits::CONNECT_PATIENCE`](crate::limits::CONNECT_PATIENCE) or the request's deadline.
    #[error("no answer in time")]
    TimedOut,
    /// Plaintext is for loopback addresses only.
    #[error(
        "plaintext is allowed on loopback only: name the cluster's CA certificate in the config"
    )]
    PlaintextBeyondLoopback,
    /// TLS and QUIC need an identity.
    #[error("a certificate is needed: name it in the config")]
    IdentityNeeded,
    /// TLS and QUIC need the node's id.
    #[error("the node's id is needed: ID@HOST:PORT")]
    NodeIdNeeded,
    /// The connection ended during the greeting.
    #[error("the connection ended during the greeting ({0})")]
    Greeting(io::ErrorKind),
    /// The response is not a frame: the port belongs to another program, or expects TLS.
    #[error(
        "the server did not respond with the Kvorum protocol (if it requires TLS, name the cluster's CA certificate in the config)"
    )]
    NotFrames,
    /// The answer is a frame of another protocol.
    #[error("the server did not respond with the Kvorum protocol: {0}")]
    NotOurProtocol(DecodeError),
    /// The node refused the connection.
    #[error("{}", describe_refusal(.0))]
    Refused(RequestError),
    /// The node has a different id than expected.
    #[error("another node answered: {0}")]
    WrongNode(NodeId),
    /// A node of another cluster answered.
    #[error("a node of another cluster answered: {0}")]
    WrongCluster(Arc<str>),
    /// The node was unreachable a moment ago, and the client is backing off.
    #[error("it could not be reached a moment ago")]
    Resting,
}

impl ConnectError {
    /// Whether the node needs more members to tell whether the access token is new, wrong or expired. A retry may succeed.
    pub fn is_unchecked_token(&self) -> bool {
        matches!(self, ConnectError::Refused(error) if lacks_majority(error))
    }

    /// Whether the client's certificate is revoked. Its other faults may pass: a node's clock may be wrong, or it may lack a new CA.
    pub(crate) fn is_revoked_certificate(&self) -> bool {
        matches!(self, ConnectError::OwnCertificate { fault: CertificateFault::Revoked })
    }
}

/// Whether the access token was revoked or has expired. Any one member's word is final, because no lost disk causes this.
pub(crate) fn is_revoked_token(error: &RequestError) -> bool {
    let RequestError::Unauthenticated { reason } = error else { return false };
    matches!(reason, AccessRefusal::Revoked | AccessRefusal::Expired)
}

/// A greeting needs other nodes only if its token is unknown, or if the known clocks disagree about its expiry.
fn lacks_majority(refusal: &RequestError) -> bool {
    matches!(refusal, RequestError::Unavailable { .. } | RequestError::DeadlineExceeded)
}

fn describe_refusal(refusal: &RequestError) -> String {
    let has_clock_skew = matches!(refusal, RequestError::Unavailable { causes, .. }
        if causes.iter().any(|it| it.cause == OwnerCause::ClockSkew));
    if has_clock_skew {
        "the node knows too few clocks to tell whether the access token has expired".to_owned()
    } else if lacks_majority(refusal) {
        format!(
            "the node does not know the access token, and no majority of the members confirms that it has all tokens ({refusal})"
        )
    } else {
        format!("refused: {refusal}")
    }
}

/// Why connecting to the cluster or refreshing the topology failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    /// No endpoint responded. Lists each endpoint with its error.
    #[error("none of {} endpoints answered", .0.len())]
    NoNode(Vec<(Endpoint, ConnectError)>),
    /// A node answered, but not with a topology that can be used.
    #[error("{node} answered, but its topology cannot be used: {error}")]
    Topology {
        /// The node.
        node: NodeId,
        /// What is wrong.
        error: TopologyError,
    },
}

/// Why fetching the topology from a node failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TopologyError {
    /// The node answered with an error.
    #[error("{0}")]
    Answered(RequestError),
    /// The node did not answer.
    #[error("no answer")]
    NoAnswer,
    /// The response has an unexpected type.
    #[error("unexpected type of response")]
    UnexpectedAnswer,
    /// The layout does not decode: the node is of a later version.
    #[error("the layout does not decode")]
    Layout,
}

/// An operation that did not succeed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{kind}")]
pub struct OperationError {
    /// The operation id. Retry with it so that the write takes effect once.
    pub operation: OperationId,
    /// The number of attempts.
    pub attempts: u32,
    /// The write was a retry, so an earlier call may have applied it. `kind` describes only this call.
    pub retried: bool,
    /// What went wrong.
    pub kind: ErrorKind,
}

/// What went wrong with an operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ErrorKind {
    /// A node returned this error, which says whether the write may have been applied.
    #[error("{}", describe(error))]
    Answered {
        /// The node that answered.
        node: NodeId,
        /// Its answer.
        error: RequestError,
    },
    /// No node could be reached before the deadline. Nothing was applied.
    #[error("no node could be reached")]
    NoNode(Vec<(Endpoint, ConnectError)>),
    /// A write got no answer and may have been applied. Retry it under its operation id.
    #[error("no answer: it may have been applied")]
    OutcomeUnknown,
    /// A read, or a step of an upload before its finish, got no response in time. The key's value is unchanged.
    #[error("no answer before the deadline")]
    NoAnswer,
    /// The response has the wrong type for the request. A write may have been applied.
    #[error("{node} sent an unexpected type of response")]
    UnexpectedAnswer {
        /// The node.
        node: NodeId,
    },
    /// An argument is invalid. Nothing was sent.
    #[error("{0}")]
    Invalid(Invalid),
    /// The request does not fit into a frame. Nothing was sent.
    #[error("{0}")]
    TooLong(FrameError),
}

/// Formats a node's error. Replaces the advice to upgrade the client, since this client supports large values.
fn describe(error: &RequestError) -> String {
    match error {
        RequestError::LargeValue => {
            "the value is large: get it with `any_size`, and read it with `Bucket::open`".to_owned()
        }
        // Changes of buckets, tokens and layouts have no operation id to retry with.
        RequestError::OutcomeUnknown { operation: OperationId(0) } => "outcome unknown".to_owned(),
        error => error.to_string(),
    }
}

/// Why storing a value from a [`Source`](crate::Source) failed.
#[derive(Debug, thiserror::Error)]
pub enum PutError {
    /// A request failed. Its error says whether the key may hold the value.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// The source cannot be read. Nothing was applied.
    #[error("the value cannot be read: {0}")]
    Source(#[from] io::Error),
    /// The value has more parts than a manifest can name. Nothing was applied.
    #[error("the value is too large: at most 1 TiB")]
    TooLarge,
}

impl OperationError {
    /// The class of the error, which says what the caller may do.
    pub fn class(&self) -> ErrorClass {
        match &self.kind {
            ErrorKind::Invalid(_) | ErrorKind::TooLong(_) => ErrorClass::Usage,
            _ if self.retried => ErrorClass::Unknown,
            ErrorKind::Answered { error, .. } => error.class(),
            ErrorKind::NoNode(_) | ErrorKind::NoAnswer => ErrorClass::Unavailable,
            ErrorKind::OutcomeUnknown | ErrorKind::UnexpectedAnswer { .. } => ErrorClass::Unknown,
        }
    }

    /// Whether the value was replaced or deleted while its bytes were fetched.
    pub(crate) fn is_replaced(&self) -> bool {
        self.refusal() == Some(&RequestError::Replaced)
    }

    /// The error that a node returned for the last attempt, if any.
    pub fn refusal(&self) -> Option<&RequestError> {
        match &self.kind {
            ErrorKind::Answered { error, .. } => Some(error.of_attempt()),
            _ => None,
        }
    }

    /// Whether a long-running client should give up: the request is invalid, its bucket is gone, or its credentials are refused.
    pub fn is_permanent(&self) -> bool {
        let is_final = |error: &RequestError| {
            matches!(
                error,
                RequestError::NoSuchBucket
                    | RequestError::Forbidden { .. }
                    | RequestError::Unauthenticated { .. }
                    | RequestError::OldNode { .. }
            )
        };
        let refuses_for_good = |cause: &ConnectError| match cause {
            ConnectError::Refused(error) => is_final(error),
            cause => cause.is_revoked_certificate(),
        };
        match &self.kind {
            ErrorKind::NoNode(causes) => causes.iter().any(|(_, cause)| refuses_for_good(cause)),
            _ => self.class() == ErrorClass::Usage || self.refusal().is_some_and(is_final),
        }
    }

    /// Whether a node has refused the token or certificate as revoked, or the token as expired.
    pub(crate) fn is_revoked(&self) -> bool {
        let is_revoked = |cause: &ConnectError| match cause {
            ConnectError::Refused(error) => is_revoked_token(error),
            cause => cause.is_revoked_certificate(),
        };
        match &self.kind {
            ErrorKind::NoNode(causes) => causes.iter().any(|(_, cause)| is_revoked(cause)),
            _ => self.refusal().is_some_and(is_revoked_token),
        }
    }

    /// If the write's condition failed: the key's revision, or 0 if it has no value.
    pub fn failed_at_revision(&self) -> Option<u64> {
        match self.kind {
            ErrorKind::Answered { error: RequestError::ConditionFailed { revision }, .. } => {
                Some(revision)
            }
            _ => None,
        }
    }

    /// Whether it is certain that nothing was applied.
    pub fn is_not_applied(&self) -> bool {
        self.class() != ErrorClass::Unknown
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::OperationId;
    use kvorum_protocol::message::{ErrorClass, RequestError};
    use kvorum_ring::NodeId;

    use super::{ErrorKind, OperationError, describe};

    #[test]
    fn only_a_real_operation_id_is_offered_for_a_retry() {
        let text = |id| describe(&RequestError::OutcomeUnknown { operation: OperationId(id) });
        assert_eq!(text(0), "outcome unknown");
        assert!(text(7).contains("retry operation"));
    }

    #[test]
    fn a_failed_retry_is_never_reported_as_not_applied() {
        let overloaded = RequestError::Overloaded { retry_after_ms: 1 };
        let kinds = [
            ErrorKind::NoNode(Vec::new()),
            ErrorKind::Answered { node: NodeId(1), error: overloaded },
        ];
        for kind in kinds {
            let error = |retried| OperationError {
                operation: OperationId(1),
                attempts: 1,
                retried,
                kind: kind.clone(),
            };
            assert_eq!(error(false).class(), ErrorClass::Unavailable);
            assert!(error(false).is_not_applied());
            assert_eq!(error(true).class(), ErrorClass::Unknown);
            assert!(!error(true).is_not_applied());
        }
    }
}
