//! Computes missing data fragments from any k fragments.
//!
//! The code is linear over GF(2^16): each fragment is a weighted sum of the data fragments. Inverting the matrix of the weights gives each
//! data fragment as a weighted sum of the fragments that were found (Plank, "A Tutorial on Reed-Solomon Coding", 1997). The library's own
//! decoder is made for thousands of fragments. For a handful it takes several times as long, and twice the piece's memory.
//!
//! The library supplies the field's arithmetic and the layout of its 16-bit *symbols*. A *block* of 64 bytes has the low bytes of 32
//! symbols, and then their high bytes. A shorter last block is divided in the same way.

use bytes::Bytes;
use reed_solomon_simd::engine::{DefaultEngine, Engine, GF_MODULUS, GfElement, tables, utils};

use super::Coding;
use crate::limits;

const BLOCK_BYTES: usize = 64;
const BLOCK_SYMBOLS: usize = BLOCK_BYTES / 2;

/// The blocks that are summed at a time. They fit into the processor's first-level cache.
const BLOCKS_AT_ONCE: usize = 128;

const _: () = assert!(limits::FRAGMENTS <= BLOCK_SYMBOLS, "a row of weights fits into one block");

type Block = [u8; BLOCK_BYTES];

/// The weights of one sum.
type Row = Vec<GfElement>;

/// k fragments of equal, even length, and the weights with which they sum up to each data fragment.
pub(super) struct Decoder<'a> {
    fragments: Vec<&'a [u8]>,
    weights: Vec<Row>,
    engine: DefaultEngine,
}

impl<'a> Decoder<'a> {
    /// `found` has k fragments with their indices. `None` if an index is invalid or occurs twice.
    pub(super) fn new(coding: Coding, found: &'a [(u8, Bytes)]) -> Option<Decoder<'a>> {
        let all_rows = encoding_weights(coding);
        let rows = found.iter().map(|(index, _)| all_rows.get(usize::from(*index)).cloned());
        let weights = invert(rows.collect::<Option<_>>()?)?;
        let fragments = found.iter().map(|(_, bytes)| &bytes[..]).collect();
        Some(Decoder { fragments, weights, engine: DefaultEngine::new() })
    }

    /// The data fragment with this index.
    pub(super) fn data_fragment(&self, index: u8) -> Bytes {
        let length = self.fragments[0].len();
        let mut decoded = Vec::with_capacity(length);
        let mut sum = [[0; BLOCK_BYTES]; BLOCKS_AT_ONCE];
        let mut term = [[0; BLOCK_BYTES]; BLOCKS_AT_ONCE];
        while decoded.len() < length {
            let range = decoded.len()..length.min(decoded.len() + BLOCKS_AT_ONCE * BLOCK_BYTES);
            let blocks = range.len().div_ceil(BLOCK_BYTES);
            let (sum, term) = (&mut sum[..blocks], &mut term[..blocks]);
            sum.fill([0; BLOCK_BYTES]);
            for (fragment, weight) in self.fragments.iter().zip(&self.weights[usize::from(index)]) {
                if *weight != 0 {
                    load_blocks(&fragment[range.clone()], term);
                    self.engine.mul(term, logarithm(*weight));
                    utils::xor(sum, term);
                }
            }
            append_blocks(sum, range.len(), &mut decoded);
        }
        decoded.into()
    }
}

/// Copies bytes into as many blocks as they need.
fn load_blocks(bytes: &[u8], blocks: &mut [Block]) {
    let (whole, rest) = bytes.as_chunks();
    blocks[..whole.len()].copy_from_slice(whole);
    if let Some(last) = blocks.get_mut(whole.len()) {
        let (low, high) = rest.split_at(rest.len() / 2);
        last[..low.len()].copy_from_slice(low);
        last[BLOCK_SYMBOLS..][..high.len()].copy_from_slice(high);
    }
}

/// The inverse of [`load_blocks`] for `length` bytes.
fn append_blocks(blocks: &[Block], length: usize, bytes: &mut Vec<u8>) {
    let (whole, rest) = blocks.split_at(length / BLOCK_BYTES);
    bytes.extend_from_slice(whole.as_flattened());
    if let Some(last) = rest.first() {
        let symbols = length % BLOCK_BYTES / 2;
        bytes.extend_from_slice(&last[..symbols]);
        bytes.extend_from_slice(&last[BLOCK_SYMBOLS..][..symbols]);
    }
}

/// For each fragment, the weights of the data fragments in it. Encoding the identity matrix reveals them.
fn encoding_weights(coding: Coding) -> Vec<Row> {
    let data = usize::from(coding.data);
    let mut identity = vec![[0; BLOCK_BYTES]; data];
    for (column, block) in identity.iter_mut().enumerate() {
        [block[column], block[BLOCK_SYMBOLS + column]] = one().to_le_bytes();
    }
    let row_of = |block: &Bytes| {
        let symbol =
            |column| GfElement::from_le_bytes([block[column], block[BLOCK_SYMBOLS + column]]);
        (0..data).map(symbol).collect()
    };
    coding.encode(&identity.into_flattened().into()).iter().map(row_of).collect()
}

/// Inverts a square matrix by Gauss-Jordan elimination. `None` if it is singular.
fn invert(mut rows: Vec<Row>) -> Option<Vec<Row>> {
    let size = rows.len();
    for (number, row) in rows.iter_mut().enumerate() {
        row.resize(2 * size, 0);
        row[size + number] = one();
    }
    for column in 0..size {
        let nonzero = (column..size).find(|row| rows[*row][column] != 0)?;
        rows.swap(column, nonzero);
        let pivot = scaled(&rows[column], GF_MODULUS - logarithm(rows[column][column]));
        for row in rows.iter_mut().filter(|row| row[column] != 0) {
            let subtrahend = scaled(&pivot, logarithm(row[column]));
            // In this field, subtraction is XOR.
            for (weight, subtracted) in row.iter_mut().zip(subtrahend) {
                *weight ^= subtracted;
            }
        }
        rows[column] = pivot;
    }
    Some(rows.into_iter().map(|mut row| row.split_off(size)).collect())
}

/// A row times the factor that has this logarithm.
fn scaled(row: &[GfElement], logarithm: GfElement) -> Row {
    let tables::ExpLog { exp, log } = tables::get_exp_log();
    row.iter().map(|weight| tables::mul(*weight, logarithm, exp, log)).collect()
}

/// The symbol must not be 0.
fn logarithm(symbol: GfElement) -> GfElement {
    tables::get_exp_log().log[usize::from(symbol)]
}

fn one() -> GfElement {
    tables::get_exp_log().exp[0]
}
