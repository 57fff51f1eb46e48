//! Random power cuts, partitions and full disks on both nodes of a standby. `standby_workload.sh` is the app.
//!
//! `NODECTL_STANDBY_SEED` chooses the faults, and `NODECTL_STANDBY_FAULTS` their number. Several runs can share a
//! machine.

use super::lab::{Host, Lab, shell, with_lab};
use super::standbys::{PATIENCE, now_ms, wait_for_round};
use crate::harness::wait_for;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// A lab's hosts last an hour, and keep the data of every failover.
const FAULTS_PER_LAB: u64 = 50;
/// `max_loss`, and the rounding of both ends of an alert's interval.
const LOSS_MAX_MS: i64 = 92_000;
const DATABASE_PROGRAMS: [&str; 5] = ["sqlite3", "mariadbd", "mariadb", "redis-cli", "redis-check-aof"];
const MANIFEST: &str = "app = 'db'\nimage = 'databases:1'\n[process.db]\ncommand = ['sh', '/bin/workload']
memory = '512MB'\nvolumes = ['data:/data', 'more:/more', 'JOURNAL:/journal']\nreschedule = '20s'\nstop.grace = '1s'
standby = { every = '1s', max_loss = '90s', max_pause = '5s' }";

#[test]
#[ignore = "long: just test-full"]
fn soak_standby_keeps_its_invariants_through_random_faults() {
    if !crate::skipped::has_programs(&DATABASE_PROGRAMS)
        || !crate::skipped::has_programs(&["cc", "mkfs.ext4", "xfs_io", "losetup"])
    {
        return;
    }
    let setting = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seed = setting("NODECTL_STANDBY_SEED").unwrap_or_else(now_ms);
    let faults = setting("NODECTL_STANDBY_FAULTS").unwrap_or(200);

    for first in (0..faults).step_by(FAULTS_PER_LAB as usize) {
        with_lab(move |lab| {
            let mut soak = Soak::start(lab, seed ^ (first << 32));
            let mut home = soak.check();
            while soak.faults < FAULTS_PER_LAB.min(faults - first) {
                soak.run_scenario(home);
                home = soak.check();
                eprintln!(
                    "seed {seed}: {} faults passed, {} failovers in this lab",
                    first + soak.faults,
                    soak.failovers
                );
            }
            assert!(soak.failovers > 0);
        });
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut,
    Partition,
    FullDisk,
}

/// A server that runs no app, and two workers whose volumes are on ext4 images.
struct Soak<'a> {
    lab: &'a Lab,
    server: Host<'a>,
    workers: BTreeMap<u8, Host<'a>>,
    random: u64,
    faults: u64,
    failovers: usize,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    number: u64,
    at_ms: i64,
}

#[derive(Debug)]
struct Failover {
    /// The last write that the former node acknowledged.
    last: Write,
    first_lost: Option<Write>,
}

impl<'a> Soak<'a> {
    fn start(lab: &'a Lab, seed: u64) -> Self {
        let server = lab.init("");
        server.ok("node cordon m1");
        server.shell("mkdir journal; touch journal/log");
        let mut workers = BTreeMap::new();
        for number in [2, 3] {
            server.shell(&format!("truncate -s 2G disk{number}; mkfs.ext4 -q -m 0 disk{number}"));
            let worker = lab.join(number, &server, "--worker");
            mount_disk(&worker, number);
            worker.shell(&format!("echo $PWD/journal >d{number}/allowed-host-paths"));
            workers.insert(number, worker);
        }

        let archive = crate::image::busybox_with_files(&lab.path(""), "databases:1", &image_files(lab));
        server.ok(&format!("image load {}", archive.display()));
        let manifest = MANIFEST.replace("JOURNAL", lab.path("journal").to_str().unwrap());
        fs::write(lab.path("app.toml"), manifest).unwrap();
        server.ok("deploy -f app.toml");
        Self { lab, server, workers, random: seed, faults: 0, failovers: 0 }
    }

    fn run_scenario(&mut self, home: u8) {
        let standby = 5 - home;
        let fault = [Fault::PowerCut, Fault::Partition, Fault::FullDisk][self.below(3) as usize];
        let scenario = if self.failovers == 0 { 0 } else { self.below(10) };
        self.sleep_below(1500);

        match scenario {
            // No round repairs the standby before it is promoted.
            0..2 => {
                let loss = [Fault::PowerCut, Fault::Partition][self.below(2) as usize];
                self.inject(fault, standby);
                self.wait_for_write();
                self.inject(loss, home);
                self.heal(fault, standby);
                self.fail_over(standby);
                self.wait_for_write();
                self.heal(loss, home);
            }
            2..5 => {
                self.inject(fault, home);
                // Some outages end around the end of the lease, or during the promotion.
                let is_long = self.below(5) == 0;
                self.sleep_below(if is_long { 30_000 } else { 2000 });
                self.heal(fault, home);
            }
            _ => {
                self.inject(fault, standby);
                self.sleep_below(3000);
                self.wait_for_write();
                self.heal(fault, standby);
            }
        }
    }

