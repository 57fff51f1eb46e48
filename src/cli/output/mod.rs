//! Output formatting: aligned tables, JSON, colour on terminals, and notes on standard error.

pub(super) mod escapes;
pub(super) mod notices;
pub(super) mod partial_file;
pub(super) mod session;
pub(super) mod states;
pub(super) mod units;

use crate::advice;
use clap::{Args, ValueEnum};
use nodectl_driver::child::Event;
use nodectl_model::finding::{Finding, Level};
use notices::{Budget, Notice};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex};
use unicode_width::UnicodeWidthStr;

#[derive(Args, Debug, Clone, Copy, Default)]
pub struct OutputArguments {
    /// Output format; JSON field names are stable
    #[arg(short = 'o', long = "output", value_enum, default_value_t = Format::Human, value_name = "FORMAT", hide_default_value = true)]
    pub format: Format,
}

#[derive(Args, Debug)]
pub struct OutputOnly {
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ReadArguments {
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    #[default]
    Human,
    Json,
}

/// The colours that carry a meaning here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Tone {
    #[default]
    Plain,
    Good,
    Warn,
    Bad,
    Dim,
    Bold,
}

/// Applies ANSI colour escapes, if they are enabled.
#[derive(Debug, Clone, Copy)]
pub struct Paint {
    on: bool,
}

impl Paint {
    fn for_stream(is_terminal: bool) -> Self {
        // https://no-color.org: set and not empty.
        let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        Self { on: is_terminal && !refused && !dumb }
    }

    pub fn paint(self, tone: Tone, text: &str) -> String {
        let code = match tone {
            Tone::Plain => return text.to_owned(),
            Tone::Good => "32",
            Tone::Warn => "33",
            Tone::Bad => "31",
            Tone::Dim => "2",
            Tone::Bold => "1",
        };
        self.escape(code, text)
    }

    /// One of six colours, the same for the same number.
    pub fn rotate(self, number: usize, text: &str) -> String {
        self.escape(["36", "33", "32", "35", "34", "31"][number % 6], text)
    }

    /// A line that an app wrote, made harmless. It keeps its colours if these are enabled.
    pub fn app_output(self, line: &[u8]) -> String {
        escapes::harmless(line, self.on)
    }

