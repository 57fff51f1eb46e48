//! A database keeps its name, passwords, users and settings through upgrades, restores and rebuilds.

use super::interruptions::ENDLESS_COPY;
use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::harness::wait_for;
use crate::postgres_image::{self, TAG};
use std::fs;
use std::path::Path;
use std::time::Duration;

const ROWS: &str = "select array_agg(n order by n) from rows";
const REBUILD: &str = "cluster restore --from store --recovery-key-file key --take-over";

fn query(host: &Host, database: &str, sql: &str) -> String {
    host.ok(&format!("db connect {database} -Atc '{sql}'")).trim().to_owned()
}

fn from_shop(url: &str, sql: &str) -> String {
    format!("exec shop -- sh -c 'psql \"{url}\" -Atc \"{sql}\"'")
}

/// Creates `main` with the row 1, and the app `shop`, whose manifest names it.
fn create(lab: &Lab, host: &Host, image: &Path) {
    host.ok("backups set --store store");
    host.ok(&format!("image load {}", image.display()));
    host.ok(&format!("db add postgres main --image {TAG} --memory 128MB"));
    query(host, "main", "create table rows as select 1 as n");

    let manifest = format!(
        "app = 'shop'\nimage = '{TAG}'\ndatabases = ['main']\n[process.idle]\nmemory = '32MB'\n\
         command = 'trap exit TERM; sleep 1000 & wait'\n"
    );
    fs::write(lab.path("shop.toml"), manifest).unwrap();
    host.ok("deploy -f shop.toml");
    await_backup(host, "main");
}

pub fn await_backup(host: &Host, database: &str) {
    wait_for("a base backup", 300, || {
        let status = host.ok(&format!("db show {database}"));
        std::thread::sleep(Duration::from_millis(250));
        if status.contains("restorable from") { Ok(()) } else { Err(status) }
    });
}

