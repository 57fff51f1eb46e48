//! `nodectl alert`: lists and silences alerts. `receiver.rs` manages and tests their receivers.

mod destination;
pub(super) mod receiver;

use crate::client::{Channel, Client, request};
use crate::failure::from_status;
use crate::output::{Cell, Out, OutputArguments, ReadArguments, Table, Tone, plain, units};
use clap::{ArgGroup, Args, Subcommand};
use nodectl_proto::v1;
use nodectl_proto::v1::alerts_client::AlertsClient;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::Duration;

type Alerts = AlertsClient<Channel>;

#[derive(Subcommand, Debug)]
pub enum AlertVerb {
    /// List firing alerts and active silences
    #[command(after_help = "Example:\n  nodectl alert ls shop")]
    Ls(ListArguments),
    /// Stop notifications for an alert, app, node or rule for a time
    #[command(after_help = "Example:\n  nodectl alert silence node-3 --for 2h --reason 'new disk'")]
    Silence(SilenceArguments),
    /// End a silence early
    #[command(after_help = "Example:\n  nodectl alert unsilence 5f3a09c1")]
    Unsilence(UnsilenceArguments),
    /// Send a test notification and report the result
    #[command(after_help = "Example:\n  nodectl alert test ops")]
    Test(receiver::TestArguments),
    /// Add, list and remove the receivers of alerts
    #[command(subcommand, after_help = "Example:\n  nodectl alert receiver ls")]
    Receiver(receiver::ReceiverVerb),
    /// Add, list and remove the destinations that tenants' receivers may have
    #[command(subcommand, after_help = "Example:\n  nodectl alert destination add hooks.slack.com")]
    Destination(destination::DestinationVerb),
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Show only this app's alerts, with their details
    app: Option<String>,
    /// App name (alternative to the positional argument)
    #[arg(short = 'a', long = "app", value_name = "APP", conflicts_with = "app")]
    app_flag: Option<String>,
    /// Include alerts that an outage covers, and those resolved in the last hour
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    read: ReadArguments,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("scope").required(true).multiple(true).args(["target", "app", "rule", "all"])))]
pub struct SilenceArguments {
    /// An alert's id, APP, APP/PROCESS, APP/JOB, or a node, zone, certificate or receiver
    target: Option<String>,
    /// Only this app's alerts
    #[arg(short, long)]
    app: Option<String>,
    /// Only this rule, such as crash-loop
    #[arg(long)]
    rule: Option<String>,
    /// Every alert of the cluster
    #[arg(long, conflicts_with_all = ["target", "app", "rule"])]
    all: bool,
    /// How long the silence lasts, at most 90d
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = read_positive_duration)]
    duration: Duration,
    /// A note that `alert ls` shows
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct UnsilenceArguments {
    /// The silence's id, as shown by `nodectl alert ls`
    id: String,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: AlertVerb, client: Client) -> anyhow::Result<ExitCode> {
    let mut alerts = AlertsClient::new(client.channel().await?);
    match verb {
        AlertVerb::Ls(args) => list(args, alerts).await?,
        AlertVerb::Silence(args) => silence(args, alerts).await?,
        AlertVerb::Unsilence(UnsilenceArguments { id, output }) => {
            let reply = alerts.unsilence(request(v1::UnsilenceAlertsRequest { id })).await;
            let (ended, out) = (reply.map_err(from_status)?.into_inner(), Out::new(output));
            match out.is_json() {
                true => out.verbatim().json(&silence_json(&ended))?,
                false => out.line(format!("silence {} for {} ended", ended.id, scope(&ended)))?,
            }
        }
        AlertVerb::Test(args) => return receiver::test(args, alerts).await,
        AlertVerb::Receiver(verb) => receiver::run(verb, alerts).await?,
        AlertVerb::Destination(verb) => destination::run(verb, &client).await?,
    }

    Ok(ExitCode::SUCCESS)
}

async fn list(args: ListArguments, mut alerts: Alerts) -> anyhow::Result<()> {
    let app = args.app.or(args.app_flag).unwrap_or_default();
    let (out, has_details) = (Out::new(args.read.output), !app.is_empty());
    let message = v1::ListAlertsRequest { app, all: args.all, stale: args.read.stale, ..Default::default() };
    let list = alerts.list(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let alerts: Vec<Value> = list.alerts.iter().map(alert_json).collect();
        let silences: Vec<Value> = list.silences.iter().map(silence_json).collect();
        return out.json(&json!({"alerts": alerts, "silences": silences, "omitted": list.omitted}));
    }

    match list.alerts.is_empty() {
        true => out.line("no alerts are firing")?,
        false => out.table(&alert_table(&list.alerts))?,
    }
    if list.omitted > 0 {
        out.line(format!("and {} more: name an app to see its alerts", list.omitted))?;
    }

    for alert in list.alerts.iter().filter(|alert| has_details && alert.resolved_at_ms.is_none()) {
        out.line(format!("\n{} {}: {}", alert.rule, alert.subject, alert.fix))?;
        if !alert.runbook.is_empty() {
            out.line(format!("  runbook: {}", plain(&alert.runbook)))?;
        }
        alert.details.lines().try_for_each(|line| out.line(format!("  | {}", plain(line))))?;
    }

    if !list.silences.is_empty() {
        out.line("")?;
        out.verbatim().table(&silence_table(&list.silences))?;
    }
    if list.receivers == 0 {
        out.note("alerts notify nobody yet: see `nodectl alert receiver add --help`");
    }
    out.note_age(args.read.stale);

    Ok(())
}

