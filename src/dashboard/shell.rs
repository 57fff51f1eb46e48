//! Connects the browser's terminal to a shell, in a running instance or in a new container.
//!
//! | Direction | Binary message | Text message |
//! |---|---|---|
//! | To the shell | Input | `ROWS COLUMNS`, or `ack` for each binary message that has been drawn |
//! | To the browser | Output | Why the session ended |

use super::pages::Context;
use super::takeover::Takeover;
use super::{Dashboard, http};
use ::http::request::Parts;
use ::http::{HeaderValue, Response, StatusCode, Version, header};
use bytes::Bytes;
use futures_util::stream::{BoxStream, SplitSink, SplitStream, iter};
use futures_util::{SinkExt, StreamExt};
use nodectl_base::background;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, exec_input::Input, exec_output::Output, task_event::Event};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tonic::Status;
use tonic::body::Body;

/// Prefers bash, and loads a buildpack's environment as the app's own processes do.
const SHELL: &str = "shell=$(command -v bash || echo sh); \
    command -v nodectl-launch >/dev/null && exec nodectl-launch $shell; exec $shell";
/// The largest paste.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Output that the browser has not drawn yet. More would delay the effect of Ctrl-C on a flood.
const UNDRAWN_MESSAGES_MAX: usize = 16;
/// Keys typed while the container starts.
const INPUT_MESSAGES_MAX: usize = 64;
/// The time by which a shell can outlive its session.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Keeps load balancers from closing an idle shell, and finds a browser that has gone.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

type WebSocket = WebSocketStream<tokio::io::DuplexStream>;

pub(super) fn respond(dashboard: Dashboard, request: Parts, context: Context) -> Response<Body> {
    // `http::check` has compared it with the host. A GET may lack it, but a browser's WebSocket never does.
    if !request.headers.contains_key(header::ORIGIN) {
        return http::error(StatusCode::FORBIDDEN, "the request must come from the dashboard's own origin");
    }

    let is_upgrade = request.version == Version::HTTP_11
        && request
            .headers
            .get(header::UPGRADE)
            .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let key = request.headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_upgrade);
    let Some((key, takeover)) = key.zip(request.extensions.get::<Takeover>()) else {
        return http::error(StatusCode::BAD_REQUEST, "the shell needs a WebSocket over HTTP/1.1");
    };
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes())).expect("Base64 is a valid header");
    let connection = takeover.request();

    background::spawn(async move {
        let Ok(Ok(connection)) = tokio::time::timeout(HANDOVER_TIMEOUT, connection).await else { return };
        let config = WebSocketConfig::default()
            .read_buffer_size(4096)
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX));
        let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
        run(socket, &dashboard, &request, &context).await;
    });

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    response
}

async fn run(socket: WebSocket, dashboard: &Dashboard, request: &Parts, context: &Context) {
    let (mut sink, source) = socket.split();
    let (input, inputs) = mpsc::channel(INPUT_MESSAGES_MAX);
    let window = Semaphore::new(UNDRAWN_MESSAGES_MAX);
    let logged_out = async {
        while dashboard.viewer(request).is_some() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    };

    // Dropping the call ends the shell.
    let reason = tokio::select! {
        result = send_output(context, inputs, &mut sink, &window) => {
            result.unwrap_or_else(|error| error.message().to_owned())
        }
        () = receive_input(source, input, &window) => "The connection was closed.".to_owned(),
        () = logged_out => "Your session has ended: log in again.".to_owned(),
        () = dashboard.stopping.cancelled() => "The server is stopping.".to_owned(),
    };

    let farewell = async {
        let _ = sink.send(Message::Text(reason.into())).await;
        let _ = sink.close().await;
    };
    let _ = tokio::time::timeout(HANDOVER_TIMEOUT, farewell).await;
}

async fn receive_input(
    mut source: SplitStream<WebSocket>,
    input: mpsc::Sender<v1::ExecInput>,
    window: &Semaphore,
) {
    while let Some(Ok(message)) = source.next().await {
        let next = match message {
            Message::Binary(bytes) => Input::Stdin(bytes),
            Message::Text(text) if text.as_str() == "ack" => {
                window.add_permits(usize::from(window.available_permits() < UNDRAWN_MESSAGES_MAX));
                continue;
            }
            Message::Text(text) => {
                let (rows, columns) = text.as_str().split_once(' ').unwrap_or_default();
                Input::Resize(size(rows, columns))
            }
            _ => continue,
        };
        let _ = input.send(v1::ExecInput { input: Some(next) }).await;
    }
}

