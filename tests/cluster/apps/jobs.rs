//! Scheduled jobs on one node, through a leader's death, and on workers.

use crate::harness::*;
use crate::image;
use crate::stage::with_nodes;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

/// A client of one node, with the app `shop` deployed.
struct Shop(String);

impl Shop {
    fn deploy(socket: &Path, jobs: &str) -> Self {
        let shop = Self(format!("unix://{}", socket.display()));
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("input");
        fs::write(&file, "hidden").unwrap();
        let secret = shop.command("secret set key").stdin(fs::File::open(&file).unwrap()).output().unwrap();
        assert!(secret.status.success(), "{secret:?}");

        shop.ok(&format!("image load {}", image::busybox(directory.path(), "shop:1", &["sh"]).display()));
        fs::write(&file, format!("app = 'shop'\nimage = 'shop:1'\nenv.A = 'plain'\n{jobs}")).unwrap();
        shop.ok(&format!("deploy -f {}", file.display()));
        shop
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(BINARY);
        command.env("NODECTL_ADDR", &self.0).args(line.split(' '));
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout)
    }

    /// The job's runs, oldest first; none while there is no leader.
    fn runs(&self, job: &str) -> Vec<Value> {
        let output = self.run(&format!("job history shop/{job} -o json"));
        let history = serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default();
        history["runs"].as_array().into_iter().flatten().rev().cloned().collect()
    }

    fn wait_for_states(&self, job: &str, expected: &[&str]) -> Vec<Value> {
        wait_for(&format!("{job} to be {expected:?}"), 90, || match self.runs(job) {
            runs if runs.iter().map(|run| run["state"].as_str().unwrap()).eq(expected.iter().copied()) => {
                Ok(runs)
            }
            runs => Err(format!("{runs:?}")),
        })
    }

    fn wait_for_log(&self, job: &str, expected: &str) {
        wait_for("output", 60, || match text(&self.run(&format!("job logs {job}")).stdout) {
            log if log == expected => Ok(()),
            log => Err(log),
        });
    }
}

#[test]
fn a_repaired_run_cleans_up_again_and_starts_the_job_that_waited_for_it() {
    const JOBS: &str = r#"
        [[job]]
        name = "etl"
        cleanup = "echo cleanup $NODECTL_JOB_OUTCOME"
        action = [
            { name = "extract", command = "test $NODECTL_JOB_ATTEMPT = 2" },
            { name = "load", command = "exit 3", requires = "extract" },
        ]
        [[job]]
        name = "report"
        after = "etl"
        command = "echo report"
    "#;
    on_own_network(|| {
        let node = Node::start();
        let shop = Shop::deploy(&node.data.join("api.sock"), JOBS);
        assert_eq!(text(&shop.run("job run etl").stdout), "cleanup failed\n");
        shop.wait_for_states("report", &["skipped"]);

        shop.ok("job retry etl 1 extract");
        shop.wait_for_states("etl", &["failed"]);
        shop.ok("job skip etl 1 load");
        shop.wait_for_states("report", &["succeeded"]);
        assert_eq!(shop.ok("job logs etl"), "cleanup failed\ncleanup failed\ncleanup succeeded\n");

        shop.ok("job pause report --reason holiday");
        assert!(shop.ok("why shop").contains(": holiday (since "));
        let metrics = shop.ok("cluster metrics");
        for line in [
            r#"nodectl_job_paused{app="shop",job_name="report"} 1"#,
            r#"nodectl_job_runs_total{app="shop",job_name="etl",outcome="failed"} 2"#,
        ] {
            assert!(metrics.contains(line), "{metrics}");
        }
    });
}

