//! `status` and `why` report the same findings.

use super::World;
use nodectl_model::command::Action;
use nodectl_model::instance::Phase;
use nodectl_proto::v1::{self, FindingLevel, network_client::NetworkClient};
use nodectl_scheduler::testing::key;

async fn status(world: &World, app: &str) -> v1::AppStatus {
    let request = v1::StatusRequest { target: app.into(), ..Default::default() };
    let mut replies = world.apps().status(request).await.unwrap().into_inner();
    replies.message().await.unwrap().unwrap().apps.remove(0)
}

async fn why(world: &World, app: &str) -> v1::WhyReply {
    let request = v1::WhyRequest { target: app.into(), ..Default::default() };
    world.apps().why(request).await.unwrap().into_inner()
}

fn problems(reply: &v1::WhyReply) -> Vec<String> {
    let problems = reply.findings.iter().filter(|finding| finding.level() == FindingLevel::Problem);
    problems.map(|finding| format!("{}:{}", finding.code, finding.subject)).collect()
}

#[tokio::test]
async fn status_and_why_name_a_dependency_that_is_down() {
    let world = World::new().await;
    world.deployed("app = 'prices'").await;
    world.deployed("app = 'shop'\ndepends_on = ['prices']").await;
    assert_eq!(status(&world, "shop").await.health, "healthy");
    assert_eq!(problems(&why(&world, "shop").await), [""; 0]);

    let state = world.store.state();
    world.report(
        state.instances_of(&key("prices")).next().unwrap(),
        Phase::Running,
        false,
        "GET / answered 500",
    );
    let sentence = "its dependency prices is down; to see the cause, run `nodectl why prices`";
    assert_eq!(status(&world, "shop").await.problems, [sentence]);
    let reply = why(&world, "shop").await;
    assert!(reply.lines.iter().any(|line| line == sentence), "{reply:?}");
    assert_eq!(problems(&reply), ["dependency-down:prices"]);
    assert_eq!(problems(&why(&world, "prices").await), ["instance-failing:prices/web.1"]);
}

#[tokio::test]
async fn why_has_the_warnings_of_status_and_a_code_for_each_finding() {
    let world = World::new().await;
    world.deployed("app = 'prices'").await;
    world.deployed("app = 'shop'\nenv.PRICES = 'http://prices.internal'").await;
    world.propose(Action::SetStopped { app: key("prices"), stopped: true });

    let shop = status(&world, "shop").await;
    assert_eq!(
        shop.warnings,
        ["its dependency prices is stopped; to see the cause, run `nodectl why prices`"]
    );
    let reply = why(&world, "shop").await;
    assert!(reply.lines.contains(&shop.warnings[0]), "{reply:?}");
    assert!(reply.findings.iter().all(|finding| !finding.code.is_empty()), "{reply:?}");
}

#[tokio::test]
async fn why_explains_the_connection_to_an_address() {
    let world = World::new().await;
    world.deployed("app = 'shop'").await;
    world.deployed("app = 'vault'\nnetwork.egress = []").await;

    for (app, to, start) in [
        ("shop", "203.0.113.9:443", "shop may connect to 203.0.113.9:443: no egress limit"),
        ("vault", "203.0.113.9", "vault may not connect to 203.0.113.9: its egress limit lacks"),
        ("shop", "http://vault.internal/", "shop may connect to vault:"),
    ] {
        let request = v1::ExplainConnectionRequest { app: app.into(), to: to.into(), ..Default::default() };
        let reply =
            NetworkClient::new(world.channel.clone()).explain_connection(request).await.unwrap().into_inner();
        assert!(reply.lines[0].starts_with(start), "{reply:?}");
        assert_eq!(reply.allowed, app == "shop");
    }
}
