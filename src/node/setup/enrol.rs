//! Enrolls a node in a new or existing cluster by creating its data directory. `run` starts it.

use super::data_dir::{self, DataDir};
use super::host_address;
use super::joining::{self, DiskClaim};
use super::machine;
use super::settings::{Settings, listen_address};
use crate::keys::{self, NewWrapping};
use anyhow::{Context, bail};
use nodectl_base::clock;
use nodectl_base::outbound::routes::source_address;
use nodectl_model::cluster::members::RequestedRole;
use nodectl_model::edge::HttpsListen;
use nodectl_model::ids::NodeId;
use nodectl_pki::{Authority, ClusterKey, Identity, KeyCommands, Kind, Request, Role, Token, Wrapping};
use nodectl_proto::backup::RecoveryKey;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The operator's options for a new node.
#[derive(Clone, Debug)]
pub struct Choice {
    pub data_dir: PathBuf,
    /// `None` uses the host name.
    pub name: Option<String>,
    pub zone: String,
    pub pool: String,
    pub labels: BTreeMap<String, String>,
    pub listen: SocketAddr,
    /// `None` uses the local address of the route to the other nodes.
    pub advertise: Option<SocketAddr>,
    pub http: SocketAddr,
    pub https: HttpsListen,
    pub hop: SocketAddr,
    pub wide: bool,
    pub witness: bool,
    pub wish: RequestedRole,
    /// Evict a member of the same name that is down.
    pub replace: bool,
    /// In CIDR notation; `None`: a free private network.
    pub container_subnet: Option<String>,
    pub certificate_life: Duration,
}

/// The keyring directory inside a node's data directory.
pub fn keyring_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("keys")
}

/// How a node enters a cluster.
#[derive(Clone, Debug)]
pub enum Enrolment {
    Init {
        /// The file to write the recovery key to; `None` prints it.
        recovery_key_file: Option<PathBuf>,
    },
    Join {
        address: SocketAddr,
        token: Token,
    },
    /// Restores a cluster from a backup, with this node as its only member.
    Restore {
        file: PathBuf,
        key: Arc<RecoveryKey>,
    },
}

/// # Errors
/// See [`init`], [`join`] and [`super::recovery::restore`].
pub async fn enrol(
    choice: &Choice,
    how: Option<Enrolment>,
    wrapping: Option<NewWrapping>,
) -> anyhow::Result<()> {
    match how {
        None => Ok(()),
        Some(Enrolment::Init { recovery_key_file }) => {
            init(choice, recovery_key_file.as_deref(), wrapping.as_ref())
        }
        Some(Enrolment::Join { address, token }) => join(choice, address, &token, wrapping.as_ref()).await,
        Some(Enrolment::Restore { file, key }) => {
            let (choice, file) = (choice.clone(), file.clone());
            tokio::task::spawn_blocking(move || {
                let role = super::restore::RestoreRole::Replacement;
                super::recovery::restore(&choice, &file, &key, role, wrapping.as_ref())
            })
            .await?
        }
    }
}

/// Tries the key service of a new node. Call it before showing a key or using a token. `None` if the node has no
/// key service, or is already enrolled.
///
/// # Errors
/// The service fails, or the node is already enrolled with plain keys.
pub async fn prepare_wrapping(
    choice: &Choice,
    commands: Option<&KeyCommands>,
) -> anyhow::Result<Option<NewWrapping>> {
    let Some(commands) = commands else { return Ok(None) };
    if !Settings::is_there(&choice.data_dir) {
        return Ok(Some(keys::new_wrapping(commands).await.context("could not use the key service")?));
    }

    match Wrapping::read(&keyring_dir(&choice.data_dir))? {
        None => {
            bail!("this node is already enrolled with plain keys: wrap them with `nodectl node keys wrap`")
        }
        Some(wrapping) if wrapping.commands != *commands => {
            eprintln!("note: this node keeps its key commands; change them with `nodectl node keys wrap`");
        }
        Some(_) => {}
    }
    Ok(None)
}

