//! Logs errors and warnings to standard error and to the `--log` file, which podman reads.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::SystemTime;

pub(super) struct Log {
    file: Option<File>,
    is_json: bool,
    is_debug: bool,
}

impl Log {
    /// Opens the file, which may be out of reach later. Without it people still hear.
    pub(super) fn open(path: Option<&Path>, is_json: bool, is_debug: bool) -> Self {
        let file = path.and_then(|path| OpenOptions::new().create(true).append(true).open(path).ok());
        Self { file, is_json, is_debug }
    }

    pub(super) fn error(&self, text: &str) {
        eprintln!("error: {text}");
        self.write("error", text);
    }

    pub(super) fn warn(&self, text: &str) {
        eprintln!("warning: {text}");
        self.write("warning", text);
    }

    /// For those who ask for it with `--debug`.
    pub(super) fn debug(&self, text: &str) {
        if self.is_debug {
            eprintln!("debug: {text}");
            self.write("debug", text);
        }
    }

    fn write(&self, level: &str, text: &str) {
        let Some(mut file) = self.file.as_ref() else { return };
        let time = timestamp(SystemTime::now());
        let line = match self.is_json {
            true => serde_json::json!({"level": level, "msg": text, "time": time}).to_string(),
            // As runc's logger writes it: level, time and message as one line of `name=value`.
            false => format!("time={time:?} level={level} msg={text:?}"),
        };
        let _ = writeln!(file, "{line}");
    }
}

/// A moment as RFC 3339 has it, in UTC.
pub(super) fn timestamp(at: SystemTime) -> String {
    let at = time::OffsetDateTime::from(at);
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second, micros) = at.to_hms_micro();
    let month = u8::from(month);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn log_lines_use_json_or_text_format() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("log");
        Log::open(Some(&path), true, false).error("no \"x\"\nhere");
        Log::open(Some(&path), false, false).debug("not asked for");
        Log::open(Some(&path), false, false).warn("two words");

        let text = std::fs::read_to_string(path).expect("log");
        let (json, plain) = text.split_once('\n').expect("two lines");
        let json: serde_json::Value = serde_json::from_str(json).expect("JSON");
        assert_eq!((json["level"].as_str(), json["msg"].as_str()), (Some("error"), Some("no \"x\"\nhere")));
        assert!(plain.ends_with("level=warning msg=\"two words\"\n"), "{plain}");
    }

    #[test]
    fn timestamps_use_rfc3339() {
        let at = SystemTime::UNIX_EPOCH + Duration::from_micros(1_709_210_096_000_250);
        assert_eq!(timestamp(at), "2024-02-29T12:34:56.000250Z");
    }
}
