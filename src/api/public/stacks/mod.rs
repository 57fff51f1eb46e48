//! The Stacks service. `model::stack` has the records and makes the decisions.
//!
//! ```text
//!   Build ───▶ Tasks.Start ─▶ build.rs ─▶ the stack's next version
//!   a build on a stack ─────▶ tracker.rs ─▶ its provenance, and source.rs keeps its context
//!   Rebuild ─▶ rebuild.rs ─▶ Tasks.Start with that context ─▶ Action::Deploy
//! ```

pub(crate) mod build;
mod rebuild;
mod show;
mod source;
pub(crate) mod tracker;

use crate::public::dry_runs::forecast;
use crate::stream::Reply;
use crate::{Api, Fault, auth, tenant};
use futures_util::{StreamExt, TryStreamExt, stream};
use nodectl_model::ClusterState;
use nodectl_model::ids::TenantName;
use nodectl_model::stack::{Stack, StackId, script};
use nodectl_model::task::State;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1::{self, build_spec::Method, task_event::Event, task_start::Work};
use tonic::{Request, Response, Status};

/// More users of a stack than these are counted instead of named.
const NAMED_USERS_MAX: usize = 10;

#[nodectl_macros::async_impl]
impl v1::stacks_server::Stacks for Api {
    type RebuildStream = Reply<v1::RebuildEvent>;

    async fn list(
        &self,
        request: Request<v1::ListStacksRequest>,
    ) -> Result<Response<v1::ListStacksReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        if request.all_tenants && !auth::is_administrator() {
            return Err(Fault::Denied("only cluster administrators see all tenants".into()).into());
        }

        let state = self.view(false).await?.state;
        Ok(Response::new(show::list(&state, &tenant, request.all_tenants)))
    }

    async fn get(&self, request: Request<v1::StackRequest>) -> Result<Response<v1::StackDefinition>, Status> {
        let (state, stack) = self.managed_stack(request.into_inner()).await?;
        let script = state.stack_script(&stack.id).to_owned();
        let view = show::stack(&state, &state.tasks(), &stack);
        Ok(Response::new(v1::StackDefinition { stack: Some(view), script }))
    }

    async fn set(&self, request: Request<v1::SetStackRequest>) -> Result<Response<v1::StackView>, Status> {
        Ok(Response::new(Box::pin(self.set_stack(request.into_inner())).await?))
    }

    async fn build(&self, request: Request<v1::BuildStackRequest>) -> Result<Response<v1::Task>, Status> {
        let v1::BuildStackRequest { stack, no_pull, limits } = request.into_inner();
        let (_, Stack { id, .. }) = self.managed_stack(stack.unwrap_or_default()).await?;

        let method = Method::Stack(v1::StackBuild { name: id.name.clone(), cluster: id.tenant.is_none() });
        let spec = v1::BuildSpec { method: Some(method), pull: !no_pull, ..Default::default() };
        let start = v1::TaskStart {
            tenant: id.build_tenant().to_string(),
            limits,
            work: Some(Work::Build(spec)),
            ..Default::default()
        };

        let mut events = self.submit_task(start, stream::empty().boxed()).await?;
        match events.try_next().await?.and_then(|message| message.event) {
            Some(Event::Started(task)) => Ok(Response::new(task)),
            _ => Err(Fault::Internal("the build did not start".into()).into()),
        }
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveStackRequest>,
    ) -> Result<Response<v1::RemoveStackReply>, Status> {
        let request = request.into_inner();
        let (state, id) = self.managed_stack_id(&request.stack.unwrap_or_default()).await?;
        let warnings = check_removal(&state, &id, request.force)?;
        forecast::add_effects([format!("Deletes the {id}, with its script.")]);

        self.store.propose(&self.by(), state.plan_stack_removal(&id)).await.map_err(Fault::from)?;
        Ok(Response::new(v1::RemoveStackReply { warnings }))
    }

    async fn rebuild(
        &self,
        request: Request<v1::RebuildRequest>,
    ) -> Result<Response<Self::RebuildStream>, Status> {
        Ok(Response::new(self.rebuild_apps(request.into_inner())?))
    }
}

impl Api {
    async fn managed_stack(&self, request: v1::StackRequest) -> Result<(ClusterState, Stack), Fault> {
        let (state, id) = self.managed_stack_id(&request).await?;
        let stack = existing(&state, &id)?;
        Ok((state, stack))
    }

    /// Finds a stack that the caller may manage, after a linearizable read. Its record may be unreadable.
    async fn managed_stack_id(&self, request: &v1::StackRequest) -> Result<(ClusterState, StackId), Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let found = match request.cluster {
            true => Some(StackId::new(None, &request.name)?).filter(|id| state.has_stack(id)),
            false => state.resolve_stack(&tenant, &request.name),
        };

