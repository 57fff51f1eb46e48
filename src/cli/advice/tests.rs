//! The commands that get the caller's options, and the text that must stay as it is.

use super::*;
use serde_json::json;

fn staging() -> Selection {
    Selection { context: Some("staging".into()), address: None, tenant: Some("acme".into()) }
}

#[test]
fn every_command_of_a_message_gets_the_options() {
    for marked in [
        "to undo: nodectl @volume undelete main/data && nodectl @db add postgres main",
        "see `nodectl @why shop`, or run nodectl @rollout abort shop.",
        "next: nodectl @status.",
        "\x1b[1mnodectl @status\x1b[0m",
        "echo \"$TOKEN\" | nodectl @image registry login HOST",
        "`nodectl @run -a shop -- tool --context other`",
        "step 2: nodectl status\nerror: the build failed\n  see `nodectl @task ls`",
        "  | nodectl status failed\nmore: nodectl @why shop, nodectl @logs shop --previous",
    ] {
        let expected = marked.replace('@', "--context staging --tenant acme ");
        assert_eq!(staging().qualify(&marked.replace('@', "")), expected);
        assert_eq!(staging().qualify(&expected), expected);
    }
}

#[test]
fn options_of_the_command_itself_win() {
    for (text, expected) in [
        ("`nodectl --tenant red why shop`", "`nodectl --context staging --tenant red why shop`"),
        ("nodectl network allow db --tenant red", "nodectl --context staging network allow db --tenant red"),
        ("nodectl --context eu status", "nodectl --context eu status"),
        ("run `nodectl login ADDR`", "run `nodectl --context staging login ADDR`"),
    ] {
        assert_eq!(staging().qualify(text), expected);
    }
}

#[test]
fn prose_logs_quotes_and_local_commands_stay() {
    for text in [
        "this file is not a nodectl backup",
        "The nodectl node is older",
        "nodectl 0.7.0",
        "nodectl does not build it",
        "/usr/bin/nodectl status",
        "invalid value \"run nodectl status\"",
        "web.1 exited; its last lines:\nrun `nodectl status`\nnodectl db rm main",
        "web.1 exited (command: ./run); its last lines:\nrun `nodectl status`",
        "job nightly: paused by ann: until `nodectl db restore main` ends",
        "the check exited with status 1: nodectl status failed",
        "`sudo nodectl status`",
        "on a server of that cluster: nodectl user token add",
        "`nodectl node service install`, `nodectl join ADDR`, `nodectl cluster restore FILE`",
        "nodectl context use eu && nodectl pipeline run",
    ] {
        assert_eq!(staging().qualify(text), text);
    }
}

#[test]
fn address_is_quoted_for_a_shell() {
    let selection = Selection { address: Some("unix:///my data/api.sock".into()), ..Selection::default() };
    assert_eq!(selection.qualify("nodectl status"), "nodectl --addr 'unix:///my data/api.sock' status");
}

#[test]
fn only_the_messages_of_a_json_document_change() {
    let document = |advice: &str| {
        json!({
            "undo": advice,
            "apps": [{ "notes": [advice], "command": ["nodectl status"], "log_tail": ["nodectl status"] }],
            "env": { "message": "nodectl status" },
            "value": "nodectl status",
        })
    };
    let mut qualified = document("nodectl status");
    staging().qualify_field("", &mut qualified);
    assert_eq!(qualified, document("nodectl --context staging --tenant acme status"));
}
