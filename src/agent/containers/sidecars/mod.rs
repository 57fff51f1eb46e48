//! Runs the sidecars of an instance or a task. Start at [`Group`].
//!
//! ```text
//!  open_group ─► start_sidecars ─► start_in ─► the app ends ─┬─► stop_group
//!   the holder    one by one   ▲    the app                  │    in reverse order, and the holder last
//!                              └──────── next attempt ───────┘
//! ```
//!
//! `launch` describes the containers, `supervisor` keeps one sidecar running, `adoption` takes over the groups of an
//! earlier node process, and `usage` adds up what sidecars use.

mod adoption;
mod launch;
mod supervisor;
mod usage;

use super::tasks::is_task;
use super::{Host, remove, start_failure};
use nodectl_base::background;
use nodectl_model::app::sidecar::{Sidecar, SidecarStatus};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_runtime::group::FIRST_SIDECAR_ATTEMPT;
use nodectl_runtime::{Container, Launch, State};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use supervisor::{Occasion, Supervisor};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

/// The sidecars of one instance or task, and the holder of their network. It outlasts the instance's attempts.
pub(crate) struct Group {
    holder: Container,
    members: Mutex<Members>,
    /// Ends a wait for the sidecars, once the instance is no longer wanted.
    abandoned: CancellationToken,
    stopped: OnceCell<()>,
}

#[derive(Default)]
struct Members {
    /// `None` in an adopted group, until a view lists its instance.
    assignment: Option<Assignment>,
    /// The process's own container, unless it was adopted.
    own: Option<Container>,
    /// The sidecars' containers, by attempt.
    containers: BTreeMap<u32, Container>,
    /// By the sidecar's position in its process.
    supervisors: BTreeMap<usize, Supervisor>,
    last_attempt: u32,
    is_stopping: bool,
    cpu: usage::CpuMeter,
}

impl Group {
    fn id(&self) -> InstanceId {
        self.holder.instance()
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock().expect("no panic while it is held")
    }

    fn assignment(&self) -> Option<Assignment> {
        self.members().assignment.clone()
    }

    fn is_usable(&self) -> bool {
        !self.members().is_stopping && self.holder.state() == State::Running
    }

    fn next_attempt(&self) -> u32 {
        let mut members = self.members();
        members.last_attempt = members.last_attempt.saturating_add(1).max(FIRST_SIDECAR_ATTEMPT);
        members.last_attempt
    }

    pub(super) fn holder(&self) -> &Container {
        &self.holder
    }

    /// The containers of its sidecars, oldest first.
    pub(super) fn containers(&self) -> Vec<Container> {
        self.members().containers.values().cloned().collect()
    }

    pub(super) fn container_of(&self, sidecar: &str) -> Option<Container> {
        self.containers().into_iter().rfind(|container| launch::sidecar_of(container) == Some(sidecar))
    }

    /// Whether its process runs only once, so that no later attempt needs the sidecars.
    pub(super) fn ends_with_attempt(&self) -> bool {
        self.assignment().is_some_and(|it| it.process().is_some_and(|process| process.once))
    }
}

impl Host {
    pub(super) fn group(&self, instance: InstanceId) -> Option<Arc<Group>> {
        self.groups.lock().expect("no panic while it is held").get(&instance).cloned()
    }

    pub(super) fn all_groups(&self) -> Vec<Arc<Group>> {
        self.groups.lock().expect("no panic while it is held").values().cloned().collect()
    }

    /// The containers of an instance's sidecars.
    pub(crate) fn sidecars_of(&self, instance: InstanceId) -> Vec<Container> {
        self.group(instance).map(|group| group.containers()).unwrap_or_default()
    }

    /// Gets an instance's sidecars ready for the attempt that `launch` describes. `None` if it has none.
    pub(super) async fn prepare_group(
        &self,
        assignment: &Assignment,
        launch: &mut Launch,
    ) -> Result<Option<Arc<Group>>, String> {
        if let Some(broken) = self.group(launch.instance).filter(|group| !group.is_usable()) {
            self.stop_group(&broken).await;
        }
        let group = match self.group(launch.instance) {
            Some(group) => Some(group),
            None => self.open_group(assignment, launch).await?,
        };
        let Some(group) = group else { return Ok(None) };

        let started = self.start_sidecars(&group).await;
        if group.abandoned.is_cancelled() {
            self.stop_group(&group).await;
        }
        started?;

        if launch.lease.is_some() {
            launch.lease = Some(self.leases.fresh(launch.instance).await?);
        }
        group.members().cpu.reset();
        Ok(Some(group))
    }

    /// Starts the holder for the container that `launch` describes; `None` if its process has no sidecars. The caller
    /// must stop the group.
    pub(super) async fn open_group(
        &self,
        assignment: &Assignment,
        launch: &Launch,
    ) -> Result<Option<Arc<Group>>, String> {
        let Some(process) = assignment.process().filter(|process| !process.sidecars.is_empty()) else {
            return Ok(None);
        };
        let holder = self.runtime.start(launch::of_holder(launch, process)).await.map_err(start_failure)?;

        let members = Members { assignment: Some(assignment.clone()), ..Members::default() };
        let group = self.register_group(holder, members);
        self.list_sidecars(&group, &process.sidecars, &[]);
        Ok(Some(group))
    }