    fn escape(self, code: &str, text: &str) -> String {
        if self.on { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// Writes results to standard output and notes to standard error.
#[derive(Clone, Debug)]
pub struct Out {
    format: Format,
    pub paint: Paint,
    pub is_terminal: bool,
    width: Option<usize>,
    /// Continue after a broken pipe, because the exit status still matters.
    survives_reader: bool,
    /// Results are a user's text, in which [`advice`] changes nothing.
    is_verbatim: bool,
    /// Set if the command prints only a few of its [`Notice`]s.
    budget: Option<Arc<Mutex<Budget>>>,
    /// The warnings that [`Self::note`] has printed.
    warnings: Arc<Mutex<BTreeSet<String>>>,
}

impl Out {
    pub fn new(args: OutputArguments) -> Self {
        let is_terminal = io::stdout().is_terminal();
        let width = if is_terminal { terminal_width() } else { None };
        Self {
            format: args.format,
            paint: Paint::for_stream(is_terminal),
            is_terminal,
            width,
            survives_reader: false,
            is_verbatim: false,
            budget: None,
            warnings: Arc::default(),
        }
    }

    /// Ignores broken pipes on standard output.
    pub fn surviving_reader(mut self) -> Self {
        self.survives_reader = true;
        self
    }

    /// The same output, for results with a user's text or an app's output. Commands in them get no options.
    pub fn verbatim(&self) -> Self {
        Self { is_verbatim: true, ..self.clone() }
    }

    /// Makes [`Self::select_notices`] leave out all but a few. JSON has them all.
    pub fn folding_notices(self) -> Self {
        let budget = if self.is_json() { None } else { Some(Arc::default()) };
        Self { budget, ..self }
    }

    /// The lines of `notices` that the command should print.
    pub fn select_notices(&self, notices: Vec<Notice>) -> Vec<String> {
        match &self.budget {
            Some(budget) => budget.lock().expect("no panic while it is held").select(notices),
            None => notices.into_iter().map(|notice| notice.text).collect(),
        }
    }

    pub fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// One whole document.
    pub fn json(&self, view: &impl Serialize) -> anyhow::Result<()> {
        let mut text = serde_json::to_string_pretty(view)?;
        if !self.is_verbatim
            && let Some(qualified) = advice::qualify_json(&text)
        {
            text = format!("{qualified:#}");
        }
        self.write(format!("{text}\n").as_bytes())
    }

    /// One line of a stream.
    pub fn json_line(&self, view: &impl Serialize) -> anyhow::Result<()> {
        let mut text = serde_json::to_string(view)?;
        if !self.is_verbatim
            && let Some(qualified) = advice::qualify_json(&text)
        {
            text = qualified.to_string();
        }
        self.write(format!("{text}\n").as_bytes())
    }

    pub fn line(&self, text: impl AsRef<str>) -> anyhow::Result<()> {
        self.write(format!("{}\n", self.qualify(text.as_ref())).as_bytes())
    }

    pub fn table(&self, table: &Table) -> anyhow::Result<()> {
        let mut table = table.clone();
        for cell in table.rows.iter_mut().flatten() {
            cell.text = self.qualify(&cell.text);
        }
        self.write(table.render(self.paint, self.width).as_bytes())
    }

    fn qualify(&self, text: &str) -> String {
        if self.is_verbatim { text.to_owned() } else { advice::qualify(text) }
    }

    pub fn write(&self, bytes: &[u8]) -> anyhow::Result<()> {
        let mut stdout = io::stdout().lock();
        match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe && self.survives_reader => Ok(()),
            other => Ok(other?),
        }
    }

    /// Prints text, wrapped at word boundaries to the terminal's width.
    pub fn prose(&self, text: impl AsRef<str>, indent: usize) -> anyhow::Result<()> {
        self.verbatim().line(fold(&advice::qualify(text.as_ref()), self.width, indent))
    }

    /// Notes that the result may be stale, if a stale read was requested.
    pub fn note_age(&self, is_stale: bool) {
        if is_stale {
            self.note("showing this node's local state, which may be stale");
        }
    }

    /// Prints a note, such as a default that was applied, to standard error. Omitted for JSON output.
    pub fn note(&self, text: impl AsRef<str>) {
        let text = text.as_ref();
        if !self.is_json() && !session::is_repeated(text) {
            say_note(Tone::Dim, text);
            self.warnings.lock().expect("no panic while it is held").extend(warning_in(text));
        }
    }

    /// Whether [`Self::note`] has printed a warning with exactly this text.
    pub fn has_warned(&self, text: &str) -> bool {
        self.warnings.lock().expect("no panic while it is held").contains(text)
    }

    /// Suggests the next command.
    pub fn next(&self, command: impl AsRef<str>) {
        if !session::is_active() {
            self.note(format!("next: {}", command.as_ref()));
        }
    }
}

/// Prints warnings to standard error, whatever the format.
pub fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        say(Tone::Warn, &format!("warning: {warning}"));
    }
}

/// The text of a warning in a list of notes. `None` for any other note.
pub fn warning_in(note: &str) -> Option<String> {
    let finding = Finding::of_note("", note);
    (finding.level == Level::Warning).then_some(finding.text)
}

/// Prints a note in `tone`, unless it is a warning, which has its own.
pub fn say_note(tone: Tone, note: &str) {
    say(if warning_in(note).is_some() { Tone::Warn } else { tone }, note);
}

/// A line on standard error, whatever the format. A server's child process also reports a warning as an event.
pub fn say(tone: Tone, text: &str) {
    if tone == Tone::Warn {
        _ = crate::child::report(Event::Warning(text.to_owned()));
    }

    let mut stderr = io::stderr().lock();
    let paint = Paint::for_stream(stderr.is_terminal());
    _ = writeln!(stderr, "{}", paint.paint(tone, &advice::qualify(text)));
}

/// Whether progress may be drawn: standard error is a capable terminal and the output is not JSON.
pub fn shows_progress(out: &Out) -> bool {
    !out.is_json()
        && !session::is_active()
        && io::stderr().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

fn terminal_width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    (size.ws_col > 0).then_some(usize::from(size.ws_col))
}

/// Sanitizes untrusted text: replaces terminal control characters and joins the lines into one.
pub fn plain(text: &str) -> String {
    let keep = |c: char| if c.is_control() && c != '\t' { '\u{fffd}' } else { c };
    text.trim_end()
        .split('\n')
        .map(|line| line.chars().map(keep).collect())
        .collect::<Vec<String>>()
        .join(" | ")
}

#[derive(Default, Clone)]
pub struct Cell {
    text: String,
    tone: Tone,
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self { text: plain(&text.into()), tone: Tone::Plain }
    }
}

impl Cell {
    pub fn toned(text: impl Into<String>, tone: Tone) -> Self {
        Self { text: plain(&text.into()), tone }
    }
}

/// Columns aligned by spaces. The last one wraps at the terminal's width; columns in which no
/// row has anything are left out.
#[derive(Clone)]
pub struct Table {
    headers: Vec<&'static str>,
    rows: Vec<Vec<Cell>>,
}

const GAP: usize = 2;

