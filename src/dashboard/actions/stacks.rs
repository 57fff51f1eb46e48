//! Creates, builds and removes stacks, and rebuilds the apps on outdated ones.

use super::dialogs::{checkbox, dialog, dialog_url};
use super::{Outcome, is_checked, unknown_action, with_warnings};
use crate::pages::Context;
use crate::widgets::{self, plural, quote};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;

pub(super) const ACTIONS: [&str; 4] = ["stack-create", "stack-build", "stack-remove", "stack-rebuild"];

const EXAMPLE: &str = "apt-get update\napt-get upgrade -y\napt-get install -y curl git";

pub(super) async fn open_dialog(action: &str, context: &Context) -> Result<Markup, Status> {
    let (name, url) = (context.field("name"), dialog_url(context));
    let target = format!("{}{}", quote(name), if is_checked(context, "cluster") { " --cluster" } else { "" });
    Ok(match action {
        "stack-create" => {
            let body = html! {
                label { "Name" input name="name" required spellcheck="false" autocomplete="off" autocapitalize="off"; }
                (definition_fields("", ""))
                @if context.identity().is_administrator {
                    (checkbox("cluster", "Offer it to all tenants (--cluster)", false))
                }
            };
            dialog(
                "New stack",
                &url,
                body,
                "image stack add NAME --base IMAGE --script FILE",
                "Create and build",
                false,
            )
        }
        "stack-build" => {
            let found = context.read(rpc::stacks::GET, named(context)).await?;
            let base = found.stack.unwrap_or_default().base;
            let body = html! {
                p { "The script runs again on a fresh base. If it fails, the current version stays." }
                (definition_fields(&base, &found.script))
                (checkbox("no_pull", "Use the cluster's copy of the base image (--no-pull)", false))
            };
            dialog(
                &format!("Build {name}"),
                &url,
                body,
                &format!("image stack build {target}"),
                "Build",
                false,
            )
        }
        "stack-remove" => {
            let body = html! {
                p { "Its script and its image are deleted. Apps that were built on it keep running." }
                (checkbox("force", "Remove it even if it is in use (--force)", false))
            };
            dialog(&format!("Remove {name}"), &url, body, &format!("image stack rm {target}"), "Remove", true)
        }
        "stack-rebuild" => rebuild_dialog(context).await?,
        _ => return Err(unknown_action()),
    })
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    match action {
        "stack-create" | "stack-build" => build(context, action == "stack-create").await,
        "stack-remove" => {
            let request =
                v1::RemoveStackRequest { stack: Some(named(context)), force: is_checked(context, "force") };
            let reply = context.client.write(rpc::stacks::REMOVE, request).await?;
            let headline = format!("Removed the stack {}.", context.field("name"));
            Ok(Outcome::Done(with_warnings(headline, &reply.warnings)))
        }
        "stack-rebuild" => rebuild(context).await,
        _ => Err(unknown_action()),
    }
}

fn named(context: &Context) -> v1::StackRequest {
    let name = context.field("name").trim().to_owned();
    v1::StackRequest { tenant: String::new(), name, cluster: is_checked(context, "cluster") }
}

fn definition_fields(base: &str, script: &str) -> Markup {
    html! {
        label {
            "Base image" input name="base" value=(base) required placeholder="debian:12" spellcheck="false"
                autocomplete="off" autocapitalize="off";
        }
        // HTML drops the first newline of a textarea, which must not be the script's own.
        label {
            "Provisioning script" textarea name="script" rows="12" spellcheck="false" placeholder=(EXAMPLE) {
                "\n" (script)
            }
        }
    }
}

/// Saves the definition, starts the build and opens its log.
async fn build(context: &Context, create: bool) -> Result<Outcome, Status> {
    let stack = named(context);
    let (base, script) = (context.field("base").to_owned(), context.field("script").to_owned());
    let request =
        v1::SetStackRequest { stack: Some(stack.clone()), create, base: Some(base), script: Some(script) };
    let saved = context.client.write(rpc::stacks::SET, request).await?;

    let request =
        v1::BuildStackRequest { stack: Some(stack), no_pull: is_checked(context, "no_pull"), limits: None };
    let task = match context.client.write(rpc::stacks::BUILD, request).await {
        Ok(task) => task,
        Err(error) => {
            let message =
                format!("The stack {} is saved, but was not built: {}", saved.name, error.message());
            return Ok(Outcome::Done(message));
        }
    };

    // The cluster's stacks are built in the default tenant.
    let path = format!("tasks/{}", task.id);
    let is_elsewhere = saved.tenant.is_empty() && context.identity().tenant != "default";
    let location = if is_elsewhere { crate::scope::url("default", &path) } else { widgets::url(&path, &[]) };
    Ok(Outcome::Moved(format!("Building the stack {}.", saved.name), location))
}

/// The outdated apps that the page or its button selects.
async fn outdated(context: &Context) -> Result<Vec<v1::StackApp>, Status> {
    let only = context.field("app");
    let all_tenants = only.is_empty() && context.identity().sees_whole_cluster();
    let request = v1::ListStacksRequest { tenant: String::new(), all_tenants };
    let mut apps = context.read(rpc::stacks::LIST, request).await?.apps;

    apps.retain(|it| it.is_outdated && (only.is_empty() || it.app == only));
    apps.dedup_by(|one, other| one.tenant == other.tenant && one.app == other.app);
    Ok(apps)
}

async fn rebuild_dialog(context: &Context) -> Result<Markup, Status> {
    let mut lines = Vec::new();
    for it in outdated(context).await? {
        let name =
            if it.tenant == context.identity().tenant { it.app } else { format!("{}/{}", it.tenant, it.app) };
        lines.push(match it.obstacle.as_str() {
            "" => format!("{name}: {} v{} to v{}", it.stack, it.version, it.latest_version),
            obstacle => format!("{name} is left out, because {obstacle}"),
        });
    }
    let body = html! {
        p { "The source of the running release is built again and rolled out. Config and counts stay as they are." }
        (widgets::list(&lines))
    };

    let (title, command) = match context.field("app") {
        "" if context.identity().sees_whole_cluster() => {
            ("outdated apps", "image stack rebuild --all-tenants".to_owned())
        }
        "" => ("outdated apps", "image stack rebuild".to_owned()),
        app => (app, format!("image stack rebuild -a {}", quote(app))),
    };
    Ok(dialog(&format!("Rebuild {title}"), &dialog_url(context), body, &command, "Rebuild", false))
}

async fn rebuild(context: &Context) -> Result<Outcome, Status> {
    let mut by_tenant: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for it in outdated(context).await? {
        if it.obstacle.is_empty() {
            by_tenant.entry(it.tenant).or_default().insert(it.app);
        }
    }

    let mut count = 0;
    for (tenant, apps) in by_tenant {
        count += apps.len();
        let request = v1::RebuildRequest { tenant, apps: apps.into_iter().collect(), detach: true };
        drop(context.client.start(rpc::stacks::REBUILD, request).await?);
    }

    Ok(Outcome::Done(match count {
        0 => "No app can be rebuilt now.".to_owned(),
        count => format!("Rebuilding {}. Activity shows each rollout or failure.", plural(count, "app")),
    }))
}
