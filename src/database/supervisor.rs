//! The supervisor's loop: it stores new roles, configures and samples Postgres, and performs one step.

use crate::config::{self, Files};
use crate::control::{self, Control};
use crate::disk::Disk;
use crate::layout::{Environment, Layout, read_secret, remove, replace_file};
use crate::link::Request;
use crate::meter::Meter;
use crate::parameters::{self, Context, Synced};
use crate::readers::ReaderGrants;
use crate::sampler::Sampler;
use crate::saved_settings::Saver;
use crate::server::Postmaster;
use crate::session::{self, within};
use crate::status::{Job, JobKind, Sample, Shutdown, Status, Step, Survey, Timeline};
use crate::stored::{Data, Stored};
use crate::{Error, base_system, file_error, history, jobs, log, tls};
use nodectl_base::{clock, durable};
use nodectl_model::database::manifest::REPLICATION_PASSWORD_FILE;
use nodectl_model::database::protocol::{Directive, Role};
use nodectl_model::database::users::set_aside;
use rustix::process::Signal;
use std::fs;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_millis(250);
/// The interval for some time after a change, because a failover is a chain of such waits.
const HURRIED_INTERVAL: Duration = Duration::from_millis(15);
const HURRY_FOR: Duration = Duration::from_secs(3);

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Includes `CREATE DATABASE` on a slow disk.
const PROVISION_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Supervisor {
    layout: Layout,
    environment: Environment,
    status: Status,
    started: Instant,
    hurry_until: Instant,
    postmaster: Option<Postmaster>,
    sampler: Sampler,
    meter: Meter,
    reader_grants: ReaderGrants,
    saver: Saver,
    disk: Disk,
    job: Option<JoinHandle<Result<Option<Survey>, Error>>>,
    /// The files that Postgres was last given.
    files: Option<Files>,
    needs_reload: bool,
    /// The history files above this timeline are to be removed before the next start.
    forget_above: Option<u32>,
    /// The latest description and problem, so that only changes are logged.
    logged: [String; 2],
}

impl Supervisor {
    pub async fn open(layout: Layout) -> Result<Self, Error> {
        let environment = Environment::read(&layout)?;
        replace_file(
            &layout.password_file(),
            &config::password_file(&read_secret(REPLICATION_PASSWORD_FILE)?),
        )?;
        tls::create_certificate(&layout, &environment)?;

        let stored =
            crate::stored::read::<Stored>(&layout.volume)?.unwrap_or_else(|| Stored::new(new_disk()));
        let stored = stored.reconcile(control::system_id(&layout)?, new_disk()).unwrap_or(stored);
        // Also if it is unchanged: the previous supervisor may have been killed before it synced the record.
        crate::stored::write(&stored, &layout.volume)?;

        let mut status = Status::new(environment.slot, stored);
        if std::env::var_os(set_aside::AWAITED_VARIABLE).is_some() {
            status.revocations = None;
        }
        if status.stored.data == Data::Intact {
            status.timeline = Control::read(&layout).await.ok().map(|control| control.timeline);
        }

        Ok(Self {
            layout,
            environment,
            status,
            started: Instant::now(),
            hurry_until: Instant::now() + HURRY_FOR,
            postmaster: None,
            sampler: Sampler::default(),
            meter: Meter::default(),
            reader_grants: ReaderGrants::default(),
            saver: Saver::default(),
            disk: Disk::default(),
            job: None,
            files: None,
            needs_reload: false,
            forget_above: None,
            logged: Default::default(),
        })
    }

