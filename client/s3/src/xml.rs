//! Reads a request's XML strictly, and writes it again in the one form that `s3s` reads correctly.
//!
//! The parser of `s3s` drops CDATA, misplaced text and unknown elements, and reads `1,095` as 1. Each of these turns a document into another
//! valid one, which may delete more than its author meant. So every element must be known in its [`schema`], and all of its text is used.

pub(crate) mod schema;

use std::borrow::Cow;
use std::collections::BTreeSet;

use roxmltree::{Document, Node, ParsingOptions};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Error, S3Result, s3_error};
use time::{OffsetDateTime, UtcOffset};

use self::schema::{Content, Count, Element};
use crate::limits;
use crate::planted::Planted;

const INSTANCE_NAMESPACE: &str = "http://www.w3.org/2001/XMLSchema-instance";

/// The first of 32 noncharacters that XML allows. They stand in for the forbidden characters during parsing.
const STAND_IN: u32 = 0xFDD0;

/// The forbidden characters that are no control characters. Each takes the stand-in of one that is allowed.
const OTHER_FORBIDDEN: [(char, char); 2] = [('\u{fffe}', '\t'), ('\u{ffff}', '\n')];

/// The document without CDATA, comments, references, namespaces and blanks between elements.
pub(crate) fn normalise(bytes: &[u8], root: &Element) -> S3Result<String> {
    let text = str::from_utf8(bytes).map_err(|_| malformed("it is not UTF-8"))?;
    // Templates often leave a line break before the declaration.
    let text = text.trim_start_matches(['\u{feff}', ' ', '\t', '\r', '\n']);
    check_encoding(text)?;
    // The parser's time is quadratic in the attributes of one element.
    if text.split('<').any(|it| it.matches(['"', '\'']).count() > limits::KEY_BYTES) {
        return Err(malformed("an element has too many quotes"));
    }
    check_namespaces(text)?;
    let text = normalise_line_ends(text);
    let text = resolve_control_references(&text);
    let (text, controls) = hide_controls(&text);
    let options = ParsingOptions { nodes_limit: limits::XML_NODES, ..ParsingOptions::default() };
    let document = Document::parse_with_options(&text, options).map_err(malformed)?;
    let name = document.root_element().tag_name().name();
    if name != root.name && !schema::ROOT_ALIASES.contains(&(name, root.name)) {
        return Err(malformed(format!(
            "the root element is <{name}>, but must be <{}>",
            root.name
        )));
    }
    // A template that was not rendered would otherwise give a shorter prefix, which selects more objects.
    if document.root_element().descendants().any(|node| node.is_pi()) {
        return Err(malformed("an element contains a processing instruction"));
    }
    let mut out = String::with_capacity(text.len());
    write_element(document.root_element(), root, &mut out)?;
    if controls == 0 { Ok(out) } else { restore_controls(&out, controls) }
}

fn malformed(cause: impl std::fmt::Display) -> S3Error {
    let cause = cause.to_string().replace(|it| stood_for(it).is_some(), "\u{fffd}");
    s3_error!(MalformedXML, "The XML is invalid: {cause}.")
}

/// The parser ignores the declared encoding. That is harmless only for ASCII.
fn check_encoding(text: &str) -> S3Result<()> {
    let declaration = text.strip_prefix("<?xml").and_then(|rest| rest.split_once("?>"));
    let declared =
        declaration.and_then(|(it, _)| it.split_once("encoding")?.1.split(['"', '\'']).nth(1));
    // Python writes whichever spelling its caller has used.
    let is_utf8 = |name: &str| name.replace(['-', '_'], "").eq_ignore_ascii_case("utf8");
    match declared {
        Some(name) if !is_utf8(name) && !text.is_ascii() => {
            Err(malformed(format!("its encoding is {name}, but must be UTF-8")))
        }
        _ => Ok(()),
    }
}

/// The parser copies all inherited namespaces for each element that declares one.
fn check_namespaces(text: &str) -> S3Result<()> {
    let mut prefixes = BTreeSet::new();
    for (prefix, value) in text.split("xmlns:").skip(1).filter_map(|rest| rest.split_once('=')) {
        if value.trim_ascii_start().starts_with(['"', '\'']) {
            prefixes.insert(prefix.trim_ascii_end());
        }
        if prefixes.len() > limits::XML_NAMESPACES {
            return Err(malformed("it declares too many namespaces"));
        }
    }
    Ok(())
}

