//! Load on a cluster that is being harmed, with every result kept: writes of which each is a
//! record of its own, and a register that several clients read and write.

use crate::nodes::linear::{Call, Event};
use hyper_util::rt::TokioIo;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint};

/// The clients' timeout, which is longer than an election.
const PATIENCE: Duration = Duration::from_secs(5);

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

pub async fn connect(socket: &Path) -> Result<Channel, tonic::Status> {
    let socket = socket.to_owned();
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move {
            let dir = std::fs::File::open(socket.parent().expect("a folder"))?;
            let short = PathBuf::from(format!("/proc/self/fd/{}/api.sock", dir.as_raw_fd()));
            Ok::<_, std::io::Error>(TokioIo::new(tokio::net::UnixStream::connect(short).await?))
        }
    });

    let endpoint = Endpoint::from_static("http://nodectl.internal");
    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(|error| tonic::Status::unavailable(error.to_string()))
}

async fn in_time<T>(work: impl Future<Output = Result<T, tonic::Status>>) -> Result<T, tonic::Status> {
    let late = |_| Err(tonic::Status::deadline_exceeded("the client waited no longer"));
    tokio::time::timeout(PATIENCE, work).await.unwrap_or_else(late)
}

/// Makes a record that no other call makes; its name.
pub async fn write(socket: &Path) -> Result<String, tonic::Status> {
    in_time(async {
        let mut client = v1::tokens_client::TokensClient::new(connect(socket).await?);
        let message = v1::CreateTokenRequest {
            kind: v1::TokenKind::Worker.into(),
            lifetime_s: Some(3600),
            uses: Some(1),
            ..Default::default()
        };
        let reply = client.create(message).await?.into_inner();
        Ok(reply.record.map(|record| record.id).unwrap_or_default())
    })
    .await
}

/// All records that were made.
pub async fn written(socket: &Path) -> Result<BTreeSet<String>, tonic::Status> {
    in_time(async {
        let mut client = v1::tokens_client::TokensClient::new(connect(socket).await?);
        let reply = client.list(v1::ListTokensRequest {}).await?.into_inner();
        Ok(reply.tokens.into_iter().filter_map(|view| Some(view.token?.id)).collect())
    })
    .await
}

/// Makes a release of an app of which nothing runs, with so much of an environment.
pub async fn deploy(socket: &Path, app: &str, round: u32, bytes: usize) -> Result<(), tonic::Status> {
    // A variable has its limit.
    let pieces = bytes.div_ceil(50_000);
    let piece = |n| format!("K{n} = \"{}\"\n", "x".repeat(bytes / pieces));
    let text = format!(
        "app = \"{app}\"\nimage = \"shop:1\"\n[process.web]\ncount = 0\n[env]\nROUND = \"{round}\"\n{}",
        (0..pieces).map(piece).collect::<String>()
    );
    in_time(async {
        let mut client = v1::apps_client::AppsClient::new(connect(socket).await?);
        let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text };
        let source = Some(v1::deploy_request::Source::Manifest(source));
        client.deploy(v1::DeployRequest { source, force: true, ..Default::default() }).await?;
        Ok(())
    })
    .await
}

/// How many apps there are, as the node itself knows.
pub async fn apps(socket: &Path) -> Result<u32, tonic::Status> {
    in_time(async {
        let mut client = v1::cluster_client::ClusterClient::new(connect(socket).await?);
        Ok(client.status(v1::ClusterStatusRequest {}).await?.into_inner().apps)
    })
    .await
}

/// When the record of a token was made, by cluster time, milliseconds.
pub async fn written_at(socket: &Path) -> Result<u64, tonic::Status> {
    in_time(async {
        let mut client = v1::tokens_client::TokensClient::new(connect(socket).await?);
        let message = v1::CreateTokenRequest {
            kind: v1::TokenKind::Worker.into(),
            lifetime_s: Some(3600),
            uses: Some(1),
            ..Default::default()
        };
        let reply = client.create(message).await?.into_inner();
        Ok(reply.record.map(|record| record.created_at_ms).unwrap_or_default())
    })
    .await
}

const REGISTER: &str = "register";

/// Sets the register, which is a label of the node `of`.
pub async fn set(socket: &Path, of: &str, value: u64) -> Result<(), tonic::Status> {
    in_time(async {
        let mut client = v1::nodes_client::NodesClient::new(connect(socket).await?);
        let set = [(REGISTER.to_owned(), value.to_string())].into();
        client.label(v1::LabelNodeRequest { node: of.to_owned(), set, remove: Vec::new() }).await?;
        Ok(())
    })
    .await
}

/// Reads the register; 0 before the first write.
pub async fn get(socket: &Path, of: &str, stale: bool) -> Result<u64, tonic::Status> {
    in_time(async {
        let mut client = v1::nodes_client::NodesClient::new(connect(socket).await?);
        let reply = client.list(v1::ListNodesRequest { stale }).await?.into_inner();
        let node = reply.nodes.into_iter().filter_map(|view| view.node).find(|node| node.name == of);
        let node = node.ok_or_else(|| tonic::Status::not_found(of.to_owned()))?;
        Ok(node.labels.get(REGISTER).and_then(|value| value.parse().ok()).unwrap_or(0))
    })
    .await
}

