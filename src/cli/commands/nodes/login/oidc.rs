//! `nodectl login --oidc`: gets a client certificate by signing in with a browser, on this machine or another.
//!
//! The link names this command's new key, so the code that comes back is useless to anyone else. The cluster's CA
//! arrives over HTTPS from the dashboard's host, whose certificate takes the place of a token's pin.

use crate::commands::monitoring::dashboard::open_browser;
use crate::failure::Failure;
use crate::input;
use crate::output::{plain, units};
use anyhow::Context;
use data_encoding::BASE64;
use nodectl_base::outbound::{self, tls};
use nodectl_dashboard::sign_in::key_fingerprint;
use nodectl_model::ingress::dashboard::DashboardAddress;
use nodectl_model::ingress::options::IngressOption;
use nodectl_pki::{Credentials, Request};
use serde::Deserialize;
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SIGN_IN_TIMEOUT: Duration = Duration::from_mins(10);
const CA_BYTES_MAX: usize = 1 << 20;
const HEAD_BYTES_MAX: u64 = 64 << 10;

const DONE: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\nConnection: close\r\n\r\n\
    <!doctype html><title>nodectl</title><p>You can close this tab and return to your terminal.</p>";

#[derive(Deserialize)]
struct Reply {
    certificate: String,
    authority: String,
    addresses: Vec<String>,
    user: String,
    expires_at_ms: Option<u64>,
}

/// Returns the credentials, and the addresses of the cluster's API.
pub(super) async fn sign_in(
    host: &str,
    ca: Option<&Path>,
    no_open: bool,
) -> anyhow::Result<(Credentials, Vec<String>)> {
    let stored = IngressOption::DashboardHost.normalize(host).map_err(|_| {
        Failure::usage(format!("--oidc needs the host name of the dashboard, not {host:?}"))
            .hint("nodectl login nodectl.example.com --oidc")
    })?;
    let dashboard = DashboardAddress::parse(&stored);
    let ca_pem = match ca {
        Some(path) => input::read_text(path, CA_BYTES_MAX)
            .with_context(|| format!("could not read {}", path.display()))?,
        None => String::new(),
    };
    let http = outbound::http_client()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(REQUEST_TIMEOUT)
        .tls_backend_preconfigured(tls::client_config(&ca_pem))
        .build()?;

    // A wrong host or a missing provider shows before the user goes to a browser.
    let endpoint = dashboard.url("/ui/sign-in/certificate");
    call(http.get(endpoint.as_str()), &dashboard).await?;

    let request = Request::generate()?;
    let link = dashboard.url(&format!("/ui/sign-in/cli?key={}", key_fingerprint(request.der())));
    let code = wait_for_code(&link, no_open).await?;
    let body = json!({"code": code, "request": BASE64.encode(request.der())}).to_string();
    let reply: Reply =
        serde_json::from_value(call(http.post(endpoint.as_str()).body(body), &dashboard).await?)?;

    let (certificate, authority) =
        (BASE64.decode(reply.certificate.as_bytes())?, BASE64.decode(reply.authority.as_bytes())?);
    let credentials = request.into_credentials(certificate.into(), authority.into())?;
    let until = reply.expires_at_ms.map(|at| format!(", until {}", units::rfc3339(at))).unwrap_or_default();
    eprintln!("signed in as {}{until}", plain(&reply.user));

    // The servers may advertise private addresses, while any node behind the dashboard's name relays to them.
    let port =
        reply.addresses.first().and_then(|address| address.parse::<SocketAddr>().ok()).map(|it| it.port());
    let public = port.and_then(|port| super::address(&format!("{}:{port}", dashboard.host)).ok());
    Ok((credentials, public.iter().map(SocketAddr::to_string).chain(reply.addresses).collect()))
}

async fn call(request: reqwest::RequestBuilder, dashboard: &DashboardAddress) -> anyhow::Result<Value> {
    let url = dashboard.url("");
    let response = request.send().await.map_err(|error| {
        let cause = anyhow::Error::from(error).root_cause().to_string();
        let hint = if tls::is_untrusted(&cause) {
            "name the CA of the dashboard's certificate with --ca FILE"
        } else {
            "use the host that `nodectl ingress show` lists as dashboard-host"
        };
        Failure::new(format!("could not reach {url}: {cause}")).hint(hint)
    })?;

    let status = response.status();
    let reply: Value = serde_json::from_slice(&response.bytes().await?).unwrap_or_default();
    match reply["error"].as_str() {
        Some(error) => Err(Failure::new(plain(error)).into()),
        None if status.is_success() && reply.is_object() => Ok(reply),
        None => Err(Failure::new(format!("{url} answered {status}: it is not a cluster's dashboard")).into()),
    }
}

/// Takes the code from the local browser's redirect or from standard input, whichever comes first.
async fn wait_for_code(link: &str, no_open: bool) -> anyhow::Result<String> {
    let (sender, mut codes) = mpsc::channel::<String>(1);
    let is_open = !no_open && has_browser() && {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let is_open = open_browser(&format!("{link}&port={}", listener.local_addr()?.port()));
        if is_open {
            tokio::spawn(accept_redirects(listener, sender.clone()));
        }
        is_open
    };

    let opening = if is_open { "Sign in with the browser that has opened. Or open" } else { "Open" };
    eprintln!("{opening} this link on any machine, and paste the code that it shows here:\n\n  {link}\n");
    std::thread::spawn(move || {
        let mut lines = std::io::stdin().lines().map_while(Result::ok);
        if let Some(line) = lines.find(|line| !line.trim().is_empty()) {
            let _ = sender.blocking_send(line.trim().to_owned());
        }
    });

    let code = tokio::time::timeout(SIGN_IN_TIMEOUT, codes.recv()).await;
    let code = code.map_err(|_| Failure::new("no sign-in within 10 minutes"))?;
    Ok(code.ok_or_else(|| Failure::new("standard input ended without a code"))?)
}

fn has_browser() -> bool {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_display = cfg!(target_os = "macos") || is_set("DISPLAY") || is_set("WAYLAND_DISPLAY");
    is_set("BROWSER") || (has_display && !is_set("SSH_CONNECTION"))
}

async fn accept_redirects(listener: TcpListener, codes: mpsc::Sender<String>) {
    // Browsers also open connections that they never use.
    while let Ok((stream, _)) = listener.accept().await {
        let codes = codes.clone();
        tokio::spawn(async move {
            if let Some(code) = answer_redirect(stream).await {
                let _ = codes.send(code).await;
            }
        });
    }
}

async fn answer_redirect(mut stream: TcpStream) -> Option<String> {
    let (input, mut output) = stream.split();
    let mut lines = BufReader::new(input.take(HEAD_BYTES_MAX)).lines();
    let first = lines.next_line().await.ok()??;
    let code = first.strip_prefix("GET /?code=")?.split(' ').next()?.to_owned();

    // Closing with unread input would reset the connection.
    while !lines.next_line().await.ok()??.is_empty() {}
    output.write_all(DONE.as_bytes()).await.ok()?;
    Some(code)
}
