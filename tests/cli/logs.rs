//! Logs: one instance or several, whole lines, and a follow that survives the node.

use crate::fixtures::*;
use crate::golden::{Following, WHILE_AWAY};
use crate::node::{Node, Step, eventually};
use nodectl_proto::v1::*;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use tonic::Status;

fn entry(slot: u64, at_nanos: u64, line: &str) -> LogEntry {
    LogEntry {
        target: format!("shop/web.{slot}"),
        at_unix_nanos: FIXED_MS * 1_000_000 + at_nanos,
        stream: 1,
        line: line.as_bytes().to_vec().into(),
        partial: false,
        instance: slot,
        attempt: 1,
        missing: String::new(),
    }
}

fn steps(entries: Vec<LogEntry>) -> Vec<Step<LogEntry>> {
    entries.into_iter().map(Step::Send).collect()
}

fn node(instances: u32, entries: Vec<LogEntry>) -> Node {
    let node = Node::start();
    let instances = (1..=instances).map(|slot| instance(slot, 3, ready())).collect();
    node.scripts.status.answer(status_of(app(instances)));
    node.scripts.logs.reply(steps(entries));
    node
}

#[test]
fn single_instance_logs_have_no_prefix() {
    let entries = vec![entry(1, 0, "starting"), entry(1, 5_000_000, "listening on 8080")];
    let node = node(1, entries.clone());
    node.run(&["logs", "shop"]).matches("logs-one", &[]);

    let found = |entry: LogEntry| FoundLogLine {
        target: entry.target,
        at_unix_nanos: entry.at_unix_nanos,
        stream: entry.stream,
        line: entry.line,
        instance: entry.instance,
        attempt: entry.attempt,
        ..Default::default()
    };
    let lines = entries.into_iter().map(found).collect();
    node.scripts.search.answer(SearchLogsReply { lines, ..Default::default() });
    node.run(&["logs", "shop/web.1", "--timestamps", "--tail", "20", "--previous"])
        .matches("logs-timestamps", &[]);
    let request = node.scripts.search.only_request();
    assert_eq!((request.target.as_str(), request.tail), ("shop/web.1", Some(20)));
    assert_eq!(request.tail_scope(), LogTailScope::Instance);
}

#[test]
fn multi_instance_logs_are_prefixed_with_the_instance_name() {
    let mut error = entry(10, 2, "to standard error");
    error.stream = 2;
    let node = node(10, vec![entry(1, 0, "one"), error]);
    node.run(&["logs", "shop"]).matches("logs-several", &[]);
    node.run(&["logs", "shop", "-o", "json"]).matches("logs-json", &[]);
}

#[test]
fn retained_logs_of_a_removed_app_are_readable() {
    let node = Node::start();
    node.scripts.status.fail(Status::not_found("there is no app \"shop\""));
    node.scripts.logs.reply(steps(vec![entry(1, 0, "one"), entry(2, 1, "two")]));
    let run = node.run(&["logs", "shop"]);
    // The second instance is a surprise: names begin with it.
    assert_eq!((run.stdout.as_str(), run.code), ("one\nweb.2 | two\n", Some(0)), "{}", run.stderr);
}

#[test]
fn partial_lines_are_reassembled() {
    let piece = |slot, at, text: &str, partial| LogEntry { partial, ..entry(slot, at, text) };
    let node = node(
        2,
        vec![
            piece(1, 1, "a long ", true),
            piece(2, 2, "in between", false),
            piece(1, 3, "line", false),
            piece(1, 4, "without an end", true),
        ],
    );
    node.run(&["logs", "shop"]).matches("logs-partial", &[]);
}

#[test]
fn since_accepts_a_timestamp_or_a_duration() {
    let node = node(1, vec![]);
    node.scripts.search.answer(SearchLogsReply::default());
    node.run(&["logs", "shop/web.1", "--since", "2001-09-09T01:46:40Z"]);
    let before = now_ms();
    node.run(&["logs", "shop/web.1", "--since", "5m"]);
    let requests = node.scripts.search.requests();
    assert_eq!(requests[0].since_ms, Some(FIXED_MS));
    let since = requests[1].since_ms.expect("a time");
    assert!((before - 300_000..=now_ms() - 300_000).contains(&since));
}

#[test]
fn follow_resumes_after_a_crash_without_lost_or_duplicate_lines() {
    let mut node = Node::start();
    node.scripts.logs.reply(
        [steps(vec![entry(1, 0, "one"), entry(1, 7, "two"), entry(1, 7, "two again")]), vec![Step::Hold]]
            .concat(),
    );

    node.scripts.logs.reply(
        [
            steps(vec![
                entry(1, 0, "one"),
                entry(1, 7, "two"),
                entry(1, 7, "two again"),
                entry(1, 7, "also at 7"),
                entry(1, 9, "three"),
            ]),
            vec![Step::Fail(Status::not_found("there is no app \"shop\" any more"))],
        ]
        .concat(),
    );

    let follow = Following::start(node.command(&["logs", "-f", "shop/web.1"]), node.dir.path());
    assert_eq!(follow.lines(3), ["one", "two", "two again"]);
    node.restart();

    let run = follow.end();
    run.matches("logs-follow-ended", WHILE_AWAY);
    let requests = node.scripts.logs.requests();
    assert_eq!(requests[1].since_ms, Some(FIXED_MS - 10_000));
}

#[test]
fn follow_reconnects_after_node_shutdown_and_ends_with_the_log() {
    let node = Node::start();
    let stops = Step::Fail(Status::unavailable("the node is stopping"));
    node.scripts.logs.reply(vec![Step::Send(entry(1, 0, "one")), stops]);
    node.scripts.logs.reply(steps(vec![entry(1, 1, "two")]));
    node.run(&["logs", "-f", "shop/web.1"]).matches("logs-follow", &[]);
}

#[test]
fn follow_exits_quietly_on_broken_pipe() {
    let lines =
        (0..5000).map(|n| entry(1, n, "a line that is long enough to fill a pipe before long")).collect();
    let node = node(1, lines);
    let mut child = node
        .command(&["logs", "-f", "shop/web.1"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");

    let mut first = String::new();
    BufReader::with_capacity(16, child.stdout.take().expect("piped")).read_line(&mut first).expect("a line");
    let status = eventually("the end", || child.try_wait().expect("waited"));
    assert_eq!(status.code(), Some(0));

    let output = child.wait_with_output().expect("it ended");
    assert_eq!(output.stderr, b"");
}
