//! Failures with `-o json`, and its spelling `--json`.

use crate::node::Node;
use serde_json::{Value, json};
use tonic::Status;

fn error_of(node: &Node, line: &str) -> Value {
    let run = node.run(&line.split(' ').collect::<Vec<_>>());
    let object: Value = serde_json::from_str(run.stderr.lines().last().expect(line)).expect(line);
    assert_eq!(run.stdout, "", "{line}");
    assert_eq!(object["error"]["exit_status"], json!(run.code), "{line}");
    assert!(run.stderr.starts_with("error: "), "{line}: {}", run.stderr);
    object["error"].clone()
}

#[test]
fn refusal_of_the_server_keeps_its_code_and_message() {
    let node = Node::start();
    node.scripts.why.fail(Status::not_found("there is no app shop"));
    let expected =
        json!({"code": "NOT_FOUND", "message": "there is no app shop", "hint": null, "exit_status": 1});
    assert_eq!(error_of(&node, "why shop --json"), expected);
}

#[test]
fn failures_of_the_client_have_a_code_and_a_hint() {
    let mut node = Node::start();
    node.crash();
    for (line, code, word) in [
        ("app ls -o json", "UNAVAILABLE", "no node is listening"),
        ("apps --json", "UNAVAILABLE", "no node is listening"),
        ("status --wrong --output=json", "INVALID_ARGUMENT", "--wrong"),
        ("why shop --json --since never", "INVALID_ARGUMENT", "never"),
        ("image save shop:1 --json", "INVALID_ARGUMENT", "--json"),
    ] {
        let error = error_of(&node, line);
        assert_eq!(error["code"], code, "{line}");
        assert!(error["message"].as_str().unwrap().contains(word) && error["hint"].is_string(), "{error}");
    }
}

#[test]
fn options_of_a_remote_command_do_not_select_json() {
    let mut node = Node::start();
    node.crash();
    let run = node.run(&["exec", "shop", "--", "tool", "--json", "-o", "json"]);
    assert_ne!(run.code, Some(0));
    assert!(!run.stderr.contains("exit_status"), "{}", run.stderr);
}
