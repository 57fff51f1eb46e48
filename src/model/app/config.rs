//! Variables of apps and shared config sets, their history, and merging into a release's
//! environment. Precedence per variable: dependencies < sets in order < the manifest's `[env]` < the
//! app's config.

use super::AppSpec;
use super::network::Dependency;
use super::secret::SecretRef;
use crate::ids::{AppKey, AppName, ConfigSetName, SecretName, TenantName};
use crate::time::Timestamp;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// More variables than any program reads; larger configurations belong in a file.
pub const VARIABLES_MAX: usize = 500;
/// Limited because each release holds a copy of the merged values.
pub(crate) const VALUES_BYTES_MAX: usize = 256 * 1024;
/// The number of history entries kept per config.
const CHANGES_KEPT: usize = 50;
/// Limits the history's size, so that the config fits in a snapshot record.
const HISTORY_BYTES_MAX: usize = 1 << 20;
/// A longer name is almost certainly pasted by accident.
const NAME_BYTES_MAX: usize = 256;
/// The kernel's `MAX_ARG_STRLEN`, which covers `KEY=value` and the terminating NUL.
const ENTRY_BYTES_MAX: usize = 131_072;

/// Identifies a config by its owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigKey {
    pub tenant: TenantName,
    pub owner: Owner,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    App(AppName),
    Set(ConfigSetName),
}

impl Owner {
    pub fn name(&self) -> &str {
        match self {
            Owner::App(app) => app.as_str(),
            Owner::Set(set) => set.as_str(),
        }
    }
}

impl ConfigKey {
    /// The owning app; `None` for a config set.
    pub fn app(&self) -> Option<AppKey> {
        match &self.owner {
            Owner::App(app) => Some(AppKey { tenant: self.tenant.clone(), app: app.clone() }),
            Owner::Set(_) => None,
        }
    }

    pub fn of_app(app: &AppKey) -> Self {
        Self { tenant: app.tenant.clone(), owner: Owner::App(app.app.clone()) }
    }

    pub fn of_set(tenant: &TenantName, set: &ConfigSetName) -> Self {
        Self { tenant: tenant.clone(), owner: Owner::Set(set.clone()) }
    }
}

/// `app shop`, `set common`.
impl fmt::Display for ConfigKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.owner {
            Owner::App(app) => write!(f, "app {app}"),
            Owner::Set(set) => write!(f, "set {set}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigRecord {
    pub key: ConfigKey,
    pub values: BTreeMap<String, String>,
    /// The variables whose values are secrets; disjoint from `values`.
    pub secrets: BTreeMap<String, SecretRef>,
    /// Oldest first; bounded.
    pub history: VecDeque<ConfigChange>,
    /// The number of changes so far.
    pub number: u64,
    /// Log index of the last change, which a deploy uses to detect conflicts.
    pub modified: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigChange {
    pub number: u64,
    pub at: Timestamp,
    pub by: String,
    pub changes: BTreeMap<String, Changed>,
}

/// A variable's value before and after; `None` is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    pub before: Option<String>,
    pub after: Option<String>,
}

impl ConfigRecord {
    pub fn new(key: ConfigKey) -> Self {
        let (values, secrets) = (BTreeMap::new(), BTreeMap::new());
        Self { key, values, secrets, history: VecDeque::new(), number: 0, modified: 0 }
    }

    /// The name of each variable's secret.
    pub fn secret_names(&self) -> BTreeMap<String, SecretName> {
        self.secrets.iter().map(|(variable, secret)| (variable.clone(), secret.name.clone())).collect()
    }

    /// The entries of `wanted` that differ from the current values.
    pub fn difference(&self, wanted: &BTreeMap<String, Option<String>>) -> BTreeMap<String, Changed> {
        let changed = wanted.iter().filter(|(name, after)| {
            self.values.get(*name) != after.as_ref() || self.secrets.contains_key(*name)
        });
        changed
            .map(|(name, after)| (name.clone(), Changed { before: self.shown(name), after: after.clone() }))
            .collect()
    }

