//! Keeps a copy of the settings in a table, so that a restore gets those of the restored time. Their file is not in
//! the WAL, so a restore would otherwise have the settings of its base backup.

use crate::layout::Layout;
use crate::session::{Session, within};
use crate::{Error, confine, log};
use nodectl_model::database::parameters::Values;
use std::time::{Duration, Instant};

/// In the database `postgres`. Dumps leave this schema out, and the app's role cannot read the table.
const TABLE: &str = "information_schema.nodectl_settings";
/// Short, because the member's report waits for it.
const TIMEOUT: Duration = Duration::from_millis(750);
const RETRY_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Saver {
    saved: Option<Values>,
    failed_at: Option<Instant>,
}

impl Saver {
    /// `primary` is `None` unless this member may write.
    pub async fn update(&mut self, primary: Option<&Session>, values: &Values) {
        let Some(session) = primary else {
            self.saved = None;
            return;
        };
        if self.saved.as_ref() == Some(values) || self.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER)
        {
            return;
        }

        let json = serde_json::to_string(values).expect("strings have a JSON form").replace('\'', "''");
        let sql = format!(
            "CREATE TABLE IF NOT EXISTS {TABLE} (settings text); ALTER TABLE {TABLE} REPLICA IDENTITY FULL; \
             DELETE FROM {TABLE}; INSERT INTO {TABLE} VALUES ('{json}')"
        );
        match within(TIMEOUT, "Postgres", session.execute(&sql)).await {
            Ok(()) => self.saved = Some(values.clone()),
            Err(error) => {
                log(format!("could not save the settings for later restores: {error}"));
                self.saved = None;
                self.failed_at = Some(Instant::now());
            }
        }
    }
}

/// The settings in data that was just recovered. `None` if an earlier version wrote the data.
pub(crate) async fn read(layout: &Layout) -> Result<Option<Values>, Error> {
    let table = confine::run(layout, "postgres", &[&format!("SELECT to_regclass('{TABLE}')")]).await?;
    if table.trim().is_empty() {
        return Ok(None);
    }

    let json = confine::run(layout, "postgres", &[&format!("SELECT settings FROM {TABLE}")]).await?;
    let values = serde_json::from_str::<Values>(&json);
    Ok(values.inspect_err(|error| log(format!("keeping the base backup's settings: {TABLE}: {error}"))).ok())
}
