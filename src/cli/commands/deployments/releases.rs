//! `nodectl releases` and `nodectl rollback`.

use super::data_rollback;
use super::deploy::{show_detached, show_started};
use super::deploy_watch;
use crate::client::{Client, request};
use crate::commands::projects::step::rollout_of;
use crate::confirm::{self, Consent};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, units};
use crate::target::{choose_app, parse_app};
use clap::Args;
use nodectl_model::finding::{self, Finding, Level};
use nodectl_proto::rpc;
use nodectl_proto::v1::{AppRequest, ReleaseView, RestorePointView, RollbackRequest};
use serde::Serialize;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct ReleasesArguments {
    /// App name [default: the app in ./nodectl.toml]
    #[arg(value_parser = parse_app)]
    pub app: Option<String>,
    /// App name (alternative to the positional argument)
    // Version 0.2 had -n.
    #[arg(short = 'a', visible_short_alias = 'n', long = "app", value_name = "APP", value_parser = parse_app, conflicts_with = "app")]
    pub named: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RollbackArguments {
    /// Release, such as v3 or 3, and optionally the app [default: the previous release]
    #[arg(value_name = "vN|APP", num_args = 0..=2)]
    pub words: Vec<String>,
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    pub app: Option<String>,
    /// Return once the rollout has started
    #[arg(long)]
    pub detach: bool,
    /// Supersede a rollout in progress
    #[arg(long)]
    pub force: bool,
    /// Drop the changes made with `app set` and `domain`, which otherwise outlast a rollback
    #[arg(long)]
    pub discard_edits: bool,
    /// Take secrets and access restrictions back too; otherwise the present ones stay
    #[arg(long)]
    pub with_secrets: bool,
    /// Run the release command, which is skipped for a release that has served
    #[arg(long)]
    pub run_release_command: bool,
    /// Also return the Postgres databases and volumes to the restore point after that release
    #[arg(long, conflicts_with = "run_release_command")]
    pub with_data: bool,
    /// Use this restore point, and by default the release that served then
    #[arg(long, value_name = "ID", requires = "with_data")]
    pub point: Option<String>,
    /// Do not ask before writes are set aside, or a volume in use is left unmounted
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// Returns the app and the release that `words` and `-a` name. A word such as `v3` is always the release.
fn app_and_release(
    words: &[String],
    flag: Option<&String>,
) -> Result<(Option<String>, Option<u64>), Failure> {
    let (mut app, mut release) = (flag.cloned(), None);
    for word in words {
        let is_release = word.trim_start_matches('v').bytes().all(|byte| byte.is_ascii_digit());
        if is_release || app.is_some() {
            if release.replace(parse_release(word).map_err(Failure::usage)?).is_some() {
                return Err(Failure::usage("specify one release").hint("nodectl rollback v3 -a APP"));
            }
        } else {
            app = Some(parse_app(word).map_err(Failure::usage)?);
        }
    }

    Ok((app, release))
}

/// Parses `v3` or `3`.
///
/// # Errors
/// The text has neither form.
pub fn parse_release(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix('v').unwrap_or(text).parse().ok().filter(|number| *number > 0);
    number
        .ok_or_else(|| format!("invalid release {text:?}: use a version such as v3, and -a APP for the app"))
}

/// The output of `-o json`.
#[derive(Serialize)]
struct Releases {
    app: String,
    releases: Vec<Release>,
}

#[derive(Serialize)]
struct Release {
    release: u64,
    hash: String,
    image: String,
    image_digest: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    revision: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    commit_subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    stacks: String,
    created_at: String,
    created_by: String,
    changes: Vec<String>,
    redeployed_by: Option<String>,
    state: Option<String>,
    message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    problem: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restore_point: Option<RestorePoint>,
    /// The reason that its release command has no restore point.
    #[serde(skip_serializing_if = "Option::is_none")]
    no_restore_point: Option<String>,
}

/// The data before the release's command.
#[derive(Serialize)]
struct RestorePoint {
    id: String,
    at: String,
    /// The release that was serving.
    release: Option<u64>,
}

impl Release {
    fn new(view: &ReleaseView) -> Self {
        Self {
            release: view.number,
            hash: view.hash.clone(),
            image: view.image_name.clone(),
            revision: view.revision.clone(),
            commit_subject: view.commit_subject.clone(),
            stacks: view.stacks.clone(),
            image_digest: view.image_digest.clone(),
            created_at: units::rfc3339(view.created_at_ms),
            created_by: view.created_by.clone(),
            changes: view.changes.clone(),
            redeployed_by: Some(view.redeployed_by.clone()).filter(|name| !name.is_empty()),
            state: (!view.state.is_empty()).then(|| view.state.clone()),
            message: view.message.clone(),
            problem: view.problem.clone(),
            warnings: view.warnings.clone(),
            restore_point: usable_point(view).map(|point| RestorePoint {
                id: point.id.clone(),
                at: units::rfc3339(point.at_ms),
                release: point.release,
            }),
            no_restore_point: point_problem(view).map(str::to_owned),
        }
    }
}

pub async fn list(args: ReleasesArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let chosen = choose_app(args.app.as_ref().or(args.named.as_ref()))?;
    if let Some(note) = &chosen.note {
        out.note(note);
    }

    let message = AppRequest { app: chosen.target.app.clone(), ..AppRequest::default() };
    let reply = client.apps().await?.releases(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let releases = reply.releases.iter().map(Release::new).collect();
        return out.json(&Releases { app: reply.app, releases });
    }

    let mut table = Table::new(&[
        "RELEASE",
        "STATE",
        "HASH",
        "IMAGE",
        "STACK",
        "DIGEST",
        "BY",
        "AGE",
        "RESTORE POINT",
        "CHANGES",
    ]);
    // On a terminal, the changes need the width that the hashes would take. Empty columns are left out.
    let short = |hash: &str| if out.is_terminal { String::new() } else { short(hash).to_owned() };
    for view in &reply.releases {
        table.row(vec![
            Cell::toned(format!("v{}", view.number), Tone::Bold),
            state(view),
            short(&view.hash).into(),
            match view.revision.as_str() {
                "" => view.image_name.clone().into(),
                revision => {
                    format!("{} ({})", view.image_name, crate::commands::apps::task::short_revision(revision))
                        .into()
                }
            },
            view.stacks.clone().into(),
            short(view.image_digest.trim_start_matches("sha256:")).into(),
            view.created_by.clone().into(),
            units::age(view.created_at_ms).into(),
            restore_point(view).into(),
            changes(view).into(),
        ]);
    }

    out.verbatim().table(&table)?;
    // Most warnings recur in every release, so each is shown with the newest one that has it.
    let mut shown = std::collections::BTreeSet::new();
    for view in &reply.releases {
        if !view.problem.is_empty() {
            out.line(format!("v{}: {}", view.number, crate::output::plain(&view.problem)))?;
        }
        for warning in view.warnings.iter().filter(|warning| shown.insert(warning.as_str())) {
            out.line(format!("v{}: warning: {}", view.number, crate::output::plain(warning)))?;
        }
    }

    let newest_command = reply.releases.iter().find(|view| view.restore_point.is_some());
    if let Some(view) = newest_command
        && let Some(problem) = point_problem(view)
    {
        out.line(format!("v{}: no restore point: {}", view.number, crate::output::plain(problem)))?;
    }

    let mut numbers: Vec<u64> = reply.releases.iter().map(|view| view.number).collect();
    numbers.sort_unstable();

    if let [.., before, last] = numbers[..] {
        let has = |state: &str, number: Option<u64>| {
            reply.releases.iter().any(|view| view.state == state && number.is_none_or(|n| n == view.number))
        };
        // Suggest no rollback after a reverted deploy: it would go to a release older than the serving one.
        let back = match has("serving", Some(last)) && has("served", None) {
            true => format!(", or nodectl rollback -a {}", reply.app),
            false => String::new(),
        };
        out.next(format!("nodectl plan v{before} v{last} -a {}{back}", reply.app));
    }

    Ok(())
}

fn changes(view: &ReleaseView) -> String {
    let changes = Some(view.changes.join(", ")).filter(|text| !text.is_empty());
    let again = (!view.redeployed_by.is_empty()).then(|| format!("deployed again by {}", view.redeployed_by));
    let commit = (!view.commit_subject.is_empty()).then(|| format!("commit \"{}\"", view.commit_subject));
    crate::output::plain(&changes.into_iter().chain(again).chain(commit).collect::<Vec<_>>().join("; "))
}

fn usable_point(view: &ReleaseView) -> Option<&RestorePointView> {
    view.restore_point.as_ref().filter(|point| point.problem.is_empty())
}

fn point_problem(view: &ReleaseView) -> Option<&str> {
    view.restore_point.as_ref().map(|point| point.problem.as_str()).filter(|problem| !problem.is_empty())
}

fn restore_point(view: &ReleaseView) -> String {
    match usable_point(view) {
        Some(point) => format!("{} ({})", point.id, units::rfc3339(point.at_ms)),
        None if view.restore_point.is_some() => "none".to_owned(),
        None => String::new(),
    }
}

fn state(view: &ReleaseView) -> Cell {
    let tone = match view.state.as_str() {
        "serving" => Tone::Good,
        "deploying" => Tone::Warn,
        "failed" | "reverted" => Tone::Bad,
        _ => Tone::Plain,
    };
    Cell::toned(view.state.clone(), tone)
}

/// Twelve hex digits are enough to distinguish fifty releases; `-o json` has the full hash.
fn short(hash: &str) -> &str {
    hash.get(..12).unwrap_or(hash)
}

pub async fn rollback(args: RollbackArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let (app, release) = app_and_release(&args.words, args.app.as_ref())?;
    let chosen = choose_app(app.as_ref())?;
    let mut notes: Vec<String> = chosen.note.into_iter().collect();
    let message = RollbackRequest {
        app: chosen.target.app.clone(),
        release,
        force: args.force,
        discard_edits: args.discard_edits,
        with_secrets: args.with_secrets,
        run_release_command: args.run_release_command,
        restore_point: args.point.unwrap_or_default(),
        ..RollbackRequest::default()
    };
    if args.with_data {
        for note in &notes {
            out.note(note);
        }
        let options = data_rollback::Options { has_consent: args.yes, detaches: args.detach };
        return Box::pin(data_rollback::run(&out, &client, message, options)).await;
    }

    let consent = match !args.yes && confirm::is_interactive(&out) {
        true => confirm_losses(&message, &client).await?,
        false => Consent::default(),
    };

    let reply = client.apps().await?.rollback(consent.attach(request(message))).await;
    let reply = reply.map_err(from_status)?.into_inner();
    notes.extend(reply.notes.iter().filter(|note| !consent.has_shown(note)).cloned());
    show_started(&out, &reply, &notes, "rolling back")?;

    let rollout = rollout_of(reply);
    if args.detach {
        return show_detached(&out, &rollout);
    }
    deploy_watch::follow(&out, &client, &rollout, true).await
}

/// Asks if the rollback would leave a volume behind, or remove a route.
async fn confirm_losses(message: &RollbackRequest, client: &Client) -> anyhow::Result<Consent> {
    let reply = client.volume_lifecycle().await?.preview_rollback(request(message.clone())).await;
    let warnings = reply.map_err(from_status)?.into_inner().warnings;
    if warnings.is_empty() {
        return Ok(Consent::default());
    }

    confirm::warn(&warnings);
    let consent =
        confirm::plan(client, rpc::apps::ROLLBACK, message, "roll back anyway?", other_warnings).await?;
    Ok(consent.having_shown(warnings))
}

/// The warnings apart from those about volumes, which cause the question.
fn other_warnings(reply: nodectl_proto::v1::DeployReply) -> Vec<String> {
    let findings: Vec<Finding> = reply.findings.iter().map(Finding::from).collect();
    finding::notes(
        findings.iter().filter(|it| it.level > Level::Note && it.code != finding::code::LEFT_VOLUME),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_takes_the_app_and_the_release_in_either_order() {
        let parse = |line: &str, flag: Option<&str>| {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            app_and_release(&words, flag.map(str::to_owned).as_ref()).ok()
        };
        let shop = || Some("shop".to_owned());

        assert_eq!(parse("shop", None), Some((shop(), None)));
        assert_eq!(parse("3", None), Some((None, Some(3))));
        for (line, flag) in [("shop v3", None), ("v3 shop", None), ("v3", Some("shop"))] {
            assert_eq!(parse(line, flag), Some((shop(), Some(3))), "{line}");
        }
        for (line, flag) in [("v0", None), ("v1 v2", None), ("shop blog", None), ("blog", Some("shop"))] {
            assert_eq!(parse(line, flag), None, "{line}");
        }
    }

    #[test]
    fn release_number_parses_with_optional_v_prefix() {
        assert_eq!((parse_release("v3"), parse_release("12")), (Ok(3), Ok(12)));
        for text in ["", "v", "shop", "v0", "v-1", "vv3"] {
            assert!(parse_release(text).expect_err(text).contains("-a APP"), "{text}");
        }
    }
}