/// XML reads every line end as a line feed (section 2.11 of its specification). The parser omits that beside a reference.
fn normalise_line_ends(text: &str) -> Cow<'_, str> {
    if !text.contains('\r') {
        return text.into();
    }
    text.replace("\r\n", "\n").replace('\r', "\n").into()
}

/// Listings write a key's control characters as references, which the parser refuses. In CDATA the same text would be no reference.
fn resolve_control_references(text: &str) -> Cow<'_, str> {
    if !text.contains("&#") || text.contains("<![CDATA[") {
        return text.into();
    }
    let control = |digits: &str| {
        let number = match digits.strip_prefix('x') {
            Some(hex) => u32::from_str_radix(hex, 16),
            None => digits.parse(),
        };
        number.ok().and_then(char::from_u32).filter(|it| is_forbidden(*it) && !digits.contains('+'))
    };
    let mut pieces = text.split("&#");
    let mut resolved = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.split_once(';').and_then(|(digits, rest)| Some((control(digits)?, rest))) {
            Some((character, rest)) => {
                resolved.push(character);
                resolved.push_str(rest);
            }
            None => resolved.extend(["&#", piece]),
        }
    }
    resolved.into()
}

pub(crate) fn is_forbidden(character: char) -> bool {
    stand_in(character).is_some()
}

/// For a text that an answer only repeats. Strict parsers refuse the forbidden characters even as references.
pub(crate) fn replace_forbidden(text: &str) -> String {
    text.replace(is_forbidden, "\u{fffd}")
}

/// The stand-in of a character that XML forbids.
fn stand_in(character: char) -> Option<char> {
    let place = match character {
        '\t' | '\n' | '\r' => return None,
        ..' ' => character,
        _ => OTHER_FORBIDDEN.iter().find(|(other, _)| *other == character)?.1,
    };
    char::from_u32(STAND_IN + u32::from(place))
}

/// The forbidden character that this one stands in for.
fn stood_for(character: char) -> Option<char> {
    let place = char::from_u32(u32::from(character).checked_sub(STAND_IN)?)?;
    match OTHER_FORBIDDEN.iter().find(|(_, its_place)| *its_place == place) {
        Some((other, _)) => Some(*other),
        None => (place < ' ' && place != '\r').then_some(place),
    }
}

/// XML forbids control characters, but keys may have them, and SDKs then send them as they are. Also returns their number.
fn hide_controls(text: &str) -> (Cow<'_, str>, usize) {
    match text.matches(is_forbidden).count() {
        0 => (text.into(), 0),
        count => (text.chars().map(|it| stand_in(it).unwrap_or(it)).collect(), count),
    }
}

fn restore_controls(text: &str, hidden: usize) -> S3Result<String> {
    // Otherwise the document has such a noncharacter of its own, or a control character outside its text.
    if text.chars().filter_map(stood_for).count() != hidden {
        return Err(malformed("it has a control character"));
    }
    Ok(text.chars().map(|it| stood_for(it).unwrap_or(it)).collect())
}

fn write_element(node: Node<'_, '_>, element: &Element, out: &mut String) -> S3Result<()> {
    let name = element.name;
    out.extend(["<", name]);
    write_attributes(node, name, out)?;
    out.push('>');
    match element.content {
        Content::Elements(known) => write_children(node, known, out)?,
        content => {
            if let Some(child) = node.children().find(Node::is_element) {
                let child = child.tag_name().name();
                return Err(malformed(format!("<{name}> takes text, but contains <{child}>")));
            }
            let text =
                String::from_iter(node.children().filter(Node::is_text).filter_map(|it| it.text()));
            let value = read_value(&text, content).map_err(|wanted| {
                malformed(format!("<{name}> must be {wanted}, not `{}`", excerpt(&text)))
            })?;
            escape(&value, out);
        }
    }
    out.extend(["</", name, ">"]);
    Ok(())
}

/// Only a grantee has an attribute, its type.
fn write_attributes(node: Node<'_, '_>, name: &str, out: &mut String) -> S3Result<()> {
    for attribute in node.attributes() {
        let is_instance = attribute.namespace() == Some(INSTANCE_NAMESPACE);
        match attribute.name() {
            "type" if name == "Grantee" => {
                out.push_str(" xsi:type=\"");
                escape(attribute.value(), out);
                out.push('"');
            }
            "schemaLocation" if is_instance => {}
            other => return Err(malformed(format!("<{name}> has no attribute `{other}`"))),
        }
    }
    Ok(())
}

