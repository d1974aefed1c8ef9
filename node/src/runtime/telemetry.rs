//! Tracing spans for requests.
//!
//! Client requests and forwarded requests get a span at level `debug`. Replica reads and writes get one at `trace`. The engine itself logs
//! nothing. A span records the request's origin, operation, bucket and partition, and its events record arrival and outcome. The subscriber
//! chooses the level and format.

use kvorum_protocol::{Request, Response};
use kvorum_ring::{KeyHash, NodeId, PartitionCount};
use tracing::Span;
use tracing::field::{Empty, display};

use crate::peer_message::PeerMessage;
use crate::runtime::listener::ClientNumber;

/// The span of a client's request.
pub(crate) fn request_span(
    client: ClientNumber,
    request_id: u64,
    request: &Request,
    partitions: PartitionCount,
) -> Span {
    let span = tracing::debug_span!(
        "request",
        client = client.0,
        request_id,
        kind = request.name(),
        operation = Empty,
        bucket = Empty,
        partition = Empty,
    );
    describe(&span, request, partitions);
    span
}

fn forwarded_span(peer: NodeId, hops: u8, request: &Request, partitions: PartitionCount) -> Span {
    let span = tracing::debug_span!(
        "forwarded",
        %peer,
        hops,
        kind = request.name(),
        operation = Empty,
        bucket = Empty,
        partition = Empty
    );
    describe(&span, request, partitions);
    span
}

/// The span of a peer's request. Replies get none.
pub(crate) fn peer_span(peer: NodeId, message: &PeerMessage, partitions: PartitionCount) -> Span {
    match message {
        PeerMessage::Forward { request, hops, .. } => {
            forwarded_span(peer, *hops, request, partitions)
        }
        PeerMessage::Replicate { key, .. } | PeerMessage::Accept { key, .. } => {
            tracing::trace_span!("replicate", %peer, bucket = %key.bucket, partition = key.partition.0)
        }
        PeerMessage::Fetch { key, .. } => {
            tracing::trace_span!("fetch", %peer, bucket = %key.bucket, partition = key.partition.0)
        }
        PeerMessage::Hold { held, .. } => {
            let key = &held.key;
            tracing::trace_span!("hold", %peer, bucket = %key.bucket, partition = key.partition.0)
        }
        PeerMessage::Deliver { key, .. } => {
            tracing::trace_span!("deliver", %peer, bucket = %key.bucket, partition = key.partition.0)
        }
        PeerMessage::ScanDeleted { .. } | PeerMessage::Scan { .. } => {
            tracing::trace_span!("scan", %peer)
        }
        PeerMessage::Ask { .. } => tracing::trace_span!("ask", %peer),
        PeerMessage::Explain { key, .. } => {
            tracing::trace_span!("explain", %peer, bucket = %key.bucket, partition = key.partition.0)
        }
        PeerMessage::Collect { step, .. } => tracing::trace_span!("reclaim", %peer, ?step),
        PeerMessage::Prune { key } => {
            tracing::trace_span!("prune", %peer, bucket = %key.bucket, partition = key.partition.0)
        }
        PeerMessage::AskClock => tracing::trace_span!("clock", %peer),
        PeerMessage::Offer { .. } => tracing::trace_span!("offer", %peer),
        PeerMessage::Propose { ballot, .. } => tracing::debug_span!("propose", %peer, ?ballot),
        PeerMessage::Hello
        | PeerMessage::Epoch { .. }
        | PeerMessage::Edits { .. }
        | PeerMessage::AskPosition
        | PeerMessage::AskUsage { .. }
        | PeerMessage::Usage { .. }
        | PeerMessage::UsageTotals { .. }
        | PeerMessage::Position { .. }
        | PeerMessage::Confirm { .. }
        | PeerMessage::Confirmed { .. }
        | PeerMessage::AskFloor { .. }
        | PeerMessage::Floor { .. }
        | PeerMessage::Stalled
        | PeerMessage::Voted { .. }
        | PeerMessage::AskDuty
        | PeerMessage::Duty { .. }
        | PeerMessage::Lacking { .. }
        | PeerMessage::Replicated { .. }
        | PeerMessage::Accepted { .. }
        | PeerMessage::Clock { .. }
        | PeerMessage::Delivered { .. }
        | PeerMessage::Fetched { .. }
        | PeerMessage::Explained { .. }
        | PeerMessage::Collected { .. }
        | PeerMessage::NotExplained { .. }
        | PeerMessage::Forwarded { .. }
        | PeerMessage::Stamped { .. }
        | PeerMessage::Answered { .. }
        | PeerMessage::Scanned { .. } => Span::none(),
    }
}

/// Logs how a request ended.
pub(crate) fn answered(span: &Span, response: &Response) {
    span.in_scope(|| match response {
        Response::Error { error } => tracing::debug!(%error, "answered"),
        _ => tracing::debug!("answered"),
    });
}

fn describe(span: &Span, request: &Request, partitions: PartitionCount) {
    if span.is_disabled() {
        return;
    }
    if let Some(options) = request.options() {
        span.record("operation", display(&options.operation));
    }
    if let Some((bucket, key)) = request.key() {
        let hash = KeyHash::of(bucket.as_bytes(), key.as_bytes());
        span.record("bucket", display(bucket));
        span.record("partition", partitions.partition_of(hash).0);
    }
}
