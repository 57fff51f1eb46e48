//! The Postgres settings that users give a database, with `db set` or `ALTER SYSTEM`.
//!
//! The leader sends them to every member. A member checks them, reloads, and reports its [`Progress`];
//! [`Parameters::step`] then restarts the members if a setting needs it, or returns to the previous values.

use super::Database;
use super::protocol::{Report, State};
use crate::cluster::records::DATABASE_PARAMETERS;
use crate::cluster::settings::SettingChange;
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Followed by a database's id.
pub const PREFIX: &str = "database/parameters/";
/// They must fit into a member's record and into its report, also with every character escaped.
const BYTES_MAX: usize = 8 * 1024;

/// The settings that replication, backups and the supervisor depend on.
const RESERVED: &str = "archive_mode config_file data_directory data_sync_retry external_pid_file fsync \
    full_page_writes hba_file hot_standby ident_file include include_dir include_if_exists listen_addresses \
    log_destination logging_collector max_replication_slots max_slot_wal_keep_size max_wal_senders \
    password_encryption port primary_conninfo primary_slot_name promote_trigger_file recovery_min_apply_delay \
    restart_after_crash restore_command synchronous_commit synchronous_standby_names unix_socket_directories \
    wal_keep_size wal_log_hints wal_receiver_create_temp_slot wal_receiver_status_interval wal_receiver_timeout \
    wal_retrieve_retry_interval";

/// By name, in lower case.
pub type Values = BTreeMap<String, String>;

/// The record of a database's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Parameters {
    pub current: Revision,
    pub stage: Stage,
    /// The values to return to, until all members run with the current ones.
    pub previous: Option<Values>,
    /// The reason that the last change failed.
    pub failure: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// 0 until the first change. The members then keep the settings that came with their data.
    pub number: u64,
    pub values: Values,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    #[default]
    Settled,
    /// The members check and load the values. `ALTER SYSTEM` leaves the time of a restart to its user.
    Loading {
        may_restart: bool,
    },
    AwaitingRestart,
    Restarting,
}

/// A member's report on its settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The number of the last revision that it has checked.
    pub revision: u64,
    pub effect: Effect,
    /// All values, if `ALTER SYSTEM` has changed some since that revision.
    pub altered: Option<Values>,
    /// The reason that it undid the last `ALTER SYSTEM`.
    pub undone: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Postgres is not running.
    #[default]
    Unknown,
    Loaded,
    NeedsRestart,
    Refused(String),
}

/// The leader's next change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub parameters: Parameters,
    pub restarts: bool,
    pub event: Option<String>,
}

/// Checks the values as far as that needs no Postgres.
///
/// # Errors
/// The setting, and the reason that it is refused.
pub fn check(values: &Values) -> Result<(), String> {
    for (name, value) in values {
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'.');
        if !name.starts_with(|first: char| first.is_ascii_lowercase() || first == '_')
            || !name.bytes().all(is_allowed)
        {
            return Err(format!("{name:?} is not the name of a Postgres setting"));
        }
        if is_reserved(name, value) {
            return Err(format!("{name} cannot be changed, because failover and backups depend on it"));
        }
        if value.chars().any(char::is_control) {
            return Err(format!("the value of {name} has a line break or another control character"));
        }
    }

    let bytes: usize = values.iter().map(|(name, value)| name.len() + value.len() + 6).sum();
    if bytes > BYTES_MAX {
        return Err(format!("the settings take {bytes} bytes, and the limit is {BYTES_MAX}"));
    }
    Ok(())
}

pub fn is_reserved(name: &str, value: &str) -> bool {
    RESERVED.split(' ').any(|reserved| reserved == name)
        || name.starts_with("recovery_target")
        || (name == "wal_level" && value.eq_ignore_ascii_case("minimal"))
}

/// The names whose values differ, or that only one of the two has.
pub fn differing<'a>(old: &'a Values, new: &'a Values) -> impl Iterator<Item = &'a str> {
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    new.keys().filter(|name| old.get(*name) != new.get(*name)).chain(removed).map(String::as_str)
}

impl Parameters {
    /// The record at the start of a change.
    pub fn changed_to(&self, values: Values, may_restart: bool) -> Self {
        // Values that no member has tried yet are nothing to return to.
        let is_untried = matches!(self.stage, Stage::Loading { .. } | Stage::Restarting);
        let tried = self.previous.as_ref().filter(|_| is_untried).unwrap_or(&self.current.values);

        Self {
            current: Revision { number: self.current.number + 1, values },
            stage: Stage::Loading { may_restart },
            previous: Some(tried.clone()),
            failure: None,
        }
    }

