//! The one list of every copy of data that the cluster knows of. Start with [`ClusterState::inventory`].
//!
//! `losses` has the rule for commands that would end or strand a copy. A full built-in store deletes only the copies
//! that are not guaranteed.

mod losses;

pub use losses::{Leave, Removal, refusal};

use crate::ClusterState;
use crate::app::volume::trash::DeletedVolume;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::backup::restore_point::DatabasePoint;
use crate::backup::{Backup, Subject, built_in};
use crate::cluster::node::NodeStatus;
use crate::database::archive::database_named_in;
use crate::ids::{AppKey, NodeId};
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataCopy {
    pub data: Data,
    pub kind: Kind,
    pub place: Place,
    /// It has the writes up to this moment.
    pub at: Timestamp,
    /// `None` if it stays until a newer copy or a command replaces it.
    pub expires_at: Option<Timestamp>,
    /// Nothing is known that would keep it from being read now.
    pub is_available: bool,
    /// No other place has an available copy that is as recent.
    pub is_last: bool,
    /// It stays until it expires even if its disk, or the built-in store, is full.
    pub is_guaranteed: bool,
    /// Its tenant was removed, so it has only its name in common with the data of a later one.
    pub is_of_removed_tenant: bool,
}

/// The subject of a copy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    Volume(VolumeKey),
    /// A Postgres database, whose members all have the same data.
    Database(AppKey),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A live volume, or a member of a database.
    Volume(Arc<VolumeRecord>),
    Standby,
    Trash(Arc<DeletedVolume>),
    /// Its `store` is always set.
    Backup(Box<Backup>),
    Archive {
        path: String,
        earliest_ms: u64,
    },
    /// The part of an app's restore point that is in one backup, or in one archive.
    RestorePoint {
        app: AppKey,
        id: String,
        database: Option<DatabasePoint>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// A node's disk, which includes its part of the built-in store.
    Node(NodeId),
    /// A bucket or a directory.
    Store,
}

impl Data {
    pub fn app(&self) -> &AppKey {
        match self {
            Data::Volume(key) => &key.app,
            Data::Database(key) => key,
        }
    }

    /// The name that is unique in the cluster: `billing/shop/data.1` outside the default tenant.
    pub fn qualified(&self) -> String {
        match self {
            Data::Volume(key) => Subject::Volume(key.clone()).qualified(),
            Data::Database(key) => key.qualified(),
        }
    }
}

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = match self {
            Data::Volume(_) => "volume",
            Data::Database(_) => "database",
        };
        write!(f, "{noun} {}", self.qualified())
    }
}

impl DataCopy {
    /// Whether the loss of `other` would cost no write that this copy lacks.
    fn replaces(&self, other: &DataCopy) -> bool {
        if self.is_of_removed_tenant || other.is_of_removed_tenant {
            return false;
        }
        let is_sound = match &self.kind {
            Kind::Volume(_) => return self.is_available,
            Kind::Standby | Kind::Archive { .. } => true,
            Kind::Trash(deleted) => !deleted.is_rejected(),
            Kind::Backup(backup) => !backup.is_torn(),
            Kind::RestorePoint { .. } => false,
        };
        is_sound && self.is_available && self.at >= other.at
    }
}

impl ClusterState {
    /// Every copy, grouped by its data. It leaves out copies that are damaged or missing, that have expired from the
    /// trash, or that were on a node which has been removed.
    pub fn inventory(&self, now: Timestamp) -> Vec<DataCopy> {
        let mut copies = Vec::new();
        self.list_volumes(now, &mut copies);
        self.list_standbys(&mut copies);
        self.list_trash(now, &mut copies);
        self.list_backups(&mut copies);
        self.list_archives(now, &mut copies);
        self.list_restore_points(now, &mut copies);

        copies.sort_by(|one, other| one.data.cmp(&other.data).then(one.at.cmp(&other.at)));
        for group in copies.chunk_by_mut(|one, other| one.data == other.data) {
            for index in 0..group.len() {
                group[index].is_last = self.is_last_copy(&group[index], group);
            }
        }
        copies
    }

