//! The commands and the SQL that copy a Postgres server and change its password. They run in a member's container.

use super::layout::SOCKET_DIR;
use super::users::login;
use super::{APP_USER, REPLICATION_USER, SUPERUSER, own};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Scripts may have passwords, so no statement may be logged.
const SCRIPT_PREAMBLE: &str = "SET search_path = pg_catalog; SET log_statement = none; \
    SET log_min_error_statement = panic; SET log_min_duration_statement = -1; SET pg_stat_statements.track = none; \
    SET client_min_messages = error;";
/// The database for statements about the whole server.
pub const MAINTENANCE: &str = "postgres";
/// They exist in every server, and cannot be dropped while in use.
pub const BUILT_IN: [&str; 2] = [MAINTENANCE, "template1"];

/// A limit of -2 marks a half-dropped database.
pub const DATABASES: &str = "SELECT json_agg(it ORDER BY name) FROM (SELECT datname::text AS name, \
    quote_ident(datname) AS identifier, datconnlimit AS connection_limit FROM pg_database \
    WHERE datname <> 'template0' AND datconnlimit <> -2) AS it;";

/// Gives statements for the settings that no dump has: those of `ALTER ROLE ALL` and of the built-in databases.
pub const OTHER_SETTINGS: &str = "SELECT format('INSERT INTO pg_db_role_setting VALUES (\
    coalesce((SELECT oid FROM pg_database WHERE datname = %L), 0), \
    coalesce((SELECT oid FROM pg_roles WHERE rolname = %L), 0), %L);', datname, rolname, setconfig) \
    FROM pg_db_role_setting LEFT JOIN pg_database AS d ON d.oid = setdatabase LEFT JOIN pg_roles AS r ON r.oid = setrole \
    WHERE datname IN ('postgres', 'template1') OR (setdatabase, setrole) = (0, 0);";

/// Gives statements that replace the settings of the apps' database, also those of roles in it.
pub const APP_SETTINGS: &str = "SELECT $$DELETE FROM pg_db_role_setting USING pg_database AS d \
    WHERE d.oid = setdatabase AND datname = 'app';$$; \
    SELECT format('INSERT INTO pg_db_role_setting SELECT oid, \
    coalesce((SELECT oid FROM pg_roles WHERE rolname = %L), 0), %L FROM pg_database WHERE datname = %L;', \
    rolname, setconfig, datname) \
    FROM pg_db_role_setting JOIN pg_database AS d ON d.oid = setdatabase LEFT JOIN pg_roles AS r ON r.oid = setrole \
    WHERE datname = 'app';";

/// One line for each table. Those of extensions are left out, since their content depends on the version.
pub const COUNT_ROWS: &str = "SELECT format('SELECT %L || count(*) FROM ONLY %s', oid::regclass || ': ', oid::regclass) \
    FROM pg_class WHERE relkind = 'r' AND relpersistence <> 't' \
    AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace) \
    AND oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e') \\gexec\n\
    SELECT 'large objects: ' || count(*) FROM pg_largeobject_metadata;";

/// The `application_name` of the sessions of `db import`, and the prefix of its temporary role.
pub const IMPORT: &str = "nodectl_import";

pub const ROLES: &str = "SELECT quote_ident(rolname) FROM pg_roles;";
pub const SUBSCRIPTIONS: &str = "SELECT string_agg(subname, ', ') FROM pg_subscription;";

/// A database inside a server: a row of [`DATABASES`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogicalDatabase {
    pub name: String,
    identifier: String,
    connection_limit: i32,
}

impl LogicalDatabase {
    /// Whether a server with the `existing` databases has its own version of this one.
    pub fn is_replaced_in(&self, existing: &[LogicalDatabase]) -> bool {
        !self.is_built_in() && existing.iter().any(|it| it.name == self.name)
    }

    /// The statements that make way for its copy in a server that has the `existing` databases.
    pub fn drop_from(&self, existing: &[LogicalDatabase]) -> Option<String> {
        self.is_replaced_in(existing)
            .then(|| format!("ALTER DATABASE {0} IS_TEMPLATE false; DROP DATABASE {0};", self.identifier))
    }

    pub fn dump_command(&self) -> Vec<String> {
        let mut command = postgres_command_in("pg_dump", &self.name);
        command.extend((!self.is_built_in()).then(|| "--create".to_owned()));
        command
    }

    pub fn load_command(&self) -> Vec<String> {
        let mut command =
            postgres_command_in("psql", if self.is_built_in() { &self.name } else { MAINTENANCE });
        command.extend(["-Xq", "-v", "ON_ERROR_STOP=1"].map(str::to_owned));
        command
    }

    pub fn is_closed(&self) -> bool {
        self.connection_limit == 0
    }

    fn is_built_in(&self) -> bool {
        BUILT_IN.contains(&self.name.as_str())
    }
}

/// The command that runs SQL as the superuser and prints its rows, and the command's input.
pub fn script(database: &str, sql: &str) -> (Vec<String>, String) {
    let mut command = postgres_command_in("psql", database);
    command.extend(["-XAtq", "-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=terse"].map(str::to_owned));
    (command, format!("{SCRIPT_PREAMBLE}\n{sql}\n"))
}

/// A command of the superuser, who may write whatever the defaults say. Unlike `-d`, the variable takes any name.
pub fn postgres_command_in(program: &str, database: &str) -> Vec<String> {
    let (database, options) =
        (format!("PGDATABASE={database}"), "PGOPTIONS=-c default_transaction_read_only=off");
    let script = r#"export "$0" "$1"; shift; exec "$@""#;
    ["sh", "-c", script, &database, options, program, "-h", SOCKET_DIR, "-U", SUPERUSER]
        .map(str::to_owned)
        .into()
}

