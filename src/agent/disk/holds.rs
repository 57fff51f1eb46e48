//! Stops a writer at the floor, and lets it run again once there is space. Start at [`Holds::stop`].

use super::floor::{Level, Resource};
use super::ledger::{Account, Place, Sizes};
use super::repeats::Repeats;
use super::{Held, layer};
use crate::containers::Host;
use nodectl_base::clock;
use nodectl_model::app::volume::copies::program;
use nodectl_model::app::volume::layer_files::trash_name;
use nodectl_model::cluster::condition::WRITERS;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::resources::Bytes;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// In the data directory: the instances that stay stopped or paused, so that a restart of the node does not free them.
const FILE_NAME: &str = "disk-holds.json";
/// A replaced container is reported for this long, so that an alert is sent, and one that repeats keeps firing.
const REPORTED_FOR: Duration = Duration::from_secs(600);
/// How long a paused writer waits for the deletion of images and caches.
const RECLAIM_PATIENCE: Duration = Duration::from_millis(500);
/// A finding has at most 1,024 bytes.
const TEXT_BYTES_MAX: usize = 900;
const PATH_CHARACTERS_MAX: usize = 100;

/// The reason to stop the writer of a directory.
pub(super) struct Cause<'a> {
    pub account: &'a Account,
    pub level: Level,
    /// By how much a volume exceeds its `size`.
    pub excess_bytes: Option<u64>,
    /// Until the disk is full.
    pub time_left: Duration,
}

/// The volume that is furthest above its `size`, if the disk would not be almost full without the excess. This needs
/// no history, so it also finds a volume that grew in one step.
pub(super) fn largest_excess<'a>(accounts: &'a [Account], sizes: &Sizes, level: Level) -> Option<Cause<'a>> {
    let excesses = accounts.iter().filter_map(|account| Some((account, account.excess_bytes(sizes)?)));
    let (account, excess_bytes) = excesses.max_by_key(|(_, excess_bytes)| *excess_bytes)?;

    let cause = Cause { account, level, excess_bytes: Some(excess_bytes), time_left: Duration::ZERO };
    (level.is_almost_full() && excess_bytes >= level.floor / 4).then_some(cause)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Measure {
    /// Its container was killed at this time, which deleted its temporary files. It restarts.
    Replaced(Instant),
    /// It does not start until there is space.
    Stopped,
    /// It is frozen until there is space, because its layer may hold data.
    Paused,
}

/// Whether the instance is paused rather than stopped, and the text for operators.
type StoredHold = (bool, String);

pub(super) struct Holds {
    host: Host,
    /// Each with the text for operators.
    held: BTreeMap<InstanceId, (Measure, String)>,
    repeats: Repeats,
    /// A disk has gone below its floor, and has not recovered since.
    is_short: bool,
    /// For the agent.
    withheld: watch::Sender<Held>,
}

