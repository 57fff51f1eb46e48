//! Releases that take each other's place on several nodes while people use the app: good ones, and bad ones
//! of each kind. No request fails, and each deployment ends with its own word.

use crate::harness::{text, wait_for};
use crate::image;
use crate::people::People;
use crate::stage::{SOON, Stage, with_nodes};
use std::path::{Path, PathBuf};

/// How a release behaves.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Good,
    Exits,
    /// Runs, and nothing listens.
    Mute,
    /// Listens, and answers its probe badly.
    Unwell,
}

impl Kind {
    fn process(self) -> &'static str {
        match self {
            Kind::Good => "command = [\"httpd\", \"-f\", \"-p\", \"8080\", \"-h\", \"/www\"]",
            Kind::Exits => "command = [\"sh\", \"-c\", \"echo no such setting; exit 3\"]",
            Kind::Mute => "command = [\"sleep\", \"1000\"]\nhealth = { grace = \"1s\" }",
            Kind::Unwell => {
                "command = [\"httpd\", \"-f\", \"-p\", \"8080\", \"-h\", \"/www\"]\nhealth = { http = \"/no\", grace = \"1s\" }"
            }
        }
    }

    /// Of what is said at the end.
    fn told(self) -> &'static str {
        match self {
            Kind::Good => "serves",
            Kind::Exits => "exited with status 3",
            Kind::Mute => "nothing listens on port 8080",
            Kind::Unwell => "GET /no on port 8080 answered 404",
        }
    }
}

/// A manifest of its own, so that each deploy is a new release.
struct Releases {
    dir: PathBuf,
    made: u32,
}

impl Releases {
    fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), made: 0 }
    }

    fn make(&mut self, kind: Kind, deploy: &str) -> String {
        self.made += 1;
        let path = self.dir.join(format!("{}.toml", self.made));
        let text = format!(
            "app = \"shop\"\nimage = \"shop:1\"\n[env]\nROUND = \"{}\"\n[process.web]\ncount = 3\ncpu = \"10m\"\n\
             memory = \"32MB\"\nport = 8080\nstop = {{ grace = \"1s\" }}\n{}\n[deploy]\n{deploy}\n",
            self.made,
            kind.process()
        );
        std::fs::write(&path, text).expect("written");
        path.to_str().expect("UTF-8").to_owned()
    }
}

/// Deploys it from that node, and checks how that ends.
fn deploy(stage: &Stage, at: &str, file: &str, kind: Kind) {
    let output = stage.at(at, &["deploy", "-f", file, "--yes"]);
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.success(), kind == Kind::Good, "{kind:?}: {printed}");
    assert!(printed.contains(kind.told()), "{kind:?}: {printed}");
    if kind != Kind::Good {
        assert!(printed.contains("error: failed, v"), "{printed}");
        let was_repaired = || printed.contains(" is serving: ") && lost_an_instance(stage, at);
        assert!(printed.contains(" untouched: ") || was_repaired(), "{printed}");
    }
}

/// Whether the latest deploy had to replace a lost instance of the old release. A killed leader can be
/// declared down and return before a bad release has failed, and a surplus instance is then stopped.
fn lost_an_instance(stage: &Stage, at: &str) -> bool {
    let events = stage.ok_at(at, &["events"]);
    let (_, latest) = events.rsplit_once("being deployed").expect("the deploy has an event");
    latest.contains("serves until another is ready")
}

fn load(stage: &Stage, dir: &Path) {
    let archive = image::busybox(dir, "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
    stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);
}

const ALL: &[Kind] = &[Kind::Good, Kind::Exits, Kind::Mute, Kind::Unwell, Kind::Good];

/// The kinds of release deployed with each strategy. If the old instance stops first, requests wait up to ten
/// seconds. That is enough to detect a bad release and restore the old one, except on a very slow machine.
const STRATEGIES: &[(&str, &[Kind])] = &[
    ("strategy = \"rolling\"", ALL),
    ("strategy = \"recreate\"", &[Kind::Good, Kind::Good]),
    ("strategy = \"bluegreen\"", ALL),
    ("strategy = \"canary\"\ncanary = { weight = 20, for = \"2s\", min_requests = 5 }", ALL),
];

