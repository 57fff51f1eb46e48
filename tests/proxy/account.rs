//! The account of requests, with clients that upload slowly or give up.

use crate::routing::access_log;
use crate::support::*;
use nodectl_model::ids::ReleaseNumber;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_count_on_arrival_and_fail_only_if_the_app_kept_the_client_waiting() {
    let app = App::start("one").await;
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[("shop", &[(1, app.address)])])).await;
    let accounts = async || proxy.supervisor().stats_and_accounts().await.unwrap().1;

    let mut clients = Vec::new();
    for (start, rest) in [
        ("GET /slow", "\r\n"),
        ("POST /slow", "content-length: 2\r\n\r\nab"),
        ("GET /slow?transport=polling", "\r\n"),
        ("POST /count", "content-length: 2\r\n\r\na"),
        ("POST /count", "content-length: 2\r\n\r\na"),
    ] {
        let mut client = TcpStream::connect(proxy.address).await.unwrap();
        let request = format!("{start} HTTP/1.1\r\nhost: shop.localhost\r\n{rest}");
        client.write_all(request.as_bytes()).await.unwrap();
        clients.push(client);
    }
    until("the app has all requests", async || app.seen() == 5).await;
    assert_eq!(accounts().await[&(key("shop"), None)].arrivals, 5);

    // The clients' patience. Then the last one completes its upload, and all leave.
    tokio::time::sleep(Duration::from_secs(3)).await;
    clients[4].write_all(b"b").await.unwrap();
    read_until(&mut clients[4], "\r\n\r\n2").await;
    drop(clients);
    until("all requests have ended", async || access_log(&proxy).await.len() == 5).await;

    for release in [None, Some(ReleaseNumber(release_of(1)))] {
        let account = accounts().await.remove(&(key("shop"), release)).unwrap();
        assert_eq!([account.counted.requests, account.counted.errors, account.abandoned], [3, 2, 2]);
    }
    let upload = access_log(&proxy).await.into_iter().find(|entry| entry["status"] == 200).unwrap();
    assert!(
        upload["wait_ms"].as_f64().unwrap() + 2000.0 < upload["response_ms"].as_f64().unwrap(),
        "{upload}"
    );
    proxy.end().await;
}
