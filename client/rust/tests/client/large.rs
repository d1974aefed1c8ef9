//! Uploads and downloads preserve values of any size, despite lost responses and failed nodes.

use std::fs::File;
use std::io::{self, Write};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{self, Poll};
use std::time::Duration;

use crate::scripted::model::{HOLDERS, Model};
use crate::scripted::{Cluster, Reaction};
use bytes::Bytes;
use kvorum_client::large::{Cut, Progress, explain_read};
use kvorum_client::{
    Bucket, Client, Config, Endpoint, ErrorKind, OperationError, PutError, Source,
};
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::{
    ErrorClass, GetOutcome, OwnerCause, OwnerFailure, Request, RequestError,
};
use kvorum_protocol::{Context, Key, OperationId, Replaces, SessionToken};
use kvorum_ring::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

const INLINE: usize = 10;
const PIECE: usize = 16;
const PART: usize = 64;

/// Test data without short repeating patterns.
fn bytes(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at * 7 + at / 251) as u8).collect()
}

struct Stage {
    cluster: Cluster,
    model: Arc<Model>,
    bucket: Bucket,
}

impl Stage {
    /// Starts a cluster and a client with the direct path disabled.
    async fn open(nodes: u128) -> Stage {
        Stage::with(nodes, false).await
    }

    async fn with(nodes: u128, is_direct: bool) -> Stage {
        let model = Arc::new(Model::new(PIECE as u32));
        let cluster = Cluster::storing(nodes, &model).await;
        let seeds = cluster.nodes.iter().map(|node| Endpoint::loopback(node.address.port()));
        let cut = Cut { inline_bytes: INLINE, part_bytes: PART as u32 };
        let config = Config::new(seeds).cut(cut).direct(is_direct);
        let client = Client::connect(config).await.expect("a node answers");
        let bucket = client.bucket("default").expect("a name");
        Stage { cluster, model, bucket }
    }

    async fn read(&self, key: &'static str) -> Vec<u8> {
        read(&self.bucket, key).await.expect("read")
    }

    /// The requests received by all nodes.
    fn asked(&self) -> Vec<Request> {
        self.cluster.nodes.iter().flat_map(|node| node.asked()).collect()
    }
}

/// The only value of a key.
async fn read(bucket: &Bucket, key: &'static str) -> Result<Vec<u8>, OperationError> {
    let found = bucket.get(key).any_size().send().await?;
    let [value] = &found.values[..] else { panic!("{found:?}") };
    let mut reader = bucket.open(key, value).send().await?;
    let mut all = Vec::new();
    while let Some(more) = reader.next().await? {
        all.extend_from_slice(&more);
    }
    assert_eq!(all.len() as u64, reader.value().size());
    Ok(all)
}

/// An unlinked temporary file with this content.
fn file(content: &[u8]) -> File {
    let path = std::env::temp_dir().join(format!("{:032x}", rand::random::<u128>()));
    File::create_new(&path).expect("created").write_all(content).expect("written");
    let file = File::open(&path).expect("there");
    std::fs::remove_file(&path).expect("there");
    file
}

fn answered(error: &OperationError) -> Option<&RequestError> {
    match &error.kind {
        ErrorKind::Answered { error, .. } => Some(error),
        _ => None,
    }
}

#[tokio::test]
async fn values_of_any_size_round_trip_from_every_source() {
    for is_direct in [false, true] {
        let stage = Stage::with(3, is_direct).await;
        let around = |size: usize| [size - 1, size, size + 1];
        let sizes = [vec![0, 1], around(INLINE).into(), around(PIECE).into(), around(PART).into()];
        for size in sizes.into_iter().flatten().chain(around(3 * PART)) {
            let value = bytes(size);
            let chunks: Vec<Bytes> = value.chunks(7).map(Bytes::copy_from_slice).collect();
            let stream = Source::stream(std::io::Cursor::new(value.clone()));
            for source in
                [value.clone().into(), file(&value).into(), stream, Source::chunks(chunks)]
            {
                let told = format!("{size} bytes from {source:?}");
                stage.bucket.delete("k").send().await.expect("deleted");
                stage.bucket.put_from("k", source).send().await.expect(&told);
                assert!(stage.read("k").await == value, "{told}");
            }
            stage.bucket.put("k", value.clone()).send().await.expect("stored");
            assert!(stage.read("k").await == value, "{size} bytes by a plain put");
            let is_small = stage.bucket.get("k").send().await.is_ok();
            assert_eq!(is_small, size <= INLINE, "{size} bytes are in the record itself");
        }
        assert_eq!(stage.model.open_parts(), 0);
    }
}

