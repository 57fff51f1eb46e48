//! `nodectl plan`: previews a deploy's changes and placements.

use super::choice::{self, Mode};
use super::consent;
use super::deploy::SourceArguments;
use super::deploy_plan::{headline, show_differences};
use super::deploy_request::request_with_report;
use super::frontend;
use super::platforms;
use super::releases::parse_release;
use super::unused::Report;
use crate::client::{Client, request};
use crate::commands::projects::{self, ComposeOptions};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, Tone};
use crate::target::choose_app;
use crate::views;
use clap::Args;
use nodectl_driver::Answers;
use nodectl_model::finding::{Finding, Level};
use nodectl_proto::v1::{CompareRequest, DeployRequest, PlanReply};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Args, Debug, Default)]
pub struct PlanArguments {
    #[command(flatten)]
    pub what: SourceArguments,
    #[command(flatten)]
    pub compose: ComposeOptions,
    #[command(flatten)]
    pub template: projects::template::TemplateOptions,
    /// Second release to compare, as in `plan v3 v5`; a single one is compared with the current release
    #[arg(value_parser = parse_release, value_name = "vB", requires = "dir", conflicts_with_all = ["file", "image"])]
    pub to: Option<u64>,
    /// Show the values of changed variables; secrets stay hidden
    #[arg(long)]
    pub values: bool,
    /// Show only how a new app's source would be built and started; needs no cluster
    #[arg(long, conflicts_with_all = ["to", "values", "template"])]
    pub no_build: bool,
    /// Set for `deploy --dry-run`.
    #[arg(skip)]
    pub of_deploy: Option<DeployFlags>,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// The flags of `deploy` that change its findings, and that `plan` lacks.
#[derive(Debug)]
pub struct DeployFlags {
    pub force: bool,
    pub remove_orphans: bool,
    pub answers: Answers,
}

impl PlanArguments {
    /// The answers that the deploy will have.
    pub(crate) fn answers(&self) -> Answers {
        match &self.of_deploy {
            Some(flags) => flags.answers.clone(),
            None => Answers { has_accept_flag: true, ..Answers::default() },
        }
    }

