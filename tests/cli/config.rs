//! Config: of an app and of shared sets.

use crate::fixtures::*;
use crate::node::{Node, Step};
use nodectl_proto::v1::config_key::Owner;
use nodectl_proto::v1::rolled_app::What;
use nodectl_proto::v1::*;
use tonic::Status;

fn rolled(app: &str, what: What) -> RolledApp {
    RolledApp { app: app.into(), what: Some(what) }
}

fn started(release: u64) -> What {
    What::Started(RollStarted {
        release,
        deployment: 9,
        urls: vec!["http://shop.localhost:8080/".into()],
        ..RollStarted::default()
    })
}

fn changed(apps: Vec<RolledApp>) -> ChangeConfigReply {
    ChangeConfigReply {
        changed: true,
        changed_variables: vec!["LOG_LEVEL".into()],
        apps,
        number: 3,
        notes: Vec::new(),
    }
}

fn done() -> DeploymentProgress {
    DeploymentProgress {
        deployment: Some(deployment(DeploymentStatus::Done, Some(2), "")),
        instances: vec![instance(1, 3, ready())],
        over: true,
        index: 50,
        nodes: vec![crate::fixtures::node()],
        ..DeploymentProgress::default()
    }
}

#[test]
fn app_config_change_deploys_and_follows_the_rollout() {
    let node = Node::start();
    node.write("nodectl.toml", "app = \"shop\"\n");
    node.scripts.change_config.answer(changed(vec![rolled("shop", started(3))]));
    node.scripts.watch_deployment.reply(vec![Step::Send(done())]);
    node.run(&["config", "set", "LOG_LEVEL=debug", "EMPTY="]).matches("config-set", &[]);
    node.run(&["config", "unset", "LOG_LEVEL", "--detach"]).matches("config-unset-detached", &[]);
    node.run(&["config", "set", "LOG_LEVEL=debug", "-o", "json"]).matches("config-set-json", &[]);

    let requests = node.scripts.change_config.requests();
    assert_eq!(requests[0].key.as_ref().and_then(|key| key.owner.clone()), Some(Owner::App("shop".into())));
    assert_eq!(requests[0].set["EMPTY"], "");
    assert!(requests.iter().all(|requests| requests.roll.as_ref().is_some_and(|roll| roll.deploy)));
    assert_eq!(requests[1].unset, ["LOG_LEVEL"]);
}

#[test]
fn no_deploy_flag_explains_how_to_apply_the_change() {
    let node = Node::start();
    node.scripts.change_config.answer(changed(vec![rolled("shop", What::Pending(true))]));
    node.run(&["config", "set", "LOG_LEVEL=debug", "-a", "shop", "--no-deploy"])
        .matches("config-set-no-deploy", &[]);
    assert!(!node.scripts.change_config.requests()[0].roll.as_ref().unwrap().deploy);
}

#[test]
fn config_set_change_lists_apps_and_deploys_on_request() {
    let node = Node::start();
    node.scripts.change_config.answer(changed(vec![
        rolled("blog", What::Pending(true)),
        rolled("shop", What::Skipped("is unchanged: v3 is not affected".into())),
    ]));
    node.run(&["config", "set", "--set", "common", "LOG_LEVEL=debug"]).matches("config-set-set", &[]);
    node.run(&["config", "set", "--set", "common", "LOG_LEVEL=debug", "--deploy", "--dry-run"])
        .matches("config-set-dry-run", &[]);

    let node = Node::start();
    node.scripts.change_config.answer(changed(vec![
        rolled("blog", started(4)),
        rolled("shop", started(5)),
        rolled("wiki", What::Skipped("is stopped: the change applies to its next deploy".into())),
    ]));

    let run = [
        "config",
        "set",
        "--set",
        "common",
        "LOG_LEVEL=debug",
        "--deploy",
        "--only",
        "blog",
        "--only",
        "shop",
    ];

    node.scripts.watch_deployment.reply(vec![Step::Send(done())]);
    node.scripts.watch_deployment.reply(vec![Step::Send(done())]);
    node.run(&run).matches("config-set-set-deploy", &[]);
    let roll = node.scripts.change_config.requests()[0].roll.clone().unwrap();
    assert_eq!((roll.deploy, roll.only), (true, vec!["blog".to_owned(), "shop".to_owned()]));

    node.run(&["config", "set", "--set", "common", "A=1", "--only", "blog"])
        .matches("config-usage-only", &[]);
    node.run(&["config", "set", "A", "-a", "shop"]).matches("config-usage-pair", &[]);
    let force = ["config", "set", "A=1", "-a", "shop", "--no-deploy", "--force"];
    node.run(&force).matches("config-usage-force", &[]);
}

