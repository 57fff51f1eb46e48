//! Runs a single HTTP, TCP, gRPC or command health check against an instance.

use super::answer::Answer;
use super::visitor;
use http_body_util::Empty;
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use nodectl_base::background;
use nodectl_model::app::{ProbeTarget, Scheme};
use nodectl_model::reason::{Message, Reason};
use nodectl_runtime::{Container, ExecSpec};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;

/// Read limit in bytes. Only the response head is needed.
const HEAD_MAX: u64 = 64 << 10;
/// Limit on a check's output, in characters. The output is stored in the cluster state.
pub const SAID_MAX: usize = 300;

/// Why a check could not connect.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("nothing listens on port {port}")]
    NoListener { port: u16 },
    #[error("port {port}: {error}")]
    Failed { port: u16, error: std::io::Error },
    #[error("port {port} did not answer within {timeout_ms} ms")]
    Timeout { port: u16, timeout_ms: u128 },
}

/// Why a command failed. Each message completes a sentence about the command.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("could not start: {0}")]
    NotStarted(String),
    #[error("exited with status {status}{}", after_colon(.output))]
    Exited { status: i32, output: String },
    #[error("did not end within {timeout_ms} ms")]
    Timeout { timeout_ms: u128 },
}

impl From<ConnectError> for Answer {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Timeout { .. } => Answer::Timeout(error.to_string().into()),
            ConnectError::NoListener { .. } => {
                Answer::Failed(Message::new(Reason::PortClosed, error.to_string()))
            }
            ConnectError::Failed { .. } => Answer::Failed(error.to_string().into()),
        }
    }
}

/// Passes if the port accepts a connection.
pub async fn tcp(address: SocketAddr, timeout: Duration) -> Result<Answer, ConnectError> {
    connect(address, timeout).await.map(|_| Answer::Well)
}

/// Passes if gRPC's health service reports that `service` is serving.
pub async fn grpc(address: SocketAddr, service: &str, timeout: Duration) -> Result<Answer, ConnectError> {
    let stream = connect(address, timeout).await?;
    Ok(super::grpc_check::run(stream, address, service, timeout).await)
}

async fn connect(address: SocketAddr, timeout: Duration) -> Result<TcpStream, ConnectError> {
    connect_by(TcpStream::connect(address), address.port(), timeout).await
}

/// Waits for a connection to `port`.
pub async fn connect_by(
    connecting: impl Future<Output = std::io::Result<TcpStream>>,
    port: u16,
    timeout: Duration,
) -> Result<TcpStream, ConnectError> {
    match tokio::time::timeout(timeout, connecting).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            Err(ConnectError::NoListener { port })
        }
        Ok(Err(error)) => Err(ConnectError::Failed { port, error }),
        Err(_) => Err(ConnectError::Timeout { port, timeout_ms: timeout.as_millis() }),
    }
}

/// Sends a GET for `path` as a visitor would. A status from 200 to 399 passes, unless `Server-Status` says otherwise.
pub async fn http(
    address: SocketAddr,
    path: &str,
    target: &ProbeTarget,
    timeout: Duration,
) -> Result<Answer, ConnectError> {
    let host =
        target.headers.get("host").or(target.host.as_ref()).cloned().unwrap_or_else(|| address.to_string());
    let page = visitor::Page {
        request_line: &request_line(address, path),
        host: &host,
        path,
        scheme: target.visitor_scheme,
    };

    let send = |scheme: Option<Scheme>| {
        let mut target = target.clone();
        let host = &host;
        async move {
            let stream = connect(address, timeout).await?;
            if let (Some(scheme), Ok(client)) = (scheme, stream.local_addr()) {
                visitor::add_forwarded_headers(&mut target, scheme, host, client.ip());
            }
            Ok(exchange(stream, address, path, &target, timeout).await)
        }
    };
    visitor::check(&page, send).await
}

/// Sends one GET, without forwarded headers, over an open connection to `address`.
pub async fn http_over(
    stream: TcpStream,
    address: SocketAddr,
    path: &str,
    target: &ProbeTarget,
    timeout: Duration,
) -> Answer {
    exchange(stream, address, path, target, timeout).await.answer
}

fn request_line(address: SocketAddr, path: &str) -> String {
    // Viewers read the reason for a failure, and a query may contain a credential.
    let shown = path.split_once('?').map_or(path, |(path, _)| path);
    format!("GET {shown} on port {}", address.port())
}

async fn exchange(
    stream: TcpStream,
    address: SocketAddr,
    path: &str,
    target: &ProbeTarget,
    timeout: Duration,
) -> visitor::Response {
    let request_line = request_line(address, path);
    let answered = async {
        // A server may send informational responses (RFC 9110, 15.2) forever.
        let (reader, writer) = stream.into_split();
        let stream = TokioIo::new(tokio::io::join(reader.take(HEAD_MAX), writer));
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(stream).await.map_err(|e| e.to_string())?;
        let connection = tokio_util::task::AbortOnDropHandle::new(background::spawn(connection));
        let request = request(address, path, target).map_err(|e| e.to_string())?;
        let response = sender.send_request(request).await.map_err(|e| e.to_string())?;
        drop(connection);
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        Ok::<_, String>(visitor::Response {
            answer: Answer::of_http(&request_line, response.status().as_u16(), header("server-status")),
            is_client_error: response.status().is_client_error(),
            redirect: header("location").filter(|_| response.status().is_redirection()).map(str::to_owned),
            sets_cookie: response.headers().contains_key("set-cookie"),
        })
    };

    let answer = match tokio::time::timeout(timeout, answered).await {
        Ok(Ok(response)) => return response,
        Ok(Err(reason)) => Answer::Failed(format!("{request_line}: {reason}").into()),
        Err(_) => {
            Answer::Timeout(format!("{request_line} did not answer within {} ms", timeout.as_millis()).into())
        }
    };
    visitor::Response { answer, is_client_error: false, redirect: None, sets_cookie: false }
}

