//! A sample of every message and stored type, for the encoding tests.

pub(crate) mod change;
pub(crate) mod consensus;
pub(crate) mod protection;
pub(crate) mod versions;
mod watch;
pub(crate) mod why;

use bytes::Bytes;
use kvorum_protocol::codec::Surplus;
use kvorum_protocol::mergeable::{
    Event, FieldChange, Joined, JoinedField, Operation, Stamped, State,
};
use kvorum_protocol::message::{
    AccessRefusal, ArgumentKind, AtRiskPage, BatchGet, BatchGetDone, BatchPut, BatchPutDone,
    BeginUpload, Bucket, BucketRequest, BucketRevision, BucketSet, BucketSettings, Buckets,
    CatalogList, CatalogState, CatalogStatus, CertificateErrors, CertificateRevoke, ChangeRefusal,
    CorruptKey, Delete, DepartedNode, Diag, DiagSection, Diagnosis, DiskFault, DiskRoom,
    ExportedToken, ExportedTokens, Features, FinishUpload, Get, GetDone, GetOutcome, GetRange,
    GetValue, Greeting, Hello, HintsAsk, HintsDone, LargeValueStatus, LayoutLabel, LimitKind, List,
    ListAtRisk, ListDone, ListItem, ListedToken, LocatePart, LogStatus, LongHistories, LongHistory,
    MergedDone, Needed, NodeStatus, Nothing, OpenUpload, OwnerCause, OwnerFailure, PartHolders,
    PeerStatus, PieceDone, PlacePart, Placed, Put, PutDone, PutItem, PutOutcome, PutPiece,
    RangeDone, ReclaimState, Repair, RepairDone, RepairHolding, RepairTarget, RepairedOwner,
    RepairedValue, Request, RequestError, RequestOptions, Response, RevocationLists, SealPart,
    Sealed, StatusDone, TakeParts, TargetHints, Task, TaskKind, TaskState, TaskStatus, TasksAsk,
    TasksDone, TokenCreate, TokenRevoke, TokenTerms, Tokens, TombstonesDone, TopologyDone,
    TopologyNode, UnverifiedRange, Update, UpdateDone, UploadRequest, UploadedPart, UploadedParts,
    Uploads, ValueAtRisk, ValueCount, WaitingTombstones, Welcome, Why,
};
use kvorum_protocol::{
    About, AccessToken, Actor, BucketName, Change, Clock, Coding, ContentHash, Context,
    ContextError, ContextKeys, Description, Dot, EncodedSet, Finish, Grant, Key, Manifest, Mark,
    OperationId, Part, PartId, PartPlace, Record, RecordKey, Replaces, Rights, Run, Session,
    SessionToken, SetDigest, Space, TokenId, VersionSet,
};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionCount, PartitionId};

pub(crate) const OPERATION: OperationId = OperationId(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff);
pub(crate) const NODE: NodeId = NodeId(0xf0e0_d0c0_b0a0_9080_7060_5040_3020_1000);
pub(crate) const KEYS: ContextKeys = ContextKeys { current: [7; 32], previous: Some([6; 32]) };

pub(crate) fn bucket() -> BucketName {
    "default".parse().expect("a bucket name")
}

pub(crate) fn key(text: &str) -> Key {
    Key::new(text.to_owned()).expect("a key")
}

pub(crate) fn clock() -> Clock {
    Clock::of([(Actor(1), 300), (Actor(0xfeed_face_cafe_beef), 2)])
}

/// The hash of the key of [`context`].
pub(crate) fn key_hash() -> KeyHash {
    KeyHash::of(bucket().as_bytes(), key("greeting").as_bytes())
}

pub(crate) fn context() -> Context {
    KEYS.seal(key_hash(), &clock())
}

pub(crate) fn value(text: &'static str) -> Change {
    Change::Value { bytes: Bytes::from_static(text.as_bytes()), expires_at_ms: None }
}

pub(crate) const WRITTEN_MS: u64 = 1_750_000_000_000;

/// Metadata with every field set.
pub(crate) fn about() -> About {
    let tags = [("place", "Lisbon"), ("year", "2024")];
    let tags = tags.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let description =
        Description { content_type: Some("text/plain".to_owned()), ..Description::of_tags(tags) };
    About {
        written_ms: Some(WRITTEN_MS),
        description: Some(description.into()),
        lock: Some(protection::LOCK.into()),
    }
}

