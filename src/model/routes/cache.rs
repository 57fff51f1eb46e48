//! The facts from which a proxy decides what it may cache: the release that the cluster vouches for, and the mark with
//! which a static site's server identifies its files.

use crate::ids::ReleaseNumber;
use serde::{Deserialize, Serialize};

/// Every response of a static site's server has this header, which the proxy removes. On a file of the site's release,
/// its value is the [`site_mark`].
pub const SITE_HEADER: &str = "nodectl-site";

/// The only release that serves a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SoleRelease {
    pub number: ReleaseNumber,
    /// Tells the app from a removed one of the same name, whose releases had the same numbers.
    pub app_created_unix_ms: u64,
    /// Until then, the release is compared with the previous one, so every request must reach it.
    pub watched_until_unix_ms: u64,
    /// The process serves nothing but its image: it has no mounts.
    pub is_self_contained: bool,
}

/// Names a site's process. An app that relays another app's files, perhaps after a login, also relays this name, which
/// is not its own.
pub fn site_mark(tenant: &str, app: &str, process: &str) -> String {
    format!("{tenant}/{app}/{process}")
}
