//! Takes over the groups of an earlier node process, and keeps all groups in step with the assignments.

use super::{Group, Members, Occasion};
use crate::containers::tasks::is_task;
use crate::containers::{Host, remove};
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::Desired;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_runtime::Container;
use nodectl_runtime::group::HOLDER_ATTEMPT;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Host {
    /// `found` has holders and sidecars, and `apps` the adopted container of each instance. A group without one was
    /// between two attempts, and is started afresh.
    pub(in crate::containers) async fn adopt_groups(
        &self,
        found: Vec<Container>,
        apps: &BTreeMap<InstanceId, Container>,
    ) {
        let mut holders = Vec::new();
        let mut sidecars = BTreeMap::<InstanceId, BTreeMap<u32, Container>>::new();
        for container in found {
            if container.attempt() == HOLDER_ATTEMPT {
                holders.push(container);
            } else {
                sidecars.entry(container.instance()).or_default().insert(container.attempt(), container);
            }
        }

        let mut unwanted = Vec::new();
        for holder in holders {
            if !apps.contains_key(&holder.instance()) {
                unwanted.push(holder);
                continue;
            }
            let containers = sidecars.remove(&holder.instance()).unwrap_or_default();
            let last_attempt = containers.keys().next_back().copied().unwrap_or(0);
            self.register_group(holder, Members { containers, last_attempt, ..Members::default() });
        }

        // Members go before their holders, which have their user ids.
        let mut removed: Vec<Container> = sidecars.into_values().flat_map(BTreeMap::into_values).collect();
        removed.extend(unwanted);
        for container in removed {
            remove(&container).await;
        }
    }

    /// Gives each instance's group its present assignment, whose secrets a restarted sidecar gets.
    pub(in crate::containers) fn follow_groups(&self, assigned: &Assignments) {
        for group in self.all_groups().iter().filter(|group| !is_task(&group.holder)) {
            let Some(assignment) = assigned.instances.iter().find(|it| it.instance.id == group.id()) else {
                // A stale view may not list an adopted instance yet.
                if group.assignment().is_some() {
                    group.abandoned.cancel();
                }
                continue;
            };

            if assignment.instance.desired == Desired::Stop {
                group.abandoned.cancel();
            }
            let previous = group.members().assignment.replace(assignment.clone());
            if previous.is_none() && group.is_usable() {
                self.resume_group(group, assignment);
            }
        }
    }

    fn resume_group(&self, group: &Arc<Group>, assignment: &Assignment) {
        let Some(process) = assignment.process() else { return };
        self.list_sidecars(group, &process.sidecars, &assignment.instance.observed.sidecars);

        for (position, sidecar) in process.sidecars.iter().enumerate().filter(|(_, it)| !it.process.once) {
            let occasion = Occasion::Adoption(group.container_of(sidecar.name.as_str()));
            self.spawn_supervisor(group, position, sidecar, occasion);
        }
    }
}
