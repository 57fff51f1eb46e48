//! A plan has the findings of its deploy, on every path, and a consent covers only the finding that it names.

use crate::tests::World;
use crate::tests::dry_runs::dry_run;
use nodectl_model::finding::{Finding, Level};
use nodectl_proto::v1::{self, edits_client::EditsClient};
use nodectl_proto::{UNBUILT_IMAGE, rpc};
use std::collections::BTreeSet;

/// The problems that a manifest can have here, each with its top-level line, and the finding that it must cause.
const PROBLEMS: [(&str, &str); 7] = [
    ("env.A = { secret = 'absent-a' }", "missing-config:secret absent-a"),
    ("env.B = { secret = 'absent-b' }", "missing-config:secret absent-b"),
    ("config = ['absent']", "missing-config:config set absent"),
    ("depends_on = ['nobody']", "dependency:shop"),
    ("route = [{ host = 'blog.test' }]", "taken-name:shop"),
    ("job = [{ name = 'late', command = 'true', after = ['blog/absent'] }]", "upstream-job:late"),
    ("process.web.count = 900\nprocess.web.cpu = '8'", "instance-count:web"),
];
const VOLUME: &str = "process.worker = { command = 'work', volumes = ['data:/data'] }";
const ENVIRONMENTS: &str = "[environment.production]\n[environment.staging]";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Before {
    Nothing,
    /// `shop` runs production, with a volume.
    Running,
    /// It was then renamed to `store`.
    Renamed,
}

fn request(lines: &[&str], environment: &str) -> v1::DeployRequest {
    let text = format!("app = 'shop'\nprocess.web.port = 80\n{}\n{ENVIRONMENTS}", lines.join("\n"));
    let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text };
    v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(source)),
        image_override: Some("shop".into()),
        environment: environment.into(),
        reports_refusals: true,
        ..Default::default()
    }
}

async fn world(before: Before) -> World {
    let world = World::new().await;
    world.deployed("app = 'blog'\nroute = [{ host = 'blog.test' }]").await;
    if before != Before::Nothing {
        world.apps().deploy(request(&[VOLUME], "production")).await.unwrap();
        world.settle();
    }
    if before == Before::Renamed {
        let rename = v1::RenameAppRequest { app: "shop".into(), name: "store".into(), ..Default::default() };
        EditsClient::new(world.channel.clone()).rename(rename).await.unwrap();
        world.settle();
    }
    world
}

async fn plan(world: &World, request: v1::DeployRequest) -> v1::PlanReply {
    world.apps().plan(request).await.unwrap().into_inner()
}

async fn plan_batch(world: &World, batch: Vec<v1::DeployRequest>) -> Vec<v1::PlanReply> {
    plan(world, v1::DeployRequest { batch, reports_refusals: true, ..Default::default() }).await.batch
}

/// Without the predictions, which only a plan has.
fn of_rules(findings: &[v1::Finding]) -> Vec<Finding> {
    findings.iter().map(Finding::from).filter(|finding| finding.code != "forecast").collect()
}

fn obstacles(findings: &[Finding]) -> BTreeSet<String> {
    findings.iter().filter(|finding| finding.level >= Level::NeedsConsent).map(Finding::id).collect()
}

