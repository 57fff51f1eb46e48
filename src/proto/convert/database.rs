//! Protobuf conversions for databases, whose records and changes are stored as JSON.

use super::command::{steps_from_wire, steps_to_wire};
use super::{Error, name, required};
use crate::v1;
use nodectl_model::command::Action;
use nodectl_model::database::own::OwnName;
use nodectl_model::database::{Change, Database, DatabaseUse};
use nodectl_model::ids::{AppKey, AppName};

impl From<&Database> for v1::DatabaseRecord {
    fn from(database: &Database) -> Self {
        Self { json: serde_json::to_string(database).expect("a database serializes to JSON") }
    }
}

impl TryFrom<v1::DatabaseRecord> for Database {
    type Error = Error;
    fn try_from(record: v1::DatabaseRecord) -> Result<Self, Error> {
        serde_json::from_str(&record.json).map_err(|error| Error::unknown("json", error.to_string()))
    }
}

impl From<&DatabaseUse> for v1::DatabaseUse {
    fn from(entry: &DatabaseUse) -> Self {
        Self {
            database: entry.database.to_string(),
            variable: entry.variable.clone(),
            own: entry.own.as_ref().map(ToString::to_string),
        }
    }
}

impl TryFrom<v1::DatabaseUse> for DatabaseUse {
    type Error = Error;
    fn try_from(entry: v1::DatabaseUse) -> Result<Self, Error> {
        let own = entry.own.as_deref().map(OwnName::new).transpose();
        Ok(Self {
            database: name(AppName::new(&entry.database), "database")?,
            variable: entry.variable,
            own: own.map_err(|problem| Error::unknown("own", problem))?,
        })
    }
}

pub(super) fn change_to_wire(app: &AppKey, change: &Change, steps: &[Action]) -> v1::ChangeDatabase {
    v1::ChangeDatabase {
        app: Some(app.into()),
        change_json: serde_json::to_string(change).expect("a change serializes to JSON"),
        steps: steps_to_wire(steps),
    }
}

pub(super) fn change_from_wire(wire: v1::ChangeDatabase) -> Result<Action, Error> {
    let change: Change = serde_json::from_str(&wire.change_json)
        .map_err(|error| Error::unknown("change_json", error.to_string()))?;

    Ok(Action::ChangeDatabase {
        app: required(wire.app, "app")?,
        change: Box::new(change),
        steps: steps_from_wire(wire.steps)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::database::{Engine, Origin};
    use nodectl_scheduler::testing::key;

    #[test]
    fn change_round_trips_with_its_steps_and_an_unknown_one_is_from_a_newer_version() {
        let database = Database::new(key("main"), "7".into(), Engine::Postgres, 18, 3, Origin::Empty);
        let (change, steps) =
            (Change::Create(Box::new(database)), vec![Action::Promote { app: key("main") }]);

        let wire = change_to_wire(&key("main"), &change, &steps);
        assert_eq!(change_from_wire(wire.clone()), Ok(change.of(&key("main"), steps)));

        let newer = v1::ChangeDatabase { change_json: "\"shard\"".into(), ..wire };
        assert!(change_from_wire(newer).unwrap_err().newer);
    }
}
