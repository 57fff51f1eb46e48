//! `nodectl tenant priority`: shows or changes a tenant's priority limit.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments};
use nodectl_model::app::priority;
use nodectl_proto::v1::{self, priorities_client::PrioritiesClient};

#[derive(clap::Args, Debug)]
pub struct PriorityArguments {
    /// Tenant name
    name: String,
    /// Highest priority that counts against other tenants: low, normal, high, or 0 to 100
    #[arg(value_parser = priority::parse)]
    limit: Option<u32>,
    #[command(flatten)]
    output: OutputArguments,
}

pub(super) async fn run(args: PriorityArguments, client: &Client) -> anyhow::Result<()> {
    let (out, tenant) = (Out::new(args.output), args.name);
    // An empty name would mean the current tenant.
    if tenant.is_empty() {
        return Err(Failure::new("the tenant's name is empty: see `nodectl tenant ls`").into());
    }

    let mut priorities = PrioritiesClient::new(client.channel().await?);
    let reply = match args.limit {
        Some(limit) => priorities.set_limit(request(v1::PriorityLimit { tenant, limit })).await,
        None => priorities.get_limit(request(v1::GetPriorityLimitRequest { tenant })).await,
    };
    let v1::PriorityLimit { tenant, limit } = reply.map_err(from_status)?.into_inner();

    if out.is_json() {
        return out.json(&serde_json::json!({ "tenant": tenant, "priority_limit": limit }));
    }
    out.line(format!("against other tenants, the priorities of tenant {tenant} count up to {limit}"))
}
