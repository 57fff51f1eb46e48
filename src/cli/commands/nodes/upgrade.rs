//! `nodectl cluster upgrade`: stages a binary on every node, then has the leader restart the nodes one at a time.

use super::restart::{self, WaitArguments};
use crate::client::operation::Follower;
use crate::client::retry::{may_be_disconnected, retry};
use crate::client::{Client, request, request_within};
use crate::commands::projects::manage::list_apps;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments};
use bytes::Bytes;
use nodectl_model::cluster::disposable;
use nodectl_model::cluster::features::{FLOOR, FLOOR_ADVICE};
use nodectl_proto::v1::node_maintenance_client::NodeMaintenanceClient;
use nodectl_proto::v1::upgrades_client::UpgradesClient;
use nodectl_proto::v1::{self, UpgradeRequest};
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Code;

const BINARY_BYTES_MAX: u64 = 512 << 20;
const CHUNK_BYTES: usize = 256 << 10;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The 60 s test run, the restarts before and after it, and the node's checks of the binary.
const NODE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args, Debug)]
pub struct UpgradeArguments {
    /// The new nodectl binary, at most 512 MiB
    file: PathBuf,
    /// Refuse the file unless it has this SHA-256 digest
    #[arg(long, value_name = "HEX")]
    sha256: Option<String>,
    /// Upgrade only this node; may be repeated
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
    #[command(flatten)]
    wait: WaitArguments,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Default, serde::Serialize)]
struct Report {
    sha256: String,
    upgraded: Vec<String>,
    unchanged: Vec<String>,
    /// The disposable workers that were down, or left before their turn.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    skipped: Vec<String>,
}

/// Declared in upgrade order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Worker,
    Follower,
    Leader,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub role: Role,
    pub name: String,
    pub is_up: bool,
    pub is_disposable: bool,
}

pub async fn run(args: UpgradeArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output).surviving_reader();
    let (binary, sha256) = read_binary(&args.file, args.sha256.as_deref())?;
    require_previous_release(&client).await?;

    // An upload would replace the binary that a running upgrade has staged.
    let resumed = match restart::running(&client, "cluster-upgrade", &[]).await? {
        Some(operation) if operation.destination == sha256 => follow(&out, &client, operation).await?,
        Some(v1::Operation { id, .. }) => {
            let failure = Failure::new(format!("operation {id} is upgrading the cluster to another binary"));
            return Err(failure.hint(format!("see `nodectl operation show {id}`")).into());
        }
        None => Vec::new(),
    };

    let all = members(&client).await?;
    let is_selected = |member: &Member| args.nodes.is_empty() || args.nodes.contains(&member.name);
    let optional = all.iter().filter(|member| member.is_disposable && is_selected(member));
    let optional: Vec<String> = optional.map(|member| member.name.clone()).collect();
    let nodes = plan("upgrade", all, &args.nodes)?;
    let target = |node: &str| UpgradeRequest { node: node.into(), sha256: sha256.clone(), feature_level: 0 };

    // One connection for all of this: the server that takes the upload also distributes it.
    let server = UpgradesClient::new(client.channel().await?);
    let mut report = Report { sha256: sha256.clone(), ..Report::default() };
    for node in nodes {
        let get_status = || async { server.clone().status(request(target(&node))).await };
        let Some(status) = call_node(&node, &optional, get_status).await? else { continue };
        let list =
            if status.get_ref().sha256 == sha256 { &mut report.unchanged } else { &mut report.upgraded };
        list.push(node);
    }
    if !report.upgraded.is_empty() {
        let chunks = binary.chunks(CHUNK_BYTES).map(|data| v1::BinaryChunk { data: binary.slice_ref(data) });
        let chunks: Vec<v1::BinaryChunk> = chunks.collect();
        let upload = || async {
            server.clone().upload(request_within(tokio_stream::iter(chunks.clone()), TRANSFER_TIMEOUT)).await
        };
        retry(may_be_disconnected, upload).await.map_err(from_status)?;
    }
    for node in std::mem::take(&mut report.upgraded) {
        let stage = || async { server.clone().stage(request_within(target(&node), TRANSFER_TIMEOUT)).await };
        if call_node(&node, &optional, stage).await?.is_some() {
            out.note(format!("{node}: binary copied and verified"));
            report.upgraded.push(node);
        }
    }
    drop(server);

    let staged = std::mem::take(&mut report.upgraded);
    report.upgraded = restart_nodes(&out, &client, &args.wait, &sha256, staged, &optional).await?;

    report.unchanged.retain(|node| !resumed.contains(node));
    report.upgraded.extend(resumed);
    report.skipped = optional;
    report.skipped.retain(|node| !report.upgraded.contains(node) && !report.unchanged.contains(node));
    show(&out, &report)
}

