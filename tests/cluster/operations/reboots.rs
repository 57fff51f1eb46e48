//! `node reboot`, and its wait for jobs, which `upgrade` shares. The nodes' reboot command only creates a file,
//! after which the test restarts the lab's host.

use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::harness::{Node, on_own_network, wait_for};
use crate::postgres_image;
use crate::stage::SOON;
use std::fs;
use std::time::Duration;

/// Runs a node in the background, and returns once it has done as much as it can alone.
fn start(host: &Host, number: u8, arguments: &str) {
    host.shell(&format!(
        "rm -f d{number}.log; NODECTL_REBOOT_COMMAND='echo m{number} >>order; echo m{number} >reboot' \
         \"$NODECTL\" {arguments} --data-dir d{number} >d{number}.log 2>&1 &"
    ));
    wait_for_text("ready: ", || host.log());
}

fn read(lab: &Lab, file: &str) -> String {
    fs::read_to_string(lab.path(file)).unwrap_or_default()
}

/// Waits for a node's reboot command, and returns its host's number.
fn await_request(lab: &Lab) -> u8 {
    let name = wait_for("a reboot", 3 * SOON, || {
        std::thread::sleep(Duration::from_millis(200));
        Some(read(lab, "reboot")).filter(|name| name.ends_with('\n')).ok_or_else(|| read(lab, "out"))
    });
    fs::remove_file(lab.path("reboot")).unwrap();
    name.trim()[1..].parse().unwrap()
}

fn reboot<'a>(lab: &'a Lab, host: Host<'a>, number: u8) -> Host<'a> {
    drop(host);
    let host = lab.boot(number);
    start(&host, number, "node run");
    host
}

#[test]
fn node_of_nodectl_dev_never_reboots() {
    on_own_network(|| {
        let output = Node::start().run(&["node", "reboot", "--all"]);
        assert!(!output.status.success());
        assert_contains(&crate::harness::text(&output.stderr), "never reboots its machine");
    });
}

#[test]
fn reboot_of_the_own_machine_waits_for_a_job_and_leaves_no_cordon() {
    with_lab(|lab| {
        let host = lab.boot(1);
        start(&host, 1, "init --recovery-key-file key");
        host.ok("image load image.tar");
        host.deploy("shop", "[[job]]\nname = 'report'\ncommand = 'sleep 900'\nmemory = '32MB'");
        host.ok("job run shop/report --detach");
        host.wait_for("job history shop/report", "running");

        let refusal = host.fails("node reboot m1 --job-timeout 1s");
        assert_contains(&refusal, "still runs job shop/report");
        assert!(!host.ok("node ls").contains("cordoned"));

        host.shell("\"$NODECTL\" node reboot --all >out 2>&1 &");
        wait_for_text("waiting for job shop/report", || read(lab, "out"));
        assert_eq!(read(lab, "order"), "");
        host.ok("job stop shop/report");
        assert_eq!(await_request(lab), 1);
        wait_for_text("0 rebooted; m1 is rebooting now", || read(lab, "out"));
        assert_contains(&host.ok("node ls"), "cordoned");

        let host = reboot(lab, host, 1);
        wait_for_text("false", || host.ok("node ls").contains("cordoned").to_string());
    });
}

#[test]
fn only_instance_moves_before_a_reboot_and_a_node_that_does_not_reboot_serves_again() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.boot(2);
        start(&worker, 2, &format!("join 10.77.0.1 --token {}", server.token("worker")));
        server.ok("node cordon m1");
        server.deploy("shop", "");
        server.ok("node uncordon m1");

        server.shell("\"$NODECTL\" node reboot m2 --timeout 30s >out 2>&1 &");
        assert_eq!(await_request(lab), 2);
        let status = server.ok("status shop");
        assert!(status.contains(" m1 ") && !status.contains(" m2 "), "{status}");
        assert_contains(&server.ok("node ls"), "stopping");

        server
            .shell("\"$NODECTL\" operation cancel $(\"$NODECTL\" operation ls | awk 'NR == 2 { print $1 }')");
        wait_for_text("false", || server.ok("node ls").contains("stopping").to_string());
        worker.page("shop", "/.well-known/nodectl/health");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn upgrade_waits_for_a_running_job() {
    with_lab(|lab| {
        let host = lab.boot(1);
        host.shell("cp \"$NODECTL\" installed; cp installed new; echo >>new; ./installed init --data-dir d1 >d1.log 2>&1 &");
        wait_for_text("ready: ", || host.log());
        host.ok("image load image.tar");
        host.deploy("shop", "[[job]]\nname = 'report'\ncommand = 'sleep 900'\nmemory = '32MB'");
        host.ok("job run shop/report --detach");
        host.wait_for("job history shop/report", "running");

        let output = host.fails("cluster upgrade new --job-timeout 1s");
        assert_contains(&output, "halted before m1, which still runs job shop/report");
        assert!(!output.contains("restarting") && !host.ok("node ls").contains("cordoned"), "{output}");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn machines_reboot_in_turn_after_switchovers_until_one_does_not_return() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let mut hosts = [Some(lab.boot(1)), Some(lab.boot(2)), Some(lab.boot(3))];
        let first = hosts[0].as_ref().unwrap();
        start(first, 1, "init --recovery-key-file key");
        for number in [2, 3] {
            let join = format!("join 10.77.0.1 --token {}", first.token("server"));
            start(hosts[usize::from(number) - 1].as_ref().unwrap(), number, &join);
        }

        let laptop = lab.boot(4);
        let remote = |command: &str| laptop.shell(&format!("unset NODECTL_ADDR; \"$NODECTL\" {command}"));
        remote(&format!("login 10.77.0.1 --token {}", first.token("operator")));
        remote(&format!("image load {}", image.display()));
        remote(&format!("db add postgres main --image {} --memory 200MB --members 3", postgres_image::TAG));
        remote("node cordon m2");
        remote("node reboot --all >out 2>&1 &");

        for done in 1..=3 {
            let number = await_request(lab);
            assert_eq!(read(lab, "order").lines().count(), done);
            let database: serde_json::Value = serde_json::from_str(&remote("db show main -o json")).unwrap();
            let primary = database["members"].as_array().unwrap().iter().find(|it| it["role"] == "primary");
            assert_ne!(primary.unwrap()["node"].as_str().unwrap(), format!("m{number}"));

            let host = &mut hosts[usize::from(number) - 1];
            *host = Some(reboot(lab, host.take().unwrap(), number));
        }
        wait_for_text("3 rebooted", || read(lab, "out"));
        assert_eq!(remote("node ls | grep cordoned | cut -c -2"), "m2\n");

        remote("app stop main");
        remote("node reboot --all --timeout 5s >out 2>&1 &");
        let number = await_request(lab);
        hosts[usize::from(number) - 1] = None;
        wait_for_text(&format!("halted: m{number} did not come back"), || read(lab, "out"));
        assert_eq!(read(lab, "order").lines().count(), 4);
    });
}
