//! Finds the log lines that are new in an incident. Pure. Start at [`new_lines`].
//!
//! A line's *pattern* is its words, without those that have a digit, except an HTTP error status. Patterns that
//! differ in only one word, such as a user's name, count as one if there are several of them.

use crate::alert::records::plain_text;
use nodectl_proto::v1;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Alternatives of a regular expression, which [`level_of`] also reads as plain text.
pub(super) const ERROR_WORDS: &str = "error|exception|fatal|panic|critical|fail|refused|denied|forbidden|unauthorized|timeout|\
    timed out|cannot|can't|could not|couldn't|unable|unreachable|no such|no space|not exist|not permitted|\
    out of memory|killed|deadlock|too many|exhausted|exceeded|reset by|corrupt|unexpected|read-only|segmentation fault";
const WARNING_WORDS: &str = "warn|invalid|not found|not set|missing|unknown|unavailable|expired|reject|abort|retry|\
    slow|waiting|locked|is full|rate limit";
/// After one of these words, a number from 400 to 599 belongs to the pattern.
const STATUS_WORDS: [&str; 9] =
    ["status", "status_code", "statuscode", "code", "http", "answered", "returned", "responded", "with"];
/// The parts of timestamps that have no digit.
const DATE_WORDS: &str = "mon tue wed thu fri sat sun jan feb mar apr may jun jul aug sep oct nov dec am pm";

/// A database's supervisor logs its role with this prefix. The database's events say the same, and more clearly.
const ROLE_PREFIX: &str = "nodectl: epoch ";
/// Postgres continues a message in lines with these labels.
const DETAIL_LABELS: [&str; 4] = ["DETAIL:  ", "HINT:  ", "CONTEXT:  ", "STATEMENT:  "];

const TEXT_BYTES_MAX: usize = 400;
const INDENTATION_MAX: usize = 16;
/// A JSON line may have its message after many other fields.
const PATTERN_BYTES_MAX: usize = 2000;
/// Patterns need this many words, and this many variants of one word, to count as one.
const MERGED_WORDS_MIN: usize = 3;
const VARIANTS_MIN: usize = 5;
/// A known problem is shown if it became this many times as frequent.
const SURGE_FACTOR: u64 = 10;
/// Fewer ordinary lines of a dependency or in a partial sample, or fewer known problems, may be chance.
const REPEATS_MIN: u64 = 5;
const PROBLEMS_SHOWN: usize = 5;
/// Ordinary lines fill the list up to this length.
const LINES_SHOWN: usize = 3;

/// The log of an app or of one of its dependencies, around an incident.
#[derive(Debug, Default)]
pub struct Log {
    pub name: String,
    pub is_dependency: bool,
    /// The start of the first bad request, if there is one.
    pub onset_ms: Option<u64>,
    pub during: Sample,
    pub before: Sample,
}

#[derive(Debug, Default)]
pub struct Sample {
    /// Each after its time, in any order.
    pub lines: Vec<(u64, String)>,
    /// Whether ordinary lines, and lines that match [`problem_expression`], were left unread.
    pub lacks_ordinary: bool,
    pub lacks_problems: bool,
}

/// The most telling first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Level {
    Error,
    Warning,
    Ordinary,
    /// An indented line, such as a frame of a stack trace.
    Continuation,
}

/// A line as hashes: that of its pattern, and those of its pattern without each of its words.
struct Pattern {
    level: Level,
    whole: u64,
    partial: Vec<u64>,
}

struct Group<'a> {
    level: Level,
    first: &'a (u64, String),
    count: u64,
    /// The part of `count` from before the first bad request.
    lead_count: u64,
    earlier_count: u64,
}

/// The regular expression for the lines that tell of a problem. It ignores only ASCII case, which compiles faster.
pub fn problem_expression() -> String {
    format!("(?i-u){ERROR_WORDS}|{WARNING_WORDS}")
}

