//! The DatabaseArchives service, and the effects that `controller::archive` needs. A handler only records a
//! fork or a restore; the leader's loop fills it.

use super::{NewDatabase, database_name, find, mask, newer};
use crate::public::backups::moment::check_not_future;
use crate::public::dry_runs::{forecast, stored_work};
use crate::{Api, Fault, auth, tenant};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use nodectl_base::background::Tasks;
use nodectl_controller::archive::catalogue::{self, Choice, Survey, Uploaded};
use nodectl_controller::archive::{self, Archiver, Databases, MaskError};
use nodectl_controller::backups::{Access, Runner};
use nodectl_controller::{EffectError, leader};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::database::mask::Mask;
use nodectl_model::database::origin::{Point, Purpose, Source};
use nodectl_model::database::own::OwnName;
use nodectl_model::database::{Database, Engine, Origin};
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_proto::v1::{self, task_event::Event};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

/// A store that is slower than this holds up no request.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(10);
const OUTPUT_BYTES_KEPT: usize = 4096;
const OUTPUT_LINES: usize = 5;

#[nodectl_macros::async_impl]
impl v1::database_archives_server::DatabaseArchives for Api {
    async fn list(
        &self,
        request: Request<v1::ListDatabaseArchivesRequest>,
    ) -> Result<Response<v1::ListDatabaseArchivesReply>, Status> {
        Ok(Response::new(Box::pin(self.list_archives(request.into_inner())).await?))
    }

    async fn restore(
        &self,
        request: Request<v1::CopyDatabaseRequest>,
    ) -> Result<Response<v1::CopyDatabaseReply>, Status> {
        Ok(Response::new(Box::pin(self.restore_database(request.into_inner())).await?))
    }

    async fn fork(
        &self,
        request: Request<v1::CopyDatabaseRequest>,
    ) -> Result<Response<v1::CopyDatabaseReply>, Status> {
        let request = request.into_inner();
        let (original, new) = copy_names(&request)?;
        if request.at_us.is_some() {
            return Err(
                Fault::Invalid("a fork has the present data: for an earlier time, restore".into()).into()
            );
        }

        let state = self.view(false).await?.state;
        let original = find(&state, &original.tenant, &request.name)?;
        let mut fork = with_choices(new_fork(&state, original, new, Purpose::Kept)?, &request);
        let mask_notes = mask::choose(&state, &mut fork, &request, None)?;
        let mut notes = self.create_database(fork).await?.notes;
        notes.retain(|note| note.starts_with("warning: "));
        notes.extend(mask_notes);
        Ok(Response::new(v1::CopyDatabaseReply { as_of_ms: 0, notes }))
    }

    async fn set_mask(
        &self,
        request: Request<v1::SetDatabaseMaskRequest>,
    ) -> Result<Response<v1::SetDatabaseMaskReply>, Status> {
        Ok(Response::new(Box::pin(self.set_database_mask(request.into_inner())).await?))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteDatabaseArchivesRequest>,
    ) -> Result<Response<v1::DeleteDatabaseArchivesReply>, Status> {
        Ok(Response::new(Box::pin(self.delete_archives(request.into_inner())).await?))
    }
}

/// A name's archives, after the newest WAL of the database that has it now was uploaded.
pub(super) struct Archives {
    pub surveys: Vec<Survey>,
    /// The reason that they may lack that database's recent commits.
    pub problem: Option<String>,
}

impl Api {
    pub(crate) fn spawn_archive_loop(&self, tasks: &mut Tasks) {
        if let Some(archiver) = self.archiver() {
            leader::spawn_archive_loop(tasks, archiver);
        }
    }

    fn archiver(&self) -> Option<Archiver> {
        let (store, vault, api) = (self.store.clone(), self.vault.clone()?, Arc::new(self.clone()));
        Some(Archiver {
            store,
            vault,
            usage: self.host.usage(),
            runner: api.clone(),
            executors: api.clone(),
            databases: api,
        })
    }

