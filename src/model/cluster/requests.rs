//! The records of clients' request ids, which let a client repeat a write without applying it twice.
//!
//! A write's first command creates the record with an empty value. The server then stores the encrypted result
//! in it, and removes old records in the same command. A record belongs to a login or token, and not to an app.

use super::settings::{Setting, SettingChange};
use crate::command::{Command, Rejection};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::time::Duration;

pub(super) const PREFIX: &str = "request-id/";
/// Longer than the retries of a client that waits for a server to return.
const RETENTION: Duration = Duration::from_secs(3600);
/// Keeps one busy caller from displacing the records of the others.
const PER_CALLER_MAX: usize = 500;
/// A tenth of all settings.
const RECORDS_MAX: usize = 5_000;

/// The key of a record. `caller` and `request` are hashes of a fixed length.
pub fn key(caller: &str, request: &str) -> String {
    format!("{PREFIX}{caller}/{request}")
}

impl ClusterState {
    /// The removals that keep the records within their limits, after a request of `caller`.
    pub fn plan_request_expiry(&self, caller: &str, now: Timestamp) -> Vec<SettingChange> {
        let mut records: Vec<(&str, &Setting)> = self.settings_under(PREFIX).collect();
        records.sort_unstable_by_key(|(_, record)| std::cmp::Reverse((record.updated_at, record.version)));

        let mut removals = Vec::new();
        let mut kept = 0;
        let mut kept_of_caller = 0;
        for (name, record) in records {
            let is_of_caller = name.starts_with(caller);
            let is_expired = record.updated_at.saturating_add(RETENTION) < now;
            if is_expired || kept == RECORDS_MAX || (is_of_caller && kept_of_caller == PER_CALLER_MAX) {
                removals.push(SettingChange::remove(format!("{PREFIX}{name}")));
            } else {
                kept += 1;
                kept_of_caller += usize::from(is_of_caller);
            }
        }
        removals
    }

    pub(crate) fn check_request_is_new(&self, command: &Command) -> Result<(), Rejection> {
        match command.request_key.as_deref().and_then(|key| self.setting(key)) {
            Some(_) => Err(Rejection::Invalid("a request with this id was already applied".into())),
            None => Ok(()),
        }
    }

    /// Ignores the limit on the number of settings, because the command has been applied.
    pub(crate) fn record_request(&mut self, command: &Command) {
        if let Some(key) = &command.request_key {
            let record =
                Setting { value: String::new(), secret: None, version: self.index, updated_at: self.now };
            self.settings.insert(key.clone(), record.into());
        }
    }
}