/// A running cluster upgrades only from the previous release.
async fn require_previous_release(client: &Client) -> anyhow::Result<()> {
    if list_apps(client).await?.feature_level >= FLOOR {
        return Ok(());
    }
    let failure = Failure::new("this cluster has nodes that are too old for a live upgrade");
    Err(failure.kind(Code::FailedPrecondition).hint(FLOOR_ADVICE).into())
}

/// Restarts `nodes` on their staged binary, and returns those that run it. The `optional` ones may have left.
async fn restart_nodes(
    out: &Out,
    client: &Client,
    wait: &WaitArguments,
    sha256: &str,
    mut nodes: Vec<String>,
    optional: &[String],
) -> anyhow::Result<Vec<String>> {
    while !nodes.is_empty() {
        let message = v1::RestartNodesRequest { sha256: sha256.into(), ..wait.request(&nodes, NODE_TIMEOUT) };
        let reply = NodeMaintenanceClient::new(client.channel().await?).upgrade(request(message)).await;
        if reply.as_ref().is_err_and(|status| status.code() == Code::NotFound) {
            let remaining = members(client).await?;
            let has_left = |node: &String| {
                optional.contains(node) && remaining.iter().all(|member| member.name != *node)
            };
            if let Some(index) = nodes.iter().position(has_left) {
                nodes.remove(index);
                continue;
            }
        }

        let operation = reply.map_err(from_status)?.into_inner();
        // The request may have joined an operation that has further nodes.
        let upgraded = follow(out, client, operation).await?;
        nodes.retain(|node| upgraded.contains(node));
        break;
    }
    Ok(nodes)
}

/// `None` if the node is among the `optional` ones, and cannot be reached. Those are tried only once.
async fn call_node<T, F>(node: &str, optional: &[String], call: impl Fn() -> F) -> Result<Option<T>, Failure>
where
    F: Future<Output = Result<T, tonic::Status>>,
{
    let is_optional = optional.iter().any(|name| name == node);
    let reply = if is_optional { call().await } else { retry(may_be_disconnected, call).await };
    match reply {
        Ok(reply) => Ok(Some(reply)),
        Err(status) if is_optional && (may_be_disconnected(&status) || status.code() == Code::NotFound) => {
            Ok(None)
        }
        Err(status) => Err(refused(node, &status)),
    }
}

/// Returns the upgraded nodes.
async fn follow(out: &Out, client: &Client, operation: v1::Operation) -> anyhow::Result<Vec<String>> {
    let mut follower = Follower::new(out, client, operation).announced();
    follower.outage_max = NODE_TIMEOUT;
    restart::follow(&mut follower).await?;
    let hint = "check that node's log; running the command again skips the nodes that are done";
    follower.check_done().map_err(|failure| failure.hint(hint))?;
    Ok(restart::nodes_in(&follower.operation, "done"))
}

fn show(out: &Out, report: &Report) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(report);
    }
    if !report.skipped.is_empty() {
        out.note(format!(
            "skipped disposable workers that are down or have left: {}",
            report.skipped.join(", ")
        ));
    }
    out.line(format!("{} upgraded, {} already up to date", report.upgraded.len(), report.unchanged.len()))
}

fn read_binary(path: &Path, expected: Option<&str>) -> Result<(Bytes, String), Failure> {
    let name = path.display();
    let unreadable = |error| Failure::new(format!("could not read {name}: {error}"));
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > BINARY_BYTES_MAX {
        return Err(Failure::new(format!("{name} must be a regular file of at most 512 MiB")));
    }

    let binary = std::fs::read(path).map_err(unreadable)?;
    let sha256 = hex::encode(Sha256::digest(&binary));
    match expected.map(|digest| digest.trim().trim_start_matches("sha256:")) {
        Some(expected) if !expected.eq_ignore_ascii_case(&sha256) => {
            Err(Failure::new(format!("{name} has digest {sha256}, not {expected}")))
        }
        _ => Ok((binary.into(), sha256)),
    }
}

