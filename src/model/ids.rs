//! Typed names and IDs, validated once on construction.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A user-facing error for an invalid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} name {name:?} {problem}")]
pub struct NameError {
    pub kind: &'static str,
    pub name: String,
    pub problem: &'static str,
}

/// A DNS label (RFC 1123) of at most 40 bytes: names become host names and cgroup names.
fn check_label(kind: &'static str, name: &str) -> Result<(), NameError> {
    let problem = if name.is_empty() {
        "is empty"
    } else if name.len() > 40 {
        "is longer than 40 characters"
    } else if name.starts_with('-') || name.ends_with('-') {
        "starts or ends with a hyphen"
    } else if !name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') {
        "has characters other than a-z, 0-9 and hyphen"
    } else {
        return Ok(());
    };

    Err(NameError { kind, name: name.to_owned(), problem })
}

macro_rules! label {
    ($(#[$doc:meta])* $type:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $type(std::sync::Arc<str>);

        impl $type {
            /// # Errors
            /// The name is not a DNS label of at most 40 bytes.
            pub fn new(name: &str) -> Result<Self, NameError> {
                check_label($kind, name)?;
                Ok(Self(name.into()))
            }
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}

label!(
    /// A team's namespace for apps, images, config and secrets.
    TenantName,
    "tenant"
);
label!(
    /// The user-chosen name of an app.
    AppName,
    "app"
);
label!(
    /// One kind of program of an app: `web`, `worker`.
    ProcessName,
    "process"
);
label!(
    /// A node's display name; its identity is the [`NodeId`].
    NodeName,
    "node"
);

impl NodeName {
    /// The default name of a node on the host `name`: a DNS label, or `node-1` if the name is unusable.
    pub fn label_of_host(name: &str) -> String {
        let first = name.split('.').next().unwrap_or_default().to_ascii_lowercase();
        let label: String =
            first.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).take(40).collect();
        let label = label.trim_matches('-');
        if label.is_empty() || label == "localhost" { "node-1".into() } else { label.to_owned() }
    }
}

label!(
    /// A failure domain.
    Zone,
    "zone"
);
label!(
    /// The name of a secret, whose value is never displayed.
    SecretName,
    "secret"
);
label!(
    /// A config that several apps share.
    ConfigSetName,
    "config set"
);

impl TenantName {
    /// The tenant that always exists, and that administrators act in unless they name another.
    pub fn default_tenant() -> Self {
        Self("default".into())
    }

    pub fn is_default(&self) -> bool {
        self.as_str() == "default"
    }
}

impl SecretName {
    /// Sorts before every valid name: the start of a range.
    pub(crate) fn lowest() -> Self {
        Self("".into())
    }
}

impl AppName {
    /// Sorts before every valid name: the start of a range.
    pub(crate) fn lowest() -> Self {
        Self("".into())
    }
}

/// The key of an app: tenant is part of every key from the start.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct AppKey {
    pub tenant: TenantName,
    pub app: AppName,
}

impl AppKey {
    /// The name that is unique in the cluster: `shop` in the default tenant, else `billing/shop`.
    pub fn qualified(&self) -> String {
        if self.tenant.is_default() { self.app.to_string() } else { format!("{}/{}", self.tenant, self.app) }
    }
}

/// The name within the tenant.
impl fmt::Display for AppKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.app)
    }
}

/// Identifies a process of an app, such as the target of a route.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ProcessKey {
    pub app: AppKey,
    pub process: ProcessName,
}

impl fmt::Display for ProcessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.app, self.process)
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $type:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        pub struct $type(pub $inner);
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// One copy of a process bound to a node; from a counter in the state, never reused.
    InstanceId(u64)
);
number!(
    /// A release of an app: 1, 2, 3 …; shown as `v3`.
    ReleaseNumber(u64)
);
number!(
    /// A rollout; from a counter in the state.
    DeploymentId(u64)
);
number!(
    /// One incarnation of a server's store, from a counter in the state.
    RaftId(u64)
);

/// A node's identity: random, issued once, independent of its addresses and its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u128);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
impl std::str::FromStr for NodeId {
    type Err = std::num::ParseIntError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(s, 16).map(NodeId)
    }
}

/// Orders views of the state. A restored cluster has a new incarnation, so its views are not treated as stale
/// despite their lower indexes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ViewVersion {
    pub incarnation: u64,
    pub index: u64,
    /// The version of a worker's local additions to the view that no server knows of yet; otherwise 0.
    pub own: u32,
}

/// `sha256:` and 64 lower-case hex digits (OCI image-spec, descriptor.md#digests).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(std::sync::Arc<str>);

impl Digest {
    /// # Errors
    /// Anything but `sha256:` and 64 lower-case hex digits.
    pub fn new(text: &str) -> Result<Self, NameError> {
        let ok = text.strip_prefix("sha256:").is_some_and(|hex| {
            hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
        });
        if ok {
            Ok(Self(text.into()))
        } else {
            Err(NameError {
                kind: "digest",
                name: text.to_owned(),
                problem: "is not sha256: and 64 lower-case hex digits",
            })
        }
    }
    pub fn as_str(&self) -> &str {
        &self.0
    }
    /// The 64 hex digits.
    pub fn hex(&self) -> &str {
        &self.0["sha256:".len()..]
    }
}
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
