//! Prints results to standard output and remarks to standard error.
//!
//! With `--json`, standard output is exactly one JSON document, or one line per event for a long-running command, and errors are JSON on
//! standard error. A command that prints raw bytes (`kv get`) writes nothing else to standard output.
//!
//! All other output is escaped here, so text from files, tags and nodes cannot control the terminal.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use serde::Serialize;

use crate::terminal::encoding::inert;
use crate::terminal::failure::{Failure, Outcome};

pub(crate) mod units;

/// Text for people or JSON for programs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Format {
    /// Tables and sentences.
    Text,
    /// One JSON document.
    Json,
}

/// The two standard streams, with the options for them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    format: Format,
    verbose: bool,
    stdout_style: Style,
    stderr_style: Style,
    stdout_is_terminal: bool,
    stderr_is_terminal: bool,
}

impl Output {
    /// Detects once whether each stream is a terminal, and whether `NO_COLOR` is set.
    pub(crate) fn new(format: Format, choice: ColorChoice, verbose: bool) -> Output {
        let no_color = std::env::var_os("NO_COLOR");
        let decide = |is_terminal| Style::decide(choice, is_terminal, no_color.as_deref());
        let stdout_is_terminal = io::stdout().is_terminal();
        let stderr_is_terminal = io::stderr().is_terminal();
        Output {
            format,
            verbose,
            stdout_style: decide(stdout_is_terminal),
            stderr_style: decide(stderr_is_terminal),
            stdout_is_terminal,
            stderr_is_terminal,
        }
    }

    /// Whether `--json` was given.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Whether `-v` was given.
    pub(crate) fn is_verbose(&self) -> bool {
        self.verbose
    }

    /// Whether to draw progress bars: standard error is a terminal, and the output is not JSON.
    pub(crate) fn is_watched(&self) -> bool {
        self.stderr_is_terminal && self.format == Format::Text
    }

    /// The output for a command that writes raw bytes. If they go to a terminal, the progress bar is disabled so that the two do not mix.
    pub(crate) fn beside_bytes(self) -> Output {
        let stderr_is_terminal = self.stderr_is_terminal && !self.stdout_is_terminal;
        Output { stderr_is_terminal, ..self }
    }

    /// The output for a command that reads this input. A progress bar would erase what is typed at a terminal.
    pub(crate) fn beside_input(self, input: &impl IsTerminal) -> Output {
        Output { stderr_is_terminal: self.stderr_is_terminal && !input.is_terminal(), ..self }
    }

    /// The style of standard output.
    pub(crate) fn style(&self) -> Style {
        self.stdout_style
    }

    /// The style of standard error.
    pub(crate) fn remark_style(&self) -> Style {
        self.stderr_style
    }

    /// Prints a line on standard output.
    pub(crate) fn line(&self, text: &str) -> Outcome<()> {
        super::standard_streams::check_output_is_writable()?;
        let mut stdout = io::stdout().lock();
        stdout.write_all(self.stdout_style.escape(text).as_bytes())?;
        stdout.write_all(b"\n")?;
        Ok(stdout.flush()?)
    }

    /// Prints bytes on standard output, unchanged.
    pub(crate) fn raw(&self, bytes: &[u8]) -> Outcome<()> {
        super::standard_streams::check_output_is_writable()?;
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes)?;
        Ok(stdout.flush()?)
    }

    /// Prints a table on standard output.
    pub(crate) fn table(&self, table: &Table) -> Outcome<()> {
        self.line(&table.lines(self.stdout_style).join("\n"))
    }

    /// Prints the JSON document: indented on a terminal, otherwise on one line.
    pub(crate) fn json(&self, document: &impl Serialize) -> Outcome<()> {
        let text = json_text(document, self.stdout_is_terminal)
            .map_err(|error| Failure::usage(format!("cannot write the output as JSON: {error}")))?;
        self.line(&text)
    }

    /// Prints a JSON document that accompanies a command's work or verdict. A closed pipe must not put exit code 0 in their place.
    pub(crate) fn report(&self, document: &impl Serialize) -> Outcome<()> {
        match self.json(document) {
            Err(failure) if failure.is_closed_pipe() => Ok(()),
            printed => printed,
        }
    }

    /// Prints a remark on standard error. Errors are ignored: standard error may be closed.
    pub(crate) fn remark(&self, text: &str) {
        let _ = writeln!(io::stderr().lock(), "{}", self.stderr_style.escape(text));
    }

    /// Prints a warning on standard error; with `--json`, as a document.
    pub(crate) fn warn(&self, text: &str) {
        self.remark(&match self.is_json() {
            true => serde_json::json!({ "warning": text }).to_string(),
            false => format!("{} {}", self.remark_style().warn("warning:"), inert(text)),
        });
    }

    /// Prints a remark only with `-v`. Otherwise `text` is not called.
    pub(crate) fn detail(&self, text: impl FnOnce() -> String) {
        if self.verbose {
            self.remark(&self.stderr_style.dim(&text()));
        }
    }

    /// Prints a failure with its advice.
    pub(crate) fn failure(&self, failure: &Failure) {
        if failure.is_quiet() {
            return;
        }
        match self.format {
            Format::Json => {
                let document = failure.to_json();
                let text = json_text(&document, self.stderr_is_terminal);
                self.remark(&text.unwrap_or_else(|_| document.to_string()));
            }
            Format::Text => {
                let message = inert(failure.message());
                self.remark(&format!("{} {message}", self.stderr_style.bad("kv:")));
                for advice in failure.advice() {
                    self.remark(&format!("    {advice}"));
                }
            }
        }
    }
}

