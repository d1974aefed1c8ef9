//! The gateway's limits, each with its reason. "S3" means that Amazon documents the same limit.

use std::time::Duration;

/// Open connections. Further ones wait in the kernel's queue.
pub(crate) const CONNECTIONS: usize = 1_024;

/// Connections to an admin port, and the time that each may take. Scrapers are few, and each asks once.
pub(crate) const ADMIN_CONNECTIONS: usize = 64;
pub(crate) const ADMIN_WITHIN: Duration = Duration::from_secs(5);

/// How often the nodes are asked for cluster time until they know it.
pub(crate) const CONFIRM_TIME_EVERY: Duration = Duration::from_secs(1);

/// How long cluster time may stay unknown before the gateway warns.
pub(crate) const CONFIRM_TIME_PATIENCE: Duration = Duration::from_secs(60);

/// A connection's read buffer, which also bounds a request's headers. A smaller one costs more system calls in a large put.
pub(crate) const BUFFER_BYTES: usize = 256 << 10;

/// The memory for the read buffers that connections keep between requests. A connection that would exceed it is closed after its response.
pub(crate) const KEPT_BUFFERS_BYTES: usize = 96 << 20;

/// The headers of a request. Each entry of an object's metadata takes one.
pub(crate) const HEADERS: usize = 512;

/// The memory that large bodies may reserve together.
pub(crate) const MEMORY_BYTES: usize = 336 << 20;

/// The part of it that signed requests may take: enough for 80 uploads or 64 downloads.
pub(crate) const SIGNED_MEMORY_BYTES: usize = 320 << 20;

/// The part that unsigned requests and forms may take, whose bodies may be read before their rights are known: enough for 48 downloads.
pub(crate) const UNSIGNED_MEMORY_BYTES: usize = 240 << 20;

/// Further memory for bodies of up to [`BUFFER_BYTES`].
pub(crate) const SMALL_MEMORY_BYTES: usize = 24 << 20;

/// A body of up to this size reserves nothing. The limit on connections bounds such memory.
pub(crate) const UNCOUNTED_BYTES: usize = 8 << 10;

/// The most that one body reserves: a piece with its parity and copies, or the XML that lists 10,000 parts.
pub(crate) const TRANSFER_BYTES: usize = 4 << 20;

/// The elements and texts of an XML body: enough for 10,000 parts with all checksums, each on its own line.
pub(crate) const XML_NODES: u32 = 250_000;

/// The distinct namespace prefixes of an XML body. SDKs use one or two.
pub(crate) const XML_NAMESPACES: usize = 8;

/// How long a request without a length waits for `100 Continue`. curl waits for that for a second.
pub(crate) const LATE_CONTINUE: Duration = Duration::from_millis(500);

/// How long a copy runs before the gateway answers 200 and sends blanks, as S3 does, and the interval of the blanks.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The same delay for a copy whose client needs the real status or the version id. It is below the timeouts of SDKs and proxies.
pub(crate) const LATE_KEEP_ALIVE: Duration = Duration::from_secs(15);

/// How long a request waits for memory before it gets `SlowDown`. Clients usually time out after 60 seconds.
pub(crate) const MEMORY_PATIENCE: Duration = Duration::from_secs(30);

/// The value for [`kvorum_client::Config::spare_pieces`]: four to eight transfers run at full speed.
pub const SPARE_PIECES: u16 = 16;

/// A POST form or a signed chunk, both of which stay in memory until they are checked.
pub(crate) const BUFFERED_BYTES: usize = 16 << 20;

/// The fields before the file of a POST form (S3).
pub(crate) const FORM_FIELDS_BYTES: usize = 20 << 10;

/// The unsent bytes in a connection's socket. Linux would buffer megabytes, so that a slow but steady reader would seem to read nothing.
#[cfg(target_os = "linux")]
pub(crate) const UNSENT_BYTES: u32 = 128 << 10;

/// A slower client uses up its idle timeout, so that it cannot hold memory for ever by sending a byte now and then.
pub(crate) const SLOWEST_BYTES_PER_S: u32 = 4 << 10;

/// How long unread input is discarded before a connection is closed. Closing at once would reset it, and the client would miss the error.
pub(crate) const LINGER: Duration = Duration::from_secs(20);

/// The connection is closed earlier if no input arrives for this long.
pub(crate) const LINGER_PAUSE: Duration = Duration::from_secs(2);

/// How long a stopping gateway waits for its requests. It is below the systemd unit's timeout.
pub(crate) const STOP_PATIENCE: Duration = Duration::from_secs(25);

/// How long an interrupted CreateBucket can be completed by repeating it. This outlasts the retries of SDKs.
pub(crate) const CREATION_AGE: Duration = Duration::from_secs(600);

/// How long keys, buckets and their configurations are cached.
pub(crate) const REFRESH: Duration = Duration::from_secs(1);

/// After this long without a refresh, the gateway refuses requests, because it may have missed a revocation.
pub(crate) const STALE: Duration = Duration::from_secs(15);

/// One put or part (S3).
pub(crate) const PUT_BYTES: u64 = 5 << 30;

/// The smallest part, except for the last (S3).
pub(crate) const LEAST_PART_BYTES: u64 = 5 << 20;

/// The highest part number (S3).
pub(crate) const PARTS: i32 = 10_000;

/// The entries of a page, the keys of a multi-delete, and the rules of a lifecycle configuration (S3).
pub(crate) const PAGE: usize = 1_000;

/// The keys whose histories a page of versions fetches first. They show how many more it needs.
pub(crate) const FIRST_HISTORIES: usize = 8;

/// A key (S3).
pub(crate) const KEY_BYTES: usize = 1_024;

/// The tags of a bucket, and those of an object (S3).
pub(crate) const BUCKET_TAGS: usize = 50;
pub(crate) const OBJECT_TAGS: usize = 10;

/// The list of an object's parts, which shares 4 KiB with its other metadata.
pub(crate) const PART_LIST_BYTES: usize = 1_024;

/// The lifetime of a presigned URL or form (S3).
pub(crate) const PRESIGNED_S: u32 = 7 * 86_400;

/// The difference between a client's clock and the gateway's (S3).
pub(crate) const SKEW_S: u32 = 15 * 60;

/// A gateway whose clock differs from cluster time by more is not ready, because it would soon refuse signatures.
pub(crate) const CLOCK_OFFSET: Duration = Duration::from_secs(10 * 60);

/// A file with a certificate chain or a key.
pub(crate) const TLS_FILE_BYTES: u64 = 1 << 20;

/// The records of a multipart upload expire when the cluster aborts it.
pub(crate) const UPLOAD_AGE: Duration = Duration::from_secs(30 * 86_400);

/// How often a call starts over because another write has intervened.
pub(crate) const CONFLICTS: usize = 16;

/// Concurrent deletes of one call. They share the nodes' syncs.
pub(crate) const DELETES_AT_ONCE: usize = 32;

/// The size of a bucket's CORS rules, and that of its tags. They share one inline value with its lifecycle rules.
pub(crate) const CONFIGURATION_BYTES: usize = 256 << 10;

/// The size of a bucket's lifecycle rules: enough for 1,000 ordinary ones.
pub(crate) const LIFECYCLE_BYTES: usize = 500 << 10;

/// The longest bucket policy, as at Amazon.
pub(crate) const POLICY_BYTES: usize = 20 * 1_024;
