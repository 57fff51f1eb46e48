//! Connects to a node on first use, over a Unix socket or the mesh, and explains connection errors.

pub(super) mod address;
mod channel;
pub(super) mod follow;
pub(super) mod login;
pub(super) mod operation;
pub(super) mod resolve;
pub(super) mod retry;
mod server_choice;
pub(super) mod shared_socket;
pub(super) mod upload;

use super::failure::{Failure, from_status};
use address::Address;
pub use channel::Channel;
use futures_util::future::BoxFuture;
use login::{Contexts, Login};
use nodectl_base::errors::root_cause;
use nodectl_pki::{Credentials, mesh};
use nodectl_proto::v1::access_client::AccessClient;
use nodectl_proto::v1::apps_client::AppsClient;
use nodectl_proto::v1::cluster_client::ClusterClient;
use nodectl_proto::v1::config_client::ConfigClient;
use nodectl_proto::v1::edits_client::EditsClient;
use nodectl_proto::v1::events_client::EventsClient;
use nodectl_proto::v1::images_client::ImagesClient;
use nodectl_proto::v1::ingress_client::IngressClient;
use nodectl_proto::v1::instances_client::InstancesClient;
use nodectl_proto::v1::login_keys_client::LoginKeysClient;
use nodectl_proto::v1::nodes_client::NodesClient;
use nodectl_proto::v1::registry_client::RegistryClient;
use nodectl_proto::v1::secrets_client::SecretsClient;
use nodectl_proto::v1::ssh_keys_client::SshKeysClient;
use nodectl_proto::v1::tokens_client::TokensClient;
use nodectl_proto::v1::tunnels_client::TunnelsClient;
use nodectl_proto::v1::volume_lifecycle_client::VolumeLifecycleClient;
use nodectl_proto::v1::volumes_client::VolumesClient;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tonic::transport;

/// Timeout for requests that only read or change the state. Long enough to cover an election.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// Timeout for re-encrypting all secrets, which takes one Raft round per half megabyte.
pub const RESEAL_WITHIN: Duration = Duration::from_secs(15 * 60);

/// The connection settings. Cheap to create; connects on demand.
#[derive(Clone, Debug)]
pub struct Client {
    given: Option<String>,
    context: Option<String>,
    tenant: Option<String>,
    /// Set by [`Client::connected`].
    shared: Option<Box<Channel>>,
}

impl Client {
    pub fn new(given: Option<String>) -> Self {
        Self::selecting(given, None, None)
    }

    /// A client for the global options `--addr`, `--context` and `--tenant`.
    pub(super) fn selecting(given: Option<String>, context: Option<String>, tenant: Option<String>) -> Self {
        Self { given, context, tenant, shared: None }
    }