impl Holds {
    pub fn load(host: Host, withheld: watch::Sender<Held>) -> Self {
        let mut holds =
            Self { host, held: BTreeMap::new(), repeats: Repeats::default(), is_short: false, withheld };
        // Without the file, a writer starts and is stopped again.
        let stored = fs::read(holds.path()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let stored: BTreeMap<u64, StoredHold> = stored.unwrap_or_default();
        for (id, (is_paused, text)) in stored {
            let measure = if is_paused { Measure::Paused } else { Measure::Stopped };
            holds.held.insert(InstanceId(id), (measure, text));
        }
        holds.publish();
        holds
    }

    /// Takes over the pauses of an earlier node process. It may have ended before it recorded one.
    pub fn restore_pauses(&self, view: &Assignments) {
        for id in view.instances.iter().map(|assignment| assignment.instance.id) {
            match self.held.get(&id) {
                Some((Measure::Paused, text)) if self.host.is_writer_paused(id) => {
                    self.host.explain_pause(id, text.clone());
                    self.host.mark_layer_as_paused(id, true);
                }
                _ => self.host.resume_writer(id),
            }
        }
    }

    /// Pauses the writer while the node deletes what it may. If the disk `is_short` still, the writer stays paused,
    /// stops or is replaced.
    pub async fn stop(&mut self, assignment: &Assignment, cause: Cause<'_>, is_short: impl Fn() -> bool) {
        let instance = &assignment.instance;
        let Some(container) = self.host.running(instance.id) else {
            return self.host.stop_writing_sidecars(instance.id);
        };
        if self.held.get(&instance.id).is_some_and(|(measure, _)| !matches!(measure, Measure::Replaced(_))) {
            return;
        }

        let paused = self.host.pause_writer(&container).await;
        _ = tokio::time::timeout(RECLAIM_PATIENCE, self.host.reclaim_disk_space()).await;
        if !is_short() {
            return self.host.resume_writer(instance.id);
        }

        // It has none if it has never been ready.
        self.host.record_origin(assignment, container.attempt(), clock::now());
        let layer = container.writable_layer();
        let resource = cause.level.resource;
        let scan = move || layer::scan(&layer, resource, layer::ENTRIES_MAX);
        let Ok(contents) = tokio::task::spawn_blocking(scan).await else { return };

        if contents.may_hold_data {
            self.host.mark_layer_as_paused(instance.id, true);
        }

        // The layer of an instance that is being stopped goes to the trash anyway.
        let keeps_layer = contents.may_hold_data && instance.desired == Desired::Run;
        let measure = match (&paused, &cause.account.place) {
            (Err(error), _) if keeps_layer => {
                return tracing::warn!(%error, container = container.name(), "could not pause a disk's writer");
            }
            _ if keeps_layer => Measure::Paused,
            (_, Place::Layer(..)) => Measure::Replaced(Instant::now()),
            (_, Place::Volume(_)) => Measure::Stopped,
        };

        let problem = describe_problem(&cause, contents.largest.as_deref());
        let reason = format!("{problem}; {}", advice(measure, &cause.account.place, instance));
        let text = format!("{} {reason}", instance.qualified_name());
        tracing::error!("the disk is at its floor: {text}");
        self.held.insert(instance.id, (measure, text));
        self.repeats.note(instance.id, matches!(measure, Measure::Replaced(_)), Instant::now());
        self.publish();
        self.save();

        let grace = match measure {
            Measure::Paused => return self.host.explain_pause(instance.id, format!("it {reason}")),
            Measure::Replaced(_) => Duration::ZERO,
            // It may go on writing, so it gets a part of the time that the disk has left.
            Measure::Stopped => container.stop_grace().min(cause.time_left / 4),
        };
        self.host.stop_writer(instance.id, format!("it {problem}"), grace);
    }

    /// Releases the instances that are gone, and all of them if every disk has space.
    pub fn review(&mut self, view: &Assignments, levels: &[Level]) {
        let has_space = levels.iter().all(Level::has_recovered);
        self.is_short = levels.iter().any(Level::is_below_floor) || (self.is_short && !has_space);

        let count = self.held.len();
        self.held.retain(|id, (measure, _)| {
            let mut instances = view.instances.iter().map(|assignment| &assignment.instance);
            let is_wanted = instances.any(|instance| instance.id == *id && instance.desired == Desired::Run);
            let may_resume = has_space && self.repeats.may_resume(*id, Instant::now());
            let is_held = is_wanted
                && match measure {
                    Measure::Replaced(at) => at.elapsed() < REPORTED_FOR,
                    // The agent must still know of the hold when the container ends.
                    Measure::Stopped => !may_resume || self.host.is_writer_stopping(*id),
                    Measure::Paused => !may_resume && self.host.is_writer_paused(*id),
                };
            if !is_held {
                if *measure == Measure::Paused && is_wanted && may_resume {
                    self.host.mark_layer_as_paused(*id, false);
                }
                tracing::info!(instance = id.0, "the disk floor no longer holds an instance back");
                self.host.resume_writer(*id);
            }
            is_held
        });

        self.publish();
        if self.held.len() != count {
            self.save();
        }
    }

    fn publish(&self) {
        let cause = describe_writers(self.held.values().map(|(_, text)| text));
        let is_alarming = self.is_short || cause.is_some();
        self.host.disk().lock().finding =
            is_alarming.then(|| format!("has reached the floor of its disk{}", cause.unwrap_or_default()));

        let is_withheld = |id: InstanceId, measure: Measure| match measure {
            Measure::Replaced(_) => {
                !self.repeats.may_resume(id, Instant::now()) || self.host.is_writer_stopping(id)
            }
            Measure::Stopped => true,
            Measure::Paused => false,
        };
        let withheld = self.held.iter().filter(|(id, (measure, _))| is_withheld(**id, *measure));
        let withheld: Held = withheld.map(|(id, (_, text))| (*id, advice_in(text).to_owned())).collect();
        self.withheld.send_if_modified(|known| std::mem::replace(known, withheld.clone()) != withheld);
    }

    fn save(&self) {
        let lasting = self.held.iter().filter(|(_, (measure, _))| !matches!(measure, Measure::Replaced(_)));
        let stored: BTreeMap<u64, StoredHold> = lasting
            .map(|(id, (measure, text))| (id.0, (*measure == Measure::Paused, text.clone())))
            .collect();
        // A write that fails on the full disk must not lose the earlier holds.
        let temporary = self.path().with_extension("new");
        let written = fs::write(&temporary, serde_json::json!(stored).to_string());
        if let Err(error) = written.and_then(|()| fs::rename(&temporary, self.path())) {
            tracing::debug!(%error, "could not record the instances that the disk floor has stopped");
        }
    }

    fn path(&self) -> PathBuf {
        self.host.volumes().data_dir().join(FILE_NAME)
    }
}

/// The end of the finding; `None` if no instance is held.
fn describe_writers<'a>(mut texts: impl ExactSizeIterator<Item = &'a String>) -> Option<String> {
    let mut text = texts.next()?.replace(char::is_control, " ");
    while text.len() > TEXT_BYTES_MAX {
        text.pop();
    }
    let others = match texts.len() {
        0 => String::new(),
        count => format!("; {count} more did the same"),
    };
    Some(format!("{WRITERS}{text}{others}"))
}

