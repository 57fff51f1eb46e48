//! Runs one health check against a container.

use super::{Host, with_secrets};
use crate::redact::hide;
use crate::{Answer, Containers, check};
use nodectl_model::app::front_page::{FrontPage, PageOutcome, PageReply, REQUEST_TIMEOUT};
use nodectl_model::app::{Check, Health, ProcessSpec};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_model::reason::Reason;
use nodectl_runtime::{Container, ExecSpec, State};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// An app may log an error just after its response.
const LOG_DELAY: Duration = Duration::from_millis(200);

impl Host {
    /// Requests the page once, for a server. `None` if the instance does not run.
    pub async fn sample_page(&self, assignment: &Assignment, page: &FrontPage) -> Option<PageReply> {
        let instance = assignment.instance.id;
        let container = self.running(instance)?;
        let address = container.socket_address(assignment.process()?.port?)?;
        let request = self.request_page(instance, container.attempt(), address, page);
        let outcome = tokio::time::timeout(REQUEST_TIMEOUT, request).await.unwrap_or(PageOutcome::Silent);

        let mut log_tail = Vec::new();
        if outcome.is_error() {
            tokio::time::sleep(LOG_DELAY).await;
            log_tail = self.last_words_of(&container);
        }
        let watched = self.get(instance, container.attempt());
        let last_status = watched.map(|it| it.last_status.load(Ordering::Relaxed)).filter(|it| *it != 0);
        Some(PageReply { outcome, log_tail, last_status })
    }

    /// Lets an instance whose check is waived serve as long as it responds. A failed command does not show whether it
    /// responds, so its port stands in, and the message tells the leader.
    pub(super) async fn apply_waiver(
        &self,
        id: InstanceId,
        attempt: u32,
        health: &Health,
        answer: Answer,
    ) -> Answer {
        let is_waived = || self.read_assignment(id, |it| Some(it.instance.is_check_waived)) == Some(true);
        let is_command = matches!(health.check, Check::Command { .. });
        match answer {
            Answer::Unwell(reason) if is_waived() => Answer::Degraded(reason),
            Answer::Failed(reason) if is_command && self.listens_with_a_volume(id, attempt).await => {
                let reason =
                    reason.reworded(format!("its port is open, but {reason}")).with(Reason::PortOpen);
                if is_waived() { Answer::Degraded(reason) } else { Answer::Failed(reason) }
            }
            answer => answer,
        }
    }

    /// False for a managed database, whose check is never waived.
    async fn listens_with_a_volume(&self, id: InstanceId, attempt: u32) -> bool {
        let port = self.read_assignment(id, |assignment| {
            assignment.process().filter(|it| it.has_volumes() && !it.is_database_server())?.port
        });
        let Some((port, watched)) = port.zip(self.get(id, attempt)) else { return false };
        watched.listeners.has_port(watched.container.pid(), port).await
    }

    fn read_assignment<T>(&self, id: InstanceId, read: impl FnOnce(&Assignment) -> Option<T>) -> Option<T> {
        let view = self.views.get()?.borrow();
        read(view.instances.iter().find(|it| it.instance.id == id)?)
    }

    pub(super) async fn run_probe(
        &self,
        instance: InstanceId,
        attempt: u32,
        address: Option<SocketAddr>,
        health: &Health,
    ) -> Answer {
        let timeout = health.timeout;
        let address = match health.target.port {
            Some(port) => {
                self.get(instance, attempt).and_then(|watched| watched.container.socket_address(port))
            }
            None => address,
        };
        let answer = match (&health.check, address) {
            (Check::Command { command }, _) => {
                let watched = self.get(instance, attempt);
                let Some(watched) = watched.filter(|it| it.container.state() == State::Running) else {
                    return Answer::Failed("it is not running".into());
                };
                let has_secret = command.iter().any(|word| word.starts_with("${secret:"));
                let secrets = self.secrets.as_ref().filter(|_| has_secret);
                let given = secrets.and_then(|secrets| secrets.of(instance)).unwrap_or_default();
                let spec = ExecSpec { command: with_secrets(command, &given), ..ExecSpec::default() };
                let answer = match check::command(&watched.container, spec, timeout).await {
                    Answer::Failed(reason) => {
                        Answer::Failed(reason.reworded(hide(vec![reason.to_string()], &given).concat()))
                    }
                    answer => answer,
                };
                match address.filter(|_| health.target.port.is_some() && answer.serves()) {
                    // MariaDB logs a warning for each connection that does not log in.
                    Some(address) => {
                        match watched.listeners.is_open(watched.container.pid(), address.port()).await {
                            true => Ok(answer),
                            false => check::tcp(address, timeout).await,
                        }
                    }
                    None => Ok(answer),
                }
            }
            (Check::Tcp, Some(address)) => check::tcp(address, timeout).await,
            (Check::Http { path }, Some(address)) => {
                check::http(address, path, &health.target, timeout).await
            }
            (Check::Grpc { service }, Some(address)) => check::grpc(address, service, timeout).await,
            (_, None) => Ok(Answer::Failed("it has no address".into())),
        };
        let answer = match (answer, self.get(instance, attempt), address) {
            (Err(error @ check::ConnectError::NoListener { .. }), Some(watched), Some(address)) => {
                let (pid, port) = (watched.container.pid(), address.port());
                let reason = watched.listeners.explain(&error, pid, port).await;

                // The command has passed, and a server is up: the port is one that it does not use.
                let is_command = matches!(health.check, Check::Command { .. });
                match is_command && watched.listeners.has_other_port(pid, port).await {
                    true => Answer::Degraded(reason),
                    false => Answer::Failed(reason),
                }
            }
            (Err(error), ..) => error.into(),
            (Ok(answer), ..) => answer,
        };
        answer.with_oom_kill(|| {
            self.get(instance, attempt).is_some_and(|it| it.container.stats().oom_kills > 0)
        })
    }
}

/// Runs the health check of a container that the node cannot reach, over a socket in its own network.
pub(super) async fn probe_from_inside(
    container: &Container,
    process: &ProcessSpec,
    address: Ipv4Addr,
) -> Answer {
    let health = &process.health;
    if let Check::Command { command } = &health.check {
        let spec = ExecSpec { command: command.clone(), ..ExecSpec::default() };
        return check::command(container, spec, health.timeout).await;
    }
    let Some(port) = health.target.port.or(process.port) else { return Answer::Well };

    let address = SocketAddr::from((address, port));
    let connecting = async { container.loopback_socket().await?.connect(address).await };
    match (check::connect_by(connecting, port, health.timeout).await, &health.check) {
        (Err(error), _) => error.into(),
        (Ok(stream), Check::Http { path }) => {
            check::http_over(stream, address, path, &health.target, health.timeout).await
        }
        (Ok(stream), Check::Grpc { service }) => {
            crate::grpc_check::run(stream, address, service, health.timeout).await
        }
        (Ok(_), _) => Answer::Well,
    }
}