impl Table {
    pub fn new(headers: &[&'static str]) -> Self {
        Self { headers: headers.to_vec(), rows: Vec::new() }
    }

    pub fn row(&mut self, cells: Vec<Cell>) {
        debug_assert_eq!(cells.len(), self.headers.len(), "a cell for each header");
        self.rows.push(cells);
    }

    pub fn render(&self, paint: Paint, width: Option<usize>) -> String {
        let used: Vec<usize> = (0..self.headers.len())
            .filter(|&column| self.rows.iter().any(|row| !row[column].text.is_empty()))
            .collect();
        let Some((&last, before)) = used.split_last() else { return String::new() };

        let widths: Vec<usize> = before.iter().map(|&column| self.width_of(column)).collect();
        let indent = widths.iter().map(|width| width + GAP).sum();
        let mut text = String::new();
        let header: Vec<Cell> = self.headers.iter().map(|name| Cell::toned(*name, Tone::Dim)).collect();
        for row in std::iter::once(&header).chain(&self.rows) {
            for (&column, &width) in before.iter().zip(&widths) {
                let cell = &row[column];
                let padding = width + GAP - cell.text.width();
                text.push_str(&paint.paint(cell.tone, &cell.text));
                text.push_str(&" ".repeat(padding));
            }

            let lines = fold(&row[last].text, width.map(|width| width.saturating_sub(indent)), 0);
            for (number, line) in lines.split('\n').enumerate() {
                if number > 0 {
                    text.push_str(&" ".repeat(indent));
                }
                text.push_str(&paint.paint(row[last].tone, line));
                // No spaces at a line's end: a copied table stays clean.
                text.truncate(text.trim_end_matches(' ').len());
                text.push('\n');
            }
        }

        text
    }

    fn width_of(&self, column: usize) -> usize {
        let cells = self.rows.iter().map(|row| row[column].text.width());
        cells.max().unwrap_or(0).max(self.headers[column].len())
    }
}

/// Wraps each line at `width` and indents its continuation lines. It breaks only at spaces, so a longer word stays whole.
pub fn fold(text: &str, width: Option<usize>, indent: usize) -> String {
    // Narrower than this, broken lines read worse than what the terminal does by itself.
    const NARROWEST: usize = 16;

    let width = width.filter(|&width| width >= NARROWEST + indent).unwrap_or(usize::MAX);
    let spaces = " ".repeat(indent);
    let options = textwrap::Options::new(width)
        .subsequent_indent(&spaces)
        .break_words(false)
        .word_splitter(textwrap::WordSplitter::NoHyphenation);

    let lines: Vec<String> = text.lines().map(|line| textwrap::fill(line, &options)).collect();
    lines.join("\n")
}

/// The terminal width of standard error; `None` if it is not a terminal.
pub fn stderr_width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stderr()).ok()?;
    (size.ws_col > 0).then_some(usize::from(size.ws_col))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_printed_warnings_are_remembered() {
        for (format, is_printed) in [(Format::Human, true), (Format::Json, false)] {
            let out = Out::new(OutputArguments { format });
            out.note("warning: backups are off");
            out.note("a default applies");
            assert_eq!(out.has_warned("backups are off"), is_printed);
            assert!(!out.has_warned("a default applies"));
        }
    }

    #[test]
    fn text_wraps_at_word_boundaries_only_on_a_terminal() {
        let text = "one  two three four five six\nseven";
        assert_eq!(fold(text, None, 2), text);
        assert_eq!(fold(text, Some(19), 2), "one  two three four\n  five six\nseven");
        let long = "x".repeat(40);
        assert_eq!(fold(&format!("a {long} b"), Some(20), 2), format!("a\n  {long}\n  b"));
    }

    fn table() -> Table {
        let mut table = Table::new(&["NAME", "NOTHING", "NOTE"]);
        table.row(vec!["a".into(), "".into(), "one two three four five".into()]);
        table.row(vec!["longer-name".into(), "".into(), "".into()]);
        table
    }

    #[test]
    fn empty_columns_are_left_out_and_lines_end_without_spaces() {
        let text = table().render(Paint { on: false }, None);
        assert_eq!(text, "NAME         NOTE\na            one two three four five\nlonger-name\n");
    }

    #[test]
    fn the_last_column_wraps_at_the_width_of_the_terminal() {
        let text = table().render(Paint { on: false }, Some(13 + 16));
        assert!(text.lines().all(|line| line.len() <= 29), "{text}");
        assert!(text.contains("\n             four five\n"), "{text}");
    }

    #[test]
    fn terminal_control_characters_are_replaced() {
        assert_eq!(plain("a\x1b[2Jb\tc"), "a\u{fffd}[2Jb\tc");
    }
}
