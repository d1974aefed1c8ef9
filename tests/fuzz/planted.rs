//! The fuzzer finds bugs planted in a toy parser, and detects a target that tests nothing.

use crate::fuzz::{Budget, Target};

const ROUNDS: Budget = Budget::Rounds(20_000);

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    Absent,
    TrustsLength,
    ReservesLength,
}

/// Parses a four-byte length, that many bytes, and a checksum.
fn toy(input: &[u8], bug: Bug) -> Option<()> {
    let (body, sum) = input.split_last_chunk()?;
    let (length, rest) = body.split_first_chunk().filter(|_| *sum == checksum(body))?;
    let length = u32::from_be_bytes(*length) as usize;
    let mut read = Vec::with_capacity(if bug == Bug::ReservesLength { length >> 8 } else { 0 });
    read.extend_from_slice(if bug == Bug::TrustsLength {
        &rest[..length]
    } else {
        rest.get(..length)?
    });
    std::hint::black_box(read);
    Some(())
}

fn checksum(body: &[u8]) -> [u8; 32] {
    blake3::hash(body).into()
}

fn seal(body: &[u8]) -> Vec<u8> {
    [body, &checksum(body)].concat()
}

fn target() -> Target<'static> {
    Target::new([b"\0\0\0\x05hello"]).sealed(seal)
}

#[test]
fn a_planted_panic_behind_a_checksum_is_found_and_its_report_repeats_it() {
    let search =
        |seed, budget| target().search(seed, budget, |input| toy(input, Bug::TrustsLength));
    for seed in 0..5 {
        let report = search(seed, ROUNDS).expect_err("found");
        let after = |word| report.split_once(word).unwrap().1.split_whitespace().next().unwrap();
        assert_eq!(after("KVORUM_FUZZ_SEED="), seed.to_string());
        let rounds = after("KVORUM_FUZZ_ROUNDS=").parse().unwrap();
        assert_eq!(search(seed, Budget::Rounds(rounds)).as_ref(), Err(&report));
        let byte = |pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap();
        let input: Vec<u8> = after("input: ").as_bytes().chunks(2).map(byte).collect();
        assert!(std::panic::catch_unwind(|| toy(&input, Bug::TrustsLength)).is_err(), "{report}");
    }
}

#[test]
fn memory_out_of_proportion_to_the_input_is_found() {
    let report = target().search(1, ROUNDS, |input| toy(input, Bug::ReservesLength));
    assert!(report.expect_err("found").contains("bytes of memory"));
}

#[test]
fn a_sound_parser_passes_and_the_seed_decides_on_the_inputs() {
    let search =
        |seed| target().search(seed, Budget::Rounds(2_000), |input| toy(input, Bug::Absent));
    assert!(search(1).expect("sound").contains(": 2000 inputs, "));
    assert_eq!(search(1), search(1));
    assert_ne!(search(1), search(2));
}

#[test]
fn a_target_that_accepts_nothing_or_everything_fails() {
    let (few, sound) = (Budget::Rounds(500), |input: &[u8]| toy(input, Bug::Absent));
    let stuck_at_the_checksum = Target::new([seal(b"\0\0\0\x05hello")]).search(1, few, sound);
    assert!(stuck_at_the_checksum.expect_err("none").contains("half of the parser"));
    assert!(target().search(1, few, |_| Some(())).expect_err("all").contains("500 accepted"));
    assert!(target().search(1, few, |_| None).expect_err("none").contains("a sample was refused"));
}
