//! Fuzz targets for every parser in this crate. See `tests/fuzz/driver.rs` for how to run them.

use std::fmt::Debug;

use bytes::Bytes;
use kvorum_protocol::codec::{Tagged, encode};
use kvorum_protocol::frame::{FrameDecoder, read_message, read_request_id, write_frame};
use kvorum_protocol::limits::{COUNTER, PART_BYTES, SESSION_VERSIONS};
use kvorum_protocol::mergeable::{Event, FieldChange, Operation, Stamped, State};
use kvorum_protocol::{
    AccessToken, Actor, BucketName, BucketSettings, Change, Context, Dot, EncodedSet, Grant,
    Manifest, OperationId, Part, Record, RecordKey, Replaces, Session, SessionToken, TokenId,
    TokenName, VersionSet, text,
};
use kvorum_ring::{NodeId, Zone};

use crate::fuzz::{Target, reads_back, reads_back_as_text};
use crate::hostile_bytes::body;
use crate::samples;

#[test]
fn fuzz_frames() {
    const LIMIT: usize = 100;
    let stream = |frames: &[Bytes]| {
        let mut out = Vec::new();
        for frame in frames {
            write_frame(&mut out, LIMIT, |writer| writer.encoded(frame)).expect("it fits");
        }
        out
    };
    let read = |input: &[u8], step| {
        let (mut decoder, mut frames) = (FrameDecoder::new(LIMIT), Vec::new());
        for piece in input.chunks(step) {
            decoder.buffer().extend_from_slice(piece);
            frames.extend(std::iter::from_fn(|| decoder.next_frame().ok()?));
            assert!(decoder.missing() <= LIMIT);
        }
        (frames, decoder.is_between_frames())
    };
    Target::new([stream(&["one", "", "three and more"].map(Bytes::from))]).run(|input| {
        let (frames, is_whole) = read(input, usize::MAX);
        assert_eq!(read(input, 3), (frames.clone(), is_whole), "however the stream is cut");
        assert!(input.starts_with(&stream(&frames)));
        is_whole.then(|| assert_eq!(stream(&frames), input))
    });
}

fn messages<M: Tagged + PartialEq + Debug>(samples: &[M]) {
    Target::new(samples.iter().map(body)).run(|input| {
        let input = Bytes::copy_from_slice(input);
        let read = read_message::<M>(input.clone());
        let id = read.as_ref().map_or_else(|bad| bad.request_id, |(id, _)| Some(*id));
        assert_eq!(read_request_id(input), id);
        let (_, message) = read.ok()?;
        assert_eq!(read_message(body(&message)), Ok((7, message)));
        Some(())
    });
}

#[test]
fn fuzz_greetings() {
    messages(&samples::greetings());
}

#[test]
fn fuzz_requests() {
    messages(&samples::requests());
}

#[test]
fn fuzz_responses() {
    messages(&samples::responses());
}

#[test]
fn fuzz_bucket_settings() {
    let samples = [samples::bucket_settings().settings, BucketSettings::default()];
    Target::new(samples.iter().map(encode))
        .run(|input| reads_back::<BucketSettings>(input).map(drop));
}

#[test]
fn fuzz_contexts() {
    let (keys, key, sample) = (samples::KEYS, samples::key_hash(), samples::context());
    let seal =
        |body: &[u8]| [body, &blake3::keyed_hash(&keys.current, body).as_bytes()[..16]].concat();
    Target::new([&sample[..sample.len() - 16]]).sealed(seal).run(|input| {
        let clock = keys.open(key, input).ok()?;
        assert_eq!(seal(&input[..input.len() - 16]), input, "only with its tag");
        assert_eq!(keys.open(key, &keys.seal(key, &clock)), Ok(clock));
        Some(())
    });
}

