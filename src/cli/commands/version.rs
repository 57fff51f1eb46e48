//! `nodectl version`: prints the client and node versions.

use crate::client::{Client, request};
use crate::output::{Out, OutputOnly};
use crate::views;
use nodectl_proto::v1::ClusterStatusRequest;

const OWN: &str = env!("CARGO_PKG_VERSION");

pub async fn run(args: OutputOnly, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    // An invalid address is an error, but an unreachable node is just reported.
    client.address()?;

    let node = node_version(&client).await;
    if out.is_json() {
        return out.json(&views::Versions { client: OWN.to_owned(), node });
    }

    out.line(format!("nodectl {OWN}"))?;
    match node {
        Some(version) => out.line(format!("node    {version}")),
        None => out.line("node    unreachable"),
    }
}

async fn node_version(client: &Client) -> Option<String> {
    let mut cluster = client.cluster().await.ok()?;
    let reply = cluster.status(request(ClusterStatusRequest {})).await.ok()?;
    Some(reply.into_inner().version)
}
