//! `nodectl operation`: lists, watches, cancels and resumes the changes that the leader carries out in steps.

use crate::client::operation::{Follower, service};
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, ReadArguments, Table, Tone, plain, units};
use clap::{Args, Subcommand};
use nodectl_proto::v1::{self, Operation};
use serde_json::{Value, json};
use tonic::{Response, Status};

#[derive(Subcommand, Debug)]
pub enum Verb {
    /// List the active operations, and those of the last week
    #[command(after_help = "Example:\n  nodectl operation ls")]
    Ls(ReadArguments),
    /// Show an operation's step, progress and error
    #[command(after_help = "Example:\n  nodectl operation show 3fa9c1d27be0")]
    Show(OperationArguments),
    /// Follow an operation, and fail unless it succeeds; Ctrl-C leaves it running
    #[command(after_help = "Example:\n  nodectl operation watch 3fa9c1d27be0")]
    Watch(OperationArguments),
    /// Stop an operation, and wait until it is undone
    #[command(after_help = "Example:\n  nodectl operation cancel 3fa9c1d27be0")]
    Cancel(CancelArguments),
    /// Continue a blocked operation, and follow it
    #[command(after_help = "Example:\n  nodectl operation resume 3fa9c1d27be0")]
    Resume(OperationArguments),
}

#[derive(Args, Debug)]
pub struct OperationArguments {
    /// The operation's ID
    id: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct CancelArguments {
    #[command(flatten)]
    operation: OperationArguments,
    /// End a blocked operation without undoing anything
    #[arg(long)]
    abandon: bool,
}

impl OperationArguments {
    fn request(&self) -> tonic::Request<v1::OperationRequest> {
        request(v1::OperationRequest { tenant: String::new(), id: self.id.clone() })
    }
}

pub async fn run(verb: Verb, client: Client) -> anyhow::Result<()> {
    let mut operations = service(&client).await?;
    match verb {
        Verb::Ls(args) => {
            let out = Out::new(args.output);
            out.note_age(args.stale);
            let message = v1::ListOperationsRequest { tenant: String::new(), stale: args.stale };
            list(&out, &reply(operations.list(request(message)).await)?)
        }
        Verb::Show(args) => show(&Out::new(args.output), &reply(operations.get(args.request()).await)?),
        Verb::Watch(args) => {
            follow(&args, &client, reply(operations.get(args.request()).await)?, "done").await
        }
        Verb::Resume(args) => {
            let resumed = reply(operations.resume(args.request()).await)?;
            let wanted = if resumed.state == "undoing" { "undone" } else { "done" };
            follow(&args, &client, resumed, wanted).await
        }
        Verb::Cancel(CancelArguments { operation: args, abandon }) => {
            let message = v1::CancelOperationRequest { tenant: String::new(), id: args.id.clone(), abandon };
            let cancelled = reply(operations.cancel(request(message)).await)?;
            follow(&args, &client, cancelled, if abandon { "abandoned" } else { "undone" }).await
        }
    }
}

fn reply<T>(result: Result<Response<T>, Status>) -> anyhow::Result<T> {
    result.map(Response::into_inner).map_err(from_status)
}

/// Fails unless the operation ends in the state `wanted`.
async fn follow(
    args: &OperationArguments,
    client: &Client,
    operation: Operation,
    wanted: &str,
) -> anyhow::Result<()> {
    let out = Out::new(args.output).surviving_reader();
    let mut follower = Follower::new(&out, client, operation);
    follower.until_over().await?;

    let operation = &follower.operation;
    match out.is_json() {
        true => out.json(&view(operation))?,
        false => out.line(headline(operation))?,
    }
    if operation.state == wanted {
        return Ok(());
    }
    follower.check_done()?;
    Err(Failure::new("the operation finished before it could be cancelled").into())
}

fn list(out: &Out, reply: &v1::ListOperationsReply) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({ "operations": Vec::from_iter(reply.operations.iter().map(view)) }));
    }
    if reply.operations.is_empty() {
        return out.line("no operations in the last week");
    }

    let mut table = Table::new(&["ID", "KIND", "SUBJECT", "STATE", "STEP", "AGE", "BY"]);
    for operation in reply.operations.iter().cloned() {
        let Operation { id, tenant, kind, subject, state, step, started_by, started_at_ms, .. } = operation;
        let subject =
            if tenant.is_empty() || tenant == reply.tenant { subject } else { format!("{tenant}/{subject}") };
        let tone = match state.as_str() {
            "done" => Tone::Good,
            "running" => Tone::Plain,
            _ => Tone::Warn,
        };
        table.row(vec![
            id.into(),
            kind.into(),
            subject.into(),
            Cell::toned(state, tone),
            step.into(),
            units::age(started_at_ms).into(),
            plain(&started_by).into(),
        ]);
    }
    out.table(&table)
}

fn show(out: &Out, operation: &Operation) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&view(operation));
    }

    let mut rows = vec![
        ("started", format!("{} by {}", units::rfc3339(operation.started_at_ms), operation.started_by)),
        ("finished", operation.finished_at_ms.map(units::rfc3339).unwrap_or_default()),
        ("to", operation.destination.clone()),
        ("step", operation.step.clone()),
        ("waiting", operation.waiting.clone()),
        ("error", operation.error.clone()),
    ];
    rows.extend(
        operation.targets.iter().map(|it| ("target", format!("{} {}  {}", it.name, it.state, it.error))),
    );
    rows.extend(operation.notes.iter().map(|note| ("progress", note.clone())));

    out.line(headline(operation))?;
    for (label, text) in rows.iter().filter(|(_, text)| !text.is_empty()) {
        out.line(format!("  {label:9} {}", plain(text)))?;
    }
    if operation.state == "blocked" {
        out.next(format!("correct the cause, then nodectl operation resume {}", operation.id));
    }
    Ok(())
}

fn headline(Operation { id, kind, subject, state, .. }: &Operation) -> String {
    format!("operation {id} ({kind} of {subject}) is {state}")
}

fn view(operation: &Operation) -> Value {
    let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let target = |it: &v1::OperationTarget| json!({ "name": it.name, "state": it.state, "error": optional(&it.error) });
    json!({
        "id": operation.id,
        "tenant": optional(&operation.tenant),
        "kind": operation.kind,
        "subject": operation.subject,
        "destination": optional(&operation.destination),
        "state": operation.state,
        "step": optional(&operation.step),
        "waiting": optional(&operation.waiting),
        "error": optional(&operation.error),
        "can_cancel": operation.can_cancel,
        "started_by": operation.started_by,
        "started_at": units::rfc3339(operation.started_at_ms),
        "finished_at": operation.finished_at_ms.map(units::rfc3339),
        "targets": Vec::from_iter(operation.targets.iter().map(target)),
        "notes": operation.notes,
    })
}
