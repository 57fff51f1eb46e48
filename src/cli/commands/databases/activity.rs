//! `db kill`, and the part of `db show` about blocking sessions, slow statements and Valkey's memory.

use super::{parse_name, service};
use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, Table, plain, units};
use clap::Args;
use nodectl_proto::v1::{
    DatabaseActivity, DatabaseStatus, EndDatabaseSessionRequest, GetDatabaseActivityRequest,
};
use serde_json::{Value, json};

#[derive(Args, Debug)]
pub struct KillArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// The session, as `nodectl why` and `nodectl db show` name it
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(i32::MAX)))]
    pid: u32,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn kill(args: KillArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let KillArguments { name, pid, .. } = args;
    let message = EndDatabaseSessionRequest { tenant: String::new(), name: name.clone(), pid };
    service(client).await?.end_session(request(message)).await.map_err(from_status)?;

    if out.is_json() {
        return out.json(&json!({ "database": name, "pid": pid }));
    }
    out.line(format!("ended session {pid} of {name}"))
}

/// `None` if the database has no running primary, or the call fails.
pub(super) async fn fetch(
    out: &Out,
    client: &Client,
    status: &DatabaseStatus,
) -> anyhow::Result<Option<DatabaseActivity>> {
    if !status.members.iter().any(|member| member.role == "primary" && member.ready) {
        return Ok(None);
    }

    let message = GetDatabaseActivityRequest { tenant: String::new(), name: status.name.clone() };
    match service(client).await?.get_activity(request(message)).await {
        Ok(reply) => Ok(Some(reply.into_inner())),
        Err(error) => {
            out.note(format!("warning: could not read the activity: {}", plain(error.message())));
            Ok(None)
        }
    }
}

pub(super) fn print(out: &Out, name: &str, activity: &DatabaseActivity) -> anyhow::Result<()> {
    if !activity.statements.is_empty() {
        let mut table = Table::new(&["TIME", "CLIENT", "SLOWEST STATEMENTS OF THE LAST HOUR"]);
        for slow in &activity.statements {
            let cells = [units::duration(slow.duration_ms), plain(&slow.client), plain(&slow.statement)];
            table.row(cells.into_iter().map(Into::into).collect());
        }
        out.line("")?;
        out.table(&table)?;
    }

    for blocker in &activity.blockers {
        out.line("")?;
        out.prose(plain(&blocker.summary), 2)?;
        out.next(format!("nodectl db kill {name} {}", blocker.pid));
    }
    Ok(())
}

pub(super) fn to_json(activity: &DatabaseActivity) -> Value {
    let blockers = activity.blockers.iter().map(|blocker| {
        json!({
            "pid": blocker.pid,
            "client": blocker.client,
            "state": blocker.state,
            "transaction_ms": blocker.transaction_ms,
            "statement": blocker.statement,
            "waiting": blocker.waiting,
        })
    });
    let statements = activity.statements.iter().map(
        |slow| json!({ "statement": slow.statement, "client": slow.client, "duration_ms": slow.duration_ms }),
    );
    let memory = activity.memory.as_ref();

    json!({
        "blockers": blockers.collect::<Value>(),
        "statements": statements.collect::<Value>(),
        "memory": memory.map(|memory| json!({ "used_bytes": memory.used_bytes, "limit_bytes": memory.limit_bytes })),
    })
}
