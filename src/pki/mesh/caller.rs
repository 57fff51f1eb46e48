//! The identity of an API caller.

use crate::{Identity, Peer};
use std::fmt;

/// The peer of a connection, attached to each of its requests as an extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Through the Unix socket, which only root can open.
    Local,
    /// Over TLS, with a certificate of the cluster's authority.
    Member(Peer),
    /// Over TLS, without a certificate: may present a token and nothing else.
    Stranger,
}

impl Caller {
    pub fn identity(&self) -> Option<Identity> {
        match self {
            Caller::Member(peer) if !peer.expired => Some(peer.identity),
            _ => None,
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caller::Local => f.write_str("the local operator"),
            Caller::Member(peer) if peer.expired => {
                write!(f, "a {} whose certificate has expired or is not yet valid", peer.identity.role)
            }
            Caller::Member(peer) => write!(f, "a {}", peer.identity.role),
            Caller::Stranger => f.write_str("a caller without a certificate"),
        }
    }
}
