//! The rule for a command that removes a node or a tenant: a copy that would end before its expiry, or be stranded,
//! needs consent. Start with [`ClusterState::losses`].

use super::{Data, DataCopy, Kind, Place};
use crate::ClusterState;
use crate::app::job::schedule::format_time;
use crate::app::volume::copies::program;
use crate::app::volume::trash::DeletedVolume;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::finding::{Finding, Means, code};
use crate::ids::{NodeId, TenantName};
use crate::planted::{Bug, is_planted};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A refusal names this many findings, so that it stays readable and fits into the record of an operation.
const NAMED_MAX: usize = 3;

pub enum Removal<'a> {
    /// `node rm`: nothing moves.
    Node(NodeId),
    Leave(Leave),
    /// `tenant rm --purge`.
    Tenant(&'a TenantName),
}

/// The data that does not follow a node's leave.
pub struct Leave {
    pub node: NodeId,
    /// The node's volumes that cannot move, each with a sentence that says why.
    pub staying_volumes: BTreeMap<VolumeKey, String>,
    /// The reason that no other node takes its part of the built-in store; `None` if one does.
    pub backups_obstacle: Option<String>,
    /// Whether another node is still to take the volumes in its trash.
    pub moves_trash: bool,
}

impl ClusterState {
    /// The findings of a removal: one for each volume and entry of the trash, and one for all backups of some data.
    pub fn losses(&self, removal: &Removal<'_>, now: Timestamp) -> Vec<Finding> {
        let mut copies = self.inventory(now);
        copies.retain(|copy| match removal {
            Removal::Node(node) | Removal::Leave(Leave { node, .. }) => copy.place == Place::Node(*node),
            Removal::Tenant(tenant) => copy.data.app().tenant == **tenant && !copy.is_of_removed_tenant,
        });

        let mut findings = Vec::new();
        for group in copies.chunk_by(|one, other| one.data == other.data) {
            let mut stored = Vec::new();
            for copy in group {
                match &copy.kind {
                    Kind::Volume(record) => findings.extend(self.loss_of_volume(removal, copy, record, now)),
                    Kind::Standby => findings.extend(self.loss_of_standby(copy)),
                    Kind::Trash(deleted) => findings.extend(self.loss_of_trash(removal, copy, deleted)),
                    Kind::Backup(_) | Kind::Archive { .. } | Kind::RestorePoint { .. } => stored.push(copy),
                }
            }
            findings.extend(self.loss_of_backups(removal, stored, now));
        }

        // The loss of live data comes first, because a refusal may not name every finding.
        findings.sort_by_key(|finding| finding.code != code::STRANDED_VOLUME);
        findings
    }

    /// The volumes in a node's trash whose loss would need consent. A leave copies them to another node.
    pub fn trash_to_move(&self, node: NodeId, now: Timestamp) -> Vec<Arc<DeletedVolume>> {
        let mut entries = Vec::new();
        for copy in self.inventory(now).iter().filter(|copy| copy.place == Place::Node(node)) {
            if let Kind::Trash(deleted) = &copy.kind
                && deleted.layer.is_none()
                && !self.is_superseded(copy, deleted)
            {
                entries.push(deleted.clone());
            }
        }
        entries
    }

    fn loss_of_volume(
        &self,
        removal: &Removal<'_>,
        copy: &DataCopy,
        record: &VolumeRecord,
        now: Timestamp,
    ) -> Option<Finding> {
        let volume = Data::Volume(record.key.clone());
        let only_copy = format!("{} has the only copy of {volume}", self.name_of(copy.place));
        let finding = match removal {
            Removal::Leave(leave) => {
                let obstacle = leave.staying_volumes.get(&record.key)?;
                let text =
                    if copy.is_last { format!("{only_copy}, and {obstacle}") } else { obstacle.clone() };
                Finding::warning(volume.qualified(), text)
            }
            Removal::Node(_) if copy.is_last => {
                let finding = Finding::warning(volume.qualified(), only_copy);
                match self.recovery_command(copy, now) {
                    Some(command) => finding.with_remedy("restore an earlier copy", Means::Command(command)),
                    None => finding,
                }
            }
            // `apply` refuses to remove a tenant that has volumes.
            Removal::Node(_) | Removal::Tenant(_) => return None,
        };
        Some(finding.needing_consent(format!("strand {volume}")).with_code(code::STRANDED_VOLUME))
    }

