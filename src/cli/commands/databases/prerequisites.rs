//! The things that a dump expects of its server: the roles in its policies, and its database's settings.
//!
//! Each result is SQL in one line, which runs in the import's transaction and tells the user in warnings.

/// An expression for the start of a statement about the database that the dump is loaded into.
const ALTER_THIS_DATABASE: &str = "pg_catalog.format('ALTER DATABASE %I', pg_catalog.current_database())";
/// Heroku and Supabase keep extensions in these schemas, and have them in every `search_path`.
const EXTENSION_SCHEMAS: [&str; 2] = ["heroku_ext", "extensions"];
const PSEUDO_ROLES: [&str; 4] = ["PUBLIC", "CURRENT_ROLE", "CURRENT_USER", "SESSION_USER"];

/// The SQL to run before the statement that begins with this line.
pub(super) fn before(line: &str) -> Option<String> {
    match words(line).as_slice() {
        ["CREATE", "POLICY", rest @ ..] => {
            let clauses = rest.iter().take_while(|word| !matches!(**word, "USING" | "WITH"));
            let roles = clauses.skip_while(|word| **word != "TO").skip(1);
            let roles = roles.filter(|role| !PSEUDO_ROLES.iter().any(|it| it.eq_ignore_ascii_case(role)));
            Some(roles.copied().map(create_role).collect())
        }
        ["CREATE", "EXTENSION", .., "SCHEMA", schema] => {
            EXTENSION_SCHEMAS.into_iter().find(|known| *known == schema.trim_matches('"')).map(search_schema)
        }
        _ => None,
    }
}

/// The replacement of a statement that gives the source's database a setting.
pub(super) fn setting(statement: &str) -> Option<String> {
    let left_out = |name: &str| block(&format!("RAISE WARNING 'left out the setting %', {};", literal(name)));
    match words(statement).as_slice() {
        // The source may have been frozen for the move.
        ["ALTER", "DATABASE", _, "SET", name @ "default_transaction_read_only", ..] => Some(left_out(name)),
        ["ALTER", "DATABASE", database, "SET", name, ..] => {
            let change = statement.split_once(&format!("DATABASE {database} SET "))?.1;
            Some(block(&format!(
                "EXECUTE {ALTER_THIS_DATABASE} || {}; EXCEPTION WHEN OTHERS THEN RAISE WARNING 'left out the setting %: %', {}, SQLERRM;",
                literal(&format!(" SET {change}")),
                literal(name)
            )))
        }
        ["ALTER", "ROLE", role, "IN", "DATABASE", _, "SET", name, ..] => {
            Some(left_out(&format!("{name} of role {role}")))
        }
        _ => None,
    }
}

/// The prerequisites of an archive whose table of contents is in `head`.
pub(super) fn of_archive(head: &[u8]) -> String {
    let mut sql = String::new();
    for definition in (0..head.len()).filter_map(|at| definition_at(&head[at..])) {
        if definition.starts_with("ALTER DATABASE ") || definition.starts_with("ALTER ROLE ") {
            sql.extend(definition.lines().filter_map(setting));
        } else {
            sql.extend(definition.lines().next().and_then(before));
        }
    }
    sql
}

/// A text in a table of contents follows a sign byte and its length, which no row of data has.
fn definition_at(bytes: &[u8]) -> Option<&str> {
    let (length, rest) = bytes.strip_prefix(&[0])?.split_first_chunk::<4>()?;
    if !rest.starts_with(b"CREATE ") && !rest.starts_with(b"ALTER ") {
        return None;
    }
    let text = std::str::from_utf8(rest.get(..u32::from_le_bytes(*length) as usize)?).ok()?;
    text.ends_with(";\n").then_some(text)
}

fn create_role(role: &str) -> String {
    let name = literal(role);
    block(&format!(
        "IF to_regrole({name}) IS NULL THEN CREATE ROLE {role}; \
         RAISE WARNING 'created the role % for the policies, without a login or privileges', {name}; END IF;"
    ))
}

fn search_schema(schema: &str) -> String {
    block(&format!(
        "IF to_regnamespace('{schema}') IS NULL THEN CREATE SCHEMA {schema}; END IF; \
         IF NOT EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database AS d ON d.oid = setdatabase \
         WHERE datname = pg_catalog.current_database() AND setrole = 0 AND setconfig::text LIKE '%search_path=%') \
         THEN EXECUTE {ALTER_THIS_DATABASE} || ' SET search_path = \"$user\", public, {schema}'; END IF;"
    ))
}

fn block(body: &str) -> String {
    format!("DO $nodectl$ BEGIN {body} END $nodectl$; ")
}

fn literal(text: &str) -> String {
    format!("$text${text}$text$")
}

/// Splits at spaces, commas and semicolons outside of quoted names.
fn words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let is_separator = move |letter: char| {
        is_quoted ^= letter == '"';
        !is_quoted && (letter.is_whitespace() || letter == ',' || letter == ';')
    };
    line.split(is_separator).filter(|word| !word.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_of_a_policy_are_found_whatever_its_name() {
        let sql = before(
            r#"CREATE POLICY "Open TO all" ON public.t FOR SELECT TO anon, "Web User", PUBLIC USING ((a"#,
        );
        let created: Vec<&str> = sql.as_ref().unwrap().split("CREATE ROLE ").skip(1).collect();
        assert!(
            created.len() == 2 && created[0].starts_with("anon;") && created[1].starts_with("\"Web User\";")
        );
        assert_eq!(before("CREATE POLICY p ON t USING (a SIMILAR TO b);").as_deref(), Some(""));
    }

    #[test]
    fn archive_has_statements_only_in_its_table_of_contents() {
        let statement = "ALTER DATABASE d8x SET search_path TO '$user', 'shop';\n";
        let entry = [&[0, statement.len() as u8, 0, 0, 0], statement.as_bytes()].concat();
        assert!(
            of_archive(&entry).contains("current_database()) || $text$ SET search_path TO '$user', 'shop';")
        );
        assert_eq!(of_archive(format!("\0\0\0\0\0{statement}a row\n{statement}").as_bytes()), "");
    }
}
