//! Runs the command that each dialog of `commands.txt` shows, and compares its request with that of the button.

use super::recorder::{Change, Recorder};
use super::table::{self, Workspace, rows};
use crate::harness::{on_own_network, text};
use crate::json_api::Curl;
use serde_json::Value;
use std::collections::BTreeSet;

#[test]
fn every_action_has_a_row() {
    let table = table::read("commands.txt");
    let all = rows(&table, "compare").chain(rows(&table, "uncompared"));
    let listed = BTreeSet::from_iter(all.filter_map(|row| row.split(' ').next()));
    assert_eq!(listed, BTreeSet::from_iter(nodectl_dashboard::action_names()));
}

#[test]
fn each_shown_command_sends_the_request_of_its_button() {
    on_own_network(|| {
        let workspace = Workspace::start();
        let node = workspace.ok("nodectl node ls | awk 'NR == 2 { print $1 }'");
        let table = table::read("commands.txt").replace("$NODE", node.trim());
        for script in rows(&table, "$") {
            workspace.ok(script);
        }

        let passed = rows(&table, "pass").map(str::to_owned).collect();
        let socket = workspace.directory.path().join("recorder.sock");
        let recorder = Recorder::start(&socket, workspace.socket(), passed);
        let dashboard = workspace.dashboard(&recorder.address);

        let fault_of = |row| compare(row, &dashboard.session, &recorder, &workspace);
        let faults: Vec<String> = rows(&table, "compare").filter_map(fault_of).collect();
        assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    });
}

/// The fault of a row, if it has one.
fn compare(row: &str, session: &Curl, recorder: &Recorder, workspace: &Workspace) -> Option<String> {
    let mut cells = row.split(" | ");
    let action = cells.next().unwrap();
    let mut fields = Vec::new();
    let mut input = "";
    let mut ignored = Vec::new();
    for cell in cells {
        if let Some(paths) = cell.strip_prefix("except ") {
            ignored.extend(paths.split(' '));
        } else if let Some(text) = cell.strip_prefix("input ") {
            input = text;
        } else {
            fields.push(cell);
        }
    }
    let form = table::form(&fields);

    let preview = session.post(&format!("/ui/do/try/{action}"), &form).expect(200, "command").json();
    let command = command_in(preview["command"].as_str().unwrap());
    recorder.take();
    let reply = session.post(&format!("/ui/do/{action}"), &form);
    let of_button = recorder.take().map(|change| without(change, &ignored));

    let output =
        workspace.shell(&format!("printf '{input}' | {command}"), &recorder.address).output().unwrap();
    let of_command = recorder.take().map(|change| without(change, &ignored));
    let show =
        |change: &Option<Change>| change.as_ref().map(|(method, request)| format!("{method} {request}"));
    (of_button.is_none() || of_button != of_command).then(|| {
        let button = show(&of_button).unwrap_or(reply.body);
        format!("{row}\n  {button}\n  {command}\n  {}", show(&of_command).unwrap_or(text(&output.stderr)))
    })
}

fn command_in(html: &str) -> String {
    let code = html.split("</code>").next().unwrap().rsplit('>').next().unwrap();
    code.replace("&quot;", "\"").replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&")
}

/// Drops the fields at `paths`, such as `options.waitMs`. An empty message means the same as none.
fn without((method, mut request): Change, paths: &[&str]) -> Change {
    for path in paths {
        let (parent, name) = path.rsplit_once('.').unwrap_or(("", *path));
        let parent = if parent.is_empty() { Some(&mut request) } else { request.get_mut(parent) };
        if let Some(Value::Object(fields)) = parent {
            fields.remove(name);
        }
    }
    request.as_object_mut().unwrap().retain(|_, value| value.as_object().is_none_or(|it| !it.is_empty()));
    (method, request)
}
