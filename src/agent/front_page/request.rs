//! Requests a page as a visitor would. Nobody chose this check, so it accepts any response with a status line,
//! and reads the body: a simple server may crash if its client leaves early.

use crate::visitor::add_forwarded_headers;
use nodectl_base::background;
use nodectl_model::app::front_page::{FrontPage, PageOutcome, REQUEST_TIMEOUT};
use nodectl_model::app::{ProbeTarget, Scheme};
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const HEAD_BYTES_MAX: u64 = 64 << 10;
const BODY_BYTES_MAX: u64 = 4 << 20;
/// A working app answers 404 here, even if its front page needs a parameter.
const UNKNOWN_PATH: &str = "/nodectl-health";

#[derive(Debug, PartialEq, Eq)]
struct Head {
    outcome: PageOutcome,
    redirects_to_https: bool,
    content_length: Option<u64>,
}

/// Waits for the response without a time limit.
pub(crate) async fn send(address: SocketAddr, page: &FrontPage) -> PageOutcome {
    const BAD_REQUEST: PageOutcome = PageOutcome::Status(400);

    let outcome = get(address, page).await;
    let is_rejected = page.was_accepted
        && outcome == BAD_REQUEST
        && get(address, &page.at(UNKNOWN_PATH)).await == BAD_REQUEST;
    if is_rejected { PageOutcome::Rejected } else { outcome }
}

async fn get(address: SocketAddr, page: &FrontPage) -> PageOutcome {
    let scheme = if page.is_https { Scheme::Https } else { Scheme::Http };
    let mut head = exchange(address, page, scheme).await;

    // An app that forces HTTPS redirects before its own code runs.
    if !page.is_https && head.as_ref().is_ok_and(|head| head.redirects_to_https) {
        head = exchange(address, page, Scheme::Https).await;
    }
    head.map_or(PageOutcome::Closed, |head| head.outcome)
}

async fn exchange(address: SocketAddr, page: &FrontPage, scheme: Scheme) -> io::Result<Head> {
    let FrontPage { host, path, .. } = page;
    let mut stream = TcpStream::connect(address).await?;
    let mut target = ProbeTarget { headers: page.headers.clone(), ..ProbeTarget::default() };
    add_forwarded_headers(&mut target, scheme, host, stream.local_addr()?.ip());

    let mut request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n");
    for (name, value) in &target.headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    request.push_str("User-Agent: nodectl-health\r\nAccept: */*\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut response = BufReader::new(stream).take(HEAD_BYTES_MAX);
    let head = read_head(&mut response).await?;
    response.set_limit(head.content_length.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX));
    background::spawn(async move {
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, tokio::io::copy(&mut response, &mut tokio::io::sink()))
            .await;
    });
    Ok(head)
}

/// Skips informational responses.
async fn read_head(response: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Head> {
    loop {
        let outcome = match response.fill_buf().await?.first().copied() {
            None => PageOutcome::Closed,
            Some(b'H') => {
                status_of(&read_line(response).await?).map_or(PageOutcome::NotHttp, PageOutcome::Status)
            }
            Some(_) => PageOutcome::NotHttp,
        };
        let mut head = Head { outcome, redirects_to_https: false, content_length: None };
        let PageOutcome::Status(status) = outcome else { return Ok(head) };

        while let Some((name, value)) = read_line(response).await?.split_once(':') {
            match name {
                "location" => {
                    head.redirects_to_https = status / 100 == 3 && value.trim().starts_with("https://")
                }
                "content-length" => head.content_length = value.trim().parse().ok(),
                _ => {}
            }
        }
        if status >= 200 {
            return Ok(head);
        }
    }
}

/// The next line in lower case; empty at the end.
async fn read_line(response: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut line = Vec::new();
    response.read_until(b'\n', &mut line).await?;
    Ok(String::from_utf8_lossy(&line).to_ascii_lowercase())
}

fn status_of(line: &str) -> Option<u16> {
    line.strip_prefix("http/1.")?.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responses_are_told_from_other_bytes() {
        for (response, outcome, redirects_to_https) in [
            ("HTTP/1.0 404\n\n", PageOutcome::Status(404), false),
            (
                "HTTP/1.1 103 Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 500 X\r\n\r\n",
                PageOutcome::Status(500),
                false,
            ),
            ("HTTP/1.1 301 X\r\nLocation: https://shop/\r\n\r\n", PageOutcome::Status(301), true),
            ("HTTP/1.1 302 X\r\nLocation: /login\r\n\r\n", PageOutcome::Status(302), false),
            ("\0\0\0\x04\0\0\0\0\0", PageOutcome::NotHttp, false),
            ("Hello\n", PageOutcome::NotHttp, false),
            ("", PageOutcome::Closed, false),
        ] {
            let head = read_head(&mut response.as_bytes()).await.unwrap();
            assert_eq!(head, Head { outcome, redirects_to_https, content_length: None }, "{response:?}");
        }
    }

    /// Answers `/` with `front`, and every other path with `other`.
    async fn serve(listener: &tokio::net::TcpListener, front: u16, other: u16) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let is_front = read_line(&mut stream).await.unwrap().starts_with("get / ");
            while read_line(&mut stream).await.unwrap().len() > 2 {}
            let status = if is_front { front } else { other };
            stream.write_all(format!("HTTP/1.1 {status} X\r\n\r\n").as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn only_a_new_400_on_every_path_is_a_fault() {
        for (was_accepted, front, other, expected) in [
            (true, 400, 400, PageOutcome::Rejected),
            (true, 400, 404, PageOutcome::Status(400)),
            (false, 400, 400, PageOutcome::Status(400)),
            (true, 401, 401, PageOutcome::Status(401)),
            (true, 404, 404, PageOutcome::Status(404)),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let page = FrontPage { was_accepted, ..FrontPage::new("shop.test", false) };
            tokio::select! {
                outcome = send(listener.local_addr().unwrap(), &page) => assert_eq!(outcome, expected),
                () = serve(&listener, front, other) => unreachable!(),
            }
        }
    }
}
