//! Reads a Procfile, and the shell text of its commands.

use nodectl_model::ids::ProcessName;
use nodectl_model::syntax::text::{InvalidBytes, check_values};
use std::collections::BTreeMap;

/// Shell text by process name.
pub type Lines = BTreeMap<String, String>;

/// Builtins and keywords of bash that may start a command.
const SHELL_WORDS: &str = ". alias builtin case cd command declare echo eval exit export false for function if let \
    printf pushd read readonly set shopt source test time trap true type ulimit umask unset until wait while";

#[derive(Debug, thiserror::Error)]
#[error("Procfile:{number}: {problem}")]
pub struct InvalidLine {
    number: usize,
    problem: String,
}

/// Parses `name: command` lines. Names are converted to DNS labels.
pub fn parse(text: &str) -> Result<Lines, InvalidLine> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut processes = BTreeMap::new();
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') || line == "---" {
            continue;
        }
        if check_values(line, |line| Some(line.to_owned())).is_err() {
            return Err(InvalidLine { number, problem: format!("it {}", InvalidBytes::PROBLEM) });
        }
        let Some((name, command)) = line.split_once(':').filter(|(_, command)| !command.is_empty()) else {
            return Err(InvalidLine {
                number,
                problem: "expected NAME: COMMAND, such as `web: npm start`".into(),
            });
        };
        let name = process_name(name);
        ProcessName::new(&name).map_err(|error| InvalidLine { number, problem: error.to_string() })?;
        processes.insert(name, command.trim().to_owned());
    }

    Ok(processes)
}

pub fn process_name(process_type: &str) -> String {
    process_type.trim().to_lowercase().replace('_', "-")
}

/// Procfile commands are shell text, in which `$PORT` and `&&` work.
pub fn command(line: &str) -> Vec<String> {
    vec!["bash".into(), "-c".into(), line.into()]
}

/// The first program that shell text runs, and its arguments. `None` unless that is certain.
pub fn first_command(line: &str) -> Option<(&str, Vec<&str>)> {
    let first = line.split("&&").map(str::trim).find(|command| !command.starts_with("cd "))?;
    let is_prefix = |word: &&str| {
        ["bundle", "env", "exec"].contains(word)
            || (word.contains('=') && !word.contains(['"', '\'', '(', '`', '\\']))
    };
    let mut words = first.split_whitespace().skip_while(is_prefix);
    let program = words.next()?;

    let is_certain = is_plain_word(program)
        && !SHELL_WORDS.split(' ').any(|word| word == program)
        // The rest may run although this command fails.
        && !line.contains("||")
        && !line.replace("&&", "").replace(">&", "").contains([';', '&'])
        && (!first.contains("bundle ") || first.contains("bundle exec "));
    is_certain.then(|| (program, words.collect()))
}

/// Whether a word means itself to a shell, and is no option.
pub fn is_plain_word(word: &str) -> bool {
    !word.is_empty()
        && !word.starts_with('-')
        && word.chars().all(|c| c.is_alphanumeric() || "_./@+-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_not_utf8_pass_only_in_a_comment() {
        let parsed = |bytes: &[u8]| parse(&nodectl_model::syntax::text::decode(bytes));
        assert!(parsed(b"# caf\xe9\nweb: run").is_ok());
        for bytes in [&b"# caf\xe9\nweb: run caf\xe9"[..], b"web: run\nw\0:\0 \0x\0"] {
            let error = parsed(bytes).unwrap_err().to_string();
            assert_eq!(error, "Procfile:2: it has bytes that are not UTF-8 text: save the file as UTF-8");
        }
    }

    #[test]
    fn procfile_parser_accepts_common_formatting() {
        let parsed = parse("# app\r\nweb:gunicorn app:app \r\n\r\nSlow_Jobs : a && b").unwrap();
        assert_eq!(format!("{parsed:?}"), r#"{"slow-jobs": "a && b", "web": "gunicorn app:app"}"#);
        assert!(parse("web: a\nnpm start").unwrap_err().to_string().starts_with("Procfile:2: expected NAME"));
    }

    #[test]
    fn a_carriage_return_ends_a_line() {
        let parsed = parse("web: serve\rworker: work\r").unwrap();
        assert_eq!(format!("{parsed:?}"), r#"{"web": "serve", "worker": "work"}"#);
    }

    #[test]
    fn the_first_program_is_named_only_if_the_command_depends_on_it() {
        for (line, expected) in [
            ("cd web && A=b exec gunicorn app 2>&1", Some("gunicorn")),
            ("bundle exec puma -p $PORT", Some("puma")),
            ("bundle install && puma", None),
            ("A='b c d' serve", None),
            ("source env.sh && serve", None),
            ("$SERVER", None),
            ("agent & serve", None),
            ("migrate || true", None),
        ] {
            assert_eq!(first_command(line).map(|(program, _)| program), expected, "{line}");
        }
    }
}
