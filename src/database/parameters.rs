//! Keeps the database's settings in `postgresql.auto.conf`, so that clones, forks and backups have them too.
//!
//! `ALTER SYSTEM` edits the same file. On the primary, its changes are checked and reported, and the leader then
//! makes them the database's. Elsewhere they are undone.

use crate::config::{self, quote};
use crate::layout::{Environment, Layout, remove, replace_file, sync_dir};
use crate::session::within;
use crate::status::Wanted;
use crate::{Error, file_error, log, program};
use nodectl_model::database::parameters::{self, Revision, Values, differing};
use nodectl_model::database::protocol::Directive;
use nodectl_model::resources::Bytes;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const FILE: &str = "postgresql.auto.conf";
const HEADER: &str = "# Change these settings with `nodectl db set`.\n";
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// The cause of a refusal may pass.
const RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Keeper {
    /// The leader's latest revision.
    offered: Option<Revision>,
    memory_bytes: Option<u64>,
    /// The checked content of the file.
    pub values: Values,
    pub refusal: Option<Refusal>,
    /// The reason that the last `ALTER SYSTEM` was undone.
    pub undone: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Refusal {
    pub revision: u64,
    pub reason: String,
    at: Duration,
}

/// The member, as far as its settings depend on it.
pub(crate) struct Context<'a> {
    pub layout: &'a Layout,
    pub environment: &'a Environment,
    pub stored: &'a Revision,
    pub is_primary: bool,
    pub now: Duration,
}

#[derive(Default)]
pub(crate) struct Synced {
    /// A new one, to be stored.
    pub revision: Option<Revision>,
    pub needs_reload: bool,
}

impl Keeper {
    pub fn note(&mut self, directive: &Directive) {
        if directive.parameters.is_some() {
            (self.offered, self.memory_bytes) = (directive.parameters.clone(), directive.memory_bytes);
        }
    }

    /// Brings the file up to date.
    pub async fn sync(&mut self, member: &Context<'_>) -> Result<Synced, Error> {
        let accepted = self.accept_offer(member).await;
        let revision = accepted.as_ref().unwrap_or(member.stored);

        // The check takes a while, so the file is read after it.
        let path = member.layout.data.join(FILE);
        let on_disk = read(&path)?;
        let edited = match revision.number {
            0 => on_disk.clone(),
            _ if member.is_primary => merge(&member.stored.values, &on_disk, &revision.values),
            _ => revision.values.clone(),
        };
        let is_checked = edited == self.values || edited == revision.values;
        let values = if is_checked { edited } else { self.screen(member, &revision.values, edited).await? };

        if values != on_disk {
            // Another `ALTER SYSTEM` came meanwhile, and the next call sees it.
            if read(&path)? != on_disk {
                return Ok(Synced::default());
            }
            if let Err(error) = write(member.layout, &values) {
                self.refusal = accepted.map(|it| Refusal::new(&it, &error, member));
                return Err(error);
            }
        }

        let needs_reload = values != on_disk || values != self.values;
        self.values = values;
        Ok(Synced { revision: accepted, needs_reload })
    }

    async fn accept_offer(&mut self, member: &Context<'_>) -> Option<Revision> {
        let offered = self.offered.clone()?;
        self.refusal.take_if(|refusal| refusal.revision != offered.number);
        let is_refused = self.refusal.as_ref().is_some_and(|refusal| member.now < refusal.at + RETRY_AFTER);
        if offered == *member.stored || is_refused {
            return None;
        }

        let is_known = offered.values == self.values || offered.values.is_empty();
        if !is_known && let Err(error) = self.check(member, &offered.values).await {
            log(format!("refused the database's settings: {error}"));
            self.refusal = Some(Refusal::new(&offered, &error, member));
            return None;
        }

        self.refusal = None;
        self.undone.take_if(|_| offered.values != self.values);
        Some(offered)
    }

