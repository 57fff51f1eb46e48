//! `nodectl deploy` and `nodectl plan` for a Compose project.
//!
//! Nothing that runs is changed until every service is translated, built or pulled, and planned together
//! with the others.

use super::check::{self, Checked, Input, Removal};
use super::step::{State, Step};
use super::{manage, operation, record};
use crate::client::Client;
use crate::commands::deployments::deploy::DeployArguments;
use crate::commands::deployments::deploy_plan;
use crate::commands::deployments::plan::PlanArguments;
use crate::commands::deployments::{consent, frontend};
use crate::confirm;
use crate::failure::{self, Failure};
use crate::output::{Out, Table, plain};
use nodectl_driver::{Action, Answers};
use nodectl_project::compose::template::{Record, Request};
use nodectl_project::compose::{Deployed, Project, Source, Target};
use nodectl_proto::v1;
use serde::Serialize;
use std::process::ExitCode;

/// The last line of `-o json`.
#[derive(Serialize)]
#[serde(tag = "type", rename = "summary")]
struct Summary<'a> {
    project: &'a str,
    apps: Vec<AppResult<'a>>,
    /// Apps that stay although the files no longer have their services.
    orphans: &'a [String],
}

#[derive(Serialize)]
struct AppResult<'a> {
    service: &'a str,
    app: &'a str,
    result: &'static str,
    urls: &'a [String],
}

pub async fn run(
    source: Source,
    stored: Option<Request>,
    args: DeployArguments,
    client: Client,
) -> anyhow::Result<ExitCode> {
    let out = args.out();
    let is_refused =
        source.translate(Target::Cluster(&Deployed::default()))?.keys.iter().any(|key| key.is_refused);
    if !is_refused && args.server_dry_run.is_none() {
        operation::await_earlier(&source.name, args.force, &client, &out).await?;
    }
    let removal = if args.remove_orphans {
        Removal::AllOrphans
    } else if args.remove_deleted_services {
        Removal::DeletedServices
    } else {
        Removal::Nothing
    };
    let base = v1::DeployRequest { force: args.force, ..Default::default() };
    let mut answers = args.answers();
    // `project set` and `project update` come here too.
    answers.has_accept_flag = stored.is_none();
    let input = Input { stored: stored.as_ref(), what: &args.what, base: &base, removal, answers: &answers };
    let mut checked = prepare(source, input, &client, &out).await?;

    checked.steps.iter().try_for_each(|step| step.show(&out, false))?;
    for app in &checked.removed {
        out.note(format!("{app}: will be removed, because the files no longer have its service"));
    }
    let deployed = checked.steps.iter().filter(|step| step.action == Action::Deploy);
    let driver = frontend::driver(&client, &out, answers).with_dry_run(args.server_dry_run.clone());
    driver.confirm_all(&Vec::from_iter(deployed.map(|step| &step.plan)))?;

    if args.server_dry_run.is_some() {
        checked.project.orphans.retain(|app| !checked.removed.contains(app));
        warn_of_orphans(&checked.project.orphans);
        driver.send_project(&to_request(&checked, stored.as_ref(), &args)?).await?;
        return Ok(ExitCode::SUCCESS);
    }

    let tag_refusals: Vec<String> =
        checked.steps.iter().filter_map(Step::tag_refusal).map(str::to_owned).collect();
    let mut code = Box::pin(carry_out(&mut checked, stored.as_ref(), &args, &client, &out)).await?;
    for error in tag_refusals.iter().filter_map(|refusal| deploy_plan::check_tag(refusal).err()) {
        code = failure::report(&error);
    }
    Ok(code)
}

/// Builds and plans the project.
async fn prepare(source: Source, input: Input<'_>, client: &Client, out: &Out) -> anyhow::Result<Checked> {
    record::refresh_images(input.stored, client, out).await;
    let keeps_digest = input.stored.is_some_and(|stored| stored.keeps_digests);
    let starts_stopped = input.stored.is_none_or(|stored| !stored.keeps_stopped);
    let base = v1::DeployRequest { keeps_digest, starts_stopped, ..input.base.clone() };
    Box::pin(check::run(source, Input { base: &base, ..input }, client, out)).await
}