    /// The command that replaces a lost volume with a copy from another place.
    fn recovery_command(&self, lost: &DataCopy, now: Timestamp) -> Option<String> {
        match &lost.data {
            Data::Volume(key) => self.best_fallback(key, now)?.restore_command(self),
            Data::Database(key) => {
                let archive = self.database_archive(self.database(key)?)?;
                let is_elsewhere = self.place_in_store(&archive.path)? != lost.place;
                (is_elsewhere && archive.earliest_ms.is_some()).then(|| restore_command(&lost.data))
            }
        }
    }

    /// A standby has no expiry to honour: its volume gets another.
    fn loss_of_standby(&self, copy: &DataCopy) -> Option<Finding> {
        if !copy.is_last {
            return None;
        }

        let data = &copy.data;
        let text = format!(
            "{data} is unavailable on its own node, and {} has its standby",
            self.name_of(copy.place)
        );
        let mut finding = Finding::warning(data.qualified(), text);
        if copy.is_available {
            finding = finding.with_remedy("fail over first", Means::Command(restore_command(data)));
        }
        Some(finding.needing_consent(format!("lose the standby of {data}")).with_code(code::LOST_LAST_COPY))
    }

    fn loss_of_trash(
        &self,
        removal: &Removal<'_>,
        copy: &DataCopy,
        deleted: &DeletedVolume,
    ) -> Option<Finding> {
        let key = &deleted.record.key;
        let name = Data::Volume(key.clone()).qualified();
        let node = self.name_of(copy.place);

        // Nobody asked for the files of an ended container to be kept, so only those of a paused one are guaranteed.
        if deleted.layer.is_some() && !copy.is_guaranteed {
            let paths = deleted.listed_paths();
            if paths.is_empty() {
                return None;
            }
            let cause = if let Removal::Tenant(_) = removal { "its tenant" } else { node };
            let text = format!("{name} is lost with {cause}: an instance had {paths} outside a volume");
            return Some(Finding::warning(name, text).with_code(code::LOST_TRASH));
        }

        let moves = matches!(removal, Removal::Leave(leave) if leave.moves_trash) && deleted.layer.is_none();
        if moves || self.is_superseded(copy, deleted) {
            return None;
        }
        let is_live_lost = self.volumes.get(key).is_some_and(|live| self.is_volume_lost(live));
        let is_irreplaceable = deleted.is_protected || (copy.is_last && is_live_lost);
        let text = match copy.expires_at {
            Some(expiry) if !is_irreplaceable => {
                format!("volume {name} was to stay in the trash of {node} until {}", time(expiry))
            }
            _ => format!("the copy of {name} in the trash of {node} may have writes that exist nowhere else"),
        };

        let program = program(&key.app);
        let id = deleted.id;
        let mut finding = Finding::warning(&name, text);
        let code = if is_irreplaceable { code::LOST_LAST_COPY } else { code::LOST_TRASH };
        finding = finding.needing_consent(format!("lose {name} from the trash")).with_code(code);
        if copy.is_of_removed_tenant {
            let purge = format!("nodectl tenant rm {} --purge", key.app.tenant);
            return Some(match self.has_tenant(&key.app.tenant) {
                true => finding,
                false => finding.with_remedy("delete the data of its removed tenant", Means::Command(purge)),
            });
        }

        if copy.is_available && deleted.layer.is_some() {
            let export = format!("{program} volume export {key} files.tar --id {id}");
            finding = finding.with_remedy("save it", Means::Command(export));
        } else if copy.is_available && (is_irreplaceable || !self.volumes.contains_key(key)) {
            let replace = if self.volumes.contains_key(key) { " --replace" } else { "" };
            let undelete = format!("{program} volume undelete {key} --id {id}{replace}");
            finding = finding.with_remedy("bring it back", Means::Command(undelete));
        }
        let purge = format!("{program} volume rm {key} --purge --id {id}");
        Some(finding.with_remedy("delete it", Means::Command(purge)))
    }

    fn is_superseded(&self, copy: &DataCopy, deleted: &DeletedVolume) -> bool {
        is_planted(Bug::LeavesWithTrash)
            || !copy.is_guaranteed && !copy.is_last && self.has_successor(deleted)
    }

    /// Whether its data lived on elsewhere: it is the original of a move, or a former member of a database.
    fn has_successor(&self, deleted: &DeletedVolume) -> bool {
        let key = &deleted.record.key;
        if let Some(database) = self.database_with_roles(&key.app) {
            return database.created_at <= deleted.deleted_at;
        }

        // A move creates its copy before it deletes the original.
        let later = self.trash_of(&key.app).filter(|other| other.record.key == *key && other.id > deleted.id);
        let mut records = later.map(|other| &other.record).chain(self.volumes.get(key).map(|live| &**live));
        records.any(|record| record.node != deleted.record.node && record.created_at <= deleted.deleted_at)
    }

