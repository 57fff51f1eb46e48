//! `nodectl dashboard`: serves the dashboard on loopback, with this user's credentials.

use crate::client::Client;
use crate::client::address::Address;
use crate::commands::deployments::choice::{self, Mode};
use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::deployments::deploy_request::request_of;
use crate::commands::deployments::deploy_source::check_out;
use crate::commands::deployments::platforms;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments};
use clap::FromArgMatches;
use hyper_util::rt::{TokioIo, TokioTimer};
use nodectl_dashboard::{Builder, CODE_LIFETIME, Dashboard, LoopbackSessions, Repository, Takeover};
use nodectl_proto::v1;
use std::net::Ipv4Addr;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::body::Body;

#[derive(clap::Args, Debug)]
pub struct DashboardArguments {
    /// Only print the login URL
    #[arg(long)]
    no_open: bool,
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(long, value_name = "N")]
    port: Option<u16>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(args: DashboardArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let api = client.channel().await?.into_raw();
    // Fails early for a revoked login or a wrong tenant. The read is stale, so it works without a quorum.
    let probe = api.call("Apps/List", vec![bytes::Bytes::new()], true);
    if let Ok(Err(status)) = tokio::time::timeout(Duration::from_secs(3), probe).await
        && matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::NotFound)
    {
        return Err(from_status(status));
    }
    let port = args.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
        Failure::new(format!("could not listen on 127.0.0.1:{port}: {error}"))
            .hint("choose another --port, or omit it")
    })?;
    let name = match client.address()? {
        Address::Socket { .. } => "local operator",
        Address::Mesh { .. } => "operator",
    };
    let sessions = Arc::new(LoopbackSessions::new(listener.local_addr()?.port(), name.to_owned(), api));
    let dashboard = Dashboard::new(sessions.clone(), Some(builder(client)), CancellationToken::new());
    tokio::spawn(serve(listener, dashboard));

    let mut enter_presses = enter_presses();
    loop {
        let url = sessions.login_url();
        if out.is_json() {
            out.json_line(&serde_json::json!({"url": url, "expires_in_s": CODE_LIFETIME.as_secs()}))?;
        } else {
            out.line(&url)?;
        }
        if !args.no_open && !open_browser(&url) {
            out.note("could not start a browser: open the link yourself");
        }
        out.note("the link works once, for 60 s; Enter prints a new one, and Ctrl-C stops the dashboard");
        if enter_presses.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

async fn serve(listener: TcpListener, dashboard: Dashboard) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Out of descriptors, most likely.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };

        let _ = stream.set_nodelay(true);
        tokio::spawn(serve_connection(stream, dashboard.clone()));
    }
}

async fn serve_connection(mut stream: TcpStream, dashboard: Dashboard) {
    let takeover = Takeover::default();
    let extension = takeover.clone();
    let service = hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(extension.clone());
        let response = dashboard.handle(parts, Body::new(body));
        async move { Ok::<_, std::convert::Infallible>(response.await) }
    });

    let mut server = hyper::server::conn::http1::Builder::new();
    let _ = server.timer(TokioTimer::new()).serve_connection(TokioIo::new(&mut stream), service).await;
    takeover.offer(stream);
}

/// Lines on standard input. A background job does not read its terminal, which would suspend it.
fn enter_presses() -> mpsc::Receiver<()> {
    let (sender, receiver) = mpsc::channel(1);
    let is_background =
        rustix::termios::tcgetpgrp(std::io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp());
    if !is_background {
        std::thread::spawn(move || {
            for _ in std::io::stdin().lines().map_while(Result::ok) {
                let _ = sender.blocking_send(());
            }
        });
    }

    receiver
}

pub(crate) fn open_browser(url: &str) -> bool {
    let default = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let program = std::env::var_os("BROWSER").filter(|name| !name.is_empty()).unwrap_or(default.into());
    let child = Command::new(program)
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    child.map(|mut child| std::thread::spawn(move || child.wait())).is_ok()
}

