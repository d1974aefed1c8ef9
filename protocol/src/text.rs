//! Lenient decoding of edited or pasted text: byte order marks, UTF-16, quotes and surrounding whitespace.
//!
//! Settings, tokens and certificates all accept these forms. Line ends are kept, because TOML and PEM allow both kinds.

use std::borrow::Cow;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The bytes are not text in a supported encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not text: save it as UTF-8")]
pub struct NotText;

/// The text of a file. UTF-8 with or without a byte order mark, and UTF-16 with one, as Windows saves it.
///
/// # Errors
/// [`NotText`] for anything else.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let wide = |unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks(2).skip(1).map(|pair| pair.try_into().map(unit));
        let units = units.collect::<Result<Vec<u16>, _>>().map_err(|_| NotText)?;
        String::from_utf16(&units).map(Cow::Owned).map_err(|_| NotText)
    };
    match bytes {
        [0xff, 0xfe, ..] => wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] => wide(u16::from_be_bytes),
        _ => {
            let text = std::str::from_utf8(bytes).map_err(|_| NotText)?;
            Ok(Cow::Borrowed(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)))
        }
    }
}

/// Trims whitespace, byte order marks and one pair of enclosing quotes.
pub fn bare(text: &str) -> &str {
    let text = text.trim_matches(is_blank);
    let inside = |quote: char| {
        let inside = text.strip_prefix(quote)?.strip_suffix(quote)?;
        // In `'a', 'b'`, the outer quotes are not a pair.
        (!inside.contains(quote)).then_some(inside)
    };
    inside('"').or_else(|| inside('\'')).map_or(text, |inside| inside.trim_matches(is_blank))
}

/// Normalises PEM that is indented, quoted, or on one line with `\n` or spaces as line ends. Binary input is returned unchanged.
pub fn pem(bytes: &[u8]) -> Cow<'_, [u8]> {
    const MARK: &str = "-----";
    let Ok(text) = decode(bytes) else { return Cow::Borrowed(bytes) };
    let text = text.replace(r"\r", "").replace(r"\n", "\n");
    let parts =
        text.split(MARK).map(|part| match part.starts_with("BEGIN ") || part.starts_with("END ") {
            true => [MARK, part, MARK, "\n"].concat(),
            false => part.split_whitespace().flat_map(|line| [line, "\n"]).collect(),
        });
    Cow::Owned(parts.collect::<String>().into_bytes())
}

/// Whether the output of [`pem`] has traces of more revocation lists than a parser has `found`. Parsers skip a list whose first line is
/// damaged, or that was appended in another encoding, and its certificates would then be accepted.
pub fn has_skipped_revocation_list(pem: &[u8], found: usize) -> bool {
    let text = String::from_utf8_lossy(pem);
    let first_and_last_lines = text.matches("CRL-").count();
    // UTF-16 read as UTF-8 has NULs, and two dashes of UTF-8 read as UTF-16 are U+2D2D.
    first_and_last_lines != 2 * found || text.contains(['\0', '\u{2d2d}'])
}

fn is_blank(character: char) -> bool {
    character.is_whitespace() || character == BYTE_ORDER_MARK
}

#[cfg(test)]
mod tests {
    use super::{NotText, bare, decode, has_skipped_revocation_list, pem};

    #[test]
    fn a_file_is_read_alike_however_an_editor_saved_it() {
        let text = "name = \"größer\"\r\n";
        let wide = |mark: [u8; 2], unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            mark.into_iter().chain(text.encode_utf16().flat_map(unit)).collect()
        };
        let saved = [
            text.as_bytes().to_vec(),
            ["\u{feff}", text].concat().into_bytes(),
            wide([0xff, 0xfe], u16::to_le_bytes),
            wide([0xfe, 0xff], u16::to_be_bytes),
        ];
        for bytes in saved {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
        for bytes in [&b"gr\xf6\xdfer"[..], b"\xff\xfea", b"\xff\xfe\x00\xd8"] {
            assert_eq!(decode(bytes), Err(NotText));
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn blanks_and_one_pair_of_quotes_are_taken_off() {
        for text in ["a b", " a b\r\n", "\"a b\"", "'a b' ", "\u{feff}a b", " \" a b \"\n"] {
            assert_eq!(bare(text), "a b", "{text:?}");
        }
        for kept in ["\"a", "a'", "'a\"", "", "\"", "'a', 'b'"] {
            assert_eq!(bare(kept), kept);
        }
    }

    #[test]
    fn a_revocation_list_that_a_parser_skips_leaves_traces() {
        let list = "-----BEGIN X509 CRL-----\nAB+/\n-----END X509 CRL-----\r\n";
        let wide = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        let is_skipped = |first: &[u8], second: &[u8]| {
            has_skipped_revocation_list(&pem(&[first, second].concat()), 1)
        };
        assert!(!is_skipped(list.as_bytes(), "Revoked in Köln\n".as_bytes()));
        assert!(is_skipped(list.as_bytes(), list.replace("-----", "----").as_bytes()));
        assert!(is_skipped(list.as_bytes(), &list.as_bytes()[24..]));
        assert!(is_skipped(list.as_bytes(), &wide(list)));
        let marked = wide(&format!("\u{feff}{list}"));
        assert!(!is_skipped(&marked, b""));
        for appended in [list.to_owned(), format!("{list}\n")] {
            assert!(is_skipped(&marked, appended.as_bytes()));
        }
    }

    #[test]
    fn pem_is_the_same_however_it_was_pasted() {
        let good = "-----BEGIN CERTIFICATE-----\nAB+/\nCD==\n-----END CERTIFICATE-----\n";
        let indented = good.lines().map(|line| format!("  {line} \r\n")).collect();
        let (escaped, blanks) = (good.replace('\n', r"\n"), good.replace('\n', " "));
        for pasted in [good.to_owned(), indented, escaped, blanks, good.replace('\n', r"\r\n")] {
            assert_eq!(pem(pasted.as_bytes()), good.as_bytes(), "{pasted:?}");
        }
        assert_eq!(pem(b"\xff\x00"), &b"\xff\x00"[..]);
        let quoted = format!("\u{feff}\"{good}\"");
        assert!(std::str::from_utf8(&pem(quoted.as_bytes())).is_ok_and(|text| text.contains(good)));
    }
}
