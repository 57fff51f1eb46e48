//! The rights of read-only users: `SELECT` on every table outside the system catalogs.
//!
//! `pg_read_all_data` would also open the catalogs with password hashes and the passwords of foreign servers. Each reader
//! therefore has ordinary grants. Default privileges cover what the app's role creates, also in a copy of `template1`.
//! The primary's supervisor repeats [`grant`] for the rest: the objects of other roles, imports and copies of `template0`.

use super::roles;
use crate::database::{APP_USER, SUPERUSER, admin, own};

/// The advisory lock that keeps `db user add` and the supervisor from changing one table's grants at once: "nodectl".
const LOCK: u64 = 0x006e_6f64_6563_746c;

/// A query for the databases to run [`grant`] in, as names and whether each is free now. It has no rows on a standby, or
/// without readers. A grant could fail a concurrent `ALTER TABLE`, so a database is not free while data is loaded into it.
pub fn databases() -> String {
    format!(
        "SELECT datname, datconnlimit <> 0 AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE datid = d.oid \
             AND backend_type = 'client backend' AND pid <> pg_backend_pid() \
             AND (usename = '{SUPERUSER}' OR application_name = '{}')) \
         FROM pg_database AS d WHERE datallowconn AND datconnlimit <> -2 AND NOT pg_is_in_recovery() \
         AND EXISTS (SELECT FROM {})",
        admin::IMPORT,
        readers()
    )
}

/// A statement that gives all readers the grants that they lack in the current database. It writes nothing else.
pub fn grant() -> String {
    let lacks = |acl: &str, privilege: &str| {
        format!(
            "NOT EXISTS (SELECT FROM aclexplode({acl}) WHERE grantee = reader.oid AND privilege_type = '{privilege}')"
        )
    };
    let is_own_schema = "nspname !~ '^pg_' AND nspname <> 'information_schema'";
    let defaults = format!(
        "(SELECT defaclacl FROM pg_default_acl WHERE defaclrole = '{APP_USER}'::regrole AND defaclnamespace = 0 \
         AND defaclobjtype::text = code)"
    );

    format!(
        "DO $$ DECLARE reader record; statement text; BEGIN
         PERFORM pg_advisory_xact_lock({LOCK});
         FOR reader IN SELECT own.oid, rolname FROM {readers} LOOP
             FOR statement IN
                 SELECT format('ALTER DEFAULT PRIVILEGES FOR ROLE {APP_USER} GRANT %s ON %s', privilege, kind)
                 FROM (VALUES ('r', 'SELECT', 'TABLES'), ('S', 'SELECT', 'SEQUENCES'), ('n', 'USAGE', 'SCHEMAS'))
                     AS wanted (code, privilege, kind)
                 WHERE NOT EXISTS (SELECT FROM aclexplode({defaults})
                     WHERE grantee = reader.oid AND privilege_type = privilege)
                 UNION ALL SELECT format('GRANT CONNECT ON DATABASE %I', datname) FROM pg_database
                 WHERE datname = current_database() AND datname IN ({own_roles}) AND {lacks_database}
                 UNION ALL SELECT format('GRANT USAGE ON SCHEMA %I', nspname) FROM pg_namespace
                 WHERE {is_own_schema} AND {lacks_schema}
                 UNION ALL SELECT format('GRANT SELECT ON %I.%I', nspname, relname)
                 FROM pg_class JOIN pg_namespace AS n ON n.oid = relnamespace
                 WHERE {is_own_schema} AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND {lacks_table}
             LOOP EXECUTE format('%s TO %I', statement, reader.rolname); END LOOP;
         END LOOP; END $$;",
        readers = readers(),
        own_roles = own::roles(),
        lacks_database = lacks("datacl", "CONNECT"),
        lacks_schema = lacks("nspacl", "USAGE"),
        lacks_table = lacks("relacl", "SELECT"),
    )
}

/// A statement that takes `pg_read_all_data` from the readers of version 0.8. Run it after [`grant`] in every database.
pub fn revoke_catalogs() -> String {
    format!(
        "DO $$ DECLARE name name; BEGIN FOR name IN SELECT rolname FROM {} \
         AND EXISTS (SELECT FROM pg_auth_members WHERE member = own.oid AND roleid = to_regrole('pg_read_all_data')) \
         LOOP EXECUTE format('REVOKE pg_read_all_data FROM %I', name); END LOOP; END $$;",
        readers()
    )
}

/// A user that is being removed cannot log in, and so gets no new grant.
fn readers() -> String {
    format!(
        "{} AND rolcanlogin \
         AND NOT EXISTS (SELECT FROM pg_auth_members WHERE member = own.oid AND roleid = to_regrole('{APP_USER}'))",
        roles()
    )
}