/// Two siblings, one of which replaced something, an expiry, and a delete that nothing replaced.
pub(crate) fn version_set() -> VersionSet {
    let known = Clock::of([(Actor(9), 1)]);
    let mut set = VersionSet::from_parts(known.clone(), Vec::new(), Vec::new(), Surplus::NONE)
        .expect("a valid set");
    let expiring = Change::Value {
        bytes: Bytes::from_static(b"expires"),
        expires_at_ms: Some(1_800_000_000_000),
    };
    let steps = [
        (Actor(0x1111_2222_3333_4444), Replaces::Latest, value("first")),
        (Actor(0x1111_2222_3333_4444), Replaces::Latest, value("second")),
        (Actor(0xaaaa_bbbb_cccc_dddd), Replaces::Nothing, expiring),
        (Actor(0xaaaa_bbbb_cccc_dddd), Replaces::Context { context: known }, Change::Delete),
    ];
    for (number, (actor, replaces, change)) in steps.into_iter().enumerate() {
        set =
            set.mint(actor, replaces, change, OperationId(number as u128 + 1)).expect("minted").set;
    }
    set
}

/// An open upload beside a large value.
pub(crate) fn uploads() -> VersionSet {
    let mut set = VersionSet::empty();
    let manifest = Manifest { parts: vec![part()] };
    let finish = Finish { upload: UPLOAD, manifest, expires_at_ms: Some(1_800_000_000_000) };
    let steps = [
        (UPLOAD, Change::Begin { begun_ms: BEGUN_MS }),
        (UPLOAD, Change::Finish(finish.into())),
        (Actor(7), Change::Begin { begun_ms: BEGUN_MS }),
    ];
    for (number, (actor, change)) in steps.into_iter().enumerate() {
        let operation = OperationId(number as u128 + 1);
        set = set
            .mint_about(actor, Replaces::Latest, change, operation, about().without_lock())
            .expect("minted")
            .set;
    }
    set
}

pub(crate) fn record_key() -> RecordKey {
    RecordKey::new(ClassId(0), PartitionCount::default(), bucket(), key("greeting"))
}

pub(crate) fn record() -> Record {
    Record {
        mark: Some(Mark { actor: Actor(0xaaaa_bbbb_cccc_dddd), run: Run(3) }),
        hinted_for: vec![NODE, NodeId(5)],
        spare: true,
        ..Record::new(record_key().in_space(Space::Hinted), EncodedSet::new(&version_set()))
    }
}

