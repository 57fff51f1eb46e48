//! Inspects the host's other firewalls, and lets containers through them.

pub(super) mod datagrams;
pub(super) mod firewalld;
pub(super) mod foreign;
pub(super) mod inbound;
pub(super) mod inspect;
pub(super) mod ruleset;
pub(super) mod saved;
pub(super) mod vpn;