/// Deploys the services as they were planned, and shows their results.
pub(super) async fn carry_out(
    checked: &mut Checked,
    stored: Option<&Request>,
    args: &DeployArguments,
    client: &Client,
    out: &Out,
) -> anyhow::Result<ExitCode> {
    let code = Box::pin(execute(checked, stored, args, client, out)).await?;
    let Checked { project, steps, removed, .. } = checked;
    project.orphans.retain(|app| code != ExitCode::SUCCESS || !removed.contains(app));

    for step in steps.iter_mut().filter(|step| step.tag_refusal().is_some()) {
        step.state = State::Failed;
    }

    // An app that was left alone has no reply with its URLs.
    let apps = manage::list_apps(client).await.map(|reply| reply.apps).unwrap_or_default();
    show_summary(out, project, steps, &apps)?;
    if code == ExitCode::SUCCESS {
        out.next(format!("nodectl project show {}", project.name));
        offer_url(out, project, &apps);
    } else {
        out.note("the services that were deployed keep running; deploy again to continue");
    }

    Ok(code)
}

/// `nodectl plan`. It treats images as for one app.
pub async fn preview(
    source: Source,
    stored: Option<Request>,
    args: &PlanArguments,
    client: &Client,
    out: &Out,
) -> anyhow::Result<()> {
    let flags = args.of_deploy.as_ref();
    let force = flags.is_none_or(|flags| flags.force);
    let base = v1::DeployRequest { values: args.values, force, ..Default::default() };
    // `plan` has no flag for orphans, and warns about them instead.
    let removes_orphans = flags.is_none_or(|flags| flags.remove_orphans);
    let removal = if removes_orphans { Removal::AllOrphans } else { Removal::Nothing };
    let answers = &Answers::of_yes(true);
    let input = Input { stored: stored.as_ref(), what: &args.what, base: &base, removal, answers };
    let Checked { project, steps, .. } = prepare(source, input, client, out).await?;
    steps.iter().try_for_each(|step| step.show(out, true))?;
    show_summary(out, &project, &steps, &[])?;
    let given = Answers { has_accept_flag: stored.is_none(), ..args.answers() };
    steps.iter().for_each(|step| consent::show_needed(out, &step.plan, &given));

    let unplaced: Vec<&str> = steps.iter().flat_map(|step| &step.plan.unplaced).map(String::as_str).collect();
    if unplaced.is_empty() {
        if steps.iter().all(|step| given.open_findings(&step.plan).is_empty()) {
            out.next("nodectl deploy, with the same arguments");
        }
        return Ok(());
    }
    Err(Failure::new(format!("would not be deployed: {}", plain(&unplaced.join("; "))))
        .hint("add capacity, or lower mem_limit")
        .into())
}

/// Has the leader carry out the plan, and gives each step its result.
async fn execute(
    checked: &mut Checked,
    stored: Option<&Request>,
    args: &DeployArguments,
    client: &Client,
    out: &Out,
) -> anyhow::Result<ExitCode> {
    let driver = args.driver(client, out);
    if let Err(exit) = operation::copy_data(checked, &driver, client, out).await {
        return Ok(exit);
    }

    match driver.send_project(&to_request(checked, stored, args)?).await? {
        Some(started) => Box::pin(operation::run(started, &mut checked.steps, client, out)).await,
        None => Ok(ExitCode::SUCCESS),
    }
}

fn to_request(
    checked: &Checked,
    stored: Option<&Request>,
    args: &DeployArguments,
) -> anyhow::Result<v1::ProjectRolloutRequest> {
    Ok(v1::ProjectRolloutRequest {
        tenant: String::new(),
        project: checked.project.name.clone(),
        services: checked.steps.iter().map(Step::to_wire).collect::<anyhow::Result<_>>()?,
        detach: args.detach,
        is_from_record: stored.is_some(),
        deploy: Some(surrounding_steps(checked, stored, args)?),
    })
}

