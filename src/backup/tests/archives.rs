//! Archives, restores and forks a real Postgres.

use super::*;
use crate::postgres::{ArchiveSurvey, BackupEnd, DataDirectory, Point, Position, Progress, Recovery, Upload};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

/// `nobody`; Postgres refuses to run as root.
const USER: u32 = 65534;
const DATA: &str = "pgdata";
const ROWS: &str = "select string_agg(n::text, ' ' order by n) from rows";

#[test]
fn restore_stops_at_any_time_and_follows_a_failover() {
    let Some((fixture, server)) = start() else { return };
    let mut end = server.archive(&fixture, None);
    let base = server.back_up(&fixture);
    let mut times = vec![server.now_us()];

    // Records that span pages and segments, a database that is dropped, and WAL that only the next timeline uploads.
    server.query("insert into rows values (1)");
    server.query("create table wide as select g, repeat('x', 1000) from generate_series(1, 20000) g");
    server.query("create database other");
    times.push(server.now_us());
    server.query("drop database other");
    end = server.archive(&fixture, Some(end));
    server.query("insert into rows values (2)");
    times.push(server.now_us());
    server.fail_over();
    server.query("insert into rows values (3)");
    assert_eq!(server.archive(&fixture, Some(end)).timeline, 2);
    times.push(u64::MAX);

    let restore = |at_us: u64| {
        let volume = fixture.new_directory();
        let restored = fixture.repository.restore_database(at_us, true, &volume, DATA, 0).unwrap();
        Server::recover(&volume, restored.recovery)
    };
    for (at_us, rows) in times.iter().zip(["0", "0 1", "0 1 2", "0 1 2 3"]) {
        let copy = restore(*at_us);
        assert_eq!(copy.query(ROWS), rows);
        if rows == "0 1" {
            assert_eq!(copy.query("select count(*) from wide"), "20000");
            run(copy.command("psql").args(["-Xc", "select from pg_class", "other"]));
        }
    }

    let ArchiveSurvey { bases, windows, unreachable_ms, .. } = fixture.repository.survey_archive().unwrap();
    assert_eq!(unreachable_ms, None);
    assert_eq!((bases.len(), windows.len(), &bases[0].id), (1, 1, &base.id));
    let too_early = fixture.repository.restore_database(1, true, &fixture.new_directory(), DATA, 0);
    assert!(matches!(too_early, Err(Error::NotFound(_))));
    fixture.check_with_restic();
}

#[test]
fn removed_wal_is_a_gap_and_expiry_keeps_the_later_window() {
    let Some((fixture, server)) = start() else { return };
    let end = server.archive(&fixture, None);
    let first = server.back_up(&fixture);
    server.query("alter system set wal_keep_size = 0; select pg_reload_conf()");
    for _ in 0..3 {
        server.query("insert into rows select max(n) + 1 from rows; select pg_switch_wal(); checkpoint");
    }

    let Progress::Gap(end) = server.upload(&fixture, Some(end)) else { panic!("no gap") };
    server.query("alter system set wal_keep_size = '1GB'; select pg_reload_conf()");
    server.back_up(&fixture);
    server.query("insert into rows values (9)");
    server.archive(&fixture, Some(end));
    assert_eq!(fixture.repository.survey_archive().unwrap().windows.len(), 2);

    fixture.repository.expire_archive(&[first.id]).unwrap();
    let volume = fixture.new_directory();
    let restored = fixture.repository.restore_database(u64::MAX, true, &volume, DATA, 0).unwrap();
    assert_eq!(Server::recover(&volume, restored.recovery).query(ROWS), "0 1 2 3 9");

    let last = fixture.repository.survey_archive().unwrap().bases.remove(0);
    fixture.repository.expire_archive(&[last.id]).unwrap();
    assert_eq!(server.upload(&fixture, Some(end)), Progress::Foreign);
}

#[test]
fn point_of_an_idle_database_outlasts_the_wal_of_its_migration() {
    let Some((fixture, server)) = start() else { return };
    let mut end = server.archive(&fixture, None);
    server.back_up(&fixture);
    server.query("insert into rows values (1)");
    end = server.archive(&fixture, Some(end));
    server.query("select pg_sleep(0.01)");
    let point = Point { end, time_ms: server.now_us() / 1000 };

    server.query("select pg_sleep(0.01); delete from rows");
    for _ in 0..3 {
        server.query("insert into rows values (7); select pg_switch_wal()");
    }
    end = server.archive(&fixture, Some(end));
    assert_eq!(fixture.repository.delete_wal_after(point).unwrap(), 0, "no later base backup exists");
    server.back_up(&fixture);
    server.query("insert into rows values (9)");
    server.archive(&fixture, Some(end));

    assert!(fixture.repository.delete_wal_after(point).unwrap() >= 2);
    fixture.repository.cover_points(&[point]).unwrap();
    assert_eq!(fixture.repository.survey_archive().unwrap().windows.len(), 2);
    for (at_us, rows) in [(point.time_ms * 1000, "0 1"), (u64::MAX, "7 7 7 9")] {
        let volume = fixture.new_directory();
        let restored = fixture.repository.restore_database(at_us, true, &volume, DATA, 0).unwrap();
        assert_eq!(Server::recover(&volume, restored.recovery).query(ROWS), rows);
    }
}

#[test]
fn fork_has_the_commits_that_were_made_during_the_copy() {
    let Some((fixture, server)) = start() else { return };
    let (original, volume) = (server.data(), fixture.new_directory());

    let session = server.start_backup();
    original.copy_to(&volume.join(DATA), 0, &|| false).unwrap();
    server.query("insert into rows values (1)");
    let end = stop_backup(session);
    let recovery = original.complete_copy(&DataDirectory::open(&volume, DATA).unwrap(), &end, 0).unwrap();

    server.query("insert into rows values (2)");
    assert_eq!(Server::recover(&volume, recovery).query(ROWS), "0 1");
}