#[tokio::test]
async fn any_range_can_be_read() {
    for is_direct in [false, true] {
        let stage = Stage::with(3, is_direct).await;
        let value = bytes(3 * PART + 5);
        stage.bucket.put("k", value.clone()).send().await.expect("stored");
        let found = stage.bucket.get("k").any_size().send().await.expect("found");
        let ends = [0, 1, PIECE - 1, PIECE, PART - 1, PART, PART + 1, 2 * PART, value.len(), 1_000];
        for (from, to) in ends.iter().flat_map(|from| ends.iter().map(move |to| (*from, *to))) {
            let open = stage.bucket.open("k", &found.values[0]).range(from as u64..to as u64);
            let mut read = Vec::new();
            open.send().await.expect("opened").read_to_end(&mut read).await.expect("read");
            let (to, from) = (to.min(value.len()), from.min(to).min(value.len()));
            assert_eq!(read, value[from..to], "{from}..{to}");
        }
    }
}

/// An ordinary put can store a large value, so a program that does not expect one may read it.
#[tokio::test]
async fn a_read_that_does_not_know_large_values_fails_and_never_shows_an_empty_one() {
    let stage = Stage::open(1).await;
    stage.bucket.put("k", bytes(100)).send().await.expect("stored");
    let errors = [
        stage.bucket.get("k").send().await.expect_err("it is large"),
        stage.bucket.get_stored("k").send().await.expect_err("it is large"),
    ];
    for error in errors {
        assert_eq!(answered(&error), Some(&RequestError::LargeValue));
        assert_eq!(error.class(), ErrorClass::Refused);
        assert!(error.to_string().contains("Bucket::open"), "{error}");
    }
}

#[tokio::test]
async fn in_a_batch_a_large_value_fails_alone() {
    let stage = Stage::open(1).await;
    stage.bucket.put("large", bytes(100)).send().await.expect("stored");
    stage.bucket.put("small", "s").send().await.expect("stored");
    let keys = ["large", "small"].map(|key| Key::new(key).expect("a key"));
    let batch = stage.bucket.get_batch(keys.to_vec()).send().await.expect("read");
    let [GetOutcome::Failed { error }, GetOutcome::Done(small)] = &batch.outcomes[..] else {
        panic!("{batch:?}")
    };
    assert_eq!((error, &small.values[0].value[..]), (&RequestError::LargeValue, &b"s"[..]));
}

#[tokio::test]
async fn whichever_answer_is_lost_the_value_is_stored_and_read_once_and_whole() {
    for is_direct in [false, true] {
        let value = bytes(2 * PART + 5);
        let steps = {
            let stage = Stage::with(3, is_direct).await;
            stage.bucket.put_from("k", file(&value)).send().await.expect("stored");
            let written = stage.model.asked();
            assert!(stage.read("k").await == value);
            assert!(written > 12 && stage.model.asked() > written + 5);
            stage.model.asked()
        };
        for lost in 0..steps {
            let stage = Stage::with(3, is_direct).await;
            stage.model.lose(lost);
            let stream = Source::stream(std::io::Cursor::new(value.clone()));
            let put = stage.bucket.put_from("k", stream).sibling().send().await;
            put.unwrap_or_else(|error| panic!("answer {lost} was lost: {error}"));
            assert!(stage.read("k").await == value, "answer {lost} was lost");
            assert!(stage.model.asked() > steps, "it had to be asked again");
        }
    }
}

#[tokio::test]
async fn a_node_that_dies_in_the_middle_costs_neither_a_put_nor_a_read() {
    for is_direct in [false, true] {
        let value = bytes(40 * PART);
        for died in 0..3 {
            let stage = Stage::with(3, is_direct).await;
            let (half, mut reached) = tokio::sync::mpsc::channel(1);
            let put = stage.bucket.put_from("k", file(&value)).watch(move |progress| {
                if matches!(progress, Progress::Stored { bytes } if bytes > 20 * PART as u64) {
                    let _ = half.try_send(());
                }
            });
            let death = async {
                reached.recv().await.expect("half of it");
                stage.cluster.nodes[died].stop().await;
            };
            let (put, ()) = tokio::join!(put.send(), death);
            put.expect("the others take it");
            assert!(stage.read("k").await == value, "{died}");
        }
    }
}

#[tokio::test]
async fn one_node_takes_all_of_a_part_and_the_parts_go_to_all_nodes() {
    let stage = Stage::open(3).await;
    stage.bucket.put("k", bytes(6 * PART)).send().await.expect("stored");
    stage.read("k").await;
    for node in &stage.cluster.nodes {
        let mut parts = [0; 6];
        for request in node.asked() {
            match request {
                Request::PlacePart(place) => parts[place.number as usize] += 1,
                Request::PutPiece(piece) => parts[piece.place.number as usize] += 1,
                Request::SealPart(seal) => parts[seal.place.number as usize] += 1,
                _ => {}
            }
        }
        // Six requests per part: a placement, four pieces and a seal.
        let whole = parts.iter().filter(|requests| **requests == 6).count();
        let none = parts.iter().filter(|requests| **requests == 0).count();
        assert_eq!((whole, none), (2, 4), "{parts:?}");
    }
}

