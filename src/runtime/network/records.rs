//! Persists network state across crashes in small, atomically replaced files.
//!
//! In `run_dir` (a tmpfs, lost on reboot like the links): `attachments/KEY` with the slot, `egress` with the limits,
//! `isolation` with the inode of that table's socket, and `ip_forward` if this node enabled forwarding.
//! In `state_dir`, so that addresses keep their meaning across reboots: `subnet`, and the three files below.

use super::egress::EgressLimits;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::Error;
use super::forwarding::Interface;
use super::layout::Added;
use super::reservations::Reservations;
use super::subnet::Subnet;
use nodectl_base::durable;
use serde::de::DeserializeOwned;

const ADDED_SUBNETS: &str = "added-subnets.json";
const RESERVATIONS: &str = "reserved-addresses.json";
/// The host part to try next.
const NEXT: &str = "next-address";

#[derive(Debug, Clone)]
pub struct Records {
    run_dir: PathBuf,
    state_dir: PathBuf,
}

impl Records {
    pub fn open(run_dir: &Path, state_dir: &Path) -> Result<Records, Error> {
        for dir in [run_dir, &run_dir.join("attachments"), state_dir] {
            fs::create_dir_all(dir).map_err(|source| error(dir, source))?;
        }
        Ok(Records { run_dir: run_dir.to_owned(), state_dir: state_dir.to_owned() })
    }

    /// The records in `run_dir`, for reading. The directory need not exist.
    pub fn existing(run_dir: &Path) -> Records {
        Records { run_dir: run_dir.to_owned(), state_dir: run_dir.to_owned() }
    }

    /// All attachments as key → slot. An unparsable file is removed; its veth, if any, is swept as unknown.
    pub fn attachments(&self) -> Result<BTreeMap<String, u32>, Error> {
        let dir = self.run_dir.join("attachments");
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&dir).map_err(|source| error(&dir, source))? {
            let path = entry.map_err(|source| error(&dir, source))?.path();
            let key = path.file_name().and_then(|name| name.to_str()).filter(|key| is_key(key));
            let slot = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
            match (key, slot) {
                (Some(key), Some(slot)) => {
                    found.insert(key.to_owned(), slot);
                }
                _ => remove(&path)?,
            }
        }

