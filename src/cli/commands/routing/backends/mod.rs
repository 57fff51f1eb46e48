//! `nodectl ingress backends`: keeps a load balancer's file of the nodes that take clients.

mod file;
mod formats;

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments};
use clap::{Args, ValueHint};
use file::ListFile;
use formats::{Backend, Format};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::Node;
use nodectl_proto::v1;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Well within the time for which a stopping node keeps serving.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Args, Debug)]
pub struct BackendsArguments {
    /// The load balancer that reads the file
    #[arg(value_enum)]
    balancer: Format,
    /// The file to keep; the balancer's own configuration includes it
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Shell command to run after each change
    #[arg(long, value_name = "COMMAND")]
    reload: Option<String>,
    /// Update the file once, and exit
    #[arg(long)]
    once: bool,
    /// Name of the upstream, backend or director
    #[arg(long, default_value = "nodectl", value_parser = parse_name)]
    name: String,
    /// HTTP port of the nodes
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// List the nodes' public addresses instead of their cluster addresses
    #[arg(long)]
    public: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Debug, thiserror::Error)]
#[error("use a letter, followed by letters, digits and underscores")]
struct InvalidName;

fn parse_name(text: &str) -> Result<String, InvalidName> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    is_valid.then(|| text.to_owned()).ok_or(InvalidName)
}

pub async fn run(args: BackendsArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output).surviving_reader();
    let file = ListFile::open(&args.file, args.reload.clone())?;
    if args.once {
        return update(&args, &file, &client, &out).await;
    }

    // A wrong address or a missing login does not pass by itself.
    client.address()?;
    let mut last_error = String::new();
    loop {
        let error = update(&args, &file, &client, &out).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = error.as_ref().filter(|error| **error != last_error) {
            out.note(format!("warning: {error}; trying again"));
        }
        tokio::time::sleep(if error.is_some() { RETRY_INTERVAL } else { POLL_INTERVAL }).await;
        last_error = error.unwrap_or_default();
    }
}

async fn update(args: &BackendsArguments, file: &ListFile, client: &Client, out: &Out) -> anyhow::Result<()> {
    // A quorum confirms this read, so a server that is cut off cannot report its peers as down.
    let reply = client.nodes().await?.list(request(v1::ListNodesRequest { stale: false })).await;
    let views = reply.map_err(from_status)?.into_inner().nodes;
    let nodes = views.into_iter().filter_map(|view| view.node).map(Node::try_from);
    let backends = select(nodes.collect::<Result<_, _>>()?, args.public, args.port)?;

    let reply = client.ingress().await?.get_options(request(v1::GetIngressOptionsRequest {})).await;
    let trusted =
        reply.map_err(from_status)?.into_inner().values.remove("trusted-proxies").unwrap_or_default();
    let trusted: Vec<&str> = trusted.split([',', ' ']).filter(|network| !network.is_empty()).collect();

    let is_changed = file.update(&args.balancer.render(&args.name, &backends, &trusted)).await?;
    if !is_changed && !args.once {
        return Ok(());
    }

    let names: Vec<&str> = backends.iter().map(|backend| backend.node.as_str()).collect();
    if out.is_json() {
        return out
            .json_line(&serde_json::json!({ "file": args.file, "changed": is_changed, "nodes": names }));
    }
    let verb = if is_changed { "now lists" } else { "already lists" };
    out.line(format!("{} {verb} {}", args.file.display(), names.join(", ")))
}

/// The nodes that take clients, by name.
///
/// # Errors
/// The list would be empty or incomplete.
fn select(nodes: Vec<Node>, is_public: bool, port: u16) -> Result<Vec<Backend>, Failure> {
    let mut state = ClusterState::default();
    // A node is up from its admission, but has no capacity until it runs.
    for node in nodes.into_iter().filter(|node| node.capacity.memory_bytes > 0) {
        state.nodes.insert(node.id, Arc::new(node));
    }

    let mut backends = Vec::new();
    for node in state.serving_nodes() {
        let name = node.name.to_string();
        let ip = if is_public { node.public_ips().into_iter().next() } else { node.cluster_ip() };
        let Some(ip) = ip else {
            let kind = if is_public { "public" } else { "cluster" };
            return Err(Failure::new(format!("node {name} has no {kind} address, so the file stays as it is"))
                .hint(format!("use --public after `nodectl node label {name} public-address=IP`; the value none leaves the node out")));
        };
        backends.push(Backend { node: name, address: SocketAddr::new(ip, port) });
    }
    if backends.is_empty() {
        return Err(
            Failure::new("no node takes clients, so the file stays as it is").hint("see `nodectl node ls`")
        );
    }

    backends.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(backends)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8, change: impl FnOnce(&mut v1::Node)) -> Node {
        let mut node = v1::Node {
            id: format!("{number:032x}"),
            name: format!("node-{number}"),
            zone: "a".into(),
            capacity: Some(v1::Resources { memory_bytes: 1 << 30, ..Default::default() }),
            addresses: vec![format!("10.0.0.{number}:7400")],
            status: v1::NodeStatus::Up.into(),
            ..Default::default()
        };
        change(&mut node);
        node.try_into().unwrap()
    }

    #[test]
    fn only_running_nodes_that_take_clients_are_listed() {
        let stopping = v1::NodeHealth { handover: Some(Default::default()), ..Default::default() };
        let nodes = vec![
            node(1, |_| {}),
            node(2, |node| node.cordoned = true),
            node(3, |node| node.status = v1::NodeStatus::Down.into()),
            node(4, |node| node.draining = true),
            node(5, |node| node.witness = true),
            node(6, |node| node.health = Some(stopping)),
            node(7, |node| node.capacity = Some(Default::default())),
        ];

        let text = Format::Nginx.render("web", &select(nodes, false, 8080).unwrap(), &[]);
        assert_eq!(
            text.split_once("upstream ").unwrap().1,
            "web {\n    server 10.0.0.1:8080 max_fails=0; # node-1\n    server 10.0.0.2:8080 max_fails=0; # node-2\n}\n"
        );
    }

    #[test]
    fn empty_or_partial_list_is_refused() {
        let down = node(1, |node| node.status = v1::NodeStatus::Down.into());
        assert!(select(vec![down], false, 80).unwrap_err().message.starts_with("no node takes clients"));

        let public = node(1, |node| node.labels = [("public-address".into(), "203.0.113.1".into())].into());
        let error = select(vec![public, node(2, |_| {})], true, 80).unwrap_err();
        assert!(error.message.starts_with("node node-2 has no public address"));
    }
}
