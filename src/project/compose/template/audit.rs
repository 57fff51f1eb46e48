//! Searches a converted project for passwords outside its secrets.
//!
//! It reads the result and not the conversion's reports, so it also finds a place that the conversion overlooks.

use super::Instance;
use crate::compose::yaml::{entries, items};
use crate::compose::{App, Project};
use crate::source::normalize;
use nodectl_model::app::secret::passwords::PASSWORD_BYTES_MIN;
use serde_json::Value;
use std::path::Path;

impl Instance {
    /// A warning for each manifest key and uploaded file of `project` that has a password. None shows the value.
    pub fn clear_passwords(&self, project: &Project) -> Vec<String> {
        let mut warnings = Vec::new();
        for app in &project.apps {
            let mut places = self.files_with_password(app, project);
            for (key, value) in entries(&app.manifest) {
                self.find_password_keys(key, value, &mut places);
            }
            if app.dockerfile.as_deref().is_some_and(|text| self.has_password(text)) {
                places.push("its Dockerfile".to_owned());
            }

            places.dedup();
            for place in places {
                warnings.push(format!("{} stores a password unencrypted in {place}", app.service));
            }
        }
        warnings
    }

    fn files_with_password(&self, app: &App, project: &Project) -> Vec<String> {
        let root = self.source.root.as_deref().unwrap_or(&self.source.dir);
        let mut found = Vec::new();
        for (path, content) in &self.files {
            let absolute = root.join(path);
            let is_replaced = project.apps.iter().any(|other| other.placeholders.contains_key(&absolute));
            if !is_replaced && is_uploaded(app, &absolute) && self.has_password(content) {
                found.push(path.display().to_string());
            }
        }
        found
    }

    fn find_password_keys(&self, key: &str, value: &Value, found: &mut Vec<String>) {
        match value {
            Value::String(text) if self.has_password(text) => found.push(key.to_owned()),
            Value::Array(list) => {
                for item in list {
                    self.find_password_keys(key, item, found);
                }
            }
            _ => {
                for (name, inner) in entries(value) {
                    if self.has_password(name) {
                        found.push(key.to_owned());
                    } else {
                        self.find_password_keys(&format!("{key}.{name}"), inner, found);
                    }
                }
            }
        }
    }

    fn has_password(&self, text: &str) -> bool {
        let passwords = &self.source.secret_values;
        passwords
            .iter()
            .any(|password| password.len() >= PASSWORD_BYTES_MIN && text.contains(password.as_str()))
    }
}

/// Whether the file is part of the app's mounted files, its build context or the first content of its volumes.
fn is_uploaded(app: &App, file: &Path) -> bool {
    let mounts = items(&app.manifest["process"][app.process_name]["files"]);
    let context = app.manifest["build"]["context"].as_str();
    let mut sources = mounts.iter().filter_map(|mount| mount["source"].as_str()).chain(context);

    sources.any(|source| normalize(file).starts_with(normalize(&app.dir.join(source))))
        || app.data.iter().any(|data| file.starts_with(&data.dir))
}
