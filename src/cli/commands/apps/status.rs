//! `nodectl status`: one line per app, or one app with its instances. `--watch` refreshes on each change.

use crate::client::follow::Backoff;
use crate::client::{Client, request};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, states, units};
use crate::target::TargetArguments;
use crate::views;
use crate::{failure, target};
use clap::Args;
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_proto::{difference, v1};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Args, Debug)]
pub struct StatusArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Show all apps, ignoring ./nodectl.toml
    #[arg(short = 'A', long, conflicts_with_all = ["target", "app"])]
    pub all: bool,
    /// Show the apps of every context, and which contexts do not answer
    #[arg(long, conflicts_with = "watch")]
    pub all_contexts: bool,
    /// Refresh on every change until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn run(args: StatusArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let chosen = if args.all { None } else { target::choose_optional(&args.target)? };
    if let Some(note) = chosen.as_ref().and_then(|chosen| chosen.note.as_ref()) {
        out.note(format!("{note}; for all apps: nodectl status -A"));
    }
    out.note_age(args.stale);

    let target = chosen.map(|chosen| chosen.target.to_string()).unwrap_or_default();
    let message = v1::StatusRequest {
        tenant: String::new(),
        target: target.clone(),
        follow: args.watch,
        changes_only: args.watch,
        stale: args.stale,
        all_tenants: client.given_tenant().is_none() && !args.all_contexts,
    };
    if args.all_contexts {
        return crate::commands::regions::overview::run(&out, &client, &message).await;
    }
    if args.watch {
        return watch(&out, &client, &message).await;
    }

    let mut stream =
        client.apps().await?.status(request(message)).await.map_err(failure::from_status)?.into_inner();
    let Some(reply) = stream.message().await.map_err(failure::from_status)? else {
        return Err(failure::Failure::new("the node returned an empty response").into());
    };

    show(&out, &target, &reply)
}

async fn watch(out: &Out, client: &Client, message: &v1::StatusRequest) -> anyhow::Result<()> {
    let mut backoff = Backoff::default();
    loop {
        match watch_once(out, client, message, &mut backoff).await {
            Ok(()) => return Ok(()),
            Err(error) => backoff.wait(error).await?,
        }
    }
}

/// Shows each state until the stream ends.
async fn watch_once(
    out: &Out,
    client: &Client,
    message: &v1::StatusRequest,
    backoff: &mut Backoff,
) -> anyhow::Result<()> {
    let mut apps = client.apps().await?;
    let mut stream = apps.status(message.clone()).await?.into_inner();
    let mut latest: Option<v1::StatusReply> = None;

    // Ages advance even without changes, so redraw every second, but only on a terminal.
    let mut tick = tokio::time::interval(std::time::Duration::from_secs(1));
    loop {
        tokio::select! {
            reply = stream.message() => match reply? {
                Some(reply) => {
                    backoff.succeeded();
                    latest = Some(difference::status::restore(latest.as_ref(), reply)?);
                }
                None => return Ok(()),
            },
            _ = tick.tick(), if out.is_terminal && !out.is_json() => {}
        }

        let Some(reply) = &latest else { continue };
        if out.is_json() {
            out.json_line(&view(reply))?;
        } else {
            if out.is_terminal {
                // Move the cursor home and clear the screen.
                out.write(b"\x1b[H\x1b[2J")?;
            }
            show(out, &message.target, reply)?;
            if !out.is_terminal {
                out.line("")?;
            }
        }
    }
}

fn view(reply: &v1::StatusReply) -> views::Status {
    let nodes = views::node_names(&reply.nodes);
    let mut view = views::Status { index: reply.index, apps: Vec::new(), other_tenants: BTreeMap::new() };
    for status in &reply.apps {
        let apps = match other_tenant(status, reply.has_all_tenants) {
            Some(tenant) => view.other_tenants.entry(tenant.to_owned()).or_default(),
            None => &mut view.apps,
        };
        apps.push(views::App::new(status, &nodes));
    }
    view
}

/// The app's tenant, if that is not the selected one. Only a list for the default tenant has all tenants.
fn other_tenant(status: &v1::AppStatus, has_all_tenants: bool) -> Option<&str> {
    let tenant = status.app.as_ref()?.key.as_ref()?.tenant.as_str();
    (has_all_tenants && tenant != "default").then_some(tenant)
}

