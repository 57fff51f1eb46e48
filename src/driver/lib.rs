//! The client side of every deploy: plans a set of apps, gets consent, and sends them.
//!
//! ```text
//!   requests ─► preflight.rs ─► (the caller's builds) ─► plan.rs ─► consent.rs ─► send.rs, or dry_run.rs
//!                    │                                      │           │            │
//!                    └──────────── Events, questions and Errors, to the Frontend ────┘
//! ```
//!
//! [`Driver::deploy`] takes one app through these steps; start reading there. A command with several apps calls the
//! steps itself, because it has other work between them. [`child`] has the messages between a server and the process
//! that deploys for it.

mod call;
pub mod child;
mod consent;
mod dry_run;
mod frontend;
mod plan;
mod preflight;
mod send;

pub use consent::{Answers, Risk, removed_parts};
pub use dry_run::DryRun;
pub use frontend::{Error, Event, Frontend};
pub use plan::{Action, adopt_plan};
pub use preflight::Preflight;
pub use send::Shown;

use nodectl_proto::v1::{DeployReply, DeployRequest};
use std::time::Duration;

/// The server first copies the image to the app's nodes, which takes minutes for a large one.
pub const DEPLOY_WITHIN: Duration = Duration::from_mins(30);

/// Cheap to create: it connects for each call.
#[derive(Clone, Debug)]
pub struct Driver<F> {
    frontend: F,
    answers: Answers,
    /// Set if it reports the dry runs of its requests, and sends none.
    dry_run: Option<DryRun>,
}

/// A rollout that has begun.
pub struct Started {
    pub reply: DeployReply,
    /// The app had no release to compare with.
    pub is_first: bool,
}

impl<F: Frontend> Driver<F> {
    pub fn new(frontend: F, answers: Answers) -> Self {
        Self { frontend, answers, dry_run: None }
    }

    /// With a `dry_run`, [`Self::deploy`] and [`Self::send_project`] change nothing.
    pub fn with_dry_run(self, dry_run: Option<DryRun>) -> Self {
        Self { dry_run, ..self }
    }

    /// Plans one app, shows the plan with the `notes` of its source, and deploys it. `None` in a dry run.
    pub async fn deploy(
        &self,
        mut request: DeployRequest,
        notes: Vec<String>,
    ) -> Result<Option<Started>, F::Error> {
        // `Apps/Plan` knows only the present state. The dry run makes the same checks.
        if let Some(dry_run) = self.dry_run.as_ref().filter(|it| it.has_earlier_calls()) {
            for id in &self.answers.accepted {
                request.accept(id);
            }
            self.try_app(dry_run, &request, notes).await?;
            return Ok(None);
        }

        let plan = self.plan_app(request.clone()).await?;
        let shown = self.approve(&mut request, &plan, notes).await?;
        if let Some(dry_run) = &self.dry_run {
            self.try_app(dry_run, &request, shown.notes).await?;
            return Ok(None);
        }

        let reply = self.send(&request, &shown).await?;
        Ok(Some(Started { reply, is_first: plan.compared_with.is_none() }))
    }

    fn fail(&self, error: Error) -> F::Error {
        self.frontend.fail(error, &self.answers)
    }
}
