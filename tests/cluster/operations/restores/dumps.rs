//! Restore drills that load the dump of a volume.

use crate::operations::lab::{assert_contains, with_lab};
use std::fs;
use std::process::Command;

const LOAD_SCRIPT: &str = include_str!("../../../../src/agent/containers/load_dump.sh");

/// Its dump command passes on a file that the test prepares.
const POSTGRES: &str = r#"
app = "db"
image = "postgres:test"
[process.main]
user = "postgres"
memory = "256MB"
command = ["sh", "-c", "[ -e $PGDATA/PG_VERSION ] || initdb --no-sync; exec postgres -c fsync=off"]
health = { command = ["pg_isready"] }
volumes = [{ name = "data", path = "/var/lib/postgresql", backup = { dump = "cat /tmp/dump" } }]
"#;

#[test]
#[ignore = "long: just test-full"]
fn drill_loads_a_postgres_dump_and_fails_for_one_that_does_not_load() {
    let Some(image) = crate::postgres_image::archive() else { return };
    with_lab(move |lab| {
        let server = lab.init("");
        server.ok(&format!("image load {}", image.display()));
        fs::write(lab.path("db.toml"), POSTGRES).unwrap();
        server.ok("deploy -f db.toml");
        server.ok("exec db -- psql -c 'create table rows as select 7 as n' -c 'create database other'");
        server.ok("backups set --store store");
        let back_up = |dump: &str| {
            server.ok(&format!("exec db -- sh -c '{dump} >/tmp/dump'"));
            server.ok("backups run db");
        };

        back_up("pg_dumpall | gzip");
        assert_contains(&server.ok("backups drill db 2>&1"), "the dump of db/data.1 was loaded");

        back_up("pg_dump | sed s/^7$/seven/");
        let output = server.fails("backups drill db");
        assert_contains(&output, "the dump of volume data does not load");
        assert_contains(&output, "seven");
        assert_contains(&server.ok("exec db -- psql -Atc 'table rows' -c '\\l'"), "7\nother|");
    });
}

#[test]
fn dump_is_loaded_or_found_faulty_as_far_as_its_format_allows() {
    let (loaded, faulty, not_tried) = (0, 65, 1);
    if Command::new("sqlite3").arg("-version").output().is_err() {
        return crate::skipped::skipped("needs sqlite3");
    }

    let sqlite = "sqlite3 '' 'create table rows (n unique); insert into rows values (1), (2)' .dump";
    // The first and the last line that mysqldump writes.
    let mysql = r"printf -- '-- MySQL dump 10.13\n\n-- Dump completed on 2026-01-01 10:00:00\n'";
    for (command, status) in [
        (sqlite.to_owned(), loaded),
        (format!("{sqlite} | gzip"), loaded),
        (format!("{sqlite} | gzip | head -c 60"), faulty),
        (format!("{sqlite} | head -n 4"), faulty),
        (format!("{sqlite} | sed 's/(2)/(1)/'"), faulty),
        (mysql.to_owned(), not_tried),
        (format!("{mysql} | head -n 2"), faulty),
        ("true | gzip".to_owned(), faulty),
        ("echo rows".to_owned(), not_tried),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let shell = |words: &[&str]| {
            let mut shell = Command::new("sh");
            // The script drops the databases of any Postgres that it reaches.
            shell.env_clear().env("PATH", "/usr/bin:/bin").env("PGHOST", directory.path());
            shell.arg("-c").args(words).current_dir(&directory).output().unwrap()
        };

        shell(&[&format!("{command} >dump")]);
        let output = shell(&[LOAD_SCRIPT, "sh", "dump", &command]);
        assert_eq!(output.status.code(), Some(status), "{command}: {output:?}");
    }
}