    /// Returns after a stop signal, once Postgres has shut down.
    pub async fn run(mut self, mut requests: mpsc::Receiver<Request>) -> Result<(), Error> {
        let listen =
            |kind| signal(kind).map_err(|error| Error::Other(format!("could not handle signals: {error}")));
        let (mut terminate, mut interrupt) =
            (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);

        loop {
            let is_hurried = Instant::now() < self.hurry_until;
            let mut waiting = Vec::new();
            tokio::select! {
                Some(request) = requests.recv() => waiting.push(request),
                _ = terminate.recv() => self.status.is_terminating = true,
                _ = interrupt.recv() => self.status.is_terminating = true,
                () = tokio::time::sleep(if is_hurried { HURRIED_INTERVAL } else { INTERVAL }) => {}
            }
            waiting.extend(std::iter::from_fn(|| requests.try_recv().ok()));

            self.status.now = self.started.elapsed();
            self.status.space = self.disk.update(&self.layout.volume);
            self.collect_exit()?;
            self.observe(&waiting).await;
            match self.status.decide() {
                Some(Step::Exit) => return Ok(()),
                Some(Step::Abort) => {
                    return Err(Error::Other("Postgres does not stop; ending the container".into()));
                }
                Some(step) => {
                    let performed = self.perform(step).await;
                    self.note(performed);
                }
                None => {}
            }
            self.configure_or_stop();
            self.log_changes();

            for Request { directive, reply } in waiting {
                let _ = reply.send(self.status.report(directive.roles.is_none()));
            }
        }
    }

    async fn observe(&mut self, requests: &[Request]) {
        for request in requests {
            let stored = self.store_roles(&request.directive);
            self.note(stored);
            self.status.parameters.note(&request.directive);
            if request.directive.revocations.is_some() {
                self.status.revocations.clone_from(&request.directive.revocations);
            }
            self.status.set_members(request.directive.members);
        }

        self.collect_job().await;
        let checked = self.check_data();
        self.note(checked);
        if let Err(error) = self.sync_parameters().await {
            self.status.handle_failure(error.to_string());
            // The file may still have a setting that lets commits pass without a standby.
            if parameters::has_reserved(&self.layout) {
                self.stop(Shutdown::Immediate);
            }
        }

        self.configure_or_stop();
        let sample = self.sample().await;
        self.status.now = self.started.elapsed();
        self.status.observe(sample);
        self.status.usage = self.meter.update(&self.layout, self.sampler.shared_session()).await;
        if let (Some(server), Ok(session)) = (&mut self.status.server, self.sampler.session()) {
            server.needs_restart =
                session.needs_restart(&server.started_with, &self.status.parameters.values);
        }

        let may_write = matches!(self.status.role(), Role::Seed | Role::Primary { .. })
            && self.status.server.as_ref().is_some_and(|it| it.is_provisioned && it.stop.is_none());
        self.saver
            .update(self.sampler.session().ok().filter(|_| may_write), &self.status.parameters.values)
            .await;
        if may_write
            && let Some(session) = self.sampler.shared_session()
            && let Some(problem) = self.reader_grants.update(session).await
        {
            log(format!("could not give the read-only users their grants: {problem}"));
        }
    }

    async fn sync_parameters(&mut self) -> Result<(), Error> {
        if matches!(self.status.stored.data, Data::Absent | Data::Damaged) {
            return Ok(());
        }

        let member = Context {
            layout: &self.layout,
            environment: &self.environment,
            stored: &self.status.stored.parameters,
            is_primary: matches!(self.status.role(), Role::Seed | Role::Primary { .. }),
            now: self.status.now,
        };
        let Synced { revision, needs_reload } = self.status.parameters.sync(&member).await?;
        self.needs_reload |= needs_reload;
        revision.map_or(Ok(()), |parameters| self.store(Stored { parameters, ..self.status.stored.clone() }))
    }

    fn store_roles(&mut self, directive: &Directive) -> Result<(), Error> {
        let is_new = directive.roles.as_ref().is_some_and(|roles| roles.version > self.status.version());
        if !is_new {
            return Ok(());
        }

        self.hurry();
        self.store(Stored { roles: directive.roles.clone(), ..self.status.stored.clone() })
    }