    pub fn is_changing(&self) -> bool {
        matches!(self.stage, Stage::Loading { .. } | Stage::Restarting)
    }

    /// `reports` are by slot. `is_whole`: every member has reported, and none waits for a restart.
    pub fn step(
        &self,
        reports: &BTreeMap<u32, Report>,
        primary: Option<u32>,
        is_whole: bool,
    ) -> Option<Step> {
        let of_primary = primary.and_then(|slot| self.progress_in(reports.get(&slot)?));
        if let Some(values) = of_primary.and_then(|progress| progress.altered.as_ref()) {
            return self.adopt(values);
        }

        // A member without data gets the values before it starts.
        let with_data =
            reports.values().filter(|report| !matches!(report.state, State::Empty | State::Copying));
        let effects: Vec<&Effect> = with_data.map(|report| self.effect_in(report)).collect();
        let refusal = effects.iter().find_map(|effect| match effect {
            Effect::Refused(reason) => Some(reason),
            _ => None,
        });
        let is_known = primary.is_some_and(|slot| reports.contains_key(&slot))
            && !effects.is_empty()
            && !effects.contains(&&Effect::Unknown);
        let needs_restart = effects.contains(&&Effect::NeedsRestart);

        let stage = match (self.stage, refusal) {
            (Stage::Settled, _) => return None,
            (_, Some(reason)) => return Some(self.revert(reason)),
            _ if !is_known => return None,
            (Stage::Loading { may_restart: true }, _) if needs_restart => Stage::Restarting,
            (Stage::Loading { .. }, _) if needs_restart => Stage::AwaitingRestart,
            (Stage::Loading { .. }, _) => Stage::Settled,
            _ if is_whole && !needs_restart => Stage::Settled,
            _ => return None,
        };
        let previous = self.previous.clone().filter(|_| stage != Stage::Settled);
        let parameters = Self { stage, previous, ..self.clone() };
        Some(Step { parameters, restarts: stage == Stage::Restarting, event: None })
    }

    fn progress_in<'a>(&self, report: &'a Report) -> Option<&'a Progress> {
        report.parameters.as_ref().filter(|progress| progress.revision == self.current.number)
    }

    fn effect_in<'a>(&self, report: &'a Report) -> &'a Effect {
        match self.progress_in(report) {
            Some(progress) => &progress.effect,
            // The restart replaces its supervisor of version 0.3.
            None if report.parameters.is_none() => &Effect::NeedsRestart,
            None => &Effect::Unknown,
        }
    }

    /// The report comes from a tenant's container, so its values are checked again.
    fn adopt(&self, values: &Values) -> Option<Step> {
        let names: Vec<&str> = differing(&self.current.values, values).collect();
        if names.is_empty() || check(values).is_err() {
            return None;
        }

        let parameters = self.changed_to(values.clone(), self.stage == Stage::Loading { may_restart: true });
        let event = format!("took over the primary's settings for all members: {}", names.join(", "));
        Some(Step { parameters, restarts: false, event: Some(event) })
    }

    fn revert(&self, reason: &str) -> Step {
        let failure = Some(reason.to_owned());
        let parameters = match &self.previous {
            Some(values) => {
                let reverted = self.changed_to(values.clone(), self.stage == Stage::Restarting);
                Self { previous: None, failure, ..reverted }
            }
            None => Self { stage: Stage::Settled, failure: self.failure.clone().or(failure), ..self.clone() },
        };
        Step { parameters, restarts: false, event: Some("undid a change of its settings".to_owned()) }
    }

    /// Refused if the record in `state` has changed since.
    pub fn write(&self, state: &ClusterState, database: &Database) -> SettingChange {
        let key = format!("{PREFIX}{}", database.id);
        let version = state.setting_version(&key);
        DATABASE_PARAMETERS.set(key, self).if_version(version)
    }
}

