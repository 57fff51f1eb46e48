//! The audit log of a tenant and of the cluster, through the CLI.

use crate::harness::{text, wait_for};
use crate::json_api::{load_image, token};
use crate::stage::{SOON, Stage, with_nodes};
use serde_json::Value;
use std::process::Output;

const SECRET: &str = "hunter2";

struct Member<'a> {
    stage: &'a Stage,
    home: tempfile::TempDir,
}

impl<'a> Member<'a> {
    fn of_billing(stage: &'a Stage, role: &str) -> Self {
        let secret = token(stage, &["--tenant", "billing", "--kind", "operator", "--role", role]).1;
        let member = Member { stage, home: tempfile::tempdir().unwrap() };
        member.ok(&format!("login {}:7400 --token {secret} --name {role}", stage.addresses()["node-1"]));
        member
    }

    fn run(&self, words: &str) -> Output {
        let address = format!("https://{}:7400", self.stage.addresses()["node-1"]);
        self.stage
            .person(self.home.path())
            .env("NODECTL_ADDR", address)
            .args(words.split(' '))
            .output()
            .unwrap()
    }

    fn ok(&self, words: &str) -> String {
        let output = self.run(words);
        assert!(output.status.success(), "{words}: {}", text(&output.stderr));
        text(&output.stdout)
    }
}

fn administer(stage: &Stage, words: &str) -> String {
    stage.ok_at("node-1", &words.split(' ').collect::<Vec<_>>())
}

/// The exported entries of `method`.
fn entries(export: &str, method: &str) -> Vec<Value> {
    let all = export.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    all.filter(|entry| entry["method"] == method).collect()
}

#[test]
fn owners_and_administrators_see_changes_and_refusals_but_no_values() {
    const EXPORT: &str = "audit --limit 0 -o json";
    with_nodes(1, |stage| {
        load_image(stage);
        administer(stage, "deploy --image shop:1 --port 8080");
        administer(stage, &format!("exec shop -- echo {SECRET}"));
        administer(stage, "tenant add billing");
        let (owner, viewer) = (Member::of_billing(stage, "owner"), Member::of_billing(stage, "viewer"));
        owner.ok(&format!("config set KEY={SECRET} --set shared"));
        for refused in ["app stop shop", "audit", "--tenant default app stop shop"] {
            assert!(!viewer.run(refused).status.success(), "{refused}");
        }

        let all = wait_for("the refusals", SOON, || {
            let all = administer(stage, EXPORT);
            if entries(&all, "Apps/Stop").len() == 2 { Ok(all) } else { Err(all) }
        });
        assert!(!all.contains(SECRET) && !all.contains("nodectl1-"), "{all}");
        assert_eq!(entries(&all, "Instances/Exec")[0]["detail"], "echo (1 argument)");
        let own = owner.ok(EXPORT);
        assert!(own.lines().all(|line| line.contains(r#""tenant":"billing""#)), "{own}");
        assert_eq!(entries(&own, "Access/Login").len(), 2, "{own}");
        let change = &entries(&own, "Config/Change")[0];
        assert!(change["detail"] == "set KEY" && change["source"].is_string(), "{change}");
        assert!(change["credential"].as_str().unwrap().starts_with("login "), "{change}");
        let refusals = entries(&owner.ok("audit --refused --user viewer --app shop -o json"), "Apps/Stop");
        assert_eq!(refusals.len(), 1, "{own}");

        let export = owner.home.path().join("audit.jsonl");
        let verify = format!("audit verify {}", export.display());
        std::fs::write(&export, &own).unwrap();
        assert!(owner.ok(&verify).contains("intact"));
        std::fs::write(&export, own.replace("set KEY", "set OTHER")).unwrap();
        let edited = owner.run(&verify);
        assert!(!edited.status.success() && text(&edited.stdout).contains("does not match its hash"));

        let others = all.lines().filter(|line| !line.contains(r#""tenant":"billing","method""#));
        std::fs::write(&export, others.collect::<Vec<_>>().join("\n")).unwrap();
        let shortened = stage.at("node-1", &verify.split(' ').collect::<Vec<_>>());
        assert!(!shortened.status.success() && text(&shortened.stdout).contains("missing from the export"));

        administer(stage, "tenant rm billing");
        administer(stage, "tenant add billing");
        let successor = Member::of_billing(stage, "owner").ok(EXPORT);
        assert!(entries(&successor, "Config/Change").is_empty(), "{successor}");
        assert_eq!(entries(&successor, "Access/Login").len(), 1, "{successor}");
        assert_eq!(entries(&administer(stage, EXPORT), "Config/Change"), entries(&own, "Config/Change"));
        assert!(administer(stage, "audit verify").contains("intact"));
    });
}