#[tokio::test]
async fn the_direct_path_uses_a_separate_connection_to_each_holder() {
    let stage = Stage::with(3, true).await;
    stage.bucket.put("k", bytes(2 * PART)).send().await.expect("stored");
    assert!(stage.read("k").await == bytes(2 * PART));
    let (mut sent, mut read) = (0, 0);
    for node in &stage.cluster.nodes {
        for request in node.asked() {
            match request {
                Request::PutPiece(piece) => panic!("{piece:?}"),
                Request::PutFragment(fragment) => {
                    assert_eq!(HOLDERS[usize::from(fragment.index)], node.id);
                    sent += fragment.bytes.len();
                }
                Request::GetRange(range) => {
                    assert_eq!(HOLDERS[range.offset as usize % PIECE / (PIECE / 4)], node.id);
                    read += range.length as usize;
                }
                _ => {}
            }
        }
    }
    assert_eq!((sent, read), (3 * PART, 2 * PART));
    let used = || stage.cluster.nodes.iter().map(|node| node.last_on()).collect::<Vec<_>>();
    let by_ranges = used();
    stage.bucket.get("small").send().await.expect("read");
    assert_ne!(used(), by_ranges);
}

#[tokio::test]
async fn a_piece_rejected_by_a_holder_goes_through_a_gateway_to_the_same_place() {
    let away = RequestError::Unavailable { needed: 6, got: 0, causes: Vec::new() };
    for error in [away, RequestError::DiskFull, MISFIT] {
        let stage = Stage::with(1, true).await;
        // The begin, the placement and two fragments succeed.
        let before = std::iter::repeat_n(Reaction::Usual, 4);
        stage.cluster.nodes[0].script(before.chain([Reaction::Fail(error)]));
        stage.bucket.put("k", bytes(2 * PART)).send().await.expect("stored");
        assert!(stage.read("k").await == bytes(2 * PART));
        let (mut placed, mut whole) = (Vec::new(), Vec::new());
        for request in stage.asked() {
            match request {
                Request::PlacePart(place) => placed.push(place.number),
                Request::PutPiece(piece) => whole.push(piece.place.number),
                _ => {}
            }
        }
        whole.dedup();
        assert_eq!((placed, whole), (vec![0, 1], vec![0]), "the next part goes directly again");
    }
}

#[tokio::test]
async fn a_part_with_unknown_holders_is_read_through_a_gateway() {
    let stage = Stage::with(1, true).await;
    stage.bucket.put("k", bytes(PART)).send().await.expect("stored");
    stage.cluster.nodes[0].script([Reaction::Usual, Reaction::Fail(MISFIT)]);
    assert!(stage.read("k").await == bytes(PART));
    let ranges = stage.asked().into_iter().filter(|asked| matches!(asked, Request::GetRange(_)));
    assert_eq!(ranges.count(), PART / PIECE);
}

#[tokio::test]
async fn a_small_value_whose_bytes_were_left_out_can_be_opened() {
    let stage = Stage::open(1).await;
    stage.bucket.put("k", "small").send().await.expect("stored");
    let mut value = stage.bucket.get("k").send().await.expect("read").answer.values.remove(0);
    value.leave_out();
    let mut reader = stage.bucket.open("k", &value).send().await.expect("opened");
    assert_eq!(reader.next().await.expect("read"), Some("small".into()));
}

/// A node's response when a holder has lost its share of the part.
const MISFIT: RequestError =
    RequestError::InvalidArgument { argument: kvorum_protocol::message::ArgumentKind::Part };

#[tokio::test]
async fn a_failed_part_is_placed_again_and_resent_in_full() {
    let value = bytes(PART + 5);
    let away = RequestError::Unavailable { needed: 6, got: 4, causes: Vec::new() };
    // Request 3 is the second piece, and request 6 is the seal.
    let failing = [(3, MISFIT), (3, away.clone()), (6, away), (6, RequestError::DiskFull)];
    for (failing, error) in failing {
        for source in [Source::from(file(&value)), Source::chunks([Bytes::from(value.clone())])] {
            let stage = Stage::open(1).await;
            let before = std::iter::repeat_n(Reaction::Usual, failing);
            stage.cluster.nodes[0].script(before.chain([Reaction::Fail(error.clone())]));
            stage.bucket.put_from("k", source).send().await.expect("stored");
            assert!(stage.read("k").await == value);
            let asked = stage.asked();
            let placed = asked.iter().filter_map(|request| match request {
                Request::PlacePart(place) => Some(place.number),
                _ => None,
            });
            assert_eq!(placed.collect::<Vec<u32>>(), [0, 0, 1], "{error}");
        }
    }
}

