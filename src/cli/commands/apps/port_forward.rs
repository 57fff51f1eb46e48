//! `nodectl app port-forward`: listens on local ports, and carries each connection to an instance in a call of its own.

use crate::client::Client;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, Tone, plain, say};
use crate::target::{Target, choose_app, parse_target};
use clap::Args;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, Stream, StreamExt, future};
use nodectl_base::relay;
use nodectl_proto::INSTANCE_KEY;
use nodectl_proto::v1::exec_output::Output;
use nodectl_proto::v1::{ForwardInput, ForwardStart};
use serde::Serialize;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;

/// Each one is a process in the instance. Further clients wait in the listener's queue.
const CONNECTIONS_MAX: usize = 200;
const CHUNK_BYTES: usize = 64 << 10;
/// After an error such as too many open files.
const ACCEPT_DELAY: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub struct PortForwardArguments {
    /// APP, APP/PROCESS or APP/PROCESS.N, followed by each [LOCAL:]PORT
    #[arg(value_name = "TARGET [LOCAL:]PORT", required = true)]
    operands: Vec<String>,
    /// App name (alternative to TARGET)
    #[arg(short, long, value_parser = parse_target)]
    app: Option<Target>,
    /// The local address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ports {
    /// 0 chooses a free port.
    local: u16,
    remote: u16,
}

#[derive(Serialize)]
struct Listening {
    local: String,
    instance: String,
    port: u16,
}

pub async fn run(args: PortForwardArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output).surviving_reader();
    let (target, ports) = read_operands(&args.operands, args.app)?;

    let mut listeners = Vec::new();
    for Ports { local, remote } in ports {
        let start =
            ForwardStart { target: target.to_string(), port: remote.into(), ..ForwardStart::default() };
        let instance = check(&client, start.clone()).await?;
        let listener = listen(SocketAddr::new(args.address, local), remote).await?;

        let local = listener.local_addr()?.to_string();
        match out.is_json() {
            true => out.json_line(&Listening { local, instance, port: remote })?,
            false => out.line(format!("forwarding {local} to port {remote} of {}", plain(&instance)))?,
        }
        listeners.push(serve(listener, start, &client));
    }

    if !args.address.is_loopback() {
        say(Tone::Warn, &format!("warning: everyone who can reach {} can use these ports", args.address));
    }
    out.note("Ctrl-C ends it");
    future::join_all(listeners).await;
    Ok(())
}

/// The target may be left out if `-a` or ./nodectl.toml names the app.
fn read_operands(operands: &[String], app: Option<Target>) -> anyhow::Result<(Target, Vec<Ports>)> {
    let (target, ports) = match (app, operands) {
        (Some(app), _) => (app, operands),
        (None, [first, rest @ ..]) if parse_ports(first).is_err() && !first.contains(':') => {
            (parse_target(first).map_err(Failure::usage)?, rest)
        }
        (None, _) => (choose_app(None)?.target, operands),
    };
    if ports.is_empty() {
        return Err(Failure::usage("no port specified")
            .hint(format!("nodectl app port-forward {target} 8080"))
            .into());
    }
    Ok((target, ports.iter().map(|text| parse_ports(text)).collect::<Result<_, _>>()?))
}

fn parse_ports(text: &str) -> Result<Ports, Failure> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Some(0) } else { local.parse::<u16>().ok() };
    match local.zip(remote.parse::<u16>().ok().filter(|port| *port > 0)) {
        Some((local, remote)) => Ok(Ports { local, remote }),
        None => Err(Failure::usage(format!(
            "invalid port {text:?}: write PORT or LOCAL:PORT, each from 1 to 65535"
        ))),
    }
}

/// Returns the instance that a connection would go to now.
async fn check(client: &Client, start: ForwardStart) -> anyhow::Result<String> {
    let start = Some(ForwardStart { check_only: true, ..start });
    let inputs = stream::iter([ForwardInput { start, ..ForwardInput::default() }]);
    let response = client.tunnels().await?.forward(inputs).await.map_err(from_status)?;
    let instance = response.metadata().get(INSTANCE_KEY).and_then(|name| name.to_str().ok());
    Ok(instance.unwrap_or_default().to_owned())
}

