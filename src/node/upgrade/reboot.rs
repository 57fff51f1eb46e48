//! The `Reboots` gRPC service. Every node serves it; a server forwards requests for other nodes.

use super::{PHASE, Phase, Service};
use nodectl_api::{Store, StoreError};
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_proto::v1::reboots_client::RebootsClient;
use nodectl_proto::v1::reboots_server::Reboots;
use nodectl_proto::v1::{RebootRequest, RebootStatus};
use std::path::PathBuf;
use std::time::Duration;
use tokio::process::Command;
use tonic::{Request, Response, Status};

/// A shell command that replaces `systemctl reboot`, for a node under another supervisor.
const COMMAND_VARIABLE: &str = "NODECTL_REBOOT_COMMAND";
/// A command that runs for longer is taken to be shutting the machine down.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// A new leader repeats its predecessor's request. For this long, that does not run the command again.
const REPEAT_WINDOW: Duration = Duration::from_secs(60);
/// In the data directory, from a reboot until the node has lifted its cordon.
const UNCORDON_FILE: &str = "uncordon";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[nodectl_macros::async_impl]
impl Reboots for Service {
    async fn status(&self, request: Request<RebootRequest>) -> Result<Response<RebootStatus>, Status> {
        let mut request = request.into_inner();
        match self.peer(&std::mem::take(&mut request.node))? {
            Some(peer) => RebootsClient::new(peer).status(request).await,
            None => Ok(Response::new(status(self.reboot_command().await.err()))),
        }
    }

    async fn reboot(&self, request: Request<RebootRequest>) -> Result<Response<RebootStatus>, Status> {
        let mut request = request.into_inner();
        if let Some(peer) = self.peer(&std::mem::take(&mut request.node))? {
            return RebootsClient::new(peer).reboot(request).await;
        }

        let command = self.reboot_command().await.map_err(Status::failed_precondition)?;
        if nodectl_base::boot::id() != Some(request.boot_id) {
            return Err(Status::failed_precondition(
                "the request does not name the machine's current boot id",
            ));
        }

        let mut rebooted_at = self.rebooted_at.lock().await;
        if rebooted_at.is_some_and(|at| at.elapsed() < REPEAT_WINDOW) {
            return Ok(Response::new(status(None)));
        }

        tracing::warn!("rebooting the machine");
        if request.uncordon {
            std::fs::write(self.data_dir.join(UNCORDON_FILE), "")?;
        }
        self.transfer_leadership().await;
        let spawned = Command::new("/bin/sh").args(["-c", &command]).env_remove("NOTIFY_SOCKET").spawn();
        let mut child =
            spawned.inspect_err(|_| _ = std::fs::remove_file(self.data_dir.join(UNCORDON_FILE)))?;
        match tokio::time::timeout(COMMAND_TIMEOUT, child.wait()).await {
            // A signal may come from the shutdown itself.
            Ok(Ok(exit)) if exit.code().is_some_and(|code| code != 0) => {
                _ = std::fs::remove_file(self.data_dir.join(UNCORDON_FILE));
                Err(Status::failed_precondition(format!(
                    "its reboot command failed ({exit}): see the node's log"
                )))
            }
            _ => {
                *rebooted_at = Some(std::time::Instant::now());
                Ok(Response::new(status(None)))
            }
        }
    }
}

impl Service {
    async fn reboot_command(&self) -> Result<String, &'static str> {
        let is_dev = self.is_standalone() || std::env::var_os(crate::devcluster::PEOPLE_PORT).is_some();
        let given = std::env::var(COMMAND_VARIABLE).ok().filter(|command| !command.trim().is_empty());
        choose_command(is_dev, given, is_service().await)
    }
}

/// Lifts the cordon of a reboot whose caller ran on this machine.
pub(crate) async fn uncordon_after_reboot(
    raft: nodectl_raft::Handle,
    node: NodeId,
    data_dir: PathBuf,
) -> anyhow::Result<()> {
    let marker = data_dir.join(UNCORDON_FILE);
    if !marker.exists() {
        return Ok(());
    }

    let action = || Action::SetNodeMode {
        node,
        cordoned: Some(false),
        draining: None,
        drain_deadline: None,
        drain_parallel: None,
    };
    while let Err(StoreError::NoLeader(_)) = Store::propose(&raft, "reboot", action()).await {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(std::fs::remove_file(marker)?)
}

fn status(refusal: Option<&str>) -> RebootStatus {
    RebootStatus {
        boot_id: nodectl_base::boot::id().unwrap_or_default(),
        is_settled: *PHASE.borrow() == Phase::Running,
        refusal: refusal.unwrap_or_default().to_owned(),
    }
}

/// Only the installed service has a default. Any other node may share its machine, and would not return.
fn choose_command(is_dev: bool, given: Option<String>, is_service: bool) -> Result<String, &'static str> {
    match given {
        _ if is_dev => Err("a node of `nodectl dev` never reboots its machine"),
        Some(command) => Ok(command),
        None if is_service => Ok("systemctl reboot".to_owned()),
        None => Err("it does not run as an enabled nodectl.service, so it would not start again; \
             run `nodectl node service install` there, or start it with NODECTL_REBOOT_COMMAND set"),
    }
}

/// Whether systemd runs this very process as nodectl.service, and starts that at boot.
async fn is_service() -> bool {
    if std::os::unix::process::parent_id() != 1 || std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }

    let mut systemctl = Command::new("systemctl");
    systemctl.args(["show", "--property=MainPID,UnitFileState", "nodectl.service"]);
    let shown = systemctl.env_remove("NOTIFY_SOCKET").kill_on_drop(true).output();
    let Ok(Ok(output)) = tokio::time::timeout(COMMAND_TIMEOUT, shown).await else { return false };

    let has = |wanted: &str| String::from_utf8_lossy(&output.stdout).lines().any(|line| line == wanted);
    has(&format!("MainPID={}", std::process::id())) && has("UnitFileState=enabled")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_service_of_a_member_reboots_by_default() {
        for (is_dev, given, is_service, expected) in [
            (false, None, true, Some("systemctl reboot")),
            (false, None, false, None),
            (false, Some("true"), false, Some("true")),
            (true, None, true, None),
            (true, Some("true"), true, None),
        ] {
            let command = choose_command(is_dev, given.map(str::to_owned), is_service);
            assert_eq!(command.ok().as_deref(), expected, "{is_dev} {given:?} {is_service}");
        }
    }
}
