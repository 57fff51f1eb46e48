//! Local receivers: a recording webhook, and aiosmtpd as a real SMTP server.

use crate::harness::wait_for;
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

pub const PASSWORD: &str = "correct horse";

/// Listens on three ports: plain, STARTTLS with a login, and implicit TLS. Prints the ports, then each
/// mail as Python's own parser reads it.
const SMTP_SERVER: &str = r#"
import asyncio, email, email.policy, json, logging, ssl, sys
from aiosmtpd.smtp import SMTP, AuthResult

logging.disable()
host, password = sys.argv[1:]
tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
tls.load_cert_chain("cert.pem", "key.pem")

class Handler:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("gone@"):
            return "550 no such mailbox"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        print(json.dumps({
            "to": envelope.rcpt_tos, "headers": mail.keys(), "subject": mail["subject"], "body": mail.get_content(),
            "encrypted": server.transport.get_extra_info("ssl_object") is not None,
        }), flush=True)
        return "250 OK"

def check(server, session, envelope, mechanism, given):
    return AuthResult(success=(given.login, given.password) == (b"ann@example.com", password.encode()), handled=False)

async def main():
    listen = asyncio.get_running_loop().create_server
    def smtp(**options):
        return lambda: SMTP(Handler(), hostname="mail.test", **options)
    login = smtp(tls_context=tls, require_starttls=True, auth_required=True, authenticator=check)
    servers = [await listen(smtp(), host, 0), await listen(login, host, 0), await listen(smtp(), host, 0, ssl=tls)]
    print(json.dumps([server.sockets[0].getsockname()[1] for server in servers]), flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"#;

pub struct MailServer {
    child: Child,
    pub plain: u16,
    pub starttls: u16,
    pub tls: u16,
    mails: Arc<Mutex<Vec<Value>>>,
}

impl MailServer {
    pub fn is_installed() -> bool {
        let output = Command::new("/usr/bin/python3").args(["-c", "import aiosmtpd"]).output();
        let is_installed = output.is_ok_and(|output| output.status.success());
        if !is_installed {
            crate::skipped::skipped("needs python3-aiosmtpd");
        }
        is_installed
    }

    /// Writes a certificate for `localhost` to `cert.pem` in `dir`.
    pub fn start(ip: IpAddr, dir: &Path) -> Self {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(dir.join("cert.pem"), identity.cert.pem()).unwrap();
        std::fs::write(dir.join("key.pem"), identity.signing_key.serialize_pem()).unwrap();

        let mut child = Command::new("/usr/bin/python3")
            .args(["-W", "ignore", "-c", SMTP_SERVER, &ip.to_string(), PASSWORD])
            .current_dir(dir)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let [plain, starttls, tls]: [u16; 3] =
            serde_json::from_str(&lines.next().expect("its ports")).unwrap();
        let mails = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&mails);
        std::thread::spawn(move || {
            lines.for_each(|line| received.lock().unwrap().push(serde_json::from_str(&line).unwrap()));
        });

        Self { child, plain, starttls, tls, mails }
    }

    /// The first mail whose body contains `text`.
    pub fn wait_for(&self, text: &str) -> Value {
        wait_for(text, 60, || {
            let mails = self.mails.lock().unwrap();
            let found = mails.iter().find(|mail| mail["body"].as_str().unwrap().contains(text));
            found.cloned().ok_or_else(|| format!("{mails:?}"))
        })
    }
}

impl Drop for MailServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[derive(Clone, Debug)]
pub struct Call {
    /// The request line and the headers.
    pub head: String,
    pub body: Value,
    pub status: u16,
}

impl Call {
    /// `firing crash-loop shop/web`, for Alertmanager's payload.
    pub fn alert(&self) -> String {
        let labels = &self.body["commonLabels"];
        [&self.body["status"], &labels["alertname"], &labels["subject"]]
            .map(|word| word.as_str().unwrap_or(""))
            .join(" ")
    }
}

pub struct Webhook {
    address: SocketAddr,
    status: Arc<AtomicU16>,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Webhook {
    pub fn start(ip: IpAddr) -> Self {
        let listener = TcpListener::bind((ip, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let hook = Self { address, status: Arc::new(AtomicU16::new(200)), calls: Arc::default() };
        let (status, calls) = (Arc::clone(&hook.status), Arc::clone(&hook.calls));
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let Some((head, body)) = read_request(&stream) else { continue };
                let status = status.load(Ordering::SeqCst);
                calls.lock().unwrap().push(Call { head, body, status });
                let _ =
                    write!(stream, "HTTP/1.1 {status} X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            }
        });

        hook
    }

    pub fn url(&self) -> String {
        format!("http://{}/secret-path", self.address)
    }

    pub fn answer(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
    }

    pub fn calls(&self) -> Vec<Call> {
        self.calls.lock().unwrap().clone()
    }

    /// The first call for `alert` that was answered with `status`.
    pub fn wait_for(&self, alert: &str, status: u16) -> Call {
        wait_for(alert, 120, || {
            let calls = self.calls();
            let found = calls.iter().find(|call| call.alert() == alert && call.status == status);
            found.cloned().ok_or_else(|| format!("{:?}", calls.iter().map(Call::alert).collect::<Vec<_>>()))
        })
    }
}

fn read_request(stream: &TcpStream) -> Option<(String, Value)> {
    stream.set_read_timeout(Some(std::time::Duration::from_secs(5))).ok()?;
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|read| *read > 0)?;
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    Some((head, serde_json::from_slice(&body).unwrap_or_default()))
}
