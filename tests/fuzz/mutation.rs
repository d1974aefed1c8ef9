//! Mutations that expose parser bugs: bit flips, truncation, splicing and boundary values of integers.

/// No input grows beyond this, so that a long run stays as fast as a short one.
const INPUT_BYTES: usize = 16 * 1_024;

/// Tokens that are special in some text format, and characters of two, three and four bytes.
const WORDS: [&str; 30] = [
    "\"", "'", "\\", ",", ";", ":", "=", "-", "+", ".", "/", "@", "#", "[", "]", "{", "}", " ",
    "\t", "\n", "\r", "\r\n", "\0", "\u{feff}", "ü", "€", "𝄞", "null", "NaN", "1e999",
];

/// The msgpack markers that take a four-byte length: array, binary, string and map.
const LONG_HEADS: [u8; 4] = [0xdd, 0xc6, 0xdb, 0xdf];

/// Generates random mutations from a seed, with SplitMix64.
pub(super) struct Mutator {
    state: u64,
    is_text: bool,
}

impl Mutator {
    pub(super) fn new(seed: u64, is_text: bool) -> Mutator {
        Mutator { state: seed, is_text }
    }

    fn draw(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ self.state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        (self.draw() % bound as u64) as usize
    }

    pub(super) fn one_in(&mut self, cases: usize) -> bool {
        self.below(cases) == 0
    }

    pub(super) fn pick<'a, T>(&mut self, among: &'a [T]) -> &'a T {
        &among[self.below(among.len())]
    }

    /// Applies one or more mutations to `sample`, splicing from `other`. The result always differs from `sample`.
    pub(super) fn mutated(&mut self, sample: &[u8], other: &[u8]) -> Vec<u8> {
        let mut input = sample.to_vec();
        while input == sample || self.one_in(3) {
            let at = self.below(input.len() + 1);
            let (old, new) = self.edit(&input[at..], other);
            input.splice(at..input.len().min(at + old), new);
            input.truncate(INPUT_BYTES);
        }
        input
    }

    /// The number of bytes to remove from the start of `rest`, and their replacement.
    fn edit(&mut self, rest: &[u8], other: &[u8]) -> (usize, Vec<u8>) {
        let (byte, few) = (rest.first().copied().unwrap_or(0), 1 + self.below(24));
        let foreign = &other[self.below(other.len() + 1)..];
        match self.below(14) {
            0 | 1 => (1, vec![byte ^ 1 << self.below(8)]),
            2 => (1, vec![byte.wrapping_add(*self.pick(&[1, u8::MAX]))]),
            3 => (self.below(2), vec![self.draw() as u8]),
            4 => (rest.len(), Vec::new()),
            5 => (few, Vec::new()),
            6 => (0, rest[..few.min(rest.len())].repeat(*self.pick(&[1, 1, 2, 40]))),
            7 => (rest.len(), foreign.to_vec()),
            8 => (few * self.below(2), foreign[..few.min(foreign.len())].to_vec()),
            _ if self.is_text => self.edit_text(rest),
            _ => self.edit_binary(byte),
        }
    }

    fn edit_text(&mut self, rest: &[u8]) -> (usize, Vec<u8>) {
        let is_digit = |byte: &&u8| byte.is_ascii_digit();
        let line = rest.iter().take_while(|byte| **byte != b'\n').count();
        match (rest.iter().take_while(is_digit).count(), self.below(6)) {
            (digits @ 1.., 0..4) => (digits, self.edge(64).to_string().into_bytes()),
            (_, 0) => (line, Vec::new()),
            _ => (self.below(2), self.pick(&WORDS).as_bytes().to_vec()),
        }
    }

    fn edit_binary(&mut self, marker: u8) -> (usize, Vec<u8>) {
        // Replace a msgpack number as a whole, so that the rest stays decodable.
        let number = if matches!(marker, 0xcc..=0xcf) { 1 + (1 << (marker - 0xcc)) } else { 1 };
        let width = *self.pick(&[1, 2, 4, 8]);
        let edge = self.edge(8 * width);
        let (big, little) = (&edge.to_be_bytes()[16 - width..], &edge.to_le_bytes()[..width]);
        match self.below(9) {
            0..3 => (number, [&[0xcc + width.ilog2() as u8], big].concat()),
            3 => (width, big.to_vec()),
            4 => (width, little.to_vec()),
            5 => (1, [&[*self.pick(&LONG_HEADS)], &(edge as u32).to_be_bytes()[..]].concat()),
            6 => (number, vec![*self.pick(&[0, 0xc0, 0x90])]),
            // Nested arrays.
            7 => (0, vec![0x91; 1 + self.below(20)]),
            _ => (1, varint(edge)),
        }
    }

    /// A boundary value: at or near a power of two up to `2^bits`. The smallest and the two largest powers are the most likely.
    fn edge(&mut self, bits: usize) -> u128 {
        let any = self.below(bits);
        let power = 1_u128 << self.pick(&[0, bits, bits - 1, any, any]);
        (power + 1).saturating_sub(self.below(4) as u128)
    }
}

/// Encodes a number as the store does: seven bits per byte, least significant first.
fn varint(number: u128) -> Vec<u8> {
    match number {
        ..0x80 => vec![number as u8],
        _ => [vec![number as u8 | 0x80], varint(number >> 7)].concat(),
    }
}