pub fn is_problem(text: &str) -> bool {
    level_of(&text.to_ascii_lowercase()) < Level::Ordinary
}

/// A line as it is shown: shortened, and without escape codes. It keeps its indentation.
pub fn quote(line: &str) -> String {
    let text = plain_text(line, TEXT_BYTES_MAX);
    let indentation = &line[..line.len() - line.trim_start_matches([' ', '\t']).len()];
    format!("{indentation:.INDENTATION_MAX$}{text}").trim_end().to_owned()
}

/// Returns the most telling new lines of `window`: problems first, and the first of each log before any second.
/// Of the `incidents` before it, only access lines count as known. `shows_ordinary` admits other lines than problems.
pub fn new_lines(
    logs: &[Log],
    window: v1::TimePeriod,
    incidents: &[v1::TimePeriod],
    shows_ordinary: bool,
) -> Vec<v1::IncidentLine> {
    let mut ranked = Vec::new();
    for log in logs {
        let mut groups = new_groups(log, window, incidents);
        groups.retain(|group| group.level < Level::Ordinary || shows_ordinary);
        for group in groups.iter_mut().filter(|group| group.is_unworded_problem(log)) {
            group.level = Level::Warning;
        }
        // A line that was frequent while requests still succeeded gives way to any other.
        let is_routine = |group: &Group<'_>| group.level > Level::Error && group.lead_count >= REPEATS_MIN;
        if !groups.iter().all(is_routine) {
            groups.retain(|group| !is_routine(group));
        }
        groups
            .sort_by_key(|group| (group.level, group.earlier_count > 0, Reverse(group.count), group.first.0));
        ranked.extend(groups.into_iter().take(PROBLEMS_SHOWN).enumerate().map(|(rank, it)| (rank, log, it)));
    }
    ranked.sort_by_key(|(rank, _, group)| (group.level, *rank, Reverse(group.count), group.first.0));

    let problems = ranked.iter().filter(|(_, _, group)| group.level < Level::Ordinary).count();
    if problems > 0 {
        // Without earlier lines every line is new, and the worst paths already tell of requests.
        ranked.retain(|(_, log, group)| {
            group.level < Level::Ordinary || !(log.before.lines.is_empty() || is_request(&group.first.1))
        });
    }
    ranked.truncate(problems.clamp(LINES_SHOWN, PROBLEMS_SHOWN));
    ranked.into_iter().map(|(_, log, group)| group.describe(log)).collect()
}

fn new_groups<'a>(log: &'a Log, window: v1::TimePeriod, incidents: &[v1::TimePeriod]) -> Vec<Group<'a>> {
    let parse = |sample: &'a Sample| -> Vec<_> {
        let lines = sample.lines.iter().filter(|(_, text)| !text.starts_with(ROLE_PREFIX));
        lines.filter_map(|line| Some((line, Pattern::of(&line.1)?))).collect()
    };
    let during = parse(&log.during);
    let mut before = parse(&log.before);
    let is_in_incident = |at_ms: u64| incidents.iter().any(|it| (it.from_ms..=it.until_ms).contains(&at_ms));
    before.retain(|((at_ms, text), _)| !is_in_incident(*at_ms) || (is_request(text) && !is_problem(text)));

    let keys = group_keys(during.iter().chain(&before).map(|(_, pattern)| pattern));
    let mut groups = BTreeMap::new();
    for (line, pattern) in &during {
        let new = Group { level: pattern.level, first: line, count: 0, lead_count: 0, earlier_count: 0 };
        let group = groups.entry(keys[&pattern.whole]).or_insert(new);
        group.count += 1;
        group.lead_count += u64::from(Some(line.0) < log.onset_ms);
        if line.0 < group.first.0 {
            group.first = line;
        }
    }
    for (_, pattern) in &before {
        groups.entry(keys[&pattern.whole]).and_modify(|group| group.earlier_count += 1);
    }

    let earliest_ms = log.before.lines.iter().map(|(at_ms, _)| *at_ms).min().unwrap_or(window.from_ms);
    let before_ms = window.from_ms.saturating_sub(earliest_ms);
    let during_ms = window.until_ms.saturating_sub(window.from_ms);
    let is_new = |group: &Group<'_>| match (group.level < Level::Ordinary, group.earlier_count) {
        (true, 0) => true,
        (true, earlier) => {
            !log.before.lacks_problems
                && group.count >= REPEATS_MIN
                && group.count * before_ms >= earlier * during_ms * SURGE_FACTOR
        }
        (false, 0) => group.count >= REPEATS_MIN || !(log.is_dependency || log.before.lacks_ordinary),
        (false, _) => false,
    };
    groups.into_values().filter(is_new).collect()
}

