//! Secures the data that `db import` may replace, and reads the moment that a dump returns to.

use super::session::Primary;
use super::{archive, server_of};
use crate::client::{Client, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::failure::{Failure, from_status};
use crate::output::partial_file::PartialFile;
use crate::output::{Out, plain, units};
use nodectl_model::database::SUPERUSER;
use nodectl_model::database::admin::IMPORT;
use nodectl_proto::v1::ListDatabaseArchivesRequest;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::{env, io};

const HAS_TABLES: &str = "SELECT EXISTS (SELECT FROM pg_stat_user_tables);";
/// A tar archive begins with its table of contents, after one header.
const TAR_HEADER_BYTES: usize = 512;

/// Returns the command that brings back the present data, if there is any. Without working backups, that takes a
/// dump, which is made only for an import that `replaces` something.
pub(super) async fn prepare(
    out: &Out,
    client: &Client,
    primary: &Primary,
    name: &str,
    replaces: bool,
) -> anyhow::Result<Option<String>> {
    if primary.script(client, primary.database(), HAS_TABLES).await? != "t" {
        return Ok(None);
    }
    let server = server_of(name);
    let cause = match flush_backups(client, server).await {
        // A restore in place would affect the server's other apps.
        Ok(until_ms) if primary.own.is_some() => {
            return Ok(Some(format!(
                "nodectl db restore {server} --at {} --name rescue, and copy rescue/{} back",
                units::rfc3339(until_ms),
                primary.database()
            )));
        }
        Ok(until_ms) => {
            let time = units::rfc3339(until_ms);
            out.note(format!("the backups of {name} keep its newer data, as of {time}"));
            return Ok(Some(format!("nodectl db restore {name} --at {time} --keep-name")));
        }
        Err(_) if !replaces => return Ok(None),
        Err(cause) => cause,
    };

    let file =
        format!("{}-before-import-{}.dump", name.replace('/', "-"), nodectl_base::clock::now().unix_ms);
    let directories = dump_directories(|variable| env::var_os(variable).map(PathBuf::from));
    let (path, partial) = match create_dump(&directories, &file) {
        Ok(created) => created,
        // Scripts for version 0.5 may run where nothing is writable.
        Err(error) => {
            crate::confirm::warn(&[format!(
                "this import cannot be undone: no backup has the data of {name} ({cause}), and no dump can be \
                 created ({error}); set XDG_STATE_HOME to a writable directory"
            )]);
            return Ok(None);
        }
    };

    let file = path.display().to_string();
    out.note(format!("saving the newer data of {name} to {file}, since no backup has it ({cause})"));
    save(client, primary, partial).await.map_err(|error| {
        Failure::new(format!("nothing was imported into {name}: could not write {file}: {error:#}"))
            .hint("XDG_STATE_HOME chooses another directory, and --no-backup imports without this dump")
    })?;
    Ok(Some(format!("nodectl db import {name} {} -- --clean", shlex::try_quote(&file)?)))
}

/// The directories for a dump, best first. None is relative, since the current one may be deployed or committed.
fn dump_directories(variable: impl Fn(&str) -> Option<PathBuf>) -> Vec<PathBuf> {
    let directories = [
        variable("XDG_STATE_HOME").map(|state| state.join("nodectl-dumps")),
        variable("HOME").map(|home| home.join(".local/state/nodectl-dumps")),
        variable("TMPDIR"),
        Some(PathBuf::from("/tmp")),
    ];
    directories.into_iter().flatten().filter(|directory| directory.is_absolute()).collect()
}

/// Creates a private file in the first directory that allows it.
fn create_dump(directories: &[PathBuf], file: &str) -> io::Result<(PathBuf, PartialFile)> {
    let mut failures = Vec::new();
    for directory in directories {
        let path = directory.join(file);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        match created.and_then(|()| PartialFile::create(&path)) {
            Ok(partial) => return Ok((path, partial)),
            Err(error) => failures.push(format!("{}: {error}", directory.display())),
        }
    }
    Err(io::Error::other(failures.join("; ")))
}

/// Returns a time to which the backups can restore every commit so far.
async fn flush_backups(client: &Client, name: &str) -> anyhow::Result<u64> {
    let backups = super::fetch_one(client, name, true).await?.backups.unwrap_or_default();
    anyhow::ensure!(backups.enabled, "backups are off");
    anyhow::ensure!(backups.last_backup_ms > 0, "the first is unfinished");

    // A listing first uploads the newest WAL.
    let message = ListDatabaseArchivesRequest { name: name.to_owned(), ..Default::default() };
    let reply = archive::service(client).await?.list(request_within(message, DEPLOY_WITHIN)).await;
    let reply = reply.map_err(from_status)?.into_inner();
    anyhow::ensure!(reply.problem.is_empty(), "{}", plain(&reply.problem));
    reply
        .windows
        .iter()
        .map(|window| window.until_ms)
        .max()
        .ok_or_else(|| anyhow::anyhow!("the store is empty"))
}

async fn save(client: &Client, primary: &Primary, mut partial: PartialFile) -> anyhow::Result<()> {
    // Marked as part of the import, so that an operation which would refuse that refuses this already.
    let mut command = vec!["env".to_owned(), format!("PGAPPNAME={IMPORT}")];
    command.extend(primary.command("pg_dump", SUPERUSER));
    command.push("--format=custom".to_owned());
    let status = primary.run(client, command, drop, &mut partial.file).await?;
    anyhow::ensure!(status == 0, "pg_dump ended with exit status {status}");
    partial.persist()?;
    Ok(())
}

/// Whether pg_restore would drop objects first. It accepts abbreviated and combined options.
pub(super) fn has_clean_option(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| match argument.strip_prefix("--") {
        Some(long) => long.starts_with("cl"),
        None => argument.starts_with('-') && argument.contains('c'),
    })
}

