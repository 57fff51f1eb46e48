//! Parses `[project]`, and the keys that hold host names.

use super::reader::{Field, Keys, Section};
use crate::app::membership::Membership;
use crate::ids::{AppName, NameError};
use std::net::IpAddr;

const PROJECT_KEYS: Keys = Keys { known: &["name", "names"], later: &[], elsewhere: &[] };
const NAMES_MAX: usize = 32;
const EXTRA_HOSTS_MAX: usize = 100;
/// `HOST_NAME_MAX` of Linux.
const HOSTNAME_BYTES_MAX: usize = 64;

pub(super) fn read(top: &Section<'_>, app: Option<&AppName>) -> Option<Membership> {
    let section = top.get("project")?.section("in [project]".into(), "[project]\nname = \"shop\"")?;
    section.check_keys(&PROJECT_KEYS);

    let mut names = section.get("names").map(|field| read_names(&field)).unwrap_or_default();
    if names.is_empty() {
        names.extend(app.map(ToString::to_string));
    }

    let Some(field) = section.get("name") else {
        section.fail("[project] needs a name, such as \"shop\"".into());
        return None;
    };
    match AppName::new(field.string("a name", "\"shop\"")?) {
        Ok(name) => Some(Membership { name, names }),
        Err(NameError { name, problem, .. }) => {
            field.fail(format_args!("is invalid: {name:?} {problem}"));
            None
        }
    }
}

fn read_names(field: &Field<'_>) -> Vec<String> {
    let written = field.strings("host names", "[\"db\"]").unwrap_or_default();
    if written.len() > NAMES_MAX {
        field.fail(format_args!("has {} names; the limit is {NAMES_MAX}", written.len()));
        return Vec::new();
    }

    let mut names = Vec::new();
    for name in written.iter().map(|name| name.to_ascii_lowercase()) {
        if !is_host_name(&name) || name == "localhost" {
            field.fail(format_args!(
                "must list host names other than localhost, such as \"db\"; one is {name:?}"
            ));
        } else if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

pub(super) fn hostname(field: &Field<'_>) -> Option<String> {
    let name = field.string("a host name", "\"db\"")?;
    if !is_host_name(name) || name.len() > HOSTNAME_BYTES_MAX {
        field.fail(format_args!(
            "must be a host name of at most {HOSTNAME_BYTES_MAX} characters; it is {name:?}"
        ));
        return None;
    }
    Some(name.to_owned())
}

/// Docker's `NAME=ADDRESS` or `NAME:ADDRESS`; an IPv6 address may be in brackets.
pub(super) fn extra_hosts(field: &Field<'_>) -> Option<Vec<(String, IpAddr)>> {
    let entries = field.strings("host names with their addresses", "[\"db.example.com=10.0.0.5\"]")?;
    if entries.len() > EXTRA_HOSTS_MAX {
        field.fail(format_args!("has {} entries; the limit is {EXTRA_HOSTS_MAX}", entries.len()));
        return None;
    }

    let parse = |entry: &str| {
        let (name, address) = entry.split_once(['=', ':']).filter(|(name, _)| is_host_name(name))?;
        Some((name.to_owned(), address.trim_matches(['[', ']']).parse::<IpAddr>().ok()?))
    };
    let read = |entry: &String| {
        let host = parse(entry);
        if host.is_none() {
            field.fail(format_args!(
                "must list NAME=ADDRESS, such as \"db.example.com=10.0.0.5\"; one is {entry:?}"
            ));
        }
        host
    };
    entries.iter().map(read).collect()
}

/// The entries as a manifest has them.
pub(crate) fn host_entries(hosts: &[(String, IpAddr)]) -> Vec<String> {
    hosts.iter().map(|(name, address)| format!("{name}={address}")).collect()
}

/// Underscores are not valid in host names, but Compose allows them and resolvers accept them.
fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}
