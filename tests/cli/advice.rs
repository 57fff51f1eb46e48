//! Printed commands and questions name the cluster and the tenant of their caller.

use crate::golden::Run;
use crate::node::Node;
use crate::terminal::Session;
use nodectl_proto::v1::*;
use tonic::Status;

#[test]
fn advice_has_the_options_of_flags_and_variables() {
    let node = Node::start();
    node.scripts.why.fail(Status::not_found("see `nodectl db show main`"));
    let address = node.address();

    for (args, tenant, options) in [
        (&[][..], "", String::new()),
        (&["--context", "local"], "", "--context local ".to_owned()),
        (&["--addr", address.as_str()], "default", format!("--addr {address} --tenant default ")),
    ] {
        let mut command = node.command(&[args, &["why", "shop", "-o", "json"]].concat());
        command.env("NODECTL_TENANT", tenant);
        let stderr = Run::of(command).stderr;
        // In the message, and in the JSON object.
        assert_eq!(stderr.matches(&format!("`nodectl {options}db show main`")).count(), 2, "{stderr}");
    }
}

#[test]
fn values_and_logs_keep_their_commands() {
    let node = Node::start();
    let value =
        ConfigValue { variable: "HELP".into(), value: "run `nodectl status`".into(), ..Default::default() };
    node.scripts.show_config.answer(ShowConfigReply { values: vec![value], ..Default::default() });
    let line = "see `nodectl logs shop`; its last lines:\nnodectl status";
    node.scripts.why.answer(WhyReply { lines: vec![line.into()], ..Default::default() });

    for format in ["human", "json"] {
        let stdout = |args: &[&str]| node.run(&[args, &["--context", "local", "-o", format]].concat()).stdout;
        assert!(stdout(&["config", "show", "-a", "shop"]).contains("run `nodectl status`"));
        let why = stdout(&["why", "shop"]);
        assert!(
            why.contains("`nodectl --context local logs shop`") && why.contains("nodectl status"),
            "{why}"
        );
    }
}

#[test]
fn question_names_the_cluster_and_the_tenant() {
    let node = Node::start();
    node.scripts.dry_run.answer(DryRun { fingerprint: "f00d".into(), ..Default::default() });
    let mut session =
        Session::start(&node, &["--tenant", "default", "volume", "rm", "shop/data", "--purge", "--id", "7"]);
    let question = session.until("[y/N] ");
    session.press(b"n\n");

    let socket = node.address().replace("unix://", "");
    assert!(question.contains(&format!("on the node at {socket}, tenant default: delete")), "{question}");
    assert_eq!(session.end(), Some(1));
}