#[tokio::test]
async fn plan_has_the_findings_of_its_deploy_and_a_refused_deploy_changes_nothing() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..96_u32 {
        let random = *blake3::hash(&seed.to_le_bytes()).as_bytes();
        // Each of the twelve states gets eight random sources.
        let before = [Before::Nothing, Before::Running, Before::Renamed][seed as usize % 3];
        let keeps_volume = (seed / 3).is_multiple_of(2);
        let environment = if (seed / 6).is_multiple_of(2) { "production" } else { "staging" };
        let gives_consent = !random[3].is_multiple_of(3);

        let mut lines = vec!["env.CHANGED = '1'"];
        let mut expected = BTreeSet::new();
        for (index, (line, id)) in PROBLEMS.into_iter().enumerate() {
            if random[4].is_multiple_of(2) && random[5 + index].is_multiple_of(3) {
                lines.push(line);
                expected.insert(id.to_owned());
            }
        }
        let is_refused = !expected.is_empty();
        lines.extend(keeps_volume.then_some(VOLUME));
        for (id, applies) in [
            ("left-volume:shop/data.1", before == Before::Running && !keeps_volume),
            ("replaced-environment:shop", before == Before::Running && environment == "staging"),
            ("former-name:shop", before == Before::Renamed),
        ] {
            expected.extend(applies.then(|| id.to_owned()));
        }

        let case = format!("seed {seed}: {before:?}, {environment}, {lines:?}");
        let world = world(before).await;
        let mut request = request(&lines, environment);
        let alone = plan(&world, request.clone()).await;
        let planned = of_rules(&alone.findings);
        assert_eq!(obstacles(&planned), expected, "{case}");
        assert_eq!(of_rules(&plan_batch(&world, vec![request.clone()]).await[0].findings), planned, "{case}");

        if gives_consent {
            request.accept_plan(&alone);
        }
        let state = world.store.state();
        let rehearsed = dry_run(&world, rpc::apps::DEPLOY, request.clone()).await;
        let deployed = world.apps().deploy(request).await;
        assert_eq!(deployed.is_ok(), expected.is_empty() || (gives_consent && !is_refused), "{case}");
        outcomes.insert((deployed.is_ok(), expected.len().min(2)));

        match deployed {
            Ok(reply) => {
                assert!(rehearsed.is_ok(), "{case}");
                assert_eq!(of_rules(&reply.get_ref().findings), planned, "{case}");
            }
            Err(refusal) => {
                assert_eq!(rehearsed.unwrap_err().message(), refusal.message(), "{case}");
                for finding in planned.iter().filter(|finding| finding.level >= Level::NeedsConsent) {
                    let is_named = refusal.message().contains(&finding.sentence());
                    assert_eq!(is_named, finding.is_refusal() || !gives_consent, "{case}: {refusal}");
                }
                let after = world.store.state();
                assert!(after.apps == state.apps && after.releases == state.releases, "{case}");
                assert!(after.volumes == state.volumes && after.settings == state.settings, "{case}");
            }
        }
    }

    let every_kind = [(false, 1), (false, 2), (true, 0), (true, 1), (true, 2)];
    assert_eq!(outcomes, every_kind.into());
}

#[tokio::test]
async fn consent_to_one_finding_covers_no_other() {
    let with = |accepted: &[&str]| v1::DeployRequest {
        accepted_findings: accepted.iter().map(ToString::to_string).collect(),
        ..request(&[], "staging")
    };
    let running = world(Before::Running).await;
    for (request, missing) in [
        (v1::DeployRequest { leave_volumes: true, ..with(&[]) }, "to replace environment production"),
        (
            v1::DeployRequest { replace_environment: true, ..with(&[]) },
            "to leave the data of volume shop/data.1",
        ),
        (
            with(&["left-volume:shop/other.1", "replaced-environment"]),
            "to leave the data of volume shop/data.1",
        ),
        // A client sets the single field too, for older servers.
        (v1::DeployRequest { leave_volumes: true, ..with(&["replaced-environment"]) }, "to leave the data"),
    ] {
        let refusal = running.apps().deploy(request).await.unwrap_err();
        assert!(refusal.message().contains(missing) && refusal.message().lines().count() == 1, "{refusal}");
    }
    running.apps().deploy(with(&["left-volume", "replaced-environment:shop"])).await.unwrap();

    let renamed = world(Before::Renamed).await;
    let refusal =
        renamed.apps().deploy(v1::DeployRequest { leave_volumes: true, ..with(&[]) }).await.unwrap_err();
    assert!(refusal.message().contains("to create a second app named shop"), "{refusal}");
}

