//! `config = ["common", "db-eu"]`: the config sets that an app shares with others.

use super::Manifest;
use super::reader::{Field, ManifestError};
use crate::ids::ConfigSetName;
use crate::syntax::suggest::nearest;

/// More layers than a user can keep track of.
const SETS_MAX: usize = 20;

pub(super) fn read(field: &Field<'_>) -> Vec<ConfigSetName> {
    let mut sets = Vec::new();
    for name in field.strings("names of config sets", "[\"common\"]").unwrap_or_default() {
        match ConfigSetName::new(&name) {
            Ok(set) if sets.contains(&set) => field.fail(format_args!("names {name:?} twice")),
            Ok(set) => sets.push(set),
            Err(error) => field.fail(format_args!("has an invalid config set name: {error}")),
        }
    }

    if sets.len() > SETS_MAX {
        field.fail(format_args!("names {} config sets; an app has at most {SETS_MAX}", sets.len()));
    }
    sets
}

impl Manifest {
    /// The error for a referenced set that does not exist. `known` lists the existing ones.
    pub fn unknown_set<'a>(
        &self,
        set: &ConfigSetName,
        known: impl Iterator<Item = &'a ConfigSetName>,
    ) -> ManifestError {
        let hint = match nearest(set.as_str(), known.map(ConfigSetName::as_str)) {
            Some(suggestion) => format!("did you mean {suggestion:?}?"),
            None => format!("create it with `nodectl config set --set {set} KEY=VALUE`"),
        };
        ManifestError {
            file: self.file.clone(),
            line: self.config_line,
            key: "config".into(),
            message: format!(
                "\"config\" refers to the config set {:?}, which does not exist: {hint}",
                set.as_str()
            ),
        }
    }
}
