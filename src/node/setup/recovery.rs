//! Disaster recovery: restores a backup on a new machine, or recovers from one surviving server.
//! Both work on a stopped node's directory and report their findings before writing.

use super::data_dir::DataDir;
use super::enrol::{Choice, advertised, check_empty, fresh_dir, settings, withdraw};
use super::machine;
use super::restore::{RestoreRole, identity};
use super::settings::Settings;
use crate::keys::{self, NewWrapping};
use crate::storage::transfer;
use anyhow::{Context, bail};
use nodectl_base::{clock, durable};
use nodectl_controller::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::cluster::members::Timing;
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use nodectl_pki::{Identity, Role, ServerKeys, SharedKeys};
use nodectl_proto::backup::{RecoveryKey, Sealed, sections};
use nodectl_raft::{After, Seed, View};
use std::fs::{self, File};
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

/// Restores the backup in `file`, with this machine as the cluster's only node.
///
/// # Errors
/// The directory is in use, the backup or key is invalid, or an I/O error. Nothing is left behind.
pub fn restore(
    choice: &Choice,
    file: &Path,
    key: &RecoveryKey,
    role: RestoreRole,
    wrapping: Option<&NewWrapping>,
) -> anyhow::Result<()> {
    if Settings::is_there(&choice.data_dir) {
        bail!(
            "{} already belongs to a node: restore into an empty directory with --data-dir",
            choice.data_dir.display()
        );
    }
    check_empty(&choice.data_dir)?;
    let name = file.display();
    let from = File::open(file).with_context(|| format!("could not open {name}"))?;

    let opened = Sealed::read(BufReader::new(from)).and_then(|sealed| sealed.open(key));
    let mut opened = opened.with_context(|| format!("could not restore {name}"))?;
    let has_sections = opened.header.with_images || opened.header.with_volumes;
    let (view, rest) = if has_sections {
        let mut body = sections::Reader::new(&mut opened.body);
        (body.next_section().and_then(|_| nodectl_raft::read_view(&mut body)), Some(body))
    } else {
        (nodectl_raft::read_view(&mut opened.body), None)
    };
    let mut view = view.with_context(|| format!("could not restore {name}"))?;
    let advertise = advertised(choice, None)?;
    let chosen = choice.name.clone().unwrap_or_else(machine::host_name);
    settings(choice, chosen, advertise, None, false).check_new()?;
    let keys = server_keys(&opened.keys)?;
    println!("restoring the cluster as of {}", format_time(opened.header.made_at_ms, "UTC"));
    if let Some(store) = view.state.backup_store().filter(|store| store.is_on && !store.is_built_in()) {
        println!(
            "its store may have newer backups: to restore those, give --from {} instead of a file",
            store.url
        );
    }
    if !opened.header.with_images {
        eprintln!("warning: the backup has no images: load them again");
    }

    let vault = Vault::of_server(keys.clone());
    let store = identity::check_store_of_file(&view.state, &vault, role)?;

    let dir = fresh_dir(&choice.data_dir, None)?;
    let made = rest
        .map_or(Ok(()), |rest| transfer::restore_sections(rest, &mut view.state, &dir.path, dir.node))
        .with_context(|| format!("could not restore {name}"))
        .and_then(|()| {
            warn_of_stranded_volumes(&view.state, dir.node);
            if let Some(warning) = identity::renew_for_file(&mut view.state, &vault, role, store)? {
                eprintln!("warning: {warning}");
            }
            found_again(choice, &dir, view, &keys.get(), advertise, wrapping)
        });
    if made.is_err() {
        for part in ["raft", "images", "volumes", "volume-ledger"] {
            let _ = fs::remove_dir_all(dir.path.join(part));
        }
        withdraw(dir);
    }
    made
}

pub(super) fn server_keys(keys: &nodectl_proto::v1::BackupKeys) -> anyhow::Result<SharedKeys> {
    let keys = nodectl_controller::keys::from_wire(keys).context("the backup's keys are invalid")?;
    Ok(SharedKeys::new(keys))
}