        Ok(found)
    }

    pub fn put_attachment(&self, key: &str, slot: u32) -> Result<(), Error> {
        write(&self.attachment_path(key), &slot.to_string())
    }

    pub fn remove_attachment(&self, key: &str) -> Result<(), Error> {
        remove(&self.attachment_path(key))
    }

    pub fn next_slot(&self) -> u32 {
        // Version 0.5 kept it in `run_dir`.
        let of_0_5 = |_| fs::read_to_string(self.run_dir.join("next"));
        let text = fs::read_to_string(self.state_dir.join(NEXT)).or_else(of_0_5).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    pub fn put_next_slot(&self, next: u32) -> Result<(), Error> {
        write(&self.state_dir.join(NEXT), &next.to_string())
    }

    pub fn added_subnets(&self) -> Result<Added, Error> {
        read_json(&self.state_dir.join(ADDED_SUBNETS))
    }

    pub fn put_added_subnets(&self, added: &Added) -> Result<(), Error> {
        write_json(&self.state_dir.join(ADDED_SUBNETS), &serde_json::json!(added))
    }

    pub fn reservations(&self) -> Result<Reservations, Error> {
        read_json(&self.state_dir.join(RESERVATIONS))
    }

    pub fn put_reservations(&self, reservations: &Reservations) -> Result<(), Error> {
        write_json(&self.state_dir.join(RESERVATIONS), &serde_json::json!(reservations))
    }

    pub fn subnet(&self) -> Option<Subnet> {
        fs::read_to_string(self.state_dir.join("subnet")).ok()?.parse().ok()
    }

    pub fn put_subnet(&self, subnet: Subnet) -> Result<(), Error> {
        write(&self.state_dir.join("subnet"), &subnet.to_string())
    }

    /// Each line has a container's address and its networks.
    pub fn egress(&self) -> EgressLimits {
        let text = fs::read_to_string(self.run_dir.join("egress")).unwrap_or_default();
        let limits = text.lines().filter_map(|line| {
            let mut words = line.split(' ');
            Some((words.next()?.parse().ok()?, words.filter_map(|word| word.parse().ok()).collect()))
        });
        limits.collect()
    }

    pub fn put_egress(&self, limits: &EgressLimits) -> Result<(), Error> {
        let lines = limits.iter().map(|(address, networks)| {
            networks.iter().fold(address.to_string(), |line, network| format!("{line} {network}"))
        });
        write(&self.run_dir.join("egress"), &lines.collect::<Vec<_>>().join("\n"))
    }

    pub fn isolation_socket(&self) -> Option<u64> {
        fs::read_to_string(self.run_dir.join("isolation")).ok()?.parse().ok()
    }

    pub fn put_isolation_socket(&self, inode: u64) -> Result<(), Error> {
        write(&self.run_dir.join("isolation"), &inode.to_string())
    }

    pub fn has_switched_forwarding_on(&self) -> bool {
        self.run_dir.join("ip_forward").exists()
    }

    /// The host's interfaces at the time this node enabled forwarding.
    pub fn host_interfaces(&self) -> Option<Vec<Interface>> {
        serde_json::from_slice(&fs::read(self.run_dir.join("ip_forward")).ok()?).ok()
    }

    pub fn put_switched_forwarding_on(&self, interfaces: &[Interface]) -> Result<(), Error> {
        write(&self.run_dir.join("ip_forward"), &serde_json::json!(interfaces).to_string())
    }

    /// The host's interfaces at the time this node enabled IPv6 forwarding, if it did.
    pub fn ipv6_interfaces(&self) -> Option<Vec<Interface>> {
        serde_json::from_slice(&fs::read(self.run_dir.join("ipv6_forward")).ok()?).ok()
    }

    pub fn put_ipv6_interfaces(&self, interfaces: &[Interface]) -> Result<(), Error> {
        write(&self.run_dir.join("ipv6_forward"), &serde_json::json!(interfaces).to_string())
    }

    /// Removes the records in `run_dir`; called on close.
    pub fn clear(&self) -> Result<(), Error> {
        for name in ["next", "egress", "isolation", "ip_forward", "ipv6_forward"] {
            remove(&self.run_dir.join(name))?;
        }
        for key in self.attachments()?.into_keys() {
            self.remove_attachment(&key)?;
        }
        Ok(())
    }

    fn attachment_path(&self, key: &str) -> PathBuf {
        self.run_dir.join("attachments").join(key)
    }
}

/// Whether `key` is a valid file name that is neither hidden nor temporary.
pub fn is_key(key: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    (1..=128).contains(&key.len()) && !key.starts_with('.') && key.bytes().all(plain)
}

/// Leaves an unchanged file alone, so that a node can start on a full disk.
fn write(path: &Path, text: &str) -> Result<(), Error> {
    if has_content(path, text) {
        return Ok(());
    }

    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let temporary = path.with_file_name(format!(".{name}"));
    fs::write(&temporary, text)
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(|source| error(path, source))
}

/// A missing file has the default value.
fn read_json<T: DeserializeOwned + Default>(path: &Path) -> Result<T, Error> {
    match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|source| error(path, source.into())),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(source) => Err(error(path, source)),
    }
}

/// Unlike `write`, this survives a power cut.
fn write_json(path: &Path, value: &serde_json::Value) -> Result<(), Error> {
    let text = value.to_string();
    if has_content(path, &text) {
        return Ok(());
    }
    durable::replace(path, &path.with_extension("new"), 0o600, text.as_bytes())
        .map_err(|source| error(path, source))
}

fn has_content(path: &Path, text: &str) -> bool {
    fs::read(path).is_ok_and(|content| content == text.as_bytes())
}

fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(error(path, source)),
        _ => Ok(()),
    }
}

fn error(path: &Path, source: io::Error) -> Error {
    Error::Record { path: path.to_owned(), source }
}
