//! Removes credentials from the text of a bundle. Pure. In doubt, it removes too much.

use regex::Regex;
use serde_json::Value;

/// Shorter values, such as ports and `true`, would match everywhere.
const VALUE_BYTES_MIN: usize = 6;

/// Patterns with their replacements, in order.
const RULES: [(&str, &str); 9] = [
    (r"(?s)-----BEGIN .*?(-----END [A-Z ]*-----|\z)", "[removed]"),
    // The rest of these lines quotes a command or its output.
    (r"(its last lines:|\(command:|exit(?:ed with)? status \d+:).*", "$1 [removed]"),
    // A password may contain any character, and the path of a webhook is its secret.
    (r"://\S*@", "://"),
    (r#"(://[^\s/?#"]*)[/?#][^\s"]+"#, "$1/[removed]"),
    (r"\?[\w.-]+=\S+", "?[removed]"),
    (r"(nodectl1|nodectl-recovery)-[\w.:-]+", "$1-[removed]"),
    (r"(?i)\b(bearer|basic) +[\w+/=.~-]{8,}", "$1 [removed]"),
    (
        r#"(?i)((?:pass(?:word|wd|phrase)?|pwd|secret|token|key|credentials?|authorization|cookie|\[removed\])\\?["']?\s*[=:]\s*|--(?:password|token|secret) +)(?:\\?"[^"]*"|'[^']*'|\S+)"#,
        "${1}[removed]",
    ),
    (r#"\b([A-Z][A-Z0-9_]+=)(?:\\?"[^"]*"|'[^']*'|\S+)"#, "${1}[removed]"),
];

pub(super) struct Redactor {
    /// Longest first, because one may contain another.
    values: Vec<String>,
    rules: Vec<(Regex, &'static str)>,
}

impl Redactor {
    /// Also removes each line of the `values`, wherever it appears.
    pub fn new(values: Vec<String>) -> Self {
        let lines = values.iter().flat_map(|value| value.lines()).map(str::trim);
        let mut values: Vec<String> =
            lines.filter(|line| line.len() >= VALUE_BYTES_MIN).map(str::to_owned).collect();
        values.sort_by(|one, other| (other.len(), other).cmp(&(one.len(), one)));
        values.dedup();

        let rules = RULES.map(|(pattern, new)| (Regex::new(pattern).expect("a valid constant"), new));
        Self { values, rules: rules.into() }
    }

    pub fn text(&self, text: &str) -> String {
        let text = self.values.iter().fold(text.to_owned(), |text, value| text.replace(value, "[removed]"));
        self.rules.iter().fold(text, |text, (rule, new)| rule.replace_all(&text, *new).into_owned())
    }

    /// Keeps only the first line of each string: the others quote the output of an app or a build.
    pub fn json(&self, value: Value) -> Value {
        match value {
            Value::String(text) => self.text(text.lines().next().unwrap_or_default()).into(),
            Value::Array(items) => items.into_iter().map(|item| self.json(item)).collect(),
            Value::Object(fields) => {
                Value::Object(fields.into_iter().map(|(key, item)| (key, self.json(item))).collect())
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_and_the_rest_stays() {
        let redactor = Redactor::new(vec!["open sesame".into(), "true".into()]);
        for (text, expected) in [
            ("node m2 is down ready=true", "node m2 is down ready=true"),
            ("failed (command: db -pabc); retrying", "failed (command: [removed]"),
            ("the check exited with status 1: abc", "the check exited with status 1: [removed]"),
            ("no program open sesame", "no program [removed]"),
            ("postgres://app:p@ss/w@db:5432 refused", "postgres://db:5432 refused"),
            ("POST https://hooks.test/T1/B2/xyz failed", "POST https://hooks.test/[removed] failed"),
            ("GET /health?sig=abc: 500", "GET /health?[removed] 500"),
            ("join with nodectl1-s-ab.cd-ef", "join with nodectl1-[removed]"),
            ("sent Bearer abcdefgh.ijk", "sent Bearer [removed]"),
            (r#"{"api_key": "a b", "n": 1}"#, r#"{"api_key": [removed], "n": 1}"#),
            ("env STRIPE=sk_1 db_password=x y", "env STRIPE=[removed] db_password=[removed] y"),
            ("a\n-----BEGIN KEY-----\nMII\n-----END KEY-----\nb", "a\n[removed]\nb"),
        ] {
            assert_eq!(redactor.text(text), expected);
        }

        let event = serde_json::json!([{ "message": "web.1 exited\nhunter2", "index": 7 }]);
        assert_eq!(redactor.json(event), serde_json::json!([{ "message": "web.1 exited", "index": 7 }]));
    }
}
