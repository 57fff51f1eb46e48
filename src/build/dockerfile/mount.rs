//! Parses the value of `RUN --mount`.

use super::expand::Scope;
use crate::executor::{Failure, Result, fail};
use crate::layer::Owner;
use serde::Serialize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) enum Kind {
    #[default]
    Bind,
    Cache,
    Secret,
    Ssh,
    Tmpfs,
}

/// A mount with its defaults filled in. An empty string is an absent option.
#[derive(Debug, Default, Serialize)]
pub(super) struct Spec {
    pub kind: Kind,
    pub id: String,
    pub target: String,
    pub from: String,
    pub source: String,
    /// The variable that receives a secret.
    pub env: String,
    pub is_required: bool,
    pub is_read_only: bool,
    pub owner: Owner,
    pub mode: Option<u32>,
    pub size_bytes: Option<u64>,
}

impl Spec {
    pub fn parse(text: &str, scope: &Scope) -> Result<Self> {
        let mut spec = Self::default();
        for option in scope.expand(text)?.split(',').filter(|option| !option.is_empty()) {
            let (key, value) = option.split_once('=').unwrap_or((option, "true"));
            spec.set(&key.to_lowercase(), value)
                .ok_or_else(|| Failure(format!("unsupported --mount option {option:?}")))?;
        }

        match spec.kind {
            Kind::Secret => spec.complete_secret()?,
            Kind::Ssh if spec.is_required => {
                fail!("--mount=type=ssh is not supported; pass a key with type=secret")
            }
            Kind::Ssh => {}
            _ if spec.target.is_empty() => fail!("--mount needs target=PATH"),
            _ => {}
        }

        Ok(spec)
    }

    fn set(&mut self, key: &str, value: &str) -> Option<()> {
        match (key, value) {
            ("type", "bind") => self.kind = Kind::Bind,
            ("type", "cache") => self.kind = Kind::Cache,
            ("type", "secret") => self.kind = Kind::Secret,
            ("type", "ssh") => self.kind = Kind::Ssh,
            ("type", "tmpfs") => self.kind = Kind::Tmpfs,
            ("id", _) => self.id = value.into(),
            ("target" | "dst" | "destination", _) => self.target = value.into(),
            ("from", _) => self.from = value.into(),
            ("source" | "src", _) => self.source = value.into(),
            ("env", _) => self.env = value.into(),
            ("required", _) => self.is_required = value.parse().ok()?,
            ("ro" | "readonly", _) => self.is_read_only = value.parse().ok()?,
            ("rw" | "readwrite", _) => self.is_read_only = !value.parse::<bool>().ok()?,
            ("uid", _) => self.owner.0 = value.parse().ok()?,
            ("gid", _) => self.owner.1 = value.parse().ok()?,
            ("mode", _) => self.mode = Some(u32::from_str_radix(value, 8).ok()?),
            ("size", _) => self.size_bytes = Some(size_bytes(value)?),
            // Concurrent builds never get the same directory, which is safe for all three.
            ("sharing", "shared" | "private" | "locked") => {}
            _ => return None,
        }

        Some(())
    }

    fn complete_secret(&mut self) -> Result<()> {
        let file_name = self.target.rsplit('/').next().unwrap_or_default();
        let Some(id) = [&*self.id, &self.source, file_name].into_iter().find(|id| !id.is_empty()) else {
            fail!("--mount=type=secret needs id=NAME");
        };
        self.id = id.to_owned();
        if self.target.is_empty() && self.env.is_empty() {
            self.target = format!("/run/secrets/{}", self.id);
        }
        Ok(())
    }
}

/// Parses Docker's sizes, in which `64m` and `64MB` both mean mebibytes.
fn size_bytes(text: &str) -> Option<u64> {
    let text = text.to_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let power = ["", "k", "m", "g"].iter().position(|known| *known == unit.trim_end_matches(['i', 'b']))?;
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}
