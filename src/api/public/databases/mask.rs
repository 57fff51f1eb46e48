//! Chooses and stores masks, and runs one in its temporary copy. `model::database::mask` has the picture.

use super::sql::Session;
use super::{NewDatabase, find};
use crate::{Api, Fault, auth, tenant};
use nodectl_controller::archive::MaskError;
use nodectl_model::ClusterState;
use nodectl_model::command::Reply;
use nodectl_model::database::layout::{DATA_DIR, MOUNT, SOCKET_DIR};
use nodectl_model::database::mask::{MASKED_DIR, Mask, MaskUse};
use nodectl_model::database::origin::{Point, Purpose, Source};
use nodectl_model::database::{Change, Database, Engine, Origin, admin};
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;

const SCRIPT: &str = include_str!("mask.sh");
/// Fails inside a transaction, which psql would otherwise roll back without a word.
const REFUSE_OPEN_TRANSACTION: &str = "; VACUUM pg_catalog.pg_am;";

/// The SQLSTATEs that a mask is likely to meet. Postgres's own messages may quote values.
const CAUSES: [(&str, &str); 16] = [
    ("0A000", "a feature is not supported, such as TRUNCATE of a referenced table"),
    ("22001", "a value is too long for its column"),
    ("22P02", "a value has the wrong form for its type"),
    ("23502", "a NOT NULL constraint is violated"),
    ("23503", "a foreign key is violated"),
    ("23505", "a unique constraint is violated"),
    ("23514", "a check constraint is violated"),
    ("25001", "a transaction lacks its COMMIT"),
    ("42601", "a syntax error"),
    ("42703", "a column does not exist"),
    ("42804", "the types do not match"),
    ("42883", "a function or an operator does not exist"),
    ("42P01", "a table does not exist"),
    ("53100", "the disk is full"),
    ("53200", "the server is out of memory"),
    ("P0001", "an exception was raised"),
];

impl Api {
    pub(super) async fn set_database_mask(
        &self,
        request: v1::SetDatabaseMaskRequest,
    ) -> Result<v1::SetDatabaseMaskReply, Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        state.check_masks_are_supported()?;
        let mask = if request.remove { None } else { Some(Mask::new(&request.mask)?) };
        if request.dry_run {
            return Ok(v1::SetDatabaseMaskReply::default());
        }

        let database = find(&state, &tenant, &request.name)?;
        if database.engine != Engine::Postgres {
            return Err(Fault::Invalid(format!("{} is a Valkey database, and a mask is SQL", database.key)));
        }
        let used_for = if request.for_previews { MaskUse::Previews } else { MaskUse::Refreshes };
        let action = Change::SetMask { used_for, mask }.of(&database.key, Vec::new());
        let reply = self.store.propose(&self.by(), action).await?;
        Ok(v1::SetDatabaseMaskReply { changed: reply != Reply::Unchanged })
    }

    pub(super) async fn create_copy_to_mask(&self, database: &Database) -> Result<(), Fault> {
        let state = self.view(false).await?.state;
        let source = database.pending_source();
        let source = source.ok_or_else(|| Fault::Conflict(format!("{} has its data", database.key)))?;
        let unmasked = Source {
            purpose: Purpose::Masking,
            problem: None,
            mask: None,
            masks_previews: false,
            ..source.clone()
        };

        let new = NewDatabase {
            key: database.masking_copy(),
            engine: database.engine,
            members: Some(1),
            image: None,
            memory_bytes: None,
            cpu_milli: None,
            origin: Origin::Copy(unmasked),
            like: state.app(&database.key).and_then(|app| state.base_release(app)).cloned(),
            predecessor: None,
        };
        self.create_database(new).await.map(drop)
    }

    pub(super) async fn run_mask(&self, copy: &Database, mask: &Mask) -> Result<(), MaskError> {
        let interrupted = |fault: Fault| MaskError::Interrupted(fault.to_string());
        let session = Session::await_primary(self, copy).await.map_err(interrupted)?;

        let masked =
            session.output(command(&["mask", SOCKET_DIR]), guarded(mask)).await.map_err(interrupted)?;
        if let Err(error) = read_outcome(&masked) {
            let last_line = mask.sql().lines().count();
            let place =
                error.line.map(|line| format!(" at line {}", line.min(last_line))).unwrap_or_default();
            return Err(MaskError::Failed(format!("the mask failed{place}: {}", error.cause)));
        }

        let data = format!("{MOUNT}/{DATA_DIR}");
        let new_data = format!("{MOUNT}/{MASKED_DIR}");
        let load = command(&["load", SOCKET_DIR, &data, &new_data, admin::OTHER_SETTINGS]);
        let loaded = session.output(load, String::new()).await.map_err(interrupted)?;
        read_outcome(&loaded).map_err(|error| {
            MaskError::Failed(format!("the masked data could not be dumped and loaded: {}", error.cause))
        })
    }
}

