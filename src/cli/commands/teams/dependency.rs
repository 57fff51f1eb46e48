//! `nodectl network dependency`: requests for another tenant's app, their approval, and their values.

use crate::client::{Channel, Client, request};
use crate::commands::apps::secret::read_value_for;
use crate::failure::{Failure, from_status, may_pass};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain, say, say_note, units};
use crate::target::{choose_app, parse_app};
use clap::{ArgGroup, Args, Subcommand, ValueHint};
use nodectl_project::dotenv;
use nodectl_proto::v1;
use nodectl_proto::v1::dependencies_client::DependenciesClient;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Subcommand, Debug)]
pub enum DependencyVerb {
    /// List the requests that the tenant has made and received
    #[command(after_help = "Example:\n  nodectl network dependency ls")]
    Ls(ListArguments),
    /// Ask another tenant to let your app use one of its apps
    #[command(
        after_help = "Examples:\n  nodectl network dependency request billing/api -a shop --reason 'Card payments'\n  \
        nodectl network dependency request billing/api --environment staging --wait"
    )]
    Request(RequestArguments),
    /// Take back a request, or give up an approval
    #[command(after_help = "Example:\n  nodectl network dependency withdraw billing/api -a shop")]
    Withdraw(Selection),
    /// Let another tenant's app connect to yours, optionally with values such as credentials
    #[command(after_help = "Examples:\n  nodectl network dependency approve store/shop -a api\n  \
        nodectl network dependency approve store/shop -a api TOKEN     prompts for the value\n  \
        nodectl network dependency approve store/shop -a api --environment production --from-file shop.env")]
    Approve(ValueArguments),
    /// Refuse a pending request
    #[command(
        after_help = "Example:\n  nodectl network dependency refuse store/shop -a api --reason 'Use billing/api-v2'"
    )]
    Refuse(AnswerArguments),
    /// End an approval, and close the connections that relied on it
    #[command(after_help = "Example:\n  nodectl network dependency revoke store/shop -a api")]
    Revoke(AnswerArguments),
    /// Set values of an approval, and roll them out to the other tenant's app
    #[command(
        group(ArgGroup::new("source").args(["names", "from_file"]).multiple(true).required(true)),
        after_help = "Example:\n  pass show shop | nodectl network dependency set store/shop -a api TOKEN"
    )]
    Set(ValueArguments),
    /// Remove values of an approval, and roll that out
    #[command(after_help = "Example:\n  nodectl network dependency unset store/shop -a api TOKEN")]
    Unset(UnsetArguments),
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Only the requests by and for this app
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct Selection {
    /// The other tenant's app
    #[arg(value_name = "TENANT/APP")]
    peer: String,
    /// Your app [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// Only this environment of the dependent app's manifest [default: all]
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RequestArguments {
    #[command(flatten)]
    selection: Selection,
    /// Tell the other tenant why you need it
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Wait for the answer, and fail unless it is an approval
    #[arg(long)]
    wait: bool,
}

#[derive(Args, Debug)]
pub struct AnswerArguments {
    #[command(flatten)]
    selection: Selection,
    /// Tell the other tenant why
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

#[derive(Args, Debug)]
pub struct ValueArguments {
    #[command(flatten)]
    selection: Selection,
    /// Values to type at a hidden prompt; a single one can come from standard input
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Read values from a .env file, or - for standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    from_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct UnsetArguments {
    #[command(flatten)]
    selection: Selection,
    /// The values to remove
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

type Service = DependenciesClient<Channel>;

pub async fn run(verb: DependencyVerb, client: Client) -> anyhow::Result<ExitCode> {
    let mut service = DependenciesClient::new(client.channel().await?);

    let (selection, done, reply) = match verb {
        DependencyVerb::Ls(args) => return list(args, &mut service).await,
        DependencyVerb::Request(args) => return ask(args, &mut service).await,
        DependencyVerb::Withdraw(selection) => {
            let message = selection.change(selection.consumer()?, None);
            (selection, "withdrew the request for", service.withdraw(request(message)).await)
        }
        DependencyVerb::Refuse(AnswerArguments { selection, reason }) => {
            let message = selection.change(selection.own_app()?, reason);
            (selection, "refused the request of", service.refuse(request(message)).await)
        }
        DependencyVerb::Revoke(AnswerArguments { selection, reason }) => {
            let message = selection.change(selection.own_app()?, reason);
            (selection, "revoked the approval of", service.revoke(request(message)).await)
        }
        DependencyVerb::Approve(args) => {
            let message = args.message("approve")?;
            (args.selection, "approved the request of", service.approve(request(message)).await)
        }
        DependencyVerb::Set(args) => {
            let message = args.message("set")?;
            (args.selection, "changed the values for", service.set_values(request(message)).await)
        }
        DependencyVerb::Unset(UnsetArguments { selection, names }) => {
            let message = v1::DependencyValuesRequest { unset: names, ..selection.without_values()? };
            (selection, "changed the values for", service.set_values(request(message)).await)
        }
    };

    let (out, reply) = (Out::new(selection.output), reply.map_err(from_status)?.into_inner());
    if out.is_json() {
        out.json(&change_json(&reply))?;
    } else if reply.changed {
        out.line(plain(&format!("{done} {}{}", selection.peer, selection.scope())))?;
    } else {
        out.line("nothing changed")?;
    }
    for note in &reply.notes {
        say_note(Tone::Dim, &plain(note));
    }

    Ok(ExitCode::SUCCESS)
}

impl Selection {
    fn own_app(&self) -> anyhow::Result<String> {
        Ok(choose_app(self.app.as_ref())?.target.app)
    }

    /// An environment of ./nodectl.toml may give the app another name.
    fn consumer(&self) -> anyhow::Result<String> {
        match (&self.app, &self.environment) {
            (None, Some(environment)) => Ok(crate::target::app_of_environment(environment)?.app),
            _ => self.own_app(),
        }
    }

    fn scope(&self) -> String {
        self.environment.as_ref().map(|name| format!(" in environment {name}")).unwrap_or_default()
    }

    fn change(&self, app: String, reason: Option<String>) -> v1::DependencyChangeRequest {
        v1::DependencyChangeRequest {
            tenant: String::new(),
            app,
            peer: self.peer.clone(),
            environment: self.environment.clone().unwrap_or_default(),
            reason: reason.unwrap_or_default(),
        }
    }

    fn without_values(&self) -> anyhow::Result<v1::DependencyValuesRequest> {
        let v1::DependencyChangeRequest { app, peer, environment, .. } = self.change(self.own_app()?, None);
        Ok(v1::DependencyValuesRequest { app, peer, environment, ..Default::default() })
    }
}

impl ValueArguments {
    fn message(&self, verb: &str) -> anyhow::Result<v1::DependencyValuesRequest> {
        let message = self.selection.without_values()?;
        let command = format!("network dependency {verb} {} -a {}", message.peer, message.app);

        // The words are not quoted: they may be values.
        if self
            .names
            .iter()
            .any(|name| !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'))
        {
            return Err(Failure::usage(
                "give only names, such as API_KEY: other users of the machine could see a value in an argument",
            )
            .hint(format!("nodectl {command} API_KEY, and type it; or add --from-file FILE with NAME=VALUE lines"))
            .into());
        }
        let readers = self.names.len() + usize::from(self.from_file.as_deref() == Some(Path::new("-")));
        if readers > 1 && !std::io::stdin().is_terminal() {
            return Err(Failure::usage("standard input can hold only one value")
                .hint("for several, pass NAME=VALUE lines to --from-file -")
                .into());
        }

        let mut values = BTreeMap::new();
        if let Some(path) = &self.from_file {
            values.extend(dotenv::read(path)?.into_iter().map(|(name, value)| (name, value.into_bytes())));
            if values.is_empty() {
                return Err(Failure::new(format!("{} has no values", path.display())).into());
            }
        }
        for name in &self.names {
            values.insert(name.clone(), read_value_for(name, false, &format!("{command} {name}"))?);
        }

        Ok(v1::DependencyValuesRequest { values, ..message })
    }
}

async fn ask(args: RequestArguments, service: &mut Service) -> anyhow::Result<ExitCode> {
    let RequestArguments { selection, reason, wait } = args;
    let (out, message) = (Out::new(selection.output), selection.change(selection.consumer()?, reason));
    let mut reply = service.request(request(message.clone())).await.map_err(from_status)?.into_inner();

    let subject = plain(&format!("the request of {} for {}{}", message.app, message.peer, selection.scope()));
    if wait && find(&reply, &message).is_some_and(|view| view.status == "pending") {
        say(Tone::Dim, &format!("{subject} is pending; waiting for an answer"));
        reply.dependencies = await_answer(service, &message).await?.dependencies;
    }

    let Some(view) = find(&reply, &message) else {
        return Err(Failure::new(format!("{subject} was withdrawn")).into());
    };
    if out.is_json() {
        out.json(&change_json(&reply))?;
    }
    if !matches!(view.status.as_str(), "pending" | "approved") {
        let answer =
            if view.answer.is_empty() { String::new() } else { format!(": {}", plain(&view.answer)) };
        return Err(Failure::new(format!("{subject} was {}{answer}", plain(&view.status))).into());
    }

    if !out.is_json() {
        out.line(format!("{subject} is {}", plain(&view.status)))?;
        if view.status == "pending" {
            out.note(
                "if that app exists, its tenant's owners now see the request; --wait waits for their answer",
            );
        } else {
            out.note(format!("list \"{}\" in depends_on, and deploy", plain(&view.provider)));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Polls until the request is answered or gone. An answer may take days, so outages do not end the wait.
async fn await_answer(
    service: &mut Service,
    message: &v1::DependencyChangeRequest,
) -> anyhow::Result<v1::DependencyList> {
    let query = v1::ListDependenciesRequest { app: message.app.clone(), ..Default::default() };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut list = match service.list(request(query.clone())).await {
            Ok(reply) => reply.into_inner(),
            Err(status) if may_pass(&status) => continue,
            Err(status) => return Err(from_status(status)),
        };

        list.dependencies.retain(|view| !view.is_incoming && view.provider == message.peer);
        if find(&list, message).is_none_or(|view| view.status != "pending") {
            return Ok(list);
        }
    }
}

/// The request that `message` made, among those between the two apps.
fn find<'a>(
    list: &'a v1::DependencyList,
    message: &v1::DependencyChangeRequest,
) -> Option<&'a v1::DependencyView> {
    list.dependencies.iter().find(|view| view.environment == message.environment)
}

async fn list(args: ListArguments, service: &mut Service) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let query = v1::ListDependenciesRequest { app: args.app.unwrap_or_default(), ..Default::default() };
    let views = service.list(request(query)).await.map_err(from_status)?.into_inner().dependencies;

    if out.is_json() {
        out.verbatim().json(&json!({ "dependencies": views.iter().map(to_json).collect::<Vec<_>>() }))?;
    } else if views.is_empty() {
        out.line("no dependency requests")?;
        out.next("nodectl network dependency request TENANT/APP");
    } else {
        out.verbatim().table(&table(&views))?;
    }

    let unanswered = views.iter().find(|view| view.is_incoming && view.status == "pending");
    if let Some(view) = unanswered.filter(|_| !out.is_json()) {
        let app = view.provider.rsplit('/').next().unwrap_or_default();
        let flag = if view.environment.is_empty() { "" } else { " --environment " };
        out.next(plain(&format!(
            "nodectl network dependency approve {} -a {app}{flag}{}",
            view.consumer, view.environment
        )));
    }
    Ok(ExitCode::SUCCESS)
}

fn table(views: &[v1::DependencyView]) -> Table {
    let mut table =
        Table::new(&["APP", "DEPENDS ON", "ENVIRONMENT", "STATUS", "AGE", "VALUES", "ROLLOUT", "REASON"]);
    for view in views {
        let tone = match view.status.as_str() {
            "approved" => Tone::Good,
            "pending" => Tone::Warn,
            _ => Tone::Bad,
        };
        table.row(vec![
            view.consumer.as_str().into(),
            view.provider.as_str().into(),
            (if view.environment.is_empty() { "(all)" } else { view.environment.as_str() }).into(),
            Cell::toned(view.status.as_str(), tone),
            units::age(view.decided_at_ms.unwrap_or(view.requested_at_ms)).into(),
            view.variables.join(", ").into(),
            view.rollout.as_str().into(),
            (if view.answer.is_empty() { view.reason.as_str() } else { view.answer.as_str() }).into(),
        ]);
    }
    table
}

fn change_json(reply: &v1::DependencyList) -> Value {
    let dependencies: Vec<Value> = reply.dependencies.iter().map(to_json).collect();
    json!({ "changed": reply.changed, "dependencies": dependencies, "notes": reply.notes })
}

fn to_json(view: &v1::DependencyView) -> Value {
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    let direction = if view.is_incoming { "incoming" } else { "outgoing" };
    json!({
        "consumer": view.consumer,
        "provider": view.provider,
        "environment": text(&view.environment),
        "direction": direction,
        "status": view.status,
        "reason": text(&view.reason),
        "answer": text(&view.answer),
        "requested_at": units::rfc3339(view.requested_at_ms),
        "decided_at": view.decided_at_ms.map(units::rfc3339),
        "values": view.variables,
        "prefix": view.prefix,
        "rollout": text(&view.rollout),
    })
}
