//! Process types, from a Procfile and from the output of a buildpack's `bin/release`.

use crate::executor::{Failure, Result, fail};
use nodectl_model::ids::ProcessName;
use std::collections::BTreeMap;
use yaml_rust2::scanner::{Scanner, TokenType};

/// The YAML parser is recursive, so the number of tokens has to bound its stack.
const YAML_TOKENS_MAX: usize = 1000;

/// Parses `name: command` lines. Names are converted to DNS labels.
pub(super) fn parse(text: &str) -> Result<BTreeMap<String, String>> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut processes = BTreeMap::new();
    for (line, number) in text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') || line == "---" {
            continue;
        }
        let Some((name, command)) = line.split_once(':').filter(|(_, command)| !command.is_empty()) else {
            fail!("Procfile:{number}: expected NAME: COMMAND, such as `web: npm start`");
        };
        let name = process_name(name);
        ProcessName::new(&name).map_err(|error| Failure::of(&error).at(format!("Procfile:{number}")))?;
        processes.insert(name, command.trim().to_owned());
    }

    Ok(processes)
}

pub(super) fn process_name(process_type: &str) -> String {
    process_type.trim().to_lowercase().replace('_', "-")
}

/// Returns the default `web` process. Other defaults, such as `console`, are not meant to keep running.
pub(super) fn defaults(yaml: &str) -> Result<BTreeMap<String, String>> {
    let mut tokens = Scanner::new(yaml.chars()).enumerate();
    if tokens.any(|(index, token)| index == YAML_TOKENS_MAX || matches!(token.1, TokenType::Alias(_))) {
        fail!("the output of bin/release has YAML aliases or more than {YAML_TOKENS_MAX} tokens");
    }
    let documents = yaml_rust2::YamlLoader::load_from_str(yaml)
        .map_err(|error| Failure::of(&error).at("bin/release printed invalid YAML"))?;
    let web = documents.first().and_then(|document| document["default_process_types"]["web"].as_str());
    Ok(web.map(|command| ("web".to_owned(), command.to_owned())).into_iter().collect())
}

/// Procfile commands are shell text, in which `$PORT` and `&&` work.
pub(super) fn command(line: &str) -> Vec<String> {
    vec!["bash".into(), "-c".into(), line.into()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn procfile_parser_accepts_common_formatting() {
        let parsed = parse("\u{feff}# app\r\nweb:gunicorn app:app \r\n\r\nSlow_Jobs : a && b").unwrap();
        assert_eq!(format!("{parsed:?}"), r#"{"slow-jobs": "a && b", "web": "gunicorn app:app"}"#);
        assert!(parse("web: a\nnpm start").unwrap_err().0.starts_with("Procfile:2: expected NAME"));
    }

    #[test]
    fn a_carriage_return_ends_a_line() {
        let parsed = parse("web: serve\rworker: work\r").unwrap();
        assert_eq!(format!("{parsed:?}"), r#"{"web": "serve", "worker": "work"}"#);
    }

    #[test]
    fn only_the_default_web_process_is_used() {
        let parsed = defaults("---\ndefault_process_types:\n  console: irb\n  web: npm start\n").unwrap();
        assert_eq!(format!("{parsed:?}"), r#"{"web": "npm start"}"#);
        assert!(defaults("").unwrap().is_empty() && defaults("--- {}").unwrap().is_empty());
        assert!(defaults("a: &a [1]\nb: [*a, *a]").is_err());
    }
}