    /// Makes `variable` a secret, and records that in the history.
    pub(crate) fn give_secret(
        &mut self,
        at: Timestamp,
        by: &str,
        variable: &str,
        secret: &SecretRef,
    ) -> Result<(), String> {
        let changed = Changed { before: self.shown(variable), after: None };
        self.change(at, by, [(variable.to_owned(), changed)].into())?;
        self.secrets.insert(variable.to_owned(), secret.clone());

        let after = self.shown(variable);
        if let Some(changed) = self.history.back_mut().and_then(|change| change.changes.get_mut(variable)) {
            changed.after = after;
        }
        Ok(())
    }

    /// The variable's value for the history, which only describes a secret.
    fn shown(&self, name: &str) -> Option<String> {
        self.secrets.get(name).map(describe_secret).or_else(|| self.values.get(name).cloned())
    }

    /// Applies the changes and records them in the history.
    ///
    /// # Errors
    /// A user-facing message if the config would be too large.
    pub fn change(
        &mut self,
        at: Timestamp,
        by: &str,
        changes: BTreeMap<String, Changed>,
    ) -> Result<(), String> {
        for (name, changed) in &changes {
            self.secrets.remove(name);
            match &changed.after {
                Some(value) => self.values.insert(name.clone(), value.clone()),
                None => self.values.remove(name),
            };
        }

        if self.values.len() > VARIABLES_MAX {
            return Err(format!(
                "the config of {} would have {} variables; it has at most {VARIABLES_MAX}: put more into a file of the image",
                self.key,
                self.values.len()
            ));
        }

        let bytes: usize = self.values.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > VALUES_BYTES_MAX {
            return Err(format!(
                "the config of {} would be {bytes} bytes long; it has at most {VALUES_BYTES_MAX}: put long texts into a file of the image",
                self.key
            ));
        }

        self.number += 1;
        self.history.push_back(ConfigChange { number: self.number, at, by: by.to_owned(), changes });
        while self.history.len() > CHANGES_KEPT || self.history_bytes() > HISTORY_BYTES_MAX {
            self.history.pop_front();
        }

        Ok(())
    }

    fn history_bytes(&self) -> usize {
        let length = |value: &Option<String>| value.as_ref().map_or(0, String::len);
        let changed = self.history.iter().flat_map(|change| &change.changes);
        changed.map(|(name, changed)| name.len() + length(&changed.before) + length(&changed.after)).sum()
    }
}

/// The value that stands for a secret in the history.
pub(crate) fn describe_secret(secret: &SecretRef) -> String {
    format!("(secret {}, version {})", secret.name, secret.version)
}

/// Whether a value in the history only describes a secret.
pub fn is_secret_description(value: &str) -> bool {
    value.starts_with("(secret ") && value.ends_with(')')
}

/// Validates a variable name.
///
/// # Errors
/// The problem, phrased to follow the name in a sentence.
pub fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(format!("must have a name of 1 to {NAME_BYTES_MAX} characters"));
    }
    if name.chars().any(|c| c == '=' || c.is_control() || c.is_whitespace()) {
        return Err("cannot be a variable's name: it has '=', white space or a control character".into());
    }
    Ok(())
}

/// Validates a variable's value.
///
/// # Errors
/// The problem, phrased to follow the name in a sentence.
pub fn check_value(name: &str, value: &str) -> Result<(), String> {
    if value.contains('\0') {
        return Err("has a NUL character, which no variable can hold".into());
    }
    if name.len() + value.len() + 2 > ENTRY_BYTES_MAX {
        return Err("is longer than 128 KiB, the most that the kernel hands to a program".into());
    }
    Ok(())
}

/// Validates a config variable. Names that nodectl sets itself are rejected, as they would be ignored.
///
/// # Errors
/// A user-facing description of the problem.
pub fn check_variable(name: &str, value: &str) -> Result<(), String> {
    let wrong = |problem: String| format!("{name:?} {problem}");
    check_name(name).map_err(wrong)?;
    check_value(name, value).map_err(wrong)?;
    if name == "PORT" {
        return Err(
            "\"PORT\" is set by nodectl to the process's port: write port = 8080 below [process.web] instead"
                .into(),
        );
    }
    if name.starts_with("NODECTL_") {
        return Err(format!(
            "{name:?} is one of nodectl's own: choose a name that does not begin with NODECTL_"
        ));
    }

    Ok(())
}

