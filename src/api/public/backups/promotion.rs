//! Keeps a rehearsal from becoming production while the store has newer data than the rehearsal.

use super::source::unreadable;
use crate::{Api, Fault};
use nodectl_controller::archive::catalogue;
use nodectl_controller::backups::Access;
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::copies::program;
use nodectl_model::backup::source::RESTORED;
use nodectl_model::backup::{Backup, Subject};
use nodectl_model::cluster::settings::SettingWrite;

/// An error travels in a header, whose size is limited.
const GAPS_SHOWN: usize = 15;

impl Api {
    /// Returns a warning for each accepted loss. `next` is the store that the cluster is about to take.
    pub(super) async fn check_promotion(
        &self,
        state: &ClusterState,
        next: &Access,
        accepts_data_loss: bool,
    ) -> Result<Vec<String>, Fault> {
        if !state.is_rehearsal() || state.backup_store().is_none_or(|store| store.is_built_in()) {
            return Ok(Vec::new());
        }

        // The rehearsal's own credentials may have expired.
        let original = self.open_backup_store(state)?;
        let access = if original.store.url == next.store.url { next } else { &original };
        let found = self.find_gaps(state, access).await;
        let mut gaps = found.unwrap_or_else(|fault| vec![format!("the newest backups are unknown: {fault}")]);
        if gaps.is_empty() || accepts_data_loss {
            return Ok(gaps);
        }

        let omitted = gaps.split_off(gaps.len().min(GAPS_SHOWN)).len();
        gaps.extend((omitted > 0).then(|| format!("and {omitted} more")));
        Err(Fault::Conflict(format!(
            "this rehearsal is behind the store, so it was not made production: {}. To get everything, run `nodectl \
             cluster restore` again without --read-only; to go on without that data, add --accept-data-loss",
            gaps.join("; ")
        )))
    }

    async fn find_gaps(&self, state: &ClusterState, access: &Access) -> Result<Vec<String>, Fault> {
        let lineage = state.lineage();
        let state_ms = state.restored_at_ms(&state.repository_path(&Subject::Cluster));
        // Production has another identity if it was itself rebuilt after the rehearsal began.
        let is_production = |it: &Backup| it.at_ms > state_ms || lineage.includes(&it.provenance, it.at_ms);
        let mut subjects = vec![Subject::Cluster];
        subjects.extend(state.volumes.keys().cloned().map(Subject::Volume));

        let mut gaps = Vec::new();
        for subject in subjects {
            let path = state.repository_path(&subject);
            let newest = self.list_backups(access, &path).await?.into_iter().rfind(is_production);
            let Some(newest) = newest.filter(|it| it.at_ms > state.restored_at_ms(&path)) else { continue };
            let time = format_time(newest.at_ms, "UTC");
            gaps.push(match subject.volume() {
                None => format!("the cluster's apps, secrets and settings have a newer backup, from {time}"),
                Some(key) => format!(
                    "volume {key} has a newer backup, from {time} (`{} backups restore {key} --id {}`)",
                    program(&key.app),
                    newest.short_id()
                ),
            });
        }

        let databases: Vec<_> = state.databases.values().filter(|it| it.is_archived()).cloned().collect();
        for database in databases {
            let key = &database.key;
            let surveys = catalogue::survey(access, self, &state.archive_directory(key)).await;
            let surveys = surveys.map_err(|failure| unreadable(access, &failure))?;
            let Ok(newest) = catalogue::choose(&surveys, u64::MAX) else { continue };
            if database.pending_source().is_some() {
                gaps.push(format!("database {key} is not restored yet (`{} db show {key}`)", program(key)));
            } else if newest.as_of_ms > state.restored_at_ms(&database.id) {
                gaps.push(format!(
                    "database {key} has newer backups, until {} (`{} db restore {key} --keep-name`)",
                    format_time(newest.as_of_ms, "UTC"),
                    program(key)
                ));
            }
        }
        Ok(gaps)
    }
}

/// The writes that delete the records of a rehearsal's data.
pub(super) fn forget_restored(state: &ClusterState) -> Vec<SettingWrite> {
    state
        .settings_under(RESTORED)
        .map(|(subject, _)| SettingWrite::remove(format!("{RESTORED}{subject}")))
        .collect()
}
