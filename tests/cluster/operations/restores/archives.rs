//! Backups of Postgres databases: restores, forks and rehearsals, and the loss of a primary and of the cluster.

use crate::harness::wait_for;
use crate::operations::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::postgres_image::{self, TAG};
use std::fs;
use std::path::Path;

const ROWS: &str = "select string_agg(n::text, chr(32) order by n) from rows";

fn query(host: &Host, database: &str, sql: &str) -> String {
    host.ok(&format!("db connect {database} -Atc '{sql}'")).trim().to_owned()
}

/// Creates `main` with the row 1, and waits for its first backup and for the cluster's that follows it.
fn create(host: &Host, image: &Path) {
    host.ok(&format!("image load {}", image.display()));
    host.ok("backups set --store store");
    host.wait_for("backups show", "cluster ok");
    host.ok(&format!("db add postgres main --image {TAG} --memory 200MB"));
    query(host, "main", "create table rows as select 1 as n");
    wait_for("the first base backup", 300, || {
        let status = host.ok("db show main");
        std::thread::sleep(std::time::Duration::from_millis(250));
        if status.contains("restorable from") { Ok(()) } else { Err(status) }
    });

    // It includes the image of Postgres.
    wait_for("the second backup of the cluster", 300, || {
        let status = host.json("backups show");
        if status["cluster"]["count"].as_u64() > Some(1) { Ok(()) } else { Err(status.to_string()) }
    });
}

/// The manifest of an app whose release command runs `sql` on `main`, after a rehearsal.
fn write_manifest(lab: &Lab, sql: &str) {
    let manifest = format!(
        "app = 'shop'\nimage = '{TAG}'\ndatabases = ['main']\n[process.idle]\ncommand = ['sleep', '600']\n\
         memory = '32MB'\nstop = {{ grace = '1s' }}\n[deploy]\nrehearse = true\n\
         release_command = ['sh', '-c', 'psql \"$DATABASE_URL\" -c \"{sql}\"']\n"
    );
    fs::write(lab.path("shop.toml"), manifest).expect("written");
}

#[test]
fn database_is_forked_rehearsed_and_restored_after_its_removal() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        create(&host, &image);
        let before = query(&host, "main", "select now()");

        host.ok("db fork main staging");
        query(&host, "staging", "insert into rows values (7)");
        assert_eq!(query(&host, "staging", ROWS), "1 7");
        assert_ne!(host.ok("db url staging --host db"), host.ok("db url main --host db"));
        host.ok("db rm staging --purge");

        write_manifest(lab, "insert into rows values (9); commit; select broken");
        assert_contains(&host.fails("deploy -f shop.toml"), "column \"broken\" does not exist");
        write_manifest(lab, "insert into rows values (2)");
        host.ok("deploy -f shop.toml");
        assert_eq!(query(&host, "main", ROWS), "1 2");
        wait_for_text("false", || host.ok("db ls").contains("rehearsal").to_string());

        host.ok("app rm shop");
        host.ok("db rm main --purge");
        host.ok(&format!("db restore main --at '{before}' --name rescue"));
        assert_eq!(query(&host, "rescue", ROWS), "1");
        host.ok("db restore main");
        assert_eq!(query(&host, "main", ROWS), "1 2");
        assert_contains(&host.fails("db restore main --at 2020-01-01 --name old"), "it can be from");
        assert_contains(&host.fails("db backups main --delete"), "remove it first");
    });
}

/// A relay that stands for a connection pool.
const POOL: &str = "
    app = 'pool'
    image = 'shop:1'
    process.relay = { port = 6432, memory = '32MB', init = true, command = 'exec nc -ll -p 6432 -e nc main.internal 5432' }
    tcp = [{ process = 'relay', port = 6432 }]
";

/// Each step records its name in the output if it gets through.
const EVERY_WAY: &str = r#"
    psql "$POOL_URL" -c 'delete from rows' && echo REACHED pool
    timeout 5 wget -qO- http://shop.internal/ && echo REACHED own-app
    timeout 5 wget -qO- http://search.test/ && echo REACHED public-host
    for node in 1 2; do timeout 5 wget -qO- --header 'Host: search.test' http://10.77.0.$node/ && echo REACHED node; done
    timeout 5 wget -qO /dev/null http://granted.internal/ && echo GRANTED
    nc -w 5 10.77.0.254 7000 && echo OUTSIDE
    exit 1
"#;

#[test]
fn rehearsal_reaches_only_its_forks_its_grants_and_the_outside() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let outside = std::net::TcpListener::bind("10.77.0.254:7000").expect("bound");
        std::thread::spawn(move || outside.incoming().for_each(drop));
        let host = lab.init("");
        create(&host, &image);
        let _second = lab.join(2, &host, "");

        let web = "image = 'shop:1'\nprocess.web = { port = 8080, memory = '32MB' }";
        let search = format!("app = 'search'\n{web}\nroute = [{{ host = 'search.test' }}]");
        for manifest in [POOL, &search, &format!("app = 'granted'\n{web}"), &format!("app = 'shop'\n{web}")] {
            fs::write(lab.path("app.toml"), manifest).expect("written");
            host.ok("deploy -f app.toml");
        }
        let url = host.ok("db url main").trim().replace("main.internal:5432", "pool.internal:6432");
        fs::write(lab.path("url"), url).expect("written");
        host.ok("secret set pool-url < url");

        let manifest = format!(
            "app = 'shop'\nimage = '{TAG}'\ndatabases = ['main']\ndepends_on = ['pool', 'search']\n\
             env.POOL_URL = {{ secret = 'pool-url' }}\nprocess.idle = {{ command = ['sleep', '600'], memory = '32MB' }}\n\
             [deploy]\nrehearse = true\nrehearsal_depends_on = ['granted']\n\
             release_command = ['sh', '-c', '''{EVERY_WAY}''']"
        );
        fs::write(lab.path("shop.toml"), manifest).expect("written");
        let output = host.fails("deploy -f shop.toml");
        // The plan before it shows the script.
        let (_, failure) = output.split_once("error: ").expect("an error");

        assert_eq!(query(&host, "main", ROWS), "1");
        assert!(!failure.contains("REACHED"), "{failure}");
        for wanted in ["GRANTED", "OUTSIDE", "call to pool was blocked", "call to search was blocked"] {
            assert_contains(failure, wanted);
        }
    });
}

