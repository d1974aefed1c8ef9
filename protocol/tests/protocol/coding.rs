//! Erasure coding: encoding, reconstruction, and pinned parity bytes.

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
    for coding in
        [coding(4, 2), coding(1, 1), coding(1, 0), coding(3, 2), coding(1, 2), coding(2, 4)]
    {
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
fn the_widest_codes_give_a_piece_back_from_fragments_in_any_order() {
    for coding in [coding(31, 1), coding(16, 16), coding(1, 31), coding(10, 4)] {
        let k = usize::from(coding.data);
        for fragment_length in [2, 62, 64, 66, 8_192, 8_194] {
            let piece = piece(k * fragment_length);
            let mut found = Vec::from_iter((0..).zip(coding.encode(&piece)));
            found.reverse();
            for _ in 0..found.len() {
                let restored = coding.restore(&found[..k]).unwrap();
                assert_eq!(restored.concat(), piece, "{coding:?} {fragment_length}");
                found.rotate_left(1);
            }
        }
    }
}

#[test]
fn fragments_that_do_not_belong_together_restore_nothing() {
    let coding = coding(2, 2);
    let restore =
        |indices: [u8; 2], length| coding.restore(&indices.map(|index| (index, piece(length))));
    assert!(restore([1, 3], 10).is_some());
    for (indices, length) in [([3, 3], 10), ([1, 4], 10), ([1, 3], 9), ([1, 3], 0)] {
        assert_eq!(restore(indices, length), None, "{indices:?} {length}");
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

/// Fragment lengths to test: two that are not multiples of 64, exactly one cell, and more than one cell.
const FRAGMENT_LENGTHS: [usize; 4] = [66, 1_000, CELL_BYTES, CELL_BYTES + 1_002];

/// The coding k+m, the length, and the BLAKE3-128 of the concatenated parity fragments of `piece(k * length)`.
const PARITY: &str = "\
4+2 66 ab5fa0106ad2373db30573369b4a0bb2
4+2 1000 2632d17d8e5c7bf7a1e5a95abdf386e7
4+2 65536 a27e84a732c279b75f2c12d5162c41d1
4+2 66538 fec598de04cf60c215e755512f4f39c2
1+1 66 02ecbee06dd548b0a39180a651c2ea60
1+1 1000 a6928a111ce1ed624b94771a353ae958
1+1 65536 34f8f827a7778da7988e56dbf4c6f009
1+1 66538 9b6ec5ee5e3f6022c027d383bd8e435e
1+2 66 f67eba12978d2305e05557f0ef7310c4
1+2 1000 f928c18efb3d74eb5bea89d238ed4569
1+2 65536 fb75faf04d6acbc1f34392f499f75f88
1+2 66538 b8732dc44df190d9f3e7edc8297d8455
2+1 66 a4da412c23539c046a6385709f7434e4
2+1 1000 e03c0a411f244ceda68ddad6e1f34ded
2+1 65536 e54c5cf2f97b5ccf62d7513475538d58
2+1 66538 4a103ce706fc33fcecfe596c74557fd3
2+2 66 37257cfedb563aab2668bd97036588d7
2+2 1000 f3a6d7bf667fff4f14daaa613e21e245
2+2 65536 ba25e30888daa0d5f433e9164e7d2aab
2+2 66538 8f4a1e36ca0d97d182c311fda47fd064
3+2 66 e9330b258c7a5344e9a9ccec4f2fb60c
3+2 1000 b0ee56a25155cd4223d72cc4702ad527
3+2 65536 80ca690378b64012c294a4c11ba047b3
3+2 66538 a870cce34ca07412abdf4ff9d099bbaf
3+3 66 d3145c3de34a27ff226f28c7893ef080
3+3 1000 051e663228133f3715dcfa84d6c721c4
3+3 65536 6f9088daa8a10240e37b896c951437f1
3+3 66538 ed3e4c3ed871dab816d156869161716b
2+4 66 df366269a1fe481ccf83d997f123ae2a
2+4 1000 f25c29f85c4e923579e4a7ba5446ae5b
2+4 65536 9eda45229d0b469d77a3837e3f70b6aa
2+4 66538 131f12ba9dd047c76f3e93bd168541cb
";

/// Stored values hold these bytes, and clients compute them with their own build of the library. They must never change.
#[test]
fn parity_bytes_are_those_that_released_versions_have_stored() {
    let mut computed = String::new();
    for (data, parity) in [(4, 2), (1, 1), (1, 2), (2, 1), (2, 2), (3, 2), (3, 3), (2, 4)] {
        for length in FRAGMENT_LENGTHS {
            let fragments = coding(data, parity).encode(&piece(usize::from(data) * length));
            let hash = blake3::hash(&fragments[usize::from(data)..].concat()).to_hex();
            computed += &format!("{data}+{parity} {length} {}\n", &hash[..32]);
        }
    }
    assert!(computed == PARITY, "the parity has changed:\n{computed}");
}
