//! Gives log lines a priority when standard error is connected to systemd's journal (sd-daemon(3)).

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Prints `warning: TEXT` to standard error, whatever the log filter.
pub fn print_warning(text: &str) {
    print(Level::WARN, &format!("warning: {text}\n"));
}

/// Prints `error: TEXT` to standard error, whatever the log filter.
pub fn print_error(text: &str) {
    print(Level::ERROR, &format!("error: {text}\n"));
}

fn print(level: Level, text: &str) {
    let text = if is_connected() { with_priority(level, text) } else { text.to_owned() };
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Whether standard error is the journal.
pub fn is_connected() -> bool {
    // A process with another standard error can inherit the variable, so its value counts.
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    let stderr = io::stderr().as_fd().try_clone_to_owned().and_then(|fd| File::from(fd).metadata());
    stderr.is_ok_and(|stderr| stream == format!("{}:{}", stderr.dev(), stderr.ino()))
}

/// Standard error, with a priority on each line.
pub(super) struct Journal;

pub(super) struct EventWriter(Level);

impl MakeWriter<'_> for Journal {
    type Writer = EventWriter;

    fn make_writer(&self) -> EventWriter {
        EventWriter(Level::INFO)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> EventWriter {
        EventWriter(*event.level())
    }
}

impl Write for EventWriter {
    /// The formatter writes each event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(with_priority(self.0, &String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn with_priority(level: Level, text: &str) -> String {
    let priority = match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    };
    text.lines().map(|line| format!("<{priority}>{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_an_event_has_its_priority() {
        assert_eq!(
            with_priority(Level::WARN, "disk full\n  free space\n"),
            "<4>disk full\n<4>  free space\n"
        );
        assert_eq!(with_priority(Level::ERROR, "<7>text"), "<3><7>text\n");
    }
}