fn show(out: &Out, target: &str, reply: &v1::StatusReply) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&view(reply));
    }
    if reply.has_host_processes {
        out.line(nodectl_model::cluster::trial::HOST_NOTICE)?;
    } else if reply.is_trial {
        out.line(nodectl_model::cluster::trial::NOTICE)?;
    }
    if target.is_empty() {
        return show_all(out, &reply.apps, reply.has_all_tenants);
    }

    for (number, app) in reply.apps.iter().enumerate() {
        if number > 0 {
            out.line("")?;
        }
        show_app(out, app, &reply.nodes)?;
    }

    Ok(())
}

/// A line for each app; `app ls` shows the same.
pub fn show_all(out: &Out, apps: &[v1::AppStatus], has_all_tenants: bool) -> anyhow::Result<()> {
    if apps.is_empty() {
        out.line("no apps yet")?;
        out.next("nodectl deploy DIR, or nodectl deploy --image NAME");
        return Ok(());
    }

    let mut table = Table::new(&["APP", "RELEASE", "STATE", "READY", "AGE", "URL"]);
    for status in apps {
        let app = status.app.clone().unwrap_or_default();
        let (state, tone) = states::app_state(status);
        let tenant =
            other_tenant(status, has_all_tenants).map(|tenant| format!("{tenant}/")).unwrap_or_default();
        table.row(vec![
            Cell::toned(format!("{tenant}{}", states::app_name(app.key.as_ref())), Tone::Bold),
            release_text(status).into(),
            Cell::toned(state, tone),
            ready_text(&status.processes).into(),
            units::age(app.created_at_ms).into(),
            status.urls.join(" ").into(),
        ]);
    }

    out.table(&table)?;
    let warnings: BTreeSet<&String> = apps.iter().flat_map(|status| &status.warnings).collect();
    if let Some(first) = warnings.first() {
        let more = if warnings.len() > 1 { "; other apps have this warning too" } else { "" };
        out.note(format!("warning: {}{more}", crate::output::plain(first)));
    }

    let troubled =
        apps.iter().filter(|status| !status.reasons().is_empty()).min_by_key(|it| it.verdict().health);
    if let Some(status) = troubled
        && let Some(app) = &status.app
    {
        let option = other_tenant(status, has_all_tenants).map(|tenant| format!(" --tenant {tenant}"));
        out.next(format!("nodectl{} why {}", option.unwrap_or_default(), states::app_name(app.key.as_ref())));
    }

    Ok(())
}

pub fn release_text(status: &v1::AppStatus) -> String {
    let serving = status.app.as_ref().and_then(|app| app.serving);
    serving.map(|number| format!("v{number}")).unwrap_or_default()
}

/// `3/3`, or with several processes `web 3/3, worker 1/1`.
pub fn ready_text(processes: &[v1::ProcessStatus]) -> String {
    match processes {
        [one] => format!("{}/{}", one.ready, one.wanted),
        several => {
            let texts = several.iter().map(|p| format!("{} {}/{}", p.process, p.ready, p.wanted));
            texts.collect::<Vec<_>>().join(", ")
        }
    }
}