/// The source of a variable in a release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Set(ConfigSetName),
    /// `[env]` of the manifest.
    Manifest,
    /// `config set` on the app.
    App,
    /// An entry of `depends_on`.
    Dependency(Dependency),
}

impl Origin {
    /// The source as a part of a sentence. `Display` gives the released value of the API's `origin` fields.
    pub fn describe(&self) -> String {
        match self {
            Origin::Set(set) => format!("the config set {set}"),
            Origin::Manifest => "[env] in the manifest".into(),
            Origin::App => "the value set on the app".into(),
            Origin::Dependency(dependency) => format!("the dependency {dependency}"),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Set(set) => write!(f, "set {set}"),
            Origin::Manifest => f.write_str("[env]"),
            Origin::App => f.write_str("config set"),
            Origin::Dependency(dependency) => write!(f, "dependency {dependency}"),
        }
    }
}

/// The sources of a release's environment, if the manifest is not the only one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// In the manifest's order: a later one wins.
    pub sets: Vec<ConfigSetName>,
    /// The manifest's `[env]` before merging.
    pub manifest: BTreeMap<String, String>,
    /// The secrets of `[env]`.
    pub manifest_secrets: BTreeMap<String, SecretName>,
    /// The origin of each merged variable.
    pub origins: BTreeMap<String, Origin>,
}

impl AppSpec {
    pub fn config_sets(&self) -> &[ConfigSetName] {
        self.config.as_ref().map_or(&[], |config| &config.sets)
    }

    /// The manifest's `[env]` before merging.
    pub fn manifest_env(&self) -> &BTreeMap<String, String> {
        self.config.as_ref().map_or(&self.env, |config| &config.manifest)
    }

    /// The secrets that `[env]` names.
    pub fn manifest_secrets(&self) -> BTreeMap<String, SecretName> {
        match &self.config {
            Some(config) => config.manifest_secrets.clone(),
            None => self.secrets.iter().map(|(name, secret)| (name.clone(), secret.name.clone())).collect(),
        }
    }

    pub fn origin(&self, variable: &str) -> Origin {
        let known = self.config.as_ref().and_then(|config| config.origins.get(variable));
        known.cloned().unwrap_or(Origin::Manifest)
    }
}

/// A variable that more than one source defines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    pub variable: String,
    pub by: Origin,
    pub over: Origin,
}

/// `LOG_LEVEL: [env] in the manifest overrides the config set common`
impl fmt::Display for Override {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} overrides {}", self.variable, self.by.describe(), self.over.describe())
    }
}

/// The result of merging layers of variables; later layers win.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Merged {
    pub values: BTreeMap<String, String>,
    /// Variables whose values are secrets; disjoint from `values`.
    pub secrets: BTreeMap<String, SecretName>,
    pub origins: BTreeMap<String, Origin>,
    /// In the order in which they happened.
    pub overrides: Vec<Override>,
}

impl Merged {
    pub fn lay(&mut self, origin: &Origin, layer: &BTreeMap<String, String>) {
        for (name, value) in layer {
            self.secrets.remove(name);
            self.values.insert(name.clone(), value.clone());
            self.note(origin, name);
        }
    }

    pub fn lay_secrets(&mut self, origin: &Origin, layer: &BTreeMap<String, SecretName>) {
        for (name, secret) in layer {
            self.values.remove(name);
            self.secrets.insert(name.clone(), secret.clone());
            self.note(origin, name);
        }
    }