/// A server with one row in its table.
fn start() -> Option<(Fixture, Server)> {
    if programs().is_none() {
        skipped("needs Debian's postgresql");
        return None;
    }
    if !is_root() {
        return None;
    }

    let fixture = Fixture::new();
    run(Command::new("chown").arg(USER.to_string()).arg(fixture.home.path()).arg(&fixture.volume));
    let server = Server { volume: fixture.volume.clone() };
    run(server.command("initdb").args(["--no-sync", "-U", "postgres"]));
    fs::write(server.volume.join(DATA).join("postgresql.auto.conf"), "wal_keep_size = 1GB\n").unwrap();
    server.start("");
    server.query("create table rows as select 0 as n");
    Some((fixture, server))
}

fn programs() -> Option<PathBuf> {
    fs::read_dir("/usr/lib/postgresql").ok()?.flatten().map(|version| version.path().join("bin")).max()
}

struct Server {
    volume: PathBuf,
}

impl Server {
    /// Starts a copy as a member does.
    fn recover(volume: &Path, recovery: Recovery) -> Self {
        std::os::unix::fs::chown(volume, Some(USER), None).unwrap();
        fs::write(volume.join(DATA).join("recovery.signal"), "").unwrap();
        let target = match recovery.last_lsn {
            Some(lsn) => format!("recovery_target_lsn={:X}/{:X}", lsn >> 32, lsn & 0xFFFF_FFFF),
            None => "recovery_target=immediate".into(),
        };

        let server = Self { volume: volume.into() };
        server.start(&format!(
            "--{target} --recovery_target_timeline={} --recovery_target_action=promote --restore_command=false",
            recovery.timeline
        ));
        wait_until("the copy is promoted", || server.query("select pg_is_in_recovery()") == "f");
        server
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(programs().unwrap().join(program));
        command.uid(USER).gid(USER).current_dir(&self.volume).env_clear().env("PATH", "/usr/bin:/bin");
        command.env("PGDATA", self.volume.join(DATA)).env("PGHOST", &self.volume).env("PGUSER", "postgres");
        command
    }

    fn start(&self, options: &str) {
        let options = format!(
            "-k {} --listen_addresses= --fsync=off --shared_buffers=8MB {options}",
            self.volume.display()
        );
        let started = self.command("pg_ctl").args(["start", "-l", "log", "-o", &options]).output().unwrap();
        assert!(started.status.success(), "{}", fs::read_to_string(self.volume.join("log")).unwrap());
    }

    /// Continues on a new timeline, as a promoted standby does.
    fn fail_over(&self) {
        run(self.command("pg_ctl").args(["stop", "--mode=immediate"]));
        fs::write(self.volume.join(DATA).join("standby.signal"), "").unwrap();
        self.start("");
        run(self.command("pg_ctl").arg("promote"));
    }

    fn query(&self, sql: &str) -> String {
        let mut psql = self.command("psql");
        psql.args(["-XAt", "-v", "ON_ERROR_STOP=1"])
            .args(sql.split("; ").flat_map(|statement| ["-c", statement]));
        run(&mut psql).trim().to_owned()
    }

    fn now_us(&self) -> u64 {
        self.query("select (extract(epoch from clock_timestamp()) * 1000000)::bigint").parse().unwrap()
    }

    fn data(&self) -> DataDirectory {
        DataDirectory::open(&self.volume, DATA).unwrap()
    }

    fn upload(&self, fixture: &Fixture, from: Option<Position>) -> Progress {
        let time_ms = self.now_us() / 1000;
        let file = self.query("select pg_walfile_name(pg_current_wal_flush_lsn())");
        let lsn = self.query("select pg_current_wal_flush_lsn() - '0/0'").parse().unwrap();
        let to = Position { timeline: u32::from_str_radix(&file[..8], 16).unwrap(), lsn };
        fixture.repository.archive_wal(&self.data(), Upload { from, to, time_ms }).unwrap()
    }

    fn archive(&self, fixture: &Fixture, from: Option<Position>) -> Position {
        match self.upload(fixture, from) {
            Progress::Continued(end) => end,
            other => panic!("{other:?}"),
        }
    }

    fn start_backup(&self) -> Child {
        let mut psql = self.command("psql");
        let mut session = psql.arg("-XAt").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        ask(&mut session, "select pg_backup_start('test', true)");
        session
    }

    fn back_up(&self, fixture: &Fixture) -> Snapshot {
        let session = self.start_backup();
        let stop = || Ok(stop_backup(session));
        fixture.repository.back_up_database(self.data(), BTreeMap::new(), stop).unwrap().0
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.command("pg_ctl").args(["stop", "--mode=immediate"]).output();
    }
}

fn stop_backup(mut session: Child) -> BackupEnd {
    let sql = r"select lsn - '0/0', ceil(extract(epoch from clock_timestamp()) * 1000)::bigint,
        replace(labelfile, E'\n', '|') from pg_backup_stop(false)";
    let row = ask(&mut session, sql);
    drop(session.stdin.take());
    session.wait().unwrap();

    let fields: Vec<&str> = row.splitn(3, '|').collect();
    BackupEnd {
        stop_lsn: fields[0].parse().unwrap(),
        time_ms: fields[1].parse().unwrap(),
        label: fields[2].replace('|', "\n"),
    }
}

/// The statement must return one row.
fn ask(session: &mut Child, sql: &str) -> String {
    writeln!(session.stdin.as_mut().unwrap(), "{sql};").unwrap();
    BufReader::new(session.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap()
}
