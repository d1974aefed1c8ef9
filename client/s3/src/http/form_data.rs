//! Parses `multipart/form-data` (RFC 7578). A part whose head is not understood completely is refused, because it may have lost its end.

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{CONTENT_DISPOSITION, HeaderName, HeaderValue};
use memchr::memmem::find;
use percent_encoding::percent_decode_str;
use s3s::crypto::{Checksum as _, Md5};
use s3s::{S3Error, S3Result, s3_error};

use super::screen::check_form_headers;
use crate::checksum::announced_md5;
use crate::error::require;
use crate::limits;

/// The values of `Content-Transfer-Encoding` that leave the bytes as they are.
const IDENTITY_ENCODINGS: [&str; 3] = ["binary", "8bit", "7bit"];

pub(super) struct Form<'a> {
    pub(super) fields: Vec<(HeaderName, &'a str)>,
    /// Without its directories, and cut off if no key could hold it. Empty if the file has no name, and `None` if that cannot be decoded.
    pub(super) filename: Option<String>,
    pub(super) file: Bytes,
}

impl<'a> Form<'a> {
    /// As in S3, fields after the file are ignored, but a second file is refused.
    pub(super) fn parse(body: &'a Bytes, content_type: &str) -> S3Result<Form<'a>> {
        let parameters = Parameters::parse(content_type).ok_or_else(malformed)?;
        let delimiter = format!("\r\n--{}", parameters.get("boundary").ok_or_else(malformed)?);
        let delimiter = delimiter.as_bytes();
        let end_of = |pattern: &[u8], from: usize| {
            find(&body[from..], pattern).map(|at| from + at + pattern.len()).ok_or_else(malformed)
        };
        let mut fields = Vec::new();
        let mut at = end_of(&delimiter[2..], 0)?;
        loop {
            let start = end_of(b"\r\n\r\n", at)?;
            if start > limits::FORM_FIELDS_BYTES {
                return Err(malformed());
            }
            let Head { disposition, mut headers } = head_of(&body[at..])?;
            at = end_of(delimiter, start)?;
            let content = start..at - delimiter.len();
            if let Some(md5) = announced_md5(&headers)? {
                require!(
                    Md5::checksum(&body[content.clone()]) == md5,
                    BadDigest,
                    "A part of the form does not match its Content-MD5."
                );
                headers.remove("content-md5");
            }
            check_form_headers(&headers)?;
            let name = disposition.get("name").and_then(|it| HeaderName::try_from(it).ok());
            let name = name.ok_or_else(malformed)?;
            if name == "file" {
                if !has_only_fields(&body[at..], delimiter) {
                    return Err(malformed());
                }
                let filename = file_name(&disposition).map(|it| last_component(&it));
                return Ok(Form { fields, filename, file: body.slice(content) });
            }
            fields.push((name, str::from_utf8(&body[content]).map_err(|_| malformed())?));
        }
    }
}

fn malformed() -> S3Error {
    s3_error!(
        MalformedPOSTRequest,
        "A form has up to 20 KiB of text fields, and then one field `file`, which must not contain the boundary."
    )
}

fn malformed_head() -> S3Error {
    s3_error!(
        MalformedPOSTRequest,
        "A part of the form must begin with headers that include one valid Content-Disposition, and an empty line. Lines end with CR LF."
    )
}

struct Head {
    /// The parameters of `Content-Disposition`.
    disposition: Parameters,
    /// The other headers.
    headers: HeaderMap,
}

/// Parses the head of the part that follows a delimiter.
fn head_of(part: &[u8]) -> S3Result<Head> {
    let head = &part[..find(part, b"\r\n\r\n").ok_or_else(malformed_head)?];
    let head = str::from_utf8(head).map_err(|_| {
        s3_error!(MalformedPOSTRequest, "A part's headers, with the file's name, must be UTF-8.")
    })?;
    let unfolded = head.replace("\r\n ", " ").replace("\r\n\t", " ");
    let mut lines = unfolded.split("\r\n");
    // If the delimiter's line continues, it is content.
    if !lines.next().is_some_and(|padding| padding.trim_matches([' ', '\t']).is_empty()) {
        return Err(malformed());
    }
    let (mut dispositions, mut headers) = (Vec::new(), HeaderMap::new());
    for line in lines {
        let header = line.split_once(':').filter(|_| !line.contains(['\r', '\n']));
        let (name, value) = header.ok_or_else(malformed_head)?;
        let name = HeaderName::try_from(name).map_err(|_| malformed_head())?;
        if name == CONTENT_DISPOSITION {
            dispositions.push(value);
        } else if name == "content-transfer-encoding" {
            require!(
                IDENTITY_ENCODINGS.iter().any(|it| it.eq_ignore_ascii_case(value.trim())),
                NotImplemented,
                "Send the parts of a form without a Content-Transfer-Encoding."
            );
        } else {
            let value =
                HeaderValue::from_bytes(value.trim().as_bytes()).map_err(|_| malformed_head())?;
            headers.try_append(name, value).map_err(|_| malformed_head())?;
        }
    }
    let [disposition] = dispositions[..] else { return Err(malformed_head()) };
    Ok(Head { disposition: Parameters::parse(disposition).ok_or_else(malformed_head)?, headers })
}

/// Whether the rest of a form, after the delimiter that ends its file, has neither another file nor more of that one.
fn has_only_fields(mut rest: &[u8], delimiter: &[u8]) -> bool {
    while let Some(end) = find(rest, delimiter) {
        let Ok(Head { disposition, .. }) = head_of(&rest[..end]) else { return false };
        if disposition.get("name").is_none_or(|name| name.eq_ignore_ascii_case("file")) {
            return false;
        }
        rest = &rest[end + delimiter.len()..];
    }
    rest.starts_with(b"--") || rest.trim_ascii().is_empty()
}

/// `filename*` comes first, because `filename` is then only a fallback for old servers.
fn file_name(disposition: &Parameters) -> Option<String> {
    if let Some(decoded) = disposition.get("filename*").and_then(decode_extended) {
        return Some(decoded);
    }
    // Mail libraries write a name in pieces, as in `filename*0`, or as an encoded word.
    let is_encoded_word = |name: &&str| name.starts_with("=?") && name.ends_with("?=");
    match disposition.get("filename") {
        Some(plain) => Some(plain).filter(|it| !is_encoded_word(it)).map(str::to_owned),
        None if disposition.0.iter().any(|(name, _)| name.starts_with("filename")) => None,
        None => Some(String::new()),
    }
}

/// Decodes a value of RFC 8187, such as `UTF-8'en'caf%C3%A9.txt`.
fn decode_extended(value: &str) -> Option<String> {
    let (charset, rest) = value.split_once('\'')?;
    let (_language, encoded) = rest.split_once('\'')?;
    let decoded = percent_decode_str(encoded).decode_utf8().ok()?;
    let is_utf8 = charset.eq_ignore_ascii_case("utf-8") || decoded.is_ascii();
    is_utf8.then(|| decoded.into_owned())
}

fn last_component(path: &str) -> String {
    let name = path.rsplit(['/', '\\']).next().unwrap_or_default();
    name[..name.ceil_char_boundary(limits::KEY_BYTES + 1)].to_owned()
}

/// Each `; name=value` or `; name="value"` of a header, with the name in lower case.
struct Parameters(Vec<(String, String)>);

impl Parameters {
    fn parse(header: &str) -> Option<Parameters> {
        let mut parameters = Vec::new();
        let mut rest = &header[header.find(';').unwrap_or(header.len())..];
        while !rest.trim_matches([';', ' ', '\t']).is_empty() {
            let (name, after) = rest.trim_start().strip_prefix(';')?.split_once('=')?;
            let name = HeaderName::try_from(name.trim()).ok()?;
            let value;
            (value, rest) = match after.trim_start().strip_prefix('"') {
                Some(quoted) => split_quoted(quoted)?,
                None => split_unquoted(after)?,
            };
            parameters.push((name.as_str().to_owned(), value));
        }
        Some(Parameters(parameters))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }
}

/// The value up to the next parameter, and the rest. A quote in it belongs to a parameter that lacks its semicolon.
fn split_unquoted(text: &str) -> Option<(String, &str)> {
    let (value, rest) = text.split_at(text.find(';').unwrap_or(text.len()));
    (!value.contains('"')).then(|| (value.trim().to_owned(), rest))
}

/// The value up to the closing quote, and the rest. Go and curl write a quote as `\"`, but browsers do not escape a backslash, which may
/// come last. Some libraries do not escape a quote at all.
fn split_quoted(mut rest: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    loop {
        let (before, after) = rest.split_once('"')?;
        let ends_parameter =
            after.trim_start().is_empty() || after.starts_with(';') && !after.contains('"');
        match before.strip_suffix('\\') {
            Some(before) if !ends_parameter => value.extend([before, "\""]),
            None if !ends_parameter && !after.trim_start().starts_with(';') => {
                value.extend([before, "\""]);
            }
            _ => return Some((value + before, after)),
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{Form, Parameters};
    use crate::fuzz::Target;

    const CONTENT_TYPE: &str = "multipart/form-data; boundary=b";
    const FORM: &str = "--b\r\nContent-Disposition: form-data; name=\"Key\"\r\n\r\na/${filename}\r\n\
        --b\r\nContent-Disposition: form-data; name=file; filename=\"C:\\x;y.txt\"\r\n\r\nhello\r\n--b--\r\n";

    /// The name and the bytes of the file, whose part continues with `rest` after `name="file"`. `None` if the form is refused.
    fn file(rest: &str) -> Option<(Option<String>, Bytes)> {
        let body =
            format!("--b\r\nContent-Disposition: form-data; name=\"file\"{rest}\r\n--b--\r\n");
        let body = Bytes::from(body);
        Form::parse(&body, CONTENT_TYPE).ok().map(|form| (form.filename, form.file))
    }

    #[test]
    fn a_quote_in_a_parameter_may_be_escaped() {
        let name = |quoted: &str| {
            let parameters = Parameters::parse(&format!("form-data; filename={quoted}")).unwrap();
            parameters.get("filename").unwrap().to_owned()
        };
        assert_eq!(name(r#""a \"b\"""#), r#"a "b""#);
        assert_eq!(name(r#""5\"; disk.txt""#), r#"5"; disk.txt"#);
        assert_eq!(name(r#""folder\""#), r"folder\");
        assert_eq!(name(r#""12" pizza "b"""#), r#"12" pizza "b""#);
    }

    #[test]
    fn every_spelling_of_a_file_name_is_read_or_refused() {
        for (parameters, expected) in [
            ("; FileName = a.txt", Some("a.txt")),
            (";\r\n filename=\"folded\";", Some("folded")),
            ("; filename*=utf-8''caf%C3%A9", Some("café")),
            ("; filename=\"=?utf-8?B?Y2Fmw6k=?=\"; filename*=utf-8''caf%C3%A9", Some("café")),
            ("; note=\"; filename=no\"; filename=yes", Some("yes")),
            ("; size=1", Some("")),
            ("; filename*=ISO-8859-1''caf%E9", None),
            ("; filename=\"=?utf-8?B?Y2Fmw6k=?=\"", None),
            ("; filename*0=\"a.\"; filename*1=\"txt\"", None),
            (" filename=\"a.txt\"", None),
            ("; filename=\"a.txt", None),
        ] {
            let name = file(&format!("{parameters}\r\n\r\nhello")).and_then(|(name, _)| name);
            assert_eq!(name.as_deref(), expected, "{parameters}");
        }
    }

    #[test]
    fn no_file_or_part_of_one_is_dropped() {
        let part =
            |name: &str| format!("\r\n--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n");
        assert_eq!(file(&format!("\r\n\r\nhello{}", part("submit"))).unwrap().1, "hello");
        assert_eq!(file("\r\nContent-Transfer-Encoding: Binary\r\n\r\nhello").unwrap().1, "hello");
        for rest in [
            &format!("\r\n\r\nhello{}", part("file")),
            "\r\n\r\nhello\r\n--b-inner\r\nmore",
            "\r\n\r\nhello\r\n--b--\r\nmore",
            "\r\nno empty line\r\n\r\nmore",
            &format!("\r\nno empty line{}more", part("submit")),
            "\r\nContent-Type: text/plain\n\nhello\r\n\r\nmore",
            "\r\nContent-Transfer-Encoding: base64\r\n\r\naGVsbG8=",
        ] {
            assert_eq!(file(rest), None, "{rest}");
        }
    }

    #[test]
    fn fuzz_forms() {
        let body = Bytes::from(FORM);
        let Form { fields, filename, file } = Form::parse(&body, CONTENT_TYPE).unwrap();
        assert_eq!((fields[0].0.as_str(), fields[0].1), ("key", "a/${filename}"));
        assert_eq!((filename.as_deref(), &file[..]), (Some("x;y.txt"), &b"hello"[..]));
        Target::new([FORM]).run(|input| {
            let body = Bytes::copy_from_slice(input);
            let Form { fields, file, .. } = Form::parse(&body, CONTENT_TYPE).ok()?;
            assert!(fields.iter().all(|(name, _)| name != "file"));
            assert!(!file.windows(5).any(|it| it == b"\r\n--b"));
            Some(())
        });
    }
}