/// Checks that the host can run a new node. Call it before showing a key, using a token or joining, so that a
/// cluster never records a node that cannot start.
///
/// # Errors
/// The process is not root, cgroups are unavailable, or a port is in use.
pub fn check_host(choice: &Choice) -> anyhow::Result<()> {
    crate::trial::check_same_mode(&choice.data_dir)?;
    if Settings::is_there(&choice.data_dir) {
        return Ok(());
    }
    if nodectl_base::trial::is_enabled() {
        crate::trial::check_user()?;
        crate::trial::check_addresses(&[
            choice.listen,
            choice.hop,
            choice.advertise.unwrap_or(choice.listen),
        ])?;
    } else {
        check_container_support(choice)?;
    }

    // The default HTTPS port is optional, so only a chosen one is checked.
    let https = choice.https.address(choice.http, HttpsListen::PORT).filter(|_| !choice.https.is_default());
    let required = [
        (choice.listen, "the other nodes", "--listen"),
        (choice.hop, "their proxies", "--hop"),
        (choice.http, "people", "--http"),
    ];
    for (address, what, option) in
        required.into_iter().chain(https.map(|address| (address, "HTTPS", "--https")))
    {
        std::net::TcpListener::bind(address).with_context(|| {
            format!(
                "could not listen on {address} for {what}: choose another with {option}, or \
             stop the process using it"
            )
        })?;
    }

    Ok(())
}

fn check_container_support(choice: &Choice) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(nodectl_runtime::Error::NotRoot.into());
    }
    nodectl_runtime::host::preflight::check_privileges()?;

    nodectl_runtime::cgroup::layout().map_err(nodectl_runtime::Error::NoControlGroups)?;
    if let Some(subnet) = &choice.container_subnet {
        nodectl_runtime::network::check_subnet(subnet)?;
    }
    Ok(())
}

/// Creates a single-node cluster. Does nothing if the node is already enrolled.
///
/// # Errors
/// The directory is in use for something else, or an I/O error.
pub fn init(
    choice: &Choice,
    recovery_key_file: Option<&Path>,
    wrapping: Option<&NewWrapping>,
) -> anyhow::Result<()> {
    if Settings::is_there(&choice.data_dir) {
        return Ok(());
    }

    let advertise = advertised(choice, None)?;
    let name = choice.name.clone().unwrap_or_else(machine::host_name);
    let settings = settings(choice, name, advertise, Some(1), true);
    settings.check_new()?;

    let dir = fresh_dir(&choice.data_dir, None)?;
    let made = found(choice, &dir, &settings, recovery_key_file, wrapping);
    if made.is_err() {
        withdraw(dir);
    }

    made
}

fn found(
    choice: &Choice,
    dir: &DataDir,
    settings: &Settings,
    recovery_key_file: Option<&Path>,
    wrapping: Option<&NewWrapping>,
) -> anyhow::Result<()> {
    let now = clock::now();
    let cluster = clock::random_u128();
    let authority = Authority::generate(cluster, now)?;
    let keyring = keys::create(&dir.path, wrapping)?;
    keyring.put_server_keys(&authority, &ClusterKey::generate())?;

    let identity = Identity { cluster, role: Role::Server, id: dir.node.0 };
    keyring.put_credentials(&authority.credentials(identity, now, choice.certificate_life)?)?;
    let recovery = RecoveryKey::generate();
    keyring.put_recipient(&recovery.recipient().0)?;

    // Deliver the key first, so that no cluster exists whose recovery key was never received.
    match recovery_key_file {
        Some(file) => keep_key(file, &recovery)?,
        None => println!(
            "the recovery key of this cluster is shown only once and is required to \
             restore backups; store it outside the cluster\n  {}",
            recovery.to_text()
        ),
    }

    settings.write(&dir.path)?;
    Ok(())
}

/// Writes the recovery key to a new file; fails if the file exists.
fn keep_key(file: &Path, key: &RecoveryKey) -> anyhow::Result<()> {
    let mut out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)
        .with_context(|| format!("could not create {} for the recovery key", file.display()))?;
    writeln!(out, "{}", key.to_text())?;
    out.sync_all()?;
    Ok(())
}

