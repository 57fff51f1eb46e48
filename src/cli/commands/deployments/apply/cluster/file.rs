//! Reads the cluster file, makes the checks that need no cluster, and gives its values their stored form.

use super::description::{Backups, Database, Description, EAB_KEY_VARIABLE, Ingress, Receiver, Variables};
use super::values::Period;
use crate::input;
use nodectl_model::app::alert::parse_team;
use nodectl_model::app::backup::{parse_retention, parse_schedule};
use nodectl_model::app::config::check_variable;
use nodectl_model::backup::{Store, built_in};
use nodectl_model::database::{Engine, parameters};
use nodectl_model::ids::AppName;
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::manifest::{COUNT_MAX, ManifestError, merge_tables};
use nodectl_model::outside::Declaration;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use toml::de::DeTable;

pub const FILE_NAME: &str = "nodectl-cluster.toml";
/// Finding the line of an error parses the file again.
const ERRORS_MAX: usize = 100;
/// As in a manifest. Each one costs a full check of the file.
const ENVIRONMENTS_MAX: usize = 30;
const ENVIRONMENT: &str = "environment";

/// The default is an empty file.
#[derive(Default)]
pub struct ClusterFile {
    pub path: PathBuf,
    /// The tables of the selected environment.
    pub wanted: Description,
    /// The tables without overrides, and in each environment.
    variants: BTreeMap<Option<String>, Description>,
    environment: Option<String>,
    text: String,
}

impl ClusterFile {
    pub fn read(path: &Path) -> Result<Self, Vec<ManifestError>> {
        let mut file = Self { path: path.to_owned(), ..Self::default() };
        file.text = input::read_manifest(path).map_err(|error| vec![input::manifest_error(path, &error)])?;

        for environment in std::iter::once(None).chain(file.tables()?.environment.into_keys().map(Some)) {
            file.environment = environment;
            let mut tables = file.tables()?;
            let mut errors = Errors::of(&file);
            check_environment(&file, &tables, &mut errors);
            normalize(&mut tables, &mut errors);
            errors.finish()?;
            file.variants.insert(file.environment.clone(), tables);
        }
        Ok(file.in_environment(None))
    }

    /// Selects an environment. One that the file does not define has no overrides.
    pub fn in_environment(self, environment: Option<&str>) -> Self {
        Self {
            wanted: self.variant(environment).clone(),
            environment: environment.map(str::to_owned),
            ..self
        }
    }

    /// The tables in an environment.
    pub fn variant(&self, environment: Option<&str>) -> &Description {
        let found = self.variants.get(&environment.map(str::to_owned)).or(self.variants.get(&None));
        found.unwrap_or(&self.wanted)
    }

    pub fn variants(&self) -> impl Iterator<Item = &Description> {
        self.variants.values()
    }

    pub fn environments(&self) -> impl Iterator<Item = &str> {
        self.variants.keys().flatten().map(String::as_str)
    }

    /// Whether the file has a key, as opposed to leaving it to its default.
    pub fn has(&self, path: &[&str]) -> bool {
        self.is_overridden(path) || self.locate(path).1
    }

    /// Whether the selected environment has its own value for a key.
    pub fn is_overridden(&self, path: &[&str]) -> bool {
        self.locate_override(path).is_some()
    }

    /// An error at the line of a key, or else of the nearest table above it.
    pub fn error(&self, path: &[&str], problem: impl Display) -> ManifestError {
        let offset = self.locate_override(path).unwrap_or_else(|| self.locate(path).0);
        let key = path.join(".");
        let message = format!("{key}: {problem}");
        ManifestError { key, ..self.error_at(offset, message) }
    }

    /// Parses the text, with the overrides of the selected environment.
    fn tables(&self) -> Result<Description, Vec<ManifestError>> {
        let parse = || {
            let mut document = DeTable::parse(&self.text)?;
            let overrides = self.environment.as_deref().and_then(|name| {
                let environments = document.get_ref().get(ENVIRONMENT)?.get_ref().as_table()?;
                environments.get(name)?.get_ref().as_table().cloned()
            });
            if let Some(overrides) = overrides {
                merge_tables(document.get_mut(), &overrides);
            }
            Description::deserialize(toml::de::Deserializer::from(document))
        };

        // The error's own text would quote the line, which may have a password.
        parse().map_err(|error| {
            let message = error.message().trim().replace('\n', ", ").replacen(" field `", " key `", 1);
            vec![self.error_at(error.span().map_or(0, |span| span.start), message)]
        })
    }