    /// Records a fork with one member, unless `new` is that fork already. Does not authorize.
    pub(crate) fn fork_database<'a>(
        &'a self,
        original: &'a AppKey,
        new: &'a AppKey,
        purpose: Purpose,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let state = self.view(false).await?.state;
            let existing = state.database(new).filter(|_| state.app(new).is_some_and(|app| !app.removing));
            let source = existing.and_then(|database| database.source());
            if source.is_some_and(|source| source.database == original.app && source.purpose == purpose) {
                return Ok(());
            }

            let found = state.database(original);
            let found = found.ok_or_else(|| Fault::NotFound(format!("there is no database {original}")))?;
            let fork = new_fork(&state, found, new.clone(), purpose)?;
            self.create_database(fork).await.map(drop)
        })
    }

    /// Uploads the last commits of a database that is about to be removed. Returns a warning if that fails.
    pub(crate) fn flush_before_removal<'a>(
        &'a self,
        state: &'a ClusterState,
        database: &'a Database,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let archive = state.database_archive(database)?;
            let Some((_, latest_ms)) = archive.earliest_ms.zip(archive.latest_ms) else {
                return Some(format!("database {} has no backup yet", database.key));
            };

            let access = self.open_backup_store(state).ok()?;
            let cause = self.flush_archive(state, database, &access).await.err()?;
            let (key, time) = (&database.key, format_time(latest_ms, "UTC"));
            Some(format!("the backups of {key} may lack its commits after {time}: {cause}"))
        })
    }

    pub(crate) async fn flush_archive(
        &self,
        state: &ClusterState,
        database: &Database,
        access: &Access,
    ) -> Result<Uploaded, String> {
        let flushed = timeout(FLUSH_TIMEOUT, archive::flush(state, database, access, self)).await;
        flushed.unwrap_or_else(|_| Err("the upload of its WAL is too slow".into()))
    }

    pub(super) async fn read_archives(&self, state: &ClusterState, key: &AppKey) -> Result<Archives, Fault> {
        let live = state.database(key);
        if let Some(valkey) = live.filter(|database| database.engine == Engine::Valkey) {
            return Err(Fault::Invalid(format!(
                "{0} is a Valkey database, whose volume is backed up: see `nodectl backups ls {0}`",
                valkey.key
            )));
        }

        let access = self.open_backup_store(state)?;
        let flushed = match live {
            Some(database) if database.is_temporary() => {
                Some(Err("a temporary fork has no backups".to_owned()))
            }
            Some(database) => Some(self.flush_archive(state, database, &access).await),
            None => None,
        };
        let directory = state.archive_directory(key);
        let mut surveys = catalogue::survey(&access, self, &directory).await.map_err(store_fault)?;

        let recorded = || Uploaded::recorded(&state.database_archive(live?)?);
        if let Some(uploaded) = flushed.clone().and_then(Result::ok).or_else(recorded) {
            uploaded.apply_to(&mut surveys);
        }

        let has_hole =
            surveys.iter().any(|survey| survey.unreachable_ms.is_some() || survey.windows.len() > 1);
        if let Some(archiver) = self.archiver().filter(|_| has_hole) {
            Box::pin(archiver.report_holes(key)).await.map_err(store_fault)?;
        }
        let absent = self.absent_holder(state).filter(|_| access.store.is_built_in());
        Ok(Archives { surveys, problem: flushed.and_then(Result::err).or(absent) })
    }

    fn absent_holder(&self, state: &ClusterState) -> Option<String> {
        catalogue::absent_holder(state, self.store.now().unix_ms)
    }

    fn no_backups(&self, state: &ClusterState, key: &AppKey) -> Fault {
        Fault::NotFound(match self.absent_holder(state) {
            Some(cause) => format!("there is no database {key}, and no backup of one within reach: {cause}"),
            None => format!("there is no database {key}, and no backup of one: see `nodectl db backups`"),
        })
    }

    /// Puts the name's archives in earlier buckets and directories before `surveys`. Such a store may be gone by now.
    pub(super) async fn add_earlier_archives(
        &self,
        state: &ClusterState,
        key: &AppKey,
        surveys: &mut Vec<Survey>,
    ) {
        let directory = state.archive_directory(key);
        for (source, access) in self.open_earlier_stores(state) {
            let Ok(Ok(mut found)) =
                timeout(FLUSH_TIMEOUT, catalogue::survey(&access, self, &directory)).await
            else {
                tracing::warn!(store = access.store.url, "could not read the archives in an earlier store");
                continue;
            };
            found.retain(|survey| surveys.iter().all(|known| known.path != survey.path));
            found.iter_mut().for_each(|survey| survey.source.clone_from(&source));
            found.append(surveys);
            *surveys = found;
        }
    }

    /// `source` is the id of another store, or empty for the cluster's own.
    async fn read_archives_in(
        &self,
        state: &ClusterState,
        key: &AppKey,
        source: &str,
    ) -> Result<Archives, Fault> {
        if source.is_empty() {
            return self.read_archives(state, key).await;
        }
        let access = self.open_backup_source(state, source)?;
        let surveys =
            catalogue::survey(&access, self, &state.archive_directory(key)).await.map_err(store_fault)?;
        Ok(Archives { surveys, problem: None })
    }

    async fn list_archives(
        &self,
        request: v1::ListDatabaseArchivesRequest,
    ) -> Result<v1::ListDatabaseArchivesReply, Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let mut reply = v1::ListDatabaseArchivesReply::default();
        if request.name.is_empty() {
            let access = self.open_backup_source(&state, &request.source)?;
            let directory = state.tenant_archives(&tenant);
            let mut paths = catalogue::paths(&access, self, &directory).await.map_err(store_fault)?;
            if request.source.is_empty() {
                for (_, earlier) in self.open_earlier_stores(&state) {
                    match timeout(FLUSH_TIMEOUT, catalogue::paths(&earlier, self, &directory)).await {
                        Ok(Ok(found)) => paths.extend(found),
                        _ => tracing::warn!(
                            store = earlier.store.url,
                            "could not list the archives in an earlier store"
                        ),
                    }
                }
            }
            let owners: BTreeSet<AppKey> =
                paths.iter().filter_map(|path| state.archive_owner(path)).collect();
            reply.names =
                owners.iter().filter(|key| auth::sees_app(key)).map(|key| key.app.to_string()).collect();
            reply.problem =
                self.absent_holder(&state).filter(|_| request.source.is_empty()).unwrap_or_default();
            return Ok(reply);
        }

        let key = AppKey { tenant, app: database_name(&request.name)? };
        auth::check_app(&key)?;
        let Archives { mut surveys, problem } = self.read_archives_in(&state, &key, &request.source).await?;
        if request.source.is_empty() {
            self.add_earlier_archives(&state, &key, &mut surveys).await;
        }
        if surveys.is_empty() && state.database(&key).is_none() {
            return Err(self.no_backups(&state, &key));
        }

        let loss = catalogue::choose(&surveys, u64::MAX).ok().and_then(|choice| choice.loss);
        let state = self.store.view().state;
        let recorded = state.database(&key).and_then(|database| state.database_archive(database));
        let recorded = recorded
            .filter(|_| request.source.is_empty())
            .and_then(|archive| archive.problem(self.store.now().unix_ms));
        reply.problem = loss.map(|loss| format!("{key} {loss}")).or(recorded).or(problem).unwrap_or_default();
        for Survey { path, bases, windows, .. } in surveys {
            reply.windows.extend(windows);
            reply.base_backups.extend(bases.into_iter().map(|base| v1::DatabaseBaseBackup {
                id: base.id,
                time_ms: base.time_ms,
                size_bytes: base.size_bytes,
                repository: path.clone(),
            }));
        }
        Ok(reply)
    }

    async fn restore_database(
        &self,
        request: v1::CopyDatabaseRequest,
    ) -> Result<v1::CopyDatabaseReply, Fault> {
        let (original, key) = copy_names(&request)?;
        let state = self.view(false).await?.state;
        if state.database(&key).is_some() && key == original {
            return Err(Fault::Conflict(format!(
                "database {key} exists, so add --keep-name to replace its data, or choose a new name with --name"
            )));
        }

        let moment = stored_work::describe_moment(request.at_us);
        forecast::add_effects([format!(
            "The new database {key} gets the data of {original} as of {moment}."
        )]);
        let (mut new, mut reply) = self.plan_restore(&state, &original, key, &request).await?;
        reply.notes.extend(mask::choose(&state, &mut new, &request, None)?);
        // Beside a running original, it mostly serves to copy some rows back.
        let original = state.database(&original).filter(|original| state.primary_volume(original).is_some());
        if let (None, Some(original)) = (new.members, original) {
            new.members = Some(1);
            if state.intended_members(original) > 1 {
                let key = &new.key;
                reply.notes.push(format!(
                    "{key} has one member; `nodectl db resize {key} --members 3` adds failover"
                ));
            }
        }
        reply.notes = [self.create_database(new).await?.notes, reply.notes].concat();
        Ok(reply)
    }

    /// Waits for the base backup of a database that has just got its data, as after a restore that kept the name.
    /// Until then, the newest backups of its name are those of other data.
    pub(crate) async fn await_first_backup(&self, key: &AppKey) {
        let since = Instant::now();
        while is_first_backup_pending(&self.store.view().state, key) && since.elapsed() < FLUSH_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Chooses the backup of `original` that a new database `key` starts from.
    pub(crate) async fn plan_restore(
        &self,
        state: &ClusterState,
        original: &AppKey,
        key: AppKey,
        request: &v1::CopyDatabaseRequest,
    ) -> Result<(NewDatabase, v1::CopyDatabaseReply), Fault> {
        state.check_new_database(&key, &Origin::Empty)?;
        let at_ms = request.at_us.map(|at_us| at_us / 1000);
        check_not_future(at_ms, self.store.now())?;

        let Archives { mut surveys, problem } =
            self.read_archives_in(state, original, &request.source).await?;
        if request.source.is_empty() && catalogue::choose(&surveys, at_ms.unwrap_or(u64::MAX)).is_err() {
            self.add_earlier_archives(state, original, &mut surveys).await;
        }
        if surveys.is_empty() && state.database(original).is_none() {
            return Err(self.no_backups(state, original));
        }
        let chosen = catalogue::choose(&surveys, at_ms.unwrap_or(u64::MAX));
        let cause = problem.as_ref().map(|problem| format!(" ({problem})")).unwrap_or_default();
        let Choice { survey, as_of_ms, loss } = chosen.map_err(|reason| {
            let cause = self.absent_holder(state).map_or_else(|| cause.clone(), |it| format!(" ({it})"));
            Fault::NotFound(format!("database {original} {reason}{cause}"))
        })?;

        if let Some(loss) = &loss {
            check_loss_is_accepted(state, original, loss, request.accept_data_loss)?;
        }

        let mut new = new_restore(state, original, key, survey, request.at_us, Purpose::Kept)?;
        if let Origin::Copy(source) = &mut new.origin {
            source.accepts_data_loss = loss.is_some();
            if !request.source.is_empty() {
                source.store.clone_from(&request.source);
            }
        }
        let mut notes = Vec::new();
        if let Some(saved) = survey.description().filter(|saved| saved.digest.is_none() && new.like.is_none())
        {
            notes.push(format!(
                "warning: these backups do not record their base system; if {} was built on another one then, run \
                 REINDEX DATABASE before you use the data",
                saved.image
            ));
        }
        if let Some(loss) = loss {
            notes.push(format!("warning: {original} {loss}"));
        } else if at_ms.is_none_or(|at_ms| at_ms > as_of_ms) && problem.is_some() {
            let time = format_time(as_of_ms, "UTC");
            notes.push(format!("warning: the backups of {original} end at {time}{cause}"));
        }
        let is_flushed = problem.is_none() && request.source.is_empty();
        notes.extend(newer::notes(state, original, &surveys, as_of_ms, is_flushed, self.store.now()));
        Ok((with_choices(new, request), v1::CopyDatabaseReply { as_of_ms, notes }))
    }

    async fn delete_archives(
        &self,
        request: v1::DeleteDatabaseArchivesRequest,
    ) -> Result<v1::DeleteDatabaseArchivesReply, Fault> {
        let key = AppKey { tenant: tenant(&request.tenant)?, app: database_name(&request.name)? };
        let state = self.view(false).await?.state;
        let is_read =
            |it: &Arc<Database>| it.pending_source().is_some_and(|source| source.database == key.app);
        let user = state.databases_of(&key.tenant).find(|it| it.key == key || is_read(it)).cloned();
        if let Some(user) = user {
            let name = &user.key;
            return Err(Fault::Conflict(format!("database {name} needs these backups: remove it first")));
        }

        if let Some(cause) = self.absent_holder(&state) {
            return Err(Fault::Conflict(format!(
                "{cause}: try again when it is up, or after `nodectl node rm`"
            )));
        }

        let Archives { surveys, .. } = self.read_archives(&state, &key).await?;
        if surveys.is_empty() {
            return Err(self.no_backups(&state, &key));
        }
        let access = self.open_backup_store(&state)?;
        forecast::add_effects([format!("Deletes all backups of database {key} for good.")]);
        for survey in surveys.iter().filter(|_| !self.is_dry_run) {
            self.run_job(None, survey.deletion(&access)).await.map_err(store_fault)?;
            if let Some(archiver) = self.archiver() {
                archiver.note_shortened(&survey.path, None).await;
            }
        }
        Ok(v1::DeleteDatabaseArchivesReply {
            base_backups: surveys.iter().map(|it| it.bases.len() as u32).sum(),
        })
    }
}