    /// Runs the steps, and starts the sidecars that are not ready, in their order.
    ///
    /// # Cancel safety
    /// Started sidecars keep running until the group is stopped.
    pub(crate) async fn start_sidecars(&self, group: &Arc<Group>) -> Result<(), String> {
        let assignment = group.assignment();
        let process = assignment.as_ref().and_then(Assignment::process);
        let sidecars = process.map(|process| process.sidecars.as_slice()).unwrap_or_default();

        for (position, sidecar) in sidecars.iter().enumerate() {
            let started = tokio::select! {
                started = self.start_sidecar(group, position, sidecar) => started,
                () = group.abandoned.cancelled() => return Err("it was stopped before its sidecars were ready".into()),
                () = self.closing.cancelled() => return Err("its node is stopping".into()),
            };
            started.map_err(|reason| format!("its sidecar {} {reason}", sidecar.name))?;
        }
        Ok(())
    }

    /// One that fails is not restarted, because the instance's next attempt does that.
    async fn start_sidecar(
        &self,
        group: &Arc<Group>,
        position: usize,
        sidecar: &Sidecar,
    ) -> Result<(), String> {
        let earlier = group.members().supervisors.get(&position).cloned();
        if let Some(earlier) = earlier {
            if earlier.is_ready() {
                return Ok(());
            }
            earlier.stop().await;
        }

        let supervisor =
            self.spawn_supervisor(group, position, sidecar, Occasion::Start).ok_or("was stopped")?;
        let result = supervisor.wait_for_start(sidecar).await;
        if result.is_err() {
            supervisor.stop().await;
        }
        result
    }

    /// Starts the container of an instance or a task, in its group if it has one.
    pub(super) async fn start_in(
        &self,
        group: Option<&Group>,
        mut launch: Launch,
    ) -> Result<Container, nodectl_runtime::Error> {
        let Some(group) = group else { return self.runtime.start(launch).await };
        if let Some(assignment) = group.assignment()
            && let Some(process) = assignment.process()
        {
            launch::share_tmpfs(&mut launch, process);
        }
        launch.instance = group.id();

        let container = self.runtime.start_in_group(launch, &group.holder).await?;
        group.members().own = Some(container.clone());
        Ok(container)
    }

    /// Stops the sidecars in reverse order, each by its own policy, and then removes the holder. May be repeated.
    pub(crate) async fn stop_group(&self, group: &Group) {
        group.stopped.get_or_init(|| Box::pin(self.dismantle(group))).await;
    }

    pub(super) async fn stop_all_groups(&self) {
        let groups = self.all_groups();
        let mut stops = Vec::new();
        for group in &groups {
            stops.push(self.stop_group(group));
        }
        futures_util::future::join_all(stops).await;
    }

    async fn dismantle(&self, group: &Group) {
        group.members().is_stopping = true;
        group.abandoned.cancel();
        // It runs only if the holder was lost.
        let own = group.members().own.take();
        if let Some(own) = own.or_else(|| self.running(group.id())) {
            own.kill().await;
        }

        let supervisors: Vec<Supervisor> = group.members().supervisors.values().rev().cloned().collect();
        for supervisor in supervisors {
            supervisor.stop().await;
        }
        // An adopted group has no supervisors until a view lists its instance.
        for container in group.containers().into_iter().rev() {
            container.stop(None, None).await;
            remove(&container).await;
        }
        remove(&group.holder).await;

        if is_task(&group.holder) {
            self.remove_task_logs(group).await;
        }
        self.groups.lock().expect("no panic while it is held").remove(&group.id());
        self.sidecar_statuses.send_if_modified(|all| all.remove(&group.id()).is_some());
    }

    /// No command reads them once the task has ended.
    async fn remove_task_logs(&self, group: &Group) {
        let mut names = vec![group.holder.name().to_owned()];
        if let Some(assignment) = group.assignment()
            && let Some(process) = assignment.process()
        {
            names.extend(process.sidecars.iter().map(|sidecar| launch::name_of(&group.holder, sidecar)));
        }
        for name in names {
            if let Some(dir) = self.runtime.log_dir(&name) {
                let _ = tokio::fs::remove_dir_all(dir).await;
            }
        }
    }

    /// Lists the group, and ends it with its holder, because no container could join it afterwards.
    fn register_group(&self, holder: Container, members: Members) -> Arc<Group> {
        let members = Mutex::new(members);
        let group = Arc::new(Group {
            holder,
            members,
            abandoned: CancellationToken::new(),
            stopped: OnceCell::new(),
        });
        self.groups.lock().expect("no panic while it is held").insert(group.id(), group.clone());

        let host = self.clone();
        let watched = group.clone();
        background::spawn(async move {
            let exit = watched.holder.wait().await;
            let is_expected = watched.members().is_stopping;
            if !is_expected {
                tracing::warn!(
                    ?exit,
                    container = watched.holder.name(),
                    "lost the holder of an instance's network"
                );
                host.stop_group(&watched).await;
            }
        });
        group
    }

    /// Begins the reports on an instance's sidecars. `known` has those of an earlier node process.
    fn list_sidecars(&self, group: &Group, sidecars: &[Sidecar], known: &[SidecarStatus]) {
        if is_task(&group.holder) {
            return;
        }

        let status_of = |sidecar: &Sidecar| {
            let known = known.iter().find(|status| status.name == sidecar.name).cloned();
            known.unwrap_or_else(|| SidecarStatus::pending(sidecar.name.clone()))
        };
        let statuses: Vec<SidecarStatus> = sidecars.iter().map(status_of).collect();
        self.sidecar_statuses.send_modify(|all| {
            all.insert(group.id(), statuses);
        });
    }
}
