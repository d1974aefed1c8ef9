//! Golden vectors: wire and disk formats never change, and every release reads the bytes of older ones.
//!
//! Compares `vectors/` (see its README) with `samples`. This command fills in new files and never changes existing bytes:
//! `KVORUM_WRITE_VECTORS=1 cargo test -p kvorum-protocol --test protocol vectors::`

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use kvorum_protocol::codec::{Surplus, Tagged, decode, encode};
use kvorum_protocol::frame::{read_message, write_frame, write_message};
use kvorum_protocol::limits::{CLIENT_FRAME_BYTES, WHY_PATIENCE_MS};
use kvorum_protocol::mergeable::{Stamped, State};
use kvorum_protocol::message::{
    Buckets, DiskRoom, GetDone, GetOutcome, Greeting, KeptCopy, Request, Response, TokenTerms,
    WhyDone,
};
use kvorum_protocol::{About, BucketSettings, Record, VersionSet};
use kvorum_ring::{ClassId, KeyHash, Layout};
use serde::Deserialize;

use crate::archive::varied_history;
use crate::readable::{Readable, unhex};
use crate::samples;

/// The files of `samples::requests`, in order.
const REQUESTS: &[&str] = &[
    "put-request",
    "get-request",
    "delete-request",
    "list-request",
    "batch-put-request",
    "batch-get-request",
    "topology-request",
    "status-request",
    "diag-request",
    "repair-request",
    "repair-key-request",
    "hints-request",
    "tasks-request",
    "tasks-floor-request",
    "tombstones-request",
    "why-request",
    "conflicts-request",
    "bucket-create-request",
    "bucket-set-request",
    "bucket-show-request",
    "bucket-list-request",
    "token-create-request",
    "token-list-request",
    "token-revoke-request",
    "certificate-revoke-request",
    "update-request",
    "update-map-request",
    "in-session-request",
    "update-join-request",
    "update-restore-request",
    "get-stored-request",
    "begin-upload-request",
    "place-part-request",
    "put-piece-request",
    "seal-part-request",
    "uploaded-parts-request",
    "finish-upload-request",
    "abort-upload-request",
    "discard-parts-request",
    "at-risk-request",
    "get-range-request",
    "uploads-request",
    "take-parts-request",
    "put-fragment-request",
    "locate-part-request",
    "cluster-request",
    "change-move-request",
    "change-cancel-request",
    "change-lose-request",
    "change-add-class-request",
    "change-allow-consensus-request",
    "change-start-catalog-request",
    "bucket-create-consensus-request",
    "delete-if-revision-request",
    "bucket-delete-request",
    "bucket-vacancy-request",
    "gateway-tokens-request",
    "get-versions-request",
    "list-versions-request",
    "edit-version-request",
    "list-digests-request",
    "get-state-request",
    "batch-get-state-request",
    "recent-keys-request",
    "put-version-request",
    "local-list-request",
    "update-replace-request",
    "token-export-request",
    "edit-version-retain-request",
    "edit-version-hold-request",
    "edit-version-bypass-request",
    "quota-set-request",
    "usage-request",
    "change-require-encryption-request",
];

/// The files of `samples::responses`, in order: an error of each code first.
const RESPONSES: &[&str] = &[
    "error-unavailable",
    "error-applied-below-w",
    "error-outcome-unknown",
    "error-overloaded",
    "error-bad-context",
    "error-no-such-bucket",
    "error-bucket-exists",
    "error-invalid-argument",
    "error-too-large",
    "error-too-many-siblings",
    "error-deadline-exceeded",
    "error-wrong-layout",
    "error-moved",
    "error-damaged",
    "error-not-allowed",
    "error-unsupported-version",
    "error-uncovered",
    "error-disk-full",
    "error-stopping",
    "error-unauthenticated",
    "error-forbidden",
    "error-no-such-token",
    "error-earlier-attempt-unknown",
    "error-clock-skew",
    "error-session-unmet",
    "error-large-value",
    "error-no-such-upload",
    "error-parts-missing",
    "error-replaced",
    "error-old-node",
    "error-change-refused",
    "error-memory-full",
    "error-condition-failed",
    "error-stale-operation",
    "error-bucket-not-empty",
    "error-bucket-being-removed",
    "error-no-such-version",
    "error-too-many-versions",
    "error-needs-upload",
    "error-bucket-changed",
    "error-locked",
    "error-quota-exceeded",
    "error-of-a-later-version",
    "done-response",
    "put-response",
    "get-response",
    "list-response",
    "batch-put-response",
    "batch-get-response",
    "topology-response",
    "status-response",
    "diag-response",
    "repair-response",
    "hints-response",
    "tasks-response",
    "tombstones-response",
    "why-response",
    "conflicts-response",
    "buckets-response",
    "tokens-response",
    "revocation-lists-response",
    "update-response",
    "merged-response",
    "batch-merged-response",
    "in-session-response",
    "stored-response",
    "placed-response",
    "piece-response",
    "sealed-response",
    "uploaded-parts-response",
    "range-response",
    "unverified-range-response",
    "uploads-response",
    "get-large-response",
    "at-risk-response",
    "part-holders-response",
    "cluster-response",
    "versions-response",
    "version-page-response",
    "digests-response",
    "state-response",
    "batch-state-response",
    "recent-response",
    "exported-tokens-response",
    "usage-response",
];

