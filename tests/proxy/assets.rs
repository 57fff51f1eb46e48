//! While two releases run, the assets of both are served.

use crate::support::*;
use nodectl::model::ids::ReleaseNumber;
use std::net::SocketAddr;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

/// An app that has the paths that contain `name`, and answers others with the head `otherwise`.
async fn release(name: &'static str, otherwise: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let head =
                if read_until(&mut stream, "\r\n\r\n").await.contains(name) { "200 OK" } else { otherwise };
            let response = format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: 4\r\n\r\n{name}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn asset_comes_from_the_release_that_has_it() {
    let old = release("/old", "404 Not Found").await;
    let new = release("/new", "200 OK\r\ncontent-type: text/html").await;
    let apps: &[(&str, &[(u64, SocketAddr)])] = &[("shop", &[(100, old), (200, new)])];
    let proxy = Proxy::start().await;
    proxy.serve(table(1, apps)).await;

    for name in ["/old", "/new"].repeat(20) {
        let response = get(proxy.address, "shop.localhost", &format!("/assets{name}-B3xk9_Qa.js")).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with(name), "{response}");
    }

    // An unpromoted release stays private, and pages never come from a replaced release.
    for (index, serving, path, expected) in
        [(2, 1, "/new.js", "/old"), (3, 2, "/old.js", "/old"), (4, 2, "/old", "/new")]
    {
        let mut table = table(index, apps);
        table.services.get_mut(&key("shop")).unwrap().shares = [(ReleaseNumber(serving), 1)].into();
        proxy.serve(table).await;
        assert!(get(proxy.address, "shop.localhost", path).await.ends_with(expected), "{path}");
    }
    proxy.end().await;
}
