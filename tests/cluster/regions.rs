//! Contexts, environments and pipelines, with two independent clusters of one host each.

use crate::harness::wait_for;
use crate::operations::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::stage::SOON;
use serde_json::{Value, json};
use std::fs;

/// The app differs from the repository of its base image, `shop`, which both clusters have.
const MANIFEST: &str = r#"app = "store"

[build]
dockerfile = "Dockerfile"

[process.web]
port = 8080
memory = "32MB"

[deploy]
auto_revert = false

[environment.staging]
app = "store-staging"

[environment.us]
env.REGION = "us"

[[pipeline]]
name = "staging"
context = "eu"
environment = "staging"

[[pipeline]]
name = "production"
approval = true

[[pipeline]]
context = "eu"

[[pipeline]]
context = "us"
environment = "us"
"#;

/// Starts the clusters `eu` and `us`, and logs in to both. All hosts share one home directory.
fn two_regions(lab: &Lab) -> (Host<'_>, Host<'_>) {
    let (eu, mut us) = (lab.init(""), lab.boot(2));
    us.start("init --zone z2 --recovery-key-file key2");
    us.ok("image load image.tar");
    eu.ok(&format!("login 10.77.0.1 --context eu --token {}", eu.token("operator")));
    eu.ok(&format!("login 10.77.0.2 --context us --token {}", us.token("operator")));
    (eu, us)
}

fn write_source(lab: &Lab, directory: &str, manifest: &str) {
    let directory = lab.path(directory);
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("nodectl.toml"), manifest).unwrap();
    fs::write(directory.join("Dockerfile"), "FROM shop:1\nCOPY index.html /www/\n").unwrap();
    fs::write(directory.join(".dockerignore"), "nodectl.toml\n").unwrap();
    fs::write(directory.join("index.html"), "the store\n").unwrap();
}

/// The JSON lines and standard error of `pipeline run`.
struct Run {
    lines: Vec<Value>,
    errors: String,
}

impl Run {
    #[track_caller]
    fn expect(host: &Host, arguments: &str, status: u8) -> Run {
        let command = format!("\"$NODECTL\" pipeline run {arguments} -o json >run.out 2>run.err");
        let actual = host.shell(&format!("status=0; {command} || status=$?; echo $status"));
        let run = Run::read(host);
        assert_eq!(actual.trim(), status.to_string(), "{:#?}\n{}", run.lines, run.errors);
        run
    }

    fn read(host: &Host) -> Run {
        let lines =
            host.shell("cat run.out").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        Run { lines, errors: host.shell("cat run.err") }
    }

    fn of_type<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.lines.iter().filter(move |line| line["type"] == kind)
    }

    fn outcomes(&self) -> Vec<&str> {
        let statuses = self.of_type("step").map(|line| line["status"].as_str().unwrap());
        statuses.filter(|status| *status != "started").collect()
    }

    fn digest(&self) -> &Value {
        &self.of_type("image").next().unwrap()["digest"]
    }
}

fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

