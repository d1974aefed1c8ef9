//! Decodes the *encoded words* of RFC 2047, in which S3 clients send metadata that is not ASCII.
//!
//! The decoder of `s3s` ignores the character set, and drops plain words.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

/// The text of a header, if it consists of encoded words in UTF-8 and nothing else.
pub(crate) fn decode(header: &str) -> Option<String> {
    let mut bytes = Vec::new();
    for word in header.split_ascii_whitespace() {
        let inner = word.strip_prefix("=?")?.strip_suffix("?=")?;
        let [character_set, encoding, text] = Vec::from_iter(inner.split('?'))[..] else {
            return None;
        };
        if !character_set.eq_ignore_ascii_case("utf-8") {
            return None;
        }
        match encoding {
            "B" | "b" => bytes.extend(BASE64.decode(text).ok()?),
            "Q" | "q" => bytes.extend(decode_q(text)?),
            _ => return None,
        }
    }
    String::from_utf8(bytes).ok()
}

/// `=` begins a byte in hex, and `_` is a space.
fn decode_q(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'_' => b' ',
            b'=' => {
                let high = char::from(rest.next()?).to_digit(16)?;
                let low = char::from(rest.next()?).to_digit(16)?;
                (high * 16 + low) as u8
            }
            other => other,
        });
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::decode;
    use crate::fuzz::Target;

    #[test]
    fn fuzz_encoded_words() {
        let valid = "=?UTF-8?B?R3LDvA==?= =?utf-8?q?=C3=9Fe_dir?=";
        assert_eq!(decode(valid).unwrap(), "Grüße dir");
        for other in [
            "=?=",
            "=?ISO-8859-1?Q?=FC?=",
            "=?UTF-8?Q?=C3?=",
            "=?UTF-8?Q?=4?=",
            "=?UTF-8?Q?a?= plain",
        ] {
            assert_eq!(decode(other), None, "{other}");
        }
        Target::new([valid]).run(|input| {
            let text = decode(str::from_utf8(input).ok()?)?;
            assert!(text.len() <= input.len());
            Some(())
        });
    }
}
