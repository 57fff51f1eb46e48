//! `nodectl cluster record`: the stored records that a server cannot read.

use crate::client::{Channel, Client, request};
use crate::confirm;
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, OutputOnly, Table, plain, units};
use clap::{Args, Subcommand};
use nodectl_proto::v1;
use serde_json::{Value, json};

type Service = v1::unreadable_records_client::UnreadableRecordsClient<Channel>;

#[derive(Subcommand, Debug)]
pub enum RecordVerb {
    /// List the unreadable records
    #[command(after_help = "Example:\n  nodectl cluster record ls")]
    Ls(OutputOnly),
    /// Show an unreadable record, and the effect of removing it
    #[command(after_help = "Example:\n  nodectl cluster record show logs/sink/loki")]
    Show(RecordArguments),
    /// Remove an unreadable record
    #[command(after_help = "Example:\n  nodectl cluster record rm logs/sink/loki\n\n\
        If a newer version wrote the record, upgrade the server instead.")]
    Rm {
        #[command(flatten)]
        record: RecordArguments,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct RecordArguments {
    /// The key in `cluster record ls`
    key: String,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: RecordVerb, client: Client) -> anyhow::Result<()> {
    let service = Service::new(client.channel().await?);
    match verb {
        RecordVerb::Ls(args) => list(args, service).await,
        RecordVerb::Show(args) => show(args, service).await,
        RecordVerb::Rm { record, yes } => remove(record, yes, service).await,
    }
}

async fn list(args: OutputOnly, mut service: Service) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let reply =
        service.list(request(v1::ListUnreadableRecordsRequest {})).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let records: Vec<Value> = reply.records.iter().map(to_json).collect();
        return out.json(&json!({ "records": records, "total": reply.total }));
    }
    if reply.records.is_empty() {
        return out.line("no unreadable records");
    }

    let mut table = Table::new(&["KEY", "WRITTEN"]);
    for record in &reply.records {
        table.row(vec![plain(&record.key).into(), units::rfc3339(record.updated_at_ms).into()]);
    }
    out.table(&table)?;
    if reply.records.len() < reply.total as usize {
        out.note(format!("showing {} of {} records", reply.records.len(), reply.total));
    }
    out.next("nodectl cluster record show KEY");
    Ok(())
}

async fn show(args: RecordArguments, mut service: Service) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = v1::UnreadableRecordRequest { key: args.key };
    let record = service.get(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&to_json(&record));
    }

    let line = |label: &str, text: &str| out.line(format!("{label:<12}{}", plain(text)));
    line("problem", &record.problem)?;
    line("written", &units::rfc3339(record.updated_at_ms))?;
    line("value", record.value())?;
    line("secret", if record.has_secret { "stored, not shown" } else { "none" })?;
    line("if removed", &record.removal_effect)
}

async fn remove(args: RecordArguments, is_confirmed: bool, mut service: Service) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = v1::UnreadableRecordRequest { key: args.key };
    if !is_confirmed && confirm::is_interactive(&out) {
        let record = service.get(request(message.clone())).await.map_err(from_status)?.into_inner();
        confirm::warn(&[format!("if the record is removed, {}", record.removal_effect)]);
        confirm::require(&format!("remove record {}?", record.key))?;
    }

    let record = service.remove(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&to_json(&record));
    }
    out.line(plain(&format!("removed record {}; {}", record.key, record.removal_effect)))
}

fn to_json(record: &v1::UnreadableRecord) -> Value {
    json!({
        "key": record.key,
        "problem": record.problem,
        "updated_at": units::rfc3339(record.updated_at_ms),
        "value": record.value,
        "has_secret": record.has_secret,
        "removal_effect": record.removal_effect,
    })
}
