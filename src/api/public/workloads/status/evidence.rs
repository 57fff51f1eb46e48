//! The part of plain `why` that asks the app's databases and reads its logs.

use crate::public::workloads::target;
use crate::{Api, auth};
use futures_util::future::join_all;
use nodectl_controller::history::reliance;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::copies::program;
use nodectl_model::database::activity::Activity;
use nodectl_model::ids::{AppKey, TenantName};

/// A faster statement that happens to be running explains nothing.
const SLOW_MS_MIN: u64 = 1000;

impl Api {
    /// Sentences about locks, slow statements, a full Valkey and new errors. Empty if `text` names no app.
    pub(crate) async fn explain_evidence(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        text: &str,
    ) -> Vec<String> {
        let Ok(target) = target::parse(text) else { return Vec::new() };
        let key = AppKey { tenant: tenant.clone(), app: target.app.clone() };
        let Some(app) = state.app(&key).filter(|_| auth::sees_app(&key)) else { return Vec::new() };

        let mut keys = reliance::databases(state, app);
        keys.retain(|other| *other != key && other.tenant == key.tenant && auth::sees_app(other));
        keys.push(key.clone());
        let mut samples = Vec::new();
        for database in keys.iter().filter_map(|key| state.database(key)) {
            samples.push(async move { (&database.key, self.database_activity(state, database).await) });
        }
        let (samples, errors) = tokio::join!(join_all(samples), self.current_log_errors(state, app));

        // The rest of `why` reports a database that does not answer.
        let mut lines = Vec::new();
        for (database, activity) in samples {
            lines.extend(activity.iter().flat_map(|activity| describe(database, activity)));
        }
        match errors {
            Ok(mut errors) => {
                errors.retain(|errors| {
                    target.process.as_ref().is_none_or(|name| name.as_str() == errors.process)
                });
                lines.extend(errors.iter().map(|errors| format!("{key}/{}", errors.describe())));
                lines.extend(errors.first().map(|_| {
                    format!("`{} why {key} --since 1h` shows the changes that came before it", program(&key))
                }));
            }
            Err(error) => lines.push(format!("could not search the logs of {key}: {error}")),
        }
        lines
    }
}

fn describe(key: &AppKey, activity: &Activity) -> Vec<String> {
    let nodectl = program(key);
    let mut lines = Vec::new();
    for blocker in &activity.blockers {
        lines.push(format!("database {key}: {}", blocker.describe()));
        lines.push(format!(
            "`{nodectl} db kill {key} {}` ends that session, and rolls back its transaction",
            blocker.pid
        ));
    }

    let slowest = activity.statements.first().filter(|statement| statement.duration_ms >= SLOW_MS_MIN);
    lines.extend(
        slowest.map(|statement| format!("database {key} has a slow statement: {}", statement.describe())),
    );
    lines.extend(activity.memory.filter(|memory| memory.is_short(false)).map(|memory| {
        format!(
            "database {key}: {}; delete keys, or run `{nodectl} db resize {key} --memory SIZE`",
            memory.describe()
        )
    }));
    lines
}
