//! The `secrets` and `configs` of a service, and the secrets of its build.

use super::Outcome::{self, Changed, Kept, Refused};
use super::service::Service;
use super::values::mode;
use super::yaml::{entries_mut, is_true, strings, text};
use super::{Secret, Target, names, relative};
use crate::label::label_from;
use nodectl_model::app::secret::{MOUNTED_PREFIX, SECRETS_DIR, VALUE_BYTES_MAX, placeholder};
use serde_json::{Value, json};
use std::io::Read;
use std::path::Path;

impl Service<'_> {
    /// A variable that contains a password, such as a database's URL, becomes a secret.
    pub fn set_environment(&mut self, mut variables: Value) {
        let project = self.context.source;
        for (variable, value) in entries_mut(&mut variables) {
            if let Some(text) =
                value.as_str().filter(|text| project.is_secret_variable(self.name, variable, text))
            {
                *value = self.secret_variable(variable, text);
            }
        }
        self.manifest["env"] = variables;
    }

    /// Moves each script of `sh -c` that has a password into a secret variable. Other arguments get a placeholder.
    pub fn hide_scripts(&mut self) {
        let project = self.context.source;
        let places = [
            ("entrypoint", "/entrypoint", "SCRIPT_OF_ENTRYPOINT"),
            ("command", "/command", "SCRIPT_OF_COMMAND"),
            ("healthcheck", "/health/command", "SCRIPT_OF_HEALTHCHECK"),
            ("pre_stop", "/stop/pre_stop", "SCRIPT_OF_PRE_STOP"),
        ];
        for (key, pointer, variable) in places {
            let words = self.process.pointer(pointer).cloned().unwrap_or_default();
            let before = strings(&self.process["entrypoint"]).filter(|_| key == "command");
            let all: Vec<&str> = before.chain(strings(&words)).collect();
            let Some(last) = strings(&words).last() else { continue };
            let is_script = matches!(all[..], [shell, flags, _] if is_shell(shell) && flags.starts_with('-') && flags.ends_with('c'));

            // Hiding the hook would restart a project of version 0.4, so that waits for an update.
            let may_hide = key != "pre_stop" || project.uses_placeholders;
            if is_script && may_hide && project.has_secret(last) {
                self.manifest["env"][variable] = self.secret_variable(variable, last);
                if let Some(script) =
                    self.process.pointer_mut(pointer).and_then(|it| it.as_array_mut()?.last_mut())
                {
                    *script = format!("eval \"${variable}\"").into();
                }
            } else if project.uses_placeholders {
                for (index, word) in strings(&words).enumerate().filter(|(_, word)| project.has_secret(word))
                {
                    let variable = format!("ARGUMENT_{index}_OF_{}", key.to_uppercase());
                    let secret = self.secret_variable(&variable, word);
                    if let Some(argument) = self.process.pointer_mut(&format!("{pointer}/{index}")) {
                        *argument = placeholder(secret["secret"].as_str().unwrap_or_default()).into();
                    }
                    self.manifest["env"][variable] = secret;
                }
            } else if strings(&words).any(|word| project.has_secret(word)) {
                self.report(key, Changed("it has a password, which the tenant's viewers can read".into()));
            }
        }
    }

    /// Moves the content of the files with a password at or below `source` into secrets.
    pub fn hide_files(&mut self, source: &Path) {
        let project = self.context.source;
        for (path, content) in project.password_files.iter().filter(|(path, _)| path.starts_with(source)) {
            // A data directory is copied straight into its volume, where nothing would replace a placeholder.
            let is_data = self.context.volumes.data_directories().any(|dir| path.starts_with(dir));
            if is_data {
                self.report(
                    "volumes",
                    Changed(format!(
                        "{} has a password, and is stored unencrypted",
                        relative(&project.dir, path)
                    )),
                );
            } else if !self.app.placeholders.contains_key(path) {
                let text = self.secret_file(&relative(&project.dir, path), content);
                self.app.placeholders.insert(path.clone(), text);
            }
        }
    }

    /// Returns the file's placeholder.
    fn secret_file(&mut self, origin: &str, content: &str) -> String {
        let file = format!("{MOUNTED_PREFIX}{}", names::hash(origin));
        let name = names::secret(&self.context.source.name, &format!("file/{origin}"));
        if self.app.secrets.iter().all(|secret| secret.name != name) {
            self.push("secrets", json!({ "name": name, "path": format!("{SECRETS_DIR}/{file}") }));
            self.app.secrets.push(Secret { name, value: content.into() });
        }
        placeholder(&file)
    }

    fn secret_variable(&mut self, variable: &str, value: &str) -> Value {
        let name = names::secret(&self.context.source.name, &format!("{}/{variable}", self.name));
        self.app.secrets.push(Secret { name: name.clone(), value: value.into() });
        json!({ "secret": name })
    }

    pub fn secret(&mut self, entry: &Value) -> Result<Outcome, String> {
        let (source, path) = (text(&entry["source"])?, text(&entry["target"])?);
        if Path::new(path).parent() != Some(Path::new("/run/secrets")) {
            return Ok(Refused("a secret file must be directly in /run/secrets".into()));
        }

        let (name, outcome) = match self.read_secret(source)? {
            Origin::Named(name, outcome) => (name, outcome),
            Origin::Invalid(reason) => return Ok(Refused(reason)),
            Origin::Value(value) if value.is_empty() => {
                return Ok(Refused(format!("the secret {source} is empty")));
            }
            Origin::Value(value) => {
                let name = names::secret(&self.context.source.name, source);
                self.app.secrets.push(Secret { name: name.clone(), value });
                (name, Kept)
            }
        };

        let mut secret =
            json!({ "name": name, "path": path, "mode": mode(&entry["mode"]).unwrap_or("0444".into()) });
        if entry["uid"].is_string() || entry["gid"].is_string() {
            secret["user"] = ["uid", "gid"].map(|key| entry[key].as_str().unwrap_or("0")).join(":").into();
        }
        self.push("secrets", secret);

        Ok(outcome)
    }

    pub fn build_secret(&mut self, entry: &Value) -> Result<Outcome, String> {
        let source = text(entry.get("source").unwrap_or(entry))?;
        let id = entry["target"].as_str().unwrap_or(source);
        Ok(match self.read_secret(source)? {
            Origin::Invalid(reason) => Refused(reason),
            Origin::Named(name, outcome) => {
                self.manifest["build"]["secrets"][id] = name.into();
                outcome
            }
            Origin::Value(value) => {
                self.app.build_secrets.push(Secret { name: id.to_owned(), value });
                Kept
            }
        })
    }

    pub fn config(&mut self, entry: &Value) -> Result<Outcome, String> {
        let (source, project) = (text(&entry["source"])?, self.context.source);
        let definition =
            project.document["configs"].get(source).ok_or_else(|| format!("there is no config {source}"))?;
        let mut file = json!({ "path": entry["target"], "read_only": true });
        match (definition["content"].as_str(), definition["file"].as_str().map(Path::new)) {
            (Some(content), _) if project.uses_placeholders && project.has_secret(content) => {
                file["content"] = self.secret_file(&format!("config:{source}"), content).into();
            }
            (Some(content), _) => file["content"] = content.into(),
            (None, Some(path)) if path.exists() => {
                self.hide_files(path);
                file["source"] = relative(&self.app.dir, path).into();
            }
            (None, Some(path)) => {
                return Ok(Refused(format!("{} does not exist", relative(&project.dir, path))));
            }
            (None, None) => {
                return Ok(Refused(format!("the config {source} is external, or its variable is not set")));
            }
        }

        if let Some(mode) = mode(&entry["mode"]) {
            file["mode"] = mode.into();
        }
        self.push("files", file);

        let has_owner = entry["uid"].is_string() || entry["gid"].is_string();
        Ok(if has_owner { Changed("the file belongs to the process's user".into()) } else { Kept })
    }

    fn read_secret(&self, source: &str) -> Result<Origin, String> {
        let project = self.context.source;
        let definition =
            project.document["secrets"].get(source).ok_or_else(|| format!("there is no secret {source}"))?;
        let label = |name: &str| label_from(name).ok_or_else(|| format!("{name:?} gives no secret name"));
        let file = definition["file"].as_str().map(Path::new);

        if definition["external"].is_object() || is_true(&definition["external"]) {
            let name = label(definition["name"].as_str().unwrap_or(source))?;
            let outcome = Changed(format!("it comes from `nodectl secret set {name}`"));
            return Ok(Origin::Named(name, outcome));
        }
        if matches!(self.context.target, Target::Import) {
            let (name, file) =
                (label(source)?, file.map_or("FILE".into(), |file| relative(&project.dir, file)));
            let file = shlex::try_quote(&file).map_err(|error| error.to_string())?;
            let outcome = Changed(format!("first run: nodectl secret set {name} < {file}"));
            return Ok(Origin::Named(name, outcome));
        }

        let value = match (definition["content"].as_str(), file) {
            (Some(content), _) => Ok(content.as_bytes().to_vec()),
            (None, Some(file)) => read(file)
                .map_err(|error| format!("could not read {}: {error}", relative(&project.dir, file))),
            (None, None) => Err(format!("the secret {source} has no file, or its variable is not set")),
        };
        Ok(match value {
            Ok(value) if value.len() > VALUE_BYTES_MAX => {
                Origin::Invalid(format!("{source} is larger than 64 KiB"))
            }
            Ok(value) => Origin::Value(value),
            Err(reason) => Origin::Invalid(reason),
        })
    }
}

enum Origin {
    /// A secret of the cluster that the user sets.
    Named(String, Outcome),
    Value(Vec<u8>),
    Invalid(String),
}

fn is_shell(program: &str) -> bool {
    matches!(program.rsplit('/').next(), Some("sh" | "bash" | "ash"))
}

fn read(file: &Path) -> std::io::Result<Vec<u8>> {
    let mut value = Vec::new();
    std::fs::File::open(file)?.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value)?;
    Ok(value)
}