fn request(
    address: SocketAddr,
    path: &str,
    target: &ProbeTarget,
) -> http::Result<hyper::Request<Empty<Bytes>>> {
    let host = target.host.clone().unwrap_or_else(|| address.to_string());
    let defaults = [("host", host.as_str()), ("user-agent", "nodectl-health"), ("connection", "close")];
    let defaults = defaults.into_iter().filter(|(name, _)| !target.headers.contains_key(*name));
    let headers = defaults.chain(target.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    headers
        .fold(hyper::Request::get(path), |request, (name, value)| request.header(name, value.as_bytes()))
        .body(Empty::new())
}

/// Runs the command in the container and passes if it exits 0. A failure includes its output.
pub async fn command(container: &Container, spec: ExecSpec, timeout: Duration) -> Answer {
    match output(container, spec, timeout).await {
        Ok(_) => Answer::Well,
        Err(CommandError::NotStarted(cause)) => Answer::Failed(cause.into()),
        Err(error @ CommandError::Exited { .. }) => Answer::Failed(format!("the check {error}").into()),
        Err(error @ CommandError::Timeout { .. }) => Answer::Timeout(format!("the check {error}").into()),
    }
}

/// Runs the command in the container, and returns the end of its standard output if it exits 0.
pub async fn output(
    container: &Container,
    spec: ExecSpec,
    timeout: Duration,
) -> Result<String, CommandError> {
    let session = container.exec_probe(spec).await;
    let mut session = session.map_err(|error| CommandError::NotStarted(error.to_string()))?;
    drop(session.take_stdin());

    let (stdout, stderr) = (session.take_stdout(), session.take_stderr());
    let call = async { tokio::join!(session.wait(), drain(stdout), drain(stderr)) };

    // Dropping the session kills the command.
    match tokio::time::timeout(timeout, call).await {
        Ok((0, stdout, _)) => Ok(String::from_utf8_lossy(&stdout).into_owned()),
        Ok((status, stdout, stderr)) => {
            let output = last_lines(&String::from_utf8_lossy(&[stdout, stderr].join(&b'\n')));
            Err(CommandError::Exited { status, output })
        }
        Err(_) => Err(CommandError::Timeout { timeout_ms: timeout.as_millis() }),
    }
}

/// Reads to the end, so that the command neither blocks nor gets SIGPIPE, and keeps the last bytes.
async fn drain(stream: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut end = Vec::new();
    let Some(mut stream) = stream else { return end };
    while let Ok(1..) = (&mut stream).take(4096).read_to_end(&mut end).await {
        end.drain(..end.len().saturating_sub(4096));
    }
    end
}

/// The end of a command's output, where its error is. A long last line keeps its start.
fn last_lines(output: &str) -> String {
    // A progress meter rewrites its line.
    let shown = output.lines().filter_map(|line| line.trim().rsplit('\r').next());
    let mut lines = shown.filter(|line| !line.is_empty() && !is_progress_meter(line)).rev();
    let mut text: String = lines.next().unwrap_or_default().chars().take(SAID_MAX).collect();
    for line in lines {
        if line.len() + text.len() >= SAID_MAX {
            break;
        }
        text = format!("{line}\n{text}");
    }
    text
}

fn after_colon(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(": {text}") }
}

/// Of curl, which most checks use.
fn is_progress_meter(line: &str) -> bool {
    line.contains("--:--:--") || line.starts_with("% Total") || line.starts_with("Dload ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    #[test]
    fn a_failed_check_shows_the_end_of_its_output() {
        let meter = "  % Total    % Received\n  Dload  Upload\n\r  0  0 --:--:--  0\r  0  0 --:--:--  0\n";
        assert_eq!(
            last_lines(&format!("{meter}curl: (7) Failed to connect\n")),
            "curl: (7) Failed to connect"
        );

        let traceback = format!("Traceback\n{}\n  raise\nKeyError: 'a'\n", "frame ".repeat(60));
        assert_eq!(last_lines(&traceback), "raise\nKeyError: 'a'");
    }

    /// Endless 1xx responses would keep the node busy until the check times out.
    #[tokio::test]
    async fn endless_1xx_responses_fail_the_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let app = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            while stream.write_all(b"HTTP/1.1 103 Early Hints\r\n\r\n").await.is_ok() {}
        });
        let answer = http(address, "/", &ProbeTarget::default(), Duration::from_secs(600)).await.unwrap();
        assert!(matches!(&answer, Answer::Failed(why) if why.starts_with("GET / on port")), "{answer:?}");
        app.await.unwrap();
    }
}