fn json_text(document: &impl Serialize, is_indented: bool) -> serde_json::Result<String> {
    match is_indented {
        true => serde_json::to_string_pretty(document),
        false => serde_json::to_string(document),
    }
}

/// The value of `--color`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum ColorChoice {
    /// On a terminal, unless `NO_COLOR` is set.
    #[default]
    Auto,
    /// Always, also into a pipe.
    Always,
    /// Never.
    Never,
}

/// What follows the escape character in the sequences that [`Style`] writes.
const COLOURS: [&str; 7] = ["[0m", "[1m", "[2m", "[31m", "[32m", "[33m", "[36m"];

/// Wraps text in terminal escapes, or leaves it alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Style {
    on: bool,
}

impl Style {
    /// Decides whether to use colour. `no_color` is `NO_COLOR` (<https://no-color.org>): any non-empty value turns colour off.
    pub(crate) fn decide(
        choice: ColorChoice,
        is_terminal: bool,
        no_color: Option<&OsStr>,
    ) -> Style {
        let forbidden = no_color.is_some_and(|value| !value.is_empty());
        let on = match choice {
            ColorChoice::Always => true,
            ColorChoice::Never => false,
            ColorChoice::Auto => is_terminal && !forbidden,
        };
        Style { on }
    }

    /// Whether there is colour.
    pub(crate) fn is_on(self) -> bool {
        self.on
    }

    /// No colour at all.
    #[cfg(test)]
    pub(crate) fn plain() -> Style {
        Style { on: false }
    }

    /// Escapes all that could control a terminal, except the colours of this style.
    fn escape(self, text: &str) -> Cow<'_, str> {
        if !self.on {
            return inert(text);
        }
        let mut pieces = text.split('\x1b');
        let mut shown = inert(pieces.next().unwrap_or_default()).into_owned();
        for piece in pieces {
            let is_ours = COLOURS.iter().any(|colour| piece.starts_with(colour));
            shown.push_str(if is_ours { "\x1b" } else { r"\u001b" });
            shown.push_str(&inert(piece));
        }
        shown.into()
    }

    fn wrap(self, code: &str, text: &str) -> String {
        if self.on { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// For headings and what matters most.
    pub(crate) fn bold(self, text: &str) -> String {
        self.wrap("1", text)
    }

    /// For details.
    pub(crate) fn dim(self, text: &str) -> String {
        self.wrap("2", text)
    }

    /// For success.
    pub(crate) fn good(self, text: &str) -> String {
        self.wrap("32", text)
    }

    /// For warnings.
    pub(crate) fn warn(self, text: &str) -> String {
        self.wrap("33", text)
    }

    /// For errors.
    pub(crate) fn bad(self, text: &str) -> String {
        self.wrap("31", text)
    }

    /// For names of keys, nodes and commands.
    pub(crate) fn name(self, text: &str) -> String {
        self.wrap("36", text)
    }
}

/// The columns that `text` takes on a terminal: two for a wide character, none for an escape sequence.
pub(crate) fn visible_width(text: &str) -> usize {
    console::measure_text_width(text)
}

/// Truncates `text` to `width` columns. Escape sequences after the cut are kept, so that colours are still reset.
pub(crate) fn clip(text: &str, width: usize) -> String {
    console::truncate_str(text, width, "").into_owned()
}

/// The alignment of a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Align {
    /// For words.
    Left,
    /// For numbers.
    Right,
}

