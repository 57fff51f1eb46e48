//! An SSH server that accepts registered public keys and runs nothing but `git-receive-pack`.

use super::keys::fingerprint;
use super::{Destination, Error, Mode, Receiver, destination_of};
use nodectl_base::background;
use nodectl_controller::vault::Vault;
use nodectl_model::ids::TenantName;
use russh::keys::PrivateKey;
use russh::keys::ssh_key::private::Ed25519Keypair;
use russh::server::{
    Auth, ChannelOpenHandle, Config, Handler, Msg, PublicKeyOffer, Session, VerifiedPublicKey,
};
use russh::{Channel, ChannelId, MethodKind};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Includes the time to confirm the host key and type a passphrase.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// The time by which a connection can outlive its key.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The extended-data type of standard error (RFC 4254 §5.2).
const STDERR: u32 = 1;

/// Derived from the cluster key, so all servers share it, a restored cluster keeps it, and a rotation
/// replaces it.
pub fn host_key(vault: &Vault) -> PrivateKey {
    Ed25519Keypair::from_seed(&vault.derive_key("nodectl git ssh host key")).into()
}

#[derive(Clone)]
pub struct Server {
    vault: Vault,
    receiver: Arc<Receiver>,
}

impl Server {
    pub fn new(vault: &Vault, receiver: Arc<Receiver>) -> Self {
        Self { vault: vault.clone(), receiver }
    }

    fn config(&self) -> Config {
        let mut config = Config::default();
        config.methods = [MethodKind::PublicKey].as_slice().into();
        config.keys = vec![host_key(&self.vault)];
        // Keys cannot be guessed, and an agent may offer many before the right one.
        config.auth_rejection_time = Duration::from_millis(20);
        config.max_auth_attempts = 30;
        config.keepalive_interval = Some(Duration::from_secs(20));
        config
    }

    /// Serves one connection. Until the client has logged in, completing `evicted` closes it.
    pub async fn serve(
        self,
        stream: TcpStream,
        evicted: impl Future<Output = ()>,
    ) -> Result<(), russh::Error> {
        stream.set_nodelay(true)?;
        // The library's session task outlives its handle, and ends only with the socket.
        let socket = socket2::SockRef::from(&stream).try_clone()?;

        let (config, logged_in) = (Arc::new(self.config()), CancellationToken::new());
        let (key, accepted_key) = watch::channel(None);
        let connection = Connection {
            server: self.clone(),
            source: stream.peer_addr().ok().map(|address| address.ip()),
            logged_in: logged_in.clone(),
            key,
            channel: None,
            push: None,
        };
        let result = tokio::select! {
            ended = async { russh::server::run_stream(config, stream, connection).await?.await } => ended,
            Some(_) = logged_in.run_until_cancelled(tokio::time::timeout(LOGIN_TIMEOUT, evicted)) => Ok(()),
            () = self.until_revoked(accepted_key) => Ok(()),
        };
        let _ = socket.shutdown(std::net::Shutdown::Both);

        result
    }

    fn accepts(&self, fingerprint: &str) -> bool {
        self.receiver.gate().is_some_and(|gate| gate.accepts(fingerprint))
    }

    async fn until_revoked(&self, key: watch::Receiver<Option<String>>) {
        let is_revoked = || key.borrow().as_deref().is_some_and(|key| !self.accepts(key));
        while !is_revoked() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}

struct Connection {
    server: Server,
    source: Option<IpAddr>,
    logged_in: CancellationToken,
    /// The fingerprint of the key that logged in.
    key: watch::Sender<Option<String>>,
    /// Opened, and waiting for its command.
    channel: Option<Channel<Msg>>,
    push: Option<(ChannelId, AbortOnDropHandle<()>)>,
}

impl Handler for Connection {
    type Error = russh::Error;

    async fn auth_publickey_offered(
        &mut self,
        _: &str,
        offer: PublicKeyOffer<'_>,
    ) -> Result<Auth, Self::Error> {
        Ok(if self.server.accepts(&fingerprint(offer.public_key)) { Auth::Accept } else { Auth::reject() })
    }

    async fn auth_publickey(&mut self, _: &str, key: VerifiedPublicKey<'_>) -> Result<Auth, Self::Error> {
        let key = fingerprint(key.public_key);
        if !self.server.accepts(&key) {
            return Ok(Auth::reject());
        }
        self.key.send_replace(Some(key));
        Ok(Auth::Accept)
    }

    /// One channel at a time; a multiplexing client opens another connection when it is refused.
    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        self.logged_in.cancel();
        if self.channel.is_none() && self.push.as_ref().is_none_or(|(_, task)| task.is_finished()) {
            self.channel = Some(channel);
            reply.accept().await;
        }
        Ok(())
    }

    async fn channel_close(&mut self, id: ChannelId, _: &mut Session) -> Result<(), Self::Error> {
        self.channel.take_if(|channel| channel.id() == id);
        self.push.take_if(|(channel, _)| *channel == id);
        Ok(())
    }

    async fn shell_request(&mut self, id: ChannelId, session: &mut Session) -> Result<(), Self::Error> {
        self.exec_request(id, b"", session).await
    }

    async fn subsystem_request(
        &mut self,
        id: ChannelId,
        _: &str,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_failure(id)
    }

    async fn exec_request(
        &mut self,
        id: ChannelId,
        command: &[u8],
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        let key = self.key.borrow().clone();
        let Some((channel, key)) = self.channel.take_if(|channel| channel.id() == id).zip(key) else {
            return session.channel_failure(id);
        };
        let receiver = Arc::clone(&self.server.receiver);
        let task = background::spawn(push(receiver, key, self.source, parse_command(command), channel));
        self.push = Some((id, AbortOnDropHandle::new(task)));
        session.channel_success(id)
    }
}

/// The key never selects the tenant: anyone can register a public key, and would then receive the
/// source code that its holder pushes.
fn parse_command(command: &[u8]) -> Result<Destination, Error> {
    let words = shlex::split(&String::from_utf8_lossy(command)).unwrap_or_default();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["git-receive-pack", path] | ["git", "receive-pack", path] => {
            destination_of(path, &TenantName::default_tenant())
        }
        _ => Err(Error::Refused("your key is accepted, but this server supports only `git push`".into())),
    }
}

async fn push(
    receiver: Arc<Receiver>,
    key: String,
    source: Option<IpAddr>,
    destination: Result<Destination, Error>,
    channel: Channel<Msg>,
) {
    let (mut reader, writer) = channel.split();
    let (mut input, mut output) = (pin!(reader.make_reader()), pin!(writer.make_writer()));
    let receive = async {
        let gate = receiver.gate().ok_or_else(|| Error::Refused("the server is stopping".into()))?;
        let Destination { app, subdirectory } = destination?;
        let push = gate.admit(&key, app, source).await?;
        let repository = receiver.open(&push.app, &push.directory).await?;
        repository.receive(push, &subdirectory, Mode::Session, &mut input, &mut output).await
    };
    let result = receive.await;

    // These fail only if the client has gone.
    if let Err(error) = &result {
        let _ = writer.extended_data_bytes(STDERR, format!("error: {error}\n")).await;
    }

    let _ = writer.exit_status(result.is_err().into()).await;
    let _ = writer.eof().await;
    let _ = writer.close().await;
}
