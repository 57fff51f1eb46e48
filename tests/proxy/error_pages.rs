//! The proxy's own responses, and an app's page for them.

use crate::routing::rules;
use crate::support::*;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nodectl_model::routes::RoutingTable;
use tokio::net::TcpStream;

#[tokio::test]
async fn own_page_replaces_only_the_server_errors_of_the_proxy() {
    let routes = "{host='a', error_html='<p>Sorry'}, {host='slow', error_html='<p>Sorry', timeout='1s'}, \
        {host='closed', error_html='<p>Sorry', allow='10.0.0.1'}, \
        {host='paused', error_html='<p>Sorry', maintenance='Back at noon'}";
    let proxy = Proxy::start().await;
    let app = App::start(FAILING).await;
    proxy.serve(RoutingTable { rules: rules(routes), ..table(1, &[("shop", &[(1, app.address)])]) }).await;
    let visit = async |host, path| {
        let response = get(proxy.address, host, path).await;
        (response[9..12].parse::<u16>().unwrap(), response.ends_with("\r\n\r\n<p>Sorry"))
    };

    assert_eq!(visit("a", "/").await, (500, false));
    assert_eq!(visit("closed", "/").await, (403, false));
    assert_eq!(visit("paused", "/").await, (503, false));
    assert_eq!(visit("slow", "/slow").await, (504, true));

    proxy.serve(RoutingTable { rules: rules(routes), ..table(2, &[("shop", &[])]) }).await;
    assert_eq!(visit("a", "/").await, (503, true));
    proxy.end().await;
}

#[tokio::test]
async fn head_over_http2_gets_the_length_of_a_page_without_its_body() {
    let routes = "{host='moved', redirect='https://a.test'}, {host='down', error_html='<p>Sorry'}";
    let proxy = Proxy::start().await;
    proxy.serve(RoutingTable { rules: rules(routes), ..table(1, &[("shop", &[])]) }).await;
    let stream = TokioIo::new(TcpStream::connect(proxy.address).await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);

    for (url, status) in [
        ("http://moved/", 308),
        ("http://down/", 503),
        ("http://unknown/", 404),
        ("http://any/.well-known/nodectl/health", 200),
    ] {
        let mut send = async |method: &str| {
            let request = http::Request::builder().method(method).uri(url).body(empty()).unwrap();
            let (head, body) = sender.send_request(request).await.unwrap().into_parts();
            (head, body.collect().await.unwrap().to_bytes())
        };
        let (_, page) = send("GET").await;
        let (head, body) = send("HEAD").await;
        assert_eq!((head.status.as_u16(), body.len()), (status, 0), "{url}");
        assert_eq!(head.headers["content-length"], page.len().to_string(), "{url}");
    }
    proxy.end().await;
}
