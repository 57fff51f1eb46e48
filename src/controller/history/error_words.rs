//! Decides whether a log line reports an error. Pure.
//!
//! Such lines can open an incident, so the rule is stricter than that for the quotes in `log_lines.rs`.

use super::log_lines::{ERROR_WORDS, is_request};
use crate::alert::records::plain_text;

const LINE_BYTES_MAX: usize = 2000;
const ERROR_LEVELS: [&str; 7] = ["error", "err", "fatal", "critical", "crit", "severe", "panic"];
const HARMLESS_LEVELS: [&str; 5] = ["info", "debug", "trace", "notice", "log"];
const LEVEL_KEYS: [&str; 4] = ["level", "lvl", "levelname", "severity"];
const FAILURES: [&str; 14] = [
    "exception",
    "failed",
    "failure",
    "fail",
    "refused",
    "denied",
    "forbidden",
    "unauthorized",
    "cannot",
    "unable",
    "unreachable",
    "exceeded",
    "exhausted",
    "deadlock",
];
const PHRASES: [&str; 7] =
    ["timed out", "could not", "couldn't", "can't", "no such", "no space left", "out of memory"];
/// Next to one of these, a word says that there was no error, as in `0 failed` or `"error":null`.
const NEGATIONS_BEFORE: [&str; 3] = ["0", "no", "without"];
const NEGATIONS_AFTER: [&str; 5] = ["0", "null", "nil", "none", "false"];
/// The levels of pino and Bunyan.
const NUMERIC_LEVELS: [&str; 2] = ["\"level\":50", "\"level\":60"];

/// A regular expression that matches at least the lines of [`is_error`].
pub fn expression() -> String {
    format!(r#"(?i-u){ERROR_WORDS}|\berr\b|\bcrit\b|severe|"level":[56]0"#)
}

pub(super) fn is_error(line: &str) -> bool {
    // A frame of a stack trace, or the link between two of Python's.
    if line.starts_with('\t') || line.starts_with("  ") || line.contains("he above exception") {
        return false;
    }

    let text = plain_text(line, LINE_BYTES_MAX).replace("\"\"", "null");
    // A path, a file or a task's name stays one word.
    let words = text.split(|it: char| !it.is_alphanumeric() && !matches!(it, '/' | '_' | '-' | '.'));
    let words: Vec<&str> = words.map(bare).filter(|word| !word.is_empty()).collect();
    if !is_request(&text) && words.iter().any(|word| is_exception(word)) {
        return true;
    }

    let is_any = |word: &str, list: &[&str]| list.iter().any(|it| it.eq_ignore_ascii_case(word));
    let is_negated = |index: usize| {
        let is_before = index.checked_sub(1).is_some_and(|before| is_any(words[before], &NEGATIONS_BEFORE));
        let is_after = words.get(index + 1).is_some_and(|after| is_any(after, &NEGATIONS_AFTER));
        // A level in capitals may stand beside anything.
        (is_before || is_after) && words[index].contains(char::is_lowercase)
    };
    let position =
        |list: &[&str]| (0..words.len()).find(|index| is_any(words[*index], list) && !is_negated(*index));
    let is_declared = |index: usize| index > 0 && is_any(words[index - 1], &LEVEL_KEYS);
    // Elsewhere in a message, `info` and `log` are ordinary words.
    let is_level = |index: usize| {
        let is_leading = words[..index].iter().all(|word| word.contains(|it: char| it.is_ascii_digit()));
        let is_leading = is_leading && !text.starts_with('{');
        is_declared(index) || is_leading || !words[index].contains(char::is_lowercase)
    };
    let harmless = (0..words.len()).find(|index| is_any(words[*index], &HARMLESS_LEVELS) && is_level(*index));
    let is_first = |index: usize| harmless.is_none_or(|level| index < level && !is_declared(level));

    let lowercase = text.to_ascii_lowercase();
    let is_worded = position(&FAILURES).is_some() || PHRASES.iter().any(|phrase| lowercase.contains(phrase));
    position(&ERROR_LEVELS).is_some_and(is_first)
        || NUMERIC_LEVELS.iter().any(|level| text.contains(level))
        || (is_worded && harmless.is_none() && !is_request(&text))
}

/// The level in Celery's `ERROR/MainProcess` or Laravel's `production.ERROR`. Empty for an absolute path.
fn bare(word: &str) -> &str {
    let word = word.split('/').next().unwrap_or_default().trim_end_matches('.');
    word.rsplit('.').next().filter(|last| last.bytes().all(|it| it.is_ascii_uppercase())).unwrap_or(word)
}

/// Such as `KeyError` or `java.io.IOException`.
fn is_exception(word: &str) -> bool {
    ["Error", "Exception"].iter().any(|suffix| word.strip_suffix(suffix).is_some_and(|stem| !stem.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_told_from_a_line_that_only_has_the_word() {
        for line in [
            "[2026-03-01 10:00:00,123: ERROR/ForkPoolWorker-2] Task shop.mail[9f1c] raised unexpected: Boom()",
            "[10:00: INFO/MainProcess] Task shop.mail[9f1c] retry: Retry in 1s: ConnectionError('smtp')",
            "ERROR no route to the mail server",
            r#"{"level":"error","msg":"no such bucket"}"#,
            r#"{"level":50,"msg":"charge declined"}"#,
            "[2026-03-01] production.ERROR: Undefined index",
            "failed to fetch user info for the audit log (trace=ab12)",
            "WARN: job 7 failed: status 401",
            "wget: can't connect to remote host: Connection refused",
        ] {
            assert!(is_error(line), "{line}");
        }
        for line in [
            "[10:00: INFO/MainProcess] Task shop.retry_failed[9f1c] succeeded in 0.1s",
            "INFO marked 3 payments as failed",
            r#"{"msg":"marked a payment as failed","level":"info"}"#,
            "batch done: 40 sent, 0 failed, errors=0",
            r#"{"msg":"sent","error":null,"err":""}"#,
            "10.0.0.1 \"GET /error/TypeError HTTP/1.1\" 404",
            "    raise QuotaError(text)",
        ] {
            assert!(!is_error(line), "{line}");
        }
    }
}
