//! Starts the restore of a database under its own name. `operations::database::restore` has its steps.

use crate::public::databases::archives::{new_fork, with_choices};
use crate::public::databases::{database_name, find, mask, own};
use crate::public::dry_runs::forecast;
use crate::{Api, Fault, auth, tenant};
use nodectl_base::clock;
use nodectl_controller::store::holds;
use nodectl_model::ClusterState;
use nodectl_model::database::mask::Mask;
use nodectl_model::database::origin::{Point, Purpose};
use nodectl_model::database::{Database, Origin};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{Aspect, DatabaseReplacement, DatabaseRestore, Plan};
use nodectl_operations::database::swap;
use nodectl_proto::v1;
use tonic::Status;

impl Api {
    /// Returns the database whose backups the request reads, once it has its first one.
    pub(crate) async fn await_backups_to_restore(
        &self,
        request: &v1::CopyDatabaseRequest,
    ) -> Result<AppKey, Fault> {
        let original = AppKey { tenant: tenant(&request.tenant)?, app: database_name(&request.name)? };
        auth::check_app(&original)?;

        let may_fork =
            request.replaces_new && fork_source(&self.store.view().state, &original, request).is_some();
        // A dry run has waited before it copied the state.
        if request.at_us.is_none() && request.source.is_empty() && !may_fork && !self.is_dry_run {
            self.await_first_backup(&original).await;
        }
        Ok(original)
    }

    pub(crate) async fn start_database_restore(
        &self,
        request: v1::CopyDatabaseRequest,
    ) -> Result<v1::Operation, Status> {
        let original = self.await_backups_to_restore(&request).await?;
        let tenant = original.tenant.clone();

        let state = self.view(false).await?.state;
        let database = find(&state, &tenant, replaced_name(&request))?;
        check_may_read_source(&state, &original)?;
        if let Some(active) = state.operation_on_app(&database.key).filter(|it| repeats(&it.plan, &request)) {
            return Ok(self.resume_operation(&state, active).await?);
        }
        holds::check(&state, &database.key, Aspect::Database).map_err(Fault::from)?;
        swap::check(&state, database).map_err(Fault::from)?;
        let forked = fork_source(&state, &original, &request).filter(|_| original != database.key);
        if original != database.key && forked.is_none() {
            check_backups_are_own(&state, &original, &request)?;
        }

        let requested = if request.replaces_new { "" } else { request.new_name.as_str() };
        let previous = swap::previous_name(&state, &database.key, requested).map_err(Fault::from)?;
        let target = AppKey { tenant: tenant.clone(), app: previous.clone() };
        let (mut new, mut reply) = match forked {
            Some(running) => {
                let fork = new_fork(&state, running, target, Purpose::Kept)?;
                let reply = v1::CopyDatabaseReply { as_of_ms: self.store.now().unix_ms, notes: Vec::new() };
                (with_choices(fork, &request), reply)
            }
            None => self.plan_restore(&state, &original, target, &request).await?,
        };
        let mask_notes = mask::choose(&state, &mut new, &request, Some(&**database))?;
        let Origin::Copy(backup) = new.origin else {
            return Err(Fault::Internal("the restore has no source".into()).into());
        };

        let live = state.database_archive(database).map(|it| Point::Archive { path: it.path, at_us: None });
        let closes_first = live.as_ref() == Some(&backup.point)
            && backup.store.is_empty()
            && reply.notes.is_empty()
            && state.primary_volume(database).is_some();
        reply.notes.extend(own::restore_warnings(&state, database));
        reply.notes.extend(mask_notes);
        forecast::add_warnings(reply.notes.clone());
        let restore = DatabaseRestore {
            backup,
            as_of_ms: reply.as_of_ms,
            warnings: reply.notes,
            closes_first,
            is_of_current_data: new.like.is_some() && original == database.key,
            // A database of three members gets one until three nodes can take them.
            members: request.members.or((state.intended_members(database) == 1).then_some(1)),
            memory_bytes: request.memory_bytes,
            cpu_milli: request.cpu_milli,
        };
        let id = format!("{:032x}", clock::random_u128());
        let plan = Plan::DatabaseReplacement(DatabaseReplacement {
            keeps_name: true,
            was_stopped: state.app(&database.key).is_some_and(|app| app.stopped),
            restore: Some(Box::new(restore)),
            ..DatabaseReplacement::new(database, previous, id, new.image.unwrap_or_default())
        });
        Ok(self.start_operation(Some(&tenant), plan, &[]).await?)
    }
}

/// The first backups of a fork have its original's data, before anyone could remove the private parts. A mask may have come
/// only with a later refresh.
fn check_may_read_source(state: &ClusterState, key: &AppKey) -> Result<(), Fault> {
    let Some(source) = state.database(key).and_then(|database| database.source()) else { return Ok(()) };
    auth::check_app(&AppKey { tenant: key.tenant.clone(), app: source.database.clone() }).map_err(|fault| {
        Fault::Denied(format!("database {key} began as a copy of {}, so {fault}", source.database))
    })
}

/// The database that gets the restored data.
fn replaced_name(request: &v1::CopyDatabaseRequest) -> &str {
    if request.replaces_new { &request.new_name } else { &request.name }
}

/// The running database to copy instead, if its latest data is wanted. The undo of a restore or an import
/// then works without backups.
fn fork_source<'a>(
    state: &'a ClusterState,
    key: &AppKey,
    request: &v1::CopyDatabaseRequest,
) -> Option<&'a Database> {
    let database = state.postgres(key).filter(|database| state.primary_volume(database).is_some())?;
    let wants_latest = request.at_us.is_none() && request.source.is_empty();
    wants_latest.then_some(&**database)
}

/// Refuses the latest backups of a name whose present data has none, since those are of an earlier database.
fn check_backups_are_own(
    state: &ClusterState,
    key: &AppKey,
    request: &v1::CopyDatabaseRequest,
) -> Result<(), Fault> {
    let Some(database) = state.postgres(key) else { return Ok(()) };
    let has_backup = state.database_archive(database).is_some_and(|archive| archive.base.is_some());
    if has_backup || request.at_us.is_some() || !request.source.is_empty() {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "the present data of {key} has no backup yet: keep it running with backups on, and try again when \
         `nodectl db show {key}` lists one"
    )))
}

fn repeats(active: &Plan, request: &v1::CopyDatabaseRequest) -> bool {
    let Plan::DatabaseReplacement(DatabaseReplacement { source, restore: Some(restore), .. }) = active else {
        return false;
    };
    let store = &restore.backup.store;
    let is_own_store = store.is_empty() || store.starts_with(nodectl_model::backup::earlier::SOURCE_PREFIX);
    source.as_str() == replaced_name(request)
        && restore.backup.database.as_str() == request.name
        && request.mask.as_deref().is_none_or(|sql| Mask::new(sql).ok() == restore.backup.mask)
        && is_own_store == request.source.is_empty()
        && match restore.backup.point {
            Point::Archive { at_us, .. } => at_us == request.at_us,
            Point::Fork { .. } => request.at_us.is_none(),
        }
}