#[nodectl_macros::async_impl]
impl Databases for Api {
    async fn fork(&self, original: &AppKey, new: &AppKey, purpose: Purpose) -> Result<(), EffectError> {
        Ok(self.fork_database(original, new, purpose).await?)
    }

    async fn create_masking_copy(&self, database: &Database) -> Result<(), EffectError> {
        Ok(self.create_copy_to_mask(database).await?)
    }

    async fn mask(&self, copy: &Database, mask: &Mask) -> Result<(), MaskError> {
        self.run_mask(copy, mask).await
    }

    async fn provide_own(&self, server: &Database) -> Result<BTreeMap<OwnName, String>, EffectError> {
        Ok(self.set_up_own_databases(server).await?)
    }

    async fn discard(&self, key: &AppKey) -> Result<(), EffectError> {
        self.remove_database(key, true).await?;
        Ok(())
    }

    async fn base_system(&self, release: &Release) -> Option<String> {
        match self.engine_version(Engine::Postgres, &release.image_name, &release.image).await {
            Ok(version) => Some(version.system()),
            Err(error) => {
                tracing::warn!(database = %release.app, %error, "a base backup will not name its base system");
                None
            }
        }
    }

    async fn last_output(&self, node: NodeId, task: &str) -> String {
        let mut output: Vec<u8> = Vec::new();
        let read = async {
            let request = v1::TaskRequest { id: task.to_owned(), ..Default::default() };
            let Ok(mut events) = self.delegated_log(node, request).await else { return };
            while let Some(Ok(v1::TaskEvent { event: Some(Event::Stdout(bytes)) })) = events.next().await {
                output.extend_from_slice(&bytes);
                output.drain(..output.len().saturating_sub(OUTPUT_BYTES_KEPT));
            }
        };
        let _ = timeout(OUTPUT_TIMEOUT, read).await;

        let text = String::from_utf8_lossy(&output).into_owned();
        let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
        lines[lines.len().saturating_sub(OUTPUT_LINES)..].join("\n")
    }
}

