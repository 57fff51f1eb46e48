//! `nodectl cluster rebalance`: evens out instances now, or sets the policy for doing so automatically.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, units};
use clap::Args;
use nodectl_proto::v1;
use nodectl_proto::v1::rebalancer_client::RebalancerClient;
use serde_json::json;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for a large image to be fetched and a slow app to start.
const STALLED_AFTER: Duration = Duration::from_secs(600);

#[derive(Args, Debug)]
pub struct RebalanceArguments {
    /// List the moves and the policy, and change nothing
    #[arg(long, conflicts_with_all = ["auto", "delay", "parallel"])]
    dry_run: bool,
    /// Set whether the cluster rebalances by itself [initially: on]
    #[arg(long, value_parser = ["on", "off"])]
    auto: Option<String>,
    /// Set how long the nodes must be stable before it does [initially: 2m]
    #[arg(long, value_name = "DURATION", value_parser = units::read_duration)]
    delay: Option<Duration>,
    /// Set how many instances move at a time [initially: 2]
    #[arg(long, value_name = "N")]
    parallel: Option<u32>,
    #[command(flatten)]
    output: OutputArguments,
}

type Service = RebalancerClient<crate::client::Channel>;

pub async fn run(args: RebalanceArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut service = Service::new(client.channel().await?);
    let change = v1::RebalancePolicy {
        automatic: args.auto.map(|auto| auto == "on"),
        delay_s: args.delay.map(|delay| delay.as_secs()),
        parallel: args.parallel,
    };

    let policy = service.configure(request(change)).await.map_err(from_status)?.into_inner();
    let only_configures = change != v1::RebalancePolicy::default();
    let moves =
        if only_configures { Vec::new() } else { rebalance(&mut service, &out, args.dry_run).await? };
    if out.is_json() {
        let moves: Vec<_> =
            moves.iter().map(|one| json!({ "instance": one.name, "from": one.from, "to": one.to })).collect();
        let policy =
            json!({ "automatic": policy.automatic, "delay_s": policy.delay_s, "parallel": policy.parallel });
        return out.json(&json!({ "dry_run": args.dry_run, "moves": moves, "policy": policy }));
    }

    match moves.len() {
        _ if only_configures => {}
        0 => out.line("nothing to move")?,
        count => out.line(format!("{count} {}", if args.dry_run { "would move" } else { "moved" }))?,
    }

    let automatic = if policy.automatic() { "on" } else { "off" };
    out.line(format!(
        "automatic rebalancing is {automatic} (delay {} s, {} at a time)",
        policy.delay_s(),
        policy.parallel()
    ))
}

/// Starts batch after batch, printing each move, until none is left.
async fn rebalance(
    service: &mut Service,
    out: &Out,
    dry_run: bool,
) -> anyhow::Result<Vec<v1::SimulatedMove>> {
    let (mut moves, mut progressed_at) = (Vec::new(), Instant::now());
    loop {
        let step =
            service.step(request(v1::RebalanceRequest { dry_run })).await.map_err(from_status)?.into_inner();
        let is_done = dry_run || step == v1::RebalanceReply::default();

        for one in step.moves {
            if !out.is_json() {
                out.line(format!("{}: {} -> {}", one.name, one.from, one.to))?;
            }
            moves.push(one);
            progressed_at = Instant::now();
        }

        if is_done {
            return Ok(moves);
        }
        if let Some(stuck) = step.in_progress.first().filter(|_| progressed_at.elapsed() > STALLED_AFTER) {
            return Err(Failure::new(format!("the successor of {stuck} is still not ready"))
                .hint(format!("nodectl why {stuck}"))
                .into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