fn write_children(
    node: Node<'_, '_>,
    known: &[(Count, Element)],
    out: &mut String,
) -> S3Result<()> {
    let parent = node.tag_name().name();
    let mut counts = vec![0; known.len()];
    let names = || Vec::from_iter(known.iter().map(|(_, it)| format!("<{}>", it.name))).join(", ");
    for child in node.children() {
        if child.is_text() {
            let text = child.text().unwrap_or_default().trim_ascii();
            if !text.is_empty() {
                let text = excerpt(text);
                return Err(malformed(format!(
                    "<{parent}> contains the text `{text}`, but takes only {}",
                    names()
                )));
            }
        } else if child.is_element() {
            let name = schema::spelling(child.tag_name().name());
            let Some(index) = known.iter().position(|(_, it)| it.name == name) else {
                return Err(malformed(format!(
                    "<{parent}> contains <{}>, but takes only {}",
                    excerpt(name),
                    names()
                )));
            };
            counts[index] += 1;
            write_element(child, &known[index].1, out)?;
        }
    }
    for ((allowed, Element { name, .. }), count) in known.iter().zip(counts) {
        match (allowed, count) {
            (Count::One | Count::OneOrMore, 0) => {
                return Err(malformed(format!("<{parent}> lacks <{name}>")));
            }
            (Count::One | Count::Optional, 2..) => {
                return Err(malformed(format!("<{parent}> has <{name}> twice")));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The value as `s3s` expects it, or else a description of what is expected. Blanks count only in free text.
fn read_value(text: &str, content: Content) -> Result<Cow<'_, str>, String> {
    let word = text.trim_ascii();
    let is_time = |format| Timestamp::parse(format, word).is_ok();
    match content {
        Content::Text => Ok(text.into()),
        Content::Word => Ok(word.into()),
        Content::Number { .. } if Planted::NumberCutShort.is_armed() => {
            Ok(word.chars().take_while(char::is_ascii_digit).collect())
        }
        Content::Number { most } => match word.parse::<i64>() {
            // A later check refuses a negative number of days with S3's error.
            Ok(number) if (-most..=most).contains(&number) => Ok(number.to_string().into()),
            _ => Err(format!("a whole number up to {most}")),
        },
        Content::Size => match word.parse::<i64>() {
            Ok(bytes @ 0..) => Ok(bytes.to_string().into()),
            _ => Err("a whole number of bytes".into()),
        },
        Content::Boolean => match word.to_ascii_lowercase() {
            lower if lower == "true" || lower == "false" => Ok(lower.into()),
            _ => Err("true or false".into()),
        },
        Content::Date => match in_utc(word) {
            Some(time) => Ok(time.into()),
            None => Err("a time like 2030-01-31T00:00:00Z".into()),
        },
        Content::HttpDate if is_time(TimestampFormat::HttpDate) => Ok(word.into()),
        Content::HttpDate => Err("a time like Thu, 31 Jan 2030 00:00:00 GMT".into()),
        Content::Elements(_) => unreachable!("such an element has no value"),
    }
}

/// `s3s` reads a time's offset, but writes the local time with a `Z`.
fn in_utc(text: &str) -> Option<String> {
    let time = OffsetDateTime::from(Timestamp::parse(TimestampFormat::DateTime, text).ok()?);
    let mut written = Vec::new();
    let utc = Timestamp::from(time.checked_to_offset(UtcOffset::UTC)?);
    utc.format(TimestampFormat::DateTime, &mut written).ok()?;
    String::from_utf8(written).ok()
}

fn excerpt(text: &str) -> String {
    text.chars().take(64).collect()
}

fn escape(text: &str, out: &mut String) {
    for character in text.chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\r' => out.push_str("&#13;"),
            other => out.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use s3s::dto::{BucketLifecycleConfiguration, Delete};

    use super::{normalise, schema};
    use crate::configuration::from_xml;
    use crate::fuzz::Target;

    fn key(spelling: &str) -> Option<String> {
        let document = format!(
            "\u{feff}\n <?xml version='1.0'?>\n<Delete><Object><Key>{spelling}</Key></Object> </Delete>"
        );
        let plain = normalise(document.as_bytes(), &schema::DELETE).ok()?;
        Some(from_xml::<Delete>(plain.as_bytes()).unwrap().objects.remove(0).key)
    }

    fn rule(filter: &str, days: &str) -> String {
        format!(
            "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter>{filter}</Filter>\
            <Expiration><Days>{days}</Days></Expiration></Rule></LifecycleConfiguration>"
        )
    }

    #[test]
    fn every_spelling_of_a_key_names_that_key() {
        for (spelling, expected) in [
            ("a<![CDATA[&b]]>", "a&b"),
            ("<![CDATA[&amp;<]]]]><![CDATA[>]]>", "&amp;<]]>"),
            ("&#x1F600;&#233;", "😀é"),
            (" a<!-- b -->c ", " ac "),
            ("&amp;lt;&quot;&apos;", "&lt;\"'"),
            ("a&#13;\nb\t", "a\r\nb\t"),
            ("a\rb\r\nc", "a\nb\nc"),
            ("a\r&#98;\r\n&amp;\r", "a\nb\n&\n"),
            ("a\u{1}\u{1f}", "a\u{1}\u{1f}"),
            ("\u{fdd1}", "\u{fdd1}"),
            ("\u{fffe}&#xFFFF;\t", "\u{fffe}\u{ffff}\t"),
        ] {
            assert_eq!(key(spelling).as_deref(), Some(expected));
        }
        for refused in ["a&b", "&nbsp;", "a<b/>", "a<?b?>", "&#xD800;", "\u{1}&#xFDD1;", "a]]>"] {
            assert_eq!(key(refused), None, "{refused}");
        }
    }

    #[test]
    fn every_spelling_of_utf_8_is_accepted() {
        for name in ["UTF-8", "utf8", "utf_8"] {
            let rule = rule("<Prefix>é</Prefix>", "1");
            let document = format!("<?xml version='1.0' encoding='{name}'?>{rule}");
            assert!(normalise(document.as_bytes(), &schema::LIFECYCLE).is_ok(), "{name}");
        }
    }

    #[test]
    fn a_refusal_names_its_cause() {
        for (document, cause) in [
            (rule("", "1,095"), "<Days> must be a whole number up to 2147483647, not `1,095`"),
            (rule("", "4294967297"), "<Days> must be"),
            (rule("", ""), "<Days> must be"),
            (
                rule("<ObjectSizeGreaterThan>5MB</ObjectSizeGreaterThan>", "1"),
                "a whole number of bytes",
            ),
            (rule("logs/", "1"), "<Filter> contains the text `logs/`"),
            (
                rule("<prefix>logs/</prefix>", "1"),
                "<Filter> contains <prefix>, but takes only <Prefix>",
            ),
            (rule("\n <?php echo $filter ?>\n", "1"), "processing instruction"),
            (rule("<Prefix value='logs/'/>", "1"), "<Prefix> has no attribute `value`"),
            (rule("<Prefix>a</Prefix><Prefix/>", "1"), "<Filter> has <Prefix> twice"),
            (rule("<Tag><Value>a</Value></Tag>", "1"), "<Tag> lacks <Key>"),
            (rule("", "1") + "logs/", "at 1:"),
            (format!("<!DOCTYPE a [<!ENTITY b 'c'>]>{}", rule("", "1")), "DTD"),
            (
                format!(
                    "<?xml version='1.0' encoding='latin1'?>{}",
                    rule("<Prefix>é</Prefix>", "1")
                ),
                "latin1",
            ),
            ("<Delete/>".to_owned(), "must be <LifecycleConfiguration>"),
            ("<a>".repeat(500_000), "too deeply nested"),
        ] {
            let error = normalise(document.as_bytes(), &schema::LIFECYCLE).unwrap_err();
            assert!(error.message().unwrap().contains(cause), "{error}");
        }
    }

    #[test]
    fn fuzz_documents() {
        let sample = rule(
            "<And><Prefix><![CDATA[a]]>&#x1F600;</Prefix><Tag><Key>k</Key><Value/></Tag></And>",
            " 30 ",
        );
        Target::new([sample.as_str()]).run(|input| {
            let plain = normalise(input, &schema::LIFECYCLE).ok()?;
            assert_eq!(normalise(plain.as_bytes(), &schema::LIFECYCLE).unwrap(), plain);
            from_xml::<BucketLifecycleConfiguration>(plain.as_bytes()).expect("`s3s` reads it");
            Some(())
        });
    }
}
