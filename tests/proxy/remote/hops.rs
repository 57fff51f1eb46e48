//! Requests for instances on other nodes: what goes in at one proxy comes out at another.

use crate::mesh::*;
use crate::support::*;
use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use nodectl_model::ids::InstanceId;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// An app on the second node, asked for by the first.
async fn pair() -> (App, Mesh) {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;
    (app, mesh)
}

/// Requests that the owner has in flight for instance 1.
async fn in_flight(mesh: &Mesh) -> u64 {
    let stats = mesh.proxies[1].supervisor().stats().await.unwrap();
    stats.instances[&(InstanceId(1), 0)].in_flight
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_proxies_to_a_remote_instance() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b", "c"]).await;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;

    for at in 0..3 {
        let mut client = client(mesh.address(at)).await;
        for method in ["GET", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"] {
            let sent = request(method, "shop.localhost", "/x", empty());
            let response = fetch(&mut client, sent).await.unwrap();
            assert_eq!(response, (StatusCode::OK, "one".into()), "{method} by {at}");
        }
    }
    assert_eq!(app.seen(), 18);

    let stats = mesh.proxies[0].supervisor().stats().await.unwrap();
    assert_eq!(stats.services[&key("shop")].by_class, [0, 6, 0, 0, 0]);
    assert!(stats.instances.is_empty(), "instances are counted where they are");

    let stats = mesh.proxies[1].supervisor().stats().await.unwrap();
    assert_eq!(stats.instances[&(InstanceId(1), 0)].requests, 18);
    assert_eq!(stats.services[&key("shop")].by_class, [0, 6, 0, 0, 0], "hops are counted where they came in");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_of_every_size_arrive_whole_both_ways() {
    let (_app, mesh) = pair().await;
    let mut client = client(mesh.address(0)).await;
    for size in [0, 1, 1000, 65_535, 65_536, 262_144, 262_145, 400_000, 5_000_000] {
        let body: Vec<u8> = (0..size).map(|i| (i % 251) as u8).collect();
        for framed in [true, false] {
            let sent = if framed {
                full(body.clone())
            } else {
                let pieces: Vec<_> =
                    body.chunks(50_000).map(|c| Ok(Frame::data(Bytes::copy_from_slice(c)))).collect();
                StreamBody::new(tokio_stream::iter(pieces)).boxed()
            };

            client.ready().await.unwrap();
            let response =
                client.send_request(request("POST", "shop.localhost", "/echo", sent)).await.unwrap();
            assert_eq!(response.status(), StatusCode::OK);

            let back = response.into_body().collect().await.unwrap().to_bytes();
            assert!(back == body, "{size} bytes came back as {}", back.len());
        }
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backend_sees_the_client_address_and_no_hop_headers() {
    let (app, mut mesh) = pair().await;
    let apps: &[(&str, &[Listed])] = &[("shop", &[(1, 1, app.address)])];
    mesh.serve_changed(0, apps, |table| table.rules[0].host = Some("shop.test".into())).await;

    let seen = raw(
        mesh.address(0),
        b"GET http://shop.test:99/headers?q=1 HTTP/1.1\r\nHost: ignored\r\n\
          X-Forwarded-For: 6.6.6.6\r\nNodectl-Hop: 6.6\r\nnodectl_hop: 6.6\r\nnodectl-upgrade: 6.6\r\n\
          X-Secret: 1\r\nConnection: close, X-Secret\r\nCookie: a=1\r\nTE: trailers\r\nX-Kept: yes\r\n\r\n",
    )
    .await;
    let (_, seen) = seen.split_once("\r\n\r\n").unwrap();
    for line in [
        "GET /headers?q=1\n",
        "host: shop.test:99\n",
        "x-forwarded-for: 127.0.0.1\n",
        "x-forwarded-proto: http\n",
        "x-forwarded-host: shop.test:99\n",
        "x-real-ip: 127.0.0.1\n",
        "forwarded: for=127.0.0.1;proto=http\n",
        "cookie: a=1\n",
        "te: trailers\n",
        "x-kept: yes\n",
    ] {
        assert!(seen.contains(line), "{line:?} in {seen}");
    }

    assert!(!seen.contains("6.6") && !seen.contains("x-secret") && !seen.contains("nodectl"), "{seen}");
    assert_eq!(seen.matches("x-request-id: ").count(), 1, "{seen}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn internal_headers_are_stripped_from_responses() {
    let (_app, mesh) = pair().await;
    for at in 0..2 {
        let response = get(mesh.address(at), "shop.localhost", "/forged").await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("one"), "{response}");
        assert!(!response.contains("nodectl") && response.contains("x-kept: yes"), "{response}");
    }

    // Nor does what the owner really says.
    let _ = mesh.proxies[1].supervisor().close_gate(InstanceId(1), 0, DEADLINE).await.unwrap();
    let response = get(mesh.address(0), "shop.localhost", "/").await;
    assert!(response.starts_with("HTTP/1.1 503 ") && !response.contains("nodectl-"), "{response}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodyless_responses_pass_unchanged() {
    let (_app, mesh) = pair().await;
    for at in [1, 0] {
        for (sent, status, has) in [
            ("HEAD / HTTP/1.1\r\nHost: shop.localhost", "200", "content-length: 3\r\n"),
            ("GET /empty HTTP/1.1\r\nHost: shop.localhost", "204", ""),
            ("GET /unchanged HTTP/1.1\r\nHost: shop.localhost", "304", "etag: \"x\"\r\n"),
            ("OPTIONS * HTTP/1.1\r\nHost: shop.localhost", "200", "content-length: 3\r\n"),
            ("DELETE /empty HTTP/1.1\r\nHost: shop.localhost", "204", ""),
        ] {
            let response =
                raw(mesh.address(at), format!("{sent}\r\nConnection: close\r\n\r\n").as_bytes()).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{sent} by {at}: {response}");
            assert!(response.contains(has), "{sent} by {at}: {response}");
        }
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bidirectional_streams_trailers_and_early_responses_cross_a_hop() {
    let (_app, mesh) = pair().await;
    let mut client = client(mesh.address(0)).await;
    // Like a bidirectional gRPC call.
    let (send, receive) = tokio::sync::mpsc::channel(1);
    let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(receive)).boxed();
    let call = client.send_request(request("POST", "shop.localhost", "/echo", body));
    let chunk = |number: u32| Ok(Frame::data(Bytes::from(format!("chunk {number}"))));
    send.send(chunk(0)).await.unwrap();
    let mut echoed = call.await.unwrap().into_body();
    for number in 0..20 {
        let frame = tokio::time::timeout(DEADLINE, echoed.frame()).await.unwrap().unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), Bytes::from(format!("chunk {number}")));
        if number < 19 {
            send.send(chunk(number + 1)).await.unwrap();
        }
    }
    drop(send);
    assert!(tokio::time::timeout(DEADLINE, echoed.frame()).await.unwrap().is_none());

    let mut message = request("GET", "shop.localhost", "/trailers", empty());
    message.headers_mut().insert("te", HeaderValue::from_static("trailers"));
    client.ready().await.unwrap();
    let collected = client.send_request(message).await.unwrap().into_body().collect().await.unwrap();
    let trailers = collected.trailers().unwrap();
    assert_eq!((&trailers["grpc-status"], trailers.len()), (&HeaderValue::from_static("0"), 1));
    assert_eq!(collected.to_bytes(), "body");

    // The answer comes while most of the body has not been sent, and arrives whole.
    for _ in 0..5 {
        let mut stream = TcpStream::connect(mesh.address(0)).await.unwrap();
        let head = "POST /early HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: 8000000\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        let (mut read, mut write) = stream.into_split();
        // The task returns its half, because dropping it would tell the proxy that the client has left.
        let upload = tokio::spawn(async move { (write.write_all(&vec![b'x'; 8_000_000]).await, write) });
        let mut response = Vec::new();
        while response.iter().filter(|b| **b == b'e').count() < 1 << 20 {
            let mut buffer = vec![0; 65_536];
            let length = tokio::time::timeout(DEADLINE, read.read(&mut buffer)).await.unwrap().unwrap();
            assert!(length > 0, "cut off after {} bytes", response.len());
            response.extend_from_slice(&buffer[..length]);
        }
        assert!(response.starts_with(b"HTTP/1.1 200 "));
        upload.abort();
    }
    until("nothing is in flight", async || in_flight(&mesh).await == 0).await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_connections_forward_half_close_and_reset() {
    let (_app, mesh) = pair().await;
    for protocol in ["websocket", "something/9"] {
        let mut stream = TcpStream::connect(mesh.address(0)).await.unwrap();
        let head = format!(
            "GET /upgrade HTTP/1.1\r\nHost: shop.localhost\r\nConnection: keep-alive, Upgrade\r\nUpgrade: {protocol}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();

        let head = read_until(&mut stream, "\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        assert!(head.contains(&format!("Upgrade: {protocol}\r\n")) && !head.contains("nodectl"), "{head}");
        assert_eq!(read_until(&mut stream, "\n").await, "hello from the backend\n");

        for line in ["not HTTP\n", "at all\n", "GET / HTTP/1.1\n\n"] {
            stream.write_all(line.as_bytes()).await.unwrap();
            assert_eq!(read_until(&mut stream, line).await, line);
        }

        assert_eq!(in_flight(&mesh).await, 1);
        stream.shutdown().await.unwrap();
        let mut rest = String::new();
        stream.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "goodbye\n");
        until("nothing is in flight", async || in_flight(&mesh).await == 0).await;
    }

    // An app that does not want to is asked all the same.
    let mut stream = TcpStream::connect(mesh.address(0)).await.unwrap();
    let head = "GET / HTTP/1.1\r\nHost: shop.localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let response = read_until(&mut stream, "one").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");

    // A client that is gone takes its upgraded connection with it.
    let mut stream = TcpStream::connect(mesh.address(0)).await.unwrap();
    let head =
        "GET /upgrade HTTP/1.1\r\nHost: shop.localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    read_until(&mut stream, "hello from the backend\n").await;
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
    until("nothing is in flight", async || in_flight(&mesh).await == 0).await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_disconnect_cancels_the_backend_request() {
    let (_app, mesh) = pair().await;
    for sent in [
        // It waits for the head, uploads, and reads an answer without end.
        "GET /slow HTTP/1.1\r\nHost: shop.localhost\r\n\r\n",
        "POST /count HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: 1000\r\n\r\nabc",
        "POST /echo HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: 1000\r\n\r\nabc",
    ] {
        let mut stream = TcpStream::connect(mesh.address(0)).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        until("it is in flight", async || in_flight(&mesh).await == 1).await;
        drop(stream);
        until("it is not any more", async || in_flight(&mesh).await == 0).await;
    }

    // The connection to the owner is as good as before.
    let response = get(mesh.address(0), "shop.localhost", "/").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backpressure_stalls_only_the_affected_stream() {
    let (_app, mesh) = pair().await;
    let mut client = client(mesh.address(0)).await;
    let (send, receive) = tokio::sync::mpsc::channel(1);
    let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(receive)).boxed();
    let call = client.send_request(request("POST", "shop.localhost", "/echo", body));

    let chunk = Bytes::from(vec![7; 64 * 1024]);
    let sent = tokio::spawn(async move {
        let mut sent = 0;
        for _ in 0..16 * 1024 {
            let more = send.send(Ok(Frame::data(chunk.clone())));
            match tokio::time::timeout(Duration::from_secs(2), more).await {
                Ok(Ok(())) => sent += chunk.len(),
                _ => break,
            }
        }
        sent
    });

    let response = call.await.unwrap();
    let sent = sent.await.unwrap();
    // Socket buffers, and the hop's largest window in each direction.
    assert!(sent < (64 + 2 * 16) << 20, "{sent} bytes were taken in without a reader");

    // Others pass on the same connections.
    for _ in 0..20 {
        let reply = get(mesh.address(0), "shop.localhost", "/").await;
        assert!(reply.starts_with("HTTP/1.1 200 "), "{reply}");
    }

    let echoed = response.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(echoed.len(), sent);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_readers_use_bounded_memory_and_block_no_others() {
    let (_app, mesh) = pair().await;
    let rss = |proxy: &Proxy| {
        let pid = proxy.supervisor().pid().unwrap();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
    };
    let before: Vec<u64> = mesh.proxies.iter().map(rss).collect();

    let mut streams = Vec::new();
    for _ in 0..200 {
        let mut stream = TcpStream::connect(mesh.address(0)).await.unwrap();
        socket2::SockRef::from(&stream).set_recv_buffer_size(4096).unwrap();
        stream.write_all(b"GET /early HTTP/1.1\r\nHost: shop.localhost\r\n\r\n").await.unwrap();
        read_until(&mut stream, "\r\n\r\n").await;
        streams.push(stream);
    }

    for _ in 0..20 {
        let response = get(mesh.address(0), "shop.localhost", "/early").await;
        assert_eq!(response.split_once("\r\n\r\n").unwrap().1.len(), 1 << 20);
    }

    for (proxy, before) in mesh.proxies.iter().zip(before) {
        // A stream's window each, and what the buffers on its way hold; not the whole megabyte.
        let grown = rss(proxy).saturating_sub(before);
        assert!(grown < 160, "{grown} MiB for 200 who do not read");
    }

    drop(streams);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_backend_failures_are_retried_or_reported() {
    let app = App::start("two").await;
    let refusing = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let mut mesh = Mesh::start(&["a", "b", "a"]).await;
    let apps: &[(&str, &[Listed])] = &[
        ("shop", &[(1, 1, refusing), (2, 2, app.address)]),
        ("down", &[(3, 1, refusing)]),
        ("slow", &[(4, 2, app.address)]),
    ];
    mesh.serve(apps).await;

    for _ in 0..40 {
        let mut client = client(mesh.address(0)).await;
        let post = request("POST", "shop.localhost", "/count", full(vec![1; 100_000]));
        assert_eq!(fetch(&mut client, post).await.unwrap(), (StatusCode::OK, "100000".into()));
    }

    let page = get(mesh.address(0), "down.localhost", "/").await;
    assert!(page.starts_with("HTTP/1.1 503 "), "{page}");

    // Only this request gets a short timeout: on a busy machine, a refusal can take as long.
    mesh.serve_changed(0, apps, |table| {
        for rule in &mut table.rules {
            std::sync::Arc::make_mut(&mut rule.options).timeout_ms = Some(500);
        }
    })
    .await;
    let page = get(mesh.address(0), "slow.localhost", "/slow").await;
    assert!(page.starts_with("HTTP/1.1 504 "), "{page}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_requests_at_once_share_few_connections() {
    let (app, mesh) = pair().await;
    let mut requests = tokio::task::JoinSet::new();
    for number in 0..500 {
        let address = mesh.address(0);
        requests.spawn(async move {
            let mut client = client(address).await;
            let body = format!("body {number}").repeat(2000);
            let sent =
                Request::post("/echo").header("host", "shop.localhost").body(full(body.clone())).unwrap();
            assert_eq!(fetch(&mut client, sent).await.unwrap(), (StatusCode::OK, body));
        });
    }

    while let Some(done) = requests.join_next().await {
        done.unwrap();
    }
    assert_eq!(app.seen(), 500);

    let hop = mesh.hop(1).port();
    let established = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let to_hop = format!(":{hop:04X} 01");
    let connections = established.lines().filter(|line| line.contains(&to_hop)).count();
    assert!((1..=40).contains(&connections), "{connections} connections");
    mesh.end().await;
}
