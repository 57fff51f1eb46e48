//! Finds network managers that would configure the node's bridge and veths, and thereby remove the bridge's
//! address or take the veths out of it. Reads their configuration, so it works before the links exist.

use super::doctor::{Check, read};
use super::neighbours::config_files;
use std::path::Path;

/// A link as network managers match it.
struct Link {
    name: &'static str,
    link_type: &'static str,
    /// Also its driver.
    kind: &'static str,
}

const BRIDGE: Link = Link { name: "ndctl-0a1b2c", link_type: "bridge", kind: "bridge" };
const VETH: Link = Link { name: "nv0a1b2c-2", link_type: "ether", kind: "veth" };

pub(super) fn check(root: &Path) -> Check {
    let claim = networkd(root).or_else(|| network_manager(root)).or_else(|| dhcpcd(root));
    match claim {
        Some((detail, fix)) => Check::new("links", detail).warn_if(true, fix),
        None => Check::new("links", "no network manager claims the containers' links"),
    }
}

/// The problem and its fix.
type Claim = Option<(String, &'static str)>;

/// The first file that matches a link applies to it (systemd.network(5)).
fn networkd(root: &Path) -> Claim {
    if !root.join("run/systemd/netif/state").exists() {
        return None;
    }

    let files = config_files(root, "systemd/network", "network");
    let file = [BRIDGE, VETH].iter().find_map(|link| {
        let (path, text) =
            files.iter().map(|path| (path, read(path))).find(|(_, text)| is_match(text, link))?;
        let is_unmanaged = settings(&text, "Link")
            .any(|(key, value)| key == "Unmanaged" && matches!(value, "yes" | "true" | "on" | "1"));
        (!is_unmanaged).then_some(path)
    })?;

    Some((
        format!("systemd-networkd applies {} to the containers' links", file.display()),
        "add `Name=!ndctl-* nv??????-*` to its [Match] section, then run `networkctl reload`",
    ))
}

/// Whether every condition holds. Those on hardware or on the host are assumed not to.
fn is_match(text: &str, link: &Link) -> bool {
    let mut conditions = std::collections::BTreeMap::<&str, Vec<&str>>::new();
    settings(text, "Match").for_each(|(key, value)| conditions.entry(key).or_default().push(value));

    let holds = |(key, lists): (&&str, &Vec<&str>)| {
        let actual = match *key {
            "Name" => link.name,
            "Type" => link.link_type,
            "Kind" | "Driver" => link.kind,
            _ => return false,
        };
        let (excluded, included): (Vec<&str>, Vec<&str>) =
            lists.iter().partition(|list| list.starts_with('!'));
        let is_listed = |list: &&str| matches_any(list.trim_start_matches('!').split_whitespace(), actual);
        !excluded.iter().any(is_listed) && (included.is_empty() || included.iter().any(is_listed))
    };
    !conditions.is_empty() && conditions.iter().all(holds)
}

/// NetworkManager ignores veths by default, but takes over a bridge that it is not told to leave alone.
fn network_manager(root: &Path) -> Claim {
    if !root.join("run/NetworkManager/devices").is_dir() {
        return None;
    }

    let mut files = config_files(root, "NetworkManager/conf.d", "conf");
    files.push(root.join("etc/NetworkManager/NetworkManager.conf"));
    let is_excluded = files.iter().map(read).any(|text| {
        let lists = settings(&text, "keyfile").filter(|(key, _)| key.starts_with("unmanaged-devices"));
        let devices = lists.flat_map(|(_, list)| list.split([';', ',']));
        let names =
            devices.map(|device| device.trim().trim_start_matches("interface-name:").trim_start_matches('~'));
        matches_any(names, BRIDGE.name)
    });

    (!is_excluded).then(|| {
        (
            "NetworkManager may take over the containers' bridge".to_owned(),
            "put `unmanaged-devices+=interface-name:ndctl-*;interface-name:nv??????-*` under [keyfile] in \
             /etc/NetworkManager/conf.d/nodectl.conf, then run `systemctl reload NetworkManager`",
        )
    })
}

/// Only a dhcpcd that manages all interfaces writes a pid file without an interface's name.
fn dhcpcd(root: &Path) -> Claim {
    if !["run/dhcpcd/pid", "run/dhcpcd.pid"].iter().any(|file| root.join(file).exists()) {
        return None;
    }

    let text = read(root.join("etc/dhcpcd.conf"));
    let patterns = |option: &str| -> Vec<&str> {
        let lists = text.lines().filter_map(|line| line.trim().strip_prefix(option));
        lists.flat_map(|list| list.split([' ', '\t', ','])).filter(|word| !word.is_empty()).collect()
    };
    let (allowed, denied) = (patterns("allowinterfaces"), patterns("denyinterfaces"));
    let is_claimed =
        !matches_any(denied, VETH.name) && (allowed.is_empty() || matches_any(allowed, VETH.name));

    is_claimed.then(|| {
        (
            "dhcpcd configures the containers' links".to_owned(),
            "add `denyinterfaces ndctl-* nv??????-*` to /etc/dhcpcd.conf, then restart dhcpcd",
        )
    })
}

/// The keys and values of one section of an INI file.
fn settings<'a>(text: &'a str, section: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let mut current = "";
    text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])).filter_map(move |line| {
        if let Some(name) = line.strip_prefix('[') {
            current = name.trim_end_matches(']');
        }
        let (key, value) = line.split_once('=').filter(|_| current == section)?;
        Some((key.trim(), value.trim()))
    })
}