fn surrounding_steps(
    checked: &Checked,
    stored: Option<&Request>,
    args: &DeployArguments,
) -> anyhow::Result<v1::ProjectDeploy> {
    let Checked { steps, cluster, .. } = checked;
    let mut deploy = v1::ProjectDeploy { orphans: checked.removed.clone(), ..Default::default() };
    if let Some(stored) = stored {
        deploy.began_at_index = stored.read_at_index;
        deploy.record = serde_json::to_vec(&stored.record)?;
        deploy.backs_up = record::needs_backup(stored, steps);
        deploy.requires_backup = !stored.is_backup_optional;
        deploy.is_partial = stored.record.environment.is_some();
    } else {
        deploy.began_at_index = cluster.index;
        deploy.record = serde_json::to_vec(&Record::of_files(&checked.source, tempfile::tempdir()?.path()))?;
        // Every commit builds a new image, and that many backups would shorten the life of the manual ones.
        let pulls_new_image = steps.iter().any(|step| step.changes_image() && step.app.image().is_some());
        deploy.backs_up = pulls_new_image && checked.has_volumes && !args.template.no_backup;
    }

    for secret in steps.iter().flat_map(|step| &step.app.secrets) {
        if checked.secrets.changed.contains(&secret.name) {
            deploy.secrets.insert(secret.name.clone(), secret.value.clone());
        }
    }

    // A patch keeps a newer release, and the copy of data has made one itself.
    let replaced =
        steps.iter().filter(|it| it.state != State::Unchanged && !it.is_patch() && it.app.data.is_empty());
    for app in replaced.map(|step| &step.app.name).chain(&checked.removed) {
        let status = cluster.apps.iter().find(|status| manage::app_of(status) == app.as_str());
        let status = status.filter(|status| status.app.as_ref().is_some_and(|it| !it.removing));
        let seen = v1::SeenApp {
            deployment: status.and_then(|it| it.deployment.as_ref()).map_or(0, |it| it.id),
            is_stopped: status.and_then(|it| it.app.as_ref()).is_some_and(|it| it.stopped),
        };
        deploy.seen.insert(app.clone(), seen);
    }
    Ok(deploy)
}

/// A port that is bound to `127.0.0.1` is meant for a reverse proxy, which only the user may put in front of it.
fn offer_url(out: &Out, project: &Project, apps: &[v1::AppStatus]) {
    let has_url =
        |name: &str| apps.iter().any(|status| manage::app_of(status) == name && !status.urls.is_empty());
    if project.apps.iter().any(|app| app.is_web() || has_url(&app.name)) {
        return;
    }
    for app in project.apps.iter().filter(|app| app.has_private_http_port) {
        out.note(format!(
            "the project has no URL; to publish {} at one: nodectl domain add HOST -a {}",
            app.service, app.name
        ));
    }

    let has_offer = project.apps.iter().any(|app| app.has_private_http_port);
    if let Some(app) = project.apps.iter().find(|app| app.may_lack_port).filter(|_| !has_offer) {
        let name = &app.name;
        out.note(format!(
            "the project has no URL; if {} serves HTTP, publish it: nodectl app set port=PORT -a {name} && \
             nodectl domain add HOST -a {name}",
            app.service
        ));
    }
}

fn show_summary(out: &Out, project: &Project, steps: &[Step], apps: &[v1::AppStatus]) -> anyhow::Result<()> {
    let mut results = Vec::new();
    for step in steps {
        let status = apps.iter().find(|status| manage::app_of(status) == step.app.name);
        let urls = status.map(|status| status.urls.as_slice()).unwrap_or_default();
        results.push(AppResult {
            service: &step.app.service,
            app: &step.app.name,
            result: step.state.name(),
            urls,
        });
    }

    if out.is_json() {
        out.json_line(&Summary { project: &project.name, apps: results, orphans: &project.orphans })?;
    } else {
        let mut table = Table::new(&["SERVICE", "APP", "RESULT", "URL"]);
        for AppResult { service, app, result, urls } in results {
            table.row(vec![service.into(), app.into(), result.into(), urls.join(" ").into()]);
        }
        out.line("")?;
        out.table(&table)?;
    }

    warn_of_orphans(&project.orphans);
    Ok(())
}

fn warn_of_orphans(orphans: &[String]) {
    if !orphans.is_empty() {
        let orphans = orphans.join(", ");
        confirm::warn(&[format!(
            "the files have no service for {orphans}; deploy --remove-orphans removes such apps"
        )]);
    }
}
