//! The rows of the table. Each acts on both ends of a connection, and describes what an app would observe.

use socket2::SockRef;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::Duration;

/// Fits a new connection's first flight. A plain socket would discard the rest when it resets.
const REPLY: [u8; 4000] = [b'r'; 4000];

pub struct Connection {
    pub client: TcpStream,
    pub server: TcpStream,
    /// How long an idle or busy end does nothing.
    pub pause: Duration,
}

pub type Row = fn(Connection) -> io::Result<String>;

pub const ROWS: [(&str, Row); 8] = [
    ("Client half-closes", |it| half_close(it.client, it.server)),
    ("Server half-closes", |it| half_close(it.server, it.client)),
    ("Client resets", |it| reset(it.client, it.server)),
    ("Server resets", |it| reset(it.server, it.client)),
    ("Early reply", early_reply),
    ("Idle stream", idle_stream),
    ("Busy server", busy_server),
    ("Source address", source_address),
];

pub fn closed_port(connected: io::Result<TcpStream>) -> String {
    ending(connected.and_then(|mut client| client.read(&mut [0])))
}

/// Reads to the end, and says whether `expected` arrived and how the stream ended.
pub fn receive(mut stream: &TcpStream, expected: &[u8]) -> String {
    let mut received = Vec::new();
    let end = ending(stream.read_to_end(&mut received));
    if received == expected { format!("data, {end}") } else { format!("data lost, {end}") }
}

fn ending(result: io::Result<usize>) -> String {
    match result.map_err(|error| error.kind()) {
        Ok(_) => "end".to_owned(),
        Err(ErrorKind::ConnectionRefused) => "refused".to_owned(),
        Err(ErrorKind::ConnectionReset) => "reset".to_owned(),
        Err(other) => other.to_string(),
    }
}

fn half_close(mut first: TcpStream, mut second: TcpStream) -> io::Result<String> {
    first.write_all(b"request")?;
    first.shutdown(Shutdown::Write)?;
    let request = receive(&second, b"request");

    second.write_all(b"response")?;
    drop(second);
    let response = receive(&first, b"response");
    Ok(if request == response { response } else { format!("{request}; {response}") })
}

fn reset(mut sender: TcpStream, receiver: TcpStream) -> io::Result<String> {
    sender.write_all(b"error")?;
    SockRef::from(&sender).set_linger(Some(Duration::ZERO))?;
    drop(sender);
    Ok(receive(&receiver, b"error"))
}

/// The server answers an endless upload, and closes without reading it. The client reads only after its write fails.
fn early_reply(Connection { mut client, mut server, pause }: Connection) -> io::Result<String> {
    let uploading = thread::spawn(move || {
        let failure = io::copy(&mut io::repeat(0), &mut client).unwrap_err();
        if failure.kind() == ErrorKind::WouldBlock {
            return Err(failure);
        }
        let mut reply = [0; REPLY.len()];
        client.read_exact(&mut reply)?;
        Ok(if reply == REPLY { "data" } else { "data lost" }.to_owned())
    });

    // Every buffer on the way fills.
    thread::sleep(pause);
    server.write_all(&REPLY)?;
    drop(server);
    uploading.join().unwrap()
}

fn idle_stream(connection: Connection) -> io::Result<String> {
    thread::sleep(connection.pause);
    half_close(connection.client, connection.server)
}

/// The server starts to read an upload late.
fn busy_server(Connection { mut client, server, pause }: Connection) -> io::Result<String> {
    let upload = Vec::from_iter(0..251_u8).repeat(40_000);
    let expected = upload.clone();
    let uploading = thread::spawn(move || client.write_all(&upload));

    thread::sleep(pause);
    let observed = receive(&server, &expected);
    uploading.join().unwrap().map(|()| observed)
}

fn source_address(connection: Connection) -> io::Result<String> {
    let is_kept = connection.server.peer_addr()?.ip() == connection.client.local_addr()?.ip();
    Ok(if is_kept { "client's" } else { "node's" }.to_owned())
}