fn warn_of_stranded_volumes(state: &ClusterState, restored_on: NodeId) {
    for VolumeKey { app, name, slot } in
        state.volumes.values().filter(|record| record.node != restored_on).map(|record| &record.key)
    {
        eprintln!(
            "warning: the backup lacks volume {}/{name}.{slot}: its instance waits for `nodectl volume adopt`, \
             `import` or `rm`",
            app.qualified()
        );
    }
}

pub(super) fn found_again(
    choice: &Choice,
    dir: &DataDir,
    view: View,
    server_keys: &ServerKeys,
    advertise: std::net::SocketAddr,
    wrapping: Option<&NewWrapping>,
) -> anyhow::Result<()> {
    let (now, cluster, timing) = (clock::now(), view.state.cluster_id, view.state.timing);
    let keyring = keys::create(&dir.path, wrapping)?;
    keyring.put_key_sets(server_keys)?;
    let identity = Identity { cluster, role: Role::Server, id: dir.node.0 };
    let credentials = server_keys.current.authority.credentials(identity, now, choice.certificate_life)?;
    keyring.put_credentials(&credentials.with_roots(server_keys.roots()))?;

    let key = keyring.storage_key()?;
    let seed = Seed { view, node: dir.node, address: advertise.to_string(), after: None, at: now, key };
    let raft_id = nodectl_raft::seed(&dir.path.join("raft"), seed)?;
    let name = choice.name.clone().unwrap_or_else(machine::host_name);
    let mut settings = settings(choice, name, advertise, Some(raft_id), false);
    settings.timing = if timing == Timing::Wan { "wan" } else { "lan" }.into();
    settings.store_made = true;
    settings.write(&dir.path)?;

    Ok(())
}

/// A summary of a stopped server's store, for the operator to review.
#[derive(Clone, Debug)]
pub struct Holdings {
    pub node: String,
    pub last_index: u64,
    pub last_term: u64,
    /// The highest index that this server knows to be committed.
    pub committed_index: u64,
    /// Cluster time of the last stored change.
    pub as_of: Timestamp,
    pub apps: usize,
    pub instances: usize,
    pub voters: Vec<Voter>,
    /// Volumes on a node that recovery removes or that was already removed, as pairs of the volume's name in
    /// `volume ls` and the node.
    pub volumes_out: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
pub struct Voter {
    pub name: String,
    pub address: String,
    pub is_here: bool,
}

/// Summarizes the store of the stopped server in `data_dir`. Changes nothing.
///
/// # Errors
/// The node is running, is not a server, or has a damaged store.
pub fn holdings(data_dir: &Path) -> anyhow::Result<Holdings> {
    let stopped = Stopped::open(data_dir)?;
    let key = keys::manage::storage_key(&stopped.dir.path)?;
    let found = nodectl_raft::examine(&stopped.store(), Some(key))?;
    Ok(stopped.holdings(&found))
}

/// Recovers the cluster from the server in `data_dir`, which becomes its only server. The other servers are
/// removed and the workers stay. The old store is kept next to the new one.
///
/// # Errors
/// The same as [`holdings`], and I/O errors.
pub fn recover(data_dir: &Path) -> anyhow::Result<Holdings> {
    let mut stopped = Stopped::open(data_dir)?;
    let key = keys::manage::storage_key(&stopped.dir.path)?;
    let found = nodectl_raft::examine(&stopped.store(), Some(key.clone()))?;
    let holdings = stopped.holdings(&found);
    if holdings.voters.iter().all(|voter| voter.is_here) {
        bail!(
            "{} is the only voter of its cluster: it needs no recovery, `nodectl node run` starts it",
            holdings.node
        );
    }

    let fresh = stopped.dir.path.join(FRESH);
    match fs::remove_dir_all(&fresh) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("could not clear {}", fresh.display()));
        }
        _ => {}
    }

    let after = After { term: found.term.max(found.last_term), index: found.last_index };
    let seed = Seed {
        view: found.view,
        node: stopped.dir.node,
        address: stopped.settings.advertise.to_string(),
        after: Some(after),
        at: clock::now(),
        key,
    };
    let raft_id = nodectl_raft::seed(&fresh, seed)?;
    // Write the id first, so that an interrupted recovery can be repeated: a store with another id does not
    // start.
    stopped.settings.raft_id = Some(raft_id);
    stopped.settings.write(&stopped.dir.path)?;

    let aside = stopped.dir.path.join(format!("raft.before-{}", clock::now().unix_ms / 1000));
    let store = stopped.store();
    let swap = || -> std::io::Result<()> {
        fs::rename(&store, &aside)?;
        durable::rename(&fresh, &store)
    };
    swap().context("could not move the new store into place")?;
    stopped.settings.founder = false;
    stopped.settings.store_made = true;
    stopped.settings.servers.clear();
    stopped.settings.write(&stopped.dir.path)?;

    Ok(holdings)
}