fn alert_table(alerts: &[v1::AlertView]) -> Table {
    let mut table = Table::new(&["ID", "RULE", "SEVERITY", "STATUS", "AGE", "TEAM", "SUMMARY"]);
    for alert in alerts {
        let tone = match (alert.status.as_str(), alert.severity.as_str()) {
            ("resolved", _) => Tone::Good,
            ("firing", "critical") => Tone::Bad,
            _ => Tone::Warn,
        };

        let covers =
            if alert.covers > 0 { format!(" (covers {} more)", alert.covers) } else { String::new() };
        table.row(vec![
            alert.id.chars().take(8).collect::<String>().into(),
            alert.rule.clone().into(),
            alert.severity.clone().into(),
            Cell::toned(&alert.status, tone),
            units::age(alert.started_at_ms).into(),
            or_dash(&alert.team).into(),
            format!("{}{covers}", plain(&alert.summary)).into(),
        ]);
    }

    table
}

fn silence_table(silences: &[v1::AlertSilence]) -> Table {
    let mut table = Table::new(&["SILENCE", "FOR", "UNTIL", "BY", "REASON"]);
    for silence in silences {
        let cells = [
            silence.id.clone(),
            scope(silence),
            until(silence),
            or_dash(&silence.created_by),
            or_dash(&silence.reason),
        ];
        table.row(cells.map(Cell::from).into());
    }

    table
}

async fn silence(args: SilenceArguments, mut alerts: Alerts) -> anyhow::Result<()> {
    let message = v1::SilenceAlertsRequest {
        app: args.app.unwrap_or_default(),
        rule: args.rule.unwrap_or_default(),
        subject: args.target.unwrap_or_default(),
        all: args.all,
        duration_ms: millis(args.duration),
        reason: args.reason.unwrap_or_default(),
        ..Default::default()
    };

    let silence = alerts.silence(request(message)).await.map_err(from_status)?.into_inner();
    let out = Out::new(args.output);
    if out.is_json() {
        return out.verbatim().json(&silence_json(&silence));
    }

    let v1::AlertSilence { id, matches, .. } = &silence;
    out.line(format!(
        "silence {id} holds back {} until {} ({matches} firing now)",
        scope(&silence),
        until(&silence)
    ))
}

/// Such as "oom alerts of shop".
fn scope(silence: &v1::AlertSilence) -> String {
    let rule = if silence.rule.is_empty() { "all" } else { &silence.rule };
    match [&silence.subject, &silence.app].into_iter().find(|target| !target.is_empty()) {
        Some(target) => format!("{rule} alerts of {target}"),
        None => format!("{rule} alerts"),
    }
}

fn until(silence: &v1::AlertSilence) -> String {
    units::rfc3339(silence.ends_at_ms / 1000 * 1000).replace(".000", "")
}

fn alert_json(alert: &v1::AlertView) -> Value {
    let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    json!({
        "id": alert.id,
        "rule": alert.rule,
        "subject": alert.subject,
        "app": optional(&alert.app),
        "severity": alert.severity,
        "status": alert.status,
        "summary": alert.summary,
        "details": alert.details,
        "fix": alert.fix,
        "team": optional(&alert.team),
        "runbook": optional(&alert.runbook),
        "started_at": units::rfc3339(alert.started_at_ms),
        "resolved_at": alert.resolved_at_ms.map(units::rfc3339),
        "covered_by": optional(&alert.covered_by),
        "covers": alert.covers,
        "notified": alert.notified,
    })
}

fn silence_json(silence: &v1::AlertSilence) -> Value {
    let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    json!({
        "id": silence.id,
        "app": optional(&silence.app),
        "rule": optional(&silence.rule),
        "subject": optional(&silence.subject),
        "created_at": units::rfc3339(silence.created_at_ms),
        "ends_at": units::rfc3339(silence.ends_at_ms),
        "created_by": silence.created_by,
        "reason": silence.reason,
        "matches": silence.matches,
    })
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { plain(text) }
}

/// The API reads zero as its default.
fn read_positive_duration(text: &str) -> Result<Duration, String> {
    Some(units::read_duration(text)?)
        .filter(|duration| !duration.is_zero())
        .ok_or_else(|| "it must be at least 1s".into())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
