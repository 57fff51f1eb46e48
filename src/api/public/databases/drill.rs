//! The restore drill of a Postgres database: restores its archive into a temporary database, waits until that
//! accepts connections, and removes it.

use super::NewDatabase;
use super::archives::{Archives, new_restore};
use crate::Api;
use futures_util::future::BoxFuture;
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_controller::archive::{NO_NODE, await_copy, catalogue};
use nodectl_model::app::backup::drill::{Drill, DrillTarget, Verdict};
use nodectl_model::database::origin::Purpose;
use nodectl_model::database::rehearsal::DRILL_TIME_MAX;
use nodectl_model::ids::{AppKey, AppName};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The verdict and the reason of a drill that did not pass.
type Stopped = (Verdict, String);

/// Removes the temporary database when it is dropped, so also if the drill is cancelled.
struct Scratch(Api, AppKey);

impl Drop for Scratch {
    fn drop(&mut self) {
        let (api, key) = (self.0.clone(), self.1.clone());
        background::spawn(async move {
            if let Err(error) = api.remove_database(&key, true).await {
                tracing::warn!(%error, database = %key, "could not remove the copy of a drill");
            }
        });
    }
}

impl Api {
    pub(crate) fn drill_database<'a>(&'a self, target: &'a DrillTarget) -> BoxFuture<'a, Drill> {
        Box::pin(async move {
            let began = Instant::now();
            let mut drill =
                Drill { verdict: Verdict::Passed, release: target.release.number.0, ..Drill::default() };
            drill.size_bytes = target.backups().map(|(_, backup)| backup.size_bytes).sum();

            if let Err(stopped) = self.restore_to_scratch(&target.release.app, &mut drill).await {
                (drill.verdict, drill.message) = stopped;
            }
            Drill { finished_at_ms: self.store.now().unix_ms, duration_ms: elapsed_ms(began), ..drill }
        })
    }

    async fn restore_to_scratch(&self, original: &AppKey, drill: &mut Drill) -> Result<(), Stopped> {
        let state = self.store.view().state;
        let Archives { surveys, problem } = self.read_archives(&state, original).await.map_err(not_run)?;
        drill.notes.extend(problem.map(|cause| format!("the newest commits could not be uploaded: {cause}")));

        let failed = |reason: String| (Verdict::Failed, format!("database {original} {reason}"));
        let choice = catalogue::choose(&surveys, u64::MAX).map_err(failed)?;
        drill.backup_at_ms = choice.as_of_ms;
        if let Some(loss) = choice.loss {
            return Err(failed(loss));
        }

        let name = format!("drill-{}", hex::encode(clock::random_bytes::<4>()));
        let key = AppKey { tenant: original.tenant.clone(), app: AppName::new(&name).expect("a DNS label") };
        let new = new_restore(&state, original, key.clone(), choice.survey, None, Purpose::Drill)
            .map_err(not_run)?;

        let _scratch = Scratch(self.clone(), key.clone());
        self.create_database(NewDatabase { members: Some(1), ..new }).await.map_err(not_run)?;
        tokio::select! {
            copied = await_copy(&*self.store, &key) => copied.map_err(|cause| match cause.starts_with(NO_NODE) {
                true => not_run(cause),
                false => (Verdict::Failed, cause),
            }),
            cause = self.follow_scratch(&key, drill) => Err((Verdict::Failed, cause)),
        }
    }

    /// Keeps the drill's times current. Returns only if the recovery fails.
    async fn follow_scratch(&self, key: &AppKey, drill: &mut Drill) -> String {
        let began = Instant::now();
        while began.elapsed() < DRILL_TIME_MAX {
            tokio::time::sleep(POLL_INTERVAL).await;
            let state = self.store.view().state;
            let Some(database) = state.database(key).filter(|it| it.pending_source().is_none()) else {
                drill.restore_ms = elapsed_ms(began);
                continue;
            };

            drill.start_ms = elapsed_ms(began).saturating_sub(drill.restore_ms);
            drill.node = state.member_node(database, 1).map(|node| node.name.to_string()).unwrap_or_default();
            if let Some(exit) =
                state.instances_of(key).find_map(|instance| instance.observed.last_exit.clone())
            {
                return format!("Postgres could not start on the restored data: {exit}");
            }
            if let Some(blocked) = &database.roles.blocked {
                return format!("Postgres could not start on the restored data: {blocked}");
            }
        }
        "the restore did not finish in time".to_owned()
    }
}

fn not_run(reason: impl ToString) -> Stopped {
    (Verdict::NotRun, reason.to_string())
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}
