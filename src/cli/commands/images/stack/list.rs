//! Shows stacks, and the apps that are built on them.

use super::connect;
use crate::client::{Client, request};
use crate::commands::apps::task;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain, units};
use crate::target::parse_app;
use clap::Args;
use nodectl_proto::v1;
use serde_json::{Value, json};

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Include the stacks and apps of every tenant; for administrators
    #[arg(long)]
    all_tenants: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct AppsArguments {
    #[command(flatten)]
    selection: Selection,
    /// Only the apps on an outdated version
    #[arg(long)]
    outdated: bool,
    #[command(flatten)]
    output: OutputArguments,
}

// The flags that `apps` and `rebuild` share.
#[derive(Args, Debug)]
pub struct Selection {
    /// Only the apps on this stack [default: all stacks]
    pub stack: Option<String>,
    /// Only this app (repeatable)
    #[arg(short, long, value_parser = parse_app, conflicts_with = "all_tenants")]
    pub app: Vec<String>,
    /// The apps of every tenant; for administrators
    #[arg(long)]
    pub all_tenants: bool,
}

impl Selection {
    /// The stacks, and the selected apps.
    pub(super) async fn fetch(&self, client: &Client) -> anyhow::Result<v1::ListStacksReply> {
        let mut reply = fetch(client, self.all_tenants).await?;
        if let Some(name) = &self.stack {
            reply.apps.retain(|app| app.stack == *name);
            if reply.apps.is_empty() && !reply.stacks.iter().any(|stack| stack.name == *name) {
                return Err(no_stack(name).into());
            }
        }

        if !self.app.is_empty() {
            reply.apps.retain(|it| self.app.contains(&it.app));
            reply.outdated_elsewhere = 0;
        }
        if let Some(missing) = self.app.iter().find(|name| !reply.apps.iter().any(|it| it.app == **name)) {
            let stack =
                self.stack.as_ref().map_or_else(|| "a stack".to_owned(), |name| format!("stack {name}"));
            let hint = "`nodectl image stack apps` lists those that are; deploy it with `FROM STACK` or `[build] stack`";
            return Err(Failure::new(format!("there is no app {missing} that is built on {stack}"))
                .hint(hint)
                .into());
        }

        Ok(reply)
    }

    pub(super) fn name_of(&self, app: &v1::StackApp) -> String {
        if self.all_tenants { format!("{}/{}", app.tenant, app.app) } else { app.app.clone() }
    }
}

pub(super) async fn fetch(client: &Client, all_tenants: bool) -> anyhow::Result<v1::ListStacksReply> {
    let message = v1::ListStacksRequest { tenant: String::new(), all_tenants };
    Ok(connect(client).await?.list(request(message)).await.map_err(from_status)?.into_inner())
}

pub(super) fn no_stack(name: &str) -> Failure {
    Failure::new(format!("there is no stack {name:?}")).hint("see `nodectl image stack ls`")
}

pub(super) async fn stacks(args: ListArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let reply = fetch(client, args.all_tenants).await?;
    if out.is_json() {
        let stacks: Vec<Value> = reply.stacks.iter().map(stack_json).collect();
        let apps: Vec<Value> = reply.apps.iter().map(app_json).collect();
        return out.json(&json!({ "stacks": stacks, "apps": apps }));
    }
    if reply.stacks.is_empty() {
        out.next("nodectl image stack add NAME --base IMAGE --script FILE");
        return out.line("no stacks");
    }

    let mut table =
        Table::new(&["STACK", "FOR", "BASE", "VERSION", "AGE", "SIZE", "APPS", "OUTDATED", "NOTE"]);
    for stack in &reply.stacks {
        let if_built = |text: String| Cell::from(if stack.version > 0 { text } else { "-".to_owned() });
        let (apps, outdated) = count_apps(&reply, stack);
        table.row(vec![
            Cell::toned(stack.name.clone(), Tone::Bold),
            scope(stack).into(),
            stack.base.clone().into(),
            if_built(format!("v{}", stack.version)),
            if_built(units::age(stack.built_at_ms)),
            if_built(units::bytes(stack.size_bytes)),
            apps.to_string().into(),
            Cell::toned(outdated.to_string(), if outdated > 0 { Tone::Warn } else { Tone::Plain }),
            note(stack).into(),
        ]);
    }

    out.table(&table)?;
    suggest_rebuild(&out, &reply, args.all_tenants);
    Ok(())
}

