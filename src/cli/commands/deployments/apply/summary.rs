//! The result of each part of an `apply`, which ends its output.

use super::cluster::leftovers::Leftover;
use super::cluster::losses::Removal;
use crate::output::{Out, Table};
use serde::Serialize;
use std::process::ExitCode;

/// The exit status of `--check` if the directory has changes that the cluster lacks.
const PENDING: u8 = 3;
/// The exit status of `--check` if all differences are ones that `apply` leaves alone.
const LEFT_ALONE: u8 = 4;

/// The last line of `-o json`.
#[derive(Serialize)]
#[serde(tag = "type", rename = "summary")]
pub(super) struct Summary {
    pub apps: Vec<AppResult>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<TableResult>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<TableResult>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removals: Vec<Removal>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_alone: Vec<Leftover>,
    /// The parts that were not compared: production's, those that are not selected, and those that the caller may
    /// not read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct AppResult {
    pub app: String,
    pub file: String,
    /// `unchanged`, `stopped`, `deployed`, `failed`, `interrupted` or `skipped`; in a dry run also `pending` or `may-change`.
    pub result: &'static str,
}

/// The result for a table of the cluster file.
#[derive(Serialize)]
pub(super) struct TableResult {
    pub name: String,
    /// As for an app, with `applied` in place of `deployed`.
    pub result: &'static str,
}

impl Summary {
    pub fn show(&self, out: &Out) -> anyhow::Result<()> {
        if out.is_json() {
            return out.json_line(self);
        }

        let mut tables = Table::new(&["TABLE", "RESULT"]);
        for TableResult { name, result } in self.changes.iter().chain(&self.projects) {
            tables.row(vec![name.as_str().into(), (*result).into()]);
        }
        let mut apps = Table::new(&["APP", "RESULT", "MANIFEST"]);
        for AppResult { app, file, result } in &self.apps {
            apps.row(vec![app.as_str().into(), (*result).into(), file.as_str().into()]);
        }
        let mut removals = Table::new(&["REMOVAL", "BEFORE"]);
        for Removal { name, before, .. } in &self.removals {
            removals.row(vec![name.as_str().into(), before.as_str().into()]);
        }
        let mut left = Table::new(&["LEFT ALONE", "TO MATCH THE DIRECTORY"]);
        for Leftover { description, command, .. } in &self.left_alone {
            left.row(vec![description.as_str().into(), command.as_str().into()]);
        }

        let rows = [
            self.changes.len() + self.projects.len(),
            self.apps.len(),
            self.removals.len(),
            self.left_alone.len(),
        ];
        for (table, _) in [tables, apps, removals, left].iter().zip(rows).filter(|(_, rows)| *rows > 0) {
            out.line("")?;
            out.table(table)?;
        }
        if rows == [0; 4] { out.line("no changes") } else { Ok(()) }
    }

    /// The verdict of `--check`.
    pub fn check(&self, out: &Out) -> ExitCode {
        let tables = self.changes.iter().chain(&self.projects).map(|entry| entry.result);
        let results: Vec<&str> = tables.chain(self.apps.iter().map(|entry| entry.result)).collect();
        if results.contains(&"pending") {
            out.note("the cluster differs from the directory");
            ExitCode::from(PENDING)
        } else if results.contains(&"stopped") || self.left_alone.iter().any(|leftover| leftover.drift) {
            out.note("the cluster differs from the directory, in ways that apply leaves alone");
            ExitCode::from(LEFT_ALONE)
        } else {
            let exception = if self.skipped.is_empty() { "" } else { ", apart from what was skipped" };
            out.note(format!("the cluster matches the directory{exception}"));
            ExitCode::SUCCESS
        }
    }
}
