//! Protobuf conversions for placement and volumes.

use super::{Error, Within, list, millis, ms, name, node_id, required, timestamp};
use crate::v1;
use nodectl_model::app::placement::{
    Affinity, Attribute, Constraint, DEFAULT_POOL, Extent, Packing, Pattern, Placement, Pools, Preference,
    RESCHEDULE_DELAY, Test,
};
use nodectl_model::app::volume::standby::StandbySpec;
use nodectl_model::app::volume::{Mount, Source, VolumeKey, VolumeRecord};
use nodectl_model::ids::{AppName, ProcessName};
use std::time::Duration;

fn attribute(text: &str, field: &str) -> Result<Attribute, Error> {
    Attribute::parse(text).map_err(|problem| Error::new(field, format!("{text:?} {problem}")))
}

impl From<&Placement> for v1::Placement {
    fn from(p: &Placement) -> Self {
        v1::Placement {
            pool: match &p.pool {
                Pools::Named(name) if name != DEFAULT_POOL => name.clone(),
                _ => String::new(),
            },
            any_pool: p.pool == Pools::Any,
            constraints: p.constraints.iter().map(Into::into).collect(),
            max_per: p.max_per.iter().map(|(a, n)| (a.to_string(), *n)).collect(),
            group_by: p.group_by.as_ref().map(ToString::to_string),
            prefer: p.prefer.iter().map(Into::into).collect(),
            affinities: p.affinities.iter().map(Into::into).collect(),
            binpack: p.packing == Packing::Binpack,
            per_zone: match p.extent {
                Extent::PerZone(n) => Some(n),
                _ => None,
            },
            everywhere: p.extent == Extent::Everywhere,
            all_zones: p.all_zones,
            exclusive: p.exclusive,
            reschedule_ms: p.sets_reschedule().then(|| millis(p.reschedule)),
            standby: p.standby.map(|it| v1::StandbySpec {
                every_ms: millis(it.every),
                max_loss_ms: it.max_loss.map(millis),
                max_pause_ms: millis(it.max_pause),
            }),
        }
    }
}

impl TryFrom<v1::Placement> for Placement {
    type Error = Error;
    fn try_from(p: v1::Placement) -> Result<Self, Error> {
        let pool = if p.pool.is_empty() { DEFAULT_POOL.to_owned() } else { p.pool };
        let max_per = p.max_per.into_iter().map(|(a, n)| Ok((attribute(&a, "max_per")?, n)));
        Ok(Placement {
            pool: if p.any_pool { Pools::Any } else { Pools::Named(pool) },
            constraints: list(p.constraints, "constraints")?,
            max_per: max_per.collect::<Result<_, Error>>()?,
            group_by: p.group_by.map(|a| attribute(&a, "group_by")).transpose()?,
            prefer: list(p.prefer, "prefer")?,
            affinities: list(p.affinities, "affinities")?,
            packing: if p.binpack { Packing::Binpack } else { Packing::Spread },
            extent: match (p.everywhere, p.per_zone) {
                (true, _) => Extent::Everywhere,
                (false, Some(n)) => Extent::PerZone(n),
                (false, None) => Extent::Count,
            },
            all_zones: p.all_zones,
            exclusive: p.exclusive,
            reschedule: p.reschedule_ms.map_or(RESCHEDULE_DELAY, Duration::from_millis),
            pins_default_reschedule: p.reschedule_ms == Some(millis(RESCHEDULE_DELAY)),
            standby: p.standby.map(|it| StandbySpec {
                every: Duration::from_millis(it.every_ms),
                max_loss: it.max_loss_ms.map(Duration::from_millis),
                max_pause: Duration::from_millis(it.max_pause_ms),
            }),
        })
    }
}

impl From<&Constraint> for v1::Constraint {
    fn from(c: &Constraint) -> Self {
        use v1::constraint::Test as Wire;

        let test = match &c.test {
            Test::Equals(value) => Wire::Equals(value.clone()),
            Test::Not(value) => Wire::Not(value.clone()),
            Test::In(values) => Wire::OneOf(v1::StringList { items: values.clone() }),
            Test::Like(pattern) => Wire::Like(pattern.as_str().to_owned()),
            Test::Unlike(pattern) => Wire::Unlike(pattern.as_str().to_owned()),
            Test::Exists(wanted) => Wire::Exists(*wanted),
        };
        v1::Constraint { attribute: c.attribute.to_string(), test: Some(test) }
    }
}

