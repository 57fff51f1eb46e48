//! Reads the cluster file, makes the checks that need no cluster, and gives its values their stored form.

use super::description::{Backups, Database, Description, EAB_KEY_VARIABLE, Ingress, Receiver, Variables};
use super::values::Period;
use nodectl_model::app::alert::parse_team;
use nodectl_model::app::backup::{parse_retention, parse_schedule};
use nodectl_model::app::config::check_variable;
use nodectl_model::backup::Store;
use nodectl_model::database::{Engine, parameters};
use nodectl_model::ids::AppName;
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::manifest::{COUNT_MAX, ManifestError};
use nodectl_model::outside::Declaration;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, DeValue};

pub const FILE_NAME: &str = "nodectl-cluster.toml";
/// Finding the line of an error parses the file again.
const ERRORS_MAX: usize = 100;

/// The default is an empty file.
#[derive(Default)]
pub struct ClusterFile {
    pub path: PathBuf,
    pub wanted: Description,
    text: String,
}

impl ClusterFile {
    pub fn read(path: &Path) -> Result<Self, Vec<ManifestError>> {
        let mut file = Self { path: path.to_owned(), ..Self::default() };
        let text = crate::input::read_manifest(path);
        file.text =
            text.map_err(|error| vec![file.error_at(0, format!("could not read the file: {error}"))])?;

        // The error's own text would quote the line, which may have a password.
        let mut wanted = toml::from_str::<Description>(&file.text).map_err(|error| {
            let message = error.message().trim().replace('\n', ", ").replacen(" field `", " key `", 1);
            vec![file.error_at(error.span().map_or(0, |span| span.start), message)]
        })?;

        let mut errors = Errors::of(&file);
        normalize(&mut wanted, &mut errors);
        errors.finish()?;
        Ok(Self { wanted, ..file })
    }

    /// An error at the line of a key, or else of the nearest table above it.
    pub fn error(&self, path: &[&str], problem: impl Display) -> ManifestError {
        let (document, _) = DeTable::parse_recoverable(&self.text);
        let mut table = document.get_ref();
        let mut offset = 0;
        for name in path {
            let Some((key, value)) = table.get_key_value(*name) else { break };
            offset = key.span().start;
            let DeValue::Table(inner) = value.get_ref() else { break };
            table = inner;
        }

        let key = path.join(".");
        let message = format!("{key}: {problem}");
        ManifestError { key, ..self.error_at(offset, message) }
    }

    fn error_at(&self, offset: usize, message: String) -> ManifestError {
        let line = 1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        ManifestError { file: self.path.display().to_string(), line, key: String::new(), message }
    }
}

/// Collects the errors of a file, so that they are reported together.
pub struct Errors<'a> {
    file: &'a ClusterFile,
    pub found: Vec<ManifestError>,
}

impl<'a> Errors<'a> {
    pub fn of(file: &'a ClusterFile) -> Self {
        Self { file, found: Vec::new() }
    }

    pub fn add(&mut self, path: &[&str], problem: impl Display) {
        if self.found.len() < ERRORS_MAX {
            self.found.push(self.file.error(path, problem));
        }
    }

    /// Records a failure, and returns `None` for it.
    pub fn check<T>(&mut self, path: &[&str], result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|problem| self.add(path, problem)).ok()
    }

    pub fn finish(mut self) -> Result<(), Vec<ManifestError>> {
        self.found.sort_by_key(|error| (error.file.clone(), error.line));
        if self.found.is_empty() { Ok(()) } else { Err(self.found) }
    }
}

fn normalize(wanted: &mut Description, errors: &mut Errors<'_>) {
    check_names(wanted, errors);
    if let Some(backups) = &mut wanted.backups {
        normalize_backups(backups, errors);
    }
    if let Some(ingress) = &mut wanted.ingress {
        normalize_ingress(ingress, errors);
    }
    for (name, receiver) in &mut wanted.receiver {
        normalize_receiver(name, receiver, errors);
    }
    for (name, database) in &mut wanted.database {
        normalize_database(name, database, errors);
    }

    for (name, service) in &wanted.outside {
        errors.check(&["outside", name], Declaration::from(service.to_wire()).check());
    }
    for (name, variables) in &wanted.config {
        check_variables(&["config", name], variables, errors);
    }
    for (name, _) in wanted.project.iter().filter(|(_, project)| project.files.is_empty()) {
        errors.add(&["project", name, "files"], "name at least one Compose file");
    }
    for (name, app) in &wanted.app {
        check_variables(&["app", name, "config"], &app.config, errors);
        for (process, _) in app.scale.iter().filter(|(_, count)| **count > COUNT_MAX) {
            errors.add(&["app", name, "scale", process], format!("the limit is {COUNT_MAX}"));
        }
    }
}