/// A table under construction.
#[derive(Debug, Clone)]
pub(crate) struct Table {
    columns: Vec<(String, Align)>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(columns: &[(&str, Align)]) -> Table {
        Table {
            columns: columns.iter().map(|(name, align)| ((*name).to_owned(), *align)).collect(),
            rows: Vec::new(),
        }
    }

    /// Adds a row. Missing cells stay empty, surplus ones are dropped.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        let mut cells = cells;
        cells.resize(self.columns.len(), String::new());
        self.rows.push(cells);
    }

    /// The lines of the table, the header first.
    pub(crate) fn lines(&self, style: Style) -> Vec<String> {
        let header: Vec<String> = self.columns.iter().map(|(name, _)| style.dim(name)).collect();
        let widths: Vec<usize> = (0..self.columns.len())
            .map(|column| {
                let cells = self.rows.iter().map(|row| visible_width(&row[column]));
                cells.chain([visible_width(&header[column])]).max().unwrap_or(0)
            })
            .collect();
        std::iter::once(&header).chain(&self.rows).map(|cells| self.line(cells, &widths)).collect()
    }

    fn line(&self, cells: &[String], widths: &[usize]) -> String {
        let mut line = String::new();
        for (column, cell) in cells.iter().enumerate() {
            let padding = " ".repeat(widths[column].saturating_sub(visible_width(cell)));
            match self.columns[column].1 {
                Align::Left => line.extend([cell.as_str(), &padding]),
                Align::Right => line.extend([padding.as_str(), cell]),
            }
            line.push_str("  ");
        }
        line.trim_end().to_owned()
    }
}

/// The template of a progress bar with a counter.
const PLAIN: &str = "  {msg:<28} {bar:30} {pos:>6}/{len:<6} {elapsed}";
const COLOURED: &str = "  {msg:<28} {bar:30.cyan/dim} {pos:>6}/{len:<6} {elapsed:.dim}";

/// The template of a progress bar with a status text.
const PLAIN_SAID: &str = "  {msg:<28} {bar:30} {status}";
const COLOURED_SAID: &str = "  {msg:<28} {bar:30.cyan/dim} {status}";

/// The template for work of an unknown size, whose bar would always be full.
const UNMEASURED: &str = "  {msg:<28} {spinner} {status}";

/// The progress of a step: a bar on a terminal, and a line at the end.
pub(crate) struct Step {
    title: String,
    bar: Option<ProgressBar>,
    /// The bar's status text. The bar's own texts are locked while it is drawn, so a terminal that takes no output would stop the work.
    status: Arc<Mutex<String>>,
    begun: Instant,
    output: Output,
}

impl Step {
    /// Begins a step whose bar shows a counter from 0 to `parts`.
    pub(crate) fn begin(output: Output, title: &str, parts: u64) -> Step {
        Step::with([PLAIN, COLOURED], output, title, parts)
    }

    /// Like `begin`, but the bar shows the text passed to `reach_saying` instead of a counter. `parts` is 0 if their number is unknown.
    pub(crate) fn measured(output: Output, title: &str, parts: u64) -> Step {
        let templates = if parts == 0 { [UNMEASURED; 2] } else { [PLAIN_SAID, COLOURED_SAID] };
        Step::with(templates, output, title, parts)
    }

    fn with([plain, coloured]: [&str; 2], output: Output, title: &str, parts: u64) -> Step {
        let status = Arc::new(Mutex::new(String::new()));
        let shown = Arc::clone(&status);
        let write_status = move |_: &ProgressState, line: &mut dyn fmt::Write| {
            let _ = line.write_str(&shown.lock().unwrap_or_else(PoisonError::into_inner));
        };
        let bar = output.is_watched().then(|| {
            let bar = ProgressBar::new(parts);
            let template = if output.remark_style().is_on() { coloured } else { plain };
            if let Ok(style) = ProgressStyle::with_template(template) {
                bar.set_style(style.progress_chars("█▉▊▋▌▍▎▏ ").with_key("status", write_status));
            }
            bar.set_message(inert(title).into_owned());
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Step { title: title.to_owned(), bar, status, begun: Instant::now(), output }
    }

    /// Advances the bar by `parts`.
    pub(crate) fn advance(&self, parts: u64) {
        if let Some(bar) = &self.bar {
            bar.inc(parts);
        }
    }

    /// Sets the bar's position to `parts`, and its status text to `said`.
    pub(crate) fn reach_saying(&self, parts: u64, said: String) {
        if let Some(bar) = &self.bar {
            bar.set_position(parts);
            *self.status.lock().unwrap_or_else(PoisonError::into_inner) = said;
        }
    }

    /// Ends the step: replaces the bar by a line with the result.
    pub(crate) fn end(self, result: &str) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
        if self.output.is_json() {
            return;
        }
        let style = self.output.remark_style();
        let time = style.dim(&units::duration(self.begun.elapsed()));
        let title = format!("{:<26}", self.title);
        self.output.remark(&format!(
            "  {} {} {result}  {time}",
            style.good("✓"),
            style.bold(&title)
        ));
    }
}

/// Removes the bar of an abandoned step.
impl Drop for Step {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use serde_json::json;

