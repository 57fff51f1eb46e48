//! A project as a part of `nodectl apply`, which plans everything first and then deploys exactly that plan.

use super::check::{self, Checked, Input, Removal};
use super::step::{State, Step};
use super::{deploy, operation};
use crate::client::Client;
use crate::commands::deployments::deploy::DeployArguments;
use crate::failure::Failure;
use crate::output::Out;
use nodectl_project::compose::Source;
use nodectl_proto::v1;
use std::process::ExitCode;

/// The changes that a deploy would make. It removes no service.
pub(crate) struct Planned {
    /// One for each service.
    pub all: Vec<v1::PlanReply>,
    pub changed: Vec<v1::PlanReply>,
    /// The requests that plan the changed services.
    pub requests: Vec<v1::DeployRequest>,
    checked: Box<Checked>,
    flags: DeployArguments,
}

impl Planned {
    /// Plans the project as it will be after the `assumed` changes. `start` is the cluster when the command began,
    /// or `None` if the plan is only shown.
    pub async fn make(
        source: Source,
        flags: DeployArguments,
        assumed: &[v1::AssumedChange],
        start: Option<&v1::ListAppsReply>,
        client: &Client,
        out: &Out,
    ) -> anyhow::Result<Self> {
        if start.is_some() {
            operation::await_earlier(&source.name, flags.force, client, out).await?;
        }
        let force = flags.force || start.is_none();
        let base = v1::DeployRequest { force, assumed: assumed.to_vec(), ..Default::default() };
        let answers = &flags.answers();
        let input =
            Input { stored: None, what: &flags.what, base: &base, removal: Removal::Nothing, answers };
        let mut checked = Box::new(Box::pin(check::run(source, input, client, out)).await?);
        if let Some(start) = start {
            // The builds of other projects may have taken minutes.
            checked.cluster.clone_from(start);
        }

        let changed = checked.steps.iter().filter(|step| step.state != State::Unchanged);
        let requests = changed.clone().map(|step| step.plan_request(&checked.secrets.new));
        Ok(Self {
            all: checked.steps.iter().map(|step| step.plan.clone()).collect(),
            requests: requests.collect::<anyhow::Result<_>>()?,
            changed: changed.map(|step| step.plan.clone()).collect(),
            checked,
            flags,
        })
    }

    /// The errors of the unchanged services whose registries did not answer.
    pub fn tag_refusals(&self) -> Vec<String> {
        self.checked.steps.iter().filter_map(Step::tag_refusal).map(str::to_owned).collect()
    }

    /// Fails if a service is left out because a later command has changed it.
    pub async fn deploy(mut self, client: &Client, out: &Out) -> anyhow::Result<ExitCode> {
        let code = Box::pin(deploy::carry_out(&mut self.checked, None, &self.flags, client, out)).await?;
        match self.checked.steps.iter().find(|step| step.state == State::Skipped) {
            Some(step) if code == ExitCode::SUCCESS => {
                Err(Failure::new(format!("{} was changed after this command began", step.app.name))
                    .hint("run the command again if its files are the newer ones")
                    .into())
            }
            _ => Ok(code),
        }
    }
}
