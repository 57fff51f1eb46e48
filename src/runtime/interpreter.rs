//! Explains why `execve` reports a file that exists as missing.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The kernel reads no more of a `#!` line.
const LINE_BYTES_MAX: u64 = 256;
const WINDOWS_LINE_ENDINGS: &str = "it has Windows line endings (CRLF); save it with LF";

/// The cause, as the end of a sentence about `program`.
pub(crate) fn explain(program: &Path) -> String {
    cause(&read_start(program))
}

/// The cause for a script that `env` would fail to start, because the name of its interpreter ends in a carriage return.
pub(crate) fn env_failure(program: &Path) -> Option<&'static str> {
    is_broken_env_line(&read_start(program)).then_some(WINDOWS_LINE_ENDINGS)
}

fn is_broken_env_line(start: &str) -> bool {
    let line = start.split('\n').next().unwrap_or_default();
    let Some((first, name)) = line.split_once("/env ") else { return false };
    first.starts_with("#!") && name.ends_with('\r') && !name.starts_with('-')
}

fn read_start(program: &Path) -> String {
    let mut start = Vec::new();
    // A program need not be readable.
    let _ = File::open(program).and_then(|file| file.take(LINE_BYTES_MAX).read_to_end(&mut start));
    String::from_utf8_lossy(&start).into_owned()
}

fn cause(start: &str) -> String {
    let Some(line) = start.strip_prefix("#!").and_then(|rest| rest.split('\n').next()) else {
        return "the image lacks the loader that it needs; it may be built for another C library".to_owned();
    };
    match line.split([' ', '\t']).find(|word| !word.is_empty()) {
        Some(interpreter) if !interpreter.ends_with('\r') => {
            format!("the image lacks its interpreter {}", interpreter.escape_debug())
        }
        _ => WINDOWS_LINE_ENDINGS.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_first_line_shows_the_cause() {
        for (start, expected) in [
            ("#!/bin/sh\r\necho", "it has Windows line endings"),
            ("#! /bin/bash -e\necho", "the image lacks its interpreter /bin/bash"),
            ("\x7fELF", "the image lacks the loader"),
        ] {
            assert!(super::cause(start).starts_with(expected), "{start:?}");
        }
        assert!(super::is_broken_env_line("#!/usr/bin/env bash\r\necho"));
        assert!(!super::is_broken_env_line("#!/usr/bin/env bash\necho\r\n"));
    }
}
