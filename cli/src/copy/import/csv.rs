//! The syntax of CSV (RFC 4180): rows, cells and quotation marks. Stray and unclosed quotation marks are errors.

use std::io::BufRead;

use crate::copy::import::lines::{LINE_BYTES, Lines, Wrong};
use crate::terminal::output::units;

/// One cell of a row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(crate) text: String,
    pub(crate) is_quoted: bool,
}

impl Cell {
    /// Whether it has unquoted leading or trailing blanks.
    pub(crate) fn is_padded(&self) -> bool {
        self.trimmed().len() < self.text.len()
    }

    /// The text, trimmed unless the cell is quoted.
    pub(crate) fn trimmed(&self) -> &str {
        if self.is_quoted { &self.text } else { self.text.trim() }
    }
}

/// Returns the next non-empty row's line number, and its bytes without the line ending. Quoted cells may span several lines.
///
/// # Errors
/// The input cannot be read, or a quotation mark is not closed.
pub(crate) fn next_row<R: BufRead>(
    lines: &mut Lines<R>,
    separators: &[char],
) -> Result<Option<(u64, Vec<u8>)>, Wrong> {
    let Some(mut row) = lines.next_filled()? else { return Ok(None) };
    let first = lines.number();
    let mut is_open = ends_in_quotes(&row, separators, false);
    while is_open {
        let Some(line) = lines.next()? else {
            let cause =
                "a quotation mark in this row is never closed. Within a cell, write it twice";
            return Err(lines.stop(first, cause));
        };
        if row.len() + line.len() > LINE_BYTES {
            let limit = units::bytes(LINE_BYTES as u64);
            let cause =
                format!("a quoted cell of this row does not end within the limit of {limit}");
            return Err(lines.stop(first, cause));
        }
        is_open = ends_in_quotes(&line, separators, true);
        row.extend_from_slice(&line);
    }
    while row.pop_if(|byte| matches!(*byte, b'\n' | b'\r')).is_some() {}
    Ok(Some((first, row)))
}

/// Whether a line ends within a quoted cell. Only a quotation mark at the start of a cell opens one.
fn ends_in_quotes(line: &[u8], separators: &[char], mut is_open: bool) -> bool {
    if !line.contains(&b'"') {
        return is_open;
    }
    let mut may_open = true;
    for character in String::from_utf8_lossy(line).chars() {
        match character {
            // A doubled quotation mark closes the cell and opens it again.
            '"' if is_open || may_open => (is_open, may_open) = (!is_open, true),
            _ if separators.contains(&character) => may_open = true,
            ' ' | '\t' => {}
            _ => may_open = false,
        }
    }
    is_open
}

/// The cells of a row. Blanks around a quoted cell are not part of it.
///
/// # Errors
/// What is wrong with the row.
pub(crate) fn cells(text: &str, separator: char) -> Result<Vec<Cell>, &'static str> {
    let is_blank = |character| matches!(character, ' ' | '\t') && character != separator;
    let mut cells = Vec::new();
    let mut rest = text;
    loop {
        let (text, is_quoted, behind) = match rest.trim_start_matches(is_blank).strip_prefix('"') {
            Some(quoted) => {
                let (text, behind) = quoted_cell(quoted)?;
                (text, true, behind.trim_start_matches(is_blank))
            }
            None => {
                let (text, behind) = rest.split_at(rest.find(separator).unwrap_or(rest.len()));
                if text.contains('"') {
                    return Err(
                        "a cell contains a quotation mark. Write it twice, and put the cell in quotation marks",
                    );
                }
                (text.to_owned(), false, behind)
            }
        };
        cells.push(Cell { text, is_quoted });
        match behind.strip_prefix(separator) {
            Some(_) if cells.len() == COLUMNS => return Err("the row has more than 65,536 cells"),
            Some(next) => rest = next,
            None if behind.is_empty() => return Ok(cells),
            None => {
                return Err(
                    "text follows the closing quotation mark of a cell. Within a cell, write it twice",
                );
            }
        }
    }
}

/// The maximum number of cells in a row, which bounds its memory. It is four times a spreadsheet's column limit.
const COLUMNS: usize = 65_536;

/// Parses a quoted cell, starting after its opening quote. Returns the cell and the text after its closing quote.
fn quoted_cell(text: &str) -> Result<(String, &str), &'static str> {
    let mut cell = String::new();
    let mut rest = text;
    loop {
        let end = rest.find('"').ok_or("a quotation mark is never closed")?;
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
    use super::next_row;
    use crate::copy::import::lines::Lines;
    use crate::copy::import::table::SEPARATORS;

    fn cells(row: &str, separator: char) -> Result<Vec<String>, &'static str> {
        Ok(super::cells(row, separator)?.into_iter().map(|cell| cell.text).collect())
    }

    fn rows(text: &str, separator: char) -> Vec<(u64, String)> {
        let mut lines = Lines::new(text.as_bytes());
        std::iter::from_fn(|| next_row(&mut lines, &[separator]).expect("closed"))
            .map(|(line, row)| (line, String::from_utf8(row).expect("text")))
            .collect()
    }

    /// All strings of up to three characters, drawn from CSV's special characters and two ordinary letters.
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
                let rows = rows(&table, separator);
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
        for wrong in ["a\"b", "\"a", "\"a\"b"] {
            assert!(cells(wrong, ',').is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_a_quotation_mark_that_opens_a_cell_joins_lines() {
        let read = rows("a,5\" disk\r\n\r\nb, \"x\ny\"", ',');
        assert_eq!(read, [(1, "a,5\" disk".into()), (3, "b, \"x\ny\"".into())]);
        let open = next_row(&mut Lines::new(&b"a,\"b\nc"[..]), &[',']);
        assert!(open.expect_err("open").cause.contains("never closed"));
    }
}
