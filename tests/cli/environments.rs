//! `--environment` on commands that take their app from the manifest.

use crate::fixtures;
use crate::node::Node;
use crate::terminal::Session;
use nodectl_proto::v1::*;

fn node(deployed: &[&str]) -> Node {
    let node = Node::start();
    node.write(
        "nodectl.toml",
        "app = 'shop'\nenvironment.staging.app = 'shop-staging'\n[environment.production]",
    );
    let app = |name: &&str| {
        let mut status = fixtures::app(Vec::new());
        status.app.as_mut().unwrap().key.as_mut().unwrap().app = (*name).to_owned();
        status
    };
    node.scripts
        .apps
        .answer(ListAppsReply { apps: deployed.iter().map(app).collect(), ..Default::default() });
    node.scripts.releases.answer(ReleasesReply { environment: Some(String::new()), ..Default::default() });
    node
}

#[test]
fn option_selects_the_app_of_the_environment() {
    let node = node(&["shop", "shop-staging"]);
    for (line, target, command) in [
        ("exec --environment staging both", "shop-staging", "both"),
        ("exec --environment=staging -- both -l", "shop-staging", "both -l"),
        ("exec --environment production -- both --environment staging", "shop", "both --environment staging"),
        ("exec shop both --environment staging", "shop", "both --environment staging"),
        // A script keeps the top-level app.
        ("exec -- both", "shop", "both"),
    ] {
        node.run(&line.split(' ').collect::<Vec<_>>());
        let start = crate::exec::started(&node);
        assert_eq!((start.target.as_str(), start.command.join(" ").as_str()), (target, command), "{line}");
    }
}

#[test]
fn option_is_refused_unless_it_decides_the_app() {
    let node = node(&["shop", "shop-staging"]);
    for (line, message) in [
        ("app rm shop --environment staging", "--environment selects the app"),
        ("config set -a shop --environment staging A=1", "--environment selects the app"),
        ("restart --environment stage", "there is no environment \"stage\""),
        ("db rm main --environment staging", "unexpected argument '--environment'"),
        ("run rake --environment staging", "`--environment staging` after the command is ambiguous"),
    ] {
        let output = node.command(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && printed.contains(message), "{line}: {printed}");
    }
}

#[test]
fn app_that_runs_another_environment_is_left_alone() {
    let node = Node::start();
    node.write("nodectl.toml", "app = 'shop'\n[environment.staging]\n[environment.production]");
    node.scripts
        .releases
        .answer(ReleasesReply { environment: Some("production".into()), ..Default::default() });

    let output = node.command(&["app", "rm", "--environment", "staging", "--yes"]).output().unwrap();

    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(printed.contains("app shop runs environment production, so nothing was done"), "{printed}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn terminal_is_asked_only_if_several_environments_are_deployed() {
    let both = node(&["shop", "shop-staging"]);
    for (answer, target) in [("2\n", "shop-staging"), ("production\n", "shop")] {
        let mut session = Session::start(&both, &["exec", "--no-tty", "--", "both"]);
        assert!(session.until("which one? [1-2] ").contains("2. shop-staging (staging)"));
        session.press(answer.as_bytes());
        assert_eq!(session.end(), Some(7));
        assert_eq!(crate::exec::started(&both).target, target);
    }

    let mut session = Session::start(&both, &["restart"]);
    session.until("which one? [1-2] ");
    session.press(b"\n");
    assert!(session.rest().contains("nothing was changed"));

    let one = node(&["shop"]);
    assert_eq!(Session::start(&one, &["exec", "--no-tty", "--", "both"]).end(), Some(7));
}
