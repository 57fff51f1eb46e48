//! Follows each container until it ends, cleans up after it and reports its exit.

use super::listeners::Listeners;
use super::{Host, LAST_WORDS, WatchedContainer, WithheldVolumes, exit_of, tasks, writers};
use crate::{Adopted, Ended};
use nodectl_base::background;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::Exit;
use nodectl_runtime::group::{FIRST_SIDECAR_ATTEMPT, HOLDER_ATTEMPT};
use nodectl_runtime::{Container, State};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

impl Host {
    /// Adopts containers left by an earlier node process. Those that exited in the meantime are reported like
    /// any other exit.
    pub async fn adopt(&self) -> Vec<Adopted> {
        let mut newest: BTreeMap<InstanceId, Container> = BTreeMap::new();
        let mut grouped = Vec::new();
        for container in self.runtime.adopt().await {
            if !(HOLDER_ATTEMPT + 1..FIRST_SIDECAR_ATTEMPT).contains(&container.attempt()) {
                grouped.push(container);
                continue;
            }
            let older = match newest.get(&container.instance()) {
                _ if tasks::is_task(&container) => Some(container),
                Some(known) if known.attempt() >= container.attempt() => Some(container),
                _ => newest.insert(container.instance(), container),
            };
            if let Some(older) = older {
                remove(&older).await;
                drop(WithheldVolumes::adopt(older.mounts()));
            }
        }

        self.adopt_groups(grouped, &newest).await;

        let mut adopted = Vec::new();
        for container in newest.into_values() {
            // Its network has ended with its holder.
            let has_holder =
                self.group(container.instance()).is_some_and(|it| it.holder().state() == State::Running);
            if container.is_member() && !has_holder {
                container.kill().await;
            }

            adopted.push(Adopted {
                instance: container.instance(),
                attempt: container.attempt(),
                ip: container.address(),
            });
            let withheld = WithheldVolumes::adopt(container.mounts());
            self.watch(container, withheld);
        }

        adopted
    }

    /// Spawns a task that waits for the container to exit, removes it and reports the exit.
    pub(super) fn watch(&self, container: Container, withheld: WithheldVolumes) {
        let key = (container.instance(), container.attempt());
        let (tell_removed, removed) = watch::channel(false);
        let restraint = Arc::<writers::Restraint>::default();
        let group = self.group(key.0);
        let watched = WatchedContainer {
            restraint: restraint.clone(),
            container: container.clone(),
            removed,
            execs: Arc::default(),
            link: Arc::default(),
            listeners: Arc::new(Listeners::beside(group.clone())),
            has_answered: Arc::default(),
            last_status: Arc::default(),
            pre_stop: Arc::default(),
        };
        self.running.lock().expect("no panic while it is held").insert(key, watched);

        let host = self.clone();
        background::spawn(async move {
            let exit = exit_of(container.wait().await);
            restraint.resume(&container);
            host.keep_layer_of(&container, &restraint).await;
            let exit = restraint.lock().stop_reason.clone().map_or(exit, |text| Exit::Unhealthy(text.into()));
            let log_tail = host.last_words_of(&container);
            let exit = withheld.judge_exit(exit, container.mounts());
            remove(&container).await;
            _ = tokio::task::spawn_blocking(move || drop(withheld)).await;
            // A sidecar may be the one that fills the disk.
            let has_filled_disk = restraint.lock().stop_reason.is_some();
            if let Some(group) = group.filter(|group| has_filled_disk || group.ends_with_attempt()) {
                host.stop_group(&group).await;
            }
            host.running.lock().expect("no panic while it is held").remove(&key);
            tell_removed.send_replace(true);
            let _ = host.ended.send(Ended { instance: key.0, attempt: key.1, exit, log_tail });
        });
    }

    pub(super) fn last_words_of(&self, container: &Container) -> Vec<String> {
        let Some(dir) = self.runtime.log_dir(container.name()) else { return Vec::new() };
        let lines = nodectl_runtime::logs::reader::last_words(&dir, container.key(), LAST_WORDS);
        if lines.is_empty() { lines } else { self.hide_secrets(container.instance(), lines) }
    }
}

pub(super) async fn remove(container: &Container) {
    if let Err(error) = container.remove().await {
        tracing::warn!(%error, container = container.key(), "could not fully clean up a container");
    }
}