/// Returns a sentence on how the shell ended.
async fn send_output(
    context: &Context,
    inputs: mpsc::Receiver<v1::ExecInput>,
    sink: &mut SplitSink<WebSocket, Message>,
    window: &Semaphore,
) -> Result<String, Status> {
    let mut replies = start(context, inputs).await?;

    loop {
        let reply = tokio::time::timeout(PING_INTERVAL, replies.next()).await;
        let message = match reply {
            Err(_) => Message::Ping(Bytes::new()),
            Ok(reply) => match reply.ok_or_else(|| Status::unavailable("The shell was cut off."))?? {
                Reply::Output(bytes) => {
                    window.acquire().await.expect("it is never closed").forget();
                    Message::Binary(bytes)
                }
                Reply::End(reason) => return Ok(reason),
                Reply::Other => continue,
            },
        };
        sink.send(message).await.map_err(|_| Status::unavailable("The connection was closed."))?;
    }
}

fn size(rows: &str, columns: &str) -> v1::TerminalSize {
    let cells = |text: &str, default: u32| text.parse::<u32>().unwrap_or(default).clamp(1, 1000);
    v1::TerminalSize { rows: cells(rows, 24), columns: cells(columns, 80) }
}

enum Reply {
    Output(Bytes),
    End(String),
    Other,
}

/// Starts the shell as `nodectl exec` does, or in a new container as `nodectl run` does.
async fn start(
    context: &Context,
    inputs: mpsc::Receiver<v1::ExecInput>,
) -> Result<BoxStream<'static, Result<Reply, Status>>, Status> {
    let inputs = ReceiverStream::new(inputs);
    let exec = v1::ExecStart {
        target: context.field("target").to_owned(),
        command: ["sh", "-c", SHELL].map(str::to_owned).to_vec(),
        terminal: true,
        size: Some(size(context.field("rows"), context.field("columns"))),
        env: [("TERM".to_owned(), "xterm-256color".to_owned())].into(),
        ..Default::default()
    };
    if context.field("in").is_empty() {
        let requests = iter([v1::ExecInput { input: Some(Input::Start(exec)) }]).chain(inputs);
        let replies = context.client.exchange(rpc::instances::EXEC, requests).await?;
        return Ok(replies.map(|reply| reply.map(of_exec)).boxed());
    }

    // The image's entrypoint may be the app itself.
    let run = v1::RunSpec {
        exec: Some(exec),
        entrypoint: Some(String::new()),
        volumes: context.field("in") == "volumes",
        ..Default::default()
    };
    let start = v1::TaskStart { work: Some(v1::task_start::Work::Run(run)), ..Default::default() };
    let inputs = inputs.map(|input| v1::TaskInput { start: None, input: Some(input) });
    let requests = iter([v1::TaskInput { start: Some(start), input: None }]).chain(inputs);
    let replies = context.client.exchange(rpc::tasks::START, requests).await?;
    Ok(replies.map(|reply| reply.map(of_task)).boxed())
}

fn of_exec(reply: v1::ExecOutput) -> Reply {
    match reply.output {
        Some(Output::Stdout(bytes) | Output::Stderr(bytes)) => Reply::Output(bytes),
        Some(Output::ExitStatus(status)) => exited(status),
        None => Reply::Other,
    }
}

fn of_task(reply: v1::TaskEvent) -> Reply {
    match reply.event {
        Some(Event::Stdout(bytes) | Event::Stderr(bytes)) => Reply::Output(bytes),
        Some(Event::Finished(task)) => match task.exit_status {
            Some(status) if task.message.is_empty() => exited(status),
            _ => Reply::End(format!("The container ended: {}", task.message)),
        },
        _ => Reply::Other,
    }
}

fn exited(status: i32) -> Reply {
    Reply::End(format!("The shell exited with status {status}."))
}
