//! Finds the settings that new values change, so that `project set` deploys those and nothing else.
//!
//! The record's text is converted with the new values and with the previous ones. Only the difference is applied to
//! the running releases, which a rollback or a failed deploy may have left unlike that text.

use super::{Record, Request};
use crate::compose::yaml::entries;
use crate::compose::{App, Error, Secret, Target};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The values that a request sets.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct GivenValues {
    pub variables: Vec<String>,
    pub has_host: bool,
    pub has_ports: bool,
}

/// The effect of the values on one service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Patch {
    /// Its manifests with other values, as far as they differ from the new one.
    pub baselines: Vec<String>,
    /// The manifest keys, the variables and the secrets that change.
    pub keys: BTreeSet<String>,
    pub variables: BTreeSet<String>,
    pub secrets: BTreeSet<String>,
    pub takes_image: bool,
    pub takes_files: bool,
}

struct Converted {
    apps: Vec<App>,
    files: BTreeMap<PathBuf, String>,
}

impl Request {
    /// A patch for each service, or none if the whole text is to be deployed. `scratch` is an empty directory.
    pub fn patches(
        &self,
        target: Target<'_>,
        scratch: &std::path::Path,
    ) -> Result<BTreeMap<String, Patch>, Error> {
        let Some((given, previous)) = self.given.as_ref().zip(self.previous.as_ref()) else {
            return Ok(BTreeMap::new());
        };
        let convert = |record: Record| -> Result<Converted, Error> {
            let instance = Request { record, ..self.clone() }.instantiate(scratch)?;
            Ok(Converted { apps: instance.source.translate(target)?.apps, files: instance.files })
        };

        let new = convert(self.record.clone())?;
        let Record { variables, host, published, overridden, .. } = previous.clone();
        let mut baselines =
            vec![convert(Record { variables, host, published, overridden, ..self.record.clone() })?];
        // An invented value may be invalid.
        baselines.extend(self.other_values(given, previous).into_iter().flat_map(convert));

        let mut patches = BTreeMap::new();
        for app in &new.apps {
            let mut patch = Patch::default();
            for baseline in &baselines {
                if let Some(old) = baseline.apps.iter().find(|old| old.service == app.service) {
                    patch.add(old, app, baseline.files != new.files)?;
                }
            }
            patches.insert(app.service.clone(), patch);
        }
        Ok(patches)
    }

    /// A value that the record already has must still reach a service that was rolled back. These records lack such
    /// values or have others, and so show where they lead.
    fn other_values(&self, given: &GivenValues, previous: &Record) -> Vec<Record> {
        let mut unset = self.record.clone();
        let mut other = self.record.clone();
        for name in &given.variables {
            if previous.variables.get(name) == self.record.variables.get(name) {
                unset.variables.remove(name);
                other.variables.entry(name.clone()).or_default().insert(0, '1');
            }
        }
        if given.has_host && previous.host == self.record.host {
            unset.host.clear();
        }
        if given.has_ports && previous.published == self.record.published {
            unset.published.clear();
        }
        [unset, other].into_iter().filter(|record| *record != self.record).collect()
    }
}

impl Patch {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn add(&mut self, old: &App, new: &App, has_other_files: bool) -> Result<(), Error> {
        let mut text = old.text()?;
        if nodectl_model::manifest::parse(&old.service, &text).is_err() {
            return Ok(());
        }

        let keys = new.changed_keys(old);
        let mounts_files = !new.manifest["process"][new.process_name]["files"].is_null();
        self.takes_files |= keys.contains("files") || (has_other_files && mounts_files);
        self.takes_image |= old.image() != new.image()
            || keys.contains("build")
            || old.dockerfile != new.dockerfile
            || old.build_secrets != new.build_secrets
            || (has_other_files && new.image().is_none());
        self.keys.extend(keys.iter().cloned());

        let before = old.variables();
        let after = new.variables();
        self.variables.extend(
            before.keys().chain(after.keys()).filter(|it| before.get(*it) != after.get(*it)).cloned(),
        );

        // A command or a file needs all of its secrets, and the running release may have it without any.
        let is_changed = |secret: &Secret| !old.secrets.contains(secret);
        let changes_process = ["command", "entrypoint", "health", "stop", "secrets", "files"]
            .iter()
            .any(|key| keys.contains(*key))
            || new.secrets.iter().any(|secret| is_changed(secret) && is_part_of_process(new, secret));
        if changes_process {
            text = text.replace("$SCRIPT_OF_", "$OTHER_SCRIPT_OF_");
            self.takes_files |= mounts_files;
        }

        // A manifest has only a secret's name, so another name marks the keys that use it.
        for (index, secret) in new.secrets.iter().enumerate() {
            if is_changed(secret) || (changes_process && is_part_of_process(new, secret)) {
                text = text.replace(&secret.name, &format!("other-{index}"));
                self.secrets.insert(secret.name.clone());
            }
        }
        if text != new.text()? {
            self.baselines.push(text);
        }
        Ok(())
    }
}

/// Whether the secret is a file, a script or an argument, as opposed to one of the service's own variables.
fn is_part_of_process(app: &App, secret: &Secret) -> bool {
    let variable = entries(&app.manifest["env"]).find(|(_, value)| value["secret"] == secret.name);
    variable.is_none_or(|(name, _)| name.starts_with("SCRIPT_OF_") || name.starts_with("ARGUMENT_"))
}