    /// `copies` are the backups, archives and restore points of one volume or database, oldest first.
    fn loss_of_backups(
        &self,
        removal: &Removal<'_>,
        mut copies: Vec<&DataCopy>,
        now: Timestamp,
    ) -> Option<Finding> {
        let obstacle = match removal {
            Removal::Leave(leave) => format!(", which cannot move: {}", leave.backups_obstacle.as_ref()?),
            Removal::Node(_) | Removal::Tenant(_) => String::new(),
        };

        copies.retain(|copy| copy.expires_at.is_none_or(|expiry| now < expiry));
        let newest = *copies.last()?;
        let data = &newest.data;
        let node = self.name_of(newest.place);
        let content = describe_backups(&copies);

        let is_shared = self.database_with_roles(data.app()).is_some();
        let live: Vec<_> =
            self.volumes_of(data.app()).filter(|it| is_shared || self.data_of(&it.key) == *data).collect();
        let is_lost = !live.is_empty() && live.iter().all(|record| self.is_volume_lost(record));
        let is_last = is_lost
            && copies.iter().any(|copy| copy.is_last && !copy.is_of_removed_tenant && !is_point(copy));
        let finding = match removal {
            Removal::Tenant(_) => {
                let text = format!("the backups of {data} are deleted ({content})");
                Finding::warning(data.qualified(), text).with_code(code::LOST_BACKUP)
            }
            _ if is_last => {
                let text = format!(
                    "{data} is unavailable on its own node, and {node} has its last backups{obstacle}"
                );
                let mut finding = Finding::warning(data.qualified(), text).with_code(code::LOST_LAST_COPY);
                if newest.is_available {
                    finding = finding.with_remedy("restore it first", Means::Command(restore_command(data)));
                }
                finding
            }
            _ => {
                let text = format!("{node} has unexpired backups of {data} ({content}){obstacle}");
                Finding::warning(data.qualified(), text).with_code(code::LOST_BACKUP)
            }
        };
        Some(finding.needing_consent(format!("lose the backups of {data}")))
    }

    fn name_of(&self, place: Place) -> &str {
        match place {
            Place::Node(node) => self.nodes.get(&node).map_or("a former node", |node| node.name.as_str()),
            Place::Store => "the backup store",
        }
    }
}

/// The error of a removal whose `findings` need a consent that `accepted` lacks. `flag` consents to all of them.
pub fn refusal(findings: &[Finding], accepted: &[String], flag: &str) -> Option<String> {
    let open: Vec<&Finding> = findings.iter().filter(|finding| finding.lacks_consent(accepted)).collect();
    if open.is_empty() {
        return None;
    }

    let mut sentences: Vec<String> = open.iter().take(NAMED_MAX).map(|finding| finding.sentence()).collect();
    let mut names: BTreeSet<String> = open.iter().map(|finding| finding.id()).collect();
    if open.len() > NAMED_MAX {
        sentences.push(format!("and {} more, which the command lists at a terminal", open.len() - NAMED_MAX));
        names = open.iter().map(|finding| finding.code.clone()).collect();
    }
    let flags = String::from_iter(names.iter().map(|name| format!(" --accept {name}")));
    Some(format!("not removed: {}; to give this data up, add {flag}, or only{flags}", sentences.join("; ")))
}

fn is_point(copy: &DataCopy) -> bool {
    matches!(copy.kind, Kind::RestorePoint { .. })
}

/// Such as `2 backups, 1 restore point`.
fn describe_backups(copies: &[&DataCopy]) -> String {
    let backups = copies.iter().filter(|copy| matches!(copy.kind, Kind::Backup(_))).count();
    let points = copies.iter().filter(|copy| is_point(copy)).count();
    let archives = copies.len() - backups - points;

    let mut parts = Vec::new();
    for (count, noun) in [(backups, "backup"), (archives, "archive"), (points, "restore point")] {
        match count {
            0 => {}
            1 => parts.push(format!("1 {noun}")),
            _ => parts.push(format!("{count} {noun}s")),
        }
    }
    parts.join(", ")
}

fn restore_command(data: &Data) -> String {
    let program = program(data.app());
    match data {
        Data::Volume(key) => format!("{program} backups restore {key}"),
        Data::Database(key) => format!("{program} db restore {key} --name NEW"),
    }
}

fn time(at: Timestamp) -> String {
    format_time(at.unix_ms - at.unix_ms % 1000, "UTC")
}
