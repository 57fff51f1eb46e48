//! Backs up Postgres under pgbench with frequent checkpoints. Every copy that is called consistent must start,
//! pass pg_amcheck, balance its accounts and have the rows that were committed before the backup.
//!
//! `NODECTL_BACKUP_ROUNDS` sets the number of backups on each file system.

use super::*;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::Instant;

/// `nobody`; Postgres refuses to run as root.
const USER: u32 = 65534;
const SETTINGS: &str =
    "listen_addresses = ''\nshared_buffers = 2MB\nmax_wal_size = 8MB\nmin_wal_size = 2MB\n";
const BALANCED: &str = "select (select sum(abalance) from pgbench_accounts) = all (values
    ((select sum(bbalance) from pgbench_branches)), ((select coalesce(sum(delta), 0) from pgbench_history)))";

#[test]
fn consistent_copies_on_ext4_pass_pg_amcheck() {
    back_up_under_load("ext4");
}

#[test]
fn consistent_copies_on_xfs_pass_pg_amcheck() {
    back_up_under_load("xfs");
}

fn back_up_under_load(file_system: &str) {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let Some(programs) = versions.map(|version| version.path().join("bin")).max() else {
        return skipped("needs Debian's postgresql");
    };
    if !is_installed(&format!("mkfs.{file_system}")) || !is_installed("ps") || !is_isolated() {
        return;
    }

    let mount = Mounted::new(file_system, 2 << 30);
    let fixture = Fixture::at(&mount.path());
    run(Command::new("chown").arg(USER.to_string()).arg(fixture.home.path()).arg(&fixture.volume));
    let mut original = Server::new(&programs, &fixture.volume);
    run(original.command("initdb").args(["--no-sync", "--data-checksums", "--wal-segsize=1", "-U", "test"]));
    fs::write(fixture.volume.join("postgresql.auto.conf"), SETTINGS).unwrap();
    original.start();
    run(original.command("pgbench").args(["--initialize", "--quiet"]));

    let checkpoint = fixture.home.path().join("checkpoint.sql");
    fs::write(&checkpoint, "checkpoint").unwrap();
    original.load(&["--client=3", "--rate=150"]);
    original.load(&["--rate=4", "--file", checkpoint.to_str().unwrap()]);
    wait_until("pgbench commits", || original.history() > 0);

    let rounds: usize = std::env::var("NODECTL_BACKUP_ROUNDS").map_or(2, |text| text.parse().unwrap());
    let options = Options { max_pause: Duration::from_secs(1), ..fixture.options() };
    let mut pauses = Vec::new();
    for _ in 0..rounds {
        let committed = original.history();
        let snapshot = back_up(&[fixture.source()], &options, &mut original.freezer).unwrap().0.remove(0);
        if snapshot.consistency.is_some_and(Consistency::is_of_one_moment) {
            pauses.push(snapshot.pause);
            check_copy(&programs, &fixture.restore(&snapshot), committed);
        }
        fixture.repository.prune(&[], Some(Retention::default())).unwrap();
    }

    assert!(
        original.clients.iter_mut().all(|client| client.try_wait().unwrap().is_none()),
        "pgbench has ended"
    );
    assert!(!pauses.is_empty(), "no copy was consistent");
    pauses.sort_unstable();
    let (count, median, longest) = (pauses.len(), pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
    println!(
        "{file_system}: {count} of {rounds} copies consistent; median pause {median:?}, longest {longest:?}"
    );
}

fn check_copy(programs: &Path, directory: &Path, committed: u64) {
    // It names the original, which is still running.
    fs::remove_file(directory.join("postmaster.pid")).unwrap();
    let mut copy = Server::new(programs, directory);
    copy.start();

    run(copy.command("pg_amcheck").args(["--install-missing", "--heapallindexed", "--parent-check"]));
    assert_eq!(copy.query(BALANCED), "t");
    assert!(copy.history() >= committed);
    drop(copy);
    fs::remove_dir_all(directory).unwrap();
}

struct Server {
    programs: PathBuf,
    directory: PathBuf,
    /// Holds the socket and the log.
    run: tempfile::TempDir,
    freezer: Freezer,
    clients: Vec<Child>,
}

impl Server {
    fn new(programs: &Path, directory: &Path) -> Self {
        let run = tempfile::tempdir().unwrap();
        std::os::unix::fs::chown(run.path(), Some(USER), None).unwrap();
        let freezer = Freezer::new(&format!("nodectl-test{}", run.path().file_name().unwrap().display()));
        Self { programs: programs.into(), directory: directory.into(), run, freezer, clients: Vec::new() }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.uid(USER).gid(USER).current_dir(self.run.path()).env_clear();
        command.env("PGDATA", &self.directory).env("PGHOST", self.run.path());
        command.env("PGUSER", "test").env("PGDATABASE", "postgres");
        command
    }

    fn start(&mut self) {
        let options = format!("-k {} -c recovery_init_sync_method=syncfs", self.run.path().display());
        let started =
            self.command("pg_ctl").args(["start", "-t", "180", "-l", "log", "-o", &options]).output();
        let log = fs::read_to_string(self.run.path().join("log")).unwrap_or_default();
        assert!(started.unwrap().status.success(), "{log}");

        let pid_file = fs::read_to_string(self.directory.join("postmaster.pid")).unwrap();
        let postmaster = pid_file.lines().next().unwrap();
        self.freezer.add(postmaster);
        let children = run(Command::new("ps").args(["-o", "pid=", "--ppid", postmaster]));
        children.split_whitespace().for_each(|pid| self.freezer.add(pid));
    }

    fn load(&mut self, arguments: &[&str]) {
        let mut pgbench = self.command("pgbench");
        pgbench.args(["--no-vacuum", "--time=7200"]).args(arguments).stdout(Stdio::null());
        self.clients.push(pgbench.spawn().unwrap());
    }

    fn query(&self, sql: &str) -> String {
        run(self.command("psql").args(["-XAtc", sql])).trim().to_owned()
    }

    fn history(&self) -> u64 {
        self.query("select count(*) from pgbench_history").parse().unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.freezer.resume();
        for client in &mut self.clients {
            let _ = client.kill();
            let _ = client.wait();
        }
        let _ = self.command("pg_ctl").args(["stop", "--mode=immediate"]).output();
    }
}

/// A cgroup that can be frozen, on v1 or v2.
struct Freezer {
    directory: PathBuf,
    is_v2: bool,
}

impl Freezer {
    fn new(name: &str) -> Self {
        let is_v2 = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
        let directory = Path::new(if is_v2 { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/freezer" }).join(name);
        fs::create_dir(&directory).unwrap();
        Self { directory, is_v2 }
    }

    fn add(&self, pid: &str) {
        let added = fs::write(self.directory.join("cgroup.procs"), pid);
        assert!(added.is_ok() || !Path::new("/proc").join(pid).exists(), "{added:?}");
    }

    /// Returns whether the group has reached that state.
    fn set(&self, is_frozen: bool) -> bool {
        let (control, value, status, reached) = match (self.is_v2, is_frozen) {
            (true, true) => ("cgroup.freeze", "1", "cgroup.events", "frozen 1"),
            (true, false) => ("cgroup.freeze", "0", "cgroup.events", "frozen 0"),
            (false, true) => ("freezer.state", "FROZEN", "freezer.state", "FROZEN"),
            (false, false) => ("freezer.state", "THAWED", "freezer.state", "THAWED"),
        };
        fs::write(self.directory.join(control), value).unwrap();
        fs::read_to_string(self.directory.join(status)).unwrap().contains(reached)
    }
}

impl Writers for Freezer {
    fn are_running(&mut self) -> bool {
        true
    }

    fn pause(&mut self, _: Duration) -> Result<Pause, String> {
        let began = Instant::now();
        wait_until("Postgres is frozen", || self.set(true));
        Ok(Pause::Frozen { pids: Vec::new(), elapsed: began.elapsed() })
    }

    fn resume(&mut self) -> bool {
        self.set(false);
        true
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        // Its last process may still be exiting.
        for _ in 0..500 {
            if fs::remove_dir(&self.directory).is_ok() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