    /// The global options that make another process of this program use the same client.
    pub(super) fn global_options(&self) -> Vec<String> {
        let options = [("addr", &self.given), ("context", &self.context), ("tenant", &self.tenant)];
        options
            .into_iter()
            .filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)))
            .collect()
    }

    /// A client whose requests share one connection, for a command that makes hundreds.
    pub(super) async fn connected(&self) -> anyhow::Result<Self> {
        Ok(Self { shared: Some(Box::new(self.channel().await?)), ..self.clone() })
    }

    /// The same cluster, in another tenant.
    pub(super) fn with_tenant(&self, tenant: impl Into<String>) -> Self {
        Self { tenant: Some(tenant.into()), shared: None, ..self.clone() }
    }

    /// Another cluster. `--tenant` still applies, and so does a socket for the local node.
    pub(super) fn with_context(&self, context: &str) -> Self {
        let given =
            self.given.clone().filter(|given| context == login::LOCAL && given.starts_with("unix://"));
        Self { given, context: Some(context.to_owned()), tenant: self.tenant.clone(), shared: None }
    }

    /// The context from `--context`, else the current one.
    pub(super) fn context(&self) -> String {
        self.context.clone().unwrap_or_else(|| Contexts::of_user().current())
    }

    pub(super) fn given_context(&self) -> Option<&str> {
        self.context.as_deref()
    }

    pub(super) fn given_address(&self) -> Option<&str> {
        self.given.as_deref()
    }

    pub(super) fn has_given_address(&self) -> bool {
        self.given.is_some()
    }

    /// The tenant from `--tenant` or its variable.
    pub(super) fn given_tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// The given tenant, else the one saved in the login. With `None`, the server chooses.
    pub(super) fn tenant(&self) -> anyhow::Result<Option<String>> {
        Ok(self.tenant_at(&self.address()?))
    }

    fn tenant_at(&self, address: &Address) -> Option<String> {
        self.tenant.clone().or_else(|| match address {
            Address::Mesh { login, .. } => login.tenant.clone(),
            Address::Socket { .. } => None,
        })
    }

    /// Whether the client connects to a cluster over the mesh, and not to a local socket.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn is_far(&self) -> anyhow::Result<bool> {
        Ok(matches!(self.address()?, Address::Mesh { .. }))
    }

    pub async fn apps(&self) -> anyhow::Result<AppsClient<Channel>> {
        Ok(AppsClient::new(self.channel().await?).max_decoding_message_size(nodectl_proto::STATUS_BYTES_MAX))
    }
    pub async fn instances(&self) -> anyhow::Result<InstancesClient<Channel>> {
        Ok(InstancesClient::new(self.channel().await?))
    }
    pub async fn edits(&self) -> anyhow::Result<EditsClient<Channel>> {
        Ok(EditsClient::new(self.channel().await?))
    }
    pub async fn tunnels(&self) -> anyhow::Result<TunnelsClient<Channel>> {
        Ok(TunnelsClient::new(self.channel().await?))
    }
    pub async fn images(&self) -> anyhow::Result<ImagesClient<Channel>> {
        Ok(ImagesClient::new(self.channel().await?))
    }
    pub async fn registry(&self) -> anyhow::Result<RegistryClient<Channel>> {
        Ok(RegistryClient::new(self.channel().await?))
    }
    pub async fn nodes(&self) -> anyhow::Result<NodesClient<Channel>> {
        Ok(NodesClient::new(self.channel().await?))
    }
    pub async fn cluster(&self) -> anyhow::Result<ClusterClient<Channel>> {
        Ok(ClusterClient::new(self.channel().await?))
    }
    pub async fn tokens(&self) -> anyhow::Result<TokensClient<Channel>> {
        Ok(TokensClient::new(self.channel().await?))
    }
    pub async fn volumes(&self) -> anyhow::Result<VolumesClient<Channel>> {
        Ok(VolumesClient::new(self.channel().await?))
    }
    pub async fn volume_lifecycle(&self) -> anyhow::Result<VolumeLifecycleClient<Channel>> {
        Ok(VolumeLifecycleClient::new(self.channel().await?))
    }
    pub async fn config(&self) -> anyhow::Result<ConfigClient<Channel>> {
        Ok(ConfigClient::new(self.channel().await?))
    }
    pub async fn secrets(&self) -> anyhow::Result<SecretsClient<Channel>> {
        Ok(SecretsClient::new(self.channel().await?)
            .max_decoding_message_size(nodectl_proto::STATUS_BYTES_MAX))
    }
    pub async fn ingress(&self) -> anyhow::Result<IngressClient<Channel>> {
        Ok(IngressClient::new(self.channel().await?))
    }
    pub async fn ssh_keys(&self) -> anyhow::Result<SshKeysClient<Channel>> {
        Ok(SshKeysClient::new(self.channel().await?))
    }
    pub async fn events(&self) -> anyhow::Result<EventsClient<Channel>> {
        Ok(EventsClient::new(self.channel().await?))
    }

    /// Resolves the address to connect to.
    pub fn address(&self) -> anyhow::Result<Address> {
        address::resolve(self.given.as_deref(), self.context.as_deref())
    }

    /// Renews the login now. Does nothing for a local socket.
    pub(super) async fn renew_login(&self) -> anyhow::Result<()> {
        if let Address::Mesh { addresses, login } = self.address()? {
            renew(&by_mesh(addresses, &login).await?, &login, Proof::Certificate).await?;
        }
        Ok(())
    }

    /// Boxed, because every command awaits it and would otherwise get its own copy of the code.
    pub(super) fn channel(&self) -> BoxFuture<'_, anyhow::Result<Channel>> {
        Box::pin(self.open_channel())
    }

    async fn open_channel(&self) -> anyhow::Result<Channel> {
        if let Some(channel) = &self.shared {
            return Ok(Channel::clone(channel));
        }

        let address = self.address()?;
        let tenant = self.tenant_at(&address).map(http::HeaderValue::try_from).transpose()?;
        // An address that was given may be that of a restored copy of the cluster.
        let address_book = match &address {
            Address::Mesh { login, .. } if self.given.as_deref().is_none_or(str::is_empty) => {
                Some(login.address_book())
            }
            _ => None,
        };
        let transport = match address {
            Address::Socket { socket, named } => by_socket(socket, named).await?,
            Address::Mesh { addresses, login } => by_mesh(addresses, &login).await?,
        };
        Ok(Channel::new(transport, tenant, address_book))
    }
}

