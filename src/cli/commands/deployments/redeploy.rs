//! Handles `--deploy` for config and secret changes: reports each affected app and follows the rollouts.

use super::deploy_watch::{self, Rollout};
use crate::client::Client;
use crate::failure::{self, Failure};
use crate::output::{Out, Tone};
use crate::target::parse_app;
use clap::Args;
use nodectl_proto::v1::rolled_app::What;
use nodectl_proto::v1::{RollRequest, RollStarted, RolledApp};
use serde::Serialize;
use std::process::ExitCode;

/// For changes that may concern several apps.
#[derive(Args, Debug, Clone, Default)]
pub struct RollArguments {
    /// Roll out the change to the affected apps
    #[arg(long)]
    pub deploy: bool,
    /// Roll out only to these apps
    #[arg(long, value_name = "APP", value_parser = parse_app)]
    pub only: Vec<String>,
    /// Preview the change without applying it
    #[arg(long)]
    pub dry_run: bool,
    /// Supersede rollouts in progress
    #[arg(long)]
    pub force: bool,
    /// Return once the rollout has started
    #[arg(long)]
    pub detach: bool,
}

impl RollArguments {
    /// Checks the flags that need a rollout. clap cannot do this, because a change to an app is rolled out
    /// even without `--deploy`.
    ///
    /// # Errors
    /// `--only` or `--force` was given, but no rollout was requested.
    pub fn check(&self) -> Result<(), Failure> {
        let flag = match (self.only.is_empty(), self.force) {
            _ if self.deploy => return Ok(()),
            (true, false) => return Ok(()),
            (false, _) => "--only selects the apps to roll out",
            (true, true) => "--force supersedes a rollout in progress",
        };
        Err(Failure::usage(format!("{flag}, but no rollout was requested")).hint("add --deploy"))
    }

    /// Whether an app that was to be rolled out could not be.
    fn has_failed(&self, apps: &[RolledApp]) -> bool {
        let is_rolled = self.deploy && !self.dry_run;
        is_rolled && apps.iter().any(|rolled| matches!(rolled.what, Some(What::Refused(_))))
    }

    pub fn request(&self) -> RollRequest {
        RollRequest {
            deploy: self.deploy,
            only: self.only.clone(),
            dry_run: self.dry_run,
            force: self.force,
            is_awaited: !self.detach,
        }
    }
}

/// One app of a change, for `-o json`.
#[derive(Serialize)]
pub struct RolledView {
    app: String,
    /// `deploying`, `pending`, `skipped`, `refused`.
    state: &'static str,
    release: Option<u64>,
    deployment: Option<u64>,
    why: Option<String>,
}

impl RolledView {
    pub fn new(rolled: &RolledApp) -> Self {
        let view =
            Self { app: rolled.app.clone(), state: "pending", release: None, deployment: None, why: None };
        match &rolled.what {
            Some(What::Started(RollStarted { release, deployment, .. })) => {
                Self { state: "deploying", release: Some(*release), deployment: Some(*deployment), ..view }
            }
            Some(What::Skipped(reason)) => Self { state: "skipped", why: Some(reason.clone()), ..view },
            Some(What::Refused(reason)) => Self { state: "refused", why: Some(reason.clone()), ..view },
            Some(What::Pending(_)) | None => view,
        }
    }
}

/// Prints the outcome for each app and follows the rollouts. `how` is the command that would roll out the
/// pending apps.
pub async fn show(
    out: &Out,
    client: &Client,
    apps: &[RolledApp],
    requested: &RollArguments,
    how: &str,
) -> anyhow::Result<ExitCode> {
    let mut waits = false;
    for rolled in apps {
        let app = out.paint.paint(Tone::Bold, &rolled.app);
        match &rolled.what {
            Some(What::Started(rollout)) => {
                out.line(format!("deploying {app} v{}", rollout.release))?;
            }
            Some(What::Skipped(reason) | What::Refused(reason)) => out.line(format!("{app} {reason}"))?,
            Some(What::Pending(_)) | None => {
                waits = true;
                out.line(match requested.dry_run && requested.deploy {
                    true => format!("{app} would get a new release"),
                    false => format!("{app} gets the change on its next deploy"),
                })?;
            }
        }
    }

    if requested.dry_run {
        out.note("nothing was changed");
    } else if waits {
        out.next(how);
    }

    follow(out, client, apps, requested).await
}

/// Follows the rollouts to completion and returns their exit status, or 1 if an app could not be rolled out.
pub async fn follow(
    out: &Out,
    client: &Client,
    apps: &[RolledApp],
    requested: &RollArguments,
) -> anyhow::Result<ExitCode> {
    let refused = if requested.has_failed(apps) { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    let started = apps.iter().filter_map(|rolled| match &rolled.what {
        Some(What::Started(rollout)) => Some((&rolled.app, rollout)),
        _ => None,
    });
    let started: Vec<(&String, &RollStarted)> = started.collect();

    let mut worst = refused;
    let several = started.len() > 1;
    for (app, rollout) in started {
        crate::confirm::warn(&rollout.warnings);
        if requested.detach {
            out.next(format!("nodectl status {app} --watch"));
            continue;
        }

        let rollout = Rollout {
            app: app.clone(),
            release: rollout.release,
            deployment: rollout.deployment,
            urls: rollout.urls.clone(),
            inside: rollout.inside.clone(),
        };

        // The rollouts run concurrently, so one that has already finished is reported at once.
        if several && !out.is_json() {
            out.line(format!("{}:", out.paint.paint(Tone::Bold, app)))?;
        }

        let followed = deploy_watch::follow(out, client, &rollout, true).await;
        let followed = followed.unwrap_or_else(|error| failure::report(&error));
        if followed == ExitCode::from(deploy_watch::INTERRUPTED) {
            return Ok(followed);
        }
        if worst == ExitCode::SUCCESS {
            worst = followed;
        }
    }

    Ok(worst)
}