    fn inject(&mut self, fault: Fault, number: u8) {
        eprintln!("{fault:?} on m{number}");
        self.faults += 1;
        match fault {
            Fault::PowerCut => self.cut_power(number),
            Fault::Partition => drop(shell(&format!("ip link set v{number} down"))),
            Fault::FullDisk => {
                let disk = format!("d{number}/volumes");
                self.workers[&number]
                    .shell(&format!("mountpoint {disk}; fallocate -l 2G {disk}/filler || true"));
                self.server.wait_for("why db", &format!("stopped on m{number}"));
            }
        }
    }

    fn heal(&mut self, fault: Fault, number: u8) {
        match fault {
            Fault::PowerCut => self.power_on(number),
            Fault::Partition => drop(shell(&format!("ip link set v{number} up"))),
            Fault::FullDisk => drop(self.workers[&number].shell(&format!("rm d{number}/volumes/filler"))),
        }
    }

    /// A failover by hand comes while the lease of a node that is cut off still lasts.
    fn fail_over(&mut self, standby: u8) {
        let is_by_hand = self.below(2) == 0;
        wait_for("the failover", PATIENCE, || {
            std::thread::sleep(Duration::from_secs(1));
            if is_by_hand {
                // It is refused until one node counts as down and the other as up.
                self.server.ok("backups restore --lost --yes || true");
            }
            let volumes = self.server.json("volume ls");
            if volumes["volumes"][0]["node"] == format!("m{standby}") {
                Ok(())
            } else {
                Err(volumes.to_string())
            }
        });
    }