fn matches_any<'a>(patterns: impl IntoIterator<Item = &'a str>, name: &str) -> bool {
    let mut globs = patterns.into_iter().filter_map(|pattern| globset::Glob::new(pattern).ok());
    globs.any(|glob| glob.compile_matcher().is_match(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_claimed(files: &[(&str, &str)]) -> bool {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        check(root.path()).fix.is_some()
    }

    #[test]
    fn networkd_claims_the_links_that_a_file_matches() {
        let running = ("run/systemd/netif/state", "");
        for (conditions, expected) in [
            ("Name=e*", false),
            ("Name=en* *", true),
            ("Type=ether", true),
            ("Type=ether\nKind=!*", false),
            ("Name=*\nName=!ndctl-* nv??????-*", false),
            ("Name=*\nMACAddress=02:00:00:00:00:01", false),
            ("#Name=*", false),
        ] {
            let text = format!("[Match]\n{conditions}\n[Network]\nDHCP=yes");
            assert_eq!(
                is_claimed(&[running, ("etc/systemd/network/50.network", &text)]),
                expected,
                "{conditions}"
            );
        }

        let all = ("usr/lib/systemd/network/99.network", "[Match]\nName=*");
        let exempt = ("etc/systemd/network/10.network", "[Match]\nKind=veth bridge\n[Link]\nUnmanaged=yes");
        assert!(is_claimed(&[running, all]) && !is_claimed(&[running, all, exempt]) && !is_claimed(&[all]));
    }

    #[test]
    fn network_manager_and_dhcpcd_claim_links_until_they_are_excluded() {
        let running = ("run/NetworkManager/devices/2", "");
        let exempt =
            ("etc/NetworkManager/conf.d/a.conf", "[keyfile]\nunmanaged-devices+=interface-name:ndctl-*");
        assert!(is_claimed(&[running]) && !is_claimed(&[running, exempt]));

        for (text, expected) in
            [("", true), ("denyinterfaces ndctl-* nv??????-*", false), ("allowinterfaces eth0", false)]
        {
            assert_eq!(is_claimed(&[("run/dhcpcd/pid", "1"), ("etc/dhcpcd.conf", text)]), expected, "{text}");
        }
    }
}
