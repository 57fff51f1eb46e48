//! `nodectl alert receiver` and `nodectl alert test`.

use super::{Alerts, millis, or_dash, read_positive_duration};
use crate::client::request;
use crate::commands::routing::cert::read_pem;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, plain};
use crate::terminal;
use anyhow::Context;
use clap::{ArgGroup, Args, Subcommand, ValueHint};
use nodectl_proto::v1;
use serde_json::{Value, json};
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// More than the server accepts, so that it reports the limit.
const INPUT_BYTES_MAX: u64 = 64 << 10;

#[derive(Subcommand, Debug)]
pub enum ReceiverVerb {
    /// Add a receiver, or replace the one of the same name
    #[command(
        after_help = "A URL of - is read from standard input, which keeps it out of the shell's history.\n\n\
        Examples:\n  \
        nodectl alert receiver add chat --slack - --team payments\n  \
        nodectl alert receiver add ops --smtp smtp://ann@mail.example.com --password-stdin \\\n    \
        --from alerts@example.com --to ops@example.com"
    )]
    Add(Box<AddArguments>),
    /// List receivers, without their URLs and passwords
    #[command(after_help = "Example:\n  nodectl alert receiver ls")]
    Ls(OutputOnly),
    /// Remove a receiver
    #[command(after_help = "Example:\n  nodectl alert receiver rm chat")]
    Rm(RemoveArguments),
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("kind").required(true).args(["webhook", "slack", "discord", "telegram", "teams", "ntfy", "smtp", "heartbeat"])))]
pub struct AddArguments {
    /// A name of your choice; an administrator writes TENANT/NAME for one that takes only that tenant's alerts
    name: String,
    /// POST alerts in the format of Alertmanager's webhook
    #[arg(long, value_name = "URL")]
    webhook: Option<String>,
    /// Post alerts to a Slack incoming webhook
    #[arg(long, value_name = "URL")]
    slack: Option<String>,
    /// Post alerts to a Discord webhook
    #[arg(long, value_name = "URL")]
    discord: Option<String>,
    /// Send alerts through a Telegram bot, whose URL ends in /botTOKEN/sendMessage?chat_id=CHAT
    #[arg(long, value_name = "URL")]
    telegram: Option<String>,
    /// Post alerts to the webhook of a Microsoft Teams workflow
    #[arg(long, value_name = "URL")]
    teams: Option<String>,
    /// Publish alerts to the URL of an ntfy topic
    #[arg(long, value_name = "URL")]
    ntfy: Option<String>,
    /// Mail alerts through smtp://[USER@]HOST[:PORT] or smtps://…
    #[arg(long, value_name = "URL", requires_all = ["from", "to"])]
    smtp: Option<String>,
    /// GET this URL regularly while the cluster works
    #[arg(long, value_name = "URL")]
    heartbeat: Option<String>,
    /// Take only this team's alerts; "cluster" owns those of no app (repeatable)
    #[arg(long, value_delimiter = ',')]
    team: Vec<String>,
    /// Take no warnings
    #[arg(long)]
    critical_only: bool,
    /// Also send a notice when a deployment ends
    #[arg(long)]
    deploys: bool,
    /// The time until the first repeat [default: 1h], or between heartbeats [default: 1m]
    #[arg(long, alias = "repeat", value_name = "DURATION", value_parser = read_positive_duration)]
    interval: Option<Duration>,
    /// The sender of mail
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// A recipient of mail (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// SMTP encryption [default: tls for smtps:// or port 465, else starttls]
    #[arg(long, value_name = "MODE", value_parser = ["starttls", "tls", "none"])]
    tls: Option<String>,
    /// Read the password of the URL's user, or else a bearer token, from standard input
    #[arg(long)]
    password_stdin: bool,
    /// Also trust the certificates in this PEM file: a CA, or the server's self-signed one
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// The name shown by `nodectl alert receiver ls`
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TestArguments {
    /// The receiver to test [default: all of the cluster, or all of an owner's tenant]
    receiver: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub(super) async fn run(verb: ReceiverVerb, mut alerts: Alerts) -> anyhow::Result<()> {
    match verb {
        ReceiverVerb::Add(args) => {
            let out = Out::new(args.output);
            let receiver =
                alerts.set_receiver(request(to_request(*args)?)).await.map_err(from_status)?.into_inner();
            if out.is_json() {
                return out.json(&to_json(&receiver));
            }
            out.line(format!("{} receiver {} saved", receiver.kind, receiver.name))?;
            out.next(format!("nodectl alert test {}", receiver.name));
            Ok(())
        }
        ReceiverVerb::Ls(args) => show_list(&Out::new(args.output), &fetch(&mut alerts).await?),
        ReceiverVerb::Rm(RemoveArguments { name, output }) => {
            let message = v1::AlertReceiverName { name: name.clone() };
            alerts.remove_receiver(request(message)).await.map_err(from_status)?;
            let out = Out::new(output);
            match out.is_json() {
                true => out.json(&json!({"name": name, "status": "removed"})),
                false => out.line(format!("receiver {name} removed")),
            }
        }
    }
}

/// Tests the receivers concurrently, and fails if any of them does.
pub(super) async fn test(args: TestArguments, mut alerts: Alerts) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let names = match args.receiver {
        Some(name) => vec![name],
        None => fetch(&mut alerts)
            .await?
            .into_iter()
            .map(|receiver| receiver.name)
            .filter(|name| !name.contains('/'))
            .collect(),
    };
    if names.is_empty() {
        return Err(Failure::new("there are no receivers to test")
            .hint("nodectl alert receiver add --help")
            .into());
    }

    let tests = names.iter().map(|name| {
        let (mut alerts, message) = (alerts.clone(), v1::AlertReceiverName { name: name.clone() });
        async move { alerts.test_receiver(request(message)).await.err() }
    });

    let mut results = Vec::new();
    for (name, status) in names.iter().zip(futures_util::future::join_all(tests).await) {
        match status {
            Some(status) if status.code() != tonic::Code::FailedPrecondition => {
                return Err(from_status(status));
            }
            status => results.push((name, status.map(|status| plain(status.message())))),
        }
    }

    if out.is_json() {
        let entries = results
            .iter()
            .map(|(name, error)| json!({"name": name, "delivered": error.is_none(), "error": error}));
        out.json(&json!({"receivers": entries.collect::<Vec<_>>()}))?;
    } else {
        for (name, error) in &results {
            out.line(error.clone().unwrap_or_else(|| format!("delivered to {name}")))?;
        }
    }

    Ok(if results.iter().all(|(_, error)| error.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn to_request(args: AddArguments) -> anyhow::Result<v1::SetAlertReceiverRequest> {
    let kinds = [
        ("webhook", args.webhook),
        ("slack", args.slack),
        ("discord", args.discord),
        ("telegram", args.telegram),
        ("teams", args.teams),
        ("ntfy", args.ntfy),
        ("email", args.smtp),
        ("heartbeat", args.heartbeat),
    ];
    let (kind, mut url) =
        kinds.into_iter().find_map(|(kind, url)| Some((kind, url?))).context("a URL is required")?;
    if url == "-" {
        if args.password_stdin {
            return Err(Failure::usage("standard input cannot hold both the URL and the password").into());
        }
        url = read_secret("URL")?;
    }
    let ca_pem = args.ca.as_deref().map(read_pem).transpose()?.unwrap_or_default();

    // A comma separates addresses, except within a quoted display name.
    let split = |list: &String| match list.contains('"') {
        true => vec![list.clone()],
        false => list.split(',').map(|address| address.trim().to_owned()).collect(),
    };

    Ok(v1::SetAlertReceiverRequest {
        name: args.name,
        kind: kind.into(),
        url,
        password: if args.password_stdin { read_secret("password")? } else { String::new() },
        teams: args.team,
        critical_only: args.critical_only,
        deploys: args.deploys,
        interval_ms: args.interval.map_or(0, millis),
        from: args.from.unwrap_or_default(),
        to: args.to.iter().flat_map(split).collect(),
        tls: args.tls.unwrap_or_default(),
        ca_pem: String::from_utf8_lossy(&ca_pem).into_owned(),
    })
}

pub(crate) fn read_secret(description: &str) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    if io::stdin().is_terminal() {
        bytes = terminal::EchoGuard::enter()?.read(&format!("{description} (not shown): "))?;
    } else {
        io::stdin().take(INPUT_BYTES_MAX).read_to_end(&mut bytes).context("could not read standard input")?;
    }

    match std::str::from_utf8(&bytes).map(|text| text.trim_end_matches(['\r', '\n'])) {
        Ok(text) if !text.is_empty() => Ok(text.to_owned()),
        _ => Err(Failure::usage(format!("the {description} on standard input is empty or not UTF-8")).into()),
    }
}

async fn fetch(alerts: &mut Alerts) -> anyhow::Result<Vec<v1::AlertReceiver>> {
    let reply = alerts.list_receivers(request(v1::ListAlertReceiversRequest {})).await;
    Ok(reply.map_err(from_status)?.into_inner().receivers)
}

fn show_list(out: &Out, receivers: &[v1::AlertReceiver]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({"receivers": receivers.iter().map(to_json).collect::<Vec<_>>()}));
    }
    if receivers.is_empty() {
        return out.line("no receivers: add one with `nodectl alert receiver add`");
    }

    let mut table = Table::new(&["NAME", "KIND", "ALERTS", "INTERVAL", "TO", "ERROR"]);
    for receiver in receivers {
        let severity = if receiver.critical_only { "critical" } else { "all" };
        let mut selection = match (receiver.kind.as_str(), receiver.teams.is_empty()) {
            ("heartbeat", _) => "-".to_owned(),
            (_, true) => severity.to_owned(),
            (_, false) => format!("{severity} of {}", receiver.teams.join(", ")),
        };
        if receiver.deploys {
            selection += ", and deploys";
        }

        let interval = match receiver.interval_ms / 1000 {
            seconds if seconds.is_multiple_of(3600) => format!("{}h", seconds / 3600),
            seconds if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
            seconds => format!("{seconds}s"),
        };
        table.row(vec![
            receiver.name.clone().into(),
            receiver.kind.clone().into(),
            selection.into(),
            interval.into(),
            or_dash(&receiver.to.join(", ")).into(),
            if receiver.error.is_empty() {
                "-".into()
            } else {
                Cell::toned(plain(&receiver.error), Tone::Bad)
            },
        ]);
    }

    out.table(&table)
}

fn to_json(receiver: &v1::AlertReceiver) -> Value {
    json!({
        "name": receiver.name,
        "kind": receiver.kind,
        "teams": receiver.teams,
        "critical_only": receiver.critical_only,
        "deploys": receiver.deploys,
        "interval_ms": receiver.interval_ms,
        "to": receiver.to,
        "error": Some(&receiver.error).filter(|error| !error.is_empty()),
    })
}
