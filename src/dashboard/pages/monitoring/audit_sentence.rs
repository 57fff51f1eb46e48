//! Words an audit entry as a sentence, from the table in `audit_sentences.txt`.

use crate::widgets::Bytes;
use nodectl_proto::v1::{self, AuditOutcome};
use std::collections::BTreeMap;
use std::sync::LazyLock;

static TEMPLATES: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("audit_sentences.txt").lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(' ')).map(|(method, text)| (method, text.trim())).collect()
});

pub(super) struct Sentence {
    /// Such as `Drained node m3`.
    pub text: String,
    /// The entry's detail, unless `text` has it.
    pub detail: String,
}

impl Sentence {
    pub fn of(entry: &v1::AuditEntry) -> Self {
        let (template, detail) = match (entry.method.as_str(), entry.detail.as_str()) {
            ("Nodes/SetMode", "cordoned=false draining=false") => {
                ("allow new instances on node {target}", "")
            }
            ("Nodes/SetMode", "cordoned=true draining=false") => ("stop new instances on node {target}", ""),
            ("Nodes/SetMode", detail) if detail.ends_with("draining=true") => ("drain node {target}", ""),
            // A refused read, or a method of a newer server.
            (method, detail) => (TEMPLATES.get(method).copied().unwrap_or("call {method} {target}"), detail),
        };
        let detail = detail.split(' ').map(readable_word).collect::<Vec<_>>().join(" ");

        let (verb, rest) = template.split_once(' ').unwrap_or((template, ""));
        let mut words = vec![match entry.outcome() {
            AuditOutcome::Ok => past_tense(verb),
            AuditOutcome::Failed | AuditOutcome::Refused | AuditOutcome::Unknown => {
                format!("tried to {verb}")
            }
        }];
        // One replacement for each word, because a user may have put braces into a target.
        words.extend(rest.split(' ').map(|word| match word {
            "{detail}" => detail.clone(),
            "{method}" => entry.method.clone(),
            word => word.replace("{target}", &entry.target),
        }));
        words.retain(|word| !word.is_empty());

        let mut text = words.join(" ");
        text[..1].make_ascii_uppercase();
        Self { text, detail: if template.contains("{detail}") { String::new() } else { detail } }
    }
}

fn past_tense(verb: &str) -> String {
    match verb {
        "read" | "reset" | "set" | "split" => verb.to_owned(),
        "build" | "rebuild" => verb.replace("build", "built"),
        "give" => "gave".to_owned(),
        "run" => "ran".to_owned(),
        "withdraw" => "withdrew".to_owned(),
        "cancel" | "log" | "plan" | "skip" | "stop" | "tag" => format!("{verb}{}ed", &verb[verb.len() - 1..]),
        "copy" | "retry" | "verify" => format!("{}ied", verb.trim_end_matches('y')),
        _ => format!("{}ed", verb.trim_end_matches('e')),
    }
}

/// Gives the raw numbers of a quota their units.
fn readable_word(word: &str) -> String {
    let number = word.split_once('=').and_then(|(name, value)| Some((name, value.parse::<u64>().ok()?)));
    match number {
        Some(("cpu_milli", milli)) => format!("cpu={}", milli as f64 / 1000.0),
        Some((name, bytes)) if name.ends_with("_bytes") => {
            format!("{}={}", name.trim_end_matches("_bytes"), Bytes(bytes))
        }
        _ => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_proto::policy;

    #[test]
    fn every_audited_method_has_a_sentence() {
        let mut missing = Vec::new();
        for service in policy::PUBLIC_SERVICES.iter().filter_map(|name| name.strip_prefix("nodectl.v1.")) {
            let audited = policy::methods(service).iter().filter(|method| method.audit.is_some());
            let names = audited.map(|method| format!("{service}/{}", method.name));
            missing.extend(names.filter(|name| !TEMPLATES.contains_key(name.as_str())));
        }
        assert!(missing.is_empty(), "add these to audit_sentences.txt: {missing:?}");
    }

    #[test]
    fn an_entry_reads_as_what_happened() {
        use AuditOutcome::{Ok, Refused};
        for (method, target, detail, outcome, expected) in [
            (
                "Nodes/SetMode",
                "m3",
                "cordoned=false draining=false",
                Ok,
                ["Allowed new instances on node m3", ""],
            ),
            ("Nodes/SetMode", "m3", "cordoned=true draining=true", Ok, ["Drained node m3", ""]),
            ("Apps/Deploy", "shop", "shop:2 set MODE", Ok, ["Deployed shop", "shop:2 set MODE"]),
            ("Apps/Stop", "shop", "", Ok, ["Stopped shop", ""]),
            ("Apps/Stop", "{detail}", "x", Refused, ["Tried to stop {detail}", "x"]),
            ("Jobs/Run", "shop", "mail", Ok, ["Ran the job mail of shop", ""]),
            ("Tenants/SetQuota", "hr", "cpu_milli=1500", Ok, ["Changed the quota of tenant hr", "cpu=1.5"]),
            ("Apps/Status", "shop", "", Refused, ["Tried to call Apps/Status shop", ""]),
        ] {
            let entry = v1::AuditEntry {
                method: method.into(),
                target: target.into(),
                detail: detail.into(),
                outcome: outcome.into(),
                ..Default::default()
            };
            let Sentence { text, detail } = Sentence::of(&entry);
            assert_eq!([text, detail], expected);
        }
    }
}