impl ClusterState {
    /// `None` if the record is unreadable, which must not count as having no settings.
    pub fn database_parameters(&self, database: &Database) -> Option<Parameters> {
        self.read(&DATABASE_PARAMETERS, &format!("{PREFIX}{}", database.id))
            .ok()
            .map(Option::unwrap_or_default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, &str)]) -> Values {
        pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    }

    fn report(progress: Option<Progress>) -> Report {
        Report { state: State::Starting, parameters: progress, ..Report::default() }
    }

    fn step(parameters: &Parameters, effects: [Effect; 2], is_whole: bool) -> Option<Step> {
        let revision = parameters.current.number;
        let reports =
            effects.map(|effect| report(Some(Progress { revision, effect, ..Progress::default() })));
        parameters.step(&(1..).zip(reports).collect(), Some(1), is_whole)
    }

    fn requested() -> Parameters {
        let current = Revision { number: 1, values: values(&[("work_mem", "8MB")]) };
        Parameters { current, ..Parameters::default() }
            .changed_to(values(&[("max_connections", "300")]), true)
    }

    #[test]
    fn reserved_and_malformed_settings_are_refused() {
        assert_eq!(check(&values(&[("wal_level", "logical"), ("app.name", "it's")])), Ok(()));
        for (name, value, cause) in [
            ("fsync", "off", "failover and backups depend on it"),
            ("wal_level", "Minimal", "failover and backups depend on it"),
            ("include", "/etc/passwd", "cannot be changed"),
            ("work mem", "1", "is not the name"),
            ("", "1", "is not the name"),
            ("work_mem", "1\nfsync = off", "line break"),
            ("app.text", "x".repeat(9000).as_str(), "the limit is 8192"),
        ] {
            assert!(check(&values(&[(name, value)])).unwrap_err().contains(cause), "{name}");
        }
    }

    #[test]
    fn members_restart_only_once_all_have_loaded_a_setting_that_needs_it() {
        let loading = requested();
        assert_eq!(step(&loading, [Effect::NeedsRestart, Effect::Unknown], true), None);
        let reloaded = step(&loading, [Effect::Loaded, Effect::Loaded], true).unwrap();
        assert_eq!((reloaded.parameters.stage, reloaded.restarts), (Stage::Settled, false));

        let Step { parameters, restarts, .. } =
            step(&loading, [Effect::NeedsRestart, Effect::Loaded], true).unwrap();
        assert!(restarts);
        assert_eq!(step(&parameters, [Effect::NeedsRestart, Effect::Loaded], true), None);
        assert_eq!(step(&parameters, [Effect::Loaded, Effect::Loaded], false), None);
        let done = step(&parameters, [Effect::Loaded, Effect::Loaded], true).unwrap().parameters;
        assert_eq!((done.stage, done.previous), (Stage::Settled, None));
    }

    #[test]
    fn refusal_restores_the_previous_values_once() {
        let refused = || [Effect::Loaded, Effect::Refused("no such library".into())];
        let reverted = step(&requested(), refused(), true).unwrap().parameters;
        assert_eq!(reverted.current, Revision { number: 3, values: values(&[("work_mem", "8MB")]) });
        assert_eq!(reverted.failure.as_deref(), Some("no such library"));

        let settled = step(&reverted, refused(), true).unwrap().parameters;
        assert_eq!((settled.stage, &settled.current), (Stage::Settled, &reverted.current));
        assert_eq!(step(&settled, refused(), true), None);
    }

    #[test]
    fn alter_system_on_the_primary_is_adopted_without_a_restart() {
        let altered = |name: &str| {
            let progress = Progress { altered: Some(values(&[(name, "300")])), ..Progress::default() };
            BTreeMap::from([(1, report(Some(progress)))])
        };
        assert_eq!(Parameters::default().step(&altered("max_connections"), Some(2), true), None);
        assert_eq!(Parameters::default().step(&altered("port"), Some(1), true), None);

        let adopted =
            Parameters::default().step(&altered("max_connections"), Some(1), true).unwrap().parameters;
        assert_eq!(adopted.current.values, values(&[("max_connections", "300")]));
        let next = step(&adopted, [Effect::NeedsRestart, Effect::NeedsRestart], true).unwrap();
        assert_eq!((next.parameters.stage, next.restarts), (Stage::AwaitingRestart, false));
    }

    #[test]
    fn supervisor_that_knows_no_settings_is_restarted() {
        let reports = BTreeMap::from([(1, report(None))]);
        assert!(requested().step(&reports, Some(1), true).unwrap().restarts);
        assert_eq!(Parameters::default().step(&reports, Some(1), true), None);
    }
}