/// Joins the cluster that issued `token`, through the server at `address`. Does nothing if the node is
/// already enrolled.
///
/// # Errors
/// The token is rejected, the server is unreachable or belongs to another cluster, or an I/O error.
pub async fn join(
    choice: &Choice,
    address: SocketAddr,
    token: &Token,
    wrapping: Option<&NewWrapping>,
) -> anyhow::Result<()> {
    if Settings::is_there(&choice.data_dir) {
        return Ok(());
    }
    if token.kind == Kind::Operator {
        bail!("this token is for an operator: log in with it (`nodectl login {address} --token …`)");
    }
    if token.kind == Kind::Push {
        bail!("this is a push token, not a join token: make one with `nodectl user token add --kind worker`");
    }
    if token.kind == Kind::Metrics {
        bail!(
            "a metrics token cannot be used to join: create a join token with `nodectl user token add --kind worker`"
        );
    }
    if token.kind == Kind::Worker && choice.wish == RequestedRole::Server {
        bail!("this token is for workers: join without --server, or with a server token");
    }

    crate::trial::check_addresses(&[address])?;
    let advertise = advertised(choice, Some(address))?;
    check_empty(&choice.data_dir)?;
    let request = Request::generate()?;
    let name = choice.name.clone().unwrap_or_else(machine::host_name);
    // Validate before spending a use of the token.
    settings(choice, name.clone(), advertise, None, false).check_new()?;
    let claim = DiskClaim::take(&choice.data_dir)?;

    let facts = v1::NodeFacts {
        id: String::new(),
        name: name.clone(),
        zone: choice.zone.clone(),
        pool: choice.pool.clone(),
        labels: choice.labels.clone(),
        capacity: Some(machine::capacity(parent_of(&choice.data_dir)).into()),
        platform: machine::platform(),
        version: env!("CARGO_PKG_VERSION").into(),
        addresses: vec![advertise.to_string()],
        raft_id: None,
        hops: vec![SocketAddr::new(advertise.ip(), choice.hop.port()).to_string()],
        witness: choice.witness,
    };

    // Held during the request, so that the server can check that they are reachable.
    let listeners = [choice.listen, choice.hop]
        .map(|address| std::net::TcpListener::bind(listen_address(address, advertise)));

    let message = v1::JoinRequest {
        is_listening: listeners.iter().all(Result::is_ok),
        token_id: token.id.clone(),
        secret: bytes::Bytes::copy_from_slice(token.secret()),
        wish: v1::Wish::from(choice.wish).into(),
        certificate_request: bytes::Bytes::copy_from_slice(request.der()),
        facts: Some(facts),
        may_rename: choice.name.is_none(),
        replace: choice.replace,
        wraps_keys: wrapping.is_some(),
        is_trial: nodectl_base::trial::is_enabled(),
    };

    let (joined, pinned) = joining::request(address, token, message).await?;
    drop(listeners);
    for warning in &joined.warnings {
        eprintln!("warning: {warning}");
    }

    let (server, authority) = pinned.found().context("the server did not identify itself")?;
    let node: NodeId = joined.node_id.parse().ok().context("the server issued an invalid ID")?;
    let credentials = request.into_credentials(joined.certificate.to_vec().into(), authority.clone())?;
    if credentials.identity().cluster != server.cluster || credentials.identity().id != node.0 {
        bail!("the server issued a certificate for a different identity");
    }

    claim.release();
    let dir = fresh_dir(&choice.data_dir, Some(node))?;
    let keyring = keys::create(&dir.path, wrapping)?;
    keyring.put_credentials(&credentials)?;

    if joined.raft_id.is_some() {
        let authority = Authority::from_parts(authority, &joined.authority_key)?;
        let key: [u8; 32] =
            joined.cluster_key[..].try_into().ok().context("the server sent no cluster key")?;
        keyring.put_server_keys(&authority, &ClusterKey(key))?;
    }

    if joined.name != name {
        eprintln!(
            "note: the cluster already has a node named {name}, so this one joined as {}; if the other is gone for good, remove it with `nodectl node rm {name}`",
            joined.name
        );
    }

    let mut settings = settings(choice, joined.name, advertise, joined.raft_id, false);
    let wide = joined.timing == i32::from(v1::Timing::Wan);
    settings.timing = if wide { "wan" } else { "lan" }.into();
    settings.servers = joined.servers.into_iter().map(|server| (server.node_id, server.addresses)).collect();
    settings.servers.remove(&node.to_string());
    settings.servers.entry(format!("{:032x}", server.id)).or_default();

    // The address that just worked is as good a hint as the ones the server advertises.
    let reached = settings.servers.entry(format!("{:032x}", server.id)).or_default();
    if !reached.contains(&address.to_string()) {
        reached.push(address.to_string());
    }
    settings.write(&dir.path)?;

    Ok(())
}

