//! Removes from the host everything that a stopped node has left running: the proxy, containers, cgroups,
//! bridge and firewall rules. systemd runs this at shutdown, and so does `nodectl node service uninstall`.

use super::{SOCKET_NAME, run_dir};
use crate::setup::data_dir::DataDir;
use anyhow::Context;
use nodectl_runtime::wiring::Unplugged;
use nodectl_runtime::{network, remove_all, teardown};
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

/// The hidden command: `stop-workloads DATA_DIR [--delete-data]`. Installed units name it, so never rename it.
pub const TEARDOWN_VERB: &str = "stop-workloads";

const IDENTITY_FILE: &str = "identity";

/// Entry point of [`TEARDOWN_VERB`].
pub fn teardown_main(arguments: &[OsString]) -> ExitCode {
    match arguments {
        [data_dir] => crate::foreground(run(Path::new(data_dir), false)),
        [data_dir, flag] if flag == "--delete-data" => crate::foreground(run(Path::new(data_dir), true)),
        _ => {
            eprintln!("error: {TEARDOWN_VERB} is internal; use `nodectl node service uninstall`");
            ExitCode::from(2)
        }
    }
}

async fn run(path: &Path, deletes_data: bool) -> anyhow::Result<()> {
    // Opening any other directory would make it a node's.
    if !path.join(IDENTITY_FILE).exists() {
        return Ok(());
    }

    // The lock keeps a node from running meanwhile.
    let data_dir = DataDir::open(path)?;
    remove_workloads(&data_dir).await?;
    if deletes_data {
        delete_data(&data_dir.path)?;
    }
    Ok(())
}

async fn remove_workloads(data_dir: &DataDir) -> anyhow::Result<()> {
    let tag = data_dir.tag();
    let run_dir = run_dir::path(&tag);

    // The proxy goes first, and finishes the requests in flight.
    nodectl_proxy::stop_left_running(&run_dir.join("proxy"));

    let mut config = nodectl_runtime::Config::new(data_dir.path.clone(), &tag, Arc::new(Unplugged));
    config.run_dir = run_dir.join("containers");
    teardown::remove_containers(&config).await?;
    network::remove_host_network(&tag, &run_dir.join("network"))?;

    let _ = fs::remove_file(data_dir.path.join(SOCKET_NAME));
    for entry in fs::read_dir(&run_dir).into_iter().flatten().flatten() {
        delete(&entry.path())?;
    }
    run_dir::remove(&run_dir);
    Ok(())
}

/// Deletes the identity last, so that an interrupted deletion can be repeated.
fn delete_data(dir: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name() != IDENTITY_FILE && entry.file_name() != "lost+found" {
            delete(&entry.path())?;
        }
    }
    delete(&dir.join(IDENTITY_FILE))?;

    // Fails harmlessly for a mount point.
    let _ = fs::remove_dir(dir);
    Ok(())
}

fn delete(path: &Path) -> anyhow::Result<()> {
    remove_all(path).with_context(|| format!("could not delete {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn directory_without_a_node_is_never_deleted() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "").unwrap();
        run(dir.path(), true).await.unwrap();

        fs::write(dir.path().join(IDENTITY_FILE), "an SSH key").unwrap();
        run(dir.path(), true).await.unwrap_err();
        assert!(dir.path().join("thesis.tex").exists());
    }

    #[tokio::test]
    async fn running_node_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let _running = DataDir::open(dir.path()).unwrap();

        let error = run(dir.path(), true).await.unwrap_err().to_string();
        assert!(error.starts_with("another node is running"), "{error}");
        assert!(dir.path().join(IDENTITY_FILE).exists());
    }
}
