//! Finds the extent of a log record that goes on in a traceback, in the formats of the common languages. Pure.

/// The starts of unindented lines that open a traceback, or link it to the next one.
const HEADERS: [&str; 8] = [
    "Traceback (most recent",
    "During handling of the above",
    "The above exception was",
    "Caused by",
    "Stack trace:",
    "[stacktrace]",
    "stack backtrace:",
    "goroutine ",
];
/// The starts of unindented lines within one: the frames of PHP, and the details of Postgres and SQLAlchemy.
const DETAILS: [&str; 11] = [
    "#",
    "}",
    "\"}",
    "[SQL:",
    "[parameters:",
    "(Background on",
    "LINE ",
    "DETAIL:",
    "HINT:",
    "CONTEXT:",
    "created by ",
];
const LEVELS: [&str; 8] = ["TRACE", "DEBUG", "INFO", "NOTICE", "WARN", "ERROR", "FATAL", "CRITICAL"];

/// The indexes of the lines of the record that has the line at `index`. `lines` are those of one stream.
pub(super) fn record_around(lines: &[&str], index: usize) -> std::ops::Range<usize> {
    // A line with frames only after it begins its record.
    let is_inside = is_indented(lines[index]) || is_in_python_traceback(&lines[..index]);
    let mut start = index;
    while is_inside && start > 0 && continues(lines, start) {
        start -= 1;
    }

    let mut end = index + 1;
    while end < lines.len() && continues(lines, end) {
        end += 1;
    }
    while end > index + 1 && lines[end - 1].trim().is_empty() {
        end -= 1;
    }
    start..end
}

pub(super) fn is_header(line: &str) -> bool {
    HEADERS.iter().any(|header| line.starts_with(header))
}

/// Whether the line at `index`, which is not the first, belongs to the record of the line before it.
fn continues(lines: &[&str], index: usize) -> bool {
    let line = lines[index];
    if line.trim().is_empty() || is_indented(line) || is_header(line) {
        return true;
    }
    if DETAILS.iter().any(|detail| line.starts_with(detail)) {
        return true;
    }
    if begins_record(line) {
        return false;
    }

    let previous = lines[index - 1];
    let is_before_frame = lines.get(index + 1).is_some_and(|next| is_indented(next));
    let is_ruby_frame = line.contains(":in `") || line.contains(":in '");
    let ends_python_traceback = is_indented(previous) && is_in_python_traceback(&lines[..index]);
    is_before_frame
        || is_ruby_frame
        || ends_python_traceback
        || (names_exception(line) && !is_indented(previous))
}

/// Python names the exception after the frames, in any words.
fn is_in_python_traceback(earlier: &[&str]) -> bool {
    earlier.iter().rfind(|line| !is_indented(line)).is_some_and(|line| line.starts_with(HEADERS[0]))
}

/// Such as `java.io.IOException: closed` or `NoMethodError (undefined method)`.
fn names_exception(line: &str) -> bool {
    let name = line.split([' ', '(']).next().unwrap_or_default().trim_end_matches(':');
    name.ends_with("Error") || name.ends_with("Exception")
}

/// Whether it begins with a time, a level or a structure, as a logger's lines do.
fn begins_record(line: &str) -> bool {
    line.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '[' | '{'))
        || LEVELS.iter().any(|level| line.starts_with(level))
        || line.starts_with("time=")
        || line.starts_with("level=")
}

fn is_indented(line: &str) -> bool {
    line.starts_with([' ', '\t'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_has_its_whole_traceback_and_no_other_line() {
        for record in [
            "served ID",
            "ERROR ID failed\nTraceback (most recent call last):\n  File \"a.py\"\n    run()\nKeyError: 'a'\n\n\
             During handling of the above exception, another exception occurred:\n\n\
             Traceback (most recent call last):\n  File \"b.py\"\nshop.Declined: no funds\n[SQL: SELECT 1]",
            "ERROR failed\nTraceback (most recent call last):\n  File \"a.py\"\nValueError: bad request ID",
            "12:00 ERROR ID\njava.io.IOException: closed\n\tat a.B.c(B.java:1)\nCaused by: a.Reset\n\t... 3 more",
            "failed ID TypeError: x is undefined\n    at run (a.js:1:2) {\n  code: 7\n}",
            "panic serving ID\ngoroutine 7 [running]:\nmain.run()\n\t/a.go:3\nmain.main()\n\t/a.go:9",
            "[ID] failed\nNoMethodError (undefined method):\n\napp/a.rb:3:in `run'",
        ] {
            for other in ["INFO another request", "another request"] {
                let text = format!("{other}\n{record}\n\n{other}");
                let lines: Vec<&str> = text.lines().collect();
                let index = lines.iter().position(|line| line.contains("ID")).unwrap();
                assert_eq!(lines[record_around(&lines, index)].join("\n"), record);
            }
        }
    }
}
