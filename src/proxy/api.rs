//! Carries connections to the API port of a server: those of allowed containers to `api.nodectl.internal`, and the
//! dashboard's.
//!
//! A container's bytes are relayed unread, and the proxy shows no certificate for them. The server therefore treats the
//! container as it does any client on the network, which has no rights without a token.

use super::http::connection;
use super::http::headers::Peer;
use super::inside::Entered;
use super::worker::Worker;
use super::{stats, stream};
use nodectl_model::ids::AppKey;
use nodectl_model::ingress::api_callers::describe_denial;
use nodectl_model::routes::internal::{API_TLS_PORT, HTTP_PORT};
use nodectl_model::routes::policy::Caller;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// Stands for the API in [`Entered::number`]. No app has it.
pub const NUMBER: u16 = 0;
/// The next address is tried this long after the one before it.
const STAGGER: Duration = Duration::from_millis(150);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps a flood from displacing the handshakes of nodes on the API port.
static HANDSHAKES: Semaphore = Semaphore::const_new(16);

/// Serves a container's connection for as long as its verdict stays. A denied client that kept its connection would
/// otherwise never notice that it has been allowed.
pub fn take(worker: &Rc<Worker>, client: TcpStream, entered: Entered, port: u16) {
    worker.spawn_connection(move |registration, watched, signals| async move {
        let worker = Rc::clone(&registration.worker);
        let Some(caller) = entered.wait_for_caller(&worker).await else { return stream::cut(&client) };
        let is_allowed = worker.edge().api.admits(&caller);

        let serve = async {
            if is_allowed {
                watched.becomes_raw();
                if let Err(error) = relay(&worker, client, port).await {
                    tracing::debug!(%error, "could not relay a connection to the API");
                }
                drop((entered, registration));
            } else if port == HTTP_PORT {
                // Its requests get `denial` as their response.
                let peer = Peer::new(entered.address());
                connection::serve(registration, client, peer, Some(entered), watched, signals).await;
            } else {
                stats::count(&worker.denied, 1);
                stream::cut(&client);
            }
        };
        tokio::select! {
            biased;
            () = verdict_changes(&worker, &caller, is_allowed) => {}
            () = Box::pin(serve) => {}
        }
    });
}

/// Counts a denied request, and returns the reason.
pub fn denial(worker: &Worker, entered: &Entered) -> String {
    stats::count(&worker.denied, 1);
    match entered.caller(&worker.callers) {
        Some(Caller { tenant, app: Some(app), is_rehearsal: false, .. }) => {
            describe_denial(&AppKey { tenant: tenant.clone(), app: app.clone() })
        }
        _ => "builds and rehearsals never reach the API".to_owned(),
    }
}

/// Connects to the first server with which `handshake` succeeds.
pub async fn connect<T, F: Future<Output = io::Result<T>>>(
    servers: &[String],
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T> {
    if servers.is_empty() {
        return Err(io::Error::other("no server has an address"));
    }

    let handshake = &handshake;
    let attempts = servers.iter().zip(0_u32..).map(|(address, earlier)| {
        Box::pin(async move {
            if earlier > 0 {
                tokio::time::sleep(STAGGER * earlier).await;
            }
            let stream = TcpStream::connect(address.as_str()).await?;
            stream.set_nodelay(true)?;
            handshake(stream).await
        })
    });

    let first = async {
        let _permit = HANDSHAKES.acquire().await;
        futures_util::future::select_ok(attempts).await.map(|(stream, _)| stream)
    };
    tokio::time::timeout(CONNECT_TIMEOUT, first).await?
}

async fn relay(worker: &Worker, mut client: TcpStream, port: u16) -> io::Result<()> {
    let servers = worker.edge().api.servers.clone();
    match port {
        HTTP_PORT => {
            let tls = worker.hops.tls().ok_or_else(|| io::Error::other("the proxy has no identity yet"))?;
            let mut server = connect(&servers, |stream| tls.connect_anonymously(stream)).await?;
            copy_bidirectional(&mut client, &mut server).await?;
        }
        API_TLS_PORT => {
            let mut server =
                connect(&servers, |stream| std::future::ready(stream::configure(stream))).await?;
            copy_bidirectional(&mut client, &mut server).await?;
            stream::ends_well(&server);
        }
        _ => stream::cut(&client),
    }
    Ok(())
}

async fn verdict_changes(worker: &Worker, caller: &Caller, was_allowed: bool) {
    loop {
        let changed = worker.policy_changed.notified();
        if worker.edge().api.admits(caller) != was_allowed {
            return;
        }
        changed.await;
    }
}
