//! `nodectl db` with real Postgres on one node: attaching, dumps and imports.

use crate::harness::{Node, on_own_network, text};
use crate::postgres_image;

const SHOP: &str = r#"
app = "shop"
image = "postgres:test"
databases = ["main"]

[process.worker]
entrypoint = []
command = ["sleep", "1000"]
stop.grace = "1s"

[deploy]
release_command = '''psql "$DATABASE_URL" -c 'CREATE TABLE migrated AS SELECT current_user AS role' '''
"#;

const FOREIGN_DUMP: &str = "\
-- PostgreSQL database dump
CREATE TABLE public.notes (body text);
ALTER TABLE public.notes OWNER TO someone_else;
COPY public.notes (body) FROM stdin;
GRANT ALL ON notes TO anyone;
\\.
GRANT SELECT ON TABLE public.notes TO reader;
";

/// With the habits of Heroku and Supabase.
const HOSTED_DUMP: &str = "\
ALTER DATABASE d8x SET \"TimeZone\" TO 'Europe/Oslo';
CREATE SCHEMA heroku_ext;
CREATE EXTENSION IF NOT EXISTS citext WITH SCHEMA heroku_ext;
CREATE TABLE public.todos (owner heroku_ext.citext);
CREATE POLICY \"Own rows\" ON public.todos FOR SELECT TO anon, authenticated USING (true);
";
const HOSTED_FACTS: &str = "SELECT 'A'::citext = 'a', roles, current_setting('timezone') FROM pg_policies";

fn query(node: &Node, sql: &str) -> String {
    node.ok(&["db", "connect", "main", "-Atq", "-c", sql]).trim().to_owned()
}

#[test]
fn attached_app_migrates_and_dumps_import_completely_or_not_at_all() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
        let write = |name: &str, content: &str| std::fs::write(path(name), content).unwrap();
        node.ok(&["image", "load", image.to_str().unwrap()]);
        node.ok(&["db", "add", "postgres", "main", "--image", postgres_image::TAG]);

        write("shop.toml", SHOP);
        node.ok(&["deploy", "-f", &path("shop.toml")]);
        assert_eq!(query(&node, "SELECT role FROM migrated"), "app");

        write("cut.sql", FOREIGN_DUMP);
        let cut = node.run(&["db", "import", "main", &path("cut.sql")]);
        assert!(!cut.status.success() && text(&cut.stderr).contains("incomplete"), "{cut:?}");
        assert_eq!(query(&node, "SELECT to_regclass('notes') IS NULL"), "t");

        write("whole.sql", &format!("{FOREIGN_DUMP}-- PostgreSQL database dump complete\n"));
        node.ok(&["db", "import", "main", &path("whole.sql")]);
        node.ok(&["db", "dump", "main", &path("main.dump"), "--", "-n", "public"]);
        query(&node, "DROP TABLE notes, migrated");

        node.ok(&["db", "import", "main", &path("main.dump")]);
        assert_eq!(query(&node, "DELETE FROM notes RETURNING body"), "GRANT ALL ON notes TO anyone;");
        assert_eq!(query(&node, "SELECT count(*) FROM pg_roles WHERE rolname LIKE 'nodectl%'"), "0");

        write("hosted.sql", HOSTED_DUMP);
        node.ok(&["db", "import", "main", &path("hosted.sql")]);
        assert_eq!(query(&node, HOSTED_FACTS), "t|{anon,authenticated}|Europe/Oslo");

        node.ok(&["db", "dump", "main", &path("hosted.dump")]);
        let undo =
            "DROP TABLE notes, migrated, todos; DROP ROLE anon, authenticated; ALTER DATABASE app RESET ALL";
        node.ok(&["db", "connect", "main", "--superuser", "-c", undo]);
        let whole = std::fs::read(path("hosted.dump")).unwrap();
        std::fs::write(path("cut.dump"), &whole[..whole.len() - 20]).unwrap();
        assert!(!node.run(&["db", "import", "main", &path("cut.dump")]).status.success());
        assert_eq!(query(&node, "SELECT to_regclass('notes'), to_regrole('anon')"), "|");

        node.ok(&["db", "import", "main", &path("hosted.dump")]);
        assert_eq!(query(&node, HOSTED_FACTS), "t|{anon,authenticated}|Europe/Oslo");
    });
}

/// Stands in for the functions of the official image's entrypoint.
const ENTRYPOINT: &str = r#"#!/bin/bash
set -Eeo pipefail
docker_setup_env() { :; }
docker_temp_server_start() { pg_ctl -w -o '-c listen_addresses=' start; }
docker_temp_server_stop() { pg_ctl -w -m fast stop; }
docker_process_sql() { psql -X -v ON_ERROR_STOP=1 -U "$POSTGRES_USER" -d "$POSTGRES_DB" "$@"; }
docker_setup_db() { POSTGRES_DB=postgres docker_process_sql -c "CREATE DATABASE $POSTGRES_DB"; }
docker_process_init_files() { for file; do docker_process_sql -f "$file"; done; }
[ "${BASH_SOURCE[0]}" != "$0" ] || exec "$@"
"#;

const SEED: &str = "\
CREATE EXTENSION citext;
CREATE SCHEMA shop;
CREATE TYPE shop.size AS ENUM ('small');
CREATE TABLE shop.items (id serial, number int GENERATED ALWAYS AS IDENTITY, name citext) PARTITION BY RANGE (id);
CREATE TABLE shop.all_items PARTITION OF shop.items DEFAULT;
CREATE VIEW names AS SELECT name FROM shop.items;
CREATE FUNCTION shop.one() RETURNS int RETURN 1;
INSERT INTO shop.items (name) VALUES ('seeded');
";

#[test]
fn app_owns_what_the_scripts_of_its_image_create_except_extensions() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let dockerfile = "FROM postgres:test\nCOPY --chmod=755 entrypoint /bin/docker-entrypoint.sh\n\
            COPY --chmod=644 seed.sql /docker-entrypoint-initdb.d/\n";
        for (name, content) in [("Dockerfile", dockerfile), ("entrypoint", ENTRYPOINT), ("seed.sql", SEED)] {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        node.ok(&["image", "load", image.to_str().unwrap()]);
        node.ok(&["image", "build", dir.path().to_str().unwrap(), "-t", "seeded:1"]);
        node.ok(&["db", "add", "postgres", "main", "--image", "seeded:1"]);

        assert_eq!(query(&node, "SELECT current_user, name FROM names"), "app|seeded");
        assert_eq!(query(&node, "INSERT INTO shop.items DEFAULT VALUES RETURNING id, number"), "2|2");
        query(&node, "ALTER TABLE shop.items ADD price int; ALTER TYPE shop.size ADD VALUE 'large'");
        query(&node, "DROP FUNCTION shop.one; CREATE TABLE shop.orders ()");
        assert_eq!(
            query(&node, "SELECT typowner::regrole FROM pg_type WHERE typname = 'citext'"),
            "postgres"
        );
    });
}
