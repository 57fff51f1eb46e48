//! The morning after: requests, metrics and events outlast restarts, and `why --since` lists the incidents.

use crate::harness::get_at;
use crate::operations::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

/// The page `work` misbehaves as its query or the variable `MODE` says.
const WORK: &str = r#"#!/bin/sh
case "$MODE$QUERY_STRING" in
    fail*) printf '\033[31mERROR: no price for item %s\n' $$ >&2; printf 'Status: 500\r\n' ;;
    raise*) printf 'ERROR %s\nTraceback (most recent call last):\n  File a.py\nKeyError: a\nINFO other\n' $HTTP_X_REQUEST_ID >&2 ;;
    call*) busybox wget -qO- --header "X-Request-Id: trace-77" http://api.internal/cgi-bin/work?raise >/dev/null ;;
    wait*) sleep 2 ;;
    flood*) busybox yes "INFO $(printf '%0200d' 0)" | busybox head -n 25000 >&2 ;;
    spin*) busybox timeout 4 sh -c 'while :; do :; done' ;;
    grow*) text=x; while :; do text=$text$text; done ;;
esac
printf 'Content-Type: text/plain\r\n\r\ndone'
"#;

fn init(lab: &Lab) -> Host<'_> {
    let command = ["httpd", "-f", "-p", "8080", "-h", "/www"];
    crate::image::busybox_with_scripts(
        &lab.path(""),
        "shop:1",
        &command,
        &[("www/cgi-bin/work", WORK.into())],
    );
    lab.init("")
}

fn get(app: &str, path: &str) {
    get_at("10.77.0.1:80", &format!("{app}.localhost"), path).expect("a response");
}

fn dashboard(host: &Host, page: &str) -> String {
    host.shell(&format!(
        "curl -s --unix-socket {}/api.sock 'http://localhost/ui/{page}'",
        host.data().display()
    ))
}

/// Cuts the power after a clean stop, which also ends the proxy and its memory of requests.
fn reboot<'a>(lab: &'a Lab, mut host: Host<'a>) -> Host<'a> {
    host.stop();
    drop(host);
    let mut host = lab.boot(1);
    host.start("node run");
    host
}

/// Provokes an incident with `count` requests at once, and waits until it is reported. Returns the times around it.
fn provoke(host: &Host, app: &str, query: &str, count: usize) -> (Timestamp, Timestamp) {
    let start = Timestamp::now();
    std::thread::scope(|scope| {
        for _ in 0..count {
            scope.spawn(|| get(app, &format!("/cgi-bin/work?{query}")));
        }
    });
    host.wait_for(&format!("why {app} --since 1h"), "1 incident");
    (start, Timestamp::now())
}