#[test]
fn refused_rollout_fails_the_command() {
    let node = Node::start();
    let busy = "is being deployed: deploy it afterwards, or supersede the rollout with --deploy --force";
    node.scripts
        .change_config
        .answer(changed(vec![rolled("blog", started(4)), rolled("shop", What::Refused(busy.into()))]));
    node.scripts.watch_deployment.reply(vec![Step::Send(done())]);

    let set = ["config", "set", "--set", "common", "LOG_LEVEL=debug"];
    let with = |more: &[&'static str]| [&set[..], more].concat();
    node.run(&with(&["--deploy"])).matches("config-set-set-refused", &[]);
    node.run(&with(&["--deploy", "--detach", "-o", "json"])).matches("config-set-set-refused-json", &[]);
    assert_eq!(node.run(&with(&["--deploy", "--dry-run"])).code, Some(0), "nothing was to be done");
    assert_eq!(node.run(&set).code, Some(0), "nothing was asked for");
}

#[test]
fn any_failed_rollout_fails_the_command() {
    let node = Node::start();
    node.scripts.change_config.answer(changed(vec![rolled("blog", started(4)), rolled("shop", started(5))]));
    let ended = |status, message| {
        let deployment = Some(deployment(status, Some(2), message));
        vec![Step::Send(DeploymentProgress { deployment, ..done() })]
    };
    node.scripts.watch_deployment.reply(ended(DeploymentStatus::Reverted, "blog/web.1 exited"));
    node.scripts.watch_deployment.reply(ended(DeploymentStatus::Done, ""));
    let run = node.run(&["config", "set", "--set", "common", "LOG_LEVEL=debug", "--deploy"]);
    assert_eq!((run.code, node.scripts.watch_deployment.requests().len()), (Some(1), 2), "{}", run.stderr);
}

#[test]
fn force_flag_supersedes_a_running_rollout() {
    let node = Node::start();
    node.scripts.change_config.answer(changed(vec![rolled("shop", started(3))]));
    node.run(&["config", "set", "A=1", "-a", "shop", "--force", "--detach"]).matches("config-set-force", &[]);
    let roll = node.scripts.change_config.requests()[0].roll.clone().unwrap();
    assert!(roll.deploy && roll.force);
}

#[test]
fn config_show_lists_variable_origins() {
    let node = Node::start();
    let value = |variable: &str, value: &str, origin: &str, pending| ConfigValue {
        is_secret: false,
        is_hidden: false,
        is_from_file: false,
        password: None,
        variable: variable.into(),
        value: value.into(),
        origin: origin.into(),
        pending,
    };
    node.scripts.show_config.answer(ShowConfigReply {
        values: vec![
            value("DATABASE", "db.eu", "set db-eu", false),
            value("LOG_LEVEL", "debug", "config set", true),
            value("MOTTO", "two\nlines", "[env]", false),
        ],
        release: Some(3),
        used_by: vec![],
        notes: vec!["LOG_LEVEL: the value set on the app overrides [env] in the manifest".into()],
    });

    node.run(&["config", "show", "-a", "shop"]).matches("config-show", &[]);
    node.run(&["config", "show", "-a", "shop", "--origin"]).matches("config-show-origin", &[]);
    node.run(&["config", "show", "-a", "shop", "-o", "json"]).matches("config-show-json", &[]);
}

#[test]
fn config_get_fails_for_a_hidden_value_but_not_for_one_that_looks_hidden() {
    let node = Node::start();
    let value = |variable: &str, is_hidden| ConfigValue {
        variable: variable.into(),
        value: "(hidden)".into(),
        is_hidden,
        ..Default::default()
    };
    let values = vec![value("KEY", true), value("LITERAL", false)];
    node.scripts.show_config.answer(ShowConfigReply { values, ..Default::default() });

    for format in ["human", "json"] {
        let hidden = node.run(&["config", "get", "KEY", "-a", "shop", "-o", format]);
        assert_eq!((hidden.code, hidden.stdout.as_str()), (Some(1), ""), "{}", hidden.stderr);
    }
    assert_eq!(node.run(&["config", "get", "LITERAL", "-a", "shop"]).stdout, "(hidden)\n");
}

#[test]
fn config_history_lists_changes() {
    let node = Node::start();
    let to = |before: Option<&str>, after: Option<&str>| ConfigChanged {
        before: before.map(str::to_owned),
        after: after.map(str::to_owned),
    };
    node.scripts.config_history.answer(ConfigHistoryReply {
        changes: vec![
            ConfigChange {
                number: 2,
                at_ms: minutes_ago(),
                by: "ann".into(),
                changes: [
                    ("LOG_LEVEL".to_owned(), to(Some("info"), Some("debug"))),
                    ("OLD".to_owned(), to(Some("1"), None)),
                ]
                .into(),
            },
            ConfigChange {
                number: 1,
                at_ms: minutes_ago(),
                by: "operator".into(),
                changes: [("LOG_LEVEL".to_owned(), to(None, Some("info")))].into(),
            },
        ],
    });

    node.run(&["config", "history", "--set", "common"]).matches("config-history", &[]);
    let json = node.run(&["config", "history", "--set", "common", "-o", "json"]).json();
    assert_eq!(json["changes"][0]["variables"]["OLD"]["before"], "1");
    assert!(json["changes"][0]["variables"]["OLD"]["after"].is_null());
}

#[test]
fn config_sets_are_listed_and_removed_unless_in_use() {
    let node = Node::start();
    let view = ConfigSetView {
        name: "common".into(),
        variables: 2,
        used_by: vec!["blog".into(), "shop".into()],
        changed_at_ms: minutes_ago(),
        changed_by: "ann".into(),
    };
    node.scripts.config_sets.answer(ListConfigSetsReply { sets: vec![view] });
    node.run(&["config", "ls"]).matches("config-ls", &[]);
    node.run(&["config", "ls", "-o", "json"]).matches("config-ls-json", &[]);

    let reason = "the config set common is in use by blog, shop: take it out of `config` in their manifests, and deploy them";
    node.scripts.remove_config_set.fail(Status::failed_precondition(reason));
    node.run(&["config", "rm", "common"]).matches("config-rm-in-use", &[]);

    let node = Node::start();
    node.scripts.remove_config_set.answer(RemoveConfigSetReply {});
    node.run(&["config", "rm", "common"]).matches("config-rm", &[]);
}
