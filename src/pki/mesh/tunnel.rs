//! A worker relays connections meant for a server byte by byte, before any handshake. TLS runs between the
//! caller and the server, so the worker can neither read the traffic nor impersonate the caller. A caller
//! that wants the worker itself says so in its TLS server name (RFC 6066); all others, such as registry
//! clients, are relayed.

use super::accept::Servers;
use super::dial::first_of;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// The TLS server name that requests any server.
pub const ANY_SERVER: &str = crate::SERVERS;
/// The TLS server name that requests the dialled node itself.
pub const THIS_NODE: &str = "node.nodectl.invalid";

/// Large enough for a TLS ClientHello.
const HELLO_MAX: usize = 16 << 10;
const CONNECT: Duration = Duration::from_secs(2);
/// Delay before trying all servers again.
const AGAIN: Duration = Duration::from_millis(150);
/// Total time to find a server that accepts the connection, while the caller waits.
const PATIENCE: Duration = Duration::from_secs(4);

/// Whether the ClientHello asks for a server. Only peeks, so the bytes stay in the stream.
pub(super) async fn wants_a_server(stream: &TcpStream) -> std::io::Result<bool> {
    let mut bytes = vec![0; HELLO_MAX];
    let mut before = 0;
    loop {
        let read = stream.peek(&mut bytes).await?;
        if read == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }

        if read > before {
            let mut acceptor = rustls::server::Acceptor::default();
            let mut hello = &bytes[..read];
            // Each call takes at most 4 KiB, which post-quantum key shares can exceed.
            while !hello.is_empty() {
                acceptor.read_tls(&mut hello)?;
            }

            match acceptor.accept() {
                Ok(Some(accepted)) => return Ok(accepted.client_hello().server_name() != Some(THIS_NODE)),
                Ok(None) => {}
                Err((error, _)) => return Err(std::io::Error::other(error)),
            }

            if read == HELLO_MAX {
                return Ok(false);
            }
            before = read;
        }

        // `peek` would return the same bytes at once, so wait for more.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Relays the stream to the first server that accepts a connection, until the server closes it.
pub async fn pass_on(mut stream: TcpStream, servers: Servers) {
    let Ok(mut far) = tokio::time::timeout(PATIENCE, reach(servers)).await else {
        return;
    };

    let _ = far.set_nodelay(true);
    if let Err(error) = [&stream, &far].into_iter().try_for_each(super::keepalive::enable) {
        tracing::debug!(%error, "could not enable keepalives on a relayed connection");
    }
    let caller_lost = super::keepalive::peer_lost(&stream);
    let server_lost = super::keepalive::peer_lost(&far);
    let ((mut from, mut to), (mut back, mut there)) = (stream.split(), far.split());
    // Stop when the server closes. Otherwise a caller that never closes could keep both sockets open.
    tokio::select! {
        () = caller_lost => {}
        () = server_lost => {}
        _ = tokio::io::copy(&mut back, &mut to) => {}
        _ = async {
            let _ = tokio::io::copy(&mut from, &mut there).await;
            let _ = there.shutdown().await;
            std::future::pending::<()>().await;
        } => {}
    }
}

/// Connects to the first server that responds. Retries if none does, as just after a partition heals.
async fn reach(servers: Servers) -> TcpStream {
    loop {
        match first_of(&servers(), CONNECT, TcpStream::connect).await {
            Ok(stream) => return stream,
            Err(error) => tracing::debug!(%error, "no server is available to relay the connection"),
        }
        tokio::time::sleep(AGAIN).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn server_name_is_read_from_a_hello_of_several_packets() {
        for (name, is_relayed) in [(THIS_NODE, false), (ANY_SERVER, true)] {
            let mut config = crate::joining_config([0; 32]).unwrap().0;
            config.alpn_protocols = vec![vec![b'x'; 200]; 20];
            let mut client =
                rustls::ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();
            let mut hello = Vec::new();
            client.write_tls(&mut hello).unwrap();
            assert!(hello.len() > 5000);

            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let send = async {
                for packet in hello.chunks(1200) {
                    caller.write_all(packet).await.unwrap();
                    tokio::task::yield_now().await;
                }
            };
            let peek = tokio::time::timeout(Duration::from_secs(30), wants_a_server(&stream));
            let ((), wanted) = tokio::join!(send, peek);
            assert_eq!(wanted.unwrap().unwrap(), is_relayed);
        }
    }

    /// As just after a partition heals: a brief outage does not drop the caller.
    #[tokio::test]
    async fn tunnel_retries_until_the_server_is_reachable() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let caller = TcpStream::connect(listener.local_addr().expect("bound"));
        let (caller, accepted) = tokio::join!(caller, listener.accept());
        let (mut caller, (stream, _)) = (caller.expect("connected"), accepted.expect("accepted"));

        // Ports that were free a moment ago; nothing listens on the first.
        let mut addresses = Vec::new();
        for _ in 0..2 {
            let free = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            addresses.push(free.local_addr().expect("bound").to_string());
        }

        let later = addresses[1].clone();
        let servers: Servers = Arc::new(move || addresses.clone());
        let passing = tokio::spawn(pass_on(stream, servers));
        tokio::time::sleep(AGAIN * 2).await;
        assert!(!passing.is_finished(), "given up at once");

        let server = TcpListener::bind(later).await.expect("still free");
        let (mut far, _) = server.accept().await.expect("reached");
        caller.write_all(b"hello").await.expect("sent");

        let mut received = [0; 5];
        far.read_exact(&mut received).await.expect("passed on");
        assert_eq!(&received, b"hello");
        drop(far);
        passing.await.expect("ends with the server's end");
    }
}
