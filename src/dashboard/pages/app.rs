//! An app, a process or an instance: the heading, the tabs and the status tab.

use super::monitoring::activity;
use super::source::connections;
use super::{Context, Page, config, releases, rollout, routes, tasks, topology};
use crate::states;
use crate::widgets::{self, link, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

const TABS: [(&str, &str); 14] = [
    ("", "Status"),
    ("metrics", "Metrics"),
    ("requests", "Requests"),
    ("incidents", "Incidents"),
    ("logs", "Logs"),
    ("releases", "Deploys"),
    ("config", "Variables"),
    ("routes", "Domains"),
    ("settings", "Settings"),
    ("volumes", "Volumes"),
    ("jobs", "Jobs"),
    ("uptests", "Uptests"),
    ("shell", "Shell"),
    ("events", "Events"),
];

pub(super) async fn render(context: &Context, target: &str) -> Page {
    let app = target.split('/').next().unwrap_or_default();
    let Some(status) = context.app(app) else { return Page::not_found(&format!("There is no app {app}.")) };

    let tab = match context.field("tab") {
        "metrics" | "logs" | "shell" | "events" | "requests" | "incidents" => context.field("tab"),
        // The other tabs change things that only the database's own page may change.
        _ if status.is_database => "",
        "builds" => "releases",
        tab => tab,
    };
    let quoted = widgets::quote(target);
    let (command, body) = match tab {
        "metrics" => (
            format!("nodectl app top {app}"),
            vec![Box::pin(super::monitoring::usage::charts(context, app)).await],
        ),
        "logs" => super::monitoring::logs::render(context, target),
        "requests" => Box::pin(super::monitoring::requests::render(context, status)).await,
        "incidents" => Box::pin(super::monitoring::incidents::render(context, app)).await,
        "settings" => {
            (format!("nodectl app export -a {app}"), Box::pin(super::settings::render(context, status)).await)
        }
        "volumes" => (
            format!("nodectl backups ls {app}"),
            Box::pin(super::storage::volumes::of_app(context, app)).await,
        ),
        "shell" => (format!("nodectl exec {quoted} sh"), super::shell::render(context, status, target)),
        "releases" => (format!("nodectl releases {app}"), Box::pin(deploys_tab(context, app)).await),
        "config" => (format!("nodectl config show --origin -a {app}"), config::render(context, app).await),
        "routes" => (format!("nodectl ingress route ls {app}"), routes::render(context, status).await),
        "jobs" => (format!("nodectl job ls -a {app}"), super::jobs::render(context, app).await),
        "uptests" => (format!("nodectl app uptest {quoted}"), super::uptests::render(context, target).await),
        "events" => (format!("nodectl events {quoted}"), activity::of_target(context, target)),
        _ => (format!("nodectl status {quoted}"), status_tab(context, status, target).await),
    };

    let path = format!("apps/{target}");
    let shown = TABS.into_iter().filter(|(id, _)| *id == tab || is_offered(status, id));
    let mut tabs = shown.map(|(id, label)| (label, widgets::url(&path, &[("tab", id)]), id == tab));
    let mut parts = vec![heading(context, status, target), widgets::tabs("App", &mut tabs)];
    if matches!(tab, "config" | "routes" | "settings") {
        parts.push(Box::pin(releases::failure_notice(context, status)).await);
    }
    parts.extend(body);

    Page::new(target, &command, parts)
}

/// A rare tab appears once the app uses it. Links lead to the shell, the events and the incidents.
fn is_offered(status: &v1::AppStatus, tab: &str) -> bool {
    let spec = states::spec(status);
    match tab {
        "" | "metrics" | "logs" => true,
        "shell" | "events" | "incidents" => false,
        _ if status.is_database => false,
        "requests" => !status.urls.is_empty(),
        "volumes" => states::has_volumes(status),
        "jobs" => spec.is_some_and(|spec| !spec.jobs.is_empty()),
        "uptests" => spec.is_some_and(|spec| spec.processes.values().any(|it| it.uptests.is_some())),
        _ => true,
    }
}

async fn deploys_tab(context: &Context, app: &str) -> Vec<Html> {
    let mut parts =
        vec![connections::of_app(context, app).await, super::source::builds::notices(context, app)];
    parts.extend(releases::render(context, app).await);
    parts.extend(tasks::of_app(context, app).await);
    parts
}

/// Whether `name`, such as `shop/web.1`, is `target` or belongs to it.
pub(super) fn is_within(name: &str, target: &str) -> bool {
    name.strip_prefix(target).is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '.']))
}