/// For each line, a key that it shares with the lines of the same pattern. `None` for a line without words.
pub(super) fn pattern_keys<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<Option<u64>> {
    let patterns: Vec<Option<Pattern>> = lines.map(Pattern::of).collect();
    let keys = group_keys(patterns.iter().flatten());
    patterns.iter().map(|pattern| Some(keys[&pattern.as_ref()?.whole])).collect()
}

/// Maps the hash of each pattern to the key of its group.
fn group_keys<'a>(patterns: impl Iterator<Item = &'a Pattern>) -> BTreeMap<u64, u64> {
    let mut seen = BTreeSet::new();
    let distinct: Vec<&Pattern> = patterns.filter(|pattern| seen.insert(pattern.whole)).collect();

    let mut variants = BTreeMap::<u64, usize>::new();
    for partial in distinct.iter().flat_map(|pattern| &pattern.partial) {
        *variants.entry(*partial).or_default() += 1;
    }

    let key = |pattern: &Pattern| {
        let shared = pattern.partial.iter().find(|partial| variants[*partial] >= VARIANTS_MIN);
        (pattern.whole, shared.copied().unwrap_or(pattern.whole))
    };
    distinct.into_iter().map(key).collect()
}

impl Sample {
    pub fn merge(&mut self, other: Sample) {
        self.lines.extend(other.lines);
        self.lacks_ordinary |= other.lacks_ordinary;
        self.lacks_problems |= other.lacks_problems;
    }
}

impl Pattern {
    /// `None` for a line without words.
    fn of(line: &str) -> Option<Self> {
        let text = plain_text(line, PATTERN_BYTES_MAX).to_ascii_lowercase();
        let is_indented = line.starts_with('\t') || line.starts_with("  ") || text.starts_with("  ");
        let is_detail = DETAIL_LABELS.iter().any(|label| line.contains(label));
        let level = if is_indented || is_detail { Level::Continuation } else { level_of(&text) };

        let is_constant = |word: &&str| {
            word.contains(char::is_alphabetic)
                && !word.contains(|c: char| c.is_ascii_digit())
                && (word.len() > 3 || !DATE_WORDS.split(' ').any(|date| date == *word))
        };
        let is_access_line = is_request(line);
        let mut previous = "";
        let words = text.split(|c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_'));
        let words = words.filter(|word| !word.is_empty()).filter(|word| {
            let follows_status = STATUS_WORDS.contains(&std::mem::replace(&mut previous, *word));
            let is_status = matches!(word.parse::<u16>(), Ok(400..=599))
                && (follows_status || (is_access_line && text.split(' ').any(|it| it == *word)));
            is_constant(word) || is_status
        });
        let hashes: Vec<u64> = words.enumerate().map(|word| hash((level, word))).collect();

        // A sum, so that leaving out a word is a subtraction.
        let whole = hashes.iter().copied().reduce(u64::wrapping_add)?;
        let without = |word: &u64| hash(whole.wrapping_sub(*word));
        let partial = hashes.iter().filter(|_| hashes.len() >= MERGED_WORDS_MIN).map(without).collect();
        Some(Self { level, whole, partial })
    }
}

impl Group<'_> {
    /// Whether the app itself began to repeat this line with its bad requests. No list has every word for a problem.
    fn is_unworded_problem(&self, log: &Log) -> bool {
        self.level == Level::Ordinary
            && !log.is_dependency
            && !log.before.lines.is_empty()
            && !log.before.lacks_ordinary
            && self.count >= REPEATS_MIN
            && self.lead_count == 0
            && !is_request(&self.first.1)
    }

