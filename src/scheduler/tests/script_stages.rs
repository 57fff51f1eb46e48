//! Script commands for deployment stages (`promote`, `pause`, `resume`, `traffic`, canary verdicts and
//! release command exits), and the related deploy settings.

use super::script::{Script, number};
use crate::testing::key;
use nodectl_model::app::canary::Judgement;
use nodectl_model::app::{DeployPolicy, ProcessSpec, Stage, Strategy};
use nodectl_model::command::{Action, Change, ChangeKind};
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_model::instance::{Desired, Exit, Phase};
use nodectl_model::project;
use std::time::Duration;

/// Applies a stage setting. Returns whether it was recognized.
pub(crate) fn set(policy: &mut DeployPolicy, name: &str, value: &str) -> bool {
    let canary = &mut policy.canary;
    match name {
        "strategy" => {
            policy.strategy = match value {
                "bluegreen" => Strategy::BlueGreen,
                "canary" => Strategy::Canary,
                "recreate" => Strategy::Recreate,
                _ => Strategy::Rolling,
            }
        }
        "weight" => canary.get_or_insert_default().weight = number(value) as u32,
        "for" => {
            let window = Duration::from_secs(number(value.trim_end_matches('s')));
            canary.get_or_insert_default().window = window;
        }
        "promote" => policy.auto_promote = value != "manual",
        _ => return false,
    }

    true
}

/// The process that a release command becomes.
pub(crate) fn release_command(like: &ProcessSpec) -> ProcessSpec {
    ProcessSpec { once: true, port: None, ..like.clone() }
}

impl Script {
    /// Runs a stage command. Returns whether it was recognized.
    pub(crate) fn stage_command(&mut self, words: &[&str]) -> bool {
        match words {
            ["promote", app] => self.act(Action::Promote { app: key(app) }),
            ["pause" | "resume", app] => {
                self.act(Action::SetPaused { app: key(app), paused: words[0] == "pause" });
            }
            ["traffic", app, weights @ ..] => {
                let weight = |word: &&str| {
                    let (release, weight) = word.split_once('=').expect("RELEASE=WEIGHT");
                    (ReleaseNumber(number(release.trim_start_matches('v'))), number(weight) as u32)
                };
                self.act(Action::SetTraffic { app: key(app), weights: weights.iter().map(weight).collect() });
            }
            ["judge", app, verdict, reason @ ..] => {
                self.judge(&key(app), *verdict == "pass", reason.join(" "))
            }
            ["ends", name, code, log @ ..] => {
                let id = self.instance(name, Desired::Run);
                let log: Vec<String> = log.join(" ").split(" / ").map(str::to_owned).collect();
                let code = number(code) as i32;
                self.world.report(id, |seen| {
                    (seen.attempt, seen.phase, seen.ready) = (seen.attempt.max(1), Phase::Stopped, false);
                    seen.last_exit = Some(Exit::Code(code));
                    seen.log_tail = log;
                });
            }
            _ => return false,
        }

        true
    }

    fn judge(&mut self, app: &AppKey, passed: bool, reason: String) {
        let deployment = self.world.state.app(app).and_then(|app| app.deployment).expect("one runs");
        let judgement = Judgement { passed, reason, ..Judgement::default() };
        let kind = ChangeKind::Judged { app: app.clone(), deployment, judgement: Box::new(judgement) };
        let outcome =
            self.world.act(Action::Apply { term: 1, changes: vec![Change { expects: vec![], kind }] });
        if outcome.refused > 0 {
            self.show("refused");
        }
    }

    /// Prints the app's deployment stage and traffic split.
    pub(crate) fn show_stage(&mut self, app: &AppKey) {
        let state = &self.world.state;
        let Some(record) = state.app(app) else { return };

        let mut lines = Vec::new();
        let running = record.deployment.and_then(|id| state.deployments.get(&(app.clone(), id)));
        if let Some(deployment) = running.filter(|d| d.stage != Stage::Rollout || d.paused_at.is_some()) {
            let paused = if deployment.paused_at.is_some() { ", paused" } else { "" };
            lines.push(format!("  v{} in {:?}{paused}", deployment.release, deployment.stage));
        }

        let shares = project::shares(state, record);
        if !shares.is_empty() {
            let each: Vec<String> =
                shares.iter().map(|(release, share)| format!("v{release}={share}")).collect();
            lines.push(format!("  requests {}", each.join(" ")));
        }
        lines.into_iter().for_each(|line| self.show(line));
    }
}
