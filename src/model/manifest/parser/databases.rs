//! Parses `databases = ["main"]` and `databases = { DATABASE_URL = "main" }`. A name may be `main/blog`.

use super::reader::{Field, Section};
use crate::app::config::check_variable;
use crate::database::DatabaseUse;
use crate::database::own::OwnName;
use crate::ids::AppName;
use crate::manifest::export::document::{Table, Value};

const DATABASES_MAX: usize = 20;
const EXAMPLE: &str = "[\"main\"] or { DATABASE_URL = \"main\" }";

/// The entries, sorted so that reordering them makes no new release, and the line of the key.
pub(super) fn read(top: &Section<'_>) -> (Vec<DatabaseUse>, usize) {
    let Some(field) = top.get("databases") else { return (Vec::new(), 1) };
    let entries: Vec<(Field<'_>, bool)> = if field.is_table() {
        let section = field.section("in [databases]".into(), EXAMPLE);
        section.iter().flat_map(Section::fields).map(|entry| (entry, true)).collect()
    } else {
        field.elements().into_iter().map(|entry| (entry, false)).collect()
    };
    if entries.len() > DATABASES_MAX {
        field.fail(format_args!("names {} databases; the limit is {DATABASES_MAX}", entries.len()));
        return (Vec::new(), field.line);
    }

    let mut uses: Vec<DatabaseUse> =
        entries.iter().filter_map(|(entry, has_variable)| read_entry(entry, *has_variable)).collect();
    uses.sort();
    uses.dedup();
    (uses, field.line)
}

/// The inverse of [`read`]. Either all entries have a variable or none has.
pub(crate) fn write(uses: &[DatabaseUse]) -> Value {
    let name = |entry: &DatabaseUse| OwnName::join(&entry.database, entry.own.as_ref());
    if uses.iter().any(|entry| entry.variable.is_none()) {
        return Value::texts(uses.iter().map(name));
    }

    let pairs = uses.iter().filter_map(|entry| Some((entry.variable.as_ref()?, name(entry))));
    pairs.collect::<Table>().into()
}

fn read_entry(field: &Field<'_>, has_variable: bool) -> Option<DatabaseUse> {
    let name = field.string("a database's name", EXAMPLE)?;
    // A URL may have a password, so the value is not repeated.
    let (server, own) = name.split_once('/').map_or((name, None), |(server, own)| (server, Some(own)));
    let Ok(database) = AppName::new(server) else {
        field.fail("must name a database of this tenant, as `nodectl db ls` lists it");
        return None;
    };

    let own = match own.map(OwnName::new).transpose() {
        Ok(own) => own,
        Err(problem) => {
            field.fail(format_args!("is invalid: {problem}"));
            return None;
        }
    };

    if has_variable && let Err(problem) = check_variable(field.key, "") {
        field.fail(format_args!("is not a usable variable: {problem}"));
        return None;
    }
    Some(DatabaseUse { database, variable: has_variable.then(|| field.key.to_owned()), own })
}