/// Gives a copy the mask of its request, or else that of the database whose data it `replaces`. Returns the notes.
pub(crate) fn choose(
    state: &ClusterState,
    new: &mut NewDatabase,
    request: &v1::CopyDatabaseRequest,
    replaces: Option<&Database>,
) -> Result<Vec<String>, Fault> {
    let Origin::Copy(source) = &mut new.origin else { return Ok(Vec::new()) };
    let key = AppKey { tenant: new.key.tenant.clone(), app: source.database.clone() };
    let original = state.database(&key);
    let requested = request.mask.as_deref().map(Mask::new).transpose()?;
    let remembered = replaces.and_then(|database| database.masks.refreshes.as_ref());

    // A database's own backups and previous data have been masked already.
    let is_own_data = replaces.is_some_and(|database| {
        database.key == key
            || original.is_some_and(|it| it.set_aside_from.as_ref() == Some(&database.key.app))
    });
    if is_own_data && requested.is_some() {
        return Err(Fault::Invalid(
            "a mask is for the data of another database: make a copy with --name NEW".into(),
        ));
    }
    if is_own_data {
        return Ok(Vec::new());
    }
    let Some(mask) = requested.as_ref().or(remembered) else {
        // A restore into a new database is meant to have all the data.
        let is_rescue = replaces.is_none() && matches!(source.point, Point::Archive { .. });
        if is_rescue || original.is_none_or(|original| original.masks.previews.is_none()) {
            return Ok(Vec::new());
        }
        return Ok(vec![format!(
            "warning: this copy has no mask, unlike those of the previews of {key}: see --mask"
        )]);
    };
    state.check_masks_are_supported()?;
    source.mask = Some(mask.clone());

    let mut notes = Vec::new();
    if let (None, Some(database)) = (&requested, replaces) {
        notes.push(format!("the mask of {} runs first", database.key));
    }
    let Some(original) = original else { return Ok(notes) };

    // Another copy's mask may hide less, so it does not replace the one that the previews have.
    let previews = original.masks.previews.as_ref();
    if requested.is_some() && previews != Some(mask) {
        let may_replace = previews.is_none() || previews == remembered;
        source.masks_previews = may_replace && auth::has_role(&key.tenant, None, Role::Deployer);
        if source.masks_previews {
            notes.push(format!("the copies of {key} that previews get will have this mask too"));
        } else if previews.is_some() {
            notes.push(format!("the previews of {key} keep their own mask: see `nodectl help db mask`"));
        }
    }

    let visited: Vec<&str> = mask.sql().lines().filter_map(database_connected_to).collect();
    for name in original.own.databases.keys().filter(|name| !visited.contains(&name.as_str())) {
        notes.push(format!(
            "warning: {key}/{name} is copied as it is, because the mask has no line `\\connect {name}`"
        ));
    }
    Ok(notes)
}

/// The database that a line of a script switches to.
fn database_connected_to(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace();
    let is_switch = matches!(words.next()?, "\\c" | "\\connect");
    is_switch.then(|| words.next().unwrap_or_default().trim_matches(['"', '\'', ';']))
}

/// The mask with the same line numbers, which reports its end only if all of its changes were committed.
fn guarded(mask: &Mask) -> String {
    let mut script = String::new();
    for line in mask.sql().lines() {
        if database_connected_to(line).is_some() {
            script.push_str(REFUSE_OPEN_TRANSACTION);
        }
        script.push_str(line);
        script.push('\n');
    }
    format!("{script}{REFUSE_OPEN_TRANSACTION}\n\\echo nodectl-finished\n")
}

fn command(arguments: &[&str]) -> Vec<String> {
    ["sh", "-c", SCRIPT, "mask.sh"].iter().chain(arguments).map(|word| (*word).to_owned()).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct ScriptError {
    line: Option<usize>,
    cause: String,
}

/// Reads the output of `mask.sh`, and repeats none of it but a number and an SQLSTATE.
fn read_outcome(output: &str) -> Result<(), ScriptError> {
    if output == "finished" {
        return Ok(());
    }

    let error = output.lines().find_map(|line| line.strip_prefix("error ")).unwrap_or_default();
    let (line, code) = error.split_once(' ').unwrap_or((error, ""));
    let line = line.parse::<usize>().ok();
    let is_code =
        code.len() == 5 && code.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase());
    let cause = match CAUSES.iter().find(|(known, _)| *known == code) {
        Some((_, cause)) => format!("{cause} (SQLSTATE {code})"),
        None if is_code => format!("SQLSTATE {code}"),
        None if line.is_some() => "psql reported an error".to_owned(),
        None => "it stopped before its end".to_owned(),
    };
    Err(ScriptError { line, cause })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_script_that_ended_without_any_error_has_succeeded() {
        assert_eq!(read_outcome("finished"), Ok(()));
        for (output, line, cause) in [
            ("error 3 42703", Some(3), "a column does not exist (SQLSTATE 42703)"),
            ("error 2 22012\nfinished", Some(2), "SQLSTATE 22012"),
            ("error 7 ann@example.com", Some(7), "psql reported an error"),
            ("", None, "it stopped before its end"),
        ] {
            assert_eq!(read_outcome(output), Err(ScriptError { line, cause: cause.to_owned() }));
        }
    }

    #[test]
    fn guards_keep_the_line_numbers() {
        let mask = Mask::new("TRUNCATE a;\n\\c blog\nTRUNCATE b -- last").unwrap();
        assert_eq!(
            guarded(&mask),
            "TRUNCATE a;\n; VACUUM pg_catalog.pg_am;\\c blog\nTRUNCATE b -- last\n; VACUUM pg_catalog.pg_am;\n\
             \\echo nodectl-finished\n"
        );
    }
}
