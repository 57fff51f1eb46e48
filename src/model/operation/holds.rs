//! Keeps an operation from undoing a command that was accepted after its start. For each [`Subject`] of a command,
//! an operation does one of three things:
//!
//! - It *holds* the subject, and the command is refused.
//! - It *yields*: `apply` records an override, and the operation leaves the app alone from then on.
//! - It is not affected.
//!
//! The check runs before every proposal. From level 6, `apply` repeats it for commands that name their [`Actor`], so
//! a change to these rules needs a new feature level.

use super::{
    ACTIVE, Aspect, DATA, DatabaseReplacement, NodeMode, Operation, Plan, ProjectData, Status, Step, Subject,
};
use crate::ClusterState;
use crate::cluster::settings::SettingChange;
use crate::command::{Action, Command, Rejection};
use crate::ids::{AppKey, AppName, NodeName};
use crate::planted::{Bug, is_planted};

/// The proposer of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Actor {
    /// The id of the operation whose step this is; `None` for any other proposer.
    pub operation: Option<String>,
}

impl Actor {
    pub fn is(&self, operation: &Operation) -> bool {
        self.operation.as_ref() == Some(&operation.id)
    }
}

impl ClusterState {
    /// Checks an action before it is proposed.
    ///
    /// # Errors
    /// Names the operation that holds one of its subjects.
    pub fn check_holds(&self, action: &Action, actor: &Actor) -> Result<(), Rejection> {
        self.check_subjects(&self.contested_subjects(action), actor)
    }

    /// Like [`Self::check_holds`], for a change that is not a command, such as SQL.
    ///
    /// # Errors
    /// Names the operation that holds one of the subjects.
    pub fn check_subjects(&self, subjects: &[Subject], actor: &Actor) -> Result<(), Rejection> {
        for subject in subjects {
            // Every kind of operation holds these, so an unreadable one may too.
            if let Subject::App(app, Aspect::Name | Aspect::Database) = subject {
                self.require_readable_operations(Some(&app.tenant))?;
            }
        }
        self.plan_overrides(subjects, actor).map(drop)
    }

    /// Whether a later command has deployed, removed or stopped the app, so that the operation must leave it alone.
    pub fn is_overridden(&self, operation: &Operation, app: &AppKey) -> bool {
        let has_override = |aspect| self.setting(&operation.override_key(&app.app, aspect)).is_some();
        (has_override(Aspect::Code) && !is_planted(Bug::ReplacesHotfix))
            || (has_override(Aspect::Stop) && self.app(app).is_some_and(|app| app.stopped))
    }

    /// The check of `apply`. Returns the overrides to record if the command succeeds.
    pub(crate) fn admit_command(&self, command: &Command) -> Result<Vec<SettingChange>, Rejection> {
        let Some(actor) = &command.actor else { return Ok(Vec::new()) };
        self.plan_overrides(&self.contested_subjects(&command.action), actor)
    }

    /// The action's subjects, or none in the usual case that no operation is active.
    fn contested_subjects(&self, action: &Action) -> Vec<Subject> {
        if self.settings_under(ACTIVE).next().is_some() { action.subjects(self) } else { Vec::new() }
    }

    fn plan_overrides(&self, subjects: &[Subject], actor: &Actor) -> Result<Vec<SettingChange>, Rejection> {
        let mut overrides = Vec::new();
        if subjects.is_empty() {
            return Ok(overrides);
        }

        for operation in self.active_operations() {
            for subject in subjects {
                if is_planted(Bug::AcceptsImport)
                    && matches!(subject, Subject::App(_, Aspect::Volumes | Aspect::Contents))
                {
                    continue;
                }
                if actor.is(&operation) {
                    self.check_own_step(&operation, subject)?;
                } else if operation.holds(subject) {
                    return Err(operation.refusal());
                } else if let Subject::App(app, aspect) = subject
                    && operation.yields(app, *aspect)
                {
                    overrides.push(SettingChange::set(operation.override_key(&app.app, *aspect), ""));
                    overrides.push(SettingChange::remove(super::suspension::key(&operation.id, app)));
                } else if let Subject::Mode(node, mode) = subject
                    && operation.is_at_node(node)
                {
                    overrides.push(SettingChange::set(operation.mode_override_key(node, *mode), ""));
                }
            }
        }
        Ok(overrides)
    }

    /// Refuses a step that was prepared before an override.
    fn check_own_step(&self, operation: &Operation, subject: &Subject) -> Result<(), Rejection> {
        match (subject, &operation.plan) {
            (Subject::App(app, Aspect::Start), _) | (Subject::App(app, _), Plan::ProjectRollout(_))
                if self.is_overridden(operation, app) =>
            {
                Err(Rejection::Conflict(format!("a later command has changed app {app}")))
            }
            _ => Ok(()),
        }
    }
}

