//! The alert settings of an app, as its manifest defines them.

use crate::cluster::condition::Kind;
use std::collections::BTreeSet;
use std::time::Duration;

pub const TOO_FEW_REPLICAS: &str = "too-few-replicas";
pub const CRASH_LOOP: &str = "crash-loop";
pub const OOM: &str = "oom";
pub const ERROR_RATIO: &str = "error-ratio";
pub const DEPLOY_FAILED: &str = "deploy-failed";
pub const JOB_FAILED: &str = "job-failed";
pub const JOB_LATE: &str = "job-late";
pub const BACKUP_FAILED: &str = "backup-failed";
pub const BACKUP_LATE: &str = "backup-late";
pub const VOLUME_SHRUNK: &str = "volume-shrunk";
pub const DRILL_FAILED: &str = "drill-failed";
pub const UPTEST_FAILED: &str = "uptest-failed";
pub const CERTIFICATE_MISSING: &str = "certificate-missing";
/// Disabled together with [`ERROR_RATIO`]. Previews store [`APP_RULES`], so a new entry would redeploy them.
pub const AUTHENTICATOR_MISSING: &str = "authenticator-missing";
/// Disabled together with [`ERROR_RATIO`] too.
pub const WORKER_ERRORS: &str = "worker-errors";
/// Disabled together with [`TOO_FEW_REPLICAS`].
pub const AUTOSCALE_FAILING: &str = "autoscale-failing";

/// The rules that a manifest can disable.
pub const APP_RULES: [&str; 16] = [
    TOO_FEW_REPLICAS,
    CRASH_LOOP,
    OOM,
    ERROR_RATIO,
    DEPLOY_FAILED,
    JOB_FAILED,
    JOB_LATE,
    BACKUP_FAILED,
    BACKUP_LATE,
    VOLUME_SHRUNK,
    DRILL_FAILED,
    UPTEST_FAILED,
    CERTIFICATE_MISSING,
    Kind::RepositoryFailing.as_str(),
    Kind::CommitStatusFailing.as_str(),
    Kind::BuildFailed.as_str(),
];

const TEAM_BYTES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlertSpec {
    /// Selects receivers; empty if there is none.
    pub team: String,
    /// An http or https URL; empty if there is none.
    pub runbook: String,
    /// The threshold of `error-ratio` in hundredths of a percent; `None` is the default.
    pub error_basis_points: Option<u32>,
    /// How long `too-few-replicas`, `error-ratio` and `autoscale-failing` must hold; `None` is the default.
    pub after: Option<Duration>,
    pub disabled: BTreeSet<String>,
}

impl AlertSpec {
    pub fn error_threshold(&self) -> u32 {
        self.error_basis_points.unwrap_or(500)
    }

    /// One minute by default, which outlasts an ordinary restart or move of an instance.
    pub fn delay(&self) -> Duration {
        self.after.unwrap_or(Duration::from_secs(60))
    }
}

/// Formats hundredths of a percent: `5%`, `0.25%`.
pub fn percent(basis_points: u32) -> String {
    let number = format!("{}.{:02}", basis_points / 100, basis_points % 100);
    format!("{}%", number.trim_end_matches('0').trim_end_matches('.'))
}

/// Returns a team's name in lower case, so that manifests and receivers match however it is written.
pub fn parse_team(text: &str) -> Result<String, String> {
    let team = text.trim().to_lowercase();
    let is_allowed = |c: char| c.is_alphanumeric() || " -_./".contains(c);
    if team.is_empty() || team.len() > TEAM_BYTES_MAX || !team.chars().all(is_allowed) {
        return Err(format!(
            "must be 1 to {TEAM_BYTES_MAX} bytes of letters, digits, spaces and - _ . /, such as \"payments\"; it is {text:?}"
        ));
    }
    Ok(team)
}
