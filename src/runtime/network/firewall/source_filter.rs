//! Finds out whether the kernel can check the source addresses of containers' frames.
//!
//! That takes the bridge family of nftables (`CONFIG_NF_TABLES_BRIDGE`), which WSL2's kernel lacks.

use crate::network::netlink::Socket;
use crate::network::nft::{self, Base, Chain, Family, Hook, Table};
use std::io;

/// Whether the bridge drops frames whose source address is not their container's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceFilter {
    On,
    /// Only for development, since the network policy identifies a container by its address.
    Off,
}

impl SourceFilter {
    /// `Off` only if the kernel is known to lack the feature. Tries it in a temporary network namespace.
    pub fn probe() -> Self {
        let attempt = std::thread::spawn(|| -> io::Result<()> {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
            let base = Base { kind: "filter", hook: Hook::Prerouting, priority: 0 };
            let chain = Chain { name: "probe", base: Some(base), rules: Vec::new() };
            let table =
                Table { family: Family::Bridge, name: "probe".into(), sets: Vec::new(), chains: vec![chain] };
            nft::put(&mut Socket::netfilter()?, &[table])
        });

        match attempt.join() {
            Ok(Err(error)) if is_unsupported(&error) => Self::Off,
            _ => Self::On,
        }
    }
}

/// Newer kernels refuse the table. Older ones accept it, and then find no type for its chain.
pub(in crate::network) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::ENOENT))
}
