//! `--service` of `init`, `join` and `restore`: hands an enrolled node to systemd and waits for it.

use super::unit::{UNIT_PATH, argument};
use super::{Part, check_machine, systemctl, write_units};
use crate::client::{Client, is_listening, request};
use crate::commands::nodes::enrol::print_join_commands;
use crate::failure::Failure;
use nodectl_proto::v1;
use std::path::Path;
use std::time::Duration;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Refuses, before anything is enrolled, a machine on which the service could not be installed.
pub fn check(data_dir: &Path) -> Result<(), Failure> {
    check_machine().map_err(|failure| failure.hint("--service needs root and systemd; with another supervisor, use --no-run and have it start `nodectl node run`"))?;
    let own = format!("--data-dir {}\n", argument(data_dir)?);
    if std::fs::read_to_string(UNIT_PATH).is_ok_and(|installed| !installed.contains(&own)) {
        return Err(Failure::new(format!("{UNIT_PATH} already runs another node"))
            .hint("run `nodectl node service uninstall` first"));
    }
    Ok(())
}

/// Installs, enables and starts the unit. With `shows_tokens`, also prints how others join.
///
/// # Errors
/// systemd refuses, or the node does not come up.
pub fn start(data_dir: &Path, shows_tokens: bool, is_restored: bool) -> anyhow::Result<()> {
    let program = std::env::current_exe()?;
    write_units(&program, data_dir, Part::Member)?;
    systemctl("daemon-reload")?;
    systemctl("enable --now nodectl")?;

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = Client::new(Some(format!("unix://{}/api.sock", data_dir.display())));
        let started = tokio::time::timeout(START_TIMEOUT, wait_until_up(&client, data_dir)).await;
        let address = started.map_err(|_| {
            Failure::new("the service is installed, but the node did not come up")
                .hint("see `journalctl -u nodectl` and `nodectl node doctor`")
        })?;
        match address.filter(|_| shows_tokens) {
            Some(address) => print_join_commands(&client, &address, is_restored).await,
            None => Ok(()),
        }
    })?;

    println!(
        "ready: the service nodectl runs {} now and at every boot; its log: journalctl -u nodectl",
        program.display()
    );
    if nodectl_base::shared_socket::invoking_user().is_some() && data_dir.join("api.sock").exists() {
        println!("to use nodectl here without sudo: `sudo usermod -aG nodectl $USER`, then log in again");
    }

    Ok(())
}

/// Returns a server's advertised address; `None` for a worker.
async fn wait_until_up(client: &Client, data_dir: &Path) -> Option<String> {
    // A worker has no API socket; it writes this file once a server has answered it.
    while !data_dir.join("projection").exists() {
        // The socket's file can be there before its listener, and the client asks systemd about every refusal.
        if is_listening(&data_dir.join("api.sock")).await
            && let Some(address) = own_address(client).await
        {
            return Some(address);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    None
}

async fn own_address(client: &Client) -> Option<String> {
    let status =
        client.cluster().await.ok()?.status(request(v1::ClusterStatusRequest {})).await.ok()?.into_inner();
    if status.awaits_vote && !status.leader.is_empty() {
        return None;
    }

    let own =
        status.nodes.into_iter().filter_map(|view| view.node).find(|node| node.name == status.answered_by)?;
    own.addresses.into_iter().next()
}
