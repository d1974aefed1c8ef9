//! Pieces of large values are cut and put together again.

use bytes::Bytes;
use kvorum_protocol::limits::CELL_BYTES;
use kvorum_protocol::{Coding, ContentHash};

fn coding(data: u8, parity: u8) -> Coding {
    Coding { data, parity, piece_bytes: 1 << 20 }
}

fn piece(length: usize) -> Bytes {
    (0..length).map(|place| (place * 7 + place / 251) as u8).collect()
}

/// The piece, from its first k fragments.
fn joined(coding: Coding, length: usize, fragments: &[Bytes]) -> Vec<u8> {
    let mut bytes = fragments[..usize::from(coding.data)].concat();
    bytes.truncate(length);
    bytes
}

#[test]
fn any_k_fragments_give_a_piece_back_whatever_its_length() {
    let cell = CELL_BYTES;
    for coding in [coding(4, 2), coding(1, 1), coding(1, 0), coding(3, 2)] {
        let k = usize::from(coding.data);
        for length in [1, 2, 9, 4_097, k * cell - 1, k * cell, k * cell + 1, 3 * k * cell + 777] {
            let piece = piece(length);
            let fragments = coding.encode(&piece);
            assert_eq!(fragments.len(), coding.fragments());
            let expected = coding.fragment_length(length as u32) as usize;
            assert!(fragments.iter().all(|fragment| fragment.len() == expected));
            assert_eq!(joined(coding, length, &fragments), piece);
            for chosen in 0u32..1 << coding.fragments() {
                if chosen.count_ones() != u32::from(coding.data) {
                    continue;
                }
                let found: Vec<(u8, Bytes)> = (0..coding.fragments() as u8)
                    .filter(|index| chosen & 1 << index != 0)
                    .map(|index| (index, fragments[usize::from(index)].clone()))
                    .collect();
                let restored = coding.restore(&found).unwrap();
                assert_eq!(joined(coding, length, &restored), piece, "{coding:?} {chosen:b}");
                assert_eq!(coding.restore(&found[1..]), None);
            }
        }
    }
}

#[test]
fn a_range_of_cells_is_restored_from_the_same_range_of_others() {
    let (coding, length) = (coding(4, 2), 12 * CELL_BYTES + 100);
    let fragments = coding.encode(&piece(length));
    for (from, to) in
        [(0, CELL_BYTES), (CELL_BYTES, 2 * CELL_BYTES), (2 * CELL_BYTES, fragments[0].len())]
    {
        let found: Vec<(u8, Bytes)> = [1, 3, 4, 5]
            .map(|index: u8| (index, fragments[usize::from(index)].slice(from..to)))
            .into();
        let own = fragments[..4].iter().map(|fragment| fragment.slice(from..to));
        assert_eq!(coding.restore(&found), Some(own.collect()));
    }
}

#[test]
fn a_part_has_the_hash_of_its_pieces_and_knows_their_lengths() {
    let coding = coding(4, 2);
    let length = (2 << 20) + 5;
    assert_eq!(coding.pieces(length), 3);
    assert_eq!(
        [0, 1, 2, 3].map(|piece| coding.piece_length(length, piece)),
        [1 << 20, 1 << 20, 5, 0]
    );
    let hashes = [b"a", b"b"].map(|piece| ContentHash::of_piece(piece));
    assert_ne!(ContentHash::of_part(&hashes), ContentHash::of_part(&[hashes[1], hashes[0]]));
}

#[test]
fn a_coding_that_is_not_valid_has_lengths_all_the_same() {
    let nothing = Coding { data: 0, parity: 0, piece_bytes: 0 };
    assert_eq!(
        (nothing.pieces(9), nothing.piece_length(9, 0), nothing.fragment_length(9)),
        (0, 0, 0)
    );
    assert_eq!(coding(1, 0).fragment_length(u32::MAX), u32::MAX - 1);
    assert_eq!([0, 1, 4, 5].map(|length| coding(2, 1).fragment_length(length)), [0, 2, 2, 4]);
}