pub(super) async fn members(client: &Client) -> anyhow::Result<Vec<Member>> {
    let list = request(v1::ListNodesRequest::default());
    let nodes = client.nodes().await?.list(list).await.map_err(from_status)?.into_inner().nodes;

    let status = request(v1::ClusterStatusRequest::default());
    let leader = client.cluster().await?.status(status).await.map_err(from_status)?.into_inner().leader;
    let member = |node: v1::Node| {
        let role = match node.raft_id {
            None => Role::Worker,
            Some(_) if node.name == leader => Role::Leader,
            Some(_) => Role::Follower,
        };
        let is_disposable = role == Role::Worker && disposable::has_label(&node.labels);
        Member { role, is_up: node.status() == v1::NodeStatus::Up, is_disposable, name: node.name }
    };
    Ok(nodes.into_iter().filter_map(|view| view.node).map(member).collect())
}

/// The nodes to restart, in order. `verb` names the command in errors.
pub(super) fn plan(
    verb: &str,
    mut members: Vec<Member>,
    selection: &[String],
) -> Result<Vec<String>, Failure> {
    if let Some(name) = selection.iter().find(|name| members.iter().all(|member| member.name != **name)) {
        return Err(Failure::new(format!("there is no node {name}")).hint("see `nodectl node ls`"));
    }

    members.retain(|member| member.is_up || !member.is_disposable || selection.contains(&member.name));
    members.sort();
    let is_selected = |member: &Member| selection.is_empty() || selection.contains(&member.name);
    // Restarting a server while another is down could cost the quorum.
    let restarts_server = members.iter().any(|member| is_selected(member) && member.role != Role::Worker);
    let is_needed = |member: &Member| is_selected(member) || (restarts_server && member.role != Role::Worker);
    if let Some(member) = members.iter().find(|member| !member.is_up && is_needed(member)) {
        return Err(Failure::new(format!("cannot {verb} while {} is down", member.name))
            .hint("start it, or remove it with `nodectl node rm`"));
    }

    Ok(members.into_iter().filter(is_selected).map(|member| member.name).collect())
}

fn refused(node: &str, status: &tonic::Status) -> Failure {
    Failure::new(format!("cannot upgrade {node}: {}", status.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(down: &str, selection: &[&str]) -> Option<String> {
        let members =
            [("a", Role::Leader), ("b", Role::Follower), ("c", Role::Follower), ("d", Role::Worker)];
        let members = members.map(|(name, role)| Member {
            role,
            name: name.into(),
            is_up: name != down,
            is_disposable: false,
        });
        let selection: Vec<String> = selection.iter().map(|name| name.to_string()).collect();
        plan("upgrade", members.into(), &selection).ok().map(|names| names.concat())
    }

    #[test]
    fn workers_go_first_and_the_leader_last() {
        assert_eq!(planned("", &[]).unwrap(), "dbca");
        assert_eq!(planned("", &["a", "d"]).unwrap(), "da");
        assert_eq!(planned("", &["e"]), None);
    }

    #[test]
    fn disposable_worker_that_is_down_is_left_out() {
        let member = |role, name: &str, is_up| Member {
            role,
            name: name.into(),
            is_up,
            is_disposable: role == Role::Worker,
        };
        let members = vec![
            member(Role::Leader, "a", true),
            member(Role::Worker, "b", false),
            member(Role::Worker, "c", true),
        ];
        assert_eq!(plan("upgrade", members, &[]).unwrap(), ["c", "a"]);
    }

    #[test]
    fn no_server_restarts_while_another_is_down() {
        assert_eq!(planned("b", &["c"]), None);
        assert_eq!(planned("b", &["d"]).unwrap(), "d");
        assert_eq!(planned("d", &[]), None);
        assert_eq!(planned("d", &["a"]).unwrap(), "a");
    }
}