#[test]
fn database_keeps_its_urls_through_an_upgrade_and_a_restore_to_a_time_before_it() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        // A standalone node does not spend time on backups of its images.
        let mut host = lab.boot(1);
        host.start("dev");
        create(lab, &host, &image);
        let user = host.json("db user add main ann")["url"].as_str().unwrap().to_owned();
        host.ok("db set main work_mem=7MB");
        let before = query(&host, "main", "select now()");
        host.ok("db set main work_mem=8MB");
        query(&host, "main", "insert into rows values (2)");
        let seen_at = |url: &str| host.ok(&from_shop(url, ROWS)) + &host.ok(&from_shop(url, "show work_mem"));

        let upgrade = format!("db upgrade main --image {TAG} --keep-name");
        assert_contains(&host.fails(&format!("{upgrade} --previous shop")), "an app is named shop");
        assert_contains(&host.ok(&upgrade), "its previous data is the database main-old");
        host.ok(&from_shop("$DATABASE_URL", "insert into rows values (3)"));
        assert_eq!(seen_at(&user), "{1,2,3}\n8MB\n");
        assert_eq!(query(&host, "main-old", ROWS), "{1,2}");

        assert_contains(&host.fails("db restore main --keep-name --at 2020-01-01"), "it can be from");
        host.ok(&format!("db restore main --keep-name --at '{before}'"));
        assert_eq!(seen_at("$DATABASE_URL"), "{1}\n8MB\n");
        assert_eq!(seen_at(&user), "{1}\n8MB\n");
        assert_eq!(query(&host, "main-old-2", ROWS), "{1,2,3}");
        assert_contains(&host.ok("db ls"), "(previous data of main)");

        // One copy runs while the user is removed, and the other starts afterwards.
        let in_copy =
            |name: &str| from_shop(&user.replace("main.internal", &format!("{name}.internal")), ROWS);
        assert_eq!(host.ok(&in_copy("main-old")), "{1,2}\n");
        host.ok("app stop main-old-2");
        host.ok("db user rm main ann");
        host.wait_for_error(&in_copy("main-old"), "password authentication failed");
        host.ok("app start main-old-2");
        host.wait_for("db connect main-old-2 -Atc 'select count(*) from rows'", "3");
        host.wait_for_error(&in_copy("main-old-2"), "password authentication failed");

        let as_app = from_shop("$(echo $DATABASE_URL | sed s/main.internal/main-old.internal/)", ROWS);
        assert_contains(&host.fails(&as_app), "password authentication failed");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_three_members_are_upgraded_and_restored_and_still_switch_over() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        let _others = [2, 3].map(|number| lab.join(number, &host, ""));
        create(lab, &host, &image);

        for (row, command) in
            [(2, format!("db upgrade main --image {TAG}")), (3, "db restore main".to_owned())]
        {
            await_backup(&host, "main");
            let is_restore = command.contains("restore");
            if is_restore {
                host.ok("node cordon m3");
            }
            let output = host.ok(&format!("{command} --keep-name 2>&1"));
            assert_eq!(output.contains("no failover"), is_restore, "{output}");
            host.ok("node uncordon m3");
            host.ok("db rm main-old --purge");
            host.wait_for("db ls", "ready 3/3");
            host.ok("db switchover main");
            host.ok(&from_shop("$DATABASE_URL", &format!("insert into rows values ({row})")));
        }
        assert_eq!(query(&host, "main", ROWS), "{1,2,3}");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_rebuild_agrees_on_the_password_even_if_its_state_is_older_than_the_data() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        create(lab, &host, &image);
        host.ok("backups run");
        host.shell("cp -a store/cluster earlier");
        let old_url = host.ok("db url main");
        let states = || host.json("backups show")["cluster"]["count"].as_u64();
        let known = states();

        host.ok("app stop shop");
        host.ok("db password main");
        let new_url = host.ok("db url main");
        wait_for_text("true", || (states() > known).to_string());
        host.ok("db backups main");
        drop(host);

        for (number, url) in [(2, new_url), (3, old_url)] {
            let mut copy = lab.boot(number);
            copy.start(&format!("{REBUILD} --read-only"));
            copy.ok("app start shop");
            copy.wait_for(&from_shop("$DATABASE_URL", ROWS), "{1}");
            assert_eq!(copy.ok("db url main"), url);
            copy.shell("rm -r store/cluster; cp -a earlier store/cluster");
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_rehearsal_and_rebuild_leave_an_interrupted_upgrade_to_a_person() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        create(lab, &host, &image);
        host.ok(&format!("db connect main -c \"{ENDLESS_COPY}\""));
        host.shell(&format!("\"$NODECTL\" db upgrade main --image {TAG} --keep-name >out 2>&1 &"));
        host.wait_for("operation ls", "copy-data");
        host.ok("db backups main");
        host.ok("backups run --cluster");
        drop(host);

        for (number, flags) in [(2, "--read-only"), (3, "")] {
            let mut copy = lab.boot(number);
            copy.start(&format!("{REBUILD} {flags}"));
            copy.wait_for(&format!("db connect main --superuser -Atc '{ROWS}'"), "{1}");
            let operation = copy.json("operation ls")["operations"][0].clone();
            assert_eq!(operation["state"], "blocked");
            assert_contains(&operation.to_string(), "the cluster was restored during the operation");
            assert_contains(&copy.ok("db ls"), "main-old");

            let resumed = copy.ok(&format!("operation resume {} 2>&1 || true", operation["id"]));
            assert_contains(&resumed, "undone");
            copy.wait_for(&from_shop("$DATABASE_URL", ROWS), "{1}");
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_database_of_a_rehearsal_catches_up_and_is_later_restored_from_its_old_store() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        create(lab, &host, &image);
        let user = host.json("db user add main ann")["url"].as_str().unwrap().to_owned();
        host.ok("db backups main");
        host.ok("backups run");
        let mut copy = lab.boot(2);
        copy.start(&format!("{REBUILD} --read-only"));
        copy.wait_for(&from_shop("$DATABASE_URL", ROWS), "{1}");
        query(&host, "main", "insert into rows values (2)");
        host.ok("db backups main");
        drop(host);

        assert_contains(&copy.fails("backups set --take-over"), "database main has newer backups");
        copy.ok("db restore main --keep-name");
        copy.ok("backups set --take-over");
        assert_eq!(copy.ok(&from_shop("$DATABASE_URL", ROWS)), "{1,2}\n");

        // The promoted database has a new archive, which is useless without its base backup.
        await_backup(&copy, "main");
        copy.ok("backups set --store next --new-key");
        query(&copy, "main", "insert into rows values (3)");
        assert_contains(&copy.ok("db backups main --from store"), "RESTORABLE FROM");
        copy.ok("db restore main --from store --name rescue");
        assert_eq!(query(&copy, "rescue", ROWS), "{1,2}");
        let url = user.replace("main.internal", "127.0.0.1");
        assert_eq!(copy.ok(&format!("exec rescue -- psql '{url}' -Atc 'select session_user'")), "ann\n");
    });
}