pub(super) async fn apps(args: AppsArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut reply = args.selection.fetch(client).await?;
    reply.apps.retain(|app| app.is_outdated || !args.outdated);
    if out.is_json() {
        return out.json(&json!({ "apps": reply.apps.iter().map(app_json).collect::<Vec<_>>() }));
    }

    let mut table = Table::new(&["APP", "RELEASE", "STACK", "BUILT ON", "LATEST", "STATE"]);
    for app in &reply.apps {
        table.row(vec![
            Cell::toned(args.selection.name_of(app), Tone::Bold),
            format!("v{}", app.release).into(),
            app.stack.clone().into(),
            format!("v{}", app.version).into(),
            Cell::from(if app.latest_version > 0 {
                format!("v{}", app.latest_version)
            } else {
                "-".to_owned()
            }),
            Cell::toned(state(app), if state(app) == "current" { Tone::Plain } else { Tone::Warn }),
        ]);
    }
    match (reply.apps.is_empty(), args.outdated) {
        (true, true) => out.line("no app runs on an outdated stack")?,
        (true, false) => out.line("no app is built on a stack")?,
        (false, _) => out.table(&table)?,
    }

    for app in reply.apps.iter().filter(|app| !app.obstacle.is_empty()) {
        out.line(format!(
            "{} cannot be rebuilt, because {}",
            args.selection.name_of(app),
            plain(&app.obstacle)
        ))?;
    }
    note_unbuilt_changes(&out, &reply, &args.selection);
    suggest_rebuild(&out, &reply, args.selection.all_tenants);
    Ok(())
}

pub(super) fn show(out: &Out, found: v1::StackDefinition, only_script: bool) -> anyhow::Result<()> {
    let stack = found.stack.unwrap_or_default();
    if out.is_json() {
        let mut view = stack_json(&stack);
        view["script"] = found.script.into();
        return out.json(&view);
    }

    // A script may come from another owner, so a terminal gets none of its control characters.
    let printable: String = found.script.lines().map(|line| plain(line) + "\n").collect();
    if only_script {
        return out.write(if out.is_terminal { printable.as_bytes() } else { found.script.as_bytes() });
    }

    let version = match stack.version {
        0 => "none".to_owned(),
        version => format!("v{version}, built {} by {}", units::rfc3339(stack.built_at_ms), stack.built_by),
    };
    let lines = [
        ("stack", stack.name.clone()),
        ("for", scope(&stack)),
        ("base", stack.base.clone()),
        ("version", version),
        ("image", stack.image.clone()),
        ("built on", stack.base_image.clone()),
        ("platform", stack.platform.clone()),
        ("note", note(&stack)),
    ];
    for (label, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
        out.line(format!("{label:<10}{}", plain(value)))?;
    }
    out.write(format!("\n{printable}").as_bytes())
}

/// Prints the result of a successful build, and its effect on the apps.
pub(super) async fn report_build(
    out: &Out,
    client: &Client,
    stack: &v1::StackView,
    previous: u64,
) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&stack_json(stack));
    }

    let (name, version) = (&stack.name, stack.version);
    match version == previous {
        true => out.line(format!("stack {name} stays at v{version}: the build gave the same image"))?,
        false => out.line(format!("built stack {name} v{version} ({})", stack.image))?,
    }
    if previous == 0 {
        out.next(format!("`FROM {name}` in a Dockerfile, or `nodectl deploy --stack {name}` for buildpacks"));
        return Ok(());
    }

    // Only administrators build the cluster's stacks.
    let all_tenants = stack.tenant.is_empty();
    let (_, outdated) = count_apps(&fetch(client, all_tenants).await?, stack);
    if outdated > 0 {
        out.line(format!("outdated apps: {outdated}"))?;
        out.next(format!(
            "nodectl image stack rebuild {name}{}",
            if all_tenants { " --all-tenants" } else { "" }
        ));
    }
    Ok(())
}

