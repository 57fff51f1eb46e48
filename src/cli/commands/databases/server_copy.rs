//! Copies a whole Postgres server into a new one: its roles, and all its databases with their settings.

use super::session::{Primary, postgres_command_in};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{Out, plain};
use nodectl_model::database::layout::SOCKET_DIR;
use nodectl_model::database::{APP_USER, REPLICATION_USER, SUPERUSER};
use serde::Deserialize;
use std::collections::BTreeSet;

/// The database for statements about the whole server.
const MAINTENANCE: &str = "postgres";
/// They exist in every server, and cannot be dropped while in use.
const BUILT_IN: [&str; 2] = [MAINTENANCE, "template1"];

/// A limit of -2 marks a half-dropped database.
const DATABASES: &str = "SELECT json_agg(it ORDER BY name) FROM (SELECT datname::text AS name, \
    quote_ident(datname) AS identifier, datconnlimit AS connection_limit FROM pg_database \
    WHERE datname <> 'template0' AND datconnlimit <> -2) AS it;";

/// Gives statements for the settings that no dump has: those of `ALTER ROLE ALL` and of the built-in databases.
const OTHER_SETTINGS: &str = "SELECT format('INSERT INTO pg_db_role_setting VALUES (\
    coalesce((SELECT oid FROM pg_database WHERE datname = %L), 0), \
    coalesce((SELECT oid FROM pg_roles WHERE rolname = %L), 0), %L);', datname, rolname, setconfig) \
    FROM pg_db_role_setting LEFT JOIN pg_database AS d ON d.oid = setdatabase LEFT JOIN pg_roles AS r ON r.oid = setrole \
    WHERE datname IN ('postgres', 'template1') OR (setdatabase, setrole) = (0, 0);";

/// One line for each table. Those of extensions are left out, since their content depends on the version.
const COUNT_ROWS: &str = "SELECT format('SELECT %L || count(*) FROM ONLY %s', oid::regclass || ': ', oid::regclass) \
    FROM pg_class WHERE relkind = 'r' AND relpersistence <> 't' \
    AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace) \
    AND oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e') \\gexec\n\
    SELECT 'large objects: ' || count(*) FROM pg_largeobject_metadata;";

#[derive(Deserialize)]
pub(super) struct Database {
    pub name: String,
    identifier: String,
    connection_limit: i32,
}

pub(super) async fn list_databases(client: &Client, server: &Primary) -> anyhow::Result<Vec<Database>> {
    Ok(serde_json::from_str(&server.script(client, MAINTENANCE, DATABASES).await?)?)
}

/// Ends the sessions of clients, and admits only superusers. A read-only default would not do: some drivers
/// override it.
pub(super) async fn close(client: &Client, server: &Primary, databases: &[Database]) -> anyhow::Result<()> {
    let clients = format!(
        "pg_stat_activity WHERE backend_type = 'client backend' AND usename <> '{REPLICATION_USER}' \
         AND NOT (usename = '{SUPERUSER}' AND client_port = -1)"
    );
    // A session that was starting as the limit changed appears a moment later.
    let script = format!(
        "{} DO $$ BEGIN FOR round IN 1..25 LOOP PERFORM pg_sleep(0.2), pg_stat_clear_snapshot(); \
         PERFORM pg_terminate_backend(pid) FROM {clients}; EXIT WHEN NOT FOUND; END LOOP; END $$;",
        set_limits(databases, |_| 0)
    );
    server.script(client, MAINTENANCE, &script).await.map(drop)
}

/// Restores the limits. One of 0 is left over from an interrupted copy.
pub(super) async fn open(client: &Client, server: &Primary, databases: &[Database]) -> anyhow::Result<()> {
    let script = set_limits(databases, |limit| if limit == 0 { -1 } else { limit });
    server.script(client, MAINTENANCE, &script).await.map(drop)
}

fn set_limits(databases: &[Database], limit: impl Fn(i32) -> i32) -> String {
    let statement = |it: &Database| {
        format!("ALTER DATABASE {} CONNECTION LIMIT {};\n", it.identifier, limit(it.connection_limit))
    };
    databases.iter().map(statement).collect()
}