#[test]
#[ignore = "long: just test-full"]
fn six_incidents_are_reported_after_a_reboot_and_a_quiet_app_has_none() {
    with_lab(|lab| {
        let host = init(lab);
        for app in ["quiet", "released", "configured", "hungry"] {
            host.deploy(app, "");
        }
        host.deploy("capped", "cpu_max = '100m'");
        host.deploy("busy", "[[job]]\nname = 'report'\nschedule = '0 0 29 2 *'\ncommand = 'sleep 1'");
        // A backup pauses only an instance that is writing.
        let writer = "httpd -p 8080 -h /www; while :; do echo row; busybox usleep 2000; done >>/data/rows";
        host.deploy("saved", &format!("volumes = ['data:/data']\ncommand = '{writer}'"));
        (0..100).for_each(|_| get("quiet", "/"));

        let mut staged = Vec::new();
        let mut stage = |app: &'static str, query: &str, expected: [&'static str; 3]| {
            let count = if expected[0] == "slow" { 3 } else { 1 };
            staged.push((app, expected, provoke(&host, app, query, count)));
        };
        stage("hungry", "grow", ["crashed", "oom-kill", "out of memory"]);
        host.deploy("released", "[env]\nMODE = 'fail'");
        stage("released", "", ["failing", "deploy", "v2"]);
        host.ok("config set -a configured MODE=wait --deploy");
        stage("configured", "", ["slow", "setting", "MODE"]);
        stage("capped", "spin", ["slow", "cpu-throttling", "CPU limit"]);
        host.ok("job run -a busy report");
        stage("busy", "wait", ["slow", "job", "report"]);
        host.ok("backups set --store store");
        host.wait_for("backups run saved/data", "paused");
        stage("saved", "wait", ["slow", "backup-pause", "paused"]);
        host.wait_for("why saved --since 1h --verbose", "GET /cgi-bin/work");
        assert_contains(&host.ok("why quiet --since 1h"), "no incidents");

        let host = reboot(lab, host);
        for (app, [symptom, kind, words], (start, end)) in staged {
            let report = host.json(&format!("why {app} --since 12h"));
            let incident = &report["incidents"][0];
            let time = |name: &str| incident["period"][name].as_str().unwrap().parse::<Timestamp>().unwrap();
            // Periods are rounded to 15 seconds, by the time of the last tick.
            assert!(
                (start - SignedDuration::from_secs(30)..=end).contains(&time("from")),
                "{start}: {report}"
            );
            assert_contains(&incident["symptoms"].to_string(), symptom);

            let marks = incident["coincided"].as_array().unwrap();
            let is_staged =
                |mark: &Value| mark["kind"] == kind && mark["message"].to_string().contains(words);
            assert!(marks.iter().any(is_staged), "{report}");
            let expected = [kind, "deploy", "alert", "volume", "node", "node-busy"];
            assert!(marks.iter().all(|mark| expected.iter().any(|kind| mark["kind"] == *kind)), "{report}");
            assert!(app == "hungry" || incident["paths"][0]["path"] == "/cgi-bin/work", "{report}");
        }

        // The reboot itself may count as downtime.
        let quiet = host.json("why quiet --since 12h");
        assert_eq!(quiet["requests"], 100);
        assert!(
            quiet["incidents"]
                .as_array()
                .unwrap()
                .iter()
                .all(|it| it["symptoms"] == serde_json::json!(["down"])),
            "{quiet}"
        );

        assert_contains(&host.ok("why hungry"), "OOM kill");
        assert_contains(&host.ok("why released"), "1 of 1 request failed with a 5xx status");
        wait_for_text("data-kind=\"oom-kill\"", || dashboard(&host, "apps/hungry?range=7d"));
        wait_for_text("1 failed", || dashboard(&host, "apps/released?tab=incidents"));
        wait_for_text("GET /cgi-bin/work?*", || dashboard(&host, "apps/busy?tab=requests"));
        wait_for_text("Disk, peak", || dashboard(&host, "nodes/m1"));
    });
}