#[tokio::test]
async fn a_node_that_reaches_no_other_node_does_not_fail_a_put() {
    for is_direct in [false, true] {
        let stage = Stage::with(3, is_direct).await;
        let alone = RequestError::Unavailable { needed: 2, got: 1, causes: Vec::new() };
        stage.cluster.nodes[0].script(std::iter::repeat_n(Reaction::Fail(alone), 1_000));
        // Each node is the first choice for one of the parts.
        let value = bytes(3 * PART);
        stage.bucket.put("k", value.clone()).send().await.expect("stored");
        assert!(stage.read("k").await == value);
    }
}

#[tokio::test]
async fn data_stored_with_the_wrong_hash_is_resent() {
    let stage = Stage::open(3).await;
    let value = bytes(2 * PART);
    stage.model.garble();
    stage.bucket.put("k", value.clone()).send().await.expect("stored");
    assert!(stage.read("k").await == value);
}

#[tokio::test]
async fn a_part_that_never_succeeds_is_given_up_and_so_is_the_upload() {
    let stage = Stage::open(1).await;
    let node = &stage.cluster.nodes[0];
    // Every seal fails.
    let usual = |count| std::iter::repeat_n(Reaction::Usual, count);
    node.script(usual(1));
    for _ in 0..4 {
        node.script(usual(3).chain([Reaction::Fail(MISFIT)]));
    }
    let error = stage.bucket.put("k", bytes(20)).send().await.expect_err("it cannot be stored");
    assert_eq!(answered(&error), Some(&MISFIT));
    assert!(matches!(stage.asked().last(), Some(Request::AbortUpload(_))));
    assert!(stage.bucket.uploads("", None, 10, false).await.expect("listed").uploads.is_empty());
}

#[tokio::test]
async fn a_put_that_an_earlier_attempt_has_stored_leaves_no_upload() {
    let stage = Stage::open(3).await;
    let operation = Client::draw_operation();
    let put = || stage.bucket.put_from("k", bytes(20)).operation(operation);
    let stored = put().send().await.expect("stored");
    for resumes in [false, true] {
        let repeated = if resumes { put().retry().resume() } else { put().retry() };
        assert_eq!(repeated.send().await.expect("stored before").dot, stored.dot);
        let open = stage.bucket.uploads("", None, 10, false).await.expect("listed");
        assert!(open.uploads.is_empty(), "{open:?}");
    }
}

#[tokio::test]
async fn parts_that_got_lost_before_the_end_are_sent_again() {
    let value = bytes(3 * PART);
    let lose_first = |stage: &Stage| {
        let model = Arc::clone(&stage.model);
        move |progress: Progress| {
            if progress == (Progress::Stored { bytes: 3 * PART as u64 }) {
                model.lose_part(0);
            }
        }
    };
    let stage = Stage::open(3).await;
    let put = stage.bucket.put_from("k", file(&value)).watch(lose_first(&stage));
    put.send().await.expect("stored");
    assert!(stage.read("k").await == value);

    let stage = Stage::open(3).await;
    let stream = Source::stream(std::io::Cursor::new(value));
    let put = stage.bucket.put_from("k", stream).watch(lose_first(&stage)).send().await;
    let Err(PutError::Operation(error)) = put else { panic!("{put:?}") };
    let missing = RequestError::PartsMissing { numbers: vec![0] };
    assert_eq!(answered(&error), Some(&missing), "it has gone by");
    assert!(stage.bucket.get("k").send().await.expect("read").values.is_empty());
}

/// Runs a resumable put that fails after storing `parts` parts.
async fn interrupted(stage: &Stage, value: &[u8], parts: usize) {
    let refusal = Reaction::Fail(RequestError::NotAllowed);
    // These succeed: the listing, the begin, and per part a placement, four pieces and a seal.
    let before = std::iter::repeat_n(Reaction::Usual, 2 + 6 * parts);
    stage.cluster.nodes[0].script(before.chain([refusal]));
    let put = stage.bucket.put_from("k", file(value)).resume().send().await;
    let Err(PutError::Operation(error)) = put else { panic!("{put:?}") };
    assert_eq!(answered(&error), Some(&RequestError::NotAllowed));
    assert_eq!(stage.model.open_parts(), parts);
}

/// Resumes the put. Returns how many parts were reused, and the numbers of the parts sent.
async fn resumed(stage: &Stage, value: &[u8]) -> (u32, Vec<u32>) {
    let found = Arc::new(Mutex::new(0));
    let seen = Arc::clone(&found);
    let before = stage.asked().len();
    let put = stage.bucket.put_from("k", file(value)).resume();
    let put = put.watch(move |progress| {
        if let Progress::Resumed { parts } = progress {
            *seen.lock().expect("not poisoned") = parts;
        }
    });
    put.send().await.expect("stored");
    assert!(stage.read("k").await == value);
    let sent = stage.asked()[before..]
        .iter()
        .filter_map(|request| match request {
            Request::PlacePart(place) => Some(place.number),
            _ => None,
        })
        .collect();
    (*found.lock().expect("not poisoned"), sent)
}

