//! Creates, builds and removes stacks, and rebuilds the apps on outdated ones.

use crate::actions::{Action, Declared, Form, Outcome, Work, announce, respond};
use crate::identity::Right::{AppDeployer, Owner};
use crate::pages::Context;
use crate::widgets::{self, plural};
use nodectl_proto::{rpc, v1};
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("stack-create", Owner, create).without_dry_run(),
    Action::reading("stack-build", Owner, |form| Box::pin(build(form))).without_dry_run(),
    Action::new("stack-remove", Owner, remove).destructive(),
    Action::reading("stack-rebuild", AppDeployer, |form| Box::pin(rebuild(form))),
];

const EXAMPLE: &str = "apt-get update\napt-get upgrade -y\napt-get install -y curl git";

fn create(form: &mut Form) -> Declared {
    form.name("Create", "a stack", "image stack add");
    let name = form.input("name", "Name").required().argument();
    let is_administrator = form.context().identity().is_administrator;
    let cluster = is_administrator && form.switch("--cluster", "Offer it to all tenants");
    let stack = Some(v1::StackRequest { tenant: String::new(), name, cluster });
    Ok(define(form, v1::SetStackRequest { stack, create: true, ..Default::default() }))
}

async fn build(form: &mut Form) -> Declared {
    let context = form.context();
    let stack = named(form, "Build", "image stack build");
    let found = context.read(rpc::stacks::GET, stack.clone()).await?;
    let base = found.stack.map(|it| it.base);
    Ok(define(
        form,
        v1::SetStackRequest { stack: Some(stack), create: false, base, script: Some(found.script) },
    ))
}

fn named(form: &mut Form, verb: &str, subcommand: &str) -> v1::StackRequest {
    let name = form.subject(verb, "name", subcommand);
    let is_shared = !form.parameter("cluster").is_empty();
    v1::StackRequest { tenant: String::new(), name, cluster: form.flag("--cluster", is_shared) }
}

/// The fields of a definition, which start as those of `old`.
fn define(form: &mut Form, old: v1::SetStackRequest) -> Work {
    let field = form.input("base", "Base image").initial(old.base.as_deref().unwrap_or_default());
    let base = Some(field.hint("debian:12").required().option("--base"));
    let field =
        form.input("script", "Provisioning script").initial(old.script.as_deref().unwrap_or_default());
    let script = Some(field.hint(EXAMPLE).lines(12).verbatim());
    form.option("--script", "provision.sh");
    let no_pull = form.switch("--no-pull", "Use the cluster's copy of the base image");

    let name = old.stack.as_ref().map_or("", |stack| stack.name.as_str());
    form.summary(format!("Saves the stack {name}, and builds a new version of it. No app changes yet."));

    let context = form.context();
    let request = v1::SetStackRequest { base, script, ..old };
    Work::Steps(Box::pin(async move {
        let outcome = save_and_build(&context, request, no_pull).await?;
        Ok(respond(&context, outcome))
    }))
}

/// Saves the definition, starts the build and opens its log.
async fn save_and_build(
    context: &Context,
    request: v1::SetStackRequest,
    no_pull: bool,
) -> Result<Outcome, Status> {
    let build = v1::BuildStackRequest { stack: request.stack.clone(), no_pull, limits: None };
    let saved = context.client.write(rpc::stacks::SET, request).await?;
    let task = match context.client.write(rpc::stacks::BUILD, build).await {
        Ok(task) => task,
        Err(error) => {
            let message =
                format!("warning: the stack {} is saved, but was not built: {}", saved.name, error.message());
            return Ok(Outcome::Done(message));
        }
    };

    // The cluster's stacks are built in the default tenant.
    let path = format!("tasks/{}", task.id);
    let is_elsewhere = saved.tenant.is_empty() && context.identity().tenant != "default";
    let location = if is_elsewhere { crate::scope::url("default", &path) } else { widgets::url(&path, &[]) };
    Ok(Outcome::Moved(format!("Building the stack {}.", saved.name), location))
}

fn remove(form: &mut Form) -> Declared {
    let stack = named(form, "Remove", "image stack rm");
    let message = format!("Removed the stack {}.", stack.name);
    let force = form.consent("--force", "Remove it although it is in use");
    Ok(announce(rpc::stacks::REMOVE, v1::RemoveStackRequest { stack: Some(stack), force }, message))
}

async fn rebuild(form: &mut Form) -> Declared {
    let context = form.context();
    let only = form.app();
    form.name("Rebuild", if only.is_empty() { "outdated apps" } else { &only }, "image stack rebuild");
    let all_tenants = form.flag("--all-tenants", only.is_empty() && context.identity().sees_whole_cluster());

    let request = v1::ListStacksRequest { tenant: String::new(), all_tenants };
    let mut apps = context.read(rpc::stacks::LIST, request).await?.apps;
    apps.retain(|it| it.is_outdated && (only.is_empty() || it.app == only));
    apps.dedup_by(|one, other| one.tenant == other.tenant && one.app == other.app);

    let mut lines = Vec::new();
    let mut by_tenant: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for it in apps {
        let name = if all_tenants { format!("{}/{}", it.tenant, it.app) } else { it.app.clone() };
        if it.obstacle.is_empty() {
            lines.push(format!("{name}: {} v{} to v{}", it.stack, it.version, it.latest_version));
            by_tenant.entry(it.tenant).or_default().insert(it.app);
        } else {
            form.warn(format!("{name} is left out, because {}", it.obstacle));
        }
    }
    form.summary(format!("Rebuilds and deploys {}.", plural(lines.len(), "app")));
    form.set_plan(widgets::list(&lines));

    Ok(Work::Steps(Box::pin(async move {
        let count = by_tenant.values().map(BTreeSet::len).sum();
        for (tenant, apps) in by_tenant {
            let request = v1::RebuildRequest { tenant, apps: apps.into_iter().collect(), detach: true };
            drop(context.client.start(rpc::stacks::REBUILD, request).await?);
        }
        let message = format!("Rebuilding {}. Activity shows each rollout or failure.", plural(count, "app"));
        Ok(respond(&context, Outcome::Done(message)))
    })))
}