/// Runs the first half of `nodectl deploy --repo`, on its own thread because the clone blocks.
fn builder(client: Client) -> Builder {
    Arc::new(move |repository: Repository| {
        let client = match repository.tenant.as_str() {
            "" => client.clone(),
            tenant => client.with_tenant(tenant),
        };
        Box::pin(async move {
            let built = tokio::task::spawn_blocking(move || build(&client, &repository)).await;
            built.map_err(|error| error.to_string())?.map_err(|error| format!("{error:#}"))
        })
    })
}

fn build(client: &Client, repository: &Repository) -> anyhow::Result<v1::DeployRequest> {
    anyhow::ensure!(
        is_remote(&repository.url),
        "the repository must be an https, http, ssh or git URL, or USER@HOST:PATH"
    );

    let port = repository.port.map(|port| port.to_string()).unwrap_or_default();
    let flags = [
        ("repo", &repository.url),
        ("ref", &repository.reference),
        ("name", &repository.app),
        ("port", &port),
    ];
    let mut flags: Vec<String> = flags
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(flag, value)| format!("--{flag}={value}"))
        .collect();
    if !repository.directory.is_empty() {
        flags.extend(["--".to_owned(), repository.directory.clone()]);
    }

    let command =
        <SourceArguments as clap::Args>::augment_args(clap::Command::new("deploy").no_binary_name(true));
    let matches = command.try_get_matches_from(flags).map_err(|error| {
        anyhow::anyhow!(
            "{}",
            error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ")
        )
    })?;
    let mut args = SourceArguments::from_arg_matches(&matches)?;
    args.build.is_plan = repository.is_plan;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let request = runtime.block_on(Box::pin(request_of_repository(args, client)));
    request.map_err(|error| anyhow::anyhow!(crate::failure::with_hint(&error)))
}

async fn request_of_repository(
    mut args: SourceArguments,
    client: &Client,
) -> anyhow::Result<v1::DeployRequest> {
    let out = Out::new(OutputArguments::default());
    let _checkout = check_out(&mut args)?;
    let second_app =
        choice::choose(&mut args, &mut Default::default(), Mode::OneRequest, Some(client), &out).await?;
    if let Some(finding) = second_app {
        anyhow::bail!("{}: use `nodectl deploy --repo URL --accept {}`", finding.sentence(), finding.id());
    }
    if args.file.is_empty() {
        return request_of(&args, client, &out, &mut Vec::new()).await;
    }

    let needs_cli =
        || anyhow::anyhow!("that file has several apps: deploy it with `nodectl deploy --repo URL -f FILE`");
    let source = platforms::deploy::Source::find(&args, &out)?.ok_or_else(needs_cli)?;
    source.check_plannable(client).await?;
    match &source.arguments(&args)?[..] {
        [app] => request_of(app, client, &out, &mut Vec::new()).await,
        _ => Err(needs_cli()),
    }
}

/// A session may use the API, but not read this machine's files or choose one of git's remote helpers.
fn is_remote(url: &str) -> bool {
    let is_name = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    match url.split_once("://") {
        Some((scheme, rest)) => ["https", "http", "ssh", "git"].contains(&scheme) && !rest.starts_with('-'),
        None => url
            .split_once(':')
            .and_then(|(authority, _)| authority.split_once('@'))
            .is_some_and(|(user, host)| is_name(user) && is_name(host)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_repositories_are_cloned() {
        for url in ["https://example.com/a.git", "ssh://git@example.com/a", "git@example.com:a/b.git"] {
            assert!(is_remote(url), "{url}");
        }
        for url in
            ["", "/srv/a", "../a", "file:///srv/a", "ext::sh -c a@b:c", "--upload-pack=a@b:c", "hg+https://a"]
        {
            assert!(!is_remote(url), "{url}");
        }
    }
}