#[tokio::test]
async fn a_resumed_put_sends_only_missing_or_changed_parts() {
    let value = bytes(4 * PART + 5);
    let stage = Stage::open(1).await;
    interrupted(&stage, &value, 3).await;
    assert_eq!(resumed(&stage, &value).await, (3, vec![3, 4]));

    let stage = Stage::open(1).await;
    interrupted(&stage, &value, 3).await;
    let mut changed = value.clone();
    changed[PART + 1] ^= 1;
    assert_eq!(resumed(&stage, &changed).await, (2, vec![1, 3, 4]));

    // The file is shorter when the put resumes. Then a put of the full file is interrupted and resumed.
    let stage = Stage::open(1).await;
    interrupted(&stage, &value[..2 * PART + 5], 2).await;
    assert_eq!(resumed(&stage, &value[..PART + 5]).await, (1, vec![1]));
    interrupted(&stage, &value, 1).await;
    assert_eq!(resumed(&stage, &value).await, (1, vec![1, 2, 3, 4]));

    let stage = Stage::open(1).await;
    interrupted(&stage, &value, 2).await;
    let other: Vec<u8> = value.iter().map(|byte| byte ^ 1).collect();
    assert_eq!(resumed(&stage, &other).await.0, 0, "nothing of it is the same");
}

/// Otherwise two clients could resume the same upload and finish it with different files.
#[tokio::test]
async fn a_resumed_put_finishes_its_own_upload() {
    let (value, stage) = (bytes(2 * PART + 5), Stage::open(1).await);
    interrupted(&stage, &value, 2).await;
    let found = stage.bucket.uploads("k", None, 10, false).await.expect("listed");
    assert_eq!(resumed(&stage, &value).await, (2, vec![2]));
    let asked = stage.asked();
    let mut ended = asked.iter().filter_map(|request| match request {
        Request::FinishUpload(finish) => Some(finish.upload),
        _ => None,
    });
    assert!(ended.all(|upload| upload != found.uploads[0].upload));
    let open = stage.bucket.uploads("k", None, 10, false).await.expect("listed");
    assert!(open.uploads.is_empty(), "nothing is left behind");
}

#[tokio::test]
async fn a_large_put_supports_the_options_of_a_small_one() {
    let stage = Stage::open(1).await;
    let mut session = SessionToken::default();
    let operation = Client::draw_operation();
    let put = stage.bucket.put_from("k", bytes(100)).context(Context::EMPTY).w(3).strict();
    let put = put.expires_at_ms(7).ttl(Duration::from_secs(1)).operation(operation).retry();
    assert_eq!(put.send_in(&mut session).await.expect("stored").operation, operation);
    stage.bucket.put("k", bytes(100)).sibling().send_in(&mut session).await.expect("stored");
    let asked = stage.asked();
    assert!(matches!(asked.last(), Some(Request::InSession { .. })), "it hears of the value");
    let begin = asked.iter().find(|request| matches!(request, Request::BeginUpload(_)));
    let begin = begin.and_then(Request::options).expect("an upload was begun");
    assert_eq!((begin.w, begin.strict, begin.retry), (Some(3), true, false));
    let ends = asked.into_iter().filter_map(|request| match request {
        Request::FinishUpload(finish) => Some(finish),
        _ => None,
    });
    let [finish, sibling] = &ends.collect::<Vec<_>>()[..] else { panic!("two ends") };
    assert_eq!(
        (finish.options.w, finish.options.strict, finish.options.retry),
        (Some(3), true, true)
    );
    assert_eq!((finish.expires_at_ms, finish.ttl_ms), (Some(7), Some(1_000)));
    assert_eq!((&finish.replaces, &sibling.replaces), (&Replaces::Nothing, &Replaces::Nothing));
    let found = stage.bucket.get("k").any_size().send().await.expect("read");
    assert_eq!(found.values.len(), 2, "siblings");
}

#[tokio::test]
async fn a_value_that_is_replaced_before_its_first_byte_came_is_looked_up_again() {
    let stage = Stage::open(3).await;
    stage.bucket.put("k", bytes(100)).send().await.expect("stored");
    let old = stage.bucket.get("k").any_size().send().await.expect("read").values[0].clone();
    let new = bytes(3 * PART);
    stage.bucket.put("k", new.clone()).send().await.expect("stored");
    let mut reader = stage.bucket.open("k", &old).send().await.expect("the new one");
    let mut read = Vec::new();
    reader.read_to_end(&mut read).await.expect("read");
    assert!(read == new);
    assert_ne!(reader.value().dot, old.dot);

    stage.bucket.delete("k").send().await.expect("deleted");
    let error = stage.bucket.open("k", reader.value()).send().await.expect_err("nothing there");
    assert_eq!(answered(&error), Some(&RequestError::Replaced));
}

