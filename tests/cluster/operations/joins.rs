//! Joins that nobody watches, and the roles that they lead to.

use super::lab::{assert_contains, wait_for_text, with_lab};

#[test]
fn join_keeps_its_token_on_a_full_disk_waits_for_its_server_and_names_ignored_options() {
    with_lab(|lab| {
        let mut first = lab.init("");
        let token = first.json("user token add --kind worker --uses 1");
        let join = format!("join 10.77.0.1 --no-run --token {}", token["token"].as_str().expect("a token"));

        let mut second = lab.boot(2);
        for options in ["ro", "size=8k", "nr_inodes=4"] {
            second.shell(&format!("mkdir -p d2; mount -n -t tmpfs -o {options} none d2"));
            assert_contains(&second.fails(&format!("{join} --data-dir d2")), "the token was not used");
            second.shell("umount -n d2");
        }
        assert!(!first.ok("node ls").contains("m2"));

        first.stop();
        let impatient =
            second.shell(&format!("! NODECTL_JOIN_WAIT=1s \"$NODECTL\" {join} --data-dir d2 2>&1"));
        assert_contains(&impatient, "gave up after 1 s");
        second.spawn(&join);
        wait_for_text("retrying for up to 60 s", || second.log());
        first.start("node run");
        assert_contains(&second.wait_for_exit(), "enrolled");

        let repeat = |flags: &str| second.ok(&format!("{join} --data-dir d2 {flags} 2>&1"));
        assert!(!repeat("").contains("warning"));
        for flag in ["--zone east", "--pool gpu", "--label disk=ssd"] {
            assert_contains(&repeat(flag), &format!("warning: {flag} is not applied"));
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn standby_takes_the_vote_of_a_removed_server_and_keeps_its_instance() {
    with_lab(|lab| {
        let first = lab.init("");
        let mut servers: Vec<_> = (2..=5).map(|number| lab.join(number, &first, "")).collect();
        let worker = lab.join(6, &first, "--worker");
        let standby = lab.join(7, &first, "");
        assert_contains(&standby.log(), "is worker");
        first.deploy("shop", "where = { zone = 'z7' }");
        first.ok("exec shop/web -- sh -c 'echo kept >/www/marker'");

        drop(servers.pop());
        first.wait_for("node ls", "m5 down");
        first.ok("node rm m5");
        wait_for_text("is voter 5 of 5", || standby.log());
        assert_eq!(standby.page("shop", "/marker"), "kept\n");
        assert!(!worker.data().join("raft").exists());

        // Three voters are left, so every change needs the new one.
        servers.truncate(1);
        standby.wait_for("node ls", "m4 down");
        standby.ok("tenant add after");
    });
}
