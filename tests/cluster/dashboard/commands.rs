//! Runs the command that each dialog of `commands.txt` shows, and compares its request with that of the button.

use super::recorder::{Change, Recorder};
use super::{log_in, same_origin};
use crate::harness::{Node, on_own_network, text};
use crate::image;
use crate::json_api::Curl;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

fn table() -> String {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/dashboard/commands.txt"))
        .unwrap()
}

/// The rest of each line that starts with `verb`.
fn rows<'a>(table: &'a str, verb: &'a str) -> impl Iterator<Item = &'a str> {
    table.lines().filter_map(move |line| line.strip_prefix(verb)?.strip_prefix(' '))
}

#[test]
fn every_action_has_a_row() {
    let table = table();
    let all = rows(&table, "compare").chain(rows(&table, "uncompared"));
    let listed = BTreeSet::from_iter(all.filter_map(|row| row.split(' ').next()));
    assert_eq!(listed, BTreeSet::from_iter(nodectl_dashboard::action_names()));
}

#[test]
fn each_shown_command_sends_the_request_of_its_button() {
    on_own_network(|| {
        let table = table();
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        node.ok(&["image", "load", image::busybox(directory, "base:1", &["sh"]).to_str().unwrap()]);
        std::os::unix::fs::symlink(&node.binary, directory.join("nodectl")).unwrap();

        let socket = node.data.join("api.sock");
        for script in rows(&table, "$") {
            let output = shell(script, directory, &format!("unix://{}", socket.display())).output().unwrap();
            assert!(output.status.success(), "{script}: {}", text(&output.stderr));
        }

        let passed = rows(&table, "pass").map(str::to_owned).collect();
        let recorder = Recorder::start(&directory.join("recorder.sock"), socket, passed);
        let mut command = shell("exec nodectl dashboard --no-open", directory, &recorder.address);
        let mut dashboard = Dashboard(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut output = BufReader::new(dashboard.0.stdout.take().unwrap()).lines();
        let url = output.next().expect("a login URL").unwrap();
        let (origin, code) = url.split_once("/ui/login#code=").unwrap();
        let anonymous = Curl::new(origin);
        let session = same_origin(&anonymous.header(&log_in(&anonymous, code)));

        let faults = rows(&table, "compare").filter_map(|row| compare(row, &session, &recorder, directory));
        let faults: Vec<String> = faults.collect();
        assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    });
}

struct Dashboard(Child);

impl Drop for Dashboard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn shell(script: &str, directory: &Path, address: &str) -> Command {
    let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(directory).stdin(Stdio::null());
    command.env("PATH", path).env("NODECTL_ADDR", address).env("HOME", directory);
    command
}

/// The fault of a row, if it has one.
fn compare(row: &str, session: &Curl, recorder: &Recorder, directory: &Path) -> Option<String> {
    let mut cells = row.split(" | ");
    let action = cells.next().unwrap();
    let mut form = form_urlencoded::Serializer::new(String::new());
    let mut input = "";
    let mut ignored = Vec::new();
    for cell in cells {
        if let Some(path) = cell.strip_prefix("except ") {
            ignored.extend(path.split(' '));
        } else if let Some(text) = cell.strip_prefix("input ") {
            input = text;
        } else {
            let (name, value) = cell.split_once('=').unwrap();
            form.append_pair(name, &value.replace("\\n", "\n"));
        }
    }
    let form = form.finish();

    let preview = session.post(&format!("/ui/do/try/{action}"), &form).expect(200, "command").json();
    let command = command_in(preview["command"].as_str().unwrap());
    recorder.take();
    let reply = session.post(&format!("/ui/do/{action}"), &form);
    let of_button = recorder.take().map(|change| without(change, &ignored));

    let output =
        shell(&format!("printf '{input}' | {command}"), directory, &recorder.address).output().unwrap();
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