#[tokio::test]
async fn a_failed_lookup_of_the_replacing_value_reports_its_own_error() {
    let stage = Stage::open(1).await;
    stage.bucket.put("k", bytes(PIECE)).send().await.expect("stored");
    let old = stage.bucket.get("k").any_size().send().await.expect("read").values[0].clone();
    let errors = [RequestError::Replaced, RequestError::Damaged];
    stage.cluster.nodes[0].script(errors.map(Reaction::Fail));
    let error = stage.bucket.open("k", &old).send().await.expect_err("the lookup fails");
    assert_eq!(answered(&error), Some(&RequestError::Damaged));
}

#[tokio::test]
async fn a_read_fails_if_the_value_is_replaced_during_it() {
    let stage = Stage::open(3).await;
    let value = bytes(4 * PART);
    stage.bucket.put("k", value.clone()).send().await.expect("stored");
    let found = stage.bucket.get("k").any_size().send().await.expect("read");
    let mut reader = stage.bucket.open("k", &found.values[0]).send().await.expect("opened");
    let mut read = reader.next().await.expect("read").expect("its beginning").to_vec();
    stage.bucket.put("k", "other").send().await.expect("stored");
    let error = loop {
        match reader.next().await {
            Ok(more) => read.extend_from_slice(&more.expect("not the end")),
            Err(error) => break error,
        }
    };
    assert_eq!(answered(&error), Some(&RequestError::Replaced));
    assert!(read.len() < value.len() && value.starts_with(&read));
    reader.next().await.expect_err("it never looks whole");
    reader.read_to_end(&mut read).await.expect_err("nor to those who read it as a file");
}

#[tokio::test]
async fn the_last_bytes_of_a_part_are_returned_only_after_its_hash_is_verified() {
    let stage = Stage::open(3).await;
    stage.bucket.put("k", bytes(2 * PART)).send().await.expect("stored");
    stage.model.damage();
    let found = stage.bucket.get("k").any_size().send().await.expect("read");
    let mut reader = stage.bucket.open("k", &found.values[0]).send().await.expect("opened");
    let mut read = Vec::new();
    let error = reader.read_to_end(&mut read).await.expect_err("the second part is damaged");
    let error = error.downcast::<OperationError>().expect("the client's");
    assert_eq!(error.class(), ErrorClass::Damaged);
    assert_eq!(read.len(), 2 * PART - PIECE);
}

#[tokio::test]
async fn a_source_that_fails_leaves_neither_a_value_nor_an_upload() {
    let stage = Stage::open(3).await;
    let broken = std::io::Cursor::new(vec![7; 2 * PART]).chain(Broken);
    let put = stage.bucket.put_from("k", Source::stream(broken)).send().await;
    assert!(matches!(put, Err(PutError::Source(_))), "{put:?}");
    assert!(matches!(stage.asked()[..], [.., Request::DiscardParts(_), Request::AbortUpload(_)]));
    assert_eq!(stage.model.open_parts(), 0);
    assert!(stage.bucket.get("k").send().await.expect("read").values.is_empty());
}

/// A source that cannot be read.
struct Broken;

impl AsyncRead for Broken {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut task::Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
    }
}

/// An infinite source that counts the bytes read.
struct Endless(Arc<AtomicU64>);