    fn is_last_copy(&self, copy: &DataCopy, group: &[DataCopy]) -> bool {
        if let Kind::Volume(record) = &copy.kind {
            return !self.survives_loss(&record.key.app, |node| {
                node.id == record.node || node.status != NodeStatus::Up
            });
        }
        // The newest copies come last, and are the most likely to end the search.
        !group.iter().rev().any(|other| other.place != copy.place && other.replaces(copy))
    }

    /// A guaranteed copy without an expiry.
    fn new_copy(&self, data: Data, kind: Kind, place: Place, at: Timestamp) -> DataCopy {
        let is_available = match place {
            Place::Node(node) => self.outage_of(node).is_none(),
            Place::Store => true,
        };
        DataCopy {
            data,
            kind,
            place,
            at,
            expires_at: None,
            is_available,
            is_last: false,
            is_guaranteed: true,
            is_of_removed_tenant: false,
        }
    }

    fn data_of(&self, key: &VolumeKey) -> Data {
        match self.postgres(&key.app) {
            Some(_) => Data::Database(key.app.clone()),
            None => Data::Volume(key.clone()),
        }
    }

    /// `name` is the id of a store, or the path of an archive. `None` if its node has been removed.
    fn place_in_store(&self, name: &str) -> Option<Place> {
        match built_in::holder_in(name) {
            Some(holder) => self.keeper_of(holder).map(|node| Place::Node(node.id)),
            None if name == built_in::URL => None,
            None => Some(Place::Store),
        }
    }

    fn list_volumes(&self, now: Timestamp, copies: &mut Vec<DataCopy>) {
        for record in self.volumes.values() {
            let Some(node) = self.nodes.get(&record.node) else { continue };
            let at = node.down_since.unwrap_or(now);
            let kind = Kind::Volume(record.clone());
            let copy = self.new_copy(self.data_of(&record.key), kind, Place::Node(node.id), at);
            copies.push(DataCopy { is_available: !self.is_volume_lost(record), ..copy });
        }
    }

    fn list_standbys(&self, copies: &mut Vec<DataCopy>) {
        for standby in self.volume_standbys().filter(|it| it.is_active() && self.nodes.contains_key(&it.node))
        {
            let Some(sealed) = standby.sealed else { continue };
            for record in standby.originals(self) {
                let place = Place::Node(standby.node);
                copies.push(self.new_copy(Data::Volume(record.key), Kind::Standby, place, sealed.at));
            }
        }
    }

    fn list_trash(&self, now: Timestamp, copies: &mut Vec<DataCopy>) {
        for deleted in self.retained_trash(now).filter(|deleted| !deleted.was_missing) {
            let record = &deleted.record;
            let data = match deleted.layer.is_some() || deleted.removed_tenant.is_some() {
                true => Data::Volume(record.key.clone()),
                false => self.data_of(&record.key),
            };
            let at = deleted.written_until.unwrap_or(deleted.deleted_at);
            copies.push(DataCopy {
                expires_at: (!deleted.is_protected).then(|| deleted.expires_at()),
                is_guaranteed: deleted.is_guaranteed(),
                is_of_removed_tenant: deleted.removed_tenant.is_some(),
                ..self.new_copy(data, Kind::Trash(deleted.clone()), Place::Node(record.node), at)
            });
        }
    }