/// The files of `samples::greetings`, in order.
const GREETINGS: &[&str] = &["hello", "welcome", "refused", "hello-with-token"];

/// Messages that gained fields after a release, with the number of their newest file.
const APPENDED: &[(&str, u32)] = &[
    ("status-response", 8),
    ("why-response", 6),
    ("get-response", 4),
    ("batch-get-response", 4),
    ("in-session-response", 4),
    ("stored-response", 4),
    ("repair-response", 2),
    ("tasks-response", 2),
    ("put-request", 3),
    ("get-request", 2),
    ("get-stored-request", 2),
    ("get-state-request", 2),
    ("get-range-request", 2),
    ("in-session-request", 2),
    ("batch-put-request", 3),
    ("batch-get-request", 2),
    ("update-request", 4),
    ("update-map-request", 4),
    ("update-join-request", 4),
    ("update-restore-request", 4),
    ("merged-response", 2),
    ("batch-merged-response", 2),
    ("finish-upload-request", 3),
    ("get-large-response", 3),
    ("list-request", 2),
    ("conflicts-request", 2),
    ("uploads-request", 2),
    ("list-response", 2),
    ("conflicts-response", 2),
    ("bucket-create-request", 5),
    ("bucket-set-request", 5),
    ("bucket-create-consensus-request", 5),
    ("buckets-response", 5),
    ("token-create-request", 2),
    ("tokens-response", 2),
    ("cluster-response", 2),
    ("begin-upload-request", 2),
    ("topology-response", 2),
    ("versions-response", 3),
    ("version-page-response", 3),
    ("digests-response", 2),
    ("state-response", 4),
    ("batch-state-response", 3),
    ("put-response", 2),
    ("batch-put-response", 2),
    ("welcome", 2),
    ("update-replace-request", 2),
    ("put-version-request", 2),
];

/// The number of a message's newest vector file.
fn newest(name: &str) -> u32 {
    APPENDED.iter().find(|(appended, _)| *appended == name).map_or(1, |(_, number)| *number)
}

/// The request id of every vector that is not a greeting.
const REQUEST_ID: u64 = 258;

/// A message's file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MessageVector {
    /// The message type, which determines the meaning of the tag: `greeting`, `request` or `response`.
    message: String,
    frame: Readable,
    hex: Vec<String>,
    surplus_hex: Vec<String>,
}

/// A layout and the expected placement of sample keys.
#[derive(Deserialize)]
struct RoutingVector {
    layout_hex: Vec<String>,
    keys: Vec<RoutedKey>,
}

#[derive(Deserialize)]
struct RoutedKey {
    bucket: String,
    key_hex: String,
    hash: String,
    class: u8,
    partition: u32,
    owners: Vec<String>,
    fallbacks: Vec<String>,
}

fn unprotected_settings() -> BucketSettings {
    BucketSettings {
        lock: None,
        has_policy: false,
        quota: None,
        ..samples::bucket_settings().settings
    }
}