fn heading(context: &Context, status: &v1::AppStatus, target: &str) -> Html {
    let (app, (ready, wanted)) = (states::app_name(status), states::counts(status));
    let facts = html! {
        @if target != app { span { "in " (link("apps", app)) } }
        (widgets::app_badge(status))
        @if wanted > 0 { span { (ready) " of " (wanted) " ready" } }
        @if let Some(release) = &status.release { span { "v" (release.number) } }
        @if !states::environment(status).is_empty() {
            a href={ (widgets::url(&format!("apps/{app}"), &[("tab", "settings")])) "#reach" } { (states::environment(status)) }
        }
        @if states::is_private(status) { span { "private" } }
        @if let Some(url) = status.urls.first() { (widgets::external_link(url, url)) }
    };

    let of_app = [("app", app)];
    let is_running = status.release.is_some() && !states::is_stopped(status);
    let actions = html! {
        @if target == app && !status.is_database { (context.button("Redeploy", "redeploy", &of_app)) }
        @if !status.processes.is_empty() {
            @if context.may_deploy(app) {
                a class="button" href=(widgets::url(&format!("apps/{target}"), &[("tab", "shell")])) { "Shell" }
            }
            @if !status.is_database { (context.button("Scale", "scale", &of_app)) }
            @if is_running { (context.button("Restart", "restart", &[("target", target)])) }
        }
        @if status.findings.iter().any(|it| it.is_maintenance) {
            (context.button("End maintenance", "maintenance-off", &of_app))
        }
        @if states::is_stopped(status) {
            (context.button("Start", "start", &of_app))
        } @else if status.is_database && target == app {
            (context.button("Stop", "stop", &of_app))
        }
    };

    widgets::heading(target, facts, actions)
}

async fn status_tab(context: &Context, status: &v1::AppStatus, target: &str) -> Vec<Html> {
    let app = states::app_name(status);
    let mut instances: Vec<_> = status.instances.iter().collect();
    instances.retain(|instance| target == app || is_within(&states::target(instance), target));

    // Alerts have their own section.
    let failures = status.findings.iter().filter(|it| it.alert.is_empty()).map(|it| &it.message);
    let all_problems: Vec<String> = failures.chain(&status.problems).cloned().collect();
    let problems = &all_problems[..all_problems.len().min(5)];
    let warnings = context.warnings(app).await;
    vec![
        html! { @if !problems.is_empty() {
            div class="banner" {
                (widgets::list(problems)) (widgets::omitted(all_problems.len(), problems.len()))
            }
        } },
        super::source::builds::notices(context, app),
        deploy_warnings(status),
        html! { @for warning in &warnings { p class="banner" { (widgets::prose(warning)) } } },
        html! { @if status.is_database { p { "This app runs the managed database " (link("databases", app)) "." } } },
        Box::pin(super::source::stacks::notice(context, status)).await,
        super::monitoring::alerts::summary(context, app).await,
        rollout::render(context, status).await,
        Box::pin(super::monitoring::queues::render(context, status)).await,
        super::monitoring::usage::charts(context, app).await,
        html! { @if !context.has_one_node() {
            (section("Placement", topology::legend(), topology::render(context, instances.clone(), false)))
        } },
        topology::instance_table(context, &instances),
        super::monitoring::sidecars::render(status, &instances),
        why(context, target, &warnings).await,
        activity::recent(context, target),
    ]
}

/// The warnings of the current release's deploy, which nobody may have watched.
fn deploy_warnings(status: &v1::AppStatus) -> Html {
    let metadata = states::spec(status).and_then(|spec| spec.metadata.clone()).unwrap_or_default();
    let warnings = [metadata.source.unwrap_or_default().warnings, metadata.warnings].concat();
    html! { @if !warnings.is_empty() {
        div class="banner" { "The last deploy had warnings:" (widgets::list(&warnings)) }
    } }
}

/// Leaves out the lines that the page has `shown` above.
pub(super) async fn why(context: &Context, target: &str, shown: &[String]) -> Html {
    let request = v1::WhyRequest { target: target.to_owned(), stale: true, ..Default::default() };
    let body = match context.sample(rpc::apps::WHY, request).await {
        Ok(reply) => {
            let lines: Vec<String> =
                reply.lines.iter().filter(|line| !shown.contains(line)).cloned().collect();
            widgets::list(&lines)
        }
        Err(error) => widgets::unavailable(&error),
    };
    section("Why", widgets::hint(&format!("nodectl why {}", widgets::quote(target))), body)
}