    use super::{Align, ColorChoice, Style, Table, clip, json_text, visible_width};

    #[test]
    fn json_is_indented_for_people_and_one_line_for_programs() {
        let document = json!({ "key": "a" });
        assert_eq!(json_text(&document, true).expect("JSON"), "{\n  \"key\": \"a\"\n}");
        assert_eq!(json_text(&document, false).expect("JSON"), "{\"key\":\"a\"}");
    }

    #[test]
    fn colour_needs_a_terminal_and_no_color_forbids_it() {
        let on = |choice, terminal, no_color: Option<&str>| {
            Style::decide(choice, terminal, no_color.map(OsStr::new)) == Style { on: true }
        };
        assert!(on(ColorChoice::Auto, true, None));
        assert!(on(ColorChoice::Auto, true, Some("")));
        assert!(!on(ColorChoice::Auto, true, Some("1")));
        assert!(!on(ColorChoice::Auto, false, None));
        assert!(!on(ColorChoice::Never, true, None));
        assert!(on(ColorChoice::Always, false, Some("1")));
    }

    #[test]
    fn escapes_take_no_room() {
        let red = Style { on: true }.bad("höher");
        assert_ne!(red, "höher");
        assert_eq!(visible_width(&red), 5);
        assert_eq!(Style::plain().bad("höher"), "höher");
        let cut = clip(&format!("ab{red}cd"), 4);
        assert_eq!((visible_width(&cut), cut.ends_with("\x1b[0m")), (4, true), "{cut:?}");
        assert_eq!(clip("höher", 9), "höher");
    }

    #[test]
    fn columns_line_up_and_lines_have_no_trailing_blanks() {
        let mut table =
            Table::new(&[("node", Align::Left), ("keys", Align::Right), ("state", Align::Left)]);
        table.row(vec!["n1".into(), "7".into(), "up".into()]);
        table.row(vec!["longer".into(), "1,234".into(), String::new()]);
        assert_eq!(
            table.lines(Style::plain()),
            ["node     keys  state", "n1          7  up", "longer  1,234"]
        );
    }

    #[test]
    fn wide_characters_take_two_columns_and_combining_ones_none() {
        let mut table = Table::new(&[("key", Align::Left), ("size", Align::Left)]);
        table.row(vec!["日本語".into(), "1".into()]);
        table.row(vec!["e\u{301}".into(), "2".into()]);
        assert_eq!(table.lines(Style::plain()), ["key     size", "日本語  1", "e\u{301}       2"]);
        assert_eq!(clip("日本語", 5), "日本");
    }

    #[test]
    fn only_our_own_colours_reach_the_terminal() {
        let style = Style { on: true };
        for paint in [Style::bold, Style::dim, Style::good, Style::warn, Style::bad, Style::name] {
            let painted = paint(style, "a\tb\n");
            assert_eq!(style.escape(&painted), painted);
        }
        let hostile = "\x1b[2J\x1b]0;a\x07\r\u{9b}\u{202e}\x1b[8m";
        assert_eq!(style.escape(hostile), r"\u001b[2J\u001b]0;a\u0007\u000d\u009b\u202e\u001b[8m");
        assert_eq!(Style::plain().escape("\x1b[31m"), r"\u001b[31m");
        let document = json!({ "tag": hostile });
        let text = json_text(&document, true).expect("JSON");
        assert_eq!(serde_json::from_str(&style.escape(&text)).ok(), Some(document));
    }

    #[test]
    fn short_rows_are_filled_up() {
        let mut table = Table::new(&[("a", Align::Left), ("b", Align::Left)]);
        table.row(vec!["x".into()]);
        assert_eq!(table.lines(Style::plain())[1], "x");
    }
}