    /// Parses DIR as a release, if it names one. Write `./v3` for a directory with such a name.
    fn first_release(&self) -> Option<u64> {
        let text = self.what.dir.as_ref()?.to_str().filter(|text| text.starts_with('v'))?;
        parse_release(text).ok()
    }
}

/// The `-o json` output of a comparison of two releases.
#[derive(Serialize)]
struct Comparison {
    app: String,
    from: u64,
    to: u64,
    differences: Vec<views::Difference>,
}

pub async fn run(mut args: PlanArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    args.what.build.is_plan = true;
    args.what.build.deploy_environment.replace = true;
    // A plan needs no consent.
    args.what.answers = Some(Box::new(Answers::of_yes(true)));
    match (args.first_release().filter(|_| !args.no_build), args.to) {
        (Some(to), None) => return compare(&out, &args, None, to, client).await,
        (Some(from), Some(to)) => return compare(&out, &args, Some(from), to, client).await,
        (None, Some(_)) => {
            let first = args.what.dir.as_ref().map(|dir| dir.display().to_string()).unwrap_or_default();
            return Err(Failure::usage(format!(
                "invalid release {first}: compare two releases with `plan v3 v5`"
            ))
            .into());
        }
        (None, None) => {}
    }

    if let Some(message) = args.template.request(&args.what, &args.compose)? {
        let message = nodectl_proto::v1::DeployProjectRequest { dry_run: true, ..message };
        return Box::pin(projects::template::deploy(&out, message, &client)).await;
    }

    let _checkout = super::deploy_source::check_out(&mut args.what)?;
    let remove_orphans = args.of_deploy.as_ref().is_some_and(|flags| flags.remove_orphans);
    args.compose.removes_orphans = remove_orphans;
    let cluster = (!args.no_build).then_some(&client);
    let mode =
        if crate::confirm::is_interactive(&out) && !args.no_build { Mode::Person } else { Mode::Script };
    let second_app = Box::pin(choice::choose(&mut args.what, &mut args.compose, mode, cluster, &out)).await?;
    if let Some(finding) = second_app {
        consent::show_needed(&out, &consent::announce(&finding), &args.answers());
    }
    if let Some(source) = platforms::deploy::Source::find(&args.what, &out)? {
        if !args.no_build {
            source.check_plannable(&client).await?;
        }
        for what in source.arguments(&args.what)? {
            match args.no_build {
                true => Box::pin(super::build_plan::show(&out, what, &args.compose)).await?,
                false => Box::pin(plan_app(&what, &args, &client, &out)).await?,
            }
        }
        return Ok(());
    }
    if args.no_build {
        return Box::pin(super::build_plan::show(&out, args.what, &args.compose)).await;
    }

    if let Some(source) = Box::pin(args.compose.select(&args.what, remove_orphans, &client)).await? {
        return Box::pin(projects::deploy::preview(source, None, &args, &client, &out)).await;
    }

    Box::pin(plan_app(&args.what, &args, &client, &out)).await
}

async fn plan_app(
    what: &SourceArguments,
    args: &PlanArguments,
    client: &Client,
    out: &Out,
) -> anyhow::Result<()> {
    let mut notes = Vec::new();
    let mut unused = Report::default();
    let answers = args.answers();
    let message = request_with_report(what, client, out, &mut notes, &mut unused).await;
    let message = DeployRequest {
        values: args.values,
        force: args.of_deploy.as_ref().is_some_and(|flags| flags.force),
        ..message.inspect_err(|_| unused.show(out))?
    };
    let reply = frontend::driver(client, out, answers.clone()).plan_app(message).await?;
    if out.is_json() {
        let mut plan = views::Plan::new(&reply);
        plan.notes.extend(unused.notes());
        return out.json(&plan);
    }

    let mut findings: Vec<Finding> = notes.iter().map(|note| Finding::of_note(&reply.app, note)).collect();
    findings.extend(reply.all_findings());
    let (notes, warnings): (Vec<Finding>, Vec<Finding>) =
        findings.into_iter().partition(|it| it.level == Level::Note);
    notes.iter().for_each(|note| out.note(note.to_note()));
    show(out, &reply)?;
    unused.show(out);
    warnings.iter().for_each(|warning| out.note(warning.to_note()));
    consent::show_needed(out, &reply, &answers);
    if reply.unplaced.is_empty() && answers.open_findings(&reply).is_empty() {
        out.next("nodectl deploy, with the same arguments");
    }
    Ok(())
}

fn show(out: &Out, reply: &PlanReply) -> anyhow::Result<()> {
    out.line(headline(reply))?;
    show_differences(out, &reply.differences)?;

    let mut by_node: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for place in &reply.places {
        by_node.entry(&place.node).or_default().push(&place.instance);
    }
    if !by_node.is_empty() {
        out.line("placement after the rollout")?;
    }
    for (node, instances) in &by_node {
        out.line(format!("  {node}: {}", instances.join(", ")))?;
    }
    for moved in &reply.moves {
        out.line(format!("  {} would move to {}", moved.instance, moved.node))?;
    }
    for line in &reply.unplaced {
        out.line(out.paint.paint(Tone::Bad, &format!("unschedulable: {line}")))?;
    }
    if reply.stopped > 0 {
        out.note(format!("{} of the running instances would be stopped", reply.stopped));
    }
    if !reply.settles {
        out.note("the simulation did not converge; these results are partial");
    }

    Ok(())
}

async fn compare(
    out: &Out,
    args: &PlanArguments,
    from: Option<u64>,
    to: u64,
    client: Client,
) -> anyhow::Result<()> {
    if args.what.environment.is_some() {
        return Err(Failure::usage("--environment cannot be used to compare releases").into());
    }

    let chosen = choose_app(args.what.name.as_ref())?;
    if let Some(note) = &chosen.note {
        out.note(note);
    }

    let message = CompareRequest {
        app: chosen.target.app.clone(),
        from,
        to,
        values: args.values,
        ..CompareRequest::default()
    };
    let reply = client.apps().await?.compare(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let differences = reply.differences.iter().map(views::Difference::new).collect();
        let (app, from, to) = (reply.app, reply.from, reply.to);
        return out.json(&Comparison { app, from, to, differences });
    }

    let (app, from, to) = (&reply.app, reply.from, reply.to);
    if reply.differences.is_empty() {
        return out.line(format!("{app}: v{from} and v{to} are identical"));
    }

    out.line(format!("{app}: from v{from} to v{to}"))?;
    show_differences(out, &reply.differences)?;
    Ok(())
}