#[test]
fn fuzz_sessions() {
    let (key, mut full) = (samples::key_hash(), Session::default());
    (1..=SESSION_VERSIONS as u64).for_each(|actor| full.add(key, &[Dot::new(Actor(actor), 1)]));
    let samples = [samples::session(), full.token()];
    Target::new(samples.iter().map(SessionToken::as_bytes)).run(|input| {
        let given = Session::open(&SessionToken::from_bytes(input.to_vec())).ok()?;
        let (mut made, mut next) = (given.share(3), given.clone());
        made.add(key, &[Dot::new(Actor(99), 2)]);
        next.take_over(key, &given, &made);
        for session in [given, made, next] {
            assert_eq!(Session::open(&session.token()), Ok(session));
        }
        Some(())
    });
}

#[test]
fn fuzz_version_sets() {
    let sets = [samples::version_set(), samples::uploads(), samples::consensus::version_set()];
    Target::new(sets.iter().map(encode)).run(|input| {
        let set: VersionSet = reads_back(input)?;
        assert_eq!(set.merge(&set), set);
        assert!(set.values().count() <= set.live() as usize);
        assert!(set.clock().descends(&set.visible_clock()));
        for other in &sets {
            let merged = set.merge(other);
            assert_eq!(merged, other.merge(&set));
            assert_eq!(merged.merge(&set), merged);
            assert_eq!(EncodedSet::new(&merged).live_digest(), merged.live_digest());
        }
        for change in [samples::value("next"), Change::Delete] {
            // An actor that the set knows, so that its counter continues from there.
            let actor = set.clock().iter().next().map_or(Actor(1), |(actor, _)| actor);
            if let Ok(minted) = set.mint(actor, Replaces::Latest, change, samples::OPERATION) {
                // The store refuses a write whose counter is beyond the limit.
                let stored = EncodedSet::bounded(&minted.set).ok();
                assert_eq!(
                    stored.as_deref(),
                    (minted.dot.counter <= COUNTER).then_some(&minted.set)
                );
            }
        }
        Some(())
    });
}

/// Records in log format, including hints.
#[test]
fn fuzz_records() {
    let encoded = |record: &Record| {
        let mut out = Vec::new();
        record.encode(&mut out);
        Bytes::from(out)
    };
    let plain = Record::new(samples::record_key(), EncodedSet::new(&samples::uploads()));
    Target::new([samples::record(), plain].iter().map(encoded)).run(|input| {
        let record = Record::decode(Bytes::copy_from_slice(input)).ok()?;
        assert_eq!(record.set.detached(), record.set);
        assert_eq!(Record::decode(encoded(&record)), Ok(record));
        Some(())
    });
}

#[test]
fn fuzz_index_keys() {
    Target::new([samples::record_key().to_index_bytes()]).run(|input| {
        let key = RecordKey::from_index_bytes(&Bytes::copy_from_slice(input)).ok()?;
        assert_eq!(key.to_index_bytes(), input);
        Some(())
    });
}

/// A client may send any state to join. The result is stored, so it must decode again.
#[test]
fn fuzz_mergeable_values() {
    let states: Vec<State> = samples::states().into_iter().map(|(_, state)| state).collect();
    let is_storable = |state: &State| assert_eq!(State::decode(state.encode()).as_ref(), Ok(state));
    let field = |name: &'static str, change| FieldChange { name: name.into(), change };
    let (add, elements) = (Operation::Increment { by: 5 }, vec![Bytes::from("apple")]);
    let operations = [
        Operation::Fields {
            changes: vec![field("logins", add.clone()), field("tags", Operation::Clear)],
        },
        Operation::Fields { changes: vec![field("logins", Operation::Clear)] },
        Operation::Add { elements: elements.clone() },
        Operation::Remove { elements },
        Operation::Assign { value: "next".into() },
        add,
    ];
    let event = Event { dot: Dot::new(Actor(1), 1_000), operation: samples::OPERATION };
    Target::new(states.iter().map(State::encode)).run(|input| {
        let state = State::decode(Bytes::copy_from_slice(input)).ok()?;
        is_storable(&state);
        assert_eq!(state.join(&state).expect("one kind").shown(), state.shown());
        for other in &states {
            assert_eq!(state.join(other), other.join(&state));
            let joined = [state.join(other), state.taking_in(other), other.taking_in(&state)];
            joined.iter().flatten().for_each(is_storable);
        }
        for operation in &operations {
            state.applied(event, operation).iter().for_each(is_storable);
        }
        Some(())
    });
}