#[test]
#[ignore = "long: just test-full"]
fn no_request_fails_during_any_deploy_strategy_or_outcome() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        load(stage, dir.path());

        let mut releases = Releases::new(dir.path());
        deploy(stage, "node-1", &releases.make(Kind::Good, ""), Kind::Good);
        let clients = People::start(3);
        clients.wait_for_more(50);

        for (strategy, kinds) in STRATEGIES {
            for &kind in *kinds {
                clients.during(&format!("{strategy}, {kind:?}"));
                let file = releases.make(kind, strategy);
                deploy(stage, "node-2", &file, kind);
                clients.wait_for_more(20);
            }
        }

        let (good, bad) = clients.stop();
        assert!(bad.is_empty(), "{} of {} failed: {bad:#?}", bad.len(), good + bad.len());
    });
}

#[test]
fn deploy_survives_leader_failover_without_failed_requests() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        load(stage, dir.path());

        let mut releases = Releases::new(dir.path());
        deploy(stage, "node-1", &releases.make(Kind::Good, ""), Kind::Good);
        let clients = People::start(3);
        clients.wait_for_more(50);

        for kind in [Kind::Good, Kind::Exits] {
            clients.during(&format!("{kind:?} with a leader that is killed"));
            let file = releases.make(kind, "");
            let at = stage.followers().remove(0);
            let release = releases.made;
            std::thread::scope(|scope| {
                let stage = &*stage;
                let deployed = scope.spawn(|| deploy(stage, &at, &file, kind));
                wait_for("the rollout", SOON, || {
                    let status = text(&stage.at(&at, &["status", "shop", "--stale", "-o", "json"]).stdout);
                    let status: serde_json::Value =
                        serde_json::from_str(&status).map_err(|error| error.to_string())?;
                    let begun = &status["apps"][0]["deployment"]["release"];
                    if *begun == release { Ok(()) } else { Err(begun.to_string()) }
                });
                stage.chaos("kill --process leader");
                deployed.join().expect("the deploy ends as it should");
            });
            stage.wait_for_voters(3);
        }

        let (good, bad) = clients.stop();
        assert!(bad.is_empty(), "{} of {} failed: {bad:#?}", bad.len(), good + bad.len());
    });
}

/// All that releases' commands have written, with those of before.
fn written(stage: &Stage) -> String {
    stage.ok_at("node-1", &["logs", "shop/release", "--previous"])
}

#[test]
#[ignore = "long: just test-full"]
fn release_command_runs_once_before_new_instances_start() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        load(stage, dir.path());
        let mut releases = Releases::new(dir.path());
        let command = |script: &str| format!("release_command = [\"sh\", \"-c\", \"{script}\"]");
        deploy(stage, "node-1", &releases.make(Kind::Good, &command("echo one as $ROUND")), Kind::Good);
        assert_eq!(written(stage).matches("one as 1").count(), 1);
        let clients = People::start(2);
        clients.wait_for_more(20);

        // One that fails: nothing of its release is ever started.
        let file = releases.make(Kind::Good, &command("echo no such table; exit 4"));
        let output = stage.at("node-2", &["deploy", "-f", &file]);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(
            printed.contains("error: failed, v1 untouched: ") && printed.contains("exited with status 4"),
            "{printed}"
        );
        assert!(printed.contains("no such table") && !output.status.success(), "{printed}");
        let events = stage.ok_at("node-1", &["events"]);
        assert!(
            !events.lines().any(|line| line.contains("shop/web") && line.contains("v2 placed")),
            "{events}"
        );

        // One whose node process dies meanwhile goes on, and is not run a second time.
        let file = releases.make(Kind::Good, &command("echo begins; sleep 4; echo ends"));
        std::thread::scope(|scope| {
            let stage = &*stage;
            let deployed = scope.spawn(|| deploy(stage, "node-1", &file, Kind::Good));
            wait_for("the command", SOON, || match written(stage) {
                log if log.contains("begins") => Ok(()),
                log => Err(log),
            });
            stage.chaos("kill --process node-1 node-2 node-3");
            deployed.join().expect("the deploy ends as it should");
        });
        stage.wait_for_voters(3);
        let log = written(stage);
        assert_eq!((log.matches("begins").count(), log.matches("ends").count()), (1, 1), "{log}");
        let (good, bad) = clients.stop();
        assert!(bad.is_empty(), "{} of {} failed: {bad:#?}", bad.len(), good + bad.len());
    });
}