pub(crate) fn settings(
    choice: &Choice,
    name: String,
    advertise: SocketAddr,
    raft_id: Option<u64>,
    founder: bool,
) -> Settings {
    Settings {
        name,
        zone: choice.zone.clone(),
        pool: choice.pool.clone(),
        witness: choice.witness,
        listen: listen_address(choice.listen, advertise),
        container_subnet: choice.container_subnet.clone(),
        advertise,
        disk_floor: None,
        http: choice.http,
        https: choice.https,
        hop: listen_address(choice.hop, advertise),
        timing: if choice.wide { "wan" } else { "lan" }.into(),
        raft_id,
        founder,
        store_made: false,
        removed: false,
        certificate_life_s: choice.certificate_life.as_secs(),
        labels: choice.labels.clone(),
        servers: BTreeMap::new(),
    }
}

fn parent_of(dir: &Path) -> &Path {
    dir.ancestors().find(|directory| directory.is_dir()).unwrap_or(Path::new("/"))
}

pub(crate) fn check_empty(dir: &Path) -> anyhow::Result<()> {
    if super::restore::is_unfinished(dir) {
        bail!(
            "{} holds an unfinished restore: run `nodectl cluster restore --from` again, or delete the directory",
            dir.display()
        );
    }
    if dir.join("identity").exists() {
        bail!(
            "{} is in use: a standalone node (`nodectl dev`) cannot become a cluster node; \
             choose another directory with --data-dir",
            dir.display()
        );
    }
    if keyring_dir(dir).exists() {
        bail!(
            "an earlier setup in {} was interrupted: remove that directory and try again \
             (nothing was running yet)",
            dir.display()
        );
    }

    match data_dir::is_empty(dir) {
        Ok(true) => Ok(()),
        Ok(false) => Err(data_dir::Error::NotOurs { path: dir.to_owned() }.into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("could not read {}", dir.display())),
    }
}

pub(crate) fn fresh_dir(dir: &Path, node: Option<NodeId>) -> anyhow::Result<DataDir> {
    check_empty(dir)?;
    Ok(DataDir::open_as(dir, node)?)
}

pub(crate) fn withdraw(dir: DataDir) {
    let _ = std::fs::remove_dir_all(keyring_dir(&dir.path));
    let _ = std::fs::remove_file(dir.path.join("node.toml.new"));
    dir.withdraw();
}

/// The address to advertise: the chosen one, or else the local address of the route to the other nodes.
pub(crate) fn advertised(choice: &Choice, towards: Option<SocketAddr>) -> anyhow::Result<SocketAddr> {
    if let Some(chosen) = choice.advertise {
        if chosen.ip().is_unspecified() {
            bail!(
                "--advertise {chosen} is not reachable by other nodes: specify an address \
                 of this machine that is"
            );
        }
        return Ok(chosen);
    }
    if !choice.listen.ip().is_unspecified() {
        return Ok(choice.listen);
    }

    let alone = || {
        // Fall back to the only IPv4 address that other machines could reach.
        let mut all = nix::ifaddrs::getifaddrs().ok()?.filter_map(|interface| {
            let address = interface.address?.as_sockaddr_in()?.ip();
            let is_bridge = nodectl_runtime::network::is_container_bridge(&interface.interface_name);
            (!is_bridge && !address.is_loopback() && !address.is_link_local()).then_some(IpAddr::V4(address))
        });
        all.next().filter(|_| all.next().is_none())
    };
    let found = match towards {
        Some(peer) => source_address(peer).or_else(|| alone().filter(|_| peer.is_ipv4())),
        None => host_address::of_default_route().or_else(alone),
    };
    let ip = found.context("could not detect this machine's address: specify it with --advertise IP:PORT")?;
    Ok(SocketAddr::new(host_address::stable(ip)?, choice.listen.port()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn enrollment_requires_an_empty_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        check_empty(dir.path()).unwrap();
        check_empty(&dir.path().join("to be made")).unwrap();
        fs::write(dir.path().join("thesis.odt"), "").unwrap();
        let refused = check_empty(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("is not a nodectl data directory"), "{refused}");
    }
}