    /// Returns `edited` without the changes to `good` that Postgres could not start with.
    async fn screen(&mut self, member: &Context<'_>, good: &Values, edited: Values) -> Result<Values, Error> {
        self.undone = None;
        if self.check(member, &edited).await.is_ok() {
            return Ok(edited);
        }

        let mut kept = good.clone();
        for name in differing(good, &edited) {
            let mut candidate = kept.clone();
            copy_value(name, &edited, &mut candidate);
            match self.check(member, &candidate).await {
                Ok(()) => kept = candidate,
                Err(Error::Setting(reason)) => {
                    let message =
                        format!("ALTER SYSTEM of {name} was undone: {reason}; use `nodectl db set`");
                    log(&message);
                    self.undone = Some(message);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(kept)
    }

    async fn check(&self, member: &Context<'_>, values: &Values) -> Result<(), Error> {
        parameters::check(values).map_err(Error::Setting)?;
        let shared_bytes = try_start(member, values).await?;
        if let Some((needed, limit)) =
            shared_bytes.zip(self.memory_bytes).filter(|(needed, limit)| needed > limit)
        {
            let (needed, limit) = (Bytes(needed), Bytes(limit));
            return Err(Error::Setting(format!(
                "Postgres would need {needed} of shared memory, and a member has {limit}"
            )));
        }

        // A missing one would end every new session.
        if let Some(libraries) = values.get("session_preload_libraries") {
            try_start(member, &[("shared_preload_libraries".to_owned(), libraries.clone())].into()).await?;
        }
        Ok(())
    }
}

pub(crate) fn write(layout: &Layout, values: &Values) -> Result<(), Error> {
    replace_file(&layout.data.join(FILE), &render(values))?;
    sync_dir(&layout.data)
}

/// Whether the file sets something that only nodectl may, or cannot be read.
pub(crate) fn has_reserved(layout: &Layout) -> bool {
    let values = read(&layout.data.join(FILE));
    !values.is_ok_and(|values| values.iter().all(|(name, value)| !parameters::is_reserved(name, value)))
}

impl Refusal {
    fn new(revision: &Revision, error: &Error, member: &Context<'_>) -> Self {
        Self { revision: revision.number, reason: error.to_string(), at: member.now }
    }
}

/// Runs Postgres's start-up as far as the sizing of its shared memory, which is after it has loaded its libraries,
/// and returns that size. Versions before 15 only parse the values.
async fn try_start(member: &Context<'_>, values: &Values) -> Result<Option<u64>, Error> {
    // The running server has locked the data directory, so the trial gets one of links.
    let (data, trial) = (&member.layout.data, member.layout.run.join("trial"));
    remove(&trial)?;
    fs::create_dir(&trial).map_err(file_error("create", &trial))?;
    for entry in fs::read_dir(data).map_err(file_error("list", data))?.flatten() {
        let name = entry.file_name();
        if name != FILE && name != "postmaster.pid" {
            std::os::unix::fs::symlink(entry.path(), trial.join(name)).map_err(file_error("fill", &trial))?;
        }
    }
    let config_file = trial.with_extension("conf");
    replace_file(
        &config_file,
        &config::render(member.layout, member.environment, &Wanted::default()).settings,
    )?;

    let version = fs::read_to_string(data.join("PG_VERSION")).unwrap_or_default();
    let has_size = version.trim().parse::<u32>().is_ok_and(|major| major >= 15);
    let mut command = Command::new("postgres");
    command.args(["-C", if has_size { "shared_memory_size" } else { "port" }, "-D"]).arg(&trial);
    command.arg(format!("--config_file={}", config_file.display()));
    command.args(values.iter().map(|(name, value)| format!("--{name}={value}")));

    match within(CHECK_TIMEOUT, "Postgres", program::run(command)).await {
        Ok(mib) => {
            Ok(mib.trim().parse::<u64>().ok().filter(|_| has_size).map(|mib| mib.saturating_mul(1 << 20)))
        }
        Err(Error::Program { reason, .. }) => Err(Error::Setting(reason)),
        Err(error) => Err(error),
    }
}

/// Applies the changes from `base` to `edited` to `new`.
fn merge(base: &Values, edited: &Values, new: &Values) -> Values {
    let mut merged = new.clone();
    differing(base, edited).for_each(|name| copy_value(name, edited, &mut merged));
    merged
}

fn copy_value(name: &str, from: &Values, to: &mut Values) {
    match from.get(name) {
        Some(value) => to.insert(name.to_owned(), value.clone()),
        None => to.remove(name),
    };
}

fn read(path: &Path) -> Result<Values, Error> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Values::new()),
        bytes => Ok(parse(&String::from_utf8_lossy(&bytes.map_err(file_error("read", path))?))),
    }
}

/// The format is in the section "Parameter Interaction via the Configuration File" of Postgres's manual.
fn parse(text: &str) -> Values {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let setting = |line: &str| {
        let (name, rest) = line.split_once(['=', ' ', '\t']).unwrap_or((line, ""));
        (name.to_ascii_lowercase(), unquote(rest.trim_start_matches(['=', ' ', '\t'])))
    };
    lines.map(setting).collect()
}

fn unquote(text: &str) -> String {
    let Some(quoted) = text.strip_prefix('\'') else {
        return text.split('#').next().unwrap_or_default().trim().to_owned();
    };

    let (mut value, mut letters) = (String::new(), quoted.chars().peekable());
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => value.extend(letters.next()),
            '\'' if letters.next_if_eq(&'\'').is_none() => break,
            _ => value.push(letter),
        }
    }
    value
}

fn render(values: &Values) -> String {
    values.iter().fold(HEADER.to_owned(), |text, (name, value)| format!("{text}{name} = {}\n", quote(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, &str)]) -> Values {
        pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    }

    #[test]
    fn file_is_read_and_written_as_alter_system_does() {
        let written = "app.path = 'c:\\\\it''s # here'\nsearch_path = '\"$user\", public'\n";
        let expected = values(&[("app.path", "c:\\it's # here"), ("search_path", "\"$user\", public")]);
        assert_eq!(parse(&format!("# Do not edit this file manually!\n{written}")), expected);
        assert!(render(&expected).ends_with(written));

        let by_hand = "TimeZone=UTC # comment\nwork_mem '1MB'\nwork_mem 2MB\n";
        assert_eq!(parse(by_hand), values(&[("timezone", "UTC"), ("work_mem", "2MB")]));
    }

    #[test]
    fn new_revision_keeps_the_changes_that_the_leader_has_not_seen() {
        let base = values(&[("reset", "1"), ("unset", "1"), ("set", "1")]);
        let edited = values(&[("added", "1"), ("unset", "1"), ("set", "1")]);
        let new = values(&[("reset", "1"), ("set", "2")]);
        assert_eq!(merge(&base, &edited, &new), values(&[("added", "1"), ("set", "2")]));
    }
}