#[test]
fn history_follows_a_rename_and_a_later_app_of_the_name_has_none() {
    with_lab(|lab| {
        let host = init(lab);
        host.deploy("shop", "");
        provoke(&host, "shop", "fail=1&token=hunter2&aHVudGVy==", 1);
        host.wait_for("why shop --since 1h", "GET /cgi-bin/work: 1 failed");
        assert_eq!(host.ok("logs shop --access --since 1h").lines().count(), 1);
        host.ok("app rename shop store");

        let host = reboot(lab, host);
        let request = host.json("logs store --access --grep work");
        assert_eq!(request["path"], "/cgi-bin/work?fail=*&token=*&*");
        assert_eq!(request["release"], 1);
        assert!(request["instance"].is_u64() && request["response_ms"].is_f64(), "{request}");
        assert_contains(&host.ok("why store --since 1h --verbose"), "GET /cgi-bin/work: 1 failed");
        assert_eq!(host.ok("events store --since 1h").matches(" deployed ").count(), 1);
        assert!(!host.ok(&format!("events store --since {}", Timestamp::now())).contains(" deployed "));

        host.ok("app rm store --yes");
        host.deploy("shop", "");
        assert_eq!(host.ok("logs shop --access --since 1h"), "");
        assert_contains(&host.ok("why shop --since 1h"), "(requests: 0, 5xx: 0)");
        assert!(!host.ok("events shop --since 1h").contains("renamed"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn power_cut_of_the_only_server_is_an_incident() {
    with_lab(|lab| {
        let host = init(lab);
        host.deploy("shop", "");
        drop(host);
        // The length of the outage. One of under three seconds is not reported.
        std::thread::sleep(std::time::Duration::from_secs(5));

        let mut host = lab.boot(1);
        host.start("node run");
        host.wait_for("why shop --since 1h --verbose", "power cut");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn power_cut_is_an_incident_when_servers_start_before_they_know_the_time() {
    with_lab(|lab| {
        let first = init(lab);
        let second = lab.join(2, &first, "");
        first.deploy("shop", "");
        drop((first, second));
        std::thread::sleep(std::time::Duration::from_secs(15));

        // Unlike a single server, two need an election before they compare their clocks.
        let mut hosts = [lab.boot(1), lab.boot(2)];
        hosts.iter_mut().for_each(|host| host.spawn("node run"));
        hosts[0].wait_for("why shop --since 1h --verbose", "power cut");
        let report = hosts[0].ok("why shop --since 1h --verbose");
        let (_, length) = report.split_once("down for up to ").unwrap();
        let seconds: f64 = length.split(' ').next().unwrap().parse().unwrap();
        assert!(seconds >= 10.0, "{report}");
    });
}

#[test]
fn new_server_answers_for_the_time_before_it_joined() {
    with_lab(|lab| {
        let first = init(lab);
        first.deploy("shop", "");
        provoke(&first, "shop", "fail", 1);

        let second = lab.join(2, &first, "");
        second.wait_for("why shop --since 1h --verbose", "GET /cgi-bin/work: 1 failed");
    });
}

#[test]
fn stopped_dependency_and_failed_job_are_found_without_naming_an_app() {
    with_lab(|lab| {
        let host = init(lab);
        host.deploy("prices", "");
        host.deploy("shop", "[env]\nPRICES = 'http://prices.internal'");
        host.deploy(
            "mail",
            "[[job]]\nname = 'send'\nschedule = '0 0 29 2 *'\ncommand = 'echo no relay; exit 3'",
        );
        host.ok("job run -a mail send --detach");
        host.ok("app stop prices");
        provoke(&host, "shop", "fail", 1);
        host.wait_for("why --all --since 1h --verbose", "send: run 1 failed");

        let report = host.json("why --all --since 1h");
        let of =
            |app: &str| report["incidents"].as_array().unwrap().iter().find(|it| it["app"] == app).unwrap();
        assert_eq!(of("shop")["coincided"][0]["message"], "prices: app stopped", "{report}");
        assert_eq!(of("shop")["coincided"][0]["by"], "operator", "{report}");
        assert!(["at", "kind"].iter().all(|field| of("shop")["coincided"][0][field].is_string()), "{report}");
        let quoted = of("shop")["new_lines"][0]["text"].as_str().unwrap_or_default();
        assert!(quoted.starts_with("ERROR: no price for item "), "{report}");
        assert_eq!(of("mail")["last_lines"][0], "no relay", "{report}");
        assert!(!of("mail").to_string().contains("prices"), "{report}");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn error_in_the_middle_of_a_flood_is_quoted() {
    with_lab(|lab| {
        let host = init(lab);
        host.deploy("shop", "");
        // Each writes 5 MB. Together they are more than a search from either end covers.
        let flood = || (0..24).for_each(|_| get("shop", "/cgi-bin/work?flood"));
        flood();
        (0..60).for_each(|_| get("shop", "/cgi-bin/work?fail"));
        flood();
        host.wait_for("why shop --since 1h --verbose", "shop ERROR: no price for item");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn request_is_followed_through_apps_and_a_repeating_error_is_an_incident() {
    with_lab(|lab| {
        let host = init(lab);
        host.deploy("api", "");
        host.deploy("shop", "");
        get("shop", "/cgi-bin/work?call");
        host.wait_for("logs --request trace-77", "| shop GET api.internal/cgi-bin/work");
        let lines = host.ok("logs --request trace-77");
        assert_contains(&lines, "api/web.1 | KeyError: a");
        assert!(!lines.contains("INFO other"), "{lines}");
        assert_contains(&host.ok("why api --since 1h"), "no incidents");

        // An error is new only after a quiet time.
        std::thread::sleep(std::time::Duration::from_secs(12));
        for _ in 0..8 {
            get("api", "/cgi-bin/work?raise");
        }
        host.wait_for("why api --since 1h", "web logged a new error");
    });
}
