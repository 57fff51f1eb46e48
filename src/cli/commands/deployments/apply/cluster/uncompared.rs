//! The settings that a directory cannot describe, so that neither a check nor an export covers them.
//!
//! The tests hold `coverage.toml` to the API: a new write request, or a new field of a compared one, fails them until
//! it is listed there.

pub const LEFT_OUT: [&str; 6] = [
    "previews, maintenance mode, blocked clients, and the state of stopped apps",
    "images, and the data of volumes and databases",
    "nodes, container subnets, rebalancing and encryption keys",
    "users, tokens, sign-in, self-service, git connections, registries, stacks and catalogues",
    "certificates, DNS, floating addresses, network rules, priorities and approvals of dependencies",
    "log retention, log sinks, alert destinations, silences and database users",
];

#[cfg(test)]
mod tests {
    use super::*;
    use regex::Regex;
    use serde::Deserialize;
    use std::collections::{BTreeMap, BTreeSet};

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Coverage {
        compared: Vec<String>,
        no_setting: Vec<String>,
        left_out: BTreeMap<String, Vec<String>>,
        fields: BTreeMap<String, Fields>,
    }

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Fields {
        compared: Vec<String>,
        #[serde(default)]
        other: Vec<String>,
    }

    fn coverage() -> Coverage {
        toml::from_str(include_str!("coverage.toml")).unwrap()
    }

    /// The bodies of the API's services or messages, by name.
    fn definitions(keyword: &str) -> BTreeMap<String, String> {
        let pattern = Regex::new(&format!(r"(?ms)^{keyword} (\w+) \{{(\}}|.*?^\}})")).unwrap();
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/nodectl/v1");
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(directory).unwrap() {
            let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
            found.extend(pattern.captures_iter(&text).map(|it| (it[1].to_owned(), it[2].to_owned())));
        }
        found
    }

    fn assert_listed(subject: &str, existing: &BTreeSet<String>, listed: &BTreeSet<String>) {
        let new = existing - listed;
        let gone = listed - existing;
        assert!(
            new.is_empty() && gone.is_empty(),
            "{subject}: add {new:?} to coverage.toml, as its comments describe, and remove {gone:?}"
        );
    }

    #[test]
    fn every_write_request_is_compared_or_left_out() {
        let mut existing = BTreeSet::new();
        for (service, body) in definitions("service") {
            let writes = body.split("\n  rpc ").skip(1).filter(|method| method.contains("(write_role)"));
            existing.extend(writes.map(|method| format!("{service}.{}", method.split('(').next().unwrap())));
        }

        let Coverage { compared, no_setting, left_out, .. } = coverage();
        let listed = compared.into_iter().chain(no_setting).chain(left_out.into_values().flatten());
        assert_listed("requests", &existing, &listed.collect());
    }

    #[test]
    fn every_field_of_a_compared_setting_is_listed() {
        let messages = definitions("message");
        let field = Regex::new(r"(?m)^ +[^/\n]*?(\w+) = \d").unwrap();
        for (name, Fields { compared, other }) in coverage().fields {
            let existing = field.captures_iter(&messages[&name]).map(|it| it[1].to_owned()).collect();
            assert_listed(&name, &existing, &compared.into_iter().chain(other).collect());
        }
    }

    #[test]
    fn export_and_manual_name_what_is_left_out() {
        let manual = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/apply.md"));
        for line in LEFT_OUT {
            assert!(manual.contains(line), "docs/apply.md lacks {line:?}");
        }
        for subject in coverage().left_out.keys() {
            assert!(
                LEFT_OUT.iter().any(|line| line.contains(subject.as_str())),
                "LEFT_OUT lacks {subject:?}"
            );
        }
    }
}
