//! Protobuf conversions for configs and the sources of a release's environment.

use super::secret::{refs_from_wire, refs_to_wire};
use super::{Error, Within, ms, name, required, timestamp};
use crate::v1;
use nodectl_model::app::config::{Changed, Config, ConfigChange, ConfigKey, ConfigRecord, Origin, Owner};
use nodectl_model::ids::{AppName, ConfigSetName, SecretName, TenantName};
use std::collections::BTreeMap;

impl From<&ConfigKey> for v1::ConfigKey {
    fn from(key: &ConfigKey) -> Self {
        let owner = match &key.owner {
            Owner::App(app) => v1::config_key::Owner::App(app.to_string()),
            Owner::Set(set) => v1::config_key::Owner::Set(set.to_string()),
        };
        v1::ConfigKey { tenant: key.tenant.to_string(), owner: Some(owner) }
    }
}

impl TryFrom<v1::ConfigKey> for ConfigKey {
    type Error = Error;
    fn try_from(key: v1::ConfigKey) -> Result<Self, Error> {
        let owner = key.owner.ok_or_else(|| Error::unknown("owner", "is of an unknown kind"))?;
        let owner = match owner {
            v1::config_key::Owner::App(app) => Owner::App(name(AppName::new(&app), "app")?),
            v1::config_key::Owner::Set(set) => Owner::Set(name(ConfigSetName::new(&set), "set")?),
        };
        Ok(ConfigKey { tenant: name(TenantName::new(&key.tenant), "tenant")?, owner })
    }
}

impl From<&Origin> for v1::ConfigOrigin {
    fn from(origin: &Origin) -> Self {
        use v1::config_origin::Origin as Wire;
        let origin = match origin {
            Origin::Set(set) => Wire::Set(set.to_string()),
            Origin::Manifest => Wire::Manifest(true),
            Origin::App => Wire::App(true),
            Origin::Dependency(dependency) => Wire::Dependency(dependency.into()),
        };
        v1::ConfigOrigin { origin: Some(origin) }
    }
}

impl TryFrom<v1::ConfigOrigin> for Origin {
    type Error = Error;
    fn try_from(origin: v1::ConfigOrigin) -> Result<Self, Error> {
        use v1::config_origin::Origin as Wire;
        Ok(match origin.origin {
            Some(Wire::Set(set)) => Origin::Set(name(ConfigSetName::new(&set), "set")?),
            Some(Wire::Manifest(_)) => Origin::Manifest,
            Some(Wire::App(_)) => Origin::App,
            Some(Wire::Dependency(dependency)) => Origin::Dependency(dependency.try_into()?),
            None => return Err(Error::unknown("origin", "is of an unknown kind")),
        })
    }
}

impl From<&Config> for v1::ConfigSource {
    fn from(config: &Config) -> Self {
        v1::ConfigSource {
            sets: config.sets.iter().map(ToString::to_string).collect(),
            manifest: config.manifest.clone(),
            manifest_secrets: config
                .manifest_secrets
                .iter()
                .map(|(variable, secret)| (variable.clone(), secret.to_string()))
                .collect(),
            origins: config.origins.iter().map(|(name, origin)| (name.clone(), origin.into())).collect(),
        }
    }
}

impl TryFrom<v1::ConfigSource> for Config {
    type Error = Error;
    fn try_from(config: v1::ConfigSource) -> Result<Self, Error> {
        let sets = config.sets.iter().map(|set| name(ConfigSetName::new(set), "sets"));
        let mut origins = BTreeMap::new();
        for (variable, origin) in config.origins {
            let origin = Origin::try_from(origin).within(&format!("origins[{variable}]"))?;
            origins.insert(variable, origin);
        }

        let secrets = config.manifest_secrets.into_iter().map(|(variable, secret)| {
            Ok::<_, Error>((variable, name(SecretName::new(&secret), "manifest_secrets")?))
        });

        Ok(Config {
            sets: sets.collect::<Result<_, _>>()?,
            manifest: config.manifest,
            manifest_secrets: secrets.collect::<Result<_, _>>()?,
            origins,
        })
    }
}

impl From<&ConfigChange> for v1::ConfigChange {
    fn from(change: &ConfigChange) -> Self {
        let changed = |(variable, changed): (&String, &Changed)| {
            let wire = v1::ConfigChanged { before: changed.before.clone(), after: changed.after.clone() };
            (variable.clone(), wire)
        };
        v1::ConfigChange {
            number: change.number,
            at_ms: ms(change.at),
            by: change.by.clone(),
            changes: change.changes.iter().map(changed).collect(),
        }
    }
}

impl From<v1::ConfigChange> for ConfigChange {
    fn from(change: v1::ConfigChange) -> Self {
        let changed = |(variable, wire): (String, v1::ConfigChanged)| {
            (variable, Changed { before: wire.before, after: wire.after })
        };
        ConfigChange {
            number: change.number,
            at: timestamp(change.at_ms),
            by: change.by,
            changes: change.changes.into_iter().map(changed).collect(),
        }
    }
}

impl From<&ConfigRecord> for v1::ConfigRecord {
    fn from(record: &ConfigRecord) -> Self {
        v1::ConfigRecord {
            key: Some((&record.key).into()),
            values: record.values.clone(),
            secrets: refs_to_wire(&record.secrets),
            history: record.history.iter().map(Into::into).collect(),
            number: record.number,
            modified: record.modified,
        }
    }
}

impl TryFrom<v1::ConfigRecord> for ConfigRecord {
    type Error = Error;
    fn try_from(record: v1::ConfigRecord) -> Result<Self, Error> {
        Ok(ConfigRecord {
            key: required(record.key, "key")?,
            values: record.values,
            secrets: refs_from_wire(record.secrets)?,
            history: record.history.into_iter().map(Into::into).collect(),
            number: record.number,
            modified: record.modified,
        })
    }
}

/// The config versions that a deploy read.
pub(super) fn reads_to_wire(reads: &BTreeMap<ConfigKey, u64>) -> Vec<v1::ConfigRead> {
    let wire =
        |(key, modified): (&ConfigKey, &u64)| v1::ConfigRead { key: Some(key.into()), modified: *modified };
    reads.iter().map(wire).collect()
}

pub(super) fn reads_from_wire(reads: Vec<v1::ConfigRead>) -> Result<BTreeMap<ConfigKey, u64>, Error> {
    reads.into_iter().map(|read| Ok((required(read.key, "reads.key")?, read.modified))).collect()
}

/// A value that is absent unsets.
pub(super) fn set_config_to_wire(
    key: &ConfigKey,
    values: &BTreeMap<String, Option<String>>,
) -> v1::SetConfig {
    let set = values.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
    let unset = values.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| name.clone());
    v1::SetConfig { key: Some(key.into()), set: set.collect(), unset: unset.collect() }
}

pub(super) fn set_config_values(
    set: BTreeMap<String, String>,
    unset: Vec<String>,
) -> BTreeMap<String, Option<String>> {
    let set = set.into_iter().map(|(name, value)| (name, Some(value)));
    set.chain(unset.into_iter().map(|name| (name, None))).collect()
}
