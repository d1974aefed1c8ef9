//! Reads an import: an export, or a table as spreadsheets save it (CSV with a header). The first character tells them apart.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Chain, Cursor, Read};

use bytes::Bytes;
use kvorum_protocol::message::Bucket;
use kvorum_protocol::{BucketName, Key};
use kvorum_ring::KeyHash;

use crate::output::units;
use crate::transfer::LINE_BYTES;
use crate::transfer::line::{self, Held, Said, Shows};
use crate::transfer::pieces::Announced;

/// What an input consists of.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Item<T = Entry> {
    /// What a key is to hold.
    Holds(T),
    /// The next bytes of the large values of the last key.
    Piece(Bytes),
}

/// One value for a key.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    /// The number of its first line, from 1.
    pub(crate) line: u64,
    pub(crate) bucket: BucketName,
    pub(crate) key: Key,
    pub(crate) held: Held,
}

/// What is wrong with a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wrong {
    pub(crate) line: u64,
    pub(crate) cause: String,
}

impl std::fmt::Display for Wrong {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "line {}: {}", self.line, self.cause)
    }
}

/// How to read a table, and the bucket for its rows.
#[derive(Debug, Clone)]
pub(crate) struct TableOptions {
    pub(crate) bucket: BucketName,
    /// The names of the columns; the usual ones when absent.
    pub(crate) key: Option<String>,
    pub(crate) value: Option<String>,
    /// Found in the header when absent.
    pub(crate) separator: Option<char>,
}

/// The default names of columns.
const KEY_COLUMNS: &[&str] = &["key", "id"];
const VALUE_COLUMNS: &[&str] = &["value"];

/// An input whose kind is known.
type Input<R> = Chain<Cursor<Vec<u8>>, R>;

/// Entries and wrong lines, in the order of the input.
pub(crate) enum Source<R> {
    Export(Export<R>),
    Table(Table<R>),
}

impl<R: BufRead> Source<R> {
    /// Finds out the kind of an input from its beginning.
    ///
    /// # Errors
    /// What is wrong with its first line.
    pub(crate) fn open(
        mut input: R,
        options: &TableOptions,
        shows: Shows,
    ) -> Result<Source<R>, Wrong> {
        let mut first = Vec::new();
        let wrong = |cause: &str| Wrong { line: 1, cause: cause.to_owned() };
        let read = input.by_ref().take(3).read_to_end(&mut first);
        read.map_err(|error| wrong(&error.to_string()))?;
        if first.starts_with(b"\xff\xfe") || first.starts_with(b"\xfe\xff") || first.contains(&0) {
            return Err(wrong("this is UTF-16: save it as UTF-8 (in Excel: \"CSV UTF-8\")"));
        }
        if first == b"\xef\xbb\xbf" {
            first.clear();
        }
        if first.is_empty() {
            input
                .by_ref()
                .take(1)
                .read_to_end(&mut first)
                .map_err(|error| wrong(&error.to_string()))?;
        }
        let is_export = first.first() == Some(&b'{');
        let input = Cursor::new(first).chain(input);
        Ok(match is_export {
            true => Source::Export(Export::open(input, shows)?),
            false => Source::Table(Table::open(input, options)?),
        })
    }

    /// The buckets that an export names. A table names none.
    pub(crate) fn buckets(&self) -> &[Bucket] {
        match self {
            Source::Export(export) => &export.buckets,
            Source::Table(_) => &[],
        }
    }

    /// Whether it is a table.
    pub(crate) fn is_table(&self) -> bool {
        matches!(self, Source::Table(_))
    }
}

impl<R: BufRead> Iterator for Source<R> {
    type Item = Result<Item, Wrong>;

    fn next(&mut self) -> Option<Result<Item, Wrong>> {
        match self {
            Source::Export(export) => export.next(),
            Source::Table(table) => table.next(),
        }
    }
}

