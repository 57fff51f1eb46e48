//! `nodectl cluster subnet`: the nodes' container subnets and their pools.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, OutputOnly, Table, plain};
use clap::Subcommand;
use nodectl_proto::v1;
use serde_json::json;

#[derive(Subcommand, Debug)]
pub enum SubnetVerb {
    /// List each node's container subnet, and the pools
    #[command(after_help = "Example:\n  nodectl cluster subnet ls")]
    Ls(OutputOnly),
    /// Replace the pools from which nodes get their subnets
    #[command(after_help = "Example:\n  nodectl cluster subnet set 10.209.128.0/17 10.64.0.0/12")]
    Set {
        /// Private IPv4 ranges; each node takes a /22
        #[arg(value_name = "POOL", required = true)]
        pools: Vec<String>,
        /// Give a new subnet to each node whose subnet is outside these pools
        #[arg(long)]
        renumber: bool,
        #[command(flatten)]
        output: OutputArguments,
    },
}

pub async fn run(verb: SubnetVerb, client: Client) -> anyhow::Result<()> {
    let mut service = v1::subnets_client::SubnetsClient::new(client.channel().await?);
    let (output, reply) = match verb {
        SubnetVerb::Ls(args) => (args.output, service.list(request(v1::ListSubnetsRequest {})).await),
        SubnetVerb::Set { pools, renumber, output } => {
            (output, service.set_pools(request(v1::SetSubnetPoolsRequest { pools, renumber })).await)
        }
    };
    let reply = reply.map_err(from_status)?.into_inner();

    let out = Out::new(output);
    if out.is_json() {
        return out.json(&json!({ "pools": reply.pools, "subnets": reply.subnets }));
    }
    if reply.subnets.is_empty() {
        return out.line("no subnets: they need a cluster that runs containers");
    }

    let mut table = Table::new(&["NODE", "SUBNET"]);
    for (node, subnet) in &reply.subnets {
        table.row(vec![plain(node).into(), plain(subnet).into()]);
    }
    out.table(&table)?;
    out.line(format!("pools: {}", plain(&reply.pools.join(" "))))
}
