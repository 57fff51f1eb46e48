//! Secrets: read from standard input or typed unseen, and never shown.

use crate::fixtures::*;
use crate::golden::Run;
use crate::node::{Node, Step};
use crate::terminal::Session;
use nodectl_proto::v1::rolled_app::What;
use nodectl_proto::v1::*;
use std::io::Write;
use std::process::Stdio;
use tonic::Status;

/// Runs it with something on standard input.
fn piped(node: &Node, input: &[u8], args: &[&str]) -> Run {
    let mut command = node.command(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the binary runs");
    child.stdin.take().expect("piped").write_all(input).expect("written");
    Run::of_child(&command, child)
}

fn pending(app: &str) -> RolledApp {
    RolledApp { app: app.into(), what: Some(What::Pending(true)) }
}

fn answer(changed: bool, apps: Vec<RolledApp>) -> SetSecretReply {
    SetSecretReply { version: 2, changed, apps }
}

#[test]
fn secret_is_read_from_stdin_and_never_echoed() {
    let node = Node::start();
    node.scripts.set_secret.answer(answer(true, vec![pending("shop")]));
    let run = piped(&node, b"hunter2\n", &["secret", "set", "db-password"]);
    run.matches("secret-set", &[]);

    let json = piped(&node, b"hunter2\r\n", &["secret", "set", "db-password", "-o", "json"]);
    json.matches("secret-set-json", &[]);
    piped(&node, b"key\n\n", &["secret", "set", "tls", "--exact"]);

    let values: Vec<_> =
        node.scripts.set_secret.requests().into_iter().map(|requests| requests.value).collect();
    assert_eq!(values, [&b"hunter2"[..], b"hunter2", b"key\n\n"]);

    for run in [run, json] {
        assert!(!run.stdout.contains("hunter2") && !run.stderr.contains("hunter2"));
    }

    piped(&node, b"\n", &["secret", "set", "db-password"]).matches("secret-set-empty", &[]);
    node.run(&["secret", "set", "db-password", "hunter2"]).matches("secret-set-argument", &[]);
    node.run(&["secret", "set", "db-password=hunter2"]).matches("secret-set-pair", &[]);

    for args in
        [&["db", "hunter2"][..], &["db=hunter2"], &["db", "--deploy", "-hunter2"], &["db", "--hunter2"]]
    {
        let run = node.run(&[&["secret", "set"], args].concat());
        assert_eq!(run.code, Some(2));
        assert!(!run.stdout.contains("hunter2") && !run.stderr.contains("hunter2"), "{}", run.stderr);
    }
    assert_eq!(node.scripts.set_secret.requests().len(), 3, "nothing else was sent");
}

#[test]
fn tty_prompt_asks_twice_without_echo() {
    let node = Node::start();
    node.scripts.set_secret.answer(answer(true, vec![]));
    let mut session = Session::start(&node, &["secret", "set", "db"]);
    let mut seen = session.until("(not shown): ");

    // With a slip of the hand that is taken back, a character of two bytes.
    session.near.write_all("huntér\x7f\x7fer2\r".as_bytes()).expect("typed");
    seen += &session.until("confirm: ");
    session.near.write_all(b"hunter2\r").expect("typed");
    seen += &session.until("set secret db (version 2)");
    assert_eq!(session.end(), Some(0));
    assert!(!seen.contains("hunt") && !seen.contains('é'), "{seen}");
    assert_eq!(node.scripts.set_secret.only_request().value, b"hunter2");
}

#[test]
fn ctrl_c_or_mismatch_aborts_and_restores_the_tty() {
    for (typed, expected_text) in [(&b"hunt\x03"[..], "nothing was changed"), (b"one\rtwo\r", "do not match")]
    {
        let node = Node::start();
        let mut session = Session::start(&node, &["secret", "set", "db"]);
        session.until("(not shown): ");
        session.near.write_all(typed).expect("typed");
        session.until(expected_text);
        assert_eq!(session.end(), Some(1));
        assert!(!session.is_raw(), "what is typed is seen again");
        assert!(node.scripts.set_secret.requests().is_empty());
    }
}

#[test]
fn excess_pasted_input_never_reaches_the_shell() {
    // Once refused after both prompts, once at the first; a key is longer than what the terminal holds.
    let key = format!("-----BEGIN KEY-----\r{}", "AAAABBBBCCCC; rm -rf x\r".repeat(300));
    for paste in [key.as_bytes(), &[b"\x03", key.as_bytes()].concat()] {
        let node = Node::start();
        let mut session = Session::start(&node, &["secret", "set", "db"]);
        session.until("(not shown): ");

        let mut near = session.near.try_clone().expect("duplicated");
        let paste = paste.to_vec();
        let pasting = std::thread::spawn(move || near.write_all(&paste).expect("pasted"));
        let seen = session.until("nothing was changed");
        assert_eq!(session.end(), Some(1));

        pasting.join().expect("pasted");
        assert_eq!(session.unread(), 0, "what the shell would run");
        assert!(!seen.contains("AAAA"), "{seen}");
        assert!(node.scripts.set_secret.requests().is_empty());
    }
}

#[test]
fn deploy_flag_rolls_out_the_new_secret() {
    let node = Node::start();
    let started = RollStarted { release: 3, deployment: 9, ..RollStarted::default() };
    let rolled = RolledApp { app: "shop".into(), what: Some(What::Started(started)) };
    node.scripts.set_secret.answer(answer(true, vec![rolled]));

    let over = DeploymentProgress {
        deployment: Some(deployment(DeploymentStatus::Done, Some(2), "")),
        instances: vec![instance(1, 3, ready())],
        over: true,
        index: 50,
        nodes: vec![crate::fixtures::node()],
        ..DeploymentProgress::default()
    };
    node.scripts.watch_deployment.reply(vec![Step::Send(over)]);
    piped(&node, b"x", &["secret", "set", "db", "--deploy"]).matches("secret-set-deploy", &[]);
    assert!(node.scripts.set_secret.requests()[0].roll.as_ref().unwrap().deploy);

    let node = Node::start();
    node.scripts.set_secret.answer(answer(false, vec![]));
    piped(&node, b"x", &["secret", "set", "db"]).matches("secret-set-same", &[]);
}

#[test]
fn secret_ls_shows_versions_used_by_each_app() {
    let node = Node::start();
    let user = |app: &str, version| SecretUser { app: app.into(), version };
    let view = |name: &str, version, used_by| SecretView {
        name: name.into(),
        version,
        set_at_ms: minutes_ago(),
        set_by: "ann".into(),
        used_by,
        is_of_database: false,
    };
    node.scripts.secrets.answer(ListSecretsReply {
        secrets: vec![view("db", 3, vec![user("blog", 2), user("shop", 3)]), view("tls", 1, vec![])],
    });
    node.run(&["secret", "ls"]).matches("secret-ls", &[]);
    node.run(&["secret", "ls", "-o", "json"]).matches("secret-ls-json", &[]);
}

#[test]
fn secret_rm_refuses_secrets_in_use_and_rotate_key_succeeds() {
    let node = Node::start();
    let reason = "the secret db is in use by shop: take it out of their manifests, and deploy them";
    node.scripts.remove_secret.fail(Status::failed_precondition(reason));
    node.run(&["secret", "rm", "db"]).matches("secret-rm-in-use", &[]);
    let node = Node::start();
    node.scripts.remove_secret.answer(RemoveSecretReply {});
    node.run(&["secret", "rm", "db"]).matches("secret-rm", &[]);
    node.scripts.rotate_key.answer(RotateKeyReply { values: 4 });
    node.run(&["secret", "rotate-key"]).matches("secret-rotate-key", &[]);
}

#[test]
fn file_with_far_too_many_variables_is_refused_before_any_request() {
    let node = Node::start();
    let lines: Vec<String> = (0..90_000).map(|n| format!("K{n}=1")).collect();
    for command in ["secret", "config"] {
        let run = piped(&node, lines.join("\n").as_bytes(), &[command, "import", "-", "-a", "shop"]);
        assert_eq!(run.code, Some(1));
        assert!(
            run.stderr.contains("has 90000 variables, but an app can have at most 500"),
            "{}",
            run.stderr
        );
    }
}