fn check_names(wanted: &Description, errors: &mut Errors<'_>) {
    let tables: [(&str, Vec<&String>); 7] = [
        ("tenant", wanted.tenant.keys().collect()),
        ("receiver", wanted.receiver.keys().collect()),
        ("outside", wanted.outside.keys().collect()),
        ("config", wanted.config.keys().collect()),
        ("database", wanted.database.keys().collect()),
        ("project", wanted.project.keys().collect()),
        ("app", wanted.app.keys().collect()),
    ];
    for (table, names) in tables {
        for name in names {
            if let Err(error) = AppName::new(name) {
                errors.add(&[table, name], format!("the name {}", error.problem));
            }
        }
    }
}

fn check_variables(table: &[&str], variables: &Variables, errors: &mut Errors<'_>) {
    for (name, value) in variables {
        let mut path = table.to_vec();
        path.push(name);
        errors.check(&path, check_variable(name, &value.0));
    }
}

fn normalize_backups(backups: &mut Backups, errors: &mut Errors<'_>) {
    let located = Store::locate(&backups.store, &backups.endpoint, &backups.region, &backups.ca);
    if let Some(store) = errors.check(&["backups"], located) {
        backups.store = store.url;
        backups.endpoint = store.endpoint;
        backups.region = store.region;
    }

    let defaults = Store::default();
    let schedule = parse_schedule(backups.schedule.as_deref().unwrap_or(&defaults.schedule));
    backups.schedule = errors.check(&["backups", "schedule"], schedule);
    let retention = *backups.retention.get_or_insert(Period(defaults.retention_ms));
    errors.check(&["backups", "retention"], parse_retention(&String::from(retention)));
}

fn normalize_ingress(ingress: &mut Ingress, errors: &mut Errors<'_>) {
    let key_of = |option: IngressOption| option.name().replace('-', "_");
    for (key, value) in ingress.iter_mut() {
        let path = ["ingress", key.as_str()];
        let normal = match IngressOption::all().find(|option| key_of(*option) == *key) {
            Some(_) if value.0.is_empty() => continue,
            Some(IngressOption::AcmeCa) => {
                errors.check(&path, nodectl_pki::public::certificates_only(value.0.as_bytes()))
            }
            Some(option) => errors.check(&path, option.normalize(&value.0)),
            None if key == EAB_KEY_VARIABLE => {
                check_secret_name(&path, &value.0, errors);
                continue;
            }
            None => {
                let known: Vec<String> = IngressOption::all().map(key_of).collect();
                errors.add(
                    &path,
                    format!("unknown key, expected one of `{}`, `{EAB_KEY_VARIABLE}`", known.join("`, `")),
                );
                continue;
            }
        };
        if let Some(normal) = normal {
            value.0 = normal;
        }
    }

    ingress.retain(|_, value| !value.0.is_empty());
    if ingress.contains_key("acme_eab_kid") != ingress.contains_key(EAB_KEY_VARIABLE) {
        errors.add(&["ingress"], format!("give both acme_eab_kid and {EAB_KEY_VARIABLE}, or neither"));
    }
}

fn normalize_receiver(name: &str, receiver: &mut Receiver, errors: &mut Errors<'_>) {
    if !["webhook", "slack", "email", "heartbeat"].contains(&receiver.kind.as_str()) {
        errors.add(&["receiver", name, "kind"], "use webhook, slack, email or heartbeat");
    }
    check_secret_name(&["receiver", name, "url_env"], &receiver.url_env, errors);
    if let Some(variable) = &receiver.password_env {
        check_secret_name(&["receiver", name, "password_env"], variable, errors);
    }

    let teams = receiver.teams.iter().map(|team| parse_team(team));
    receiver.teams = teams.filter_map(|team| errors.check(&["receiver", name, "teams"], team)).collect();
    let default_ms = if receiver.kind == "heartbeat" { 60_000 } else { 3_600_000 };
    receiver.interval = receiver.interval.or(Some(Period(default_ms)));
}

/// Never repeats the value, which may be the secret itself.
fn check_secret_name(path: &[&str], name: &str, errors: &mut Errors<'_>) {
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_') {
        errors.add(
            path,
            "must name an environment variable, such as \"SLACK_URL\"; its value stays out of this file",
        );
    }
}

fn normalize_database(name: &str, database: &mut Database, errors: &mut Errors<'_>) {
    if let Some(members) = database.members {
        errors.check(&["database", name, "members"], database.engine.check_members(members));
    }
    let Some(settings) = &mut database.settings else { return };

    let path = ["database", name, "settings"];
    if database.engine != Engine::Postgres {
        errors.add(&path, "only Postgres has settings");
    }
    let count = settings.len();
    *settings = settings.iter().map(|(key, value)| (key.to_ascii_lowercase(), value.clone())).collect();
    if settings.len() != count {
        errors.add(&path, "two names differ only in case: keep one");
    }
    let values = settings.iter().map(|(key, value)| (key.clone(), value.0.clone())).collect();
    errors.check(&path, parameters::check(&values));
}