impl Operation {
    /// The error for a command that conflicts with it.
    pub fn refusal(&self) -> Rejection {
        let id = &self.id;
        let advice = if !self.is_advancing() {
            format!("see `nodectl operation show {id}`")
        } else if self.can_undo() {
            format!("wait with `nodectl operation watch {id}`, or run `nodectl operation cancel {id}`")
        } else {
            format!("wait with `nodectl operation watch {id}`")
        };
        Rejection::Conflict(format!("nothing was changed, because {self}: {advice}"))
    }

    /// The setting that exists if a later command has asked for this mode, which the operation must then not end.
    pub fn mode_override_key(&self, node: &NodeName, mode: NodeMode) -> String {
        let kind = if mode == NodeMode::Cordoned { "cordoned" } else { "draining" };
        format!("{}/override/{node}/{kind}", self.key(DATA))
    }

    fn is_at_node(&self, node: &NodeName) -> bool {
        self.tenant.is_none() && self.plan.subject() == node.as_str()
    }

    /// A blocked operation holds nothing, because a person must be able to make repairs.
    fn holds(&self, subject: &Subject) -> bool {
        let Some(step) = self.step().filter(|_| self.is_advancing()) else { return false };
        let restore = match &self.plan {
            Plan::ProjectData(plan) if plan.is_restore && plan.needs_apps_stopped(step) => Some(plan),
            _ => None,
        };

        match subject {
            Subject::App(app, aspect) => self.concerns(app) && self.holds_aspect(step, &app.app, *aspect),
            Subject::Secret(id) => {
                self.tenant.as_ref() == Some(&id.tenant)
                    && restore.is_some_and(|plan| plan.secrets.contains(id.name.as_str()))
            }
            Subject::Backup(id) => match &self.plan {
                Plan::DataRollback(plan) => plan.backup.volumes.iter().any(|it| it.backup_id == *id),
                _ => restore.is_some_and(|plan| plan.needs_backup(id)),
            },
            Subject::Cordon(node) => self.is_at_node(node),
            Subject::Mode(..) => false,
        }
    }

    fn holds_aspect(&self, step: Step, app: &AppName, aspect: Aspect) -> bool {
        if matches!(aspect, Aspect::Name | Aspect::Database) {
            return true;
        }
        match &self.plan {
            Plan::ProjectData(plan) => aspect != Aspect::Stop && plan.needs_apps_stopped(step),
            Plan::DatabaseReplacement(plan) => plan.holds(self.status, step, app, aspect),
            Plan::DataRollback(plan) => plan.holds(self.status, step, app, aspect),
            Plan::VolumeMove(_) => {
                aspect == Aspect::Contents && matches!(step, Step::StopInstances | Step::SwitchVolumes)
            }
            Plan::DatabasePassword(_)
            | Plan::ProjectRollout(_)
            | Plan::NodeRestart(_)
            | Plan::NodeLeave(_) => false,
        }
    }

    fn yields(&self, app: &AppKey, aspect: Aspect) -> bool {
        let yields_aspect = matches!(
            (&self.plan, aspect),
            (Plan::ProjectRollout(_), Aspect::Code | Aspect::Stop)
                | (Plan::ProjectData(_) | Plan::DataRollback(_), Aspect::Stop)
        );
        yields_aspect && self.concerns(app)
    }

    fn concerns(&self, app: &AppKey) -> bool {
        // A shared volume may belong to an app that was removed.
        let owns_volume = matches!(&self.plan, Plan::ProjectData(plan) if plan.owners.contains(&app.app));
        self.tenant.as_ref() == Some(&app.tenant) && (owns_volume || self.plan.apps().contains(&&app.app))
    }

    fn override_key(&self, app: &AppName, aspect: Aspect) -> String {
        let kind = if aspect == Aspect::Stop { "stopped" } else { "replaced" };
        format!("{}/override/{app}/{kind}", self.key(DATA))
    }
}

impl ProjectData {
    /// Once the services start, the data is complete, and one of them may need a fix.
    fn needs_apps_stopped(&self, step: Step) -> bool {
        (self.is_restore || !self.stopped.is_empty())
            && !matches!(step, Step::StartServices | Step::DeployServices)
    }
}

impl DatabaseReplacement {
    pub(super) fn holds(&self, status: Status, step: Step, database: &AppName, aspect: Aspect) -> bool {
        let is_source = *database == self.source;
        if status != Status::Running {
            return match aspect {
                Aspect::Contents => *database == self.target,
                Aspect::Stop => step == Step::RestartDatabase && is_source,
                _ => false,
            };
        }

        match aspect {
            Aspect::Start => matches!(step, Step::StopDatabases | Step::SwapData),
            // The last steps would start it again.
            Aspect::Stop => self.keeps_name && !(is_source && step == Step::StartPrevious),
            // Writes are allowed wherever they end up in the data that the apps will use.
            Aspect::Contents => match step {
                Step::CreateDatabase | Step::CopySettings | Step::StartDatabase | Step::StartPrevious => {
                    !is_source
                }
                Step::RestoreData if self.import.is_some() => is_source,
                Step::MoveAttachments | Step::RollOutApps => is_source,
                _ => true,
            },
            _ => false,
        }
    }
}