    fn note(&mut self, origin: &Origin, name: &str) {
        if let Some(over) = self.origins.insert(name.to_owned(), origin.clone()) {
            self.overrides.push(Override { variable: name.to_owned(), by: origin.clone(), over });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn set(name: &str) -> Origin {
        Origin::Set(ConfigSetName::new(name).unwrap())
    }

    #[test]
    fn later_config_layers_override_earlier_ones() {
        let mut merged = Merged::default();
        merged.lay(&set("common"), &layer(&[("A", "1"), ("B", "1"), ("C", "1")]));
        merged.lay(&set("db-eu"), &layer(&[("B", "2"), ("D", "2")]));
        merged.lay(&Origin::Manifest, &layer(&[("C", "3"), ("E", "")]));
        merged.lay(&Origin::App, &layer(&[("A", "4"), ("C", "4")]));
        assert_eq!(
            merged.values,
            layer(&[("A", "4"), ("B", "2"), ("C", "4"), ("D", "2"), ("E", "")]),
            "an empty value is a value"
        );
        assert_eq!(merged.origins["B"], set("db-eu"));

        let overrides: Vec<String> = merged.overrides.iter().map(ToString::to_string).collect();
        assert_eq!(
            overrides,
            [
                "B: the config set db-eu overrides the config set common",
                "C: [env] in the manifest overrides the config set common",
                "A: the value set on the app overrides the config set common",
                "C: the value set on the app overrides [env] in the manifest"
            ]
        );
    }

    proptest::proptest! {
        /// Checks against a reference implementation: the topmost layer that has a variable wins.
        #[test]
        fn merge_matches_the_reference_implementation(
            layers in proptest::collection::vec(
                proptest::collection::btree_map("[A-D]", "[0-9]", 0..4), 0..5)
        ) {
            let mut merged = Merged::default();
            let origins: Vec<Origin> = (0..layers.len()).map(|at| set(&format!("s{at}"))).collect();
            for (origin, layer) in origins.iter().zip(&layers) {
                merged.lay(origin, layer);
            }
            for name in ["A", "B", "C", "D"] {
                let top = layers.iter().zip(&origins).rev().find(|(layer, _)| layer.contains_key(name));
                assert_eq!(merged.values.get(name), top.map(|(layer, _)| &layer[name]));
                assert_eq!(merged.origins.get(name), top.map(|(_, origin)| origin));
            }
        }
    }

    #[test]
    fn config_size_and_history_are_bounded() {
        let tenant = TenantName::default_tenant();
        let mut record = ConfigRecord::new(ConfigKey::of_set(&tenant, &ConfigSetName::new("s").unwrap()));
        let change = |record: &mut ConfigRecord, name: String, value: String| {
            let changes = record.difference(&[(name, Some(value))].into());
            record.change(Timestamp::default(), "ann", changes)
        };
        for n in 0..60 {
            change(&mut record, "A".into(), n.to_string()).unwrap();
        }

        assert_eq!((record.number, record.history.len()), (60, CHANGES_KEPT));
        assert_eq!(record.history.back().unwrap().changes["A"].before.as_deref(), Some("58"));

        for n in 0..30 {
            change(&mut record, "LONG".into(), n.to_string().repeat(50_000)).unwrap();
        }
        assert!(record.history.len() < 30 && record.history_bytes() <= HISTORY_BYTES_MAX);

        let long = change(&mut record.clone(), "B".into(), "x".repeat(260_000)).expect_err("too long");
        assert!(long.contains("bytes long"), "{long}");
        let many = (0..=VARIABLES_MAX).try_for_each(|n| change(&mut record, format!("V{n}"), "1".into()));
        assert!(many.expect_err("too many").contains("variables"));
    }

    #[test]
    fn reserved_and_invalid_variable_names_are_rejected() {
        for (name, part) in [
            ("PORT", "port = 8080"),
            ("NODECTL_APP", "nodectl's own"),
            ("", "1 to 256"),
            ("A B", "white space"),
            ("A=B", "'='"),
        ] {
            let error = check_variable(name, "1").expect_err(name);
            assert!(error.contains(part), "{name}: {error}");
        }

        assert!(check_variable("A", "\0").is_err());
        assert_eq!(check_variable("app.name-1", "any \n text"), Ok(()));
    }
}
