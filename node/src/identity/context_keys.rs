//! The file with the cluster's context keys: the current key and, for a while after a rotation, the previous one.
//!
//! Each line holds one key as 64 hex digits, the current key first. Lines that begin with `#` are comments. All nodes have the same file,
//! so any node can verify a context that another has issued.

use std::fmt::Write;

use kvorum_protocol::{ContextKeys, text};

/// A file of context keys that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ContextKeysError {
    /// A line is neither a comment nor a key.
    #[error("line {line} is not 64 lowercase hex digits")]
    Line {
        /// Its number, from 1.
        line: usize,
    },
    /// The file has no key, or more than two.
    #[error("found {0} keys, expected one or two")]
    Count(usize),
}

/// Renders the key file. The result is secret.
pub fn render_context_keys(keys: &ContextKeys) -> String {
    let mut out = String::from(
        "# The keys that authenticate contexts: the same on every node, secret. The current key comes first.\n\
         # The previous key may follow, for as long as clients hold contexts that it authenticates.\n",
    );
    for key in [Some(&keys.current), keys.previous.as_ref()].into_iter().flatten() {
        for byte in key {
            write!(out, "{byte:02x}").expect("writing to memory does not fail");
        }
        out.push('\n');
    }
    out
}

/// Reads what [`render_context_keys`] wrote.
///
/// # Errors
/// [`ContextKeysError`] says which line is wrong.
pub fn parse_context_keys(text: &str) -> Result<ContextKeys, ContextKeysError> {
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(text::bare)) {
        if !line.is_empty() && !line.starts_with('#') {
            keys.push(parse_key(line).ok_or(ContextKeysError::Line { line: number })?);
        }
    }
    match keys[..] {
        [current] => Ok(ContextKeys { current, previous: None }),
        [current, previous] => Ok(ContextKeys { current, previous: Some(previous) }),
        _ => Err(ContextKeysError::Count(keys.len())),
    }
}

fn parse_key(line: &str) -> Option<[u8; 32]> {
    let digits = line.as_bytes();
    let lowercase_hex = digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    if digits.len() != 64 || !lowercase_hex {
        return None;
    }
    let mut key = [0; 32];
    for (byte, pair) in key.iter_mut().zip(line.as_bytes().chunks(2)) {
        let value = |digit: u8| (digit as char).to_digit(16).unwrap_or(0) as u8;
        *byte = value(pair[0]) << 4 | value(pair[1]);
    }
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::{ContextKeysError, parse_context_keys, render_context_keys};
    use crate::fuzz::Target;
    use kvorum_protocol::ContextKeys;

    #[test]
    fn one_or_two_keys_read_back() {
        for previous in [None, Some([0xf0; 32])] {
            let keys = ContextKeys { current: std::array::from_fn(|index| index as u8), previous };
            assert!(parse_context_keys(&render_context_keys(&keys)) == Ok(keys));
        }
    }

    #[test]
    fn blanks_and_line_ends_around_a_key_do_not_matter() {
        let text = format!("# keys\r\n\r\n {} \r\n", "ab".repeat(32));
        assert!(parse_context_keys(&text).is_ok_and(|keys| keys.current == [0xab; 32]));
    }

    #[test]
    fn a_wrong_line_or_number_of_keys_is_named() {
        let key = "ab".repeat(32);
        let error = |text: &str| parse_context_keys(text).err();
        assert_eq!(
            error(&format!("{key}\nAB{}", &key[2..])),
            Some(ContextKeysError::Line { line: 2 })
        );
        assert_eq!(error("# nothing\n"), Some(ContextKeysError::Count(0)));
        assert_eq!(error(&format!("{key}\n{key}\n{key}\n")), Some(ContextKeysError::Count(3)));
    }

    #[test]
    fn fuzz_context_keys() {
        let sample =
            render_context_keys(&ContextKeys { current: [1; 32], previous: Some([0xab; 32]) });
        Target::new([sample]).rounds(1_000).run_on_text(|text| {
            let keys = parse_context_keys(text).ok()?;
            assert!(parse_context_keys(&render_context_keys(&keys)) == Ok(keys));
            Some(())
        });
    }
}