async fn listen(address: SocketAddr, remote: u16) -> Result<TcpListener, Failure> {
    TcpListener::bind(address).await.map_err(|error| {
        Failure::new(format!("could not listen on {address}: {error}"))
            .hint(format!("choose another local port with LOCAL:{remote}, or any free one with :{remote}"))
    })
}

/// Never returns: a failed connection is reported, and the next one may reach a new instance.
async fn serve(listener: TcpListener, start: ForwardStart, client: &Client) {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, _)) => connections.push(forward(socket, start.clone(), client)),
                Err(_) => tokio::time::sleep(ACCEPT_DELAY).await,
            },
            Some(result) = connections.next() => report(result),
        }
    }
}

fn report(result: anyhow::Result<()>) {
    if let Err(error) = result {
        say(Tone::Warn, &format!("a connection failed: {}", plain(&format!("{error:#}"))));
    }
}

/// Carries one connection. A failure reaches the local client as a reset, after the server's last data.
async fn forward(mut socket: TcpStream, start: ForwardStart, client: &Client) -> anyhow::Result<()> {
    socket.set_nodelay(true)?;
    // One chunk, so that a slow server slows its client.
    let (sender, chunks) = mpsc::channel(1);
    let first = stream::iter([ForwardInput { start: Some(start), ..ForwardInput::default() }]);
    let inputs = first.chain(ReceiverStream::new(chunks));

    let (reading, writing) = socket.split();
    let result = tokio::select! {
        result = call(inputs, writing, client) => result,
        result = send_input(reading, sender).then(|()| future::pending::<anyhow::Result<()>>()) => result,
    };
    match result {
        Ok(()) => relay::close(socket).await,
        Err(_) => relay::reset(socket).await,
    }
    result
}

async fn send_input(reading: ReadHalf<'_>, sender: mpsc::Sender<ForwardInput>) {
    let mut chunks = ReaderStream::with_capacity(reading, CHUNK_BYTES);
    while let Some(Ok(data)) = chunks.next().await {
        // Input after the call's end is discarded: many clients read the reply only once they have written everything.
        let _ = sender.send(ForwardInput { start: None, data }).await;
    }
}

/// Has a connection to the API of its own, so that a stalled client holds up no other.
async fn call(
    inputs: impl Stream<Item = ForwardInput> + Send + 'static,
    mut writing: WriteHalf<'_>,
    client: &Client,
) -> anyhow::Result<()> {
    let mut outputs = client.tunnels().await?.forward(inputs).await.map_err(from_status)?.into_inner();
    let mut problem = Vec::new();
    while let Some(message) = outputs.message().await.map_err(from_status)? {
        match message.output {
            Some(Output::Stdout(data)) => {
                // The local client has left, which is no failure.
                let Ok(()) = writing.write_all(&data).await else { return Ok(()) };
            }
            Some(Output::Stderr(text)) => problem.extend_from_slice(&text),
            Some(Output::ExitStatus(0)) => return Ok(()),
            Some(Output::ExitStatus(_)) => break,
            None => {}
        }
    }

    let problem = if problem.is_empty() {
        "the instance has stopped".into()
    } else {
        String::from_utf8_lossy(&problem)
    };
    Err(Failure::new(problem).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operands_are_a_target_and_ports() {
        let read = |line: &str, app: Option<&str>| {
            let operands: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let (target, ports) = read_operands(&operands, app.map(Target::app)).ok()?;
            Some((target.to_string(), ports.iter().map(|it| (it.local, it.remote)).collect::<Vec<_>>()))
        };

        assert_eq!(read("db 5432", None), Some(("db".into(), vec![(5432, 5432)])));
        assert_eq!(
            read("db/main.2 1:2 :3 0:4", None),
            Some(("db/main.2".into(), vec![(1, 2), (0, 3), (0, 4)]))
        );
        assert_eq!(read("80", Some("shop")), Some(("shop".into(), vec![(80, 80)])));
        for line in ["db", "db 0", "db 80:", "db 65536", "db 1:2:3", "db http"] {
            assert_eq!(read(line, None), None, "{line}");
        }
    }
}