#[derive(Default)]
struct Results {
    acknowledged: Mutex<Vec<String>>,
    failed: Mutex<Vec<String>>,
    stop: AtomicBool,
}

/// Writers at all nodes, until stopped.
pub struct Writers {
    runtime: tokio::runtime::Runtime,
    results: Arc<Results>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Writers {
    /// One client at each of the sockets, which stays there.
    pub fn start(sockets: Vec<PathBuf>) -> Writers {
        let (runtime, results) = (runtime(), Arc::new(Results::default()));
        let tasks = sockets
            .into_iter()
            .map(|socket| {
                let results = results.clone();
                runtime.spawn(async move {
                    while !results.stop.load(Ordering::Relaxed) {
                        match write(&socket).await {
                            Ok(id) => results.acknowledged.lock().expect("no panic").push(id),
                            Err(status) => {
                                let reason = format!("{}: {}", socket.display(), status.message());
                                results.failed.lock().expect("no panic").push(reason);
                                tokio::time::sleep(Duration::from_millis(20)).await;
                            }
                        }
                    }
                })
            })
            .collect();

        Writers { runtime, results, tasks }
    }

    pub fn acknowledged(&self) -> usize {
        self.results.acknowledged.lock().expect("no panic").len()
    }

    /// Why those that were not acknowledged were not.
    pub fn failures(&self) -> Vec<String> {
        self.results.failed.lock().expect("no panic").clone()
    }

    /// Waits until so many more were acknowledged.
    pub fn wait_for_more(&self, more: usize) {
        self.wait_for_more_within(more, super::stage::SOON);
    }

    pub fn wait_for_more_within(&self, more: usize, seconds: u64) {
        let before = self.acknowledged();
        super::harness::wait_for("more acknowledged writes", seconds, || match self.acknowledged() {
            now if now >= before + more => Ok(()),
            now => Err(format!("{} of {more}, {} failed", now - before, self.failures().len())),
        });
    }

    /// Ends the load; what was acknowledged.
    pub fn stop(self) -> Vec<String> {
        self.results.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            self.runtime.block_on(task).expect("a writer does not panic");
        }
        std::mem::take(&mut self.results.acknowledged.lock().expect("no panic"))
    }
}

/// Clients that read and write one register through all sockets, until stopped; each call is
/// recorded with when it began and ended.
pub struct Clients {
    runtime: tokio::runtime::Runtime,
    stop: Arc<AtomicBool>,
    history: Arc<Mutex<Vec<Event>>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Clients {
    pub fn start(sockets: Vec<PathBuf>, of: &str, per_socket: usize) -> Clients {
        let runtime = runtime();
        let (stop, history) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
        let (next, began) = (Arc::new(AtomicU64::new(1)), Instant::now());

        let mut tasks = Vec::new();
        for (number, socket) in sockets.iter().cycle().take(sockets.len() * per_socket).cloned().enumerate() {
            let (stop, history, next, of) = (stop.clone(), history.clone(), next.clone(), of.to_owned());
            tasks.push(runtime.spawn(async move {
                let mut turn = number;
                while !stop.load(Ordering::Relaxed) {
                    turn += 1;
                    let started = began.elapsed();

                    let call = if turn % 3 == 0 {
                        let value = next.fetch_add(1, Ordering::Relaxed);
                        let done = set(&socket, &of, value).await;
                        Call::Write { value, is_certain: done.is_ok() }
                    } else {
                        match get(&socket, &of, false).await {
                            Ok(value) => Call::Read { value },
                            // A read without an answer says nothing.
                            Err(_) => {
                                tokio::time::sleep(Duration::from_millis(20)).await;
                                continue;
                            }
                        }
                    };

                    let ended = began.elapsed();
                    history.lock().expect("no panic").push(Event { client: number, started, ended, call });
                    // Few enough calls that every order of those at once can be tried.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }));
        }

        Clients { runtime, stop, history, tasks }
    }

    pub fn calls(&self) -> usize {
        self.history.lock().expect("no panic").len()
    }

    pub fn wait_for_more(&self, more: usize) {
        self.wait_for_more_within(more, super::stage::SOON);
    }

    pub fn wait_for_more_within(&self, more: usize, seconds: u64) {
        let before = self.calls();
        super::harness::wait_for("more calls", seconds, || match self.calls() {
            now if now >= before + more => Ok(()),
            now => Err(format!("{} of {more}", now - before)),
        });
    }

    pub fn stop(self) -> Vec<Event> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            self.runtime.block_on(task).expect("a client does not panic");
        }
        std::mem::take(&mut self.history.lock().expect("no panic"))
    }
}

/// Pauses a client between requests, which leaves CPU for the clusters of other tests.
/// `just test-full` runs fewer tests at once and sets NODECTL_FULL_LOAD to remove the pause.
pub fn pace() {
    if std::env::var_os("NODECTL_FULL_LOAD").is_none() {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}