async fn by_socket(socket: PathBuf, named: bool) -> anyhow::Result<transport::Channel> {
    // Connect directly first to get a precise error; tonic reports only "transport error".
    let first = connect(&socket).await.map_err(|error| unreachable(&socket, named, &error))?;
    let mut first = Some(first);
    let connector = tower::service_fn(move |_| {
        let first = first.take();
        let socket = socket.clone();
        async move {
            let stream = match first {
                Some(stream) => stream,
                None => connect(&socket).await?,
            };
            Ok::<_, io::Error>(mesh::transport(stream))
        }
    });

    let endpoint = mesh::client_endpoint()
        .max_frame_size(nodectl_base::http2::LOCAL_FRAME_BYTES)
        .http2_keep_alive_interval(Duration::from_secs(20))
        .keep_alive_timeout(Duration::from_secs(20));
    endpoint.connect_with_connector(connector).await.map_err(|error| {
        Failure::new(format!("could not communicate with the node: {}", root_cause(&error)))
            .kind(tonic::Code::Unavailable)
            .into()
    })
}

/// Connects to a healthy server. Renews the login well before it expires, and after a key rotation.
async fn by_mesh(addresses: Vec<String>, login: &Login) -> anyhow::Result<transport::Channel> {
    let unreachable = |error: nodectl_pki::Error| {
        Failure::new(format!("could not reach any server: {error}")).kind(tonic::Code::Unavailable).hint(
            format!(
                "tried {}; if they moved, or your login was revoked: nodectl login ADDR --token …",
                addresses.join(", ")
            ),
        )
    };
    let channel = server_choice::connect(&addresses, &login.credentials).await.map_err(unreachable)?;
    let Some(channel) = channel else {
        let channel =
            mesh::anonymous_channel(addresses.clone(), &login.credentials).await.map_err(unreachable)?;
        let renewed = renew(&channel, login, Proof::Key).await?;
        return Ok(mesh::channel_to_any(addresses.clone(), &renewed).await.map_err(unreachable)?);
    };

    let now = super::output::units::now_ms();
    let (from, until) = (login.credentials.not_before().unix_ms, login.credentials.not_after().unix_ms);
    if (from..=from + until.saturating_sub(from) / 2).contains(&now) {
        return Ok(channel);
    }

    // If the renewal fails, the next connection retries it.
    match renew(&channel, login, Proof::Certificate).await {
        // A certificate that has expired, or was dated by a clock that ran ahead, is good only for its renewal.
        Ok(renewed) if !(from..=until).contains(&now) => {
            Ok(mesh::channel_to_any(addresses, &renewed).await.unwrap_or(channel))
        }
        _ => Ok(channel),
    }
}

/// The way in which a login identifies itself for a renewal.
enum Proof {
    Certificate,
    /// Its certificate is of a former CA.
    Key,
}

