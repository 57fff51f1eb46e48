//! Remembers the costly checks of one document, which would otherwise be repeated for each environment.

use crate::app::job::schedule::Schedule;
use crate::app::placement::Pattern;
use crate::routes::matcher;
use jiff::tz::TimeZone;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Default)]
pub(super) struct Cache {
    intervals: Results<Option<Duration>>,
    groups: Results<Vec<Option<String>>>,
    patterns: Results<Pattern>,
}

/// By the text that was checked. An error is a phrase that follows the key's name.
type Results<T> = RefCell<BTreeMap<String, Result<T, String>>>;

impl Cache {
    /// See [`Schedule::shortest_interval`].
    pub fn schedule_interval(&self, expression: &str) -> Result<Option<Duration>, String> {
        remember(&self.intervals, expression, || {
            Ok(Schedule::new(expression, TimeZone::UTC)?.shortest_interval())
        })
    }

    /// The names of the groups in a route's regular expression, by number. The compiled form is too large to keep.
    pub fn regex_groups(&self, pattern: &str) -> Result<Vec<Option<String>>, String> {
        remember(&self.groups, pattern, || match matcher::compile(pattern) {
            Ok(regex) => Ok(regex.capture_names().map(|name| name.map(str::to_owned)).collect()),
            Err(error) => {
                // The lines before the last repeat the pattern.
                let text = error.to_string();
                let cause = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
                Err(format!("is not a valid regular expression: {cause}"))
            }
        })
    }

    pub fn placement_pattern(&self, text: &str) -> Result<Pattern, String> {
        remember(&self.patterns, text, || Pattern::new(text))
    }
}

fn remember<T: Clone>(
    results: &Results<T>,
    text: &str,
    check: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    results.borrow_mut().entry(text.to_owned()).or_insert_with(check).clone()
}