#[test]
fn hole_in_the_archive_is_reported_and_never_restored_past_unasked() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        create(&host, &image);
        host.ok("backups verify main");
        assert_contains(&host.ok("backups drill main"), "passed");

        // Each row gets a segment of its own, and listing the backups uploads them.
        let [_, segment_of_3, _] = [2, 3, 4].map(|row| {
            host.ok("db connect main --superuser -c 'select pg_switch_wal()'");
            query(&host, "main", &format!("insert into rows values ({row})"));
            query(&host, "main", "select pg_walfile_name(pg_current_wal_lsn())")
        });
        host.ok("db backups main");
        host.ok("app stop main");
        host.wait_for("db show main", "not running");
        host.shell(&format!(
            "rm store/databases/default/main/*/wal/00000001-00000000{}*",
            &segment_of_3[22..]
        ));

        assert_contains(&host.fails("db restore main --name rescue"), "has a hole in its WAL archive");
        assert_contains(&host.fails("backups verify main"), "has a hole");
        assert_contains(&host.fails("backups drill main"), "has a hole");
        host.wait_for("alert ls", "backup-failed");
        assert_contains(&host.ok("db restore main --name rescue --accept-data-loss 2>&1"), "warning");
        assert_eq!(query(&host, "rescue", ROWS), "1 2");

        let mut copy = lab.boot(2);
        host.ok("backups run --cluster");
        let rebuild = "cluster restore --from store --recovery-key-file key --read-only";
        assert_contains(&copy.try_start(rebuild), "add --accept-data-loss");
    });
}

#[test]
fn temporary_fork_has_no_way_to_production_and_none_of_its_passwords() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        host.ok(&format!("image load {}", image.display()));
        host.ok(&format!("db add postgres main --image {TAG} --memory 200MB"));
        let links = "create table rows as select 1 as n; create role reader login password 'real';
            create extension postgres_fdw;
            create server real foreign data wrapper postgres_fdw options (host 'main.internal', dbname 'app');
            create user mapping for postgres server real options (user 'reader', password 'real');
            create foreign table linked (n int) server real options (table_name 'rows'); grant all on rows to reader;
            create subscription feed connection 'host=elsewhere password=real' publication p with (connect = false);";
        fs::write(lab.path("links.sql"), links).expect("written");
        host.ok("db connect main --superuser -v ON_ERROR_STOP=1 <links.sql");
        let superuser = |name: &str, sql: &str| format!("db connect {name} --superuser -Atc \"{sql}\"");
        assert_eq!(host.ok(&superuser("main", "table linked")), "1\n");

        host.deploy("shop", "");
        host.ok("db attach main -a shop");
        host.ok("preview add try -a shop --image shop:1 --preview-database main");
        let kept = "select umoptions, rolpassword, (select count(*) from pg_subscription) \
                    from pg_user_mapping, pg_authid where rolname = 'reader'";
        assert_eq!(host.ok(&superuser("shop-try-db", kept)), "{user=reader}||0\n");

        let with_password = "alter user mapping for postgres server real options (add password 'real')";
        host.ok(&superuser("shop-try-db", with_password));
        assert_contains(&host.fails(&superuser("shop-try-db", "delete from linked")), "could not connect");
        assert_eq!(host.ok(&superuser("main", "table rows")), "1\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn archive_outlasts_a_failing_store_a_failover_and_the_cluster() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let first = lab.init("");
        let (second, third) = (lab.join(2, &first, ""), lab.join(3, &first, ""));
        let mut hosts = vec![first, second, third];
        hosts[0].wait_for("cluster metrics", "nodectl_raft_voters 3");
        create(&hosts[0], &image);

        // Only the next primary can upload row 2.
        hosts[0].shell("mv store unmounted");
        query(&hosts[0], "main", "insert into rows values (2)");
        let between = query(&hosts[0], "main", "select now()");
        hosts[0].wait_for("alert ls", "backups of database main are failing");
        let status = hosts[0].json("db show main");
        let primary = status["members"].as_array().unwrap().iter().find(|member| member["role"] == "primary");
        let number: usize = primary.unwrap()["node"].as_str().unwrap()[1..].parse().unwrap();
        drop(hosts.remove(number - 1));

        let host = &hosts[0];
        wait_for_text("INSERT", || host.ok("db connect main -c 'insert into rows values (3)' 2>&1 || true"));
        host.shell("mv unmounted store");
        host.ok(&format!("db restore main --at '{between}' --name rescue"));
        assert_eq!(query(host, "rescue", ROWS), "1 2");
        drop(hosts);

        let mut host = lab.boot(4);
        host.start("cluster restore --from store --recovery-key-file key --zone z1 --take-over");
        host.wait_for("db show main", " ready");
        query(&host, "main", "insert into rows values (4)");
        assert_eq!(query(&host, "main", ROWS), "1 2 3 4");

        let _joined = [5, 6].map(|number| lab.join(number, &host, ""));
        host.wait_for("db ls", "ready 3/3");
        host.ok("db switchover main");
        assert_eq!(query(&host, "main", ROWS), "1 2 3 4");
    });
}