/// One state of each CRDT type: the join of concurrent operations by two actors.
pub(crate) fn states() -> Vec<(&'static str, State)> {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    let change = |name, change| FieldChange { name: bytes(name), change };
    let elements = |texts: &[&'static str]| texts.iter().copied().map(bytes).collect();
    let fields = vec![
        change("logins", Operation::Increment { by: 3 }),
        change("name", Operation::Assign { value: bytes("Ada") }),
        change("tags", Operation::Add { elements: elements(&["new"]) }),
    ];
    let kinds = [
        (
            "counter-state-1",
            [
                Operation::Increment { by: 300 },
                Operation::Decrement { by: 1 },
                Operation::Increment { by: 7 },
            ],
        ),
        (
            "set-state-1",
            [
                Operation::Add { elements: elements(&["apple", "pear"]) },
                Operation::Remove { elements: elements(&["pear"]) },
                Operation::Add { elements: elements(&["plum"]) },
            ],
        ),
        (
            "register-state-1",
            [
                Operation::Assign { value: bytes("first") },
                Operation::Assign { value: bytes("second") },
                Operation::Assign { value: bytes("other") },
            ],
        ),
        (
            "map-state-1",
            [
                Operation::Fields { changes: fields },
                Operation::Fields { changes: vec![change("name", Operation::Clear)] },
                Operation::Fields {
                    changes: vec![change("logins", Operation::Decrement { by: 1 })],
                },
            ],
        ),
    ];
    let state = |operations: [Operation; 3]| {
        let [first, second, concurrent] = operations;
        let event = |actor, counter, operation| Event {
            dot: Dot::new(Actor(actor), counter),
            operation: OperationId(operation),
        };
        let begun =
            State::before(&first).expect("empty").applied(event(1, 1, 1), &first).expect("applies");
        let one = begun.applied(event(1, 4, 2), &second).expect("applies");
        let other = begun.applied(event(u64::MAX, 1, 3), &concurrent).expect("applies");
        one.join(&other).expect("one kind")
    };
    kinds.into_iter().map(|(name, operations)| (name, state(operations))).collect()
}

pub(crate) fn stamped() -> Stamped {
    Stamped { at_ms: 1_800_000_000_000, value: Bytes::from_static(b"the last one") }
}

pub(crate) fn options() -> RequestOptions {
    RequestOptions {
        r: Some(2),
        strict: true,
        deadline_ms: 1_500,
        ..RequestOptions::new(OPERATION)
    }
}

pub(crate) fn put() -> Request {
    Request::Put(Put {
        bucket: bucket(),
        key: key("greeting"),
        value: Bytes::from_static(b"hello"),
        replaces: Replaces::Context { context: context() },
        options: options(),
        expires_at_ms: Some(1_800_000_000_000),
        ttl_ms: None,
        about: about(),
    })
}

pub(crate) fn get() -> Request {
    Request::Get(Get { about_only: true, ..Get::new(bucket(), key("greeting"), options()) })
}

/// A session that has seen one version.
pub(crate) fn session() -> SessionToken {
    let mut session = Session::default();
    let dot = Dot::new(Actor(0x1111_2222_3333_4444), 3);
    session.add(KeyHash::of(bucket().as_bytes(), key("greeting").as_bytes()), &[dot]);
    session.token()
}

const BUCKET_REVISION: BucketRevision =
    BucketRevision { catalog: 0x1234_5678, generation: 17, number: 300, is_closed: false };

pub(crate) fn bucket_settings() -> Bucket {
    let settings = BucketSettings {
        class: ClassId(1),
        r: Some(1),
        w: Some(3),
        state: Some(versions::STATE),
        revision: Some(BUCKET_REVISION),
        inline_bytes: Some(256 << 10),
        lock: Some(protection::BUCKET_LOCK),
        has_policy: true,
        quota: Some(protection::QUOTA),
        ..BucketSettings::default()
    };
    Bucket { name: bucket(), settings }
}

pub(crate) fn token() -> AccessToken {
    AccessToken::new(TokenId(0x0123_4567_89ab_cdef), [0x5a; 32])
}

pub(crate) fn token_terms() -> TokenTerms {
    TokenTerms {
        name: "orders".parse().expect("a token's name"),
        digest: token().digest(),
        grants: vec![
            Grant { bucket: Some(bucket()), rights: Rights::READ | Rights::WRITE },
            Grant { bucket: None, rights: Rights::READ },
        ],
        created_at_ms: 1_790_000_000_000,
        expires_at_ms: Some(1_800_000_000_000),
        in_flight: Some(64),
        rate: Some(1_000),
    }
}

fn listed_token() -> ListedToken {
    let TokenTerms { name, grants, created_at_ms, expires_at_ms, in_flight, rate, .. } =
        token_terms();
    ListedToken {
        id: token().id(),
        name,
        grants,
        created_at_ms,
        expires_at_ms,
        revoked_at_ms: Some(1_795_000_000_000),
        scope: versions::scope(),
        in_flight,
        rate,
    }
}

fn exported_tokens() -> Response {
    let exported = ExportedToken {
        id: token().id(),
        terms: token_terms(),
        scope: versions::scope(),
        revoked_at_ms: Some(1_795_000_000_000),
    };
    Response::ExportedTokens(ExportedTokens { tokens: vec![exported] })
}

fn batch_put() -> Request {
    let items =
        [("a", Replaces::Latest), ("b", Replaces::Nothing)].map(|(name, replaces)| PutItem {
            key: key(name),
            value: Bytes::from_static(b"v"),
            replaces,
            operation: OPERATION,
            expires_at_ms: None,
            ttl_ms: None,
        });
    let about = vec![about()];
    Request::BatchPut(BatchPut { about, ..BatchPut::new(bucket(), items.into(), options()) })
}

pub(crate) fn requests() -> Vec<Request> {
    let mut requests = vec![
        put(),
        get(),
        Request::Delete(Delete {
            bucket: bucket(),
            key: key("greeting"),
            replaces: Replaces::Latest,
            options: RequestOptions::new(OPERATION),
        }),
        Request::List(List {
            bucket: bucket(),
            prefix: Bytes::from_static(b"gre"),
            after: Some(key("green")),
            limit: 100,
            partial: true,
            options: options(),
            delimiter: Bytes::from_static(b"/"),
            quorum: true,
        }),
        batch_put(),
        Request::BatchGet(BatchGet::new(bucket(), vec![key("a"), key("b")], options())),
        Request::Topology(Nothing {}),
        Request::Status(Nothing {}),
        Request::Diag(Diag { sections: vec!["store".to_owned()] }),
        Request::Repair(Repair {
            target: RepairTarget::Partition {
                class: ClassId(0),
                partition: PartitionId(4_095),
                from: KeyHash(0xfff << 116 | 1),
            },
            options: options(),
        }),
        Request::Repair(Repair {
            target: RepairTarget::Key { bucket: bucket(), key: key("greeting") },
            options: options(),
        }),
        Request::Hints(HintsAsk { paused: Some(true) }),
        Request::Tasks(tasks_ask()),
        Request::TasksFloor { bytes_per_s: 64 << 20 },
        Request::Tombstones(Nothing {}),
        Request::Why(Why { bucket: bucket(), key: key("greeting"), options: options() }),
        conflicts_request(),
        Request::BucketCreate(BucketSet { bucket: bucket_settings() }),
        Request::BucketSet(BucketSet { bucket: bucket_settings() }),
        Request::BucketShow(BucketRequest { name: bucket() }),
        Request::BucketList(Nothing {}),
        Request::TokenCreate(TokenCreate {
            id: token().id(),
            terms: token_terms(),
            scope: versions::scope(),
        }),
        Request::TokenList(Nothing {}),
        Request::TokenRevoke(TokenRevoke { id: token().id(), revoked_at_ms: 1_800_000_000_000 }),
        Request::CertificateRevoke(CertificateRevoke { list: Bytes::from_static(b"a list") }),
        update(Operation::Increment { by: 300 }),
        update(every_change()),
        Request::InSession { session: session(), request: Box::new(get()) },
        update(Operation::Join { state: states()[0].1.encode() }),
        update(Operation::Restore {
            stamped: stamped().encode(),
            expires_at_ms: Some(1_900_000_000_000),
        }),
        Request::GetStored(Get::new(bucket(), key("greeting"), options())),
    ];
    let later =
        consensus::requests().into_iter().chain(versions::requests()).chain(watch::requests());
    requests.extend(of_uploads().into_iter().chain(change::requests()).chain(later));
    requests.extend([Request::LocalList { list: CatalogList::Buckets }, replacement()]);
    requests.push(Request::TokenExport(Nothing {}));
    [requests, protection::requests()].concat()
}

/// A restore that replaces what was read.
fn replacement() -> Request {
    let stamped = stamped().encode();
    let restore = Operation::Restore { stamped, expires_at_ms: Some(1_900_000_000_000) };
    let Request::Update(restore) = update(restore) else { unreachable!("it is an update") };
    Request::Update(Update { replaces: Some(context()), ..restore })
}

const UPLOAD: Actor = Actor(0x1111_2222_3333_4444);

const BEGUN_MS: u64 = 1_700_000_000_000;

fn coding() -> Coding {
    Coding { data: 4, parity: 2, piece_bytes: 4 << 20 }
}

fn place() -> PartPlace {
    let holders = vec![NODE, NodeId(5), NodeId(6), NODE, NodeId(5), NodeId(6)];
    let (id, partition) = (PartId(0x5555), PartitionId(4_095));
    PartPlace { id, number: 0, partition, coding: coding(), holders }
}

/// A part with the one piece `hello`.
fn part() -> Part {
    let hash = ContentHash::of_part(&[ContentHash::of_piece(b"hello")]);
    Part { id: PartId(0x5555), partition: PartitionId(4_095), coding: coding(), length: 5, hash }
}

fn range((bucket, key, options): (BucketName, Key, RequestOptions)) -> GetRange {
    let (offset, length) = (1, 3);
    GetRange {
        bucket,
        key,
        upload: UPLOAD,
        part: part(),
        offset,
        length,
        options,
        unverified: true,
    }
}

/// One request of each kind for large values.
fn of_uploads() -> Vec<Request> {
    let (bucket, key, options) = (bucket(), key("greeting"), options());
    let upload = UploadRequest {
        bucket: bucket.clone(),
        key: key.clone(),
        upload: UPLOAD,
        options: options.clone(),
    };
    let UploadRequest { bucket, key, options, .. } = upload.clone();
    let named = || (bucket.clone(), key.clone(), options.clone());
    let begin = |(bucket, key, options)| BeginUpload { bucket, key, options, ttl_ms: None };
    let place_part =
        |(bucket, key, options)| PlacePart { bucket, key, upload: UPLOAD, number: 0, options };
    let piece = |(bucket, key, options)| {
        let (place, bytes) = (place(), Bytes::from_static(b"hello"));
        PutPiece { bucket, key, upload: UPLOAD, place, piece: 0, bytes, options }
    };
    let seal = |(bucket, key, options)| SealPart {
        bucket,
        key,
        upload: UPLOAD,
        place: place(),
        length: 5,
        options,
    };
    let finish = |(bucket, key, options)| FinishUpload {
        bucket,
        key,
        upload: UPLOAD,
        parts: vec![part()],
        replaces: Replaces::Latest,
        options,
        expires_at_ms: None,
        ttl_ms: Some(60_000),
        about: About::default(),
    };
    let take =
        |(bucket, key, options)| TakeParts { bucket, key, upload: UPLOAD, from: Actor(7), options };
    let list = |(bucket, _, options)| {
        let (prefix, after) = (Bytes::from_static(b"gre"), None);
        let (delimiter, quorum) = (Bytes::new(), false);
        List { bucket, prefix, after, limit: 100, partial: false, options, delimiter, quorum }
    };
    vec![
        Request::BeginUpload(begin(named())),
        Request::PlacePart(place_part(named())),
        Request::PutPiece(piece(named())),
        Request::SealPart(seal(named())),
        Request::UploadedParts(upload.clone()),
        Request::FinishUpload(finish(named())),
        Request::AbortUpload(upload.clone()),
        Request::DiscardParts(upload),
        Request::AtRisk(ListAtRisk {
            after: Some(Bytes::from_static(b"page")),
            options: options.clone(),
        }),
        Request::GetRange(range(named())),
        Request::Uploads(list(named())),
        Request::TakeParts(take(named())),
        Request::PutFragment(piece(named()).fragments(ContentHash::of_piece(b"hello")).remove(1)),
        Request::LocatePart(LocatePart { bucket, key, upload: UPLOAD, part: part(), options }),
    ]
}

/// The responses to those requests, except `PutDone`.
fn answers_of_uploads() -> Vec<Response> {
    let mut large = get_done();
    large.values[0].value = Bytes::new();
    large.values[0].large = Some(Manifest { parts: vec![part()] });
    let open = OpenUpload { key: key("greeting"), upload: UPLOAD, begun_ms: BEGUN_MS };
    let uploads = Uploads { uploads: vec![open], next: Some(key("greeting")), uncovered: vec![] };
    let parts = vec![UploadedPart { number: 0, part: part() }];
    let lost =
        ValueAtRisk { bucket: bucket(), key: key("greeting"), upload: UPLOAD, is_lost: true };
    vec![
        Response::Placed(Placed { place: place() }),
        Response::Piece(PieceDone { hash: ContentHash::of_piece(b"hello") }),
        Response::Sealed(Sealed { part: part() }),
        Response::UploadedParts(UploadedParts { parts }),
        Response::Range(RangeDone { bytes: Bytes::from_static(b"ell") }),
        Response::UnverifiedRange(UnverifiedRange {
            piece_hashes: vec![ContentHash::of_piece(b"hello")],
            bytes: Bytes::from_static(b"ell"),
        }),
        Response::Uploads(uploads),
        Response::Get(large),
        Response::AtRisk(AtRiskPage {
            values: vec![lost],
            next: Some(Bytes::from_static(b"page")),
        }),
        Response::PartHolders(PartHolders { holders: vec![Some(place().holders[0]), None] }),
    ]
}

pub(crate) fn update(change: Operation) -> Request {
    let bucket = "merged".parse().expect("a bucket name");
    Request::Update(Update::new(bucket, key("greeting"), change, options()))
}

/// Every operation that a field can have.
fn every_change() -> Operation {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    let change = |name, change| FieldChange { name: bytes(name), change };
    Operation::Fields {
        changes: vec![
            change("logins", Operation::Increment { by: 1 }),
            change("credit", Operation::Decrement { by: 70_000 }),
            change("tags", Operation::Add { elements: vec![bytes("new"), bytes("paid")] }),
            change("seen", Operation::Remove { elements: vec![bytes("offer")] }),
            change("name", Operation::Assign { value: bytes("Ada") }),
            change("mail", Operation::Clear),
        ],
    }
}

/// A map with one field of each CRDT type.
pub(crate) fn merged_done() -> MergedDone {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    let field = |name, value| JoinedField { name: bytes(name), value };
    let fields = vec![
        field("credit", Joined::Counter { negative: true, magnitude: 70_000 }),
        field("name", Joined::Register { values: vec![bytes("Ada")] }),
        field("tags", Joined::Set { elements: vec![bytes("new"), bytes("paid")] }),
    ];
    MergedDone {
        value: Some(Joined::Map { fields }),
        context: Some(context()),
        complete: true,
        owners: 3,
        fallbacks: 0,
        needed: 2,
        written_ms: Some(WRITTEN_MS),
    }
}

pub(crate) fn update_done() -> UpdateDone {
    UpdateDone {
        dot: Dot::new(Actor(0x1111_2222_3333_4444), 3),
        acked_owners: 2,
        acked_fallbacks: 1,
        needed: 2,
        retry_checked: true,
        value: Some(Joined::Counter { negative: true, magnitude: 5 }),
    }
}

pub(crate) fn put_done() -> PutDone {
    PutDone {
        context: Some(context()),
        dot: Dot::new(Actor(0x1111_2222_3333_4444), 3),
        replaced: vec![Dot::new(Actor(1), 2)],
        acked_owners: 2,
        acked_fallbacks: 1,
        needed: 2,
        retry_checked: false,
        versioning: Some(kvorum_protocol::Versioning::Enabled),
    }
}

pub(crate) fn get_done() -> GetDone {
    let value = GetValue {
        expires_at_ms: Some(1_800_000_000_000),
        about: about(),
        ..GetValue::new(Dot::new(Actor(0x1111_2222_3333_4444), 3), Bytes::from_static(b"hello"))
    };
    GetDone {
        values: vec![value],
        context: Some(context()),
        complete: true,
        owners: 3,
        fallbacks: 0,
        needed: 2,
    }
}

fn topology() -> TopologyDone {
    let node = TopologyNode {
        id: NODE,
        name: "n1".to_owned(),
        zone: "default".to_owned(),
        weight: 100,
        peer_address: "127.0.0.1:7400".to_owned(),
        client_address: "127.0.0.1:7401".to_owned(),
        admin_address: "127.0.0.1:7402".to_owned(),
        up: true,
    };
    let hash = kvorum_protocol::message::LayoutHash([9; 32]);
    TopologyDone {
        cluster_name: "demo".to_owned(),
        node: NODE,
        nodes: vec![node],
        layout_name: LayoutLabel { lineage: 1, version: 2, hash },
        layout: Bytes::from_static(b"body"),
        partitions: 4_096,
        time_ms: 1_798_000_000_000,
    }
}

fn long_histories() -> Box<LongHistories> {
    let history = LongHistory { bucket: bucket(), key: key("greeting"), versions: 900 };
    Box::new(LongHistories { keys: vec![history] })
}

fn corrupt_keys() -> Vec<CorruptKey> {
    vec![CorruptKey {
        bucket: "default".parse().expect("a bucket name"),
        key: key("greeting"),
        is_old_version: false,
    }]
}

fn catalog_status() -> CatalogStatus {
    CatalogStatus {
        state: CatalogState::Active,
        revision: 17,
        conflicts: vec![NODE],
        requires_encryption: true,
        encryption: Some(kvorum_protocol::message::DiskEncryption::DmCrypt),
    }
}

pub(crate) fn status() -> StatusDone {
    let node = NodeStatus {
        node: NODE,
        name: "n1".to_owned(),
        version: "0.1.0".to_owned(),
        run: 3,
        uptime_ms: 60_000,
        keys: 1_000_000,
        log_bytes: 1 << 30,
        live_bytes: 1 << 29,
        index_backlog: 17,
        refilling: false,
        requests: 12_345,
        hinted_keys: 2,
        certificate_expires_at_ms: 1_900_000_000_000,
        disk_free_bytes: 3 << 30,
        disk: DiskRoom::Low,
        clock_ahead_ms: 3_600_000,
        clock_behind_ms: 0,
        index_bytes: 60 << 20,
        index_limit_bytes: 5 << 30,
        disk_fault: Some(DiskFault::NoInodes),
        certificate_errors: Some(Box::new(CertificateErrors {
            in_use: Some("has expired".to_owned()),
            files: Some("node.pem: no certificate".to_owned()),
        })),
        store: 77,
    };
    let peer = PeerStatus {
        node: NodeId(5),
        name: "n2".to_owned(),
        up: false,
        p95_us: 900,
        hinted_keys: 2,
        hinted_ms: 4_000,
        may_lack: true,
        uncompared: true,
        is_ahead: true,
    };
    let task = TaskStatus {
        name: "compaction".to_owned(),
        done: 1,
        total: 4,
        paused: true,
        waits_for: Some("n2".to_owned()),
    };
    let large = LargeValueStatus {
        fragments: 120,
        bytes: 150 << 20,
        is_starting: true,
        unchecked: 7,
        at_risk: ValueCount { known: 3, counted: 2 },
        lost: ValueCount { known: 1, counted: 0 },
        has_new_disk: true,
        unreadable: 1,
    };
    StatusDone {
        node,
        peers: vec![peer],
        tasks: vec![task],
        below_quorum: 1,
        degraded: 70_000,
        large: Some(large),
        catalog: Some(Box::new(catalog_status())),
        corrupt_records: 2,
        corrupt_keys: corrupt_keys(),
        departed: vec![DepartedNode { node: NODE, store: 9 }],
        cancelled_changes: 1,
        long_histories: Some(long_histories()),
        log: Some(Box::new(LogStatus { newest: 12, synced: 9, hung_ms: 15_000 })),
    }
}

fn repair_done() -> RepairDone {
    let record = RepairHolding::Record { values: 2, bytes: 300, digest: SetDigest([7; 16]) };
    let owner = |node, before, given, cause| RepairedOwner {
        node,
        before,
        given,
        bytes: given * 300,
        cause,
    };
    let large = RepairedValue {
        dot: Dot::new(UPLOAD, 2),
        parts: 3,
        lacking: 2,
        unreadable: 1,
        silent: vec![NodeId(6)],
    };
    RepairDone {
        owners: vec![
            owner(NODE, Some(record), 0, None),
            owner(NodeId(5), Some(RepairHolding::Nothing), 1, None),
            owner(NodeId(6), None, 0, Some(OwnerCause::Unreachable)),
        ],
        after: Some(record),
        compared: 1,
        differing: 1,
        left: 1,
        next: Some(KeyHash(0xfff << 116 | 2)),
        large: Some(vec![large]),
    }
}

fn tombstones() -> TombstonesDone {
    let hinted = ReclaimState::Hinted { node: NodeId(5), targets: vec![NodeId(7)] };
    let waiting = |partition, state| WaitingTombstones {
        class: ClassId(0),
        partition: PartitionId(partition),
        count: 12,
        more: false,
        for_ms: 90_000,
        state,
    };
    let resting = ReclaimState::Resting { left_ms: 30_000 };
    let partitions = vec![waiting(17, hinted), waiting(18, resting)];
    TombstonesDone { paused: false, reclaimed: 345, rounds: 9, broken_off: 1, partitions }
}

fn hints() -> HintsDone {
    let target = TargetHints {
        node: NodeId(5),
        name: "n2".to_owned(),
        up: false,
        keys: 3,
        bytes: 4_096,
        bearing: 1,
        oldest_ms: 90_000,
    };
    HintsDone {
        paused: true,
        keys: 3,
        unread: 0,
        bearing: 1,
        bearing_bytes: 1_024,
        spare_bytes: 3_072,
        delivered: 17,
        dropped: 2,
        refused: 5,
        damaged: 1,
        targets: vec![target],
        unreadable: 1,
        unread_bytes: 2_048,
        spare_refused: 6,
    }
}

fn conflicts_request() -> Request {
    Request::Conflicts(List {
        bucket: bucket(),
        prefix: Bytes::from_static(b"gre"),
        after: None,
        limit: 100,
        partial: false,
        options: options(),
        delimiter: Bytes::new(),
        quorum: false,
    })
}

fn tasks_ask() -> TasksAsk {
    TasksAsk { kinds: vec![TaskKind::Hints, TaskKind::Exchanges], paused: Some(true) }
}

pub(crate) fn tasks() -> TasksDone {
    let idle = Task {
        kind: TaskKind::Repairs,
        peer: None,
        peer_name: String::new(),
        state: TaskState::Idle,
        done: 0,
        total: 0,
        steps: 0,
        per_s: 0,
        left_ms: None,
    };
    let exchange = Task {
        kind: TaskKind::Exchanges,
        peer: Some(NodeId(5)),
        peer_name: "n2".to_owned(),
        state: TaskState::Yielding,
        done: 300,
        total: 4_096,
        steps: 70_000,
        per_s: 1_500,
        left_ms: Some(600_000),
    };
    TasksDone {
        tasks: vec![exchange, idle],
        pace_per_s: 2_000,
        yields: 7,
        floor_bytes_per_s: Some(8 << 20),
    }
}

pub(crate) fn errors() -> Vec<RequestError> {
    let causes = vec![
        OwnerFailure { node: NODE, cause: OwnerCause::TimedOut },
        OwnerFailure { node: NodeId(5), cause: OwnerCause::Other(77) },
    ];
    vec![
        RequestError::Unavailable { needed: 2, got: 1, causes: causes.clone() },
        RequestError::AppliedBelowW {
            needed: 2,
            got: 1,
            operation: OPERATION,
            causes: causes.clone(),
        },
        RequestError::OutcomeUnknown { operation: OPERATION },
        RequestError::Overloaded { retry_after_ms: 250 },
        RequestError::BadContext { reason: ContextError::Tag },
        RequestError::NoSuchBucket,
        RequestError::BucketExists,
        RequestError::InvalidArgument { argument: ArgumentKind::WriteQuorum },
        RequestError::TooLarge { what: LimitKind::Value, size: 2 << 20, limit: 1 << 20 },
        RequestError::TooManySiblings,
        RequestError::DeadlineExceeded,
        RequestError::WrongLayout,
        RequestError::Moved,
        RequestError::Damaged,
        RequestError::NotAllowed,
        RequestError::UnsupportedVersion { min: 1, max: 3 },
        RequestError::Uncovered { partitions: 12 },
        RequestError::DiskFull,
        RequestError::Stopping,
        RequestError::Unauthenticated { reason: AccessRefusal::Revoked },
        RequestError::Forbidden {
            needed: Needed::Rights { bucket: bucket(), rights: Rights::READ | Rights::WRITE },
        },
        RequestError::NoSuchToken,
        RequestError::WrongLayout.of_retry(OPERATION),
        RequestError::ClockSkew { skew_ms: 3_600_000 },
        RequestError::SessionUnmet { heard: 2, of: 3, causes },
        RequestError::LargeValue,
        RequestError::NoSuchUpload,
        RequestError::PartsMissing { numbers: vec![0, 300] },
        RequestError::Replaced,
        RequestError::OldNode { node: "n2".to_owned() },
        RequestError::ChangeRefused { reason: ChangeRefusal::NoMajority { needed: 2, got: 1 } },
        RequestError::MemoryFull,
        RequestError::ConditionFailed { revision: 300 },
        RequestError::StaleOperation { time_us: WRITTEN_MS * 1_000 },
        RequestError::BucketNotEmpty,
        RequestError::BucketBeingRemoved { rule: kvorum_protocol::MergeRule::Consensus, n: 3 },
        RequestError::NoSuchVersion,
        RequestError::TooManyVersions,
        RequestError::NeedsUpload,
        RequestError::BucketChanged,
        RequestError::Locked,
        RequestError::QuotaExceeded {
            what: kvorum_protocol::message::QuotaKind::Bytes,
            limit: 5_000_000_000,
        },
        RequestError::Other(200),
    ]
}

pub(crate) fn responses() -> Vec<Response> {
    let failed = RequestError::TooManySiblings;
    let item = ListItem { key: key("greeting"), siblings: 2, value_bytes: 10 };
    let section = DiagSection { name: "store".to_owned(), text: "one line\n".to_owned() };
    let mut responses: Vec<Response> =
        errors().into_iter().map(|error| Response::Error { error }).collect();
    responses.extend([
        Response::Done(Nothing {}),
        Response::Put(put_done()),
        Response::Get(get_done()),
        Response::List(ListDone {
            items: vec![item],
            next: Some(key("greeting")),
            uncovered: vec![PartitionId(4_095)],
            prefixes: vec![Key::new("greens/").expect("a key")],
        }),
        Response::BatchPut(BatchPutDone {
            outcomes: vec![
                PutOutcome::Done(put_done()),
                PutOutcome::Failed { error: failed.clone() },
            ],
        }),
        Response::BatchGet(BatchGetDone {
            outcomes: vec![GetOutcome::Done(get_done()), GetOutcome::Failed { error: failed }],
        }),
        Response::Topology(topology()),
        Response::Status(status()),
        Response::Diag(Diagnosis { sections: vec![section] }),
        Response::Repair(repair_done()),
        Response::Hints(hints()),
        Response::Tasks(tasks()),
        Response::Tombstones(tombstones()),
        Response::Why(why::why_done()),
        Response::Conflicts(ListDone {
            items: vec![ListItem { key: key("greeting"), siblings: 2, value_bytes: 10 }],
            next: None,
            uncovered: Vec::new(),
            prefixes: Vec::new(),
        }),
        Response::Buckets(Buckets { buckets: vec![bucket_settings()] }),
        Response::Tokens(Tokens { tokens: vec![listed_token()] }),
        Response::RevocationLists(RevocationLists { lists: vec![Bytes::from_static(b"a list")] }),
        Response::Update(update_done()),
        Response::Merged(merged_done()),
        Response::BatchGet(BatchGetDone {
            outcomes: vec![GetOutcome::Merged(MergedDone {
                value: None,
                context: None,
                complete: false,
                ..merged_done()
            })],
        }),
        Response::InSession { session: session(), response: Box::new(Response::Get(get_done())) },
        Response::Stored(get_done()),
    ]);
    responses.extend(answers_of_uploads());
    responses.push(Response::Cluster(change::cluster_done()));
    responses.extend(versions::responses());
    responses.extend(watch::responses());
    responses.extend([exported_tokens(), protection::usage()]);
    responses
}

pub(crate) fn greetings() -> Vec<Greeting> {
    vec![
        Greeting::Hello(Hello::current()),
        Greeting::Welcome(Welcome {
            protocol: 1,
            features: Features(5),
            node: NODE,
            cluster_name: "demo".to_owned(),
            members: vec![NODE],
        }),
        Greeting::Refused { error: RequestError::UnsupportedVersion { min: 1, max: 1 } },
        Greeting::Hello(Hello::current().with_token(&token())),
    ]
}