    fn store(&mut self, stored: Stored) -> Result<(), Error> {
        crate::stored::write(&stored, &self.layout.volume)?;
        self.status.set_stored(stored);
        self.sampler.discard_sample();
        Ok(())
    }

    /// Notices data that has vanished. Postgres would go on confirming WAL in the deleted files.
    fn check_data(&mut self) -> Result<(), Error> {
        if self.status.stored.data == Data::Damaged {
            return Ok(());
        }
        let found = control::system_id(&self.layout)?;
        let Some(stored) = self.status.stored.reconcile(found, new_disk()) else { return Ok(()) };

        log("the data directory was removed or replaced");
        self.stop(Shutdown::Immediate);
        self.status.set_stored(stored);
        crate::stored::write(&self.status.stored, &self.layout.volume)
    }

    fn collect_exit(&mut self) -> Result<(), Error> {
        let Some(exit) = self.postmaster.as_mut().and_then(Postmaster::exit_status) else { return Ok(()) };
        // The sessions of a killed server live on until their queries end, and keep a new one from starting.
        if exit.code().is_none() && self.status.server.as_ref().is_some_and(|server| server.stop.is_none()) {
            return Err(Error::Other(format!("Postgres was killed ({exit}); ending the container")));
        }

        self.postmaster = None;
        self.sampler.disconnect();
        self.status.handle_exit(format!("Postgres ended ({exit}); see its log"));
        self.hurry();
        Ok(())
    }

    async fn collect_job(&mut self) {
        // The result of a job that the new roles cancel is not used: a clone would replace data that can still vote.
        let is_wanted = self.status.job.as_ref().is_some_and(|job| self.status.wants(job));
        let Some(handle) = self.job.take_if(|handle| is_wanted && handle.is_finished()) else { return };
        let Some(job) = self.status.job.take() else { return };

        let result = handle.await.unwrap_or_else(|panic| Err(Error::Other(panic.to_string())));
        let result = result.and_then(|survey| self.finish(&job).map(|()| survey));
        match &result {
            Ok(_) => self.hurry(),
            Err(_) => drop(remove(&self.layout.staging())),
        }
        if job.kind == JobKind::Checkpoint {
            self.sampler.discard_sample();
        }
        self.status.handle_job_end(&job, result.map_err(|error| error.to_string()));
    }

    /// Records the data that a successful job made.
    fn finish(&mut self, job: &Job) -> Result<(), Error> {
        match (job.kind, &job.upstream) {
            (JobKind::Initialize, _) => self.install(Data::Intact),
            (JobKind::Clone, _) => self.install(Data::Cloned),
            (JobKind::Rewind, Some(upstream)) => self.set_data(Data::Rewound { timeline: upstream.timeline }),
            _ => Ok(()),
        }
    }

    fn set_data(&mut self, data: Data) -> Result<(), Error> {
        self.store(Stored { data, ..self.status.stored.clone() })
    }

    /// Puts the staged data in the place of the data directory, which is kept aside.
    fn install(&mut self, data: Data) -> Result<(), Error> {
        let (current, staging) = (self.layout.data.clone(), self.layout.staging());
        let old = self.status.stored.clone();
        let aside = match old.system_id.filter(|_| self.status.is_foreign()) {
            Some(system_id) => current.with_extension(system_id.to_string()),
            None => self.layout.aside(),
        };
        if old.data != Data::Absent {
            self.store(Stored { disk: new_disk(), data: Data::Damaged, ..old.clone() })?;
        }

        if old.data == Data::Cloned {
            // It never ran, and must not displace the data that it replaced.
            remove(&current)?;
        } else if current.exists() {
            remove(&aside)?;
            fs::rename(&current, &aside).map_err(file_error("move", &current))?;
            log(format!("the previous data is kept in {}", aside.display()));
        }
        durable::rename(&staging, &current).map_err(file_error("move", &staging))?;

        self.forget_above = None;
        self.store(Stored {
            data,
            system_id: control::system_id(&self.layout)?,
            ..self.status.stored.clone()
        })
    }