/// `old` must be closed. Fails unless every table has as many rows in `new`.
pub(super) async fn copy(
    out: &Out,
    client: &Client,
    (old, new): (&Primary, &Primary),
    databases: &[Database],
) -> anyhow::Result<()> {
    copy_roles(client, old, new).await?;
    let existing = list_databases(client, new).await?;

    for Database { name, identifier, .. } in databases {
        out.note(format!("copying database {}", plain(name)));
        let is_built_in = BUILT_IN.contains(&name.as_str());
        if !is_built_in && existing.iter().any(|it| it.name == *name) {
            let script =
                format!("ALTER DATABASE {identifier} IS_TEMPLATE false; DROP DATABASE {identifier};");
            new.script(client, MAINTENANCE, &script).await?;
        }

        let mut dump = postgres_command_in("pg_dump", name);
        dump.extend((!is_built_in).then(|| "--create".to_owned()));
        let mut load = postgres_command_in("psql", if is_built_in { name } else { MAINTENANCE });
        load.extend(["-Xq", "-v", "ON_ERROR_STOP=1"].map(str::to_owned));
        old.pipe(client, dump, new, load).await?;

        let copied = new.script(client, name, &format!("ANALYZE; {COUNT_ROWS}")).await?;
        compare(name, &old.script(client, name, COUNT_ROWS).await?, &copied)?;
    }

    new.script(client, MAINTENANCE, &old.script(client, MAINTENANCE, OTHER_SETTINGS).await?).await?;
    let subscriptions =
        new.script(client, MAINTENANCE, "SELECT string_agg(subname, ', ') FROM pg_subscription;").await?;
    if !subscriptions.is_empty() {
        out.note(format!("warning: these subscriptions are disabled in the copy: {}", plain(&subscriptions)));
    }
    open(client, new, databases).await
}

async fn copy_roles(client: &Client, old: &Primary, new: &Primary) -> anyhow::Result<()> {
    let command = ["pg_dumpall", "-h", SOCKET_DIR, "-U", SUPERUSER, "--globals-only"].map(str::to_owned);
    let mut dump = Vec::new();
    if old.run(client, command.into(), drop, &mut dump).await? != 0 {
        return Err(Failure::new("could not dump the roles; the cause is above").into());
    }

    let existing = new.script(client, MAINTENANCE, "SELECT quote_ident(rolname) FROM pg_roles;").await?;
    let script = adapt_roles(&String::from_utf8_lossy(&dump), &existing.lines().collect());
    new.script(client, MAINTENANCE, &script).await.map(drop)
}

/// The new server keeps the passwords that nodectl generated for it, and its record of them.
fn adapt_roles(dump: &str, existing: &BTreeSet<&str>) -> String {
    let adapt = |line: &str| {
        let created = line.strip_prefix("CREATE ROLE ").and_then(|rest| rest.strip_suffix(';'));
        let alters = |role: &str| line.starts_with(&format!("ALTER ROLE {role} WITH "));
        let is_record = line.starts_with(&format!("COMMENT ON ROLE {REPLICATION_USER} "));

        if created.is_some_and(|role| existing.contains(role))
            || alters(SUPERUSER)
            || alters(REPLICATION_USER)
            || is_record
        {
            return "\n".to_owned();
        }
        match line.split_once(" PASSWORD '").filter(|_| alters(APP_USER)) {
            Some((attributes, _)) => format!("{attributes};\n"),
            None => format!("{line}\n"),
        }
    };
    dump.lines().map(adapt).collect()
}

fn compare(database: &str, original: &str, copied: &str) -> Result<(), Failure> {
    let copied: BTreeSet<&str> = copied.lines().collect();
    let Some(line) = original.lines().find(|line| !copied.contains(line)) else { return Ok(()) };
    let message = format!("the copy of database {database} has other row counts than the original ({line})");
    Err(Failure::new(plain(&message))
        .hint("stop the superusers, subscriptions and scheduled jobs that write to it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_own_roles_bring_their_passwords() {
        let dump = "CREATE ROLE app;\nALTER ROLE app WITH LOGIN CREATEROLE PASSWORD 'old' VALID UNTIL 'infinity';\n\
                    CREATE ROLE reader;\nALTER ROLE reader WITH LOGIN PASSWORD 'own';\n\
                    ALTER ROLE replicator WITH SUPERUSER PASSWORD 'old';\nCOMMENT ON ROLE replicator IS '1 2';\n\
                    ALTER ROLE app SET work_mem TO '1MB';\n";
        assert_eq!(
            adapt_roles(dump, &["app", "replicator"].into()),
            "\nALTER ROLE app WITH LOGIN CREATEROLE;\nCREATE ROLE reader;\nALTER ROLE reader WITH LOGIN PASSWORD 'own';\n\
             \n\nALTER ROLE app SET work_mem TO '1MB';\n"
        );
    }

    #[test]
    fn table_with_other_rows_or_none_fails_the_copy() {
        assert!(compare("app", "a: 1\nb: 2", "b: 2\na: 1").is_ok());
        for copied in ["a: 1\nb: 1", "a: 1"] {
            assert!(compare("app", "a: 1\nb: 2", copied).unwrap_err().to_string().contains("(b: 2)"));
        }
    }
}