/// Whether SQL has a word that removes or overwrites data. A false alarm only costs a dump.
pub(super) fn may_remove_data(sql: &[u8]) -> bool {
    let mut words = sql.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.any(|word| {
        ["drop", "truncate", "delete", "update"].iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
    })
}

/// The time in an archive's header, in the time zone that pg_dump ran in.
pub(super) fn archive_time(head: &[u8]) -> Option<String> {
    let header =
        head.strip_prefix(b"PGDMP").or_else(|| head.get(TAR_HEADER_BYTES..)?.strip_prefix(b"PGDMP"))?;
    // The version, the sizes of an integer and an offset, and the format. An integer has a sign and four bytes.
    let [1, minor, _, 4, _, _, rest @ ..] = header else { return None };
    let compression_bytes = if *minor >= 15 { 1 } else { 5 };
    let field = |index: usize| {
        let bytes = rest.get(compression_bytes + 5 * index + 1..)?.first_chunk::<4>()?;
        Some(u64::from(u32::from_le_bytes(*bytes)))
    };

    let date = format!("{}-{:02}-{:02}", field(5)? + 1900, field(4)? + 1, field(3)?);
    Some(format!("{date} {:02}:{:02}:{:02}", field(2)?, field(1)?, field(0)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn dump_prefers_the_state_directory_and_avoids_the_current_one() {
        let expected = ["/a/nodectl-dumps", "/a/.local/state/nodectl-dumps", "/a", "/tmp"];
        assert_eq!(dump_directories(|_| Some(PathBuf::from("/a"))), expected.map(PathBuf::from));
        assert_eq!(dump_directories(|_| Some(PathBuf::from("."))), [PathBuf::from("/tmp")]);
    }

    #[test]
    fn dump_is_private_and_skips_an_unusable_directory() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("file"), "").unwrap();
        let directories = [root.path().join("file/dumps"), root.path().join("state/dumps")];

        let (path, partial) = create_dump(&directories, "main.dump").unwrap();
        partial.persist().unwrap();

        assert_eq!(path, root.path().join("state/dumps/main.dump"));
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn time_is_read_from_the_headers_of_old_and_new_archives() {
        let time: &[u8] = b"\0\x05\0\0\0\0\x1e\0\0\0\0\x0e\0\0\0\0\x01\0\0\0\0\x02\0\0\0\0\x7e\0\0\0";
        let old = [b"PGDMP\x01\x0e\0\x04\x08\x01\x01\x01\0\0\0".as_slice(), time].concat();
        let new = [b"PGDMP\x01\x10\0\x04\x08\x01\x01".as_slice(), time].concat();
        assert_eq!(archive_time(&old[..30]), None);
        for head in [[vec![0; 512], old.clone()].concat(), old, new] {
            assert_eq!(archive_time(&head).as_deref(), Some("2026-03-01 14:30:05"));
        }
    }

    #[test]
    fn imports_that_replace_data_are_recognized() {
        for (argument, cleans) in [("--clean", true), ("-cv", true), ("--schema=c", false), ("public", false)]
        {
            assert_eq!(has_clean_option(&[argument.to_owned()]), cleans, "{argument}");
        }
        assert!(may_remove_data(b"ALTER TABLE ONLY t DROP CONSTRAINT t_pkey;"));
        assert!(may_remove_data(b"select 1;truncate t;"));
        assert!(!may_remove_data(b"CREATE TABLE drops (last_update date);"));
    }
}