/// Keeps the login's key, which the cluster has registered.
async fn renew(channel: &transport::Channel, login: &Login, proof: Proof) -> anyhow::Result<Credentials> {
    let own = nodectl_pki::Request::for_key_of(&login.credentials)?;
    let message = request(nodectl_proto::v1::RenewRequest {
        certificate_request: bytes::Bytes::copy_from_slice(own.der()),
        proxy: false,
    });
    let reply = match proof {
        Proof::Certificate => AccessClient::new(channel.clone()).renew(message).await,
        Proof::Key => LoginKeysClient::new(channel.clone()).renew(message).await,
    };
    let reply = reply.map_err(from_status)?.into_inner();

    let renewed = own.into_credentials(reply.certificate.to_vec().into(), reply.authority.to_vec().into())?;
    // A login on a read-only file system is renewed for each command.
    let _ = login.renewed(&renewed);
    Ok(renewed)
}

/// Creates a request with the default timeout.
pub fn request<T>(message: T) -> tonic::Request<T> {
    request_within(message, ANSWER_WITHIN)
}

/// Creates a request with a custom timeout.
pub fn request_within<T>(message: T, deadline: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline);
    request
}

pub(crate) async fn is_listening(socket: &Path) -> bool {
    connect(socket).await.is_ok()
}

/// Connects to a Unix socket. A path too long for the 108 bytes of a socket address is reached by opening its
/// directory and connecting through `/proc/self/fd`.
pub(crate) async fn connect(socket: &Path) -> io::Result<UnixStream> {
    const LONGEST: usize = 107;
    if socket.as_os_str().len() <= LONGEST {
        return UnixStream::connect(socket).await;
    }
    connect_far(socket).await
}

#[cfg(target_os = "linux")]
async fn connect_far(socket: &Path) -> io::Result<UnixStream> {
    use rustix::fs::{Mode, OFlags};
    use std::os::fd::AsRawFd;
    let (Some(parent), Some(name)) = (socket.parent(), socket.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let dir = rustix::fs::open(parent, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let short = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name);
    UnixStream::connect(short).await
}

#[cfg(not(target_os = "linux"))]
async fn connect_far(socket: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(socket).await
}

fn unreachable(socket: &Path, named: bool, error: &io::Error) -> anyhow::Error {
    let at = socket.display();
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            let failure = Failure::new(format!("no node is listening at unix://{at}"));
            if let Some(hint) = crate::commands::nodes::service::hint::for_silent_socket(socket, named) {
                failure.hint(hint)
            } else if named {
                failure.hint(
                    "start a node in another terminal: `nodectl dev --data-dir DIR`\nor, \
                     on a worker (workers have no socket): `nodectl login ADDR --token …`",
                )
            } else {
                let mut hint = "start one in another terminal: `nodectl dev`\nor log in to a cluster \
                 (required on a worker): `nodectl login ADDR --token …`\nor, if it uses another data \
                 directory: NODECTL_ADDR=unix://DIR/api.sock"
                    .to_owned();
                if !rustix::process::geteuid().is_root() {
                    hint.push_str("\nor, if root started it: run this with sudo");
                }
                failure.hint(hint)
            }
        }
        io::ErrorKind::PermissionDenied if socket == Path::new(nodectl_base::shared_socket::OF_GROUP) => {
            Failure::new(format!("permission denied on the service's socket unix://{at}")).hint(
                "use sudo, or join the group nodectl, which is as powerful as root:\n\
                 `sudo usermod -aG nodectl $USER`, then log in again",
            )
        }
        io::ErrorKind::PermissionDenied => {
            Failure::new(format!("permission denied on the node's socket unix://{at}"))
                .hint("run as the user that started the node (with sudo, if that was root)")
        }
        _ => Failure::new(format!("could not connect to unix://{at}: {error}"))
            .hint("check the path: the socket is api.sock in the node's data directory"),
    }
    .kind(match error.kind() {
        io::ErrorKind::PermissionDenied => tonic::Code::PermissionDenied,
        _ => tonic::Code::Unavailable,
    })
    .into()
}
