//! Kills the client, and then the leader, at every step of every kind of stored operation.
//!
//! The leader stops at a failpoint between each step's effect and its record, so its successor repeats the step.

use super::data_rollbacks;
use super::database_identity::await_backup;
use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::harness::wait_for;
use crate::postgres_image;
use crate::stage::SOON;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

struct Case {
    command: &'static str,
    disturbance: Disturbance,
    /// The failpoints that it passes, in order.
    steps: &'static str,
    end: &'static str,
    /// The databases that exist afterwards.
    databases: &'static [&'static str],
}

#[derive(Clone, Copy, PartialEq)]
enum Disturbance {
    None,
    CancelAt(&'static str),
    KillLeaderInCopy,
}

const UPGRADE: &str = "db upgrade main --image postgres:test --into next";

const CASES: [Case; 8] = [
    Case {
        command: "db password main",
        disturbance: Disturbance::CancelAt("roll-out-apps"),
        steps: "add-temporary-login roll-out-apps restore-login roll-out-apps drop-temporary-login",
        end: "undone",
        databases: &["main"],
    },
    Case {
        command: "db password main",
        disturbance: Disturbance::None,
        steps: "add-temporary-login roll-out-apps change-password roll-out-apps drop-temporary-login",
        end: "done",
        databases: &["main"],
    },
    Case {
        command: UPGRADE,
        disturbance: Disturbance::KillLeaderInCopy,
        steps: "create-database copy-settings close-database reopen-database remove-copy",
        end: "undone",
        databases: &["main"],
    },
    Case {
        command: UPGRADE,
        disturbance: Disturbance::None,
        steps: "create-database copy-settings close-database copy-data move-attachments roll-out-apps",
        end: "done",
        databases: &["main", "next"],
    },
    Case {
        command: "deploy -f site/compose.yaml",
        disturbance: Disturbance::None,
        steps: "stage-secrets deploy-site-migrate deploy-site-web deploy-services commit-record prune",
        end: "done",
        databases: &["main", "next"],
    },
    Case {
        command: "node reboot m3",
        disturbance: Disturbance::None,
        steps: "await-jobs switch-over restart uncordon await-recovery",
        end: "done",
        databases: &["main", "next"],
    },
    Case {
        command: "cluster upgrade new --node m3",
        disturbance: Disturbance::None,
        steps: "await-jobs restart uncordon",
        end: "done",
        databases: &["main", "next"],
    },
    Case {
        command: "node leave --node m3",
        disturbance: Disturbance::None,
        steps: "drain move-images await-clients move-vote remove-node",
        end: "done",
        databases: &["main", "next"],
    },
];

const KEPT_NAME_CASES: [Case; 3] = [
    Case {
        command: "db restore main --keep-name",
        disturbance: Disturbance::CancelAt("stop-databases"),
        steps: "close-database restore-data stop-databases restart-database remove-copy reopen-database",
        end: "undone",
        databases: &["main"],
    },
    Case {
        command: "db restore main --keep-name",
        disturbance: Disturbance::None,
        steps: "close-database restore-data stop-databases swap-data start-database start-previous",
        end: "done",
        databases: &["main", "main-old"],
    },
    Case {
        command: "db upgrade main --image postgres:test --keep-name",
        disturbance: Disturbance::None,
        steps: "create-database copy-settings close-database copy-data stop-databases swap-data start-database \
                start-previous",
        end: "done",
        databases: &["main", "main-old", "main-old-2"],
    },
];

const DATA_ROLLBACK_CASES: [Case; 2] = [
    Case {
        command: "rollback shop --with-data --yes",
        disturbance: Disturbance::CancelAt("stop-databases"),
        steps: "restore-data copy-volumes stop-services back-up-volumes stop-databases restart-database \
                start-services discard-copies remove-copy",
        end: "undone",
        databases: &["main"],
    },
    Case {
        command: "rollback shop --with-data --yes",
        disturbance: Disturbance::None,
        steps: "restore-data copy-volumes stop-services back-up-volumes stop-databases swap-volumes swap-data \
                restore-releases start-database start-services start-previous",
        end: "done",
        databases: &["main", "main-old"],
    },
];

const MOVE_CASES: [Case; 2] = [
    Case {
        command: "volume move wiki/data.1 m2",
        disturbance: Disturbance::CancelAt("seal-copies"),
        steps: "copy-volumes stop-instances seal-copies release-volumes discard-copies",
        end: "undone",
        databases: &[],
    },
    Case {
        command: "volume move wiki/data.1 m2",
        disturbance: Disturbance::None,
        steps: "copy-volumes stop-instances seal-copies switch-volumes start-instances",
        end: "done",
        databases: &[],
    },
];

const PROJECT_CASES: [Case; 2] = [
    Case {
        command: "project backup site --stop",
        disturbance: Disturbance::None,
        steps: "stop-services back-up-volumes start-services",
        end: "done",
        databases: &[],
    },
    Case {
        command: "project restore site",
        disturbance: Disturbance::None,
        steps: "stop-services back-up-volumes create-services swap-volumes restore-releases start-services",
        end: "done",
        databases: &[],
    },
];

const SHOP: &str = "app = 'shop'\nimage = 'postgres:test'\n[process.idle]\nmemory = '32MB'\n\
                    command = 'trap exit TERM; sleep 1000 & wait'\n";
const SITE: &str = "services:
  migrate: { image: 'shop:1', mem_limit: 32m, command: sh -c 'echo ran >>/data/runs', volumes: ['data:/data'] }
  web:
    image: shop:1
    mem_limit: 32m
    expose: [8080]
    volumes: ['data:/data']
    depends_on: { migrate: { condition: service_completed_successfully } }
volumes: { data: }
";
/// The superuser that loads a dump never gets past this row.
pub const ENDLESS_COPY: &str = "CREATE TABLE slow (i int CHECK (current_user = 'app' OR pg_sleep(i) IS NOT NULL)); \
                                INSERT INTO slow VALUES (900)";

#[test]
#[ignore = "long: just test-full"]
fn soak_every_operation_ends_done_or_undone_when_its_client_and_leader_are_killed_at_every_step() {
    let Some(image) = postgres_image::archive() else { return };
    if !cfg!(debug_assertions) {
        return crate::skipped::skipped("only a debug build has failpoints");
    }

    with_lab(move |lab| {
        let mut cluster = Cluster::start(lab, Some(&image));
        for (index, case) in CASES.iter().enumerate() {
            if case.disturbance == Disturbance::KillLeaderInCopy {
                cluster.first().ok(&format!("db connect main -c \"{ENDLESS_COPY}\""));
            }
            cluster.run(case);
            cluster.check(case, index + 1);
        }

        assert_eq!(cluster.first().ok("exec site-web -- cat /data/runs"), "ran\n");
        assert_eq!(read(lab, "reboots"), "m3\n");
        cluster.first().shell("cmp new installed");
        assert_eq!(cluster.first().ok("node ls | grep voter | cut -c -2"), "m1\nm2\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn project_rollout_survives_the_loss_of_its_client_and_leader_at_every_step() {
    if !cfg!(debug_assertions) {
        return crate::skipped::skipped("only a debug build has failpoints");
    }

    with_lab(|lab| {
        let mut cluster = Cluster::start(lab, None);
        cluster.run(CASES.iter().find(|case| case.command.starts_with("deploy")).unwrap());
        assert_eq!(cluster.first().wait_for("exec site-web -- cat /data/runs", "ran\n"), "ran\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_project_is_restored_when_the_client_and_leader_are_killed_at_every_step() {
    if !cfg!(debug_assertions) {
        return crate::skipped::skipped("only a debug build has failpoints");
    }

    with_lab(|lab| {
        let mut cluster = Cluster::start(lab, None);
        cluster.run(CASES.iter().find(|case| case.command.starts_with("deploy")).unwrap());
        cluster.first().shell("mkdir -p store");
        cluster.first().ok("backups set --store store");
        cluster.run(&PROJECT_CASES[0]);
        cluster.first().wait_for("exec site-web -- sh -c 'echo later | tee /data/runs'", "later");
        cluster.run(&PROJECT_CASES[1]);
        assert_eq!(cluster.first().wait_for("exec site-web -- cat /data/runs", "ran\n"), "ran\n");
    });
}

#[test]
fn operations_of_revoked_callers_are_undone() {
    with_lab(|lab| {
        let first = lab.init("");
        first.deploy("shop", "");
        // Neither operation can finish: no other node can take shop, and the migration never ends.
        let _second = lab.join(2, &first, "--pool spare");
        fs::create_dir(lab.path("site")).unwrap();
        fs::write(lab.path("site/compose.yaml"), SITE.replace("echo ran", "sleep 900")).unwrap();

        for (kind, command, progress) in [
            ("operator", "node leave --node m1", "still on m1"),
            ("operator --role deployer", "deploy -f site/compose.yaml", "running site-migrate"),
        ] {
            let token = first.token(kind);
            first.ok(&format!("login 10.77.0.1 --token {token} --name ann"));
            first.shell(&format!("rm -f out; \"$NODECTL\" --context default {command} >out 2>&1 &"));
            wait_for_text(progress, || read(lab, "out"));

            first.ok(&format!("user token rm {}", token.split('-').nth(2).unwrap()));
            let id = first.json("operation ls")["operations"][0]["id"].clone();
            assert_contains(&first.wait_for(&format!("operation show {id}"), "is undone"), "was revoked");
            assert!(!first.ok("node ls").contains("draining"));
        }
        assert!(!first.ok("app ls").contains("site-web"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn machine_can_be_unplugged_as_soon_as_it_has_left() {
    with_lab(|lab| {
        let first = lab.init("");
        let second = lab.join(2, &first, "");
        // A draining node takes no copies, so only the first has this image.
        first.ok("node drain m2");
        crate::image::busybox(&lab.path(""), "late:1", &["sleep", "7"]);
        first.ok("image load image.tar");

        first.shell("\"$NODECTL\" node leave >out 2>&1 &");
        wait_for_text("only on m1", || read(lab, "out"));
        assert_contains(&second.fails("node leave"), "m2 cannot leave: it is the only server");
        second.ok("node uncordon m2");
        wait_for_text("m1 has left the cluster", || read(lab, "out"));
        drop(first);

        second.ok("tenant add after");
        second.ok("image save late:1 -o saved.tar");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_database_keeps_its_name_when_the_client_and_leader_are_killed_at_every_step() {
    let Some(image) = postgres_image::archive() else { return };
    if !cfg!(debug_assertions) {
        return crate::skipped::skipped("only a debug build has failpoints");
    }

    with_lab(move |lab| {
        let mut cluster = Cluster::start(lab, Some(&image));
        cluster.first().ok("backups set --store store");
        await_backup(cluster.first(), "main");
        for (index, case) in KEPT_NAME_CASES.iter().enumerate() {
            cluster.run(case);
            cluster.check(case, index + 1);
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_code_and_data_roll_back_when_the_client_and_leader_are_killed_at_every_step() {
    let Some(image) = postgres_image::archive() else { return };
    if !cfg!(debug_assertions) {
        return crate::skipped::skipped("only a debug build has failpoints");
    }

    with_lab(move |lab| {
        let mut cluster = Cluster::start(lab, Some(&image));
        cluster.first().ok("backups set --store store");
        await_backup(cluster.first(), "main");
        data_rollbacks::migrate(lab, cluster.first());

        for (case, expected) in
            DATA_ROLLBACK_CASES.iter().zip([data_rollbacks::MIGRATED, data_rollbacks::ORIGINAL])
        {
            cluster.run(case);
            cluster.first().wait_for(data_rollbacks::READ, expected);
            assert_eq!(cluster.json("db ls")["databases"].as_array().unwrap().len(), case.databases.len());
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_volume_move_loses_no_write_when_its_client_and_leader_are_killed_at_every_step() {
    if !cfg!(debug_assertions) {
        return crate::skipped::skipped("only a debug build has failpoints");
    }

    with_lab(|lab| {
        let mut cluster = Cluster::start(lab, None);
        cluster.first().ok("node cordon m2");
        cluster.first().deploy("wiki", "volumes = ['data:/data', 'media:/media']");
        cluster.first().ok("node uncordon m2");

        for (case, (node, rows)) in MOVE_CASES.iter().zip([("m1", "m1\n"), ("m2", "m1\nm2\n")]) {
            cluster.first().ok(&format!("exec wiki -- sh -c 'echo {node} >>/media/rows'"));
            cluster.run(case);
            cluster.first().wait_for("exec wiki -- cat /media/rows", rows);
            assert_eq!(cluster.first().ok("volume ls").matches(node).count(), 2);
        }
    });
}

fn read(lab: &Lab, file: &str) -> String {
    fs::read_to_string(lab.path(file)).unwrap_or_default()
}

/// Three servers. The third is in a pool of its own, so that it has no volumes and can leave.
struct Cluster<'a> {
    lab: &'a Lab,
    hosts: Vec<Host<'a>>,
    passed_failpoints: BTreeSet<String>,
}

impl<'a> Cluster<'a> {
    fn start(lab: &'a Lab, postgres: Option<&Path>) -> Self {
        let cluster = Self {
            lab,
            hosts: (1..=3).map(|number| lab.boot(number)).collect(),
            passed_failpoints: BTreeSet::new(),
        };
        let first = cluster.first();
        first.shell("mkdir failpoints site; ln -s \"$NODECTL\" installed");
        fs::write(lab.path("shop.toml"), SHOP).unwrap();
        fs::write(lab.path("site/compose.yaml"), SITE).unwrap();

        cluster.start_node(1, "init --recovery-key-file key");
        first.ok("image load image.tar");
        if let Some(image) = postgres {
            // An upgrade hashes the binary several times, which is slow in a debug build.
            first.shell("rm installed; strip -o installed \"$NODECTL\"; cp installed new; echo >>new");
            first.ok(&format!("image load {}", image.display()));
            first.ok("db add postgres main --image postgres:test --memory 200MB");
            first.ok("db set main work_mem=9MB");
            first.ok("db connect main -c 'CREATE TABLE t (i int PRIMARY KEY)'");
            first.ok("db attach main -a shop");
            first.ok("deploy -f shop.toml");
        }
        cluster.start_node(2, &format!("join 10.77.0.1 --token {}", first.token("server")));
        cluster.start_node(3, &format!("join 10.77.0.1 --token {} --pool spare", first.token("server")));
        wait_for_text("3", || first.ok("node ls | grep -c voter"));
        cluster
    }

    fn first(&self) -> &Host<'a> {
        &self.hosts[0]
    }

    fn start_node(&self, number: usize, arguments: &str) {
        let host = &self.hosts[number - 1];
        let binary = if number == 3 { "./installed" } else { "\"$NODECTL\"" };
        host.shell(&format!(
            "rm -f d{number}.log; export NODECTL_FAILPOINTS=$PWD/failpoints
             export NODECTL_REBOOT_COMMAND='echo m{number} >>reboots; touch reboot'
             {binary} {arguments} --data-dir d{number} >d{number}.log 2>&1 &"
        ));
        wait_for_text("ready: ", || host.log());
    }

    /// Repeats a read while the cluster has no leader.
    fn json(&self, command: &str) -> Value {
        wait_for(command, SOON, || {
            let output = self.first().ok(&format!("{command} -o json 2>error || true"));
            serde_json::from_str(&output).map_err(|_| read(self.lab, "error"))
        })
    }

    fn start_client(&self, command: &str) {
        self.first().shell(&format!("rm -f out; \"$NODECTL\" {command} >out 2>&1 & echo $! >client"));
    }

    fn kill_client(&self) {
        self.first().shell("kill -9 $(cat client) || { cat out; false; }");
    }

    fn kill_leader(&self) {
        let number: usize = wait_for("a leader", SOON, || {
            let status = self.json("cluster show");
            let number = status["leader"].as_str().and_then(|name| name.strip_prefix('m')?.parse().ok());
            number.ok_or_else(|| status.to_string())
        });
        self.hosts[number - 1].shell(&format!(
            "pid=$(cat d{number}/lock); kill -9 $pid; while kill -0 $pid; do sleep 0.05; done"
        ));
        self.start_node(number, "node run");
    }

    /// The operation and the step of a failpoint at which the leader has newly stopped.
    fn new_failpoint(&mut self) -> Option<(String, String)> {
        let files = fs::read_dir(self.lab.path("failpoints")).unwrap();
        let mut names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let name = names.find(|name| self.passed_failpoints.insert(name.clone()))?;
        Some((name.split('.').next()?.to_owned(), name.rsplit('.').next()?.to_owned()))
    }

    fn run(&mut self, case: &Case) {
        let mut disturbance = case.disturbance;
        self.start_client(case.command);

        for (index, expected) in case.steps.split(' ').enumerate() {
            let (id, step) = wait_for(&format!("{expected} of {}", case.command), 3 * SOON, || {
                if fs::remove_file(self.lab.path("reboot")).is_ok() {
                    self.hosts.pop();
                    self.hosts.push(self.lab.boot(3));
                    self.start_node(3, "node run");
                }
                if disturbance == Disturbance::KillLeaderInCopy
                    && read(self.lab, "out").contains("copying database app")
                {
                    disturbance = Disturbance::None;
                    self.kill_leader();
                }
                std::thread::sleep(Duration::from_millis(50));
                self.new_failpoint().ok_or_else(|| read(self.lab, "out"))
            });
            assert_eq!(step, expected, "{}", self.json("operation ls"));

            if index == 0 {
                self.kill_client();
                self.start_client(case.command);
                wait_for_text(&format!("operation {id}"), || read(self.lab, "out"));
            }
            self.kill_client();

            if disturbance == Disturbance::CancelAt(expected) {
                disturbance = Disturbance::None;
                self.start_client(&format!("operation cancel {id}"));
                // It prints the progress once its request is stored.
                let progress = match expected {
                    "stop-databases" => "restarting main",
                    "seal-copies" => "stopping wiki/web.1",
                    _ => "moving the apps",
                };
                wait_for_text(progress, || read(self.lab, "out"));
                self.kill_leader();
            } else {
                self.kill_leader();
                self.json("operation ls");
                self.start_client(&format!("operation watch {id}"));
            }
        }
        wait_for_text(&format!(") is {}", case.end), || read(self.lab, "out"));
    }

    /// `count` is the number of cases so far. Each has started one operation, and writes one row here.
    fn check(&self, case: &Case, count: usize) {
        let first = self.first();
        assert_eq!(self.json("operation ls")["operations"].as_array().unwrap().len(), count);

        let sql = format!(
            "DROP TABLE IF EXISTS slow; INSERT INTO t VALUES ({count}) ON CONFLICT DO NOTHING; \
             SELECT count(*), session_user, current_setting('work_mem'), \
             ARRAY(SELECT rolname FROM pg_roles WHERE rolname ~ '^app') FROM t"
        );
        fs::write(self.lab.path("write.sql"), sql).unwrap();
        first.wait_for(
            "exec -i shop -- sh -c 'psql $DATABASE_URL -Atq' <write.sql",
            &format!("{count}|app|9MB|{{app}}"),
        );

        let listed = self.json("db ls");
        let names = listed["databases"].as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap());
        assert_eq!(Vec::from_iter(names), case.databases);
        let nodes = first.ok("node ls");
        assert!(!nodes.contains("cordoned") && !nodes.contains("draining"), "{nodes}");
    }
}