/// The lines of an export.
pub(crate) struct Export<R> {
    input: Input<R>,
    shows: Shows,
    buckets: Vec<Bucket>,
    /// How many lines were read.
    line: u64,
    /// How many of them had a value or a piece.
    said: u64,
    announced: Announced,
    /// The key of the line before, of which more siblings may come.
    last: Option<(BucketName, Key)>,
    /// Whether the last line has yet to come.
    ends: bool,
    is_over: bool,
}

impl<R: BufRead> Export<R> {
    fn open(input: Input<R>, shows: Shows) -> Result<Export<R>, Wrong> {
        let (buckets, is_over) = (Vec::new(), false);
        let mut export = Export {
            input,
            shows,
            buckets,
            line: 0,
            said: 0,
            announced: Announced::default(),
            last: None,
            ends: false,
            is_over,
        };
        let (line, head) = export.object()?.unwrap_or_default();
        let read = line::read_head(&head).map_err(|cause| Wrong { line, cause });
        (export.buckets, export.ends) = read?;
        Ok(export)
    }

    /// The next line that is not empty, with its number. An object may take several lines.
    fn object(&mut self) -> Result<Option<(u64, String)>, Wrong> {
        let mut begun = 0;
        let mut text = String::new();
        loop {
            let line = self.line + 1;
            let wrong = |cause: String| Wrong { line, cause };
            let mut bytes = Vec::new();
            let most = LINE_BYTES - text.len();
            let read = self.input.by_ref().take(most as u64).read_until(b'\n', &mut bytes);
            if read.map_err(|error| wrong(error.to_string()))? == 0 {
                self.is_over = true;
                return Ok((!text.is_empty()).then_some((begun, text)));
            }
            if bytes.len() == most && !bytes.ends_with(b"\n") {
                self.is_over = true;
                return Err(wrong("it is too long for a value and its key".to_owned()));
            }
            self.line = line;
            let bytes = String::from_utf8(bytes);
            let more = bytes.map_err(|_| wrong("it is not UTF-8".to_owned()))?;
            if text.is_empty() {
                if more.trim().is_empty() {
                    continue;
                }
                begun = line;
            }
            text.push_str(&more);
            if !line::goes_on(&text) {
                return Ok(Some((begun, text)));
            }
        }
    }

    fn next(&mut self) -> Option<Result<Item, Wrong>> {
        while !self.is_over {
            let (line, text) = match self.object() {
                Ok(Some(object)) => object,
                Ok(None) => break,
                Err(wrong) => return Some(Err(wrong)),
            };
            let wrong = |cause: String| Some(Err(Wrong { line, cause }));
            match line::read(&text, &self.buckets, self.shows) {
                Ok(Said::Holds(bucket, key, held)) => {
                    self.said += 1;
                    let this = Some((bucket.clone(), key.clone()));
                    let before = if self.last == this { Ok(()) } else { self.announced.end() };
                    self.last = this;
                    if let Some(large) = held.large {
                        self.announced.add(line, large);
                    }
                    let entry = Entry { line, bucket, key, held };
                    return before.map_or_else(wrong, |()| Some(Ok(Item::Holds(entry))));
                }
                Ok(Said::Piece(piece)) => {
                    (self.said, self.last) = (self.said + 1, None);
                    let taken = self.announced.take(&piece);
                    return taken.map_or_else(wrong, |()| Some(Ok(Item::Piece(piece))));
                }
                Ok(Said::End(lines)) => {
                    self.is_over = true;
                    let is_last = matches!(self.object(), Ok(None));
                    self.ends = false;
                    if lines != self.said || !is_last {
                        return wrong(format!(
                            "the last line counts {lines}, and there are {}{}: lines were added or are missing",
                            self.said,
                            if is_last { "" } else { " and more behind it" },
                        ));
                    }
                }
                Err(cause) => return wrong(cause),
            }
        }
        if std::mem::take(&mut self.ends) {
            let cause =
                "the last line is missing: the export was broken off, or the file cut".to_owned();
            return Some(Err(Wrong { line: self.line, cause }));
        }
        self.announced.end().err().map(|cause| Err(Wrong { line: self.line, cause }))
    }
}