/// The part of a hold's text that follows the problem, which the instance's last exit states.
fn advice_in(text: &str) -> &str {
    text.split_once("; ").map_or(text, |(_, advice)| advice)
}

/// Follows the name of the instance.
fn describe_problem(cause: &Cause<'_>, largest: Option<&Path>) -> String {
    let place = match (&cause.account.place, largest) {
        (Place::Volume(key), _) => format!("its volume {key}"),
        (Place::Layer(..), Some(path)) => {
            let path: String = path.to_string_lossy().chars().take(PATH_CHARACTERS_MAX).collect();
            format!("{} in its container", path.replace(char::is_control, " "))
        }
        (Place::Layer(..), None) => "its container".to_owned(),
    };
    let excess = match cause.excess_bytes.zip(cause.account.size_bytes) {
        Some((excess, size)) => format!(", which is {} above its size of {}", Bytes(excess), Bytes(size)),
        None => String::new(),
    };

    match cause.level.resource {
        Resource::Bytes => format!("was filling the disk by writing to {place}{excess}"),
        Resource::Inodes => format!("was using up the disk's inodes by creating files in {place}"),
    }
}

fn advice(measure: Measure, place: &Place, instance: &Instance) -> String {
    let nodectl = program(&instance.app);
    let app = &instance.app;
    let stop = format!("`{nodectl} app stop {app}`");
    let remedy = match place {
        Place::Layer(..) => format!("free some space, or run `{nodectl} restart {app}`"),
        Place::Volume(_) => {
            let flags = instance_flags(instance.process.as_str(), instance.slot);
            format!(
                "free some space, or run {stop}, delete files with `{nodectl} run -a {app}{flags} --volumes -- sh`, and run \
                 `{nodectl} app start {app}`"
            )
        }
    };

    match measure {
        Measure::Replaced(_) => {
            format!("its container was replaced, which freed the space; if that repeats, stop it with {stop}")
        }
        Measure::Stopped => format!("it stays stopped until there is space; {remedy}"),
        Measure::Paused => format!(
            "it is paused until there is space, because its container may hold data; {remedy}: \
             that deletes the container's logs and temporary files, and keeps the rest in the trash as {app}/{}.{}",
            trash_name(&instance.process),
            instance.slot
        ),
    }
}

/// The flags with which `run --volumes` mounts the volumes of an instance. Its default is `web.1`.
fn instance_flags(process: &str, slot: u32) -> String {
    let mut flags = String::new();
    if process != "web" {
        flags += &format!(" --process {process}");
    }
    if slot != 1 {
        flags += &format!(" --slot {slot}");
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_selects_the_volumes_of_the_stopped_instance() {
        assert_eq!(instance_flags("web", 1), "");
        assert_eq!(instance_flags("web", 2), " --slot 2");
        assert_eq!(instance_flags("worker", 3), " --process worker --slot 3");
    }
}