impl TryFrom<v1::Constraint> for Constraint {
    type Error = Error;
    fn try_from(c: v1::Constraint) -> Result<Self, Error> {
        use v1::constraint::Test as Wire;

        let pattern = |text: String, field: &str| {
            Pattern::new(&text).map_err(|problem| Error::new(field, format!("{text:?} {problem}")))
        };
        let test = match c.test.ok_or_else(|| Error::unknown("test", "is of an unknown kind"))? {
            Wire::Equals(value) => Test::Equals(value),
            Wire::Not(value) => Test::Not(value),
            Wire::OneOf(list) => Test::In(list.items),
            Wire::Like(text) => Test::Like(pattern(text, "like")?),
            Wire::Unlike(text) => Test::Unlike(pattern(text, "unlike")?),
            Wire::Exists(wanted) => Test::Exists(wanted),
        };
        Ok(Constraint { attribute: attribute(&c.attribute, "attribute")?, test })
    }
}

impl From<&Preference> for v1::Preference {
    fn from(p: &Preference) -> Self {
        v1::Preference { constraint: Some((&p.constraint).into()), weight: p.weight }
    }
}

impl TryFrom<v1::Preference> for Preference {
    type Error = Error;
    fn try_from(p: v1::Preference) -> Result<Self, Error> {
        Ok(Preference { constraint: required(p.constraint, "constraint")?, weight: p.weight })
    }
}

impl From<&Affinity> for v1::Affinity {
    fn from(a: &Affinity) -> Self {
        v1::Affinity {
            app: a.app.to_string(),
            process: a.process.as_ref().map(ToString::to_string),
            away: a.away,
            per: a.per.to_string(),
            required: a.required,
            weight: a.weight,
        }
    }
}

impl TryFrom<v1::Affinity> for Affinity {
    type Error = Error;
    fn try_from(a: v1::Affinity) -> Result<Self, Error> {
        Ok(Affinity {
            app: name(AppName::new(&a.app), "app")?,
            process: a.process.map(|p| name(ProcessName::new(&p), "process")).transpose()?,
            away: a.away,
            per: attribute(&a.per, "per")?,
            required: a.required,
            weight: a.weight,
        })
    }
}

impl From<&Mount> for v1::Mount {
    fn from(mount: &Mount) -> Self {
        use v1::mount::Source as Wire;
        let source = match &mount.source {
            Source::Volume { name, size_bytes, is_separate } => Wire::Volume(v1::NamedVolume {
                name: name.clone(),
                size_bytes: *size_bytes,
                is_separate: *is_separate,
            }),
            Source::Shared { name, owner } => Wire::Shared(v1::SharedVolume {
                name: name.clone(),
                owner: owner.as_ref().map(ToString::to_string),
            }),
            Source::Host { path } => Wire::HostPath(path.clone()),
            Source::Tmpfs { size_bytes } => Wire::Tmpfs(v1::TmpfsMount { size_bytes: *size_bytes }),
        };
        v1::Mount { path: mount.path.clone(), read_only: mount.read_only, source: Some(source) }
    }
}

impl TryFrom<v1::Mount> for Mount {
    type Error = Error;
    fn try_from(mount: v1::Mount) -> Result<Self, Error> {
        use v1::mount::Source as Wire;
        let source = match mount.source.ok_or_else(|| Error::unknown("source", "is of an unknown kind"))? {
            Wire::Volume(v) => {
                Source::Volume { name: v.name, size_bytes: v.size_bytes, is_separate: v.is_separate }
            }
            Wire::Shared(shared) => Source::Shared {
                name: shared.name,
                owner: shared.owner.map(|owner| name(AppName::new(&owner), "owner")).transpose()?,
            },
            Wire::HostPath(path) => Source::Host { path },
            Wire::Tmpfs(t) => Source::Tmpfs { size_bytes: t.size_bytes },
        };
        Ok(Mount { path: mount.path, read_only: mount.read_only, source })
    }
}

impl From<&VolumeRecord> for v1::VolumeRecord {
    fn from(record: &VolumeRecord) -> Self {
        v1::VolumeRecord {
            app: Some((&record.key.app).into()),
            name: record.key.name.clone(),
            slot: record.key.slot,
            process: record.process.to_string(),
            node_id: record.node.to_string(),
            created_at_ms: ms(record.created_at),
            modified: record.modified,
            former_apps: (record.former_apps.iter())
                .map(|(app, modified)| v1::FormerApp { app: app.to_string(), modified: *modified })
                .collect(),
        }
    }
}

impl TryFrom<v1::VolumeRecord> for VolumeRecord {
    type Error = Error;
    fn try_from(record: v1::VolumeRecord) -> Result<Self, Error> {
        Ok(VolumeRecord {
            key: VolumeKey { app: required(record.app, "app")?, name: record.name, slot: record.slot },
            process: name(ProcessName::new(&record.process), "process").within("volume")?,
            node: node_id(&record.node_id, "node_id")?,
            created_at: timestamp(record.created_at_ms),
            modified: record.modified,
            former_apps: (record.former_apps.iter())
                .map(|it| Ok((name(AppName::new(&it.app), "former_apps")?, it.modified)))
                .collect::<Result<_, Error>>()?,
        })
    }
}
