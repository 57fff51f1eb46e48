//! `nodectl cluster rotate-keys`: starts a rotation and follows it. The leader does the work.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status, may_pass};
use crate::output::{Out, OutputArguments, units};
use clap::Args;
use nodectl_proto::v1::keys_client::KeysClient;
use nodectl_proto::v1::{self, KeyRotationPhase as Phase, KeyRotationView};
use serde_json::json;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const GOES_ON: &str = "the rotation goes on: run `nodectl cluster rotate-keys --status` to see it";

#[derive(Args, Debug)]
pub struct RotateKeysArguments {
    /// Show the current or last rotation, and start none
    #[arg(long, conflicts_with_all = ["detach", "timeout"])]
    status: bool,
    /// Start the rotation, and do not wait for it
    #[arg(long, alias = "no-wait")]
    detach: bool,
    /// How long to wait; the rotation goes on afterwards
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = units::read_duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(args: RotateKeysArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut keys = KeysClient::new(client.channel().await?);
    let reply = if args.status {
        keys.get_rotation(request(v1::GetKeyRotationRequest {})).await
    } else {
        // A login from before feature level 4 has registered no key, and would not outlast the rotation.
        client.renew_login().await?;
        keys.rotate(request(v1::RotateKeysRequest {})).await
    };
    let mut view = reply.map_err(from_status)?.into_inner();

    // The caller's login may be among them, and then never sees the result.
    if !args.status && !view.unrenewable_logins.is_empty() {
        out.note(format!(
            "warning: these logins will need a new token: {}",
            view.unrenewable_logins.join(", ")
        ));
    }

    if args.detach && !view.outdated_tokens.is_empty() {
        out.note(format!("warning: {}", describe_outdated_tokens(&view)));
    }

    if args.detach {
        out.note(
            "the rotation revokes all join tokens: when it is done, renew the user data of scaling groups",
        );
    }

    let follows = !args.status && !args.detach;
    if follows {
        view = follow(view, args.timeout, &client, &out).await?;
    }
    if out.is_json() {
        return out.json(&to_json(&view));
    }

    match view.phase() {
        Phase::Unspecified => out.line("the keys have never been replaced"),
        Phase::Done => print_result(&view, &out),
        _ => describe(&view).into_iter().try_for_each(|line| out.line(line)),
    }
}

/// Tells the operator who has removed a server that its disk still has the keys.
pub(super) fn suggest_after_removal(node: &str, nodes: &[v1::NodeView], out: &Out) {
    let mut servers = nodes.iter().filter_map(|view| view.node.as_ref().filter(|_| view.role != "worker"));
    if servers.any(|server| server.name == node || server.id == node) {
        out.note(format!(
            "{node} was a server, so its disk has the CA key and the cluster key: unless you erase it, replace \
             them with `nodectl cluster rotate-keys`"
        ));
    }
}

/// Prints each change until the rotation is done.
async fn follow(
    mut view: KeyRotationView,
    limit: Duration,
    client: &Client,
    out: &Out,
) -> anyhow::Result<KeyRotationView> {
    let (started, mut shown) = (Instant::now(), Vec::new());
    let mut last_error = None;
    while view.phase() != Phase::Done {
        let lines = describe(&view);
        for line in lines.iter().filter(|line| !out.is_json() && !shown.contains(*line)) {
            out.line(line)?;
        }
        shown = lines;

        if started.elapsed() >= limit {
            let cause = last_error.unwrap_or_else(|| shown.join("; "));
            return Err(Failure::new(format!("the keys are not replaced yet: {cause}")).hint(GOES_ON).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;

        // Connects anew, because servers close the connections of the old CA, and may die.
        last_error = match client.channel().await {
            Err(error) => Some(error.to_string()),
            Ok(channel) => {
                match KeysClient::new(channel).get_rotation(request(v1::GetKeyRotationRequest {})).await {
                    Ok(reply) => {
                        view = reply.into_inner();
                        None
                    }
                    Err(status) if may_pass(&status) => Some(status.message().to_owned()),
                    Err(status) => return Err(from_status(status).context(GOES_ON)),
                }
            }
        };
    }
    Ok(view)
}

fn describe(view: &KeyRotationView) -> Vec<String> {
    let phase = match view.phase() {
        Phase::Trust => "1/4 sending the new keys to the servers, and the new CA to every node",
        Phase::Reissue => "2/4 issuing new certificates to nodes and proxies",
        Phase::Reencrypt => "3/4 re-encrypting secrets",
        _ => "4/4 retiring the old keys",
    };
    let waits = view.waiting.iter().map(|(node, reason)| {
        format!("waiting for {node}: {reason}; if it is gone for good, run `nodectl node rm {node}`")
    });
    std::iter::once(phase.to_owned()).chain(waits).collect()
}

fn print_result(view: &KeyRotationView, out: &Out) -> anyhow::Result<()> {
    let item = |text: String| out.prose(format!("  - {text}"), 4);
    out.line(format!(
        "the CA key and the cluster key were replaced at {}; no node accepts the old ones",
        units::rfc3339(view.finished_at_ms)
    ))?;

    out.line("\nWhat changed for clients:")?;
    item(
        "logins renew themselves at their next command; browsers and single sign-on users sign in again"
            .into(),
    )?;
    if !view.unrenewable_logins.is_empty() {
        item(format!("these logins need a new token: {}", view.unrenewable_logins.join(", ")))?;
    }
    if !view.outdated_tokens.is_empty() {
        item(describe_outdated_tokens(view))?;
    }
    if !view.revoked_tokens.is_empty() {
        item(format!("join tokens were revoked: {}", view.revoked_tokens.join(", ")))?;
        item(
            "user data with those tokens joins no more machines: renew that of each scaling group with \
             `nodectl node add --cloud-init --disposable`"
                .into(),
        )?;
    }
    item(format!("git over SSH has a new host key: {}", view.ssh_host_key))?;
    item(
        "docker, git and metrics scrapers need the new CA: keys/authority.pem in any node's data directory"
            .into(),
    )?;

    out.line("\nWhat a holder of an old server's disk still has:")?;
    item(
        "every value that was stored until then: change secrets, database passwords, certificates and \
         credentials of external dependencies"
            .into(),
    )?;
    if view.has_backup_store {
        item(
            "the backup store's credentials and key, which also open future backups of volumes and databases: \
             run `nodectl backups set --store NEW --new-key` with new credentials"
                .into(),
        )?;
    }
    item("logins and tokens that were saved on that machine, and any access gained before now: check `nodectl \
         audit`, `nodectl user token ls` and `nodectl node ls`".into())?;

    out.note("earlier backups still restore, and bring the old keys back");
    out.next(if view.has_backup_store { "nodectl backups run" } else { "nodectl backups export FILE" });
    Ok(())
}

fn describe_outdated_tokens(view: &KeyRotationView) -> String {
    let ids = view.outdated_tokens.join(", ");
    format!("replace these tokens, which are five rotations old and can no longer log in: {ids}")
}

fn to_json(view: &KeyRotationView) -> serde_json::Value {
    let time = |at_ms: u64| (at_ms > 0).then(|| units::rfc3339(at_ms));
    let phase = match view.phase() {
        Phase::Unspecified => "never",
        Phase::Trust => "trust",
        Phase::Reissue => "reissue",
        Phase::Reencrypt => "reencrypt",
        Phase::Retire => "retire",
        Phase::Done => "done",
    };
    json!({
        "phase": phase,
        "started_at": time(view.started_at_ms),
        "finished_at": time(view.finished_at_ms),
        "waiting": view.waiting,
        "revoked_tokens": view.revoked_tokens,
        "unrenewable_logins": view.unrenewable_logins,
        "outdated_tokens": view.outdated_tokens,
        "authority_pem": view.authority_pem,
        "ssh_host_key": view.ssh_host_key,
    })
}