/// The apps of such a stack count as current, although they lack the change.
pub(super) fn note_unbuilt_changes(out: &Out, reply: &v1::ListStacksReply, selection: &Selection) {
    for stack in reply.stacks.iter().filter(|stack| !stack.pending.is_empty()) {
        if selection.stack.as_ref().is_none_or(|name| *name == stack.name || *name == stack.base) {
            out.note(format!(
                "warning: stack {} ({}) needs `nodectl image stack build`: {}",
                stack.name,
                scope(stack),
                stack.pending
            ));
        }
    }
}

pub(super) fn note_other_tenants(out: &Out, reply: &v1::ListStacksReply) {
    if reply.outdated_elsewhere > 0 {
        out.note(format!("outdated apps in other tenants: {}; add --all-tenants", reply.outdated_elsewhere));
    }
}

fn suggest_rebuild(out: &Out, reply: &v1::ListStacksReply, all_tenants: bool) {
    note_other_tenants(out, reply);
    if reply.apps.iter().any(|app| app.is_outdated && app.obstacle.is_empty()) {
        out.next(if all_tenants {
            "nodectl image stack rebuild --all-tenants"
        } else {
            "nodectl image stack rebuild"
        });
    }
}

/// The numbers of a stack's apps, and of those that are outdated.
fn count_apps(reply: &v1::ListStacksReply, stack: &v1::StackView) -> (usize, usize) {
    let apps = reply.apps.iter().filter(|app| {
        let owner = if app.is_cluster_stack { "" } else { app.tenant.as_str() };
        app.stack == stack.name && owner == stack.tenant
    });
    (apps.clone().count(), apps.filter(|app| app.is_outdated).count())
}

fn scope(stack: &v1::StackView) -> String {
    if stack.tenant.is_empty() { "cluster".to_owned() } else { format!("tenant {}", stack.tenant) }
}

fn note(stack: &v1::StackView) -> String {
    match stack.last_build.as_ref().map(|task| task.state.as_str()) {
        Some("running") => "building".to_owned(),
        Some("succeeded") | None => stack.pending.clone(),
        Some(state) => format!("last build: {}", state.replace('_', " ")),
    }
}

fn state(app: &v1::StackApp) -> &'static str {
    match (app.is_outdated, app.latest_version) {
        (true, _) => "outdated",
        (false, 0) => "removed",
        (false, _) => "current",
    }
}

fn stack_json(stack: &v1::StackView) -> Value {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let is_built = stack.version > 0;
    json!({
        "name": stack.name,
        "tenant": text(&stack.tenant),
        "base": stack.base,
        "version": is_built.then_some(stack.version),
        "image": text(&stack.image),
        "base_image": text(&stack.base_image),
        "size_bytes": stack.size_bytes,
        "platform": text(&stack.platform),
        "built_at": is_built.then(|| units::rfc3339(stack.built_at_ms)),
        "built_by": text(&stack.built_by),
        "pending": text(&stack.pending),
        "last_build": stack.last_build.as_ref().map(task::to_json),
    })
}

fn app_json(app: &v1::StackApp) -> Value {
    json!({
        "tenant": app.tenant,
        "app": app.app,
        "release": app.release,
        "stack": app.stack,
        "version": app.version,
        "latest_version": (app.latest_version > 0).then_some(app.latest_version),
        "state": state(app),
        "obstacle": (!app.obstacle.is_empty()).then_some(&app.obstacle),
    })
}