impl AsyncRead for Endless {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.fetch_add(buffer.remaining() as u64, Ordering::Relaxed);
        buffer.initialize_unfilled().fill(7);
        buffer.advance(buffer.remaining());
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn no_more_is_read_ahead_than_a_few_pieces() {
    // Pieces that are larger than the buffer of a stream.
    let model = Arc::new(Model::new(64 * 1024));
    let cluster = Cluster::storing(1, &model).await;
    let bucket = cluster.client().await.bucket("default").expect("a name");
    let node = &cluster.nodes[0];
    // The begin and the placement succeed, and all later requests hang.
    node.script(std::iter::repeat_n(Reaction::Usual, 2));
    node.script(std::iter::repeat_n(Reaction::Hang, 100));
    let read = Arc::new(AtomicU64::new(0));
    let put = bucket.put_from("k", Source::stream(Endless(Arc::clone(&read)))).send();
    let watching = async {
        while node.asked().len() < 2 + 3 * HOLDERS.len() {
            tokio::task::yield_now().await;
        }
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        put = put => panic!("{put:?}"),
        () = watching => {}
    }
    let head = INLINE_VALUE_BYTES as u64 + 1;
    assert!(read.load(Ordering::Relaxed) <= head + 5 * 64 * 1024);
    assert_eq!(node.asked().len(), 2 + 3 * HOLDERS.len(), "no fourth piece is under way");
}

#[tokio::test]
async fn a_reader_that_rests_asks_for_no_more_than_a_few_pieces() {
    let stage = Stage::open(1).await;
    stage.bucket.put("k", bytes(10 * PART)).send().await.expect("stored");
    let found = stage.bucket.get("k").any_size().send().await.expect("read");
    let before = stage.model.asked();
    let reader = stage.bucket.open("k", &found.values[0]).send().await.expect("opened");
    while stage.model.asked() < before + 3 {
        tokio::task::yield_now().await;
    }
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(stage.model.asked(), before + 3, "{reader:?}");
}

#[tokio::test]
async fn open_uploads_are_listed_with_their_parts_and_can_be_ended() {
    let stage = Stage::open(1).await;
    interrupted(&stage, &bytes(3 * PART), 2).await;
    let listed = stage.bucket.uploads("k", None, 10, false).await.expect("listed");
    let [open] = &listed.uploads[..] else { panic!("{listed:?}") };
    let parts = stage.bucket.uploaded_parts("k", open.upload).await.expect("listed").answer.parts;
    assert_eq!(parts.iter().map(|part| part.number).collect::<Vec<_>>(), [0, 1]);
    stage.bucket.abort_upload("k", open.upload).await.expect("ended");
    let error = stage.bucket.uploaded_parts("k", open.upload).await.expect_err("it has ended");
    assert_eq!(error.class(), ErrorClass::NotFound);
}

#[tokio::test]
async fn a_coordinator_of_an_older_release_is_not_asked_and_is_named() {
    let cluster = Cluster::start(1).await;
    cluster.nodes[0].is_old.store(true, Ordering::Relaxed);
    let client = cluster.client().await;
    let bucket = client.bucket("default").expect("a name");
    let old = RequestError::OldNode { node: client.topology().nodes[0].name.clone() };
    let put = bucket.put("k", bytes(INLINE_VALUE_BYTES + 1)).send().await.expect_err("refused");
    let listing = bucket.uploads("", None, 1, false).await.expect_err("refused");
    assert_eq!([answered(&put), answered(&listing)], [Some(&old); 2]);
    assert!(put.is_not_applied() && cluster.nodes[0].asked().is_empty());
}

#[tokio::test]
async fn a_file_that_changes_while_it_is_read_is_not_stored() {
    let stage = Stage::open(1).await;
    let path = std::env::temp_dir().join(format!("{:032x}", rand::random::<u128>()));
    let mut written = File::create_new(&path).expect("created");
    written.write_all(&bytes(3 * PART)).expect("written");
    let put = stage.bucket.put_from("k", File::open(&path).expect("there"));
    std::fs::remove_file(&path).expect("there");
    let put = put.watch(move |_| written.set_len(PART as u64 + 1).expect("shortened"));
    assert!(matches!(put.send().await, Err(PutError::Source(_))));
    assert!(stage.bucket.get("k").any_size().send().await.expect("read").values.is_empty());
}

/// An `Unavailable` that blames these nodes.
fn unavailable(needed: u8, got: u8, causes: &[(u128, OwnerCause)]) -> RequestError {
    let causes =
        causes.iter().map(|(node, cause)| OwnerFailure { node: NodeId(*node), cause: *cause });
    RequestError::Unavailable { needed, got, causes: causes.collect() }
}

#[tokio::test]
async fn overload_slows_a_transfer_down_and_uses_up_none_of_its_attempts() {
    let model = Arc::new(Model::new(PIECE as u32));
    let cluster = Cluster::storing(1, &model).await;
    let node = &cluster.nodes[0];
    let cut = Cut { inline_bytes: INLINE, part_bytes: PART as u32 };
    let config = Config::new([Endpoint::loopback(node.address.port())]).cut(cut).direct(false);
    let client = Client::connect(config.attempts(2)).await.expect("a node answers");
    let bucket = client.bucket("default").expect("a name");
    let busy = || Reaction::Fail(RequestError::Overloaded { retry_after_ms: 1 });
    let busy_holder = Reaction::Fail(unavailable(6, 4, &[(1, OwnerCause::Overloaded)]));
    let step = || [busy(), busy(), busy(), Reaction::Usual];
    // The begin succeeds. The placement, the only piece, the seal and the finish are each rejected as overloaded at first.
    node.script([Reaction::Usual].into_iter().chain(step()).chain([busy_holder]));
    node.script((0..3).flat_map(|_| step()));
    bucket.put("k", bytes(PIECE)).send().await.expect("stored");
    let places = node.asked().into_iter().filter(|asked| matches!(asked, Request::PlacePart(_)));
    assert_eq!(places.count(), 4, "the part was placed once, after three refusals");
    node.script([Reaction::Usual].into_iter().chain(step()));
    assert!(read(&bucket, "k").await.expect("read") == bytes(PIECE));
}

#[tokio::test]
async fn slow_holders_get_a_longer_deadline() {
    let stage = Stage::open(1).await;
    let node = &stage.cluster.nodes[0];
    let deadline = Duration::from_secs(5);
    let deadlines = |is_meant: fn(&Request) -> bool| -> Vec<u32> {
        let asked = stage.asked().into_iter().filter(is_meant);
        asked.map(|request| request.options().expect("a data request").deadline_ms).collect()
    };
    let usual = |count| std::iter::repeat_n(Reaction::Usual, count);
    let slow = Reaction::Fail(unavailable(6, 4, &[(1, OwnerCause::Unreachable)]));
    node.script(usual(2).chain([slow]));
    let put = stage.bucket.put_from("k", Source::chunks([Bytes::from(bytes(PIECE))]));
    put.deadline(deadline).send().await.expect("stored");
    assert_eq!(deadlines(|asked| matches!(asked, Request::PutPiece(_))), [5_000, 20_000]);

    let found = stage.bucket.get("k").any_size().send().await.expect("found");
    node.script([Reaction::Fail(RequestError::DeadlineExceeded)]);
    stage.bucket.open("k", &found.values[0]).deadline(deadline).send().await.expect("opened");
    assert_eq!(deadlines(|asked| matches!(asked, Request::GetRange(_))), [5_000, 20_000]);
}

#[tokio::test]
async fn a_part_and_a_finish_are_repeated_only_after_a_pause() {
    let unreachable = unavailable(6, 4, &[(1, OwnerCause::Unreachable)]);
    for (before, error) in [(2, unreachable), (4, RequestError::PartsMissing { numbers: vec![0] })]
    {
        let stage = Stage::open(1).await;
        let usual = std::iter::repeat_n(Reaction::Usual, before);
        stage.cluster.nodes[0].script(usual.chain([Reaction::Fail(error)]));
        let begun = tokio::time::Instant::now();
        stage.bucket.put("k", bytes(PIECE)).send().await.expect("stored");
        assert!(
            begun.elapsed() >= kvorum_client::limits::UPLOAD_PAUSE,
            "nodes need time to reconnect"
        );
    }
}

#[tokio::test]
async fn an_end_that_misses_a_part_of_a_stream_is_asked_for_once_more() {
    let stage = Stage::open(1).await;
    let missing = Reaction::Fail(RequestError::PartsMissing { numbers: vec![0] });
    // 19 requests succeed: the begin, and a placement, four pieces and a seal for each of three parts.
    stage.cluster.nodes[0].script(std::iter::repeat_n(Reaction::Usual, 19).chain([missing]));
    let stream = Source::stream(std::io::Cursor::new(bytes(3 * PART)));
    stage.bucket.put_from("k", stream).send().await.expect("stored");
    assert!(stage.read("k").await == bytes(3 * PART));
}

#[tokio::test]
async fn a_put_whose_upload_may_have_begun_has_certainly_not_changed_the_value() {
    let stage = Stage::open(1).await;
    let (operation, causes) = (OperationId(1), Vec::new());
    let below = RequestError::AppliedBelowW { needed: 2, got: 1, operation, causes };
    for doubt in [below, RequestError::OutcomeUnknown { operation }] {
        stage.cluster.nodes[0].script([doubt, RequestError::NotAllowed].map(Reaction::Fail));
        let error = stage.bucket.put("k", bytes(PIECE)).send().await.expect_err("refused");
        assert_eq!(error.class(), ErrorClass::Unavailable, "{error}");
    }
}

#[tokio::test]
async fn a_failed_read_is_explained_by_fragments_and_the_names_of_nodes() {
    let topology = Cluster::start(4).await.client().await.topology();
    let (down, slow) = (OwnerCause::Unreachable, OwnerCause::TimedOut);
    for (error, why) in [
        (
            unavailable(4, 3, &[(3, down), (1, down)]),
            "3 of the 4 fragments needed are reachable. Nodes n1 and n3 are down.",
        ),
        (
            unavailable(4, 1, &[(2, slow), (4, down)]),
            "1 of the 4 fragments needed is reachable. Node n4 is down. Node n2: timed out.",
        ),
        (unavailable(1, 0, &[(2, down)]), "none of its copies is reachable. Node n2 is down."),
        (unavailable(6, 0, &[]), "too few of its fragments are reachable."),
        (RequestError::Damaged, "too many of its fragments are lost or damaged."),
        (RequestError::DeadlineExceeded, "deadline exceeded."),
    ] {
        let kind = ErrorKind::Answered { node: NodeId(1), error };
        let error = OperationError { operation: OperationId(1), attempts: 1, retried: false, kind };
        assert_eq!(explain_read(&error, &topology), format!("Cannot read the value: {why}"));
        assert!(!error.to_string().contains("applied"), "{error}");
    }
}