    fn describe(&self, log: &Log) -> v1::IncidentLine {
        let (first_at_ms, text) = self.first;
        let is_count_partial =
            if is_problem(text) { log.during.lacks_problems } else { log.during.lacks_ordinary };
        v1::IncidentLine {
            source: log.name.clone(),
            text: quote(text).trim_start().to_owned(),
            first_at_ms: *first_at_ms,
            count: self.count,
            is_count_partial,
            earlier_count: self.earlier_count,
        }
    }
}

/// Whether it looks like a line of an access log.
pub(super) fn is_request(text: &str) -> bool {
    let has = |method: &str| text.contains(&format!("{method} /")) || text.contains(&format!("\"{method}\""));
    ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"].into_iter().any(has)
}

fn level_of(lowercase: &str) -> Level {
    let has_any = |words: &str| words.split('|').any(|word| lowercase.contains(word));
    if has_any(ERROR_WORDS) {
        Level::Error
    } else if has_any(WARNING_WORDS) {
        Level::Warning
    } else {
        Level::Ordinary
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: v1::TimePeriod = v1::TimePeriod { from_ms: 3_600_000, until_ms: 3_630_000 };

    /// Each text is repeated, with `{}` replaced by the number of the repeat.
    fn sample(from_ms: u64, texts: &[(&str, u64)]) -> Sample {
        let mut lines = Vec::new();
        for (text, count) in texts {
            lines.extend((0..*count).map(|n| (from_ms + n, text.replace("{}", &n.to_string()))));
        }
        Sample { lines, ..Sample::default() }
    }

    fn log(name: &str, before: &[(&str, u64)], during: &[(&str, u64)]) -> Log {
        let is_dependency = name != "shop";
        Log {
            name: name.into(),
            is_dependency,
            onset_ms: None,
            before: sample(0, before),
            during: sample(WINDOW.from_ms, during),
        }
    }

    fn shown(logs: &[Log], incidents: &[v1::TimePeriod]) -> Vec<String> {
        let lines = new_lines(logs, WINDOW, incidents, true);
        lines.iter().map(|it| format!("{} {} {}", it.source, it.count, it.text)).collect()
    }

    #[test]
    fn errors_of_each_log_come_before_stack_frames_and_known_lines_are_left_out() {
        let access = ("Sat 10:00:{} GET /orders/{} 200", 500);
        let shop = [
            ("Sun 11:00:{} GET /orders/{} 500", 500),
            ("    raise QueryError(text)", 91),
            ("QueryError: request a{}f failed", 91),
            ("error: cache is cold", 80),
        ];
        let main = [("[{}] ERROR:  column \"item\" does not exist", 70), ("LOG:  checkpoint starting", 1)];
        assert_eq!(
            shown(&[log("shop", &[access], &shop), log("main", &[], &main)], &[]),
            [
                "shop 91 QueryError: request a0f failed",
                "main 70 [0] ERROR:  column \"item\" does not exist",
                "shop 80 error: cache is cold"
            ]
        );
    }

    #[test]
    fn known_error_is_shown_only_if_it_surged_or_belonged_to_an_earlier_incident() {
        let error = "connection refused";
        let logs = |before, during| [log("shop", &[(error, before)], &[(error, during)])];
        assert_eq!(shown(&logs(1200, 12), &[]), [""; 0]);
        assert_eq!(new_lines(&logs(2, 40), WINDOW, &[], true)[0].earlier_count, 2);

        let earlier = v1::TimePeriod { from_ms: 0, until_ms: 15_000 };
        assert_eq!(shown(&logs(1200, 12), &[earlier]), ["shop 12 connection refused"]);
    }

    #[test]
    fn ordinary_line_of_an_earlier_incident_is_shown_again() {
        let lines = [("cache file is truncated", 3), ("GET /orders 200", 9)];
        let earlier = v1::TimePeriod { from_ms: 0, until_ms: 15_000 };
        assert_eq!(shown(&[log("shop", &lines, &lines)], &[earlier]), ["shop 3 cache file is truncated"]);
    }

    #[test]
    fn own_repeated_line_is_shown_beside_the_errors_of_a_shared_database() {
        let shop = log("shop", &[("listening", 1)], &[("wget: bad address 'rs.internal'", 41)]);
        let errors = [
            ("ERROR:  null value in column", 30),
            ("DETAIL:  Failing row contains", 30),
            ("FATAL:  no such role", 2),
            ("WARNING:  slow checkpoint", 1),
        ];
        assert_eq!(
            shown(&[shop, log("main", &[], &errors)], &[]),
            [
                "main 30 ERROR:  null value in column",
                "main 2 FATAL:  no such role",
                "shop 41 wget: bad address 'rs.internal'",
                "main 1 WARNING:  slow checkpoint"
            ]
        );
    }

    #[test]
    fn lines_that_differ_in_a_name_count_together() {
        let texts = ["ann", "bob", "cy", "dee", "eve"].map(|name| format!("payment of {name} failed"));
        let during: Vec<_> = texts.iter().map(|text| (text.as_str(), 2)).collect();
        assert_eq!(shown(&[log("shop", &[], &during)], &[]), ["shop 10 payment of ann failed"]);
    }

    #[test]
    fn request_lines_give_way_to_a_problem() {
        let before = [("listening", 1)];
        let request = ("GET /orders status=500", 9);
        assert_eq!(shown(&[log("shop", &before, &[request])], &[]), ["shop 9 GET /orders status=500"]);
        assert_eq!(
            shown(&[log("shop", &before, &[request, ("no such key", 9)])], &[]),
            ["shop 9 no such key"]
        );
    }

    #[test]
    fn access_lines_of_failed_requests_do_not_count_with_the_others() {
        let during = [("GET /page 200 req={}", 20), ("GET /page 500 req={}", 9)];
        let expected = ["shop 20 GET /page 200 req=0", "shop 9 GET /page 500 req=0"];
        assert_eq!(shown(&[log("shop", &[], &during)], &[]), expected);
    }

    #[test]
    fn warning_from_before_the_first_bad_request_gives_way() {
        let mut shop = log("shop", &[], &[("WARN option is deprecated", 20)]);
        shop.onset_ms = Some(WINDOW.from_ms + 10);
        shop.during.lines.push((WINDOW.from_ms + 11, "cache file is truncated".into()));
        assert_eq!(shown(&[shop], &[]), ["shop 1 cache file is truncated"]);
    }

    #[test]
    fn error_status_makes_a_known_line_new() {
        let before = [("payments answered 200 in {} ms", 100)];
        let during = [("payments answered 429 in {} ms", 6), ("payments answered 201 in 50{} ms", 6)];
        assert_eq!(shown(&[log("shop", &before, &during)], &[]), ["shop 6 payments answered 429 in 0 ms"]);
    }

    #[test]
    fn text_loses_escape_codes() {
        let text = "\u{1b}[31merror\u{1b}[0m\u{1b}]0;title\u{7}\r \u{9b}2J\u{202e}end";
        assert_eq!(shown(&[log("shop", &[], &[(text, 1)])], &[]), ["shop 1 error 2Jend"]);
        assert_eq!(quote("  \u{1b}(B\u{1b}]8;;https://a.test\u{1b}\\link\u{1b}]8;;\u{1b}\\"), "  link");
    }
}
