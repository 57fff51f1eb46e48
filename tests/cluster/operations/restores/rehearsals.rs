//! Copies of a cluster: rehearsals, backup files, and rebuilds as of an earlier time.

use crate::operations::lab::{Host, assert_contains, wait_for_text, with_lab};

const FROM_STORE: &str = "cluster restore --from store --recovery-key-file key";

/// Gives `server` the app `db` with the page `real`, and backs both up.
fn fill(server: &Host) {
    server.deploy("db", "volumes = ['data:/www']");
    write_page(server, "real");
    server.ok("backups set --store store");
    server.wait_for("backups show", "db/data.1 ok");
    server.wait_for("backups show", "cluster ok");
}

fn write_page(host: &Host, text: &str) {
    host.ok(&format!("exec db/web.1 -- sh -c 'echo {text} >/www/rows'"));
}

#[test]
fn rehearsal_only_reads_the_store_and_holds_no_address_until_it_takes_over() {
    with_lab(|lab| {
        let server = lab.init("");
        server.ok("ingress address add 10.77.0.100");
        server.ok("alert receiver add pager --webhook http://127.0.0.1:9/hook");
        fill(&server);
        drop(server);

        let mut copy = lab.boot(2);
        // Directories too, whose times would show a lock that came and went.
        let files = |host: &Host| host.shell("find store -printf '%p %s %T@\\n' | sort");
        let before = files(&copy);
        copy.start(&format!("{FROM_STORE} --read-only"));
        assert_eq!(copy.page("db", "/rows"), "real\n");

        write_page(&copy, "test");
        for command in ["backups verify", "backups drill db", "backups restore db"] {
            copy.ok(command);
        }
        assert_eq!(copy.page("db", "/rows"), "real\n");
        for command in ["backups set", "backups run", "alert test pager", "ingress address add 10.77.0.101"] {
            assert_contains(&copy.fails(command), "is a rehearsal");
        }
        assert_contains(&copy.ok("cluster show"), "is a rehearsal");
        assert!(!copy.shell("ip addr").contains("10.77.0.100"));
        assert_eq!(files(&copy), before);

        copy.ok("backups set --take-over");
        wait_for_text("10.77.0.100", || copy.shell("ip addr"));
        copy.ok("backups run db");
    });
}

#[test]
fn apps_of_a_rehearsal_reach_only_allowed_networks_and_a_cache_starts_empty() {
    with_lab(|lab| {
        let _outside = std::net::TcpListener::bind("10.77.0.254:25").unwrap();
        let server = lab.init("");
        server.deploy("db", "volumes = ['data:/www', { name = 'cache', path = '/cache', backup = false }]");
        write_page(&server, "real");
        server.ok("backups set --store store");
        server.ok("backups run");
        drop(server);

        let mut copy = lab.boot(2);
        assert_contains(&copy.start(&format!("{FROM_STORE} --read-only")), "db/cache.1 starts empty");
        assert_eq!(copy.page("db", "/rows"), "real\n");

        let probe = "sh -c 'nc -w 5 10.77.0.254 25 -e true && echo is open || echo is closed'";
        let in_instance = format!("exec db/web.1 -- {probe}");
        assert_contains(&copy.ok(&in_instance), "is closed");
        assert_contains(&copy.ok(&format!("run -a db -- {probe}")), "is closed");

        copy.ok("network group set rehearsal 0.0.0.0/0");
        copy.wait_for(&in_instance, "is open");
        copy.ok("network group rm rehearsal");
        copy.wait_for(&in_instance, "is closed");
        copy.ok("backups set --take-over");
        copy.wait_for(&in_instance, "is open");
    });
}

#[test]
fn cluster_takes_a_living_owners_store_only_if_told_and_its_backups_are_skipped_once_that_is_taken_back() {
    with_lab(|lab| {
        let server = lab.init("");
        fill(&server);
        server.ok("backups export all.backup --with-images --with-volumes");

        let mut copy = lab.boot(2);
        for command in ["cluster restore all.backup --recovery-key-file key", FROM_STORE] {
            let refusal = copy.try_start(command);
            assert!(refusal.contains("add --read-only") && refusal.contains("or --take-over"), "{refusal}");
            assert!(!copy.data().exists(), "nothing is created");
        }
        server.ok("backups run db");

        copy.start("cluster restore all.backup --recovery-key-file key --take-over");
        copy.page("db", "/rows");
        write_page(&copy, "test");
        copy.ok("backups run db");
        drop(copy);

        server.fails("backups verify");
        server.ok("backups set --take-over");
        server.wait_for("backups ls db", "from another copy");
        write_page(&server, "unsaved");
        server.ok("backups restore db");
        assert_eq!(server.page("db", "/rows"), "real\n");
    });
}

#[test]
fn rebuild_goes_back_before_an_app_was_removed_and_gives_its_successor_none_of_its_data() {
    with_lab(|lab| {
        let server = lab.init("");
        fill(&server);
        let before = server.shell("date -u +%FT%T.%3NZ");

        server.ok("app rm db --volumes --yes");
        server.wait_for("backups show", "db/data.1 deleted");
        server.deploy("db", "volumes = ['data:/www']");
        server.wait_for("backups show", "db/data.1 ok");
        server.ok("backups run --cluster");
        drop(server);

        let mut newest = lab.boot(2);
        newest.start(&format!("{FROM_STORE} --read-only"));
        newest.wait_for("exec db/web.1 -- sh -c 'test -e /www/rows || echo absent'", "absent");
        drop(newest);

        let mut earlier = lab.boot(3);
        assert_contains(&earlier.try_start(&format!("{FROM_STORE} --at 2001-01-01")), "its oldest is from");
        earlier.start(&format!("{FROM_STORE} --take-over --at {}", before.trim()));
        assert_eq!(earlier.page("db", "/rows"), "real\n");
    });
}

#[test]
fn rehearsal_catches_up_before_its_promotion_and_an_old_store_is_only_read() {
    with_lab(|lab| {
        let server = lab.init("");
        fill(&server);
        server.ok("backups run --cluster");
        let mut copy = lab.boot(2);
        copy.start(&format!("{FROM_STORE} --read-only"));
        assert_eq!(copy.page("db", "/rows"), "real\n");
        write_page(&server, "later");
        server.ok("tenant add late");
        server.ok("backups run");
        drop(server);

        assert_contains(&copy.fails("backups set --take-over"), "volume db/data.1 has a newer backup");
        copy.ok("backups restore db");
        assert_eq!(copy.page("db", "/rows"), "later\n");
        let refusal = copy.fails("backups set --take-over");
        assert!(
            refusal.contains("settings have a newer backup") && !refusal.contains("db/data"),
            "{refusal}"
        );

        copy.ok("backups set --take-over --accept-data-loss --store next --new-key");
        write_page(&copy, "newest");
        copy.ok("backups run db");
        let untouched =
            || copy.ok("backups password") + &copy.shell("find store -printf '%p %s %T@\\n' | sort");
        let before = untouched();
        assert_contains(&copy.fails("backups ls --from nowhere"), "nowhere");
        assert_contains(&copy.ok("backups ls db --from store"), "db/data.1");
        copy.ok("backups restore db --from store");
        assert_eq!(copy.page("db", "/rows"), "later\n");
        assert_eq!(untouched(), before);
    });
}