    /// The offset of a key or else of the nearest table above it, and whether the key exists.
    fn locate(&self, path: &[&str]) -> (usize, bool) {
        let (document, _) = DeTable::parse_recoverable(&self.text);
        let mut table = Some(document.get_ref());
        let mut offset = 0;
        for name in path {
            let Some((key, value)) = table.and_then(|it| it.get_key_value(*name)) else {
                return (offset, false);
            };
            offset = key.span().start;
            table = value.get_ref().as_table();
        }
        (offset, true)
    }

    fn locate_override(&self, path: &[&str]) -> Option<usize> {
        let (offset, exists) = self.locate(&[&[ENVIRONMENT, self.environment.as_deref()?], path].concat());
        exists.then_some(offset)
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

fn check_environment(file: &ClusterFile, tables: &Description, errors: &mut Errors<'_>) {
    if tables.environment.len() > ENVIRONMENTS_MAX {
        errors.add(&[ENVIRONMENT], format!("the limit is {ENVIRONMENTS_MAX} environments"));
    }
    for name in tables.environment.keys() {
        check_name(&[ENVIRONMENT, name], name, errors);
    }
    if let Some(name) = &tables.production {
        check_name(&["production"], name, errors);
    }
    for key in [ENVIRONMENT, "production"].into_iter().filter(|key| file.is_overridden(&[key])) {
        errors.add(&[key], "cannot be overridden: it belongs at the top level");
    }
}

fn check_names(wanted: &Description, errors: &mut Errors<'_>) {
    for (table, name) in wanted.named_tables() {
        check_name(&[table, name], name, errors);
    }

    let mut projects = BTreeSet::new();
    for (key, project) in &wanted.project {
        project.name.iter().for_each(|name| check_name(&["project", key, "name"], name, errors));
        if !projects.insert(wanted.project_name(key)) {
            errors.add(&["project", key, "name"], "another project has the same name");
        }
    }
}

fn check_name(path: &[&str], name: &str, errors: &mut Errors<'_>) {
    if let Err(error) = AppName::new(name) {
        errors.add(path, format!("the name {}", error.problem));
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
    let mut defaults = Store::default();
    let has_address = [&backups.endpoint, &backups.region, &backups.ca].iter().any(|text| !text.is_empty());
    let located = match backups.store.as_str() {
        built_in::URL if has_address => {
            Err("endpoint, region and ca apply only to an s3:// store".to_owned())
        }
        built_in::URL => Ok(Store::built_in(String::new())),
        url => Store::locate(url, &backups.endpoint, &backups.region, &backups.ca),
    };
    if let Some(store) = errors.check(&["backups"], located) {
        defaults.retention_ms = store.retention_ms;
        backups.store = store.url;
        backups.endpoint = store.endpoint;
        backups.region = store.region;
    }

    let schedule = parse_schedule(backups.schedule.as_deref().unwrap_or(&defaults.schedule));
    backups.schedule = errors.check(&["backups", "schedule"], schedule);
    let retention = *backups.retention.get_or_insert(Period(defaults.retention_ms));
    errors.check(&["backups", "retention"], parse_retention(&String::from(retention)));
}

fn normalize_ingress(ingress: &mut Ingress, errors: &mut Errors<'_>) {
    let key_of = |option: IngressOption| option.name().replace('-', "_");
    for (key, value) in ingress.iter_mut() {
        let path = ["ingress", key.as_str()];
        let normal = match IngressOption::ALL.into_iter().find(|option| key_of(*option) == *key) {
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
                let known: Vec<String> = IngressOption::ALL.into_iter().map(key_of).collect();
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
    let kinds = ["webhook", "slack", "discord", "telegram", "teams", "ntfy", "email", "heartbeat"];
    if !kinds.contains(&receiver.kind.as_str()) {
        errors.add(
            &["receiver", name, "kind"],
            "use webhook, slack, discord, telegram, teams, ntfy, email or heartbeat",
        );
    }
    check_secret_name(&["receiver", name, "url_env"], &receiver.url_env, errors);
    if let Some(variable) = &receiver.password_env {
        check_secret_name(&["receiver", name, "password_env"], variable, errors);
    }

    if receiver.tls.as_deref().is_some_and(|mode| !["", "starttls", "tls", "none"].contains(&mode)) {
        errors.add(&["receiver", name, "tls"], "use starttls, tls or none");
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