#[test]
fn an_app_of_jobs_runs_actions_backfills_stops_and_reports_a_lost_run() {
    const JOBS: &str = r#"
        [[job]]
        name = "etl"
        env.B = { secret = "key" }
        action = [
            { name = "load", command = "echo $NODECTL_JOB_ATTEMPT; exit 3", requires = "extract", retries = 1 },
            { name = "report", command = "echo unreachable", requires = "load" },
            { name = "extract", command = "echo $A $B" },
        ]
        [[job]]
        name = "yearly"
        schedule = "@yearly"
        timezone = "Asia/Tokyo"
        command = "echo $NODECTL_JOB_DUE"
        [[job]]
        name = "slow"
        command = "trap 'exit 1' TERM; echo up; sleep 1000 & wait"
    "#;
    on_own_network(|| {
        let mut node = Node::start();
        let shop = Shop::deploy(&node.data.join("api.sock"), JOBS);
        let etl = shop.run("job run etl");
        assert_eq!((etl.status.code(), &*text(&etl.stdout)), (Some(3), "plain hidden\n1\n2\n"), "{etl:?}");
        assert_eq!(shop.ok("job logs etl --action load"), "1\n2\n");
        assert!(shop.ok("why shop").contains("run 1 failed (load on "));
        assert!(shop.ok("app ls").contains("jobs only"));
        assert!(shop.ok("events").contains("run 1 is retrying (attempt 2)"));

        shop.ok("job backfill yearly --from 2020-01-01 --to 2021-01-01");
        shop.wait_for_states("yearly", &["succeeded", "succeeded"]);
        assert_eq!(shop.ok("job logs yearly"), "2021-01-01T00:00:00+09:00\n");

        shop.ok("job run -d slow");
        shop.ok("job run -d slow");
        shop.wait_for_log("slow", "up\n");
        shop.ok("job stop slow 1");
        shop.wait_for_states("slow", &["cancelled", "running"]);
        shop.wait_for_log("slow", "up\n");
        node.kill();
        node.start_again(&[]);
        shop.wait_for_states("slow", &["cancelled", "lost"]);
        assert_eq!(node.json(&["job", "task", "ls"])["tasks"], serde_json::json!([]));
        assert!(node.interrupt().success());
        assert_eq!(node.traces(), Vec::<String>::new());
    });
}

#[test]
#[ignore = "long: just test-full"]
fn jobs_run_on_workers_and_keep_their_schedule_when_the_leader_dies() {
    with_nodes(6, |stage| {
        stage.wait_for_voters(5);
        let worker = crate::workers::worker(stage);
        let job =
            |name: &str, keys: &str| format!("[[job]]\nname = '{name}'\nwhere.node = '{worker}'\n{keys}\n");
        let jobs = [
            "[[job]]\nname = 'all'\neverywhere = true\ncommand = 'echo $A'\n".to_owned(),
            job("tick", "schedule = '*/2 * * * * *'\noverlap = 'allow'\nhistory = 500\ncommand = 'echo'"),
            job("slow", "env.B.secret = 'key'\ncommand = \"trap 'exit 1' TERM; echo $B; sleep 1000 & wait\""),
        ];
        let leader = stage.leader();
        let follower = stage.servers().into_iter().find(|server| *server != leader).unwrap();
        let shop = Shop::deploy(&stage.socket(&follower), &jobs.concat());
        assert_eq!(shop.ok("job run all"), "plain\n".repeat(6));

        let run = shop.command("run -a shop --process slow sh -c").arg("echo $B; exit 7").output().unwrap();
        assert_eq!((run.status.code(), &*text(&run.stdout)), (Some(7), "hidden\n"), "{run:?}");
        assert!(shop.ok("job task ls").contains(&worker));
        assert_eq!(shop.ok("job task logs"), "hidden\n");

        shop.ok("job run -d slow");
        shop.wait_for_log("slow", "hidden\n");
        let count = shop.runs("tick").len() + 3;
        stage.chaos(&format!("kill {leader}"));
        let ticks = wait_for("runs under a new leader", 90, || match shop.runs("tick") {
            runs if runs.len() > count && runs[..count].iter().all(|run| !run["finished_at"].is_null()) => {
                Ok(runs)
            }
            runs => Err(format!("{runs:?}")),
        });
        let due =
            |run: &Value| run["due_at"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_second();
        let gaps: BTreeSet<i64> = ticks.windows(2).map(|pair| due(&pair[1]) - due(&pair[0])).collect();
        assert_eq!(gaps, [2].into(), "{ticks:?}");
        assert!(ticks[..count].iter().all(|run| run["state"] == "succeeded"), "{ticks:?}");
        shop.ok("job stop slow");
        shop.wait_for_states("slow", &["cancelled"]);
        assert_eq!(shop.ok("job logs slow"), "hidden\nerror: cancelled\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_run_on_a_dead_node_is_lost_and_retried_elsewhere() {
    with_nodes(3, |stage| {
        stage.wait_for_voters(3);
        let followers = stage.followers();
        let job = "[[job]]\nname = 'once'\nretries = 1\n\
                   command = 'echo $NODECTL_JOB_ATTEMPT; test $NODECTL_JOB_ATTEMPT = 2 || sleep 1000'";
        let shop = Shop::deploy(&stage.socket(&followers[0]), job);
        shop.ok(&format!("node cordon {}", followers[0]));
        shop.ok("job run -d once");
        shop.wait_for_log("once", "1\n");

        let first = shop.runs("once")[0]["tasks"][0]["node"].as_str().unwrap().to_owned();
        stage.chaos(&format!("kill {first}"));
        let tasks = shop.wait_for_states("once", &["succeeded"])[0]["tasks"].clone();
        assert!(tasks[0]["state"] == "lost" && tasks[1]["node"] != first, "{tasks}");
    });
}
