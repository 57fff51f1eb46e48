//! A connection that breaks while a node joins: the server has let it in, and the node has not heard so.

use super::witness::node;
use crate::harness::on_own_network;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// Passes connections on to a server; the first breaks after so many bytes of the server's.
struct Line {
    connections: AtomicUsize,
    /// Bytes of the server's on the first, which is the joining.
    sent_bytes: AtomicUsize,
    breaks_after: usize,
}

impl Line {
    fn new(from: &str, to: &'static str, breaks_after: usize) -> Arc<Line> {
        let listener = TcpListener::bind(from).expect("a free address");
        let line = Arc::new(Line { connections: 0.into(), sent_bytes: 0.into(), breaks_after });
        let ours = line.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (line, is_first) = (ours.clone(), ours.connections.fetch_add(1, SeqCst) == 0);
                let server = TcpStream::connect(to).expect("the server listens");
                std::thread::spawn(move || {
                    let sent_bytes =
                        pass(client, server, if is_first { line.breaks_after } else { usize::MAX });
                    if is_first {
                        line.sent_bytes.store(sent_bytes, SeqCst);
                    }
                });
            }
        });

        line
    }
}

/// Until either ends, or the server has said as much as it may; how much it said.
fn pass(mut client: TcpStream, mut server: TcpStream, most: usize) -> usize {
    let (mut from, mut to) = (client.try_clone().expect("a copy"), server.try_clone().expect("a copy"));
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    });

    let (mut sent_bytes, mut piece) = (0, [0; 512]);
    while let Ok(length @ 1..) = server.read(&mut piece) {
        let length = length.min(most - sent_bytes);
        sent_bytes += length;
        if client.write_all(&piece[..length]).is_err() || sent_bytes == most {
            break;
        }
    }

    let _ = client.shutdown(Shutdown::Both);
    let _ = server.shutdown(Shutdown::Both);
    sent_bytes
}

#[test]
fn retried_join_consumes_one_token_use() {
    on_own_network(|| {
        let mut first = node(1, &["init", "--zone", "a"]);
        let join = |n: u8, through: &str| {
            let token = first.json(&["user", "token", "add", "--kind", "server", "--uses", "1"]);
            let token = token["token"].as_str().expect("a token");
            node(n, &["join", through, "--token", token, "--zone", "b"])
        };
        let whole = Line::new("127.0.0.8:7400", "127.0.0.1:7400", usize::MAX);
        let mut second = join(2, "127.0.0.8");

        // In the midst of the answer, which is the last and the longest thing that is said.
        let broken = Line::new("127.0.0.9:7400", "127.0.0.1:7400", whole.sent_bytes.load(SeqCst) - 1000);
        let mut third = join(3, "127.0.0.9");
        assert_eq!(broken.sent_bytes.load(SeqCst), broken.breaks_after, "the first broke off");

        let nodes = first.json(&["node", "ls"]);
        assert_eq!(nodes["nodes"].as_array().expect("nodes").len(), 3, "{nodes}");
        for node in [&mut third, &mut second, &mut first] {
            assert!(node.interrupt().success());
        }
    });
}