    fn list_backups(&self, copies: &mut Vec<DataCopy>) {
        let Some(store) = self.backup_store() else { return };
        for path in self.repository_paths().filter(|path| !self.is_of_purged_tenant(path)) {
            let Some(Subject::Volume(key)) = self.subject_named_in(path) else { continue };
            let is_of_removed_tenant = self.repository_subject(path).is_none();
            let repository = self.repository_at(&store, path);
            let mut backups = self.catalogue(&repository);
            backups.retain(|backup| backup.is_good() && !backup.is_blank);

            let count = backups.len();
            for (index, mut backup) in backups.into_iter().enumerate() {
                if backup.store.is_empty() {
                    backup.store.clone_from(&repository.store_id);
                }
                let Some(place) = self.place_in_store(&backup.store) else { continue };
                let is_newest = index + 1 == count;
                // The built-in store lets the newest backup of a removed volume expire too.
                let is_lasting = is_newest
                    && !is_of_removed_tenant
                    && (place == Place::Store || self.volumes.contains_key(&key));

                let at = Timestamp::from_unix_ms(backup.at_ms);
                let expires_at = Timestamp::from_unix_ms(backup.expires_at_ms);
                copies.push(DataCopy {
                    expires_at: (!is_lasting).then_some(expires_at),
                    is_guaranteed: is_newest || place == Place::Store,
                    is_of_removed_tenant,
                    ..self.new_copy(Data::Volume(key.clone()), Kind::Backup(Box::new(backup)), place, at)
                });
            }
        }
    }

    /// A full store may shorten an archive, but never deletes the one that a database writes to.
    fn list_archives(&self, now: Timestamp, copies: &mut Vec<DataCopy>) {
        for (id, archive) in self.recorded_archives() {
            let Some(owner) = database_named_in(&archive.path) else { continue };
            let is_of_removed_tenant = self.archive_owner(&archive.path).is_none();
            let Some(place) = self.place_in_store(&archive.path) else { continue };
            let Some(earliest_ms) = archive.earliest_ms else { continue };
            let is_current = self.database(&owner).is_some_and(|database| database.id == id);
            let expires_at = Timestamp::from_unix_ms(self.archive_kept_until_ms(&archive));
            if !is_current && expires_at <= now || self.is_of_purged_tenant(&archive.path) {
                continue;
            }

            let at = Timestamp::from_unix_ms(archive.latest_ms.unwrap_or(earliest_ms));
            let kind = Kind::Archive { path: archive.path, earliest_ms };
            copies.push(DataCopy {
                expires_at: (!is_current).then_some(expires_at),
                is_guaranteed: is_current || place == Place::Store,
                is_of_removed_tenant,
                ..self.new_copy(Data::Database(owner), kind, place, at)
            });
        }
    }

    /// Call last, because a point has no data of its own: it shares the place and the expiry of a backup or an
    /// archive. A backup is guaranteed if its point is.
    fn list_restore_points(&self, now: Timestamp, copies: &mut Vec<DataCopy>) {
        let mut positions = BTreeMap::new();
        for (position, copy) in copies.iter().enumerate() {
            match &copy.kind {
                Kind::Backup(backup) => positions.insert(backup.id.clone(), position),
                Kind::Archive { path, .. } => positions.insert(path.clone(), position),
                _ => None,
            };
        }

        for (app, points) in self.recorded_restore_points() {
            let newest_ms = points.iter().map(|point| point.at_ms).max();
            for point in points {
                let Ok(content) = point.content else { continue };
                let is_recent = now.unix_ms.saturating_sub(point.at_ms) < built_in::RETENTION_WHEN_FULL_MS;
                let is_guaranteed = is_recent && Some(point.at_ms) == newest_ms;

                let volumes = content.volumes.into_iter().map(|volume| (volume.backup_id, None));
                let databases = content.databases.into_iter().map(|it| (it.archive.clone(), Some(it)));
                for (name, database) in volumes.chain(databases) {
                    let Some(&position) = positions.get(&name) else { continue };
                    let source = &mut copies[position];
                    match (&source.kind, &database) {
                        (Kind::Archive { earliest_ms, .. }, Some(part)) if part.precedes(*earliest_ms) => {
                            continue;
                        }
                        (Kind::Backup(_), _) => source.is_guaranteed |= is_guaranteed,
                        _ => {}
                    }

                    let copy = DataCopy {
                        kind: Kind::RestorePoint { app: app.clone(), id: point.id.clone(), database },
                        at: Timestamp::from_unix_ms(point.at_ms),
                        is_guaranteed: is_guaranteed || source.place == Place::Store,
                        ..source.clone()
                    };
                    copies.push(copy);
                }
            }
        }
    }
}
