//! A second firewall table that keeps containers isolated after `nft flush ruleset`, also while no node
//! process runs to restore the main tables.
//!
//! A flush skips a table that a netlink socket owns, and the kernel deletes the table when that socket closes.
//! Every shim holds the socket, so the table lasts as long as the node or any of its containers, and the next
//! node process takes the socket back from a shim.
//!
//! The main tables cannot be owned: they would vanish with their last holder, and an older version could not
//! write them after a rollback. For the same rollback, this table blocks only traffic that any version blocks.

use crate::host::sys;
use crate::network::netlink::Socket;
use crate::network::nft::{self, Set, Table};
use crate::network::records::Records;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::{fs, io};

/// Shims hold the socket as their standard output, which they do not use.
const DESCRIPTOR_IN_SHIM: RawFd = libc::STDOUT_FILENO;

/// The socket that owns the table.
#[derive(Debug)]
pub struct Isolation {
    socket: Socket,
    is_owner: bool,
    written: Option<Table>,
}

impl Isolation {
    /// Takes over the socket of the previous node process, or opens a new one if no shim holds it.
    pub fn open(records: &Records) -> io::Result<Isolation> {
        let held = records.isolation_socket().and_then(take_from_shim).map(Socket::adopt);
        let is_owner = held.is_some();
        let socket = held.map_or_else(Socket::netfilter, Ok)?;

        let inode = rustix::fs::fstat(&socket)?.st_ino;
        records.put_isolation_socket(inode).map_err(io::Error::other)?;

        Ok(Isolation { socket, is_owner, written: None })
    }

    /// Replaces the table, or only the elements that differ. Each node that joins the cluster changes some, and
    /// rewritten rules would make this node check its whole firewall.
    pub fn write(&mut self, table: Table) -> io::Result<()> {
        let changed = self.written.as_ref().and_then(|written| changed_sets(written, &table));
        let is_updated = changed.is_some_and(|sets| sets.is_empty() || self.refill(&table, &sets).is_ok());
        if !is_updated {
            nft::put_owned(&mut self.socket, &table, self.is_owner)?;
        }

        self.is_owner = true;
        self.written = Some(table);
        Ok(())
    }

    fn refill(&mut self, table: &Table, sets: &[Set]) -> io::Result<()> {
        self.socket.discard_pending();
        nft::refill_sets(&mut self.socket, table.family, &table.name, sets)
    }

    /// Deletes the table, although shims may still hold the socket.
    pub fn remove(mut self) -> io::Result<()> {
        self.socket.discard_pending();
        self.written.map_or(Ok(()), |table| nft::delete(&mut self.socket, table.family, &table.name))
    }

    /// A copy of the socket, for a shim.
    pub fn share(&self) -> io::Result<OwnedFd> {
        self.socket.as_fd().try_clone_to_owned()
    }
}

/// The sets of `new` that have other elements; `None` if the tables differ in more than that.
fn changed_sets(old: &Table, new: &Table) -> Option<Vec<Set>> {
    let has_same_sets = old.sets.iter().map(|set| set.name).eq(new.sets.iter().map(|set| set.name));
    let changed = new.sets.iter().filter(|set| !old.sets.contains(set) && set.elements.is_some());
    (has_same_sets && old.chains == new.chains).then(|| changed.cloned().collect())
}

fn take_from_shim(inode: u64) -> Option<OwnedFd> {
    let name = format!("socket:[{inode}]");
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let link = fs::read_link(format!("/proc/{pid}/fd/{DESCRIPTOR_IN_SHIM}")).ok()?;
        if link.as_os_str() != name.as_str() {
            return None;
        }

        // Checked again, because the pid may have been reused in between.
        let socket = sys::take_descriptor(&sys::pidfd_open(pid).ok()?, DESCRIPTOR_IN_SHIM).ok()?;
        (rustix::fs::fstat(&socket).ok()?.st_ino == inode).then_some(socket)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::nft::{Chain, Family};

    #[test]
    fn rules_are_rewritten_only_if_more_than_elements_differ() {
        let set = |name, key| Set { name, key_types: &[], key_len: 1, elements: Some(vec![vec![key]]) };
        let table = |sets| Table { family: Family::Inet, name: "test".into(), sets, chains: Vec::new() };
        let old = table(vec![set("members", 1), set("served", 1)]);
        let joined = table(vec![set("members", 2), set("served", 1)]);
        let chains = vec![Chain { name: "input", base: None, rules: Vec::new() }];

        assert_eq!(changed_sets(&old, &old), Some(vec![]));
        assert_eq!(changed_sets(&old, &joined), Some(vec![set("members", 2)]));
        assert_eq!(changed_sets(&old, &table(vec![set("members", 1)])), None);
        assert_eq!(changed_sets(&old, &Table { chains, ..joined }), None);
    }
}
