//! Local receivers: a real rsyslog, and a server that follows OTLP over HTTP (`docs/specification.md` in
//! opentelemetry-proto) and Loki's push API (`pkg/distributor/http.go`). It takes only JSON, so OTLP has to fall back.

use crate::harness::{signal, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

const RSYSLOGD: &str = "/usr/sbin/rsyslogd";
const RSYSLOG_CONFIG: &str = r#"
global(defaultNetstreamDriver="gtls" defaultNetstreamDriverCAFile="DIR/cert.pem"
       defaultNetstreamDriverCertFile="DIR/cert.pem" defaultNetstreamDriverKeyFile="DIR/key.pem")
module(load="imtcp" streamDriver.mode="1" streamDriver.authMode="anon")
template(name="fields" type="string" string="%app-name% %procid% %msgid% %msg%\n")
ruleset(name="remote") { action(type="omfile" file="DIR/received" template="fields") }
input(type="imtcp" address="127.0.0.1" port="6514" ruleset="remote")
"#;

/// Listens on `localhost:6514`.
pub struct Rsyslog {
    child: Child,
    dir: PathBuf,
}

impl Rsyslog {
    pub fn is_installed() -> bool {
        let is_installed = Path::new(RSYSLOGD).exists();
        if !is_installed {
            crate::skipped::skipped("needs rsyslog and rsyslog-gnutls");
        }
        is_installed
    }

    /// Writes its certificate to `cert.pem` in `dir`, unless that exists.
    pub fn start(dir: &Path) -> Self {
        if !dir.join("cert.pem").exists() {
            let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
            std::fs::write(dir.join("cert.pem"), identity.cert.pem()).unwrap();
            std::fs::write(dir.join("key.pem"), identity.signing_key.serialize_pem()).unwrap();
        }

        let config = dir.join("rsyslog.conf");
        std::fs::write(&config, RSYSLOG_CONFIG.replace("DIR", dir.to_str().unwrap())).unwrap();
        let child =
            Command::new(RSYSLOGD).args(["-n", "-iNONE", "-f"]).arg(config).stderr(Stdio::null()).spawn();
        let rsyslog = Self { child: child.unwrap(), dir: dir.to_owned() };
        wait_for("rsyslog", 30, || TcpStream::connect("127.0.0.1:6514").map_err(|error| error.to_string()));
        rsyslog
    }

    /// It stops reading, but its kernel still accepts connections and data.
    pub fn freeze(&self) {
        signal(self.child.id() as i32, libc::SIGSTOP);
    }

    pub fn received(&self) -> String {
        std::fs::read_to_string(self.dir.join("received")).unwrap_or_default()
    }
}

impl Drop for Rsyslog {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Serves `/v1/logs` and `/loki/api/v1/push`, for the bearer token `TOKEN` and bodies of up to 20 kB.
pub struct HttpReceiver {
    pub url: String,
    /// Each is `PROTOCOL APP STREAM TEXT`.
    lines: Arc<Mutex<BTreeSet<String>>>,
}

pub const TOKEN: &str = "the-right-token";

impl HttpReceiver {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let lines = Arc::new(Mutex::new(BTreeSet::new()));

        let stored = lines.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = serve(&stream, &stored);
            }
        });
        Self { url, lines }
    }

    pub fn count(&self, prefix: &str) -> usize {
        self.lines.lock().unwrap().iter().filter(|line| line.starts_with(prefix)).count()
    }
}

fn serve(mut stream: &TcpStream, stored: &Mutex<BTreeSet<String>>) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let mut body = vec![0; header("content-length: ").parse().unwrap_or(0)];
    reader.read_exact(&mut body)?;

    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    let (status, reply, lines) = match header("POST ").split(' ').next().unwrap_or_default() {
        _ if header("authorization: Bearer ") != TOKEN => {
            (401, format!("unknown credential {}", header("authorization: ")), None)
        }
        _ if body.len() > 20_000 => (413, String::new(), None),
        _ if header("content-type: ") != "application/json" => (415, String::new(), None),
        "/v1/logs" => (200, "{}".to_owned(), Some(otlp_lines(&json))),
        "/loki/api/v1/push" if json["streams"][0].is_null() => {
            (422, "error at least one valid stream is required for ingestion".to_owned(), None)
        }
        "/loki/api/v1/push" => (204, String::new(), Some(loki_lines(&json))),
        _ => (404, String::new(), None),
    };

    let status = if lines == Some(None) { 400 } else { status };
    stored.lock().unwrap().extend(lines.flatten().unwrap_or_default());
    write!(
        stream,
        "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{reply}",
        reply.len()
    )
}

/// `None` for a malformed request. 64-bit numbers are strings in OTLP's JSON.
fn otlp_lines(request: &Value) -> Option<Vec<String>> {
    let mut lines = Vec::new();
    for resource in request["resourceLogs"].as_array()? {
        let attributes = resource["resource"]["attributes"].as_array()?;
        let service = attributes.iter().find(|attribute| attribute["key"] == "service.name")?;
        for record in resource["scopeLogs"][0]["logRecords"].as_array()? {
            record["timeUnixNano"].as_str()?.parse::<u64>().ok()?;
            let [app, stream, text] = [&service["value"], &record["attributes"][0]["value"], &record["body"]]
                .map(|value| value["stringValue"].as_str());
            lines.push(format!("otlp {} {} {}", app?, stream?, text?));
        }
    }
    Some(lines)
}

/// `None` for a malformed request. Labels and timestamps must be strings.
fn loki_lines(request: &Value) -> Option<Vec<String>> {
    let mut lines = Vec::new();
    for stream in request["streams"].as_array()? {
        let labels = &stream["stream"];
        labels.as_object()?.values().all(Value::is_string).then_some(())?;
        for value in stream["values"].as_array()? {
            value[0].as_str()?.parse::<u64>().ok()?;
            let (app, kind) = (labels["app"].as_str()?, labels["stream"].as_str()?);
            lines.push(format!("loki {app} {kind} {}", value[1].as_str()?));
        }
    }
    Some(lines)
}