    /// A Postgres that cannot be configured may be open or unfenced, so it must not run.
    fn configure_or_stop(&mut self) {
        if let Err(error) = self.configure() {
            self.status.handle_failure(error.to_string());
            self.stop(Shutdown::Immediate);
        }
    }

    fn configure(&mut self) -> Result<(), Error> {
        if self.status.server.is_none() {
            return Ok(());
        }

        let files = config::render(&self.layout, &self.environment, &self.status.wanted());
        if self.files.as_ref() != Some(&files) {
            replace_file(&self.layout.config_file(), &files.settings)?;
            replace_file(&self.layout.hba_file(), &files.hba)?;
            (self.files, self.needs_reload) = (Some(files), true);
            self.sampler.discard_sample();
        }

        if self.needs_reload {
            self.needs_reload =
                !self.postmaster.as_mut().is_some_and(|postmaster| postmaster.reload(&self.layout));
        }
        Ok(())
    }

    async fn sample(&mut self) -> Option<Sample> {
        self.status.server.as_ref().filter(|server| server.stop.is_none())?;
        // The session would still answer, although no client can connect.
        self.postmaster.as_ref().filter(|postmaster| !postmaster.is_suspended())?;

        let sampled = self.sampler.sample(&self.layout).await;
        sampled.unwrap_or_else(|error| {
            self.status.problem = error.to_string();
            None
        })
    }

    async fn perform(&mut self, step: Step) -> Result<(), Error> {
        match step {
            Step::Start { is_standby } => self.start(is_standby).await,
            Step::Stop(shutdown) => self.stop(shutdown),
            Step::ForgetTimelinesAbove(timeline) => {
                self.forget_above = Some(timeline);
                self.stop(Shutdown::Fast);
            }
            Step::Run(job) => self.spawn(job)?,
            Step::CancelJob => self.cancel_job().await,
            Step::MarkIntact => self.set_data(Data::Intact)?,
            Step::ReadTimeline => self.read_timeline().await?,
            Step::Promote { from, to } => self.promote(from, to).await?,
            Step::Attach => {
                if let Ok(session) = self.sampler.session() {
                    within(STATEMENT_TIMEOUT, "Postgres", session.drop_member_slots()).await?;
                }
                self.status.handle_attach();
            }
            Step::Detach => self.status.handle_detach(),
            Step::Provision => {
                within(PROVISION_TIMEOUT, "Postgres", self.sampler.session()?.provision(&self.layout))
                    .await?;
                if let Some(server) = &mut self.status.server {
                    server.is_provisioned = true;
                }
                self.sampler.discard_sample();
                self.hurry();
            }
            Step::RevokeLogins => {
                let revocations = self.status.revocations.clone().unwrap_or_default();
                self.execute(&revocations.sql()).await?;
                if let Some(server) = &mut self.status.server {
                    server.revoked = revocations;
                }
                self.hurry();
            }
            Step::ResumeReplay => self.execute("SELECT pg_wal_replay_resume()").await?,
            Step::TerminateClients => {
                within(STATEMENT_TIMEOUT, "Postgres", self.sampler.session()?.terminate_clients()).await?
            }
            Step::ResetWeakSettings => {
                within(STATEMENT_TIMEOUT, "Postgres", self.sampler.session()?.reset_weak_settings()).await?;
                log("reset synchronous_commit for a role or database: commits must wait for a standby");
            }
            Step::DropMemberSlots => {
                self.status.slot_cleanup_at = None;
                within(STATEMENT_TIMEOUT, "Postgres", self.sampler.session()?.drop_member_slots()).await?;
            }
            Step::Exit | Step::Abort => {}
        }

        Ok(())
    }