/// Whether this is a command that `db import` of any version runs in a member's container.
pub fn is_import(command: &[String]) -> bool {
    command.iter().any(|word| {
        word.contains(&format!("CREATE ROLE {IMPORT}_")) || *word == format!("PGAPPNAME={IMPORT}")
    })
}

/// Gives a row for each session of an import.
pub fn running_imports() -> String {
    format!("SELECT pid FROM pg_stat_activity WHERE application_name = '{IMPORT}';")
}

pub fn dump_roles_command() -> Vec<String> {
    ["pg_dumpall", "-h", SOCKET_DIR, "-U", SUPERUSER, "--globals-only"].map(str::to_owned).into()
}

/// Ends the sessions of clients, and admits only superusers. A read-only default would not do: some drivers
/// override it.
pub fn close(databases: &[LogicalDatabase]) -> String {
    let clients = format!(
        "pg_stat_activity WHERE backend_type = 'client backend' AND usename <> '{REPLICATION_USER}' \
         AND NOT (usename = '{SUPERUSER}' AND client_port = -1)"
    );
    // A session that was starting as the limit changed appears a moment later.
    format!(
        "{} DO $$ BEGIN FOR round IN 1..25 LOOP PERFORM pg_sleep(0.2), pg_stat_clear_snapshot(); \
         PERFORM pg_terminate_backend(pid) FROM {clients}; EXIT WHEN NOT FOUND; END LOOP; END $$;",
        set_limits(databases, |_| 0)
    )
}

/// Restores the limits. One of 0 is left over from an earlier copy.
pub fn open(databases: &[LogicalDatabase]) -> String {
    set_limits(databases, |limit| if limit == 0 { -1 } else { limit })
}

fn set_limits(databases: &[LogicalDatabase], limit: impl Fn(i32) -> i32) -> String {
    let statement = |it: &LogicalDatabase| {
        format!("ALTER DATABASE {} CONNECTION LIMIT {};\n", it.identifier, limit(it.connection_limit))
    };
    databases.iter().map(statement).collect()
}

/// The new server keeps the passwords that nodectl generated for it, and its record of them.
pub fn adapt_roles(dump: &str, existing: &BTreeSet<&str>) -> String {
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

/// Compares two results of [`COUNT_ROWS`].
pub fn compare(database: &str, original: &str, copied: &str) -> Result<(), String> {
    let copied: BTreeSet<&str> = copied.lines().collect();
    let Some(line) = original.lines().find(|line| !copied.contains(line)) else { return Ok(()) };
    Err(format!(
        "the copy of database {database} has other row counts than the original ({line}): stop the superusers, \
         subscriptions and scheduled jobs that write to it"
    ))
}

/// `main` or `main-18` becomes `main-19`.
pub fn default_name(name: &str, version: &str, image: &str) -> String {
    let number =
        |text: &str| text.split(|c: char| !c.is_ascii_digit()).find(|it| !it.is_empty()).map(str::to_owned);
    let (old, new) = (number(version), image.rsplit_once(':').and_then(|(_, tag)| number(tag)));

    let stem = old.as_ref().and_then(|old| name.strip_suffix(&format!("-{old}"))).filter(|_| old != new);
    format!("{}-{}", stem.unwrap_or(name), new.as_deref().unwrap_or("new"))
}

/// Creates a login that acts as the app's role, unless it exists.
pub fn create_temporary_role(user: &str, password: &str) -> String {
    format!(
        "DO $role$ BEGIN IF to_regrole('{user}') IS NULL THEN {} END IF; END $role$; {}",
        create_alias(user, APP_USER),
        login::apply(user, password)
    )
}

/// Creates a role whose sessions act as `owner` and have its settings, so that role owns what they create. Both are
/// SQL identifiers.
pub fn create_alias(role: &str, owner: &str) -> String {
    format!(
        "CREATE ROLE {role} IN ROLE {owner};
         INSERT INTO pg_db_role_setting SELECT setdatabase, '{role}'::regrole, setconfig
             FROM pg_db_role_setting WHERE setrole = '{owner}'::regrole;
         ALTER ROLE {role} SET role = {owner};"
    )
}

/// The condition for the sessions that the old passwords have opened.
pub fn opened_before(changed_at: &str) -> String {
    format!(
        "(usename = '{APP_USER}' OR usename IN ({})) AND client_port > 0 AND backend_start < '{changed_at}'",
        own::roles()
    )
}

/// Ends the sessions that meet a condition on `pg_stat_activity`.
pub fn end_sessions(condition: &str) -> String {
    format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {condition};")
}

/// Drops the roles whose names start with `prefix`.
pub fn drop_roles(prefix: &str) -> String {
    format!(
        "SELECT format('ALTER ROLE %I NOLOGIN', rolname),
             format('REASSIGN OWNED BY %1$I TO {APP_USER}; DROP OWNED BY %1$I; DROP ROLE %1$I', rolname)
             FROM pg_roles WHERE rolname ~ '^{prefix}' \\gexec"
    )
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
            assert!(compare("app", "a: 1\nb: 2", copied).unwrap_err().contains("(b: 2)"));
        }
    }

    #[test]
    fn new_database_is_named_for_its_major_version() {
        for (name, image, expected) in [
            ("main", "postgres:19", "main-19"),
            ("main-18", "pgvector/pgvector:pg19", "main-19"),
            ("shard-2", "postgres:19.1-alpine", "shard-2-19"),
            ("main-18", "postgres:18-alpine", "main-18-18"),
            ("main", "postgres:latest", "main-new"),
        ] {
            assert_eq!(default_name(name, "18.1", image), expected);
        }
    }
}