/// The directory of a new store that is ready to replace the current one.
const FRESH: &str = "raft.new";

/// Moves the new store into place if a recovery was interrupted between its two renames.
///
/// # Errors
/// The rename failed.
pub fn finish_swap(store: &Path) -> anyhow::Result<()> {
    let fresh = store.with_file_name(FRESH);
    if !store.exists() && fresh.join("mark").exists() {
        durable::rename(&fresh, store).context("could not move the new store into place")?;
    }
    Ok(())
}

/// A stopped server's locked data directory.
struct Stopped {
    dir: DataDir,
    settings: Settings,
}

impl Stopped {
    fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let shown = data_dir.display();
        if !Settings::is_there(data_dir) {
            bail!("{shown} is not a cluster node's data directory: specify one with --data-dir");
        }

        let dir = DataDir::open(data_dir).context("stop the node before recovering its store")?;
        let settings = Settings::read(&dir.path)?;
        if settings.raft_id.is_none() {
            bail!("{shown} belongs to a worker, which holds no cluster state: run this on a server");
        }
        if settings.removed {
            bail!("{shown} belongs to a server that was removed from its cluster: use another server");
        }

        let stopped = Self { dir, settings };
        let store = stopped.store();
        finish_swap(&store)?;
        if !store.join("mark").exists() {
            bail!("{} holds no store: nothing can be recovered from this server", store.display());
        }

        Ok(stopped)
    }

    fn store(&self) -> std::path::PathBuf {
        self.dir.path.join("raft")
    }

    /// Mirrors `Reincarnate`: the other servers are removed and the workers stay.
    fn volumes_out(&self, state: &ClusterState) -> Vec<(String, String)> {
        let out = |record: &Arc<VolumeRecord>| {
            let node = state.nodes.get(&record.node);
            let goes = node.is_none_or(|node| node.raft_id.is_some() && node.id != self.dir.node);
            let name = node.map_or_else(|| record.node.to_string(), |node| node.name.to_string());
            goes.then(|| (record.key.to_string(), name))
        };
        state.volumes.values().filter_map(out).collect()
    }

    fn holdings(&self, found: &nodectl_raft::Survivor) -> Holdings {
        let state = &found.view.state;
        let voter = |(id, member): (&u64, &nodectl_raft::Member)| {
            let node = state.nodes.values().find(|node| node.raft_id.is_some_and(|of| of.0 == *id));
            // The Raft member's address dates from its join; the node may have moved since.
            let address = node.and_then(|node| node.addresses.first()).unwrap_or(&member.address);
            Voter {
                name: node.map_or_else(|| member.address.clone(), |node| node.name.to_string()),
                address: address.clone(),
                is_here: *id == found.raft_id,
            }
        };

        Holdings {
            node: self.settings.name.clone(),
            last_index: found.last_index,
            last_term: found.last_term,
            committed_index: found.committed_index,
            as_of: state.now,
            apps: state.apps.len(),
            instances: state.instances().count(),
            volumes_out: self.volumes_out(state),
            voters: found.voters.iter().map(voter).collect(),
        }
    }
}