/// The rows of a table.
pub(crate) struct Table<R> {
    rows: Rows<Input<R>>,
    bucket: BucketName,
    separator: char,
    /// The number of columns, and the ones to read.
    columns: usize,
    key: usize,
    value: usize,
    /// The line of each key, by its hash.
    seen: BTreeMap<KeyHash, u64>,
    is_over: bool,
}

impl<R: BufRead> Table<R> {
    fn open(input: Input<R>, options: &TableOptions) -> Result<Table<R>, Wrong> {
        let mut rows = Rows::new(input, 1);
        let mut separator = options.separator;
        let (line, header) = loop {
            let (line, text) = match next_text(&mut rows) {
                Some(row) => row?,
                None => return Err(Wrong { line: 1, cause: "there is nothing in it".to_owned() }),
            };
            // Excel names the separator in a line of its own.
            match text.strip_prefix("sep=").and_then(|rest| rest.chars().next()) {
                Some(said) => separator = separator.or(Some(said)),
                None => break (line, text),
            }
        };
        let wrong = |cause: String| Wrong { line, cause };
        let candidates = separator.map_or_else(|| SEPARATORS.to_vec(), |separator| vec![separator]);
        let split = |separator: char| Some((separator, cells(&header, separator).ok()?));
        let mut headers: Vec<(char, Vec<String>)> =
            candidates.into_iter().filter_map(split).collect();
        headers.sort_by_key(|(_, names)| std::cmp::Reverse(names.len()));
        let Some((separator, names)) = headers.into_iter().next() else {
            return Err(wrong("a header whose quotation marks do not fit".to_owned()));
        };
        let find = |wanted: &Option<String>, usual: &[&str], option| {
            column(&names, wanted.as_deref(), usual, option).map_err(wrong)
        };
        let key = find(&options.key, KEY_COLUMNS, "--key-column")?;
        let value = find(&options.value, VALUE_COLUMNS, "--value-column")?;
        let (columns, bucket, seen) = (names.len(), options.bucket.clone(), BTreeMap::new());
        Ok(Table { rows, bucket, separator, columns, key, value, seen, is_over: false })
    }

    fn next(&mut self) -> Option<Result<Item, Wrong>> {
        while !self.is_over {
            let (line, text) = match next_text(&mut self.rows)? {
                Ok(row) => row,
                Err(wrong) => {
                    // After an unclosed quotation mark the cells cannot be told apart.
                    self.is_over = wrong.cause.contains("never closed");
                    return Some(Err(wrong));
                }
            };
            let entry = self.entry(line, &text).map_err(|cause| Wrong { line, cause });
            if let Some(entry) = entry.transpose() {
                return Some(entry.map(Item::Holds));
            }
        }
        None
    }

    /// The value in a row; `None` when all of its cells are empty.
    fn entry(&mut self, line: u64, text: &str) -> Result<Option<Entry>, String> {
        let mut cells = cells(text, self.separator)?;
        while cells.len() > self.columns && cells.last().is_some_and(String::is_empty) {
            cells.pop();
        }
        if cells.iter().all(String::is_empty) {
            return Ok(None);
        }
        if cells.len() != self.columns {
            let cells = units::plural(cells.len() as u64, "cell");
            return Err(format!("{cells}, where the header has {}", self.columns));
        }
        let value = std::mem::take(&mut cells[self.value]);
        let key = Key::new(std::mem::take(&mut cells[self.key]).into_bytes());
        let key = key.map_err(|invalid| format!("its key: {invalid}"))?;
        let hash = KeyHash::of(self.bucket.as_bytes(), key.as_bytes());
        if let Some(earlier) = self.seen.insert(hash, line) {
            return Err(format!("its key is that of line {earlier}"));
        }
        let held = Held::plain(value);
        Ok(Some(Entry { line, bucket: self.bucket.clone(), key, held }))
    }
}

