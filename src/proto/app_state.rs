//! The word for an app's state. A server derives it before it shortens a reply, and all clients show that word.

use crate::v1::exit::Exit;
use crate::v1::{AppStatus, DeploymentStatus, Observed};

impl AppStatus {
    /// The server's word, or the derived one before [`Self::update_state`].
    pub fn state_word(&self) -> &str {
        if self.state.is_empty() { self.derive_state() } else { &self.state }
    }

    /// Sets `state` and `health` from the other fields.
    pub fn update_state(&mut self) {
        self.state = self.derive_state().to_owned();
        self.health = self.verdict().health.name().to_owned();
    }

    /// Whether every process of the app has `once`.
    pub fn runs_only_once(&self) -> bool {
        let spec = self.release.as_ref().and_then(|release| release.spec.as_ref());
        spec.is_some_and(|spec| {
            !spec.processes.is_empty() && spec.processes.values().all(|process| process.once)
        })
    }

    fn derive_state(&self) -> &'static str {
        let Some(app) = &self.app else { return "unknown" };
        match self.deployment.as_ref().map(|deployment| deployment.status()) {
            _ if app.removing => "removing",
            _ if app.stopped => "stopped",
            Some(DeploymentStatus::Running) => "deploying",
            Some(DeploymentStatus::Failed) if self.release.is_none() => "failed",
            _ if self.release.is_none() => "no release",
            _ if self.has_only_jobs() => "jobs only",
            Some(DeploymentStatus::Done) if self.runs_only_once() => "completed",
            _ if self.runs_only_once() => "failed",
            _ => self.state_of_processes(),
        }
    }

    fn has_only_jobs(&self) -> bool {
        let spec = self.release.as_ref().and_then(|release| release.spec.as_ref());
        self.processes.is_empty() && spec.is_some_and(|spec| !spec.jobs.is_empty())
    }

    fn state_of_processes(&self) -> &'static str {
        let wanted: u32 = self.processes.iter().map(|it| it.wanted.saturating_sub(it.completed)).sum();
        let ready: u32 = self.processes.iter().map(|process| process.ready).sum();
        match wanted {
            0 if self.processes.iter().any(|process| process.count_from == "autoscale") => "asleep",
            0 if self.processes.iter().any(|process| process.completed > 0) => "completed",
            0 => "scaled to 0",
            _ if ready == 0 => "down",
            _ if ready < wanted => "degraded",
            _ => "running",
        }
    }
}

impl Observed {
    /// Whether its last attempt did some work and exited with 0, as a queue worker may. Its restart is no failure.
    pub fn has_finished_run(&self) -> bool {
        let has_succeeded = self.last_exit.as_ref().is_some_and(|it| it.exit == Some(Exit::Code(0)));
        has_succeeded && self.failures == 0 && self.message.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn one_shot_keeps_its_state_when_the_reply_omits_its_spec() {
        for (ended, word) in [(DeploymentStatus::Done, "completed"), (DeploymentStatus::Failed, "failed")] {
            let process = v1::ProcessSpec { once: true, ..Default::default() };
            let spec =
                v1::AppSpec { processes: [("migrate".to_owned(), process)].into(), ..Default::default() };
            let mut status = AppStatus {
                app: Some(Default::default()),
                release: Some(v1::Release { spec: Some(spec), ..Default::default() }),
                deployment: Some(v1::Deployment { status: ended.into(), ..Default::default() }),
                ..Default::default()
            };
            assert_eq!(status.state_word(), word);

            status.update_state();
            status.release = Some(Default::default());
            assert_eq!(status.state_word(), word);
        }
    }
}
