//! Makes one call of gRPC's standard health service, `grpc.health.v1.Health/Check`, without TLS.

use super::answer::Answer;
use bytes::{BufMut, Bytes};
use http::StatusCode;
use nodectl_model::reason::Message;
use nodectl_model::routes::grpc::Status;
use prost::Message as _;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// Before each message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("does the app serve gRPC without TLS? {0}")]
    Http2(#[from] h2::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("the response is not gRPC, and has the status {0}")]
    NotGrpc(StatusCode),
    #[error("the response has no valid message")]
    NoMessage,
}

/// The result of a call that the server completed.
enum Reply {
    Health(ServingStatus),
    Failure(Status),
}

/// Checks `service` over an open connection to `address`.
pub async fn run(stream: TcpStream, address: SocketAddr, service: &str, timeout: Duration) -> Answer {
    let check = format!("the gRPC health check on port {}", address.port());
    let unwell = |text: &str, status: StatusCode| {
        Answer::Unwell(Message::from(format!("{check} answered {text}")).with_status(status.as_u16()))
    };

    match tokio::time::timeout(timeout, connect_and_call(stream, address, service)).await {
        Ok(Ok(Reply::Health(ServingStatus::Serving))) => Answer::Well,
        Ok(Ok(Reply::Health(other))) => unwell(other.as_str_name(), StatusCode::SERVICE_UNAVAILABLE),
        Ok(Ok(Reply::Failure(Status::UNIMPLEMENTED))) => {
            unwell("UNIMPLEMENTED: add the service grpc.health.v1.Health to the app", StatusCode::NOT_FOUND)
        }
        Ok(Ok(Reply::Failure(status))) => unwell(&status.to_string(), status.http_status()),
        Ok(Err(error)) => Answer::Failed(format!("{check}: {error}").into()),
        Err(_) => Answer::Timeout(format!("{check} did not answer within {} ms", timeout.as_millis()).into()),
    }
}

async fn connect_and_call(stream: TcpStream, address: SocketAddr, service: &str) -> Result<Reply, Error> {
    // The call is several small writes, which must not wait for each other's acknowledgements.
    let _ = stream.set_nodelay(true);
    let (sender, connection) = h2::client::handshake(stream).await?;
    // The connection closes cleanly once the call has dropped its handles. Its errors reach the call too.
    let (reply, _) = tokio::join!(call(sender, address, service), connection);
    reply
}

async fn call(
    sender: h2::client::SendRequest<Bytes>,
    address: SocketAddr,
    service: &str,
) -> Result<Reply, Error> {
    let request = http::Request::post(format!("http://{address}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "nodectl-health")
        .body(())?;
    let mut sender = sender.ready().await?;
    let (response, mut upload) = sender.send_request(request, false)?;
    // A server may respond, and reset the stream, before it has the message.
    let _ = upload.send_data(framed(&HealthCheckRequest { service: service.to_owned() }), true);

    let (head, mut body) = response.await?.into_parts();
    let mut received = Vec::new();
    let mut status = Status::of(&head.headers);
    if status.is_none() {
        // The stream's window is never extended, which bounds the body.
        while let Some(data) = body.data().await {
            received.extend_from_slice(&data?);
        }
        status = body.trailers().await?.as_ref().and_then(Status::of);
    }

    match status.ok_or(Error::NotGrpc(head.status))? {
        Status::OK => {
            let message = received.get(PREFIX_BYTES..).ok_or(Error::NoMessage)?;
            let response = HealthCheckResponse::decode(message).map_err(|_| Error::NoMessage)?;
            Ok(Reply::Health(response.status()))
        }
        failure => Ok(Reply::Failure(failure)),
    }
}

fn framed(request: &HealthCheckRequest) -> Bytes {
    let mut frame = vec![0];
    frame.put_u32(request.encoded_len() as u32);
    frame.extend(request.encode_to_vec());
    frame.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    async fn check(address: SocketAddr, service: &str) -> Answer {
        run(TcpStream::connect(address).await.unwrap(), address, service, Duration::from_secs(30)).await
    }

    #[tokio::test]
    async fn only_a_serving_service_passes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (reporter, service) = tonic_health::server::health_reporter();
        reporter.set_service_status("shop.Orders", tonic_health::ServingStatus::NotServing).await;
        tokio::spawn(Server::builder().add_service(service).serve_with_incoming(TcpIncoming::from(listener)));

        assert_eq!(check(address, "").await, Answer::Well);
        for (service, end) in [("shop.Orders", "answered NOT_SERVING"), ("shop.Other", "answered NOT_FOUND")]
        {
            let answer = check(address, service).await;
            assert!(matches!(&answer, Answer::Unwell(why) if why.to_string().ends_with(end)), "{answer:?}");
        }
    }

    #[tokio::test]
    async fn server_of_another_protocol_fails() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        });

        let answer = check(address, "").await;
        assert!(
            matches!(&answer, Answer::Failed(why) if why.to_string().contains("without TLS")),
            "{answer:?}"
        );
    }
}