    async fn start(&mut self, is_standby: bool) {
        log(if is_standby { "starting Postgres as a standby" } else { "starting Postgres" });
        self.status.handle_start(is_standby);
        match self.start_postmaster(is_standby).await {
            Ok(postmaster) => {
                if let Some(server) = &mut self.status.server {
                    server.has_raised_limits = postmaster.has_raised_limits;
                }
                self.postmaster = Some(postmaster);
                self.hurry();
            }
            Err(error) => self.status.handle_exit(error.to_string()),
        }
    }

    async fn start_postmaster(&mut self, is_standby: bool) -> Result<Postmaster, Error> {
        base_system::check(&self.layout.data)?;
        if let Some(timeline) = self.forget_above.take() {
            history::remove_above(&self.layout.wal(), timeline)?;
        }

        self.configure()?;
        self.needs_reload = false;
        Postmaster::start(&self.layout, is_standby).await
    }

    fn stop(&mut self, shutdown: Shutdown) {
        let (Some(server), Some(postmaster)) = (&mut self.status.server, &self.postmaster) else { return };
        if server.stop.is_some_and(|(earlier, _)| earlier == shutdown) {
            return;
        }

        log(if shutdown == Shutdown::Fast {
            "stopping Postgres"
        } else {
            "stopping Postgres without a checkpoint"
        });
        server.stop = Some((shutdown, self.status.now));
        postmaster.signal(if shutdown == Shutdown::Fast { Signal::INT } else { Signal::QUIT });
        self.sampler.disconnect();
        self.hurry();
    }

    fn spawn(&mut self, job: Job) -> Result<(), Error> {
        match job.kind {
            JobKind::Initialize => log("creating the database"),
            JobKind::Rewind => {
                log("rewinding to the primary's history");
                self.set_data(Data::Damaged)?;
            }
            JobKind::Clone => log("cloning the primary"),
            JobKind::Survey | JobKind::TryRewind | JobKind::Checkpoint => {}
        }

        self.job = Some(tokio::spawn(jobs::run(job.clone(), self.layout.clone(), self.environment.clone())));
        self.status.job = Some(job);
        Ok(())
    }

    async fn cancel_job(&mut self) {
        if let Some(handle) = self.job.take() {
            handle.abort();
            let _ = handle.await;
        }
        self.status.job = None;
        let _ = remove(&self.layout.staging());
    }

    async fn read_timeline(&mut self) -> Result<(), Error> {
        let forks = session::replayed_history(&self.layout).await?;
        let timeline = Timeline { history: forks, newest_file: history::newest(&self.layout.wal())? };
        if let Some(server) = &mut self.status.server {
            server.replay.set_timeline(timeline);
        }

        self.sampler.discard_sample();
        self.hurry();
        Ok(())
    }

    async fn promote(&mut self, from: u32, to: u32) -> Result<(), Error> {
        log(format!("promoting from timeline {from} to {to}"));
        history::prepare_promotion(&self.layout.wal(), from, to)?;

        // It counts as a primary even if the request seems to fail. A restart then clears the doubt.
        if let Some(server) = &mut self.status.server {
            server.is_standby = false;
        }
        self.hurry();
        let requested = self.execute("SELECT pg_promote(false)").await;
        requested.inspect_err(|_| self.stop(Shutdown::Immediate))
    }

    async fn execute(&self, sql: &str) -> Result<(), Error> {
        within(STATEMENT_TIMEOUT, "Postgres", self.sampler.session()?.execute(sql)).await
    }

    fn hurry(&mut self) {
        self.hurry_until = Instant::now() + HURRY_FOR;
    }

    fn note(&mut self, result: Result<(), Error>) {
        if let Err(error) = result {
            self.status.handle_failure(error.to_string());
        }
    }

    fn log_changes(&mut self) {
        let current = [self.status.describe(), self.status.problem.clone()];
        for (line, earlier) in current.iter().zip(&self.logged) {
            if line != earlier && !line.is_empty() {
                log(line);
            }
        }

        self.logged = current;
    }
}

pub(crate) fn new_disk() -> u32 {
    u32::from_ne_bytes(clock::random_bytes())
}
