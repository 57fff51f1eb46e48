//! Judges an app by its readiness, its answers and its alerts. The API, the CLI and the dashboard all show the
//! result of [`AppStatus::verdict`].

use crate::v1::{AppFinding, AppStatus};

/// The worst sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    Critical,
    Warning,
    Changing,
    Healthy,
    Inactive,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub health: Health,
    /// The app's state, corrected by its findings: `running`, `failing` or `running, 1 alert`.
    pub label: String,
}

impl Health {
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Changing => "changing",
            Self::Healthy => "healthy",
            Self::Inactive => "inactive",
        }
    }

    pub fn needs_attention(self) -> bool {
        self <= Self::Warning
    }
}

impl AppStatus {
    pub fn verdict(&self) -> Verdict {
        let of_state = match self.state_word() {
            "failed" | "down" => Health::Critical,
            "deploying" => Health::Changing,
            "running" | "completed" | "jobs only" => Health::Healthy,
            "removing" | "stopped" | "no release" | "asleep" | "scaled to 0" => Health::Inactive,
            _ => Health::Warning,
        };
        let has_warning = !self.problems.is_empty() || !self.findings.is_empty();
        let health = match of_state {
            _ if self.findings.iter().any(|finding| finding.is_critical) => Health::Critical,
            // A rollout has unready instances, and may be the fix for a warning.
            Health::Healthy | Health::Inactive if has_warning => Health::Warning,
            health => health,
        };

        let state = self.state_with_release();
        let is_failing = self.findings.iter().any(|finding| finding.fails_requests);
        let alerts = self.findings.iter().filter(|finding| !finding.alert.is_empty()).count();
        let is_in_maintenance = self.findings.iter().any(|finding| finding.is_maintenance);
        let label = match of_state {
            _ if is_in_maintenance && !is_failing && alerts == 0 => format!("{state}, in maintenance"),
            Health::Critical => state,
            Health::Changing if is_failing => format!("{state}, failing"),
            _ if is_failing => "failing".to_owned(),
            _ if health == of_state || self.findings.is_empty() => state,
            _ if alerts == 0 => format!("{state}, 1 warning"),
            _ if alerts == 1 => format!("{state}, 1 alert"),
            _ => format!("{state}, {alerts} alerts"),
        };
        Verdict { health, label }
    }

    /// The word for the state, and during a rollout its release: `deploying v3`.
    pub fn state_with_release(&self) -> String {
        match (self.state_word(), &self.deployment) {
            ("deploying", Some(deployment)) => format!("deploying v{}", deployment.release),
            (word, _) => word.to_owned(),
        }
    }

    /// The sentences behind the verdict: failing requests, then problems, then alerts.
    pub fn reasons(&self) -> Vec<String> {
        let (failures, alerts): (Vec<_>, Vec<_>) = self.findings.iter().partition(|it| it.fails_requests);
        let failures = failures.into_iter().map(AppFinding::describe);
        failures
            .chain(self.problems.iter().cloned())
            .chain(alerts.into_iter().map(AppFinding::describe))
            .collect()
    }
}

impl AppFinding {
    pub fn describe(&self) -> String {
        match self.alert.as_str() {
            "" => self.message.clone(),
            rule => format!("alert {rule} is firing: {}", self.message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_correct_the_state() {
        let errors = AppFinding { is_critical: true, fails_requests: true, ..AppFinding::default() };
        let warning = AppFinding { alert: "oom".into(), ..AppFinding::default() };
        let critical = AppFinding { is_critical: true, ..warning.clone() };
        let rejections = AppFinding::default();
        let maintenance = AppFinding { is_maintenance: true, ..AppFinding::default() };
        for (state, findings, health, label) in [
            ("running", vec![], "healthy", "running"),
            ("running", vec![&errors, &critical], "critical", "failing"),
            ("running", vec![&warning], "warning", "running, 1 alert"),
            ("running", vec![&critical, &warning], "critical", "running, 2 alerts"),
            ("running", vec![&rejections], "warning", "running, 1 warning"),
            ("running", vec![&maintenance], "warning", "running, in maintenance"),
            ("degraded", vec![&warning], "warning", "degraded"),
            ("down", vec![&errors], "critical", "down"),
            ("deploying", vec![&warning], "changing", "deploying"),
            ("deploying", vec![&errors], "critical", "deploying, failing"),
            ("stopped", vec![], "inactive", "stopped"),
            ("stopped", vec![&warning], "warning", "stopped, 1 alert"),
        ] {
            let findings = findings.into_iter().cloned().collect();
            let verdict = AppStatus { state: state.into(), findings, ..AppStatus::default() }.verdict();
            assert_eq!((verdict.health.name(), verdict.label.as_str()), (health, label));
        }
    }
}