#[tokio::test]
async fn batch_reports_every_refused_app_and_nothing_that_follows_from_one() {
    let of = |text: &str| v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(v1::ManifestSource {
            file_name: "nodectl.toml".into(),
            text: text.into(),
        })),
        image_override: Some("shop".into()),
        ..Default::default()
    };
    let batch = vec![
        of("app = 'api'\nroute = [{ host = 'blog.test' }]"),
        of("app = 'front'\ndepends_on = ['api']"),
        of("app = 'mail'\nconfig = ['absent']"),
    ];
    let world = world(Before::Nothing).await;

    let plans = plan_batch(&world, batch.clone()).await;
    let found: BTreeSet<String> = plans.iter().flat_map(|plan| obstacles(&plan.all_findings())).collect();
    assert_eq!(plans.len(), 3);
    assert_eq!(Vec::from_iter(found), ["missing-config:config set absent", "taken-name:api"]);

    let refusal = world.apps().plan(v1::DeployRequest { batch, ..Default::default() }).await.unwrap_err();
    let lines: Vec<&str> = refusal.message().lines().collect();
    assert!(lines[0].starts_with("api: the route blog.test/ belongs to app blog"), "{refusal}");
    assert!(lines[1].starts_with("nodectl.toml:2: ") && lines.len() == 2, "{refusal}");
}

#[tokio::test]
async fn plan_without_an_image_says_which_findings_the_build_may_change() {
    let world = world(Before::Running).await;
    let request = request(&["depends_on = ['nobody']"], "production");

    let plan =
        plan(&world, v1::DeployRequest { image_override: Some(UNBUILT_IMAGE.into()), ..request }).await;

    let findings = plan.all_findings();
    let find = |code: &str| findings.iter().find(|finding| finding.code == code).unwrap();
    assert!(!find("dependency").is_provisional);
    // The new image may declare a VOLUME at that path.
    assert!(find("left-volume").is_provisional);
    assert!(find("not-built").text.contains("left-volume") && !find("not-built").text.contains("dependency"));
}

#[tokio::test]
async fn plan_is_refused_for_a_host_that_the_app_rejects() {
    let world = World::new().await;
    world.apps().deploy(request(&["process.web.health = '/up'"], "")).await.unwrap();
    world.settle();
    let routed = request(&["process.web.health = '/up'", "route = [{ host = 'rejected.test' }]"], "");

    let plan = plan(&world, routed).await;

    assert_eq!(Vec::from_iter(obstacles(&plan.all_findings())), ["rejected-host:rejected.test"]);
}

#[tokio::test]
async fn refusal_that_a_build_will_lift_keeps_its_app_in_the_order() {
    let of = |text: &str| {
        let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text: text.into() };
        let source = Some(v1::deploy_request::Source::Manifest(source));
        v1::DeployRequest { source, image_override: Some(UNBUILT_IMAGE.into()), ..Default::default() }
    };
    let load = of("app = 'load'\njob = [{ name = 'load', command = 'true', after = ['source/extract'] }]");
    let source =
        of("app = 'source'\njob = [{ name = 'extract', command = 'true', schedule = '0 3 * * *' }]\n\
        process.web.files = [{ source = 'a.conf', path = '/etc/a.conf' }]");

    let plans = plan_batch(&world(Before::Nothing).await, vec![load, source]).await;

    let found: Vec<_> = plans.iter().map(|plan| Vec::from_iter(obstacles(&plan.all_findings()))).collect();
    assert_eq!(found, [vec!["stored-files:source"], vec![]]);
}

#[tokio::test]
async fn batch_names_the_left_volumes_of_a_stopped_app() {
    let world = world(Before::Running).await;
    world.apps().stop(v1::AppRequest { app: "shop".into(), ..Default::default() }).await.unwrap();

    let plans = plan_batch(&world, vec![request(&[], "production")]).await;

    assert_eq!(plans[0].left_volumes, ["shop/data.1"]);
}
