//! Two real ends of h2 over a pipe, of which the receiving one has the layer.

use super::*;
use bytes::Bytes;
use h2::{RecvStream, SendStream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

const WINDOW: u32 = 256 << 10;
/// The streams whose windows the connection covers.
const STREAMS: u32 = 4;
const DEADLINE: Duration = Duration::from_secs(60);

type Request = (http::Request<RecvStream>, h2::server::SendResponse<Bytes>);

struct Connection {
    /// The end that has the layer.
    role: Role,
    client: h2::client::SendRequest<Bytes>,
    requests: mpsc::UnboundedReceiver<Request>,
}

struct Stream {
    sender: SendStream<Bytes>,
    receiver: RecvStream,
    /// The data that was sent and not read yet.
    unread: BytesMut,
    sent_bytes: usize,
    /// Dropping it would reset the stream.
    reverse: (SendStream<Bytes>, RecvStream),
}

impl Connection {
    /// A small pipe splits the frames and their headers.
    async fn new(role: Role, pipe_bytes: usize) -> Self {
        let (near, far) = tokio::io::duplex(pipe_bytes);
        match role {
            Role::Client => Self::over(role, JoinedFrames::client(near), far).await,
            Role::Server => Self::over(role, near, JoinedFrames::server(far)).await,
        }
    }

    async fn over(
        role: Role,
        near: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        far: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Self {
        let (accepted, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut server = h2::server::Builder::new();
            server.initial_window_size(stream_window(WINDOW));
            server.initial_connection_window_size(connection_window(STREAMS * WINDOW));
            let mut server = server.handshake(far).await.unwrap();
            while let Some(Ok(request)) = server.accept().await {
                let _ = accepted.send(request);
            }
        });

        let mut client = h2::client::Builder::new();
        client.initial_window_size(stream_window(WINDOW));
        client.initial_connection_window_size(connection_window(STREAMS * WINDOW));
        let (client, driver) = client.handshake(near).await.unwrap();
        tokio::spawn(driver);
        Self { role, client, requests }
    }

    /// Opens a stream towards the end that has the layer.
    async fn open(&mut self) -> Stream {
        let request = http::Request::post("http://a/").body(()).unwrap();
        let (response, up) = self.client.send_request(request, false).unwrap();
        let (request, mut respond) = self.requests.recv().await.unwrap();
        let down = respond.send_response(http::Response::new(()), false).unwrap();

        let up = (up, request.into_body());
        let down = (down, response.await.unwrap().into_body());
        let ((sender, receiver), reverse) = if self.role == Role::Server { (up, down) } else { (down, up) };
        Stream { sender, receiver, unread: BytesMut::new(), sent_bytes: 0, reverse }
    }
}

impl Stream {
    /// 251 is prime, so no size of messages hides a lost or repeated one.
    fn send(&mut self, bytes: usize) {
        let message: Bytes = (self.sent_bytes..self.sent_bytes + bytes).map(|at| (at % 251) as u8).collect();
        self.sent_bytes += bytes;
        self.unread.extend_from_slice(&message);
        self.sender.send_data(message, false).unwrap();
    }

    async fn read_frame(&mut self) {
        let data = tokio::time::timeout(DEADLINE, self.receiver.data()).await;
        let data = data.expect("the data is stuck").unwrap().unwrap();
        assert_eq!(data, self.unread.split_to(data.len()));
        self.receiver.flow_control().release_capacity(data.len()).unwrap();
    }

    /// Reads all that was sent, and returns the number of its frames.
    async fn read(&mut self) -> usize {
        let mut frames = 0;
        while !self.unread.is_empty() {
            self.read_frame().await;
            frames += 1;
        }
        frames
    }

    /// One small message, which must arrive at once. Meanwhile those of other streams arrive too.
    async fn tick(&mut self) {
        self.send(5);
        assert_eq!(self.read().await, 1);
    }
}

#[tokio::test]
async fn unread_streams_of_small_messages_stop_no_other_and_take_few_frames() {
    for (role, message_bytes) in [(Role::Server, 1), (Role::Client, 12), (Role::Server, 100)] {
        let mut connection = Connection::new(role, 1 << 16).await;
        let mut live = connection.open().await;
        let mut unread = Vec::new();
        for _ in 0..STREAMS {
            unread.push(connection.open().await);
        }

        for _ in 0..3000 {
            unread.iter_mut().for_each(|stream| stream.send(message_bytes));
            live.tick().await;
        }
        for stream in &mut unread {
            let frames = stream.read().await;
            assert!(frames < 600, "{frames} frames of {message_bytes} bytes");
        }
    }
}

#[tokio::test]
async fn sender_waits_after_exactly_one_window() {
    for role in [Role::Client, Role::Server] {
        let mut connection = Connection::new(role, 1 << 16).await;
        let mut live = connection.open().await;
        let mut stream = connection.open().await;
        stream.sender.reserve_capacity(1 << 20);
        live.tick().await;

        while stream.sender.capacity() > 0 {
            stream.send(stream.sender.capacity().min(200));
            live.tick().await;
        }
        assert_eq!(stream.sent_bytes, 262_144);
    }
}

#[tokio::test]
async fn last_message_arrives_when_the_reader_resumes() {
    let mut connection = Connection::new(Role::Client, 1 << 16).await;
    let mut live = connection.open().await;
    // Joining begins after 512 messages.
    for count in 510..516 {
        let mut stream = connection.open().await;
        for _ in 0..2 {
            for _ in 0..count {
                stream.send(1);
                live.tick().await;
            }
            stream.read().await;
        }
    }
}

#[tokio::test]
async fn cancelled_streams_use_up_neither_credit_nor_h2s_limit() {
    for role in [Role::Client, Role::Server] {
        let mut connection = Connection::new(role, 1 << 16).await;
        let mut live = connection.open().await;
        for _ in 0..12 {
            let mut stream = connection.open().await;
            for _ in 0..600 {
                stream.send(200);
                live.tick().await;
            }

            // These are on their way when the receiver resets the stream.
            (0..5000).for_each(|_| stream.send(1));
            tokio::task::yield_now().await;
            stream.reverse.0.send_reset(h2::Reason::CANCEL);
            live.tick().await;
        }
    }
}

#[tokio::test]
async fn any_mix_of_frames_and_reads_delivers_the_data_and_then_the_trailers() {
    for seed in 0..8 {
        let mut random = StdRng::seed_from_u64(seed);
        let role = if seed % 2 == 0 { Role::Client } else { Role::Server };
        let mut connection = Connection::new(role, [50, 1000, 1 << 14, 1 << 20][seed as usize / 2]).await;
        let mut streams = [connection.open().await, connection.open().await, connection.open().await];

        for _ in 0..6000 {
            let stream = &mut streams[random.random_range(0..3)];
            match random.random_range(0..1000) {
                0 => _ = stream.read().await,
                1..5 => stream.send(random.random_range(1..20_000)),
                5..50 if !stream.unread.is_empty() => stream.read_frame().await,
                _ => stream.send(random.random_range(1..300)),
            }
            tokio::task::yield_now().await;
        }

        let trailers = http::HeaderMap::from_iter([(http::header::ETAG, seed.into())]);
        for stream in &mut streams {
            stream.sender.send_trailers(trailers.clone()).unwrap();
            tokio::task::yield_now().await;
            stream.read().await;
            assert_eq!(stream.receiver.trailers().await.unwrap().as_ref(), Some(&trailers), "seed {seed}");
        }
    }
}

#[tokio::test]
async fn http1_passes_unchanged() {
    // After 24 bytes, each looks like a small DATA frame or a WINDOW_UPDATE.
    let request = b"PUT / HTTP/1.0\r\na: b\r\n\r\n\0\0\x01\0\0\0\0\0\x01x\0\0";
    let response = b"\0\0\x04\x08\0\0\0\0\0\0\x10\0\0";
    let (mut client, server) = tokio::io::duplex(100);
    let mut server = JoinedFrames::server(server);
    client.write_all(request).await.unwrap();
    client.shutdown().await.unwrap();

    let mut received = Vec::new();
    server.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, request);

    server.write_all(response).await.unwrap();
    server.shutdown().await.unwrap();
    received.clear();
    client.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, response);
}