/// An encoded sample of each stored format, with the name of its vector.
fn stored_formats() -> Vec<(&'static str, Vec<u8>)> {
    let (mut record, mut doubted) = (Vec::new(), Vec::new());
    samples::record().encode(&mut record);
    Record { in_doubt: true, ..samples::record() }.encode(&mut doubted);
    let agreed = BucketSettings { inline_bytes: None, ..unprotected_settings() };
    let gossiped = BucketSettings { revision: None, ..agreed.clone() };
    let mut fenced = samples::versions::version_set();
    fenced.set_bucket_revision(300);
    let mut with_generation = samples::record_key();
    with_generation.bucket = with_generation.bucket.with_generation(17);
    let states = samples::states();
    let mut things: Vec<(&str, Vec<u8>)> =
        states.iter().map(|(name, state)| (*name, state.encode().to_vec())).collect();
    things.extend([
        ("record-2", record),
        ("record-3", doubted),
        ("record-key-1", samples::record_key().to_index_bytes()),
        ("record-key-2", with_generation.to_index_bytes()),
        ("version-set-1", encode(&samples::version_set()).to_vec()),
        ("version-set-with-uploads-3", encode(&samples::uploads()).to_vec()),
        ("version-set-with-agreement-2", encode(&samples::versions::version_set()).to_vec()),
        ("version-set-with-agreement-3", encode(&fenced).to_vec()),
        ("version-set-with-archive-1", encode(&varied_history(2, 10)).to_vec()),
        ("live-digest-1", samples::version_set().live_digest().0.to_be_bytes().to_vec()),
        ("context-1", samples::context().to_vec()),
        (
            "bucket-settings-1",
            BucketSettings { state: None, ..gossiped.clone() }.to_bytes().to_vec(),
        ),
        ("bucket-settings-2", gossiped.to_bytes().to_vec()),
        ("bucket-settings-3", agreed.to_bytes().to_vec()),
        ("bucket-settings-4", unprotected_settings().to_bytes().to_vec()),
        ("bucket-settings-5", samples::bucket_settings().settings.to_bytes().to_vec()),
        ("version-set-with-lock-1", encode(&samples::protection::version_set()).to_vec()),
        ("token-scope-1", encode(&samples::versions::scope()).to_vec()),
        ("token-terms-2", encode(&samples::token_terms()).to_vec()),
        ("stamped-value-1", samples::stamped().encode().to_vec()),
    ]);
    things
}

fn path(name: &str, ending: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("vectors").join(name).with_extension(ending)
}