fn show_app(out: &Out, status: &v1::AppStatus, nodes: &[v1::Node]) -> anyhow::Result<()> {
    let app = status.app.clone().unwrap_or_default();
    let name = states::app_name(app.key.as_ref());
    let (state, tone) = states::app_state(status);
    out.line(format!("{}  {}", out.paint.paint(Tone::Bold, name), out.paint.paint(tone, &state)))?;

    let line = |label: &str, text: String| out.line(format!("  {label:<11}{text}"));
    if let Some(release) = &status.release {
        line("release", format!("v{} of {}", release.number, release.image_name))?;
    }

    if let (Some(serving), Some(target)) = (app.serving, app.target)
        && serving != target
    {
        line("serving", format!("v{serving}"))?;
    }

    if let Some(deployment) = &status.deployment {
        // Omit the failure message if a problem below already includes it.
        let is_told = status.problems.iter().any(|problem| problem.contains(&deployment.message));
        line("deployment", deployment_text(deployment, !is_told))?;
    }

    if let Some(split) = &app.split {
        let parts: Vec<String> =
            split.live.iter().map(|(release, part)| format!("v{release}={part}")).collect();
        line("requests", parts.join(" "))?;
    }

    for process in &status.processes {
        let from = match process.count_from.as_str() {
            "scale" => " (by scale)",
            "autoscale" => " (autoscaled)",
            "schedule" => " (by schedule)",
            _ => "",
        };
        let mut text = format!("{} {}/{} ready{from}", process.process, process.ready, process.wanted);
        if !process.command_reading.is_empty() {
            text += &format!(": {}", process.command_reading);
        }
        line("process", text)?;
    }

    if let Some(source) = status.source.as_ref().filter(|source| !source.url.is_empty()) {
        let parts = [&source.url, &source.reference, &source.directory].map(String::as_str);
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        line("source", crate::output::plain(&parts.join(" ")))?;
    }
    for edit in &status.edits {
        line("edit", crate::output::plain(edit))?;
    }

    for url in &status.urls {
        line("url", url.clone())?;
    }

    if let Some(internal) = &status.internal {
        if internal.http {
            line("inside", format!("http://{}/", internal.name))?;
        }
        for service in &internal.services {
            line("inside", format!("{}:{}  ({})", internal.name, service.port, service.process))?;
        }
    }

    if !status.instances.is_empty() {
        out.line("")?;
        out.table(&instances_table(&status.instances, nodes))?;
    }

    for warning in &status.warnings {
        out.line("")?;
        out.prose(
            format!("{} {}", out.paint.paint(Tone::Warn, "warning:"), crate::output::plain(warning)),
            2,
        )?;
    }

    let reasons = status.reasons();
    for problem in &reasons {
        out.line("")?;
        let text = problem.trim_end().replace('\n', "\n  | ");
        let text = text.split('\n').map(crate::output::plain).collect::<Vec<_>>().join("\n");
        out.prose(format!("{} {text}", out.paint.paint(Tone::Bad, "problem:")), 2)?;
    }

    if !status.problems.is_empty() {
        out.next(format!("nodectl why {name}, nodectl logs {name} --previous"));
    } else if !reasons.is_empty() {
        out.next(format!("nodectl why {name} --since 1h"));
    }
    Ok(())
}

fn deployment_text(deployment: &v1::Deployment, with_message: bool) -> String {
    let at = deployment.finished_at_ms.unwrap_or(deployment.started_at_ms);
    let status = match deployment.stage() {
        _ if deployment.finished_at_ms.is_some() => states::deployment_status(deployment.status),
        _ if deployment.paused_at_ms.is_some() => "paused",
        v1::Stage::Preparing => "being prepared",
        v1::Stage::Trial => "under evaluation",
        v1::Stage::Rollout => states::deployment_status(deployment.status),
    };
    let mut text = format!("v{} {status}, {} ago", deployment.release, units::age(at));
    if with_message && !deployment.message.is_empty() {
        text.push_str(": ");
        text.push_str(&crate::output::plain(&deployment.message));
    }

    text
}

fn instances_table(instances: &[v1::Instance], nodes: &[v1::Node]) -> Table {
    let mut table = Table::new(&["INSTANCE", "RELEASE", "STATE", "NODE", "AGE", "RESTARTS", "NOTE"]);
    let mut sorted: Vec<_> = instances.iter().collect();
    sorted.sort_by_key(|instance| (&instance.process, instance.slot, instance.id));

    for instance in sorted {
        let node = nodes.iter().find(|node| node.id == instance.node_id);
        let (state, tone) = match node.map(v1::Node::status) {
            Some(v1::NodeStatus::Down) => ("node down", Tone::Bad),
            _ => states::instance_state(instance),
        };
        let restarts = instance.observed.as_ref().map_or(0, |observed| observed.attempt.saturating_sub(1));
        let node = node.map_or(instance.node_id.as_str(), |node| node.name.as_str());
        table.row(vec![
            states::instance_label(instance).into(),
            format!("v{}", instance.release).into(),
            Cell::toned(state, tone),
            node.into(),
            units::age(instance.created_at_ms).into(),
            if restarts > 0 { restarts.to_string().into() } else { "".into() },
            states::instance_note(instance).into(),
        ]);
        for sidecar in instance.sidecars() {
            table.row(sidecar_row(&sidecar));
        }
    }

    table
}

fn sidecar_row(sidecar: &SidecarStatus) -> Vec<Cell> {
    let tone = match sidecar.state() {
        "ready" | "done" => Tone::Good,
        "restarting" | "failed" => Tone::Bad,
        _ => Tone::Warn,
    };
    vec![
        format!("  {}", sidecar.name).into(),
        "".into(),
        Cell::toned(sidecar.state(), tone),
        "".into(),
        "".into(),
        if sidecar.restarts > 0 { sidecar.restarts.to_string().into() } else { "".into() },
        sidecar.problem().unwrap_or_default().into(),
    ]
}
