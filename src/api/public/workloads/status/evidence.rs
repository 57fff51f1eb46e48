//! The part of plain `why` that asks the app's databases and reads its logs.

use crate::{Api, auth};
use futures_util::future::join_all;
use nodectl_controller::alert::{DATABASE_LOCKED, DATABASE_MEMORY};
use nodectl_controller::history::reliance;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::volume::copies::program;
use nodectl_model::database::activity::Activity;
use nodectl_model::finding::Finding;
use nodectl_model::ids::{AppKey, ProcessName};

/// A faster statement that happens to be running explains nothing.
const SLOW_MS_MIN: u64 = 1000;

impl Api {
    /// Locks, slow statements, a full Valkey, and the new errors of the app or of one `process`.
    pub(super) async fn explain_evidence(
        &self,
        state: &ClusterState,
        app: &App,
        process: Option<&ProcessName>,
    ) -> Vec<Finding> {
        let key = &app.key;
        let mut keys = reliance::databases(state, app);
        keys.retain(|other| other != key && other.tenant == key.tenant && auth::sees_app(other));
        keys.push(key.clone());
        let mut samples = Vec::new();
        for database in keys.iter().filter_map(|key| state.database(key)) {
            samples.push(async move { (&database.key, self.database_activity(state, database).await) });
        }
        let (samples, errors) = tokio::join!(join_all(samples), self.current_log_errors(state, app));

        // The rest of `why` reports a database that does not answer.
        let mut findings = Vec::new();
        for (database, activity) in samples {
            findings.extend(activity.iter().flat_map(|activity| describe(database, activity)));
        }
        match errors {
            Ok(mut errors) => {
                errors.retain(|errors| process.is_none_or(|name| name.as_str() == errors.process));
                let lines: Vec<String> =
                    errors.iter().map(|errors| format!("{key}/{}", errors.describe())).collect();
                if !lines.is_empty() {
                    let advice = format!(
                        "`{} why {key} --since 1h` shows the changes that came before it",
                        program(key)
                    );
                    let text = format!("{}\n{advice}", lines.join("\n"));
                    findings.push(Finding::warning(key, text).with_code("new-errors"));
                }
            }
            Err(error) => {
                let text = format!("could not search the logs of {key}: {error}");
                findings.push(Finding::note(key, text).with_code("logs-unavailable"));
            }
        }
        findings
    }
}

fn describe(key: &AppKey, activity: &Activity) -> Vec<Finding> {
    let nodectl = program(key);
    let mut findings = Vec::new();
    for blocker in &activity.blockers {
        let text = format!(
            "database {key}: {}\n`{nodectl} db kill {key} {}` ends that session, and rolls back its transaction",
            blocker.describe(),
            blocker.pid
        );
        findings.push(Finding::warning(key, text).with_code(DATABASE_LOCKED));
    }

    if let Some(slowest) =
        activity.statements.first().filter(|statement| statement.duration_ms >= SLOW_MS_MIN)
    {
        let text = format!("database {key} has a slow statement: {}", slowest.describe());
        findings.push(Finding::warning(key, text).with_code("slow-statement"));
    }
    if let Some(memory) = activity.memory.filter(|memory| memory.is_short(false)) {
        let text = format!(
            "database {key}: {}; delete keys, or run `{nodectl} db resize {key} --memory SIZE`",
            memory.describe()
        );
        findings.push(Finding::warning(key, text).with_code(DATABASE_MEMORY));
    }
    findings
}
