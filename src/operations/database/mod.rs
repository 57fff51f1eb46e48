//! The operations on databases, and the effects that they share.

mod import;
pub mod password;
pub mod relocation;
pub mod replacement;
mod restore;
mod roll_out;
pub mod swap;

use crate::attempt::{Attempt, Progress, waiting};
use crate::effect::{DatabaseEffect, DatabaseStatus, FromReply, Sql};
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::database::Database;
use nodectl_model::database::admin::LogicalDatabase;
use nodectl_model::ids::AppName;
use nodectl_model::instance::Instance;
use std::sync::Arc;

/// Databases and apps share their names.
pub fn parse_name(text: &str) -> Result<AppName, Error> {
    AppName::new(text).map_err(|error| Error::Invalid(format!("database name {text:?} {}", error.problem)))
}

/// The ready member that takes the database's writes.
pub fn primary_of(state: &ClusterState, database: &Database) -> Result<Arc<Instance>, Error> {
    let key = &database.key;
    let primary =
        database.roles.serving_slot().and_then(|slot| state.member_instances(database).remove(&slot));
    primary.filter(|member| member.is_ready()).cloned().ok_or_else(|| {
        Error::Unavailable(format!("database {key} has no primary: see `nodectl db show {key}`"))
    })
}

impl Attempt {
    pub(crate) fn database_status(&mut self, database: &Arc<Database>) -> Result<DatabaseStatus, Error> {
        self.query(Effect::Database(database.clone(), DatabaseEffect::Status))
    }

    /// Archives the latest commits. Returns the reason if some are not archived.
    pub(crate) fn flush(&mut self, database: &Arc<Database>) -> Result<Option<String>, Error> {
        self.query(Effect::Database(database.clone(), DatabaseEffect::Flush))
    }

    fn select<T: FromReply>(&mut self, database: &Arc<Database>, sql: Sql) -> Result<T, Error> {
        primary_of(&self.state, database)?;
        self.query(Effect::Database(database.clone(), DatabaseEffect::Sql(sql)))
    }

    fn execute(&mut self, database: &Arc<Database>, sql: Sql) -> Result<(), Error> {
        self.select(database, sql)
    }
}

/// The database with this name and id.
fn database_of(attempt: &Attempt, name: &AppName, id: &str) -> Result<Arc<Database>, Error> {
    let database =
        attempt.state.database(&attempt.operation.app_key(name)).filter(|database| database.id == id);
    database.cloned().ok_or_else(|| Error::NotFound(format!("database {name} was removed")))
}

fn await_ready(attempt: &mut Attempt, database: &Arc<Database>) -> Result<Progress, Error> {
    let status = attempt.database_status(database)?;
    match status.state.as_str() {
        "ready" => Ok(Progress::Done),
        "failed" => {
            Err(Error::Conflict(format!("database {} did not start: {}", database.key, status.last_failure)))
        }
        "removing" | "stopped" => {
            Err(Error::Conflict(format!("database {} is {}", database.key, status.state)))
        }
        _ => waiting(status.reason),
    }
}

/// Restores the connection limits that the databases had before they were closed.
fn open(attempt: &mut Attempt, server: &Arc<Database>, databases: &[LogicalDatabase]) -> Result<(), Error> {
    // A superuser may have dropped one meanwhile.
    let present: Vec<LogicalDatabase> = attempt.select(server, Sql::ListDatabases)?;
    let mut closed = databases.to_vec();
    closed.retain(|database| present.iter().any(|it| it.name == database.name));
    attempt.execute(server, Sql::Open(closed))
}
