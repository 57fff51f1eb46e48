//! The configuration of an image under construction, and the instructions that change it.
//!
//! It is kept as JSON, because Docker's `Healthcheck`, `OnBuild` and `Shell` are not in the OCI types.

use super::expand::Scope;
use super::parse::{CommandLine, Setting, Step};
use crate::executor::{Failure, Result, fail};
use nodectl_model::syntax::quantity::read_foreign_duration;
use nodectl_runtime::{exit, launch};
use serde_json::{Value, json};

#[derive(Clone)]
pub struct Config {
    /// The `config` object of the image configuration.
    pub fields: Value,
    pub author: Option<String>,
    /// The current stage has a `CMD`, which `ENTRYPOINT` then keeps.
    pub(super) has_own_cmd: bool,
}

impl Config {
    pub(super) fn inherit(fields: Value) -> Self {
        let fields = if fields.is_object() { fields } else { json!({}) };
        let mut config = Self { fields, author: None, has_own_cmd: false };
        if !config.env().any(|(name, _)| name == "PATH") {
            config.set_env("PATH", launch::DEFAULT_PATH);
        }
        config
    }

    pub fn text(&self, field: &str) -> &str {
        self.fields[field].as_str().unwrap_or_default()
    }

    pub fn list(&self, field: &str) -> Vec<String> {
        serde_json::from_value(self.fields[field].clone()).unwrap_or_default()
    }

    pub fn env(&self) -> impl Iterator<Item = (String, String)> + use<> {
        let pair =
            |entry: String| entry.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        self.list("Env").into_iter().filter_map(pair)
    }

    pub fn set_env(&mut self, name: &str, value: &str) {
        let (mut env, prefix) = (self.list("Env"), format!("{name}="));
        match env.iter_mut().find(|entry| entry.starts_with(&prefix)) {
            Some(entry) => *entry = prefix + value,
            None => env.push(prefix + value),
        }
        self.fields["Env"] = env.into();
    }

    /// Adds a key to a map such as `Labels`.
    pub fn insert(&mut self, field: &str, key: &str, value: impl Into<Value>) {
        if !self.fields[field].is_object() {
            self.fields[field] = json!({});
        }
        self.fields[field][key] = value.into();
    }

    pub fn remove(&mut self, field: &str) {
        self.fields.as_object_mut().expect("checked in inherit").remove(field);
    }

    /// Returns the arguments to execute; the shell form goes through the stage's `SHELL`.
    pub(super) fn arguments(&self, command: &CommandLine) -> Vec<String> {
        match (command, self.list("Shell")) {
            (CommandLine::Exec(words), _) => words.clone(),
            (CommandLine::Shell(text), shell) if shell.is_empty() => {
                vec!["/bin/sh".into(), "-c".into(), text.clone()]
            }
            (CommandLine::Shell(text), shell) => [shell, vec![text.clone()]].concat(),
        }
    }

    pub(super) fn apply(&mut self, setting: &Setting, step: &Step, scope: &Scope) -> Result<()> {
        match setting {
            Setting::Cmd(command) => {
                self.fields["Cmd"] = self.arguments(command).into();
                self.has_own_cmd = true;
            }
            Setting::Entrypoint(command) => {
                self.fields["Entrypoint"] = self.arguments(command).into();
                if !self.has_own_cmd {
                    self.remove("Cmd");
                }
            }
            Setting::Env(pairs) => {
                for (name, value) in pairs {
                    self.set_env(&scope.expand(name)?, &scope.expand(value)?);
                }
            }
            Setting::Label(pairs) => {
                for (name, value) in pairs {
                    self.insert("Labels", &scope.expand(name)?, scope.expand(value)?);
                }
            }
            Setting::Expose(words) => {
                for word in scope.expand(&words.join(" "))?.split_whitespace() {
                    let Some(ports) = ports(word) else { fail!("invalid port {word:?}: use 8080 or 53/udp") };
                    ports.iter().for_each(|port| self.insert("ExposedPorts", port, json!({})));
                }
            }
            Setting::Volume(paths) => {
                for path in paths {
                    self.insert("Volumes", &scope.expand(path)?, json!({}));
                }
            }
            Setting::StopSignal(signal) => {
                let signal = scope.expand(signal)?;
                exit::parse_signal(&signal).ok_or_else(|| Failure(format!("unknown signal {signal:?}")))?;
                self.fields["StopSignal"] = signal.into();
            }
            Setting::Healthcheck(command) => {
                self.fields["Healthcheck"] = healthcheck(command.as_ref(), step)?
            }
            Setting::Maintainer(name) => self.author = Some(name.clone()),
            Setting::OnBuild(trigger) => {
                self.fields["OnBuild"] = [self.list("OnBuild"), vec![trigger.clone()]].concat().into();
            }
            Setting::Shell(words) => self.fields["Shell"] = words.clone().into(),
            Setting::User(user) => self.fields["User"] = scope.expand(user)?.into(),
        }

        Ok(())
    }
}

/// Expands `80`, `53/udp`, `8000-8002` or `8080:80` (whose host port is ignored).
fn ports(word: &str) -> Option<Vec<String>> {
    let word = word.rsplit(':').next()?.to_lowercase();
    let (range, protocol) = word.split_once('/').unwrap_or((&word, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let range = first.parse::<u16>().ok()?..=last.parse().ok()?;
    let is_valid = !range.is_empty() && ["tcp", "udp", "sctp"].contains(&protocol);
    is_valid.then(|| range.map(|port| format!("{port}/{protocol}")).collect())
}

fn healthcheck(command: Option<&CommandLine>, step: &Step) -> Result<Value> {
    let test = match command {
        None => vec!["NONE".to_owned()],
        Some(CommandLine::Shell(text)) => vec!["CMD-SHELL".to_owned(), text.clone()],
        Some(CommandLine::Exec(words)) => [&["CMD".to_owned()], &words[..]].concat(),
    };
    let mut check = json!({ "Test": test });
    for (flag, value) in &step.flags {
        let value = value.trim_matches(['"', '\'']);
        let nanoseconds = || match value {
            "0" => Some(0),
            _ => u64::try_from(read_foreign_duration(value)?.as_nanos()).ok(),
        };
        let (field, number) = match flag.as_str() {
            "retries" => ("Retries", value.parse().ok()),
            "interval" => ("Interval", nanoseconds()),
            "timeout" => ("Timeout", nanoseconds()),
            "start-period" => ("StartPeriod", nanoseconds()),
            _ => ("StartInterval", nanoseconds()),
        };
        check[field] = number.ok_or_else(|| Failure(format!("invalid value {value:?} for --{flag}")))?.into();
    }

    Ok(check)
}
