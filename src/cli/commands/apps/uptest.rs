//! `nodectl app uptest`: runs an app's uptests, or shows their latest results.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain, units};
use crate::target::{self, TargetArguments};
use nodectl_proto::v1::{self, uptests_client::UptestsClient};
use serde_json::{Value, json};
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub struct UptestArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Show the results of the latest periodic or requested run instead of running the tests
    #[arg(long)]
    pub last: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn run(args: UptestArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let chosen = target::choose(&args.target)?;
    if let Some(note) = &chosen.note {
        out.note(note);
    }

    let target = chosen.target.to_string();
    let message = v1::UptestRequest { tenant: String::new(), target: target.clone() };
    let mut uptests = UptestsClient::new(client.channel().await?);

    // A run has no deadline here, because the nodes limit each test.
    let reply = if args.last { uptests.get(request(message)).await } else { uptests.run(message).await };
    let report = reply.map_err(from_status)?.into_inner();
    let passed = report.runs.iter().all(|run| run.passed);
    if out.is_json() {
        let runs: Vec<Value> = report.runs.iter().map(to_json).collect();
        out.json(
            &json!({ "target": target, "configured": report.configured, "passed": passed, "runs": runs }),
        )?;
    } else if !report.configured {
        out.line(format!("{target} has no uptests"))?;
    } else if report.runs.is_empty() {
        out.line(format!("no results yet for the current instances: run `nodectl app uptest {target}`"))?;
    } else {
        show(&out, &report.runs, args.last)?;
    }

    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn show(out: &Out, runs: &[v1::UptestRun], with_age: bool) -> anyhow::Result<()> {
    let results = || runs.iter().flat_map(|run| run.results.iter().map(move |result| (run, result)));
    let mut table = Table::new(&["INSTANCE", "NODE", "TEST", "AGE", "TOOK", "RESULT"]);
    for (run, result) in results() {
        table.row(vec![
            Cell::toned(&run.instance, Tone::Bold),
            run.node.as_str().into(),
            result.name.as_str().into(),
            if with_age { units::age(run.finished_at_ms).into() } else { Cell::default() },
            units::duration(result.duration_ms).into(),
            match result.passed {
                true => Cell::toned("passed", Tone::Good),
                false => Cell::toned(format!("failed: {}", result.message), Tone::Bad),
            },
        ]);
    }
    out.table(&table)?;

    let failed: Vec<_> = results().filter(|(_, result)| !result.passed).collect();
    for (run, result) in failed.iter().filter(|(_, result)| !result.output.is_empty()) {
        out.line(format!("\noutput of {} on {}:", plain(&result.name), plain(&run.instance)))?;
        result.output.lines().try_for_each(|line| out.verbatim().line(format!("  {}", plain(line))))?;
    }

    out.line(format!("\n{} passed, {} failed", results().count() - failed.len(), failed.len()))
}

fn to_json(run: &v1::UptestRun) -> Value {
    let results = run.results.iter().map(|result| {
        json!({
            "name": result.name,
            "passed": result.passed,
            "message": result.message,
            "output": result.output,
            "duration_ms": result.duration_ms,
        })
    });

    json!({
        "instance": run.instance,
        "release": run.release,
        "node": run.node,
        "finished_at": units::rfc3339(run.finished_at_ms),
        "passed": run.passed,
        "results": results.collect::<Vec<_>>(),
    })
}