#[test]
fn a_pipeline_builds_once_waits_for_approval_and_copies_only_missing_blobs() {
    with_lab(|lab| {
        let (eu, us) = two_regions(lab);
        assert_eq!(column(&eu.json("context ls")["contexts"], "name"), json!(["eu", "us", "local"]));
        write_source(lab, "first", MANIFEST);
        assert_contains(&eu.ok("plan first --environment staging"), "store-staging: a new app");
        assert_contains(&eu.fails("plan first --environment prod"), "the manifest has staging, us");

        assert_contains(&eu.fails("pipeline run first --context eu"), "does not apply to a pipeline");
        // A second name for one cluster, which keeps its tenant when it logs in again.
        let login = || eu.ok(&format!("login 10.77.0.1 --context alias --token {}", eu.token("operator")));
        login();
        eu.ok("context set-tenant default --context alias");
        assert_contains(&login(), "and tenant default");
        write_source(lab, "aliased", &MANIFEST.replace("context = \"us\"", "context = \"alias\""));
        assert_contains(&eu.fails("pipeline run aliased"), "steps eu and alias both deploy app store");
        eu.ok("image show 10.77.0.1:7400/shop:1");

        let waiting = Run::expect(&eu, "first --rebuild", 3);
        assert_eq!(waiting.outcomes(), ["deployed", "needs_approval"]);
        assert_contains(&waiting.errors, "--approve production to the command without --rebuild");
        assert_eq!(us.json("status -A")["apps"], json!([]));

        // The approval is for the reviewed image, however often it is given for other files.
        write_source(lab, "changed", MANIFEST);
        fs::write(lab.path("changed/index.html"), "not reviewed\n").unwrap();
        for arguments in ["changed", "changed", "first --rebuild"] {
            let refused = Run::expect(&eu, &format!("{arguments} --approve production"), 3);
            assert_eq!(refused.outcomes(), ["needs_approval"]);
            assert_contains(&refused.errors, &format!("--image {}", waiting.digest().as_str().unwrap()));
        }

        // Another checkout on another machine resumes without building.
        let builds = eu.json("image build ls")["tasks"].as_array().unwrap().len();
        write_source(lab, "second", MANIFEST);
        let approved = Run::expect(&us, "second --approve production", 0);
        assert_eq!(approved.outcomes(), ["skipped", "approved", "deployed", "deployed"]);
        assert_eq!(eu.json("image build ls")["tasks"].as_array().unwrap().len(), builds);
        let transfers: Vec<&Value> = approved.of_type("copy").map(|line| &line["transfer"]).collect();
        let [transfer] = transfers[..] else { panic!("{transfers:?}") };
        // The new layer and the configuration, but not the base layer.
        assert_eq!((&transfer["copied_blobs"], &transfer["present_blobs"]), (&json!(2), &json!(1)));
        assert_eq!(us.page("store", "/"), "the store\n");
        assert_eq!(us.ok("exec store -- sh -c 'echo $REGION'"), "us\n");

        let (steps, digest) = (&eu.json("pipeline show first")["steps"], waiting.digest());
        assert_eq!(column(steps, "progress"), json!(["current", "approved", "current", "current"]));
        assert_eq!(column(steps, "digest"), json!([digest, null, digest, digest]));
        assert_eq!(Run::expect(&eu, "first", 0).outcomes(), ["skipped"; 4]);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_failed_step_reverts_and_stops_the_pipeline() {
    with_lab(|lab| {
        let (eu, us) = two_regions(lab);
        write_source(lab, "source", MANIFEST);
        Run::expect(&eu, "source --approve production", 0);

        let broken =
            "[environment.broken]\nprocess.web.command = ['sh', '-c', 'exit 1']\ndeploy.deadline = '5s'\n";
        let manifest = MANIFEST
            .replace(
                "[[pipeline]]\ncontext = \"eu\"",
                "[[pipeline]]\ncontext = \"eu\"\nenvironment = \"broken\"",
            )
            .replace("env.REGION = \"us\"", "env.REGION = \"us-east\"");
        write_source(lab, "source", &(manifest + broken));
        // The image is the same, but the approval was for other manifests.
        assert_eq!(Run::expect(&eu, "source", 3).outcomes(), ["skipped", "needs_approval"]);
        let failed = Run::expect(&eu, "source --approve production --yes", 1);
        assert_eq!(failed.outcomes(), ["skipped", "approved", "failed"]);
        assert_eq!(failed.of_type("result").next().unwrap()["status"], "reverted");
        assert_eq!(column(&eu.json("pipeline show source")["steps"], "release"), json!([1, null, 1, 1]));
        assert_eq!(eu.page("store", "/"), "the store\n");
        assert_eq!(us.ok("exec store -- sh -c 'echo $REGION'"), "us\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_pipeline_resumes_after_a_cluster_was_lost_during_its_rollout() {
    with_lab(|lab| {
        let (eu, us) = two_regions(lab);
        write_source(lab, "source", MANIFEST);
        // The rollout in `us` waits for a node until the test cuts the power.
        us.ok("node cordon m2");
        let command =
            "\"$NODECTL\" pipeline run source --approve production --yes --cluster-timeout 10s -o json";
        eu.shell(&format!("(set +e; {command}; echo $? >run.status) >run.out 2>run.err &"));
        wait_for("the rollout in us", 3 * SOON, || match us.ok("status -A").contains("deploying v1") {
            true => Ok(()),
            false => Err(eu.shell("cat run.out run.err")),
        });
        drop(us);
        wait_for_text("1\n", || fs::read_to_string(lab.path("run.status")).unwrap_or_default());
        let lost = Run::read(&eu);
        assert_eq!(lost.outcomes(), ["deployed", "approved", "deployed", "failed"]);
        assert_contains(&lost.errors, "step us: the cluster of context us has not answered for 10 s");

        let contexts = &eu.json("status -A --all-contexts")["contexts"];
        assert_eq!(column(&contexts[0]["apps"], "app"), json!(["store", "store-staging"]));
        assert!(contexts[1]["context"] == "us" && contexts[1]["error"].is_string(), "{contexts}");

        let mut us = lab.boot(2);
        us.start("node run");
        us.ok("node uncordon m2");
        let resumed = Run::expect(&eu, "source", 0);
        assert_eq!(resumed.outcomes()[..3], ["skipped"; 3]);
        assert_eq!((resumed.digest(), resumed.of_type("copy").count()), (lost.digest(), 0));
        assert_eq!(us.page("store", "/"), "the store\n");
        assert_eq!(column(&us.json("releases store")["releases"], "release"), json!([1]));
    });
}

#[test]
fn a_pipeline_follows_a_tag_but_keeps_the_reviewed_digest_and_the_volumes() {
    if !crate::pull::has_programs(&["docker-registry", "skopeo", "curl"]) {
        return;
    }
    with_lab(|lab| {
        let host = lab.init("");
        host.ok(&format!("login 10.77.0.1 --context eu --token {}", host.token("operator")));
        host.shell(
            "echo '{version: 0.1, storage: {filesystem: {rootdirectory: registry}}, http: {addr: \"127.0.0.1:5000\"}}' >registry.yml
             docker-registry serve registry.yml >registry.log 2>&1 &
             curl -s --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:5000/",
        );
        let push = |page: &str| {
            let archive = crate::pull::web_image(&lab.path(""), "source:1", page);
            let to = "docker://127.0.0.1:5000/store:latest";
            host.shell(&format!(
                "skopeo --insecure-policy copy --dest-tls-verify=false docker-archive:{archive} {to}"
            ));
        };
        let write_manifest = |volume: &str| {
            let manifest = format!(
                "app = 'store'\nimage = '127.0.0.1:5000/store'\nenvironment.staging.app = 'store-staging'
                 process.web = {{ port = 8080, memory = '32MB', volumes = ['{volume}:/data'] }}
                 pipeline = [{{ name = 'staging', context = 'eu', environment = 'staging' }},
                   {{ name = 'review', approval = true }}, {{ context = 'eu' }}]"
            );
            fs::create_dir_all(lab.path("store")).unwrap();
            fs::write(lab.path("store/nodectl.toml"), manifest).unwrap();
        };
        let pages = || [host.page("store-staging", "/"), host.page("store", "/")];

        write_manifest("data");
        push("first");
        Run::expect(&host, "store", 3);
        push("second");
        Run::expect(&host, "store --approve review", 0);
        assert_eq!(pages(), ["first", "first"]);
        Run::expect(&host, "store", 3);
        assert_eq!(pages(), ["second", "first"]);

        write_manifest("renamed");
        assert_contains(&Run::expect(&host, "store", 1).errors, "data of volume store-staging/data.1");
        Run::expect(&host, "store --yes", 3);
    });
}