        let id = found.ok_or_else(|| no_stack(&request.name))?;
        check_manages(&id)?;
        Ok((state, id))
    }

    async fn set_stack(&self, request: v1::SetStackRequest) -> Result<v1::StackView, Fault> {
        let v1::SetStackRequest { stack: named, create, base, script: text } = request;
        let named = named.unwrap_or_default();
        let (state, mut stack) = match create {
            true => {
                let tenant = tenant(&named.tenant)?;
                let id = StackId::new((!named.cluster).then_some(tenant), &named.name)?;
                check_manages(&id)?;
                let stack = Stack { id, base: String::new(), created_at: self.store.now(), current: None };
                (self.view(false).await?.state, stack)
            }
            false => self.managed_stack(named).await?,
        };

        let previous = (stack.base.clone(), state.stack_script(&stack.id));
        if let Some(base) = base {
            stack.base = base.trim().to_owned();
        }
        self.check_stack_base(&state, &stack)?;
        let text = script::normalize(text.as_deref().unwrap_or(previous.1))?;

        if create {
            let action = state.plan_new_stack(&stack, &text)?;
            self.store.propose(&self.by(), action).await?;
        } else if stack.base != previous.0 || text != previous.1 {
            self.store.propose(&self.by(), state.plan_stack_change(&stack, &text)).await?;
        }

        let state = self.view(false).await?.state;
        Ok(show::stack(&state, &state.tasks(), &stack))
    }

    fn check_stack_base(&self, state: &ClusterState, stack: &Stack) -> Result<(), Fault> {
        if stack.base.is_empty() || stack.base == "scratch" {
            return Err(Fault::Invalid("a stack needs a base image, such as debian:12".into()));
        }
        self.host.image_name(&stack.base).map_err(Fault::Invalid)?;

        // The limit ends the walk if other stacks form a cycle.
        let bases = std::iter::successors(state.base_stack(stack), |base| state.base_stack(base));
        if bases.take(100).any(|base| base.id == stack.id) {
            return Err(Fault::Invalid(format!(
                "{} cannot be built on {}, which is itself built on it",
                stack.id, stack.base
            )));
        }
        Ok(())
    }
}

/// Administrators manage the cluster's stacks, and owners those of their tenant.
fn check_manages(id: &StackId) -> Result<(), Fault> {
    let reason = match &id.tenant {
        None if !auth::is_administrator() => {
            "only cluster administrators manage the cluster's stacks".to_owned()
        }
        Some(tenant) if !auth::has_role(tenant, None, Role::Owner) => {
            format!("only the owners of tenant {tenant} manage its stacks")
        }
        _ => return Ok(()),
    };
    Err(Fault::Denied(format!("{id}: {reason}")))
}

/// Returns the warnings of a removal that may proceed.
fn check_removal(state: &ClusterState, id: &StackId, force: bool) -> Result<Vec<String>, Fault> {
    if let Some(stack) = state.stack(id) {
        check_not_building(state, &stack)?;
    }

    let users = state.stack_users(id);
    if users.is_empty() {
        return Ok(Vec::new());
    }

    let mut named = users[..users.len().min(NAMED_USERS_MAX)].join(", ");
    if users.len() > NAMED_USERS_MAX {
        named += &format!(" and {} more", users.len() - NAMED_USERS_MAX);
    }
    match force {
        true => Ok(vec![format!("these keep running, but get no more updates from it: {named}")]),
        false => Err(Fault::Conflict(format!(
            "{id} is used by {named}: build them on another stack first, or remove it with --force"
        ))),
    }
}

fn check_not_building(state: &ClusterState, stack: &Stack) -> Result<(), Fault> {
    let tasks = state.tasks();
    let last = show::last_build(&tasks, stack);
    match last.filter(|task| task.observed_state(state) == State::Running) {
        Some(task) => Err(Fault::Conflict(format!(
            "{} is being built: follow it with `nodectl image stack logs -f {}`, or `nodectl image build cancel {}`",
            stack.id, stack.id.name, task.id
        ))),
        None => Ok(()),
    }
}

fn existing(state: &ClusterState, id: &StackId) -> Result<Stack, Fault> {
    state.read_stack(id)?.ok_or_else(|| no_stack(&id.name))
}

fn no_stack(name: &str) -> Fault {
    Fault::NotFound(format!("there is no stack {name:?}: see `nodectl image stack ls`"))
}

/// Whether builds in the tenant can refer to a stack.
fn has_stacks(state: &ClusterState, tenant: &TenantName) -> bool {
    [None, Some(tenant)].into_iter().any(|scope| !state.stacks_of(scope).is_empty())
}