fn is_first_backup_pending(state: &ClusterState, key: &AppKey) -> bool {
    let Some(database) = state.database(key).filter(|database| database.is_archived()) else { return false };
    let archive = state.database_archive(database);
    state.backup_store().is_some_and(|store| store.is_on)
        && !state.is_rehearsal()
        && state.primary_volume(database).is_some()
        && archive.is_none_or(|it| {
            it.earliest_ms.is_none() && it.base_failure.is_none() && it.wal_failure.is_none()
        })
}

/// The original and the copy, if the caller may use both.
fn copy_names(request: &v1::CopyDatabaseRequest) -> Result<(AppKey, AppKey), Fault> {
    let tenant = tenant(&request.tenant)?;
    let original = AppKey { tenant: tenant.clone(), app: database_name(&request.name)? };
    let new = AppKey { tenant, app: database_name(&request.new_name)? };

    auth::check_app(&original)?;
    auth::check_app(&new)?;
    Ok((original, new))
}

pub(crate) fn new_fork(
    state: &ClusterState,
    original: &Database,
    key: AppKey,
    purpose: Purpose,
) -> Result<NewDatabase, Fault> {
    let name = &original.key;
    // A rehearsal gets an empty Valkey, so that it changes neither the cache nor the queues of production.
    let is_empty = original.engine == Engine::Valkey;
    if is_empty && !matches!(purpose, Purpose::Rehearsal(_)) {
        return Err(Fault::Invalid(format!("{name} is a Valkey database; only Postgres can be forked")));
    }
    let app =
        state.app(name).filter(|app| !app.removing && !app.stopped && original.pending_source().is_none());
    let app = app.ok_or_else(|| {
        Fault::Conflict(format!(
            "database {name} is not running: see `nodectl db show {name}`, or restore its backups"
        ))
    })?;

    let source =
        Source::new(name.app.clone(), Point::Fork { id: original.id.clone() }, original.major, purpose);
    let mask = if purpose == Purpose::Preview { original.masks.previews.clone() } else { None };
    Ok(NewDatabase {
        key,
        engine: original.engine,
        members: Some(1),
        image: None,
        memory_bytes: None,
        cpu_milli: None,
        origin: Origin::Copy(Source { is_filled: is_empty, mask, ..source }),
        like: state.base_release(app).cloned(),
        predecessor: None,
    })
}