fn text(name: &str, ending: &str) -> String {
    fs::read_to_string(path(name, ending)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn is_writing() -> bool {
    option_env!("KVORUM_WRITE_VECTORS").is_some()
}

/// Lines of 32 bytes.
fn hex_lines(bytes: &[u8]) -> Vec<String> {
    let line = |line: &[u8]| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    bytes.chunks(32).map(line).collect()
}

fn hex(bytes: &[u8]) -> String {
    hex_lines(bytes).iter().map(|line| format!("{line}\n")).collect()
}

fn stored(name: &str) -> Bytes {
    unhex(&text(name, "hex")).into()
}

fn message_vector(name: &str) -> MessageVector {
    serde_json::from_str(&text(name, "json")).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Fills in the bytes of a file that was written by hand without them.
fn complete(name: &str) {
    let vector = message_vector(name);
    let mut text = text(name, "json");
    for (field, surplus, given) in
        [("hex", false, &vector.hex), ("surplus_hex", true, &vector.surplus_hex)]
    {
        if given.is_empty() {
            let lines = hex_lines(&framed(&vector.frame, surplus)).join("\",\n    \"");
            text = text.replacen(
                &format!("\"{field}\": []"),
                &format!("\"{field}\": [\n    \"{lines}\"\n  ]"),
                1,
            );
        }
    }
    fs::write(path(name, "json"), text).expect("written");
}

fn framed(frame: &Readable, surplus: bool) -> Vec<u8> {
    let mut out = Vec::new();
    write_frame(&mut out, CLIENT_FRAME_BYTES, |writer| frame.write(surplus, writer)).expect("fits");
    out
}

/// Checks that a vector's readable form, bytes and Rust value agree, with and without extra fields.
fn check<M: Tagged + PartialEq + Debug>(
    kind: &str,
    name: &str,
    request_id: u64,
    sample: &M,
    plain: impl Fn(M) -> M,
) {
    let name = &format!("{name}-{}", newest(name));
    if is_writing() {
        complete(name);
    }
    let vector = message_vector(name);
    assert_eq!(vector.message, kind, "{name}");
    let mut written = Vec::new();
    write_message(&mut written, CLIENT_FRAME_BYTES, request_id, sample).expect("fits");
    assert_eq!(vector.hex, hex_lines(&written), "{name}: what is written has changed");
    assert_eq!(vector.hex, hex_lines(&framed(&vector.frame, false)), "{name}: words and bytes");
    let surplus = framed(&vector.frame, true);
    assert_eq!(vector.surplus_hex, hex_lines(&surplus), "{name}: words and bytes with a surplus");
    for bytes in [written, surplus] {
        let (id, read) = read_message::<M>(Bytes::from(bytes).slice(4..))
            .unwrap_or_else(|bad| panic!("{name}: {bad:?}"));
        assert_eq!((id, &plain(read)), (request_id, sample), "{name}");
    }
}

/// Bucket settings preserve unknown fields, so strip them before comparing.
fn plain_request(mut request: Request) -> Request {
    if let Request::BucketCreate(set) | Request::BucketSet(set) = &mut request {
        set.bucket.settings.surplus = Surplus::NONE;
    }
    request
}

fn plain_response(mut response: Response) -> Response {
    if let Response::Buckets(done) = &mut response {
        done.buckets.iter_mut().for_each(|bucket| bucket.settings.surplus = Surplus::NONE);
    }
    response
}

#[test]
fn every_message_is_written_and_read_as_its_vector_says() {
    let (requests, responses) = (samples::requests(), samples::responses());
    let greetings = samples::greetings();
    assert_eq!(REQUESTS.len(), requests.len(), "a file for each request");
    assert_eq!(RESPONSES.len(), responses.len(), "a file for each response");
    assert_eq!(GREETINGS.len(), greetings.len(), "a file for each greeting");
    for (name, sample) in REQUESTS.iter().zip(&requests) {
        check::<Request>("request", name, REQUEST_ID, sample, plain_request);
    }
    for (name, sample) in RESPONSES.iter().zip(&responses) {
        check::<Response>("response", name, REQUEST_ID, sample, plain_response);
    }
    for (name, sample) in GREETINGS.iter().zip(&greetings) {
        check::<Greeting>("greeting", name, 0, sample, |greeting| greeting);
    }
}

#[test]
fn a_key_is_found_in_a_layout_as_the_vector_says() {
    let vector: RoutingVector = serde_json::from_str(&text("routing-1", "json")).expect("a vector");
    let layout: Layout =
        rmp_serde::from_slice(&unhex(&vector.layout_hex.concat())).expect("a layout");
    assert!(vector.keys.len() >= 8);
    for key in vector.keys {
        let hash = KeyHash::of(key.bucket.as_bytes(), &unhex(&key.key_hex));
        assert_eq!(hex(&hash.to_bytes()).trim(), key.hash);
        assert_eq!(layout.partitions().partition_of(hash).0, key.partition);
        let preference = layout.preference_of(ClassId(key.class), hash).expect("a class");
        let owners: Vec<String> = preference.owners().map(|node| node.to_string()).collect();
        let fallbacks: Vec<String> = preference.fallbacks().map(|node| node.to_string()).collect();
        assert_eq!((owners, fallbacks), (key.owners, key.fallbacks));
    }
}

#[test]
fn stored_formats_encode_to_their_golden_bytes() {
    for (name, bytes) in stored_formats() {
        if is_writing() && !path(name, "hex").exists() {
            fs::write(path(name, "hex"), hex(&bytes)).expect("written");
        }
        assert_eq!(hex(&stored(name)), hex(&bytes), "{name} has changed");
    }
}

#[test]
fn stored_formats_decode_from_their_golden_bytes() {
    let quorum_hint = Record { spare: false, ..samples::record() };
    assert_eq!(Record::decode(stored("record-1")), Ok(quorum_hint));
    assert_eq!(Record::decode(stored("record-2")), Ok(samples::record()));
    let opened = samples::KEYS.open(samples::key_hash(), &stored("context-1"));
    assert_eq!(opened, Ok(samples::clock()));
    for (name, state) in samples::states() {
        assert_eq!(State::decode(stored(name)), Ok(state), "{name}");
    }
    assert_eq!(Stamped::decode(stored("stamped-value-1")), Ok(samples::stamped()));
    // Re-encoding must give the same bytes, or owners on different releases would disagree.
    let uploads: VersionSet = decode(stored("version-set-with-uploads-1")).expect("a set");
    assert_eq!(encode(&uploads), stored("version-set-with-uploads-1"));
    let later: VersionSet = decode(stored("version-set-with-uploads-2")).expect("a set");
    assert_eq!(uploads.live_digest(), later.live_digest());
    assert_eq!(
        decode(stored("version-set-with-agreement-1")),
        Ok(samples::consensus::version_set())
    );
    let without_limits = TokenTerms { in_flight: None, rate: None, ..samples::token_terms() };
    assert_eq!(decode(stored("token-terms-1")), Ok(without_limits));
}

/// Decodes an older release's message into the current type.
fn decode_older<M: Tagged>(name: &str) -> M {
    let bytes = Bytes::from(unhex(&message_vector(name).hex.concat()));
    read_message::<M>(bytes.slice(4..)).unwrap_or_else(|bad| panic!("{name}: {bad:?}")).1
}

#[test]
fn an_older_node_reports_no_floor() {
    let mut tasks = samples::tasks();
    tasks.floor_bytes_per_s = None;
    assert_eq!(decode_older::<Response>("tasks-response-1"), Response::Tasks(tasks));
}

#[test]
fn older_releases_report_fewer_bucket_settings() {
    let mut bucket = samples::bucket_settings();
    bucket.settings = unprotected_settings();
    let listed = Response::Buckets(Buckets { buckets: vec![bucket.clone()] });
    assert_eq!(decode_older::<Response>("buckets-response-4"), listed);
    bucket.settings.inline_bytes = None;
    let listed = Response::Buckets(Buckets { buckets: vec![bucket.clone()] });
    assert_eq!(decode_older::<Response>("buckets-response-3"), listed);
    bucket.settings.revision = None;
    let listed = Response::Buckets(Buckets { buckets: vec![bucket] });
    assert_eq!(decode_older::<Response>("buckets-response-2"), listed);
}

#[test]
fn messages_of_older_releases_decode_with_defaults() {
    let mut status = samples::status();
    status.peers.iter_mut().for_each(|peer| peer.is_ahead = false);
    (status.catalog, status.node.store) = (None, 0);
    (status.departed, status.cancelled_changes) = (Vec::new(), 0);
    status.long_histories = None;
    (status.corrupt_records, status.corrupt_keys, status.log) = (0, Vec::new(), None);
    status.large.iter_mut().for_each(|large| (large.has_new_disk, large.unreadable) = (false, 0));
    assert_eq!(decode_older::<Response>("status-response-6"), Response::Status(status.clone()));
    status.node.certificate_errors = None;
    assert_eq!(decode_older::<Response>("status-response-5"), Response::Status(status.clone()));
    (status.node.disk_fault, status.large) = (None, None);
    assert_eq!(decode_older::<Response>("status-response-4"), Response::Status(status.clone()));
    (status.node.index_bytes, status.node.index_limit_bytes) = (0, 0);
    assert_eq!(decode_older::<Response>("status-response-3"), Response::Status(status.clone()));
    status.tasks.iter_mut().for_each(|task| task.waits_for = None);
    assert_eq!(decode_older::<Response>("status-response-2"), Response::Status(status.clone()));
    let node = &mut status.node;
    (node.disk_free_bytes, node.disk) = (0, DiskRoom::Unknown(0));
    (node.clock_ahead_ms, node.clock_behind_ms) = (0, 0);
    for peer in &mut status.peers {
        (peer.hinted_keys, peer.hinted_ms) = (0, 0);
        (peer.may_lack, peer.uncompared) = (false, false);
    }
    assert_eq!(decode_older::<Response>("status-response-1"), Response::Status(status));
    let mut cluster = samples::change::cluster_done();
    cluster.members.iter_mut().for_each(|member| member.is_unlisted = false);
    assert_eq!(decode_older::<Response>("cluster-response-1"), Response::Cluster(cluster));
    let mut why = samples::why::why_done();
    assert_eq!(decode_older::<Response>("why-response-5"), Response::Why(why.clone()));
    if let KeptCopy::Record(record) = &mut why.testimonies[0].owned {
        record.ballots = None;
    }
    assert_eq!(decode_older::<Response>("why-response-4"), Response::Why(why.clone()));
    why.unchanged_ms = None;
    assert_eq!(decode_older::<Response>("why-response-3"), Response::Why(why.clone()));
    assert_eq!(decode_older::<Response>("why-response-2"), Response::Why(why.clone()));
    let why = WhyDone { took_ms: WHY_PATIENCE_MS, ..why };
    assert_eq!(decode_older::<Response>("why-response-1"), Response::Why(why));
    // The first format has no large values.
    let place = RESPONSES.iter().position(|response| *response == "repair-response");
    let mut repaired = samples::responses()[place.expect("a response")].clone();
    if let Response::Repair(done) = &mut repaired {
        done.large = None;
    }
    assert_eq!(decode_older::<Response>("repair-response-1"), repaired);
}

#[test]
fn older_messages_have_no_metadata() {
    for name in [
        "get",
        "batch-get",
        "in-session",
        "stored",
        "merged",
        "batch-merged",
        "get-large",
        "list",
        "conflicts",
        "digests",
    ] {
        let name = format!("{name}-response");
        let place = RESPONSES.iter().position(|response| **response == name);
        let mut sample = samples::responses()[place.expect("a response")].clone();
        downgrade_response(&mut sample);
        // The file before the newest has metadata, but no locks.
        let has_locks = message_text(&name).contains("\"lock\"");
        for number in 1..newest(&name) - u32::from(has_locks) {
            assert_eq!(decode_older::<Response>(&format!("{name}-{number}")), sample, "{name}");
        }
    }
    for (name, sample) in REQUESTS.iter().zip(&mut samples::requests()) {
        downgrade_request(sample);
        if newest(name) > 1 {
            assert_eq!(&decode_older::<Request>(&format!("{name}-1")), sample, "{name}");
        }
    }
}

fn message_text(name: &str) -> String {
    text(&format!("{name}-{}", newest(name)), "json")
}

/// Removes metadata, common prefixes and the uncovered partitions of digests.
fn downgrade_response(response: &mut Response) {
    let strip = |done: &mut GetDone| {
        done.values
            .iter_mut()
            .for_each(|value| (value.about, value.left_out) = (About::default(), None));
    };
    match response {
        Response::Get(done) | Response::Stored(done) => strip(done),
        Response::List(done) | Response::Conflicts(done) => done.prefixes.clear(),
        Response::Digests(page) => page.uncovered.clear(),
        Response::Merged(done) => done.written_ms = None,
        Response::InSession { response, .. } => downgrade_response(response),
        Response::BatchGet(done) => done.outcomes.iter_mut().for_each(|outcome| match outcome {
            GetOutcome::Done(done) => strip(done),
            GetOutcome::Merged(done) => done.written_ms = None,
            GetOutcome::Failed { .. } => {}
        }),
        other => panic!("{other:?} tells of no values"),
    }
}

/// Removes metadata and the newer options.
fn downgrade_request(request: &mut Request) {
    match request {
        // This request has always had metadata.
        Request::Put(put) if matches!(put.replaces, kvorum_protocol::Replaces::Version { .. }) => {
            put.about.lock = None
        }
        Request::Put(put) => put.about = About::default(),
        Request::BatchPut(batch) => batch.about = Vec::new(),
        Request::FinishUpload(finish) => finish.about = About::default(),
        Request::List(list) => (list.delimiter, list.quorum) = (Bytes::new(), false),
        Request::Get(get) => get.about_only = false,
        Request::GetState(get) => get.manifests_through = None,
        Request::GetRange(get) => get.unverified = false,
        Request::BucketCreate(set) | Request::BucketSet(set) => {
            (set.bucket.settings.state, set.bucket.settings.revision) = (None, None);
            let settings = &mut set.bucket.settings;
            (settings.inline_bytes, settings.lock) = (None, None);
            (settings.has_policy, settings.quota) = (false, None);
        }
        Request::TokenCreate(create) => create.scope = Default::default(),
        Request::InSession { request, .. } => downgrade_request(request),
        _ => {}
    }
}

#[test]
fn no_vector_is_forgotten() {
    let messages = REQUESTS.iter().chain(RESPONSES).chain(GREETINGS);
    let files = messages
        .flat_map(|name| (1..=newest(name)).map(move |number| format!("{name}-{number}.json")));
    let mut names: BTreeSet<String> = files.collect();
    names.extend(stored_formats().iter().map(|(name, _)| format!("{name}.hex")));
    // Earlier revisions of stored formats.
    let others = [
        "README.md",
        "record-1.hex",
        "routing-1.json",
        "token-terms-1.hex",
        "version-set-with-agreement-1.hex",
        "version-set-with-uploads-1.hex",
        "version-set-with-uploads-2.hex",
    ];
    names.extend(others.map(|name| name.to_owned()));
    let directory = fs::read_dir(path("x", "").with_file_name("")).expect("the directory");
    let found: BTreeSet<String> = directory
        .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
        .collect();
    assert_eq!(found, names);
}
