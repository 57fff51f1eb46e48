//! Restore points, and `rollback --with-data`.

use super::database_identity::await_backup;
use super::lab::{Host, Lab, assert_contains, with_lab};
use crate::postgres_image::{self, TAG};
use std::fs;

/// Prints the version of the code, the rows of the database and the file in the volume.
pub const READ: &str =
    "exec shop -- sh -c 'echo $VERSION $(psql $DATABASE_URL -Atc \"TABLE rows\") $(cat /data/file)'";
pub const ORIGINAL: &str = "v1 7 old\n";
pub const MIGRATED: &str = "v2 7|new 8|new new\n";

fn deploy(lab: &Lab, host: &Host, version: &str, migration: &str) {
    let manifest = format!(
        "app = 'shop'\nimage = '{TAG}'\nenv.VERSION = '{version}'\n[process.idle]\nmemory = '32MB'\n\
         command = 'trap exit TERM; sleep 1000 & wait'\nvolumes = ['data:/data']\n\
         [deploy]\nrelease_command = ['sh', '-c', '''psql $DATABASE_URL -c \"{migration}\" ''']\n"
    );
    fs::write(lab.path("shop.toml"), manifest).unwrap();
    host.ok("deploy -f shop.toml");
}

/// Takes `shop`, to which `main` is attached, through [`ORIGINAL`] to [`MIGRATED`].
pub fn migrate(lab: &Lab, host: &Host) {
    deploy(lab, host, "v1", "CREATE TABLE rows AS SELECT 7 AS n");
    host.ok("exec shop -- sh -c 'echo old >/data/file'");
    deploy(lab, host, "v2", "ALTER TABLE rows ADD note text DEFAULT 'new'");
    host.ok(
        "exec shop -- sh -c 'echo new >/data/file; psql $DATABASE_URL -c \"INSERT INTO rows VALUES (8)\"'",
    );
    assert_eq!(host.ok(READ), MIGRATED, "{}", host.ok("releases shop"));
}

#[test]
fn rollback_with_data_returns_code_database_and_volume_and_can_be_undone() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let mut host = lab.boot(1);
        host.start("dev");
        host.ok("backups set --store store");
        host.ok(&format!("image load {}", image.display()));
        host.ok(&format!("db add postgres main --image {TAG} --memory 128MB"));
        host.ok("db attach main -a shop");
        host.ok("db attach main -a blog");
        await_backup(&host, "main");
        migrate(lab, &host);
        assert_eq!(host.json("releases shop")["releases"][0]["restore_point"]["release"], 1);

        assert_contains(&host.ok("rollback shop 2>&1"), "nodectl rollback shop v1 --with-data");
        let refusal = host.fails("rollback shop v1 --with-data");
        for part in ["in database main", "in volume shop/data.1", "app blog also uses database main", "--yes"]
        {
            assert_contains(&refusal, part);
        }
        assert_eq!(host.ok(READ), "v1 7|new 8|new new\n");

        let output = host.ok("rollback shop v1 --with-data --yes 2>&1");
        assert_eq!(host.ok(READ), ORIGINAL);
        assert_eq!(host.ok("db connect main-old -Atc 'SELECT count(*) FROM rows'"), "2\n");
        assert_contains(&host.fails("rollback shop v1 --with-data --yes"), "it has no restore point");

        let undo = output.lines().find_map(|line| line.strip_prefix("to undo: nodectl ")).expect(&output);
        host.ok(&format!("{undo} --yes"));
        assert_eq!(host.ok(READ), "v1 7|new 8|new new\n");
    });
}

#[test]
fn deploy_without_a_backup_store_goes_on_and_says_that_it_has_no_restore_point() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.start("dev");
        host.ok("image load image.tar");
        host.deploy("shop", "volumes = ['data:/data']\n[deploy]\nrelease_command = ['sh', '-c', 'exit 0']");

        let output = host.ok("config set MODE=new -a shop 2>&1");
        assert_contains(&output, "there is no restore point before the release command of v2");
        assert_contains(&output, "nodectl backups set");
        assert_contains(&host.ok("releases shop"), "v2: no restore point: backups are off");
        assert_contains(&host.fails("rollback shop --with-data --yes"), "nothing was changed");
        assert_contains(&host.ok("rollback shop 2>&1"), "the schema may be newer");
    });
}