#[test]
fn fuzz_stamped_values() {
    Target::new([samples::stamped().encode()]).run(|input| {
        let stamped = Stamped::decode(Bytes::copy_from_slice(input)).ok()?;
        assert_eq!(Stamped::decode(stamped.encode()), Ok(stamped));
        Some(())
    });
}

#[test]
fn fuzz_manifests_of_large_values() {
    let uploads = samples::uploads();
    let manifests = uploads.versions().iter().filter_map(|(_, version)| version.manifest());
    Target::new(manifests.map(encode)).run(|input| {
        let manifest: Manifest = reads_back(input)?;
        for Part { coding, length, .. } in &manifest.parts {
            let last = coding.piece_length(*length, coding.pieces(*length).saturating_sub(1));
            assert!(coding.fragment_length(last).is_multiple_of(2));
        }
        // Readers make the same check before slicing a part.
        let parts = manifest.parts.iter().filter(|part| part.length <= PART_BYTES);
        for part in parts.filter(|part| part.coding.is_valid()) {
            let length = part.length.min(100);
            for offset in [0, (part.length - length) / 2, part.length - length] {
                let sliced: u32 = part.slices(offset, length).map(|it| it.to - it.from).sum();
                assert_eq!(sliced, length, "from {offset} of {part:?}");
            }
        }
        Some(())
    });
}

/// Parsers of user input. Each also gets the samples of the others.
#[test]
fn fuzz_names_and_tokens() {
    let samples = [
        format!(" \"{}\"\n", samples::context()),
        samples::session().to_string(),
        samples::token().reveal(),
        samples::token().id().to_string(),
        samples::NODE.dns_name(),
        samples::OPERATION.to_string(),
        "photos:read,write".to_owned(),
        "*:admin".to_owned(),
        "rack-1".to_owned(),
    ];
    Target::new(samples).run_on_text(|text| {
        let accepted = [
            reads_back_as_text::<Context>(text).is_some(),
            reads_back_as_text::<SessionToken>(text).is_some(),
            reads_back_as_text::<TokenId>(text).is_some(),
            reads_back_as_text::<TokenName>(text).is_some(),
            reads_back_as_text::<Grant>(text).is_some(),
            reads_back_as_text::<BucketName>(text).is_some(),
            reads_back_as_text::<OperationId>(text).is_some(),
            reads_back_as_text::<NodeId>(text).is_some(),
            reads_back_as_text::<Zone>(text).is_some(),
            text.parse().map(|token: AccessToken| assert_eq!(token.reveal(), text)).is_ok(),
            NodeId::from_dns_name(text).map(|node| assert_eq!(node.dns_name(), text)).is_ok(),
        ];
        accepted.contains(&true).then_some(())
    });
}

#[test]
fn fuzz_texts_as_editors_save_them() {
    let saved = |text: &str| -> [Vec<u8>; 3] {
        let text = format!("\u{feff}{text}");
        let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        [wide(u16::to_le_bytes), wide(u16::to_be_bytes), text.into_bytes()]
    };
    let texts = ["-----BEGIN KEY-----\r\nQUJD\\nREVG -----END KEY-----\n", " 'ü𝄞' "];
    Target::new(texts.into_iter().flat_map(saved)).textual().rounds(1_000).run(|input| {
        let pem = text::pem(input);
        let text = text::decode(input).inspect_err(|_| assert_eq!(pem, input)).ok()?;
        assert!(text.contains(text::bare(&text)));
        for bytes in saved(&text) {
            assert_eq!(text::decode(&bytes).as_ref(), Ok(&text));
            assert_eq!(text::pem(&bytes), pem);
        }
        Some(())
    });
}
