//! Plans the return of a database to a restore point, as `db restore --keep-name` does for a time.

use super::archives::{Archives, new_restore};
use crate::{Api, Fault};
use nodectl_base::clock;
use nodectl_controller::archive::catalogue::Survey;
use nodectl_model::ClusterState;
use nodectl_model::backup::restore_point::DatabasePoint;
use nodectl_model::database::Origin;
use nodectl_model::database::origin::Purpose;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::operation::{DatabaseReplacement, DatabaseRestore};
use nodectl_operations::database::swap;

impl Api {
    pub(crate) async fn plan_return_to(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        point: &DatabasePoint,
        as_of_ms: u64,
    ) -> Result<DatabaseReplacement, Fault> {
        let key = AppKey { tenant: tenant.clone(), app: point.name.clone() };
        let database = state.database(&key).ok_or_else(|| {
            Fault::Conflict(format!(
                "database {key} was removed: bring it back with `nodectl db restore {key}`, and try again"
            ))
        })?;
        swap::check(state, database)?;
        let previous = swap::previous_name(state, &key, "")?;

        // The point names its archive, because a time alone is ambiguous once the data has been replaced.
        let Archives { mut surveys, .. } = self.read_archives(state, &key).await?;
        if surveys.iter().all(|survey| survey.path != point.archive) {
            self.add_earlier_archives(state, &key, &mut surveys).await;
        }
        let survey = surveys.iter().find(|survey| covers(survey, point)).ok_or_else(|| {
            Fault::Conflict(format!(
                "the backups of database {key} no longer cover the restore point: see `nodectl db backups {key}`"
            ))
        })?;
        let target = AppKey { tenant: tenant.clone(), app: previous.clone() };
        let new = new_restore(state, &key, target, survey, point.at_us, Purpose::Kept)?;
        let Origin::Copy(backup) = new.origin else {
            return Err(Fault::Internal("the restore has no source".into()));
        };

        let restore = DatabaseRestore {
            backup,
            as_of_ms,
            warnings: Vec::new(),
            closes_first: false,
            is_of_current_data: new.like.is_some(),
            members: (state.intended_members(database) == 1).then_some(1),
            memory_bytes: None,
            cpu_milli: None,
        };
        let id = format!("{:032x}", clock::random_u128());
        Ok(DatabaseReplacement {
            keeps_name: true,
            was_stopped: state.app(&key).is_some_and(|app| app.stopped),
            restore: Some(Box::new(restore)),
            ..DatabaseReplacement::new(database, previous, id, String::new())
        })
    }
}

/// An idle database uploads nothing, so its last window may end before the point, and still have all commits.
fn covers(survey: &Survey, point: &DatabasePoint) -> bool {
    let at_ms = point.at_us.map_or(u64::MAX, |at_us| at_us / 1000);
    let is_within = survey.windows.iter().any(|it| (it.from_ms..=it.until_ms).contains(&at_ms));
    let is_after_last = survey.windows.last().is_some_and(|last| last.until_ms < at_ms);
    let has_all_commits = survey.reach >= point.end && survey.unreachable_ms.is_none();
    survey.path == point.archive && (is_within || (is_after_last && has_all_commits))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::AppName;
    use nodectl_proto::v1::RestoreWindow;

    #[test]
    fn archive_covers_a_point_in_a_window_or_at_its_end() {
        let window = |from_ms, until_ms| RestoreWindow { from_ms, until_ms };
        let survey = Survey {
            path: "a".into(),
            windows: vec![window(10, 20), window(30, 40)],
            reach: Some((1, 500)),
            ..Survey::default()
        };
        for (archive, at_ms, lsn, expected) in [
            ("a", Some(15), 100, true),
            ("b", Some(15), 100, false),
            ("a", Some(5), 50, false),
            ("a", Some(25), 200, false),
            ("a", Some(90), 500, true),
            ("a", Some(90), 600, false),
            ("a", None, 400, true),
        ] {
            let point = DatabasePoint {
                name: AppName::new("main").unwrap(),
                archive: archive.into(),
                at_us: at_ms.map(|at_ms| at_ms * 1000),
                end: Some((1, lsn)),
            };
            assert_eq!(covers(&survey, &point), expected, "{point:?}");
        }
    }
}