fn check_loss_is_accepted(
    state: &ClusterState,
    original: &AppKey,
    loss: &str,
    is_accepted: bool,
) -> Result<(), Fault> {
    if is_accepted {
        return Ok(());
    }

    let runs = state.database(original).is_some_and(|database| state.primary_volume(database).is_some());
    let remedy = match runs && state.backup_store().is_some_and(|store| store.is_on) {
        true => format!("wait for the new base backup (see `nodectl db backups {original}`), or add"),
        false => "add".to_owned(),
    };
    Err(Fault::Conflict(format!(
        "database {original} {loss}: {remedy} --accept-data-loss to restore the commits before the hole"
    )))
}

/// The image and the size are the original's, or else those that it had at its last base backup.
pub(super) fn new_restore(
    state: &ClusterState,
    original: &AppKey,
    key: AppKey,
    survey: &Survey,
    at_us: Option<u64>,
    purpose: Purpose,
) -> Result<NewDatabase, Fault> {
    let saved = survey.description();
    let saved =
        saved.ok_or_else(|| Fault::Conflict(format!("the backups in {} are not nodectl's", survey.path)))?;
    let app =
        state.app(original).filter(|_| state.database(original).is_some_and(|live| live.id == saved.id));
    let like = app.and_then(|app| state.base_release(app)).cloned();

    let point = Point::Archive { path: survey.path.clone(), at_us };
    let source = Source::new(original.app.clone(), point, saved.major, purpose);
    Ok(NewDatabase {
        key,
        engine: Engine::Postgres,
        members: None,
        image: None,
        memory_bytes: like.is_none().then_some(saved.size.memory_bytes),
        cpu_milli: like.is_none().then_some(saved.size.cpu_milli),
        origin: Origin::Copy(Source { store: survey.source.clone(), ..source }),
        like,
        predecessor: None,
    })
}

pub(crate) fn with_choices(new: NewDatabase, request: &v1::CopyDatabaseRequest) -> NewDatabase {
    NewDatabase {
        members: request.members.or(new.members),
        image: Some(request.image.clone()).filter(|image| !image.is_empty()).or(new.image),
        memory_bytes: request.memory_bytes.or(new.memory_bytes),
        cpu_milli: request.cpu_milli.or(new.cpu_milli),
        ..new
    }
}

fn store_fault(failure: v1::BackupJobFailure) -> Fault {
    Fault::Conflict(failure.message)
}