    /// The shutdown of the image's file system drops its unsynced writes. A standby is given some seconds to begin
    /// to write or to apply a log.
    fn cut_power(&mut self, number: u8) {
        let log = ["partial", "sealed", "sealed"][self.below(3) as usize];
        let worker = self.workers.remove(&number).unwrap();
        worker.shell(&format!(
            "losetup -j disk{number} | grep \"^$(findmnt -n -o SOURCE -M d{number}/volumes):\"
             cd d{number}/volumes
             has() {{ set -- .standby/*/$1; [ -e $1 ]; }}
             end=$(($(cut -d . -f 1 /proc/uptime) + 4))
             while has 0 && ! has {log} && IFS=. read now rest </proc/uptime && [ $now -lt $end ]; do sleep 0.01; done
             ip link set eth0 down
             xfs_io -x -c shutdown ."
        ));
    }

    fn power_on(&mut self, number: u8) {
        wait_for("the disk to be released", PATIENCE, || {
            let devices = self.server.shell(&format!("losetup -j disk{number}"));
            if devices.is_empty() { Ok(()) } else { Err(devices) }
        });
        let mut worker = self.lab.boot(number);
        mount_disk(&worker, number);
        worker.start("node run");
        self.workers.insert(number, worker);
    }

    fn journal(&self) -> String {
        let mut text = fs::read_to_string(self.lab.path("journal/log")).unwrap();
        text.truncate(text.rfind('\n').unwrap_or(0));
        text
    }

    fn wait_for_write(&self) {
        let known_bytes = self.journal().len();
        wait_for("a write", PATIENCE, || {
            std::thread::sleep(Duration::from_millis(200));
            let added = self.journal().split_off(known_bytes);
            if added.contains(" wrote ") { Ok(()) } else { Err(added) }
        });
    }

    /// Waits until the app and its standby work, checks the invariants, and returns the app's host.
    fn check(&mut self) -> u8 {
        self.wait_for_write();
        let home = if wait_for_round(&self.server)["node"] == "m2" { 2 } else { 3 };
        // After a failover by hand, the first write may have been the former node's, whose lease had not ended.
        self.wait_for_write();

        let failovers = check_journal(&self.journal());
        for failover in &failovers[self.failovers..] {
            eprintln!("{failover:?}");
            self.check_alert(failover);
            self.check_former_data(failover, 5 - home);
        }
        self.failovers = failovers.len();

        let kept: usize =
            [2, 3].into_iter().map(|number| self.former_databases(number).lines().count()).sum();
        assert_eq!(kept, self.failovers, "the data from before each failover is kept");
        home
    }

    fn check_alert(&self, failover: &Failover) {
        let covers_loss = |text: &str| {
            let words: Vec<&str> = text.split([' ', '"']).take(3).collect();
            let [from_ms, to_ms] = [words[0], words[2]]
                .map(|word| word[..20].parse::<jiff::Timestamp>().unwrap().as_millisecond());
            failover.first_lost.is_none_or(|write| from_ms <= write.at_ms)
                && failover.last.at_ms <= to_ms
                && to_ms - from_ms <= LOSS_MAX_MS
        };
        wait_for("an alert that covers the lost writes", PATIENCE, || {
            let alerts = self.server.ok("alert ls -o json");
            if alerts.split("may lack the writes from ").skip(1).any(covers_loss) {
                Ok(())
            } else {
                Err(alerts)
            }
        });
    }

    fn check_former_data(&self, failover: &Failover, number: u8) {
        wait_for("the former node's last write in its trash", PATIENCE, || {
            let databases = self.former_databases(number);
            let newest = databases.lines().next().ok_or_else(|| "an empty trash".to_owned())?;
            let verdict = self.workers[&number].shell(&format!(
                "rm -f rows.db*; cp {newest}* .
                 sqlite3 rows.db 'PRAGMA integrity_check; SELECT count(*) >= {} FROM numbers'",
                failover.last.number
            ));
            if verdict == "ok\n1\n" { Ok(()) } else { Err(verdict) }
        });
    }

    /// One path on each line, the newest first.
    fn former_databases(&self, number: u8) -> String {
        self.workers[&number]
            .shell(&format!("ls -tc d{number}/volumes/.trash/*-protected/data/rows.db || true"))
    }

    fn sleep_below(&mut self, end_ms: u64) {
        std::thread::sleep(Duration::from_millis(self.below(end_ms)));
    }

    /// Knuth's linear congruential generator.
    fn below(&mut self, end: u64) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % end
    }
}

impl Drop for Soak<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.server.ok("why db 2>&1 || true"));
            eprintln!("{}", self.server.ok("logs db 2>&1 | tail -n 60"));
        }
    }
}

/// Compares the data at each start of the app with the writes that it had acknowledged.
fn check_journal(journal: &str) -> Vec<Failover> {
    let mut failovers = Vec::new();
    let mut writes: Vec<Write> = Vec::new();
    let mut current_run = "";
    let mut current_disk: Option<&str> = None;

    for line in journal.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            [run, "wrote", number, at_ms] => {
                assert_eq!(run, current_run, "two writers");
                writes.push(Write { number: number.parse().unwrap(), at_ms: at_ms.parse().unwrap() });
            }
            [run, "start", disk, "ok", "OK", "valid", sqlite, mariadb, redis, mapped] => {
                let [sqlite, mariadb, redis, mapped] =
                    [sqlite, mariadb, redis, mapped].map(|word| word.parse::<u64>().unwrap());
                assert!([redis, mariadb, sqlite, redis + 1].is_sorted(), "not one moment: {line}");

                let first_lost = writes.iter().copied().find(|write| write.number > redis);
                if current_disk.replace(disk).is_some_and(|previous| previous != disk) {
                    // The mapped file is never synced, so only a round must preserve it.
                    assert!([mapped, redis, sqlite, mapped + 1].is_sorted(), "not one moment: {line}");
                    failovers.push(Failover { last: *writes.last().unwrap(), first_lost });
                } else {
                    assert!(first_lost.is_none(), "{first_lost:?} was lost without a failover: {line}");
                }
                writes.retain(|write| write.number <= redis);
                current_run = run;
            }
            _ => panic!("a database is damaged: {line}"),
        }
    }
    failovers
}

fn mount_disk(worker: &Host, number: u8) {
    worker.shell(&format!("mkdir -p d{number}/volumes; mount -n -o loop disk{number} d{number}/volumes"));
}

/// The workload, and this machine's database programs with their libraries.
fn image_files(lab: &Lab) -> Vec<(String, Vec<u8>)> {
    let mut files =
        BTreeMap::from([("bin/workload".to_owned(), include_bytes!("standby_workload.sh").to_vec())]);
    fs::write(lab.path("mapped.c"), include_str!("standby_mapped.c")).unwrap();
    shell(&format!("cc -o {0} {0}.c", lab.path("mapped").display()));
    files.insert("bin/mapped".to_owned(), fs::read(lab.path("mapped")).unwrap());

    for program in DATABASE_PROGRAMS {
        let path = shell(&format!("command -v {program}"));
        files.insert(format!("bin/{program}"), fs::read(path.trim()).unwrap());
        for library in shell(&format!("ldd {path}")).split_whitespace().filter(|word| word.starts_with('/')) {
            files.insert(library[1..].to_owned(), fs::read(library).unwrap());
        }
    }
    // One binary has both roles, and the package of the server would start a service.
    let redis = files["bin/redis-check-aof"].clone();
    files.insert("bin/redis-server".to_owned(), redis);
    files.into_iter().collect()
}
