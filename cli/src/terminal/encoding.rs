//! Keys and values as text. They may be any bytes: commands print them quoted for a shell, `--json` as base64 (RFC 4648, section 4, with
//! padding).

use std::borrow::Cow;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use kvorum_protocol::{BucketName, Key};
use serde_json::{Value, json};

use crate::terminal::args::DEFAULT_BUCKET;

/// Quotes a word: for any POSIX shell when it is printable, otherwise for bash and zsh.
pub(crate) fn quoted(word: impl AsRef<[u8]>) -> String {
    let word = word.as_ref();
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_./:=@%+,".contains(byte);
    match printable(word) {
        // zsh expands =word to the path of a program.
        Some(text) if !matches!(word, [] | [b'=', ..]) && word.iter().all(plain) => text.to_owned(),
        Some(text) => format!("'{}'", text.replace('\'', r"'\''")),
        None => escaped(word),
    }
}

/// A key as text: unchanged when it is printable, else as `$'...'`, which bash and zsh understand.
pub(crate) fn key_text(key: &Key) -> String {
    bytes_text(key.as_bytes())
}

/// Like [`key_text`], for a set element or a map field.
pub(crate) fn bytes_text(bytes: &[u8]) -> String {
    printable(bytes).map_or_else(|| escaped(bytes), str::to_owned)
}

/// A key as the argument of a printed command. Arguments cannot hold a zero byte, so such a key is in base64.
pub(crate) fn key_argument(key: &Key) -> String {
    let bytes = key.as_bytes();
    match bytes.contains(&0) {
        true => format!("{} --base64-key", base64(bytes)),
        false => quoted(bytes),
    }
}

/// A key as a positional argument of a printed command, with its bucket and its cluster.
pub(crate) fn key_arguments(key: &Key, bucket: &BucketName) -> String {
    let key = match key.as_bytes().starts_with(b"-") {
        true => format!("{} --base64-key", base64(key.as_bytes())),
        false => key_argument(key),
    };
    let mut words = vec![key];
    if bucket.as_str() != DEFAULT_BUCKET {
        words.push(format!("--bucket {bucket}"));
    }
    for_this_cluster(&words.join(" "))
}

/// Completes a printed command with the options by which this one has chosen its cluster.
pub(crate) fn for_this_cluster(command: &str) -> String {
    let mut words = vec![command.to_owned()];
    words.extend(cluster_options(std::env::args_os().skip(1)));
    words.join(" ")
}

/// The options that choose the cluster, quoted for a shell. Without them, a printed command could change the same key in another cluster.
fn cluster_options(arguments: impl Iterator<Item = OsString>) -> Vec<String> {
    const OPTIONS: [&[u8]; 3] = [b"--config", b"--endpoint", b"--token-file"];
    let (mut words, mut is_value) = (Vec::new(), false);
    for argument in arguments.map(OsString::into_vec).take_while(|argument| argument != b"--") {
        let name = argument.split(|byte| *byte == b'=').next().unwrap_or_default();
        let is_option = !is_value && OPTIONS.contains(&name);
        if is_option || is_value {
            words.push(quoted(&argument));
        }
        is_value = is_option && name.len() == argument.len();
    }
    words
}

/// A key as JSON: always in base64, and also as text if it is UTF-8.
pub(crate) fn key_json(key: &Key) -> Value {
    let bytes = key.as_bytes();
    json!({ "key": std::str::from_utf8(bytes).ok(), "key_base64": base64(bytes) })
}

/// Adds the fields of one JSON object to another.
pub(crate) fn merge(document: &mut Value, more: Value) {
    if let (Value::Object(fields), Value::Object(more)) = (document, more) {
        fields.extend(more);
    }
}

/// A JSON object with the fields of [`key_json`], followed by those of `fields`.
pub(crate) fn with_key(key: &Key, fields: Value) -> Value {
    let mut document = key_json(key);
    merge(&mut document, fields);
    document
}

fn printable(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| !text.chars().any(is_unseen))
}

/// Whether a character is a control, invisible or bidirectional formatting character. Joiners are exempt: words and emoji need them.
fn is_unseen(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        )
}

/// Makes text safe for a terminal by escaping invisible and control characters, except line feed and tab, as in `\u001b`.
/// JSON uses the same escape syntax, so a JSON document keeps its meaning.
pub(crate) fn inert(text: &str) -> Cow<'_, str> {
    let is_active = |character| is_unseen(character) && !matches!(character, '\n' | '\t');
    if !text.contains(is_active) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match is_active(character) {
            true => shown.push_str(&format!(r"\u{:04x}", u32::from(character))),
            false => shown.push(character),
        }
    }
    shown.into()
}

/// Bytes as `$'...'`. Exclamation marks are escaped, too, because interactive shells expand them from the history.
fn escaped(bytes: &[u8]) -> String {
    let mut word = String::from("$'");
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\n' => word.push_str(r"\n"),
                '\t' => word.push_str(r"\t"),
                '\r' => word.push_str(r"\r"),
                '\\' | '\'' => word.extend(['\\', character]),
                '!' => word.push_str(r"\x21"),
                _ if is_unseen(character) => {
                    character
                        .encode_utf8(&mut [0; 4])
                        .bytes()
                        .for_each(|byte| hex(&mut word, byte));
                }
                _ => word.push(character),
            }
        }
        chunk.invalid().iter().for_each(|byte| hex(&mut word, *byte));
    }
    word.push('\'');
    word
}

fn hex(word: &mut String, byte: u8) {
    word.push_str(&format!(r"\x{byte:02x}"));
}

/// Bytes as base64.
pub(crate) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes base64; `None` for anything else. The padding may be missing.
pub(crate) fn from_base64(text: &[u8]) -> Option<Vec<u8>> {
    let engine = if text.ends_with(b"=") { &STANDARD } else { &STANDARD_NO_PAD };
    engine.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::{base64, from_base64};

    #[test]
    fn a_printed_command_keeps_the_options_that_choose_the_cluster() {
        let words =
            ["repair", "--config", "the west.toml", "-v", "--endpoint=a:1", "--", "--config"];
        let kept = super::cluster_options(words.into_iter().map(Into::into));
        assert_eq!(kept.join(" "), "--config 'the west.toml' --endpoint=a:1");
    }

    #[test]
    fn the_vectors_of_rfc_4648_hold() {
        let texts =
            ["", "f", "fo", "foo", "foob", "fooba", "foobar"].map(|text| base64(text.as_bytes()));
        assert_eq!(texts, ["", "Zg==", "Zm8=", "Zm9v", "Zm9vYg==", "Zm9vYmE=", "Zm9vYmFy"]);
        assert_eq!(base64(&[0xfb, 0xff, 0xfe]), "+//+");
    }

    #[test]
    fn what_was_written_is_read_back_and_nothing_else_is() {
        let bytes: Vec<u8> = (0..=255).rev().collect();
        for length in 0..9 {
            let text = base64(&bytes[..length]);
            assert_eq!(from_base64(text.as_bytes()).as_deref(), Some(&bytes[..length]), "{text}");
            let bare = text.trim_end_matches('=');
            assert_eq!(from_base64(bare.as_bytes()).as_deref(), Some(&bytes[..length]), "{bare}");
        }
        for wrong in ["A", "A===", "====", "Zg=", "Zh==", "Zm9=", "Zg==Zg==", "Zm9v\n", "Z-9v"] {
            assert_eq!(from_base64(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
