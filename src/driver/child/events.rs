//! The events of a server's child process. They have a file of their own, because a build writes to its streams.

use nodectl_proto::v1;
use prost::Message;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A failure becomes the message of a gRPC status, which travels in a header.
const FAILURE_BYTES_MAX: usize = 4 << 10;

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Event {
    /// A warning, as an entry of a reply's `notes`.
    #[prost(string, tag = "1")]
    Warning(String),
    /// The dry run of one app or project, without its warnings.
    #[prost(message, tag = "2")]
    DryRun(v1::DryRun),
    /// The error that has ended the deploy, with its hint.
    #[prost(string, tag = "3")]
    Failed(String),
}

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(oneof = "Event", tags = "1, 2, 3")]
    event: Option<Event>,
}

pub struct EventFile(PathBuf);

/// All events of a child that has ended.
#[derive(Debug, Default)]
pub struct Report {
    /// Each once, in the order of their first appearance.
    pub warnings: Vec<String>,
    pub failure: Option<String>,
    dry_runs: Vec<v1::DryRun>,
}

impl EventFile {
    pub fn in_directory(scratch: &Path) -> Self {
        Self(scratch.join("events"))
    }

    pub fn append(&self, event: Event) -> io::Result<()> {
        let record = Record { event: Some(event) }.encode_length_delimited_to_vec();
        OpenOptions::new().create(true).append(true).open(&self.0)?.write_all(&record)
    }

    pub fn read(&self) -> io::Result<Report> {
        let bytes = match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes?,
        };

        let mut report = Report::default();
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            match Record::decode_length_delimited(&mut rest)?.event {
                Some(Event::Warning(warning)) if !report.warnings.contains(&warning) => {
                    report.warnings.push(warning);
                }
                Some(Event::DryRun(dry_run)) => report.dry_runs.push(dry_run),
                Some(Event::Failed(mut message)) => {
                    message.truncate(message.floor_char_boundary(FAILURE_BYTES_MAX));
                    report.failure = Some(message);
                }
                Some(Event::Warning(_)) | None => {}
            }
        }
        Ok(report)
    }
}

impl Report {
    /// The dry run of the whole deploy, or `None` if the child has reported none. Warnings are no part of its
    /// fingerprint.
    pub fn into_dry_run(self) -> Option<v1::DryRun> {
        if self.dry_runs.is_empty() {
            return None;
        }

        let mut merged = v1::DryRun::default();
        let mut summaries = Vec::new();
        let mut hasher = blake3::Hasher::new();
        for part in self.dry_runs {
            hasher.update(part.fingerprint.as_bytes());
            merged.apps.extend(part.apps);
            merged.losses.extend(part.losses);
            merged.findings.extend(part.findings);
            if !part.summary.is_empty() {
                summaries.push(part.summary);
            }
            for effect in part.effects {
                if !merged.effects.contains(&effect) {
                    merged.effects.push(effect);
                }
            }
        }

        // One of them names the commit, which the fingerprints of the parts do not cover.
        hasher.update(merged.effects.concat().as_bytes());
        merged.fingerprint = hasher.finalize().to_hex().to_string();
        merged.summary = summaries.join(" ");
        merged.effects.extend(self.warnings);
        Some(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_of(events: impl IntoIterator<Item = Event>) -> Report {
        let scratch = tempfile::tempdir().unwrap();
        let file = EventFile::in_directory(scratch.path());
        for event in events {
            file.append(event).unwrap();
        }
        file.read().unwrap()
    }

    fn dry_run(effects: &[&str]) -> Event {
        let effects = effects.iter().map(ToString::to_string).collect();
        Event::DryRun(v1::DryRun { effects, fingerprint: "1".into(), ..Default::default() })
    }

    fn warning() -> Event {
        Event::Warning("warning: no backup".into())
    }

    #[test]
    fn dry_runs_are_merged_with_each_line_once_and_the_warnings_last() {
        let report =
            report_of([warning(), dry_run(&["commit", "web"]), warning(), dry_run(&["commit", "db"])]);
        assert_eq!(report.into_dry_run().unwrap().effects, ["commit", "web", "db", "warning: no backup"]);
    }

    #[test]
    fn fingerprint_follows_the_effects_but_not_the_warnings() {
        let fingerprint = |events: Vec<Event>| report_of(events).into_dry_run().unwrap().fingerprint;
        assert_eq!(fingerprint(vec![dry_run(&["a"])]), fingerprint(vec![warning(), dry_run(&["a"])]));
        assert_ne!(fingerprint(vec![dry_run(&["a"])]), fingerprint(vec![dry_run(&["b"])]));
    }

    #[test]
    fn failure_is_whole_even_if_it_quotes_another_error() {
        let message = "build failed: main.c:1: error: expected ';'";
        assert_eq!(report_of([Event::Failed(message.into())]).failure.as_deref(), Some(message));
    }

    #[test]
    fn child_without_events_has_no_dry_run() {
        assert_eq!(report_of([]).into_dry_run(), None);
    }
}
