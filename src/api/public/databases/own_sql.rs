//! The SQL for the databases that single apps have to themselves. Passwords are hex digits, and names need no escaping.

use nodectl_model::database::admin;
use nodectl_model::database::own::{self, GROUP, OwnName};
use nodectl_model::database::users::login::digest;

/// A query for whether a member's `pg_hba.conf` keeps such an app out of the other databases.
pub(super) fn is_confining() -> String {
    format!("SELECT EXISTS (SELECT FROM pg_hba_file_rules WHERE '+{GROUP}' = ANY (user_name));")
}

/// Creates the role and the database, unless they exist. It takes over neither a role nor a database of somebody else.
pub(super) fn create(name: &OwnName) -> String {
    let roles = own::roles();
    format!(
        r#"DO $$ BEGIN
            IF EXISTS (SELECT FROM pg_database WHERE datname = '{name}' AND pg_get_userbyid(datdba) <> '{name}') THEN
                RAISE 'the server has a database {name} that belongs to another role: choose another name';
            END IF;
            IF to_regrole('{GROUP}') IS NULL THEN
                CREATE ROLE {GROUP};
            END IF;
            IF to_regrole('"{name}"') IS NULL THEN
                CREATE ROLE "{name}" IN ROLE {GROUP};
            ELSIF '{name}' NOT IN ({roles}) THEN
                RAISE 'the server has a user or a role {name} already: choose another name';
            END IF;
        END $$;
        SELECT 'CREATE DATABASE "{name}" OWNER "{name}" ALLOW_CONNECTIONS false'
            WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = '{name}') \gexec
        REVOKE ALL ON DATABASE "{name}" FROM PUBLIC;
        ALTER DATABASE "{name}" ALLOW_CONNECTIONS true;
        "#
    )
}

pub(crate) fn change_password(name: &OwnName, password: &str) -> String {
    format!("DO $$ BEGIN {} END $$;", set_password(name, password))
}

/// PL/pgSQL that sets the role's password, and records its digest in the role's comment.
fn set_password(name: &OwnName, password: &str) -> String {
    format!(
        r#"ALTER ROLE "{name}" LOGIN PASSWORD '{password}' VALID UNTIL 'infinity';
        EXECUTE format('COMMENT ON ROLE %I IS %L', '{name}', {});"#,
        digest(password)
    )
}

/// Sets the password if the data has another or none, as restored data may, and ends the sessions of that one.
pub(super) fn restore_password(name: &OwnName, password: &str) -> String {
    format!(
        "DO $$ BEGIN
            IF NOT EXISTS (SELECT FROM pg_authid WHERE rolname = '{name}' AND rolpassword IS NOT NULL
                AND shobj_description(oid, 'pg_authid') = {}) THEN
                {}
                PERFORM pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{name}';
            END IF;
        END $$;",
        digest(password),
        set_password(name, password)
    )
}

/// Takes the passwords from the roles of such databases that the data has beside the `known` ones.
pub(super) fn revoke_others<'a>(known: impl Iterator<Item = &'a OwnName>) -> String {
    let known: Vec<String> = known.map(|name| format!("'{name}'")).collect();
    format!(
        "SELECT format('ALTER ROLE %I PASSWORD NULL', rolname),
            format('SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %L', rolname)
        FROM ({}) AS own WHERE rolname::text <> ALL (ARRAY[{}]::text[]) \\gexec",
        own::roles(),
        known.join(", ")
    )
}

/// Creates the login that acts as the database's role while that role's password changes, unless it exists.
pub(crate) fn create_temporary_role(name: &OwnName, user: &str, password: &str) -> String {
    format!(
        r#"DO $$ BEGIN IF to_regrole('"{user}"') IS NULL THEN {} END IF; END $$;
        ALTER ROLE "{user}" LOGIN PASSWORD '{password}';"#,
        admin::create_alias(&format!("\"{user}\""), &format!("\"{name}\""))
    )
}

/// To run in the database: gives its role the objects of the roles whose names start with `prefix`.
pub(crate) fn take_objects(name: &OwnName, prefix: &str) -> String {
    format!(
        "SELECT format('REASSIGN OWNED BY %1$I TO %2$I; DROP OWNED BY %1$I', rolname, '{name}') FROM pg_roles
        WHERE rolname ~ '^{prefix}' AND pg_has_role(oid, '{name}', 'MEMBER') \\gexec"
    )
}

/// Drops the database and its role, unless the name is somebody else's.
pub(super) fn remove(name: &OwnName) -> String {
    format!(
        r#"SELECT 'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)', 'DROP ROLE "{name}"'
        WHERE '{name}' IN ({})
            AND NOT EXISTS (SELECT FROM pg_database WHERE datname = '{name}' AND pg_get_userbyid(datdba) <> '{name}') \gexec"#,
        own::roles()
    )
}