/// The next row that is not empty, with its line.
fn next_text<R: BufRead>(rows: &mut Rows<R>) -> Option<Result<(u64, String), Wrong>> {
    loop {
        let line = rows.line();
        let wrong = |error: io::Error| Wrong { line, cause: error.to_string() };
        let row = match rows.next().map_err(wrong).transpose()? {
            Ok(row) if row.text.trim_ascii().is_empty() => continue,
            Ok(row) => row,
            Err(wrong) => return Some(Err(wrong)),
        };
        let text = String::from_utf8(row.text).map_err(|_| Wrong {
            line: row.line,
            cause: "it is not UTF-8: save the table as UTF-8 (in Excel: \"CSV UTF-8\")".to_owned(),
        });
        return Some(text.map(|text| (row.line, text)));
    }
}

/// The column of this name, or of one of the usual names.
fn column(
    names: &[String],
    wanted: Option<&str>,
    usual: &[&str],
    option: &str,
) -> Result<usize, String> {
    let places = |is_wanted: &dyn Fn(&str) -> bool| -> Vec<usize> {
        (0..names.len()).filter(|place| is_wanted(names[*place].trim())).collect()
    };
    let wanted_names = wanted.as_ref().map_or(usual, std::slice::from_ref);
    let in_any_case = |name: &str| {
        wanted_names.iter().any(|wanted| name.to_lowercase() == wanted.trim().to_lowercase())
    };
    let found = match places(&|name| wanted.is_some_and(|wanted| name == wanted.trim())) {
        exact if exact.is_empty() => places(&in_any_case),
        exact => exact,
    };
    let all = || names.iter().map(|name| name.trim()).collect::<Vec<_>>().join(", ");
    let named = wanted.map_or_else(|| usual.join(" or "), str::to_owned);
    match found[..] {
        [place] => Ok(place),
        [] => Err(format!(
            "the header, which is the first row, has no column {named}; {option} names one of: {}",
            all()
        )),
        _ => {
            Err(format!("the header has several columns {named}; {option} names one of: {}", all()))
        }
    }
}

/// The separator of cells.
const SEPARATORS: [char; 3] = [',', ';', '\t'];

/// The text of a row, not yet split into cells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    /// The number of its first line, from 1.
    pub(crate) line: u64,
    /// Its bytes without the line end.
    pub(crate) text: Vec<u8>,
}

/// The rows of a table.
pub(crate) struct Rows<R> {
    input: R,
    /// The next line's number.
    line: u64,
}

impl<R: BufRead> Rows<R> {
    /// The rows of an input whose next line has this number.
    pub(crate) fn new(input: R, line: u64) -> Rows<R> {
        Rows { input, line }
    }

    /// The number of the line that the next row begins in.
    pub(crate) fn line(&self) -> u64 {
        self.line
    }

    /// The next row; `None` after the last one. A line break within quotation marks does not end it.
    ///
    /// # Errors
    /// Errors of the input, and `InvalidData` for unclosed quotation marks.
    pub(crate) fn next(&mut self) -> io::Result<Option<Row>> {
        let mut row = Row { line: self.line, text: Vec::new() };
        let mut is_quoted = false;
        loop {
            let Some(byte) = self.peek()? else {
                return match (is_quoted, row.text.is_empty()) {
                    (true, _) => Err(unclosed()),
                    (false, true) => Ok(None),
                    (false, false) => Ok(Some(row)),
                };
            };
            self.input.consume(1);
            is_quoted ^= byte == b'"';
            let is_break = byte == b'\n' || (byte == b'\r' && self.peek()? != Some(b'\n'));
            self.line += u64::from(is_break);
            if is_break && !is_quoted {
                if byte == b'\n' && row.text.last() == Some(&b'\r') {
                    row.text.pop();
                }
                return Ok(Some(row));
            }
            if row.text.len() == LINE_BYTES {
                return Err(unclosed());
            }
            row.text.push(byte);
        }
    }

    fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.input.fill_buf() {
                Ok(buffer) => return Ok(buffer.first().copied()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn unclosed() -> io::Error {
    let cause = "a quotation mark that begins here is never closed; one within a cell is doubled";
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

/// The cells of a row.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn cells(text: &str, separator: char) -> Result<Vec<String>, &'static str> {
    let mut cells = Vec::new();
    let mut rest = text;
    loop {
        let (cell, behind) = match rest.strip_prefix('"') {
            Some(quoted) => quoted_cell(quoted)?,
            None => {
                let end = rest.find(separator).unwrap_or(rest.len());
                if rest[..end].contains('"') {
                    return Err(
                        "a quotation mark within a cell: put the cell in quotation marks and double it",
                    );
                }
                (rest[..end].to_owned(), &rest[end..])
            }
        };
        cells.push(cell);
        match behind.strip_prefix(separator) {
            Some(next) => rest = next,
            None if behind.is_empty() => return Ok(cells),
            None => return Err("text behind the closing quotation mark of a cell"),
        }
    }
}

/// A cell whose opening quotation mark was taken, and what follows its closing one.
fn quoted_cell(text: &str) -> Result<(String, &str), &'static str> {
    let mut cell = String::new();
    let mut rest = text;
    loop {
        let end = rest.find('"').ok_or("a quotation mark that is never closed")?;
        cell.push_str(&rest[..end]);
        rest = &rest[end + 1..];
        match rest.strip_prefix('"') {
            Some(next) => {
                cell.push('"');
                rest = next;
            }
            None => return Ok((cell, rest)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Item, Rows, SEPARATORS, Source, TableOptions, cells};
    use crate::transfer::fingerprint::Fingerprint;

    fn options() -> TableOptions {
        let bucket = "shop".parse().expect("a name");
        TableOptions { bucket, key: None, value: None, separator: None }
    }

    /// Each entry or error as a line.
    fn read_with(bytes: &[u8], options: &TableOptions) -> Vec<String> {
        let source = match Source::open(bytes, options, |_| serde_json::Map::new()) {
            Ok(source) => source,
            Err(wrong) => return vec![wrong.to_string()],
        };
        let said = |item: Item| match item {
            Item::Piece(piece) => piece.escape_ascii().to_string(),
            Item::Holds(entry) => {
                let value = entry.held.stored.escape_ascii();
                format!("{} {} {}={value}", entry.line, entry.bucket, entry.key)
            }
        };
        source.map(|entry| entry.map_or_else(|wrong| wrong.to_string(), said)).collect()
    }

    fn read(bytes: &[u8]) -> Vec<String> {
        read_with(bytes, &options())
    }

    #[test]
    fn a_table_means_the_same_however_a_spreadsheet_saved_it() {
        let expected = ["2 shop a=1", "3 shop b=two,\\nlines", r#"5 shop c=\"x\""#];
        let table = "key;value\na;1\nb;\"two,\nlines\"\nc;\"\"\"x\"\"\"\n";
        let commas = table.replace(';', ",");
        let tabs = table.replace(';', "\t");
        for text in [table, &commas, &tabs] {
            assert_eq!(read(text.as_bytes()), expected, "{text}");
            assert_eq!(read(format!("\u{feff}{text}").as_bytes()), expected, "a byte order mark");
            assert_eq!(read(format!("{text}\n \t\n").as_bytes()), expected);
            assert_eq!(read(text.trim_end().as_bytes()), expected, "no last line end");
        }
        let crlf = "Value ;KEY\r\n1;a\r\n;b\r\n;\r\n";
        assert_eq!(read(crlf.as_bytes()), ["2 shop a=1", "3 shop b="]);
        assert_eq!(read(b"sep=;\r\nkey;value\r\na;1,5\r\n"), ["3 shop a=1,5"]);
    }

    #[test]
    fn columns_are_named_and_never_guessed() {
        let table = b"id,name,price\n7,pear,\"1,50\"\n";
        let wrong = read(table);
        assert_eq!(
            wrong,
            [
                "line 1: the header, which is the first row, has no column value; --value-column names one of: id, name, price"
            ]
        );
        let price = TableOptions { value: Some("price".to_owned()), ..options() };
        assert_eq!(read_with(table, &price), ["2 shop 7=1,50"]);
        assert_eq!(read_with(b"ID,PRICE\n7,1\n", &price), ["2 shop 7=1"], "in any case of letters");
        assert_eq!(read_with(b"id,price,Price\n7,1,2\n", &price), ["2 shop 7=1"]);
        assert!(read(b"key,id,value\n")[0].contains("several columns key or id"));
        assert!(read(b"a,1\nb,2\n")[0].contains("has no column key or id"), "no header");
    }

    #[test]
    fn a_wrong_row_is_named_and_the_others_are_read() {
        let table = b"key,value\na,1\nb\nc,2,3\n\"d\"x,4\n,5\na,6\n\xff,7\ne,8\n";
        let read = read(table);
        assert_eq!(read[0], "2 shop a=1");
        let causes = [
            "3: 1 cell",
            "4: 3 cells",
            "5: text behind",
            "6: its key",
            "7: its key is that of line 2",
            "8: it is not UTF-8",
        ];
        for (said, cause) in read[1..7].iter().zip(causes) {
            assert!(said.starts_with(&format!("line {cause}")), "{said}");
        }
        assert_eq!(read[7], "9 shop e=8");
    }

    #[test]
    fn other_encodings_are_refused_by_their_name() {
        for bytes in [&b"\xff\xfek\0"[..], b"\xfe\xff\0k", b"k\0e\0"] {
            assert!(read(bytes)[0].contains("UTF-16"));
        }
        assert_eq!(read(b""), ["line 1: there is nothing in it"]);
    }

    const HEAD: &str =
        r#"{"format":"kvorum-export","version":1,"buckets":[{"name":"b","rule":"siblings"}]}"#;

    #[test]
    fn an_export_may_be_laid_out_anew_and_a_wrong_line_is_named() {
        let text = format!(
            "\u{feff}{HEAD}\r\n\r\n{{\"key\":\"a\",\"value\":\"1\\n2\"}}\r\n{{\n  \"key_base64\": \"/w==\",\n  \"value\": \"\"\n}}\n{{\"key\":\"a\"}}\n{{\"kee\":1}}\n{{\"key\":\"z\",\"value\":\"3\"}}"
        );
        let read = read(text.as_bytes());
        assert_eq!(read[0], "3 b a=1\\n2");
        assert_eq!(read[1], "4 b \\xff=");
        assert!(read[2].starts_with("line 8: b is a siblings bucket"), "{}", read[2]);
        assert!(read[3].starts_with("line 9: unknown field `kee`"), "{}", read[3]);
        assert_eq!(read[4], "10 b z=3");
    }

    #[test]
    fn an_export_that_was_cut_off_is_not_taken_for_a_whole_one() {
        let head = HEAD.replace("\"version\":1", "\"version\":1,\"ends\":true");
        let line = r#"{"key":"a","value":"1"}"#;
        let whole = format!("{head}\n{line}\n{{\"end\":1}}\n");
        assert_eq!(read(whole.as_bytes()), ["2 b a=1"]);
        let cut = format!("{head}\n{line}\n");
        assert!(read(cut.as_bytes())[1].contains("the last line is missing"));
        let middle = format!("{head}\n{}", &line[..10]);
        assert!(read(middle.as_bytes())[0].starts_with("line 2: EOF"), "{middle}");
        let shorter = format!("{head}\n{{\"end\":1}}\n");
        assert!(read(shorter.as_bytes())[0].contains("lines were added or are missing"));
        assert!(read(b"{\"version\":2}")[0].contains("does not name the format"));
        let later = HEAD.replace("\"version\":1", "\"version\":3");
        assert!(read(later.as_bytes())[0].contains("later version"));
    }

    #[test]
    fn the_last_piece_of_a_large_value_comes_only_if_all_of_it_is_right() {
        let hash = Fingerprint::of(b"abcdef").hash;
        let large = &format!(r#"{{"key":"a","large":{{"bytes":6,"hash":"{hash:032x}"}}}}"#);
        let (abc, def) = (r#"{"piece":"YWJj"}"#, r#"{"piece":"ZGVm"}"#);
        let (sibling, other) = (r#"{"key":"a","value":"1"}"#, r#"{"key":"z","value":"1"}"#);
        let read = |lines: &[&str]| read(format!("{HEAD}\n{}", lines.join("\n")).as_bytes());
        assert_eq!(read(&[large, sibling, abc, def]), ["2 b a=", "3 b a=1", "abc", "def"]);
        for (lines, cause) in [
            (&[large, abc, abc][..], "hash differs"),
            (&[large, abc, r#"{"piece":"ZGVmZw=="}"#], "hash differs"),
            (&[large, abc], "line 2 are missing"),
            (&[large, other], "line 2 are missing"),
            (&[large, abc, sibling], "line 2 are missing"),
            (&[other, abc], "belongs to no value"),
            (&[r#"{"key":"a","piece":"YWJj"}"#], "alone in its line"),
        ] {
            assert!(read(lines).last().expect("a line").contains(cause), "{lines:?}");
        }
    }

    fn rows(text: &str) -> Vec<(u64, String)> {
        let mut rows = Rows::new(text.as_bytes(), 1);
        let next = || rows.next().expect("closed");
        std::iter::from_fn(next)
            .map(|row| (row.line, String::from_utf8(row.text).expect("text")))
            .collect()
    }

    /// Every text of up to three characters from those with a meaning and one without.
    fn texts() -> Vec<String> {
        let letters = ["a", "\"", ",", ";", "\t", "\n", "\r", "ü"];
        let mut all = vec![String::new()];
        let mut longest = all.clone();
        for _ in 0..3 {
            let longer = |text: &String| letters.map(|letter| format!("{text}{letter}"));
            longest = longest.iter().flat_map(longer).collect();
            all.extend(longest.iter().cloned());
        }
        all
    }

    #[test]
    fn every_cell_comes_back_whatever_separates_and_ends() {
        let quoted = |cell: &String| format!("\"{}\"", cell.replace('"', "\"\""));
        for separator in SEPARATORS {
            for end in ["\n", "\r\n", "\r"] {
                let all = texts();
                let table: String =
                    all.iter().map(|cell| format!("{}{separator}x{end}", quoted(cell))).collect();
                let rows = rows(&table);
                assert_eq!(rows.len(), all.len());
                let mut line = 1;
                for (cell, (begins, row)) in all.iter().zip(rows) {
                    assert_eq!(cells(&row, separator), Ok(vec![cell.clone(), "x".to_owned()]));
                    assert_eq!(begins, line, "{cell:?}");
                    let breaks = cell.replace("\r\n", "\n").matches(['\n', '\r']).count();
                    line += 1 + breaks as u64;
                }
            }
        }
    }

    #[test]
    fn a_row_is_split_into_what_was_joined_or_refused() {
        for text in texts() {
            let Ok(cells) = cells(&text, ',') else {
                assert!(text.contains('"'), "{text:?}");
                continue;
            };
            if !text.contains('"') {
                assert_eq!(cells.join(","), text);
            }
        }
        for wrong in ["a\"b", "\"a", "\"a\"b", "\"a\" ,b"] {
            assert!(cells(wrong, ',').is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_last_row_needs_no_end_and_an_open_quotation_mark_is_told() {
        assert_eq!(rows("a\r\n\r\nb"), [(1, "a".into()), (2, "".into()), (3, "b".into())]);
        assert_eq!(rows(""), []);
        let mut open = Rows::new(&b"a,\"b\nc"[..], 1);
        assert!(open.next().expect_err("open").to_string().contains("never closed"));
    }
}
