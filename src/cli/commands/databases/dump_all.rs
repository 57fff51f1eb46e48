//! Dumps every database of a Postgres server into one SQL script: the apps' database first, and then each further
//! one with its `CREATE DATABASE`. psql and `db import -- --clean` load it.

use super::session::Primary;
use super::sql_filter::{ALL_DATABASES_END, NEXT_DATABASE, SEVERAL_DATABASES, WHOLE_SERVER};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::plain;
use anyhow::Context;
use flate2::Compression;
use flate2::write::GzEncoder;
use nodectl_model::database::admin::MAINTENANCE;
use std::io::{self, Write};

/// The option of pg_dump for a gzipped script.
pub(super) const GZIP: &str = "--compress=6";
/// The maintenance database counts only if it has tables of its own.
const FURTHER: &str = "SELECT coalesce(json_agg(datname ORDER BY datname), '[]') FROM pg_database \
    WHERE datname NOT IN ('app', 'template0', 'template1') AND datconnlimit <> -2 \
    AND (datname <> current_database() OR EXISTS (SELECT FROM pg_stat_user_tables \
    WHERE relid NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e')));";

pub(super) struct Dump<'a> {
    pub name: &'a str,
    pub primary: &'a Primary,
    /// It dumps the apps' database, or a Valkey.
    pub command: Vec<String>,
    pub further: Vec<String>,
}

/// The databases to dump beside the apps' own. There are none if pg_dump's arguments name the content.
pub(super) async fn further_databases(
    client: &Client,
    primary: &Primary,
    arguments: &[String],
) -> anyhow::Result<Vec<String>> {
    if arguments.iter().any(|argument| names_content(argument)) {
        return Ok(Vec::new());
    }
    let names = primary.script(client, MAINTENANCE, FURTHER).await?;
    serde_json::from_str(&names).context("could not list the databases of the server")
}

pub(super) fn refuse_archive(name: &str, further: &[String]) -> Failure {
    let further = plain(&further.join(", "));
    Failure::new(format!("an archive of pg_dump holds one database, but {name} also has {further}")).hint(format!(
        "for all of them: nodectl db dump {name} {name}.sql.gz\nfor one: nodectl db dump {name} {name}.dump -- --dbname=app"
    ))
}

impl Dump<'_> {
    pub async fn write(&self, client: &Client, out: &mut dyn Write) -> anyhow::Result<()> {
        if self.further.is_empty() {
            return self.run(client, Vec::new(), out).await;
        }

        // The second line keeps an earlier `db import` from merging the databases.
        self.write_text(&format!("{SEVERAL_DATABASES}\n{WHOLE_SERVER}\n"), out)?;
        self.run(client, Vec::new(), out).await?;
        for database in &self.further {
            self.write_text(&format!("{NEXT_DATABASE}\n"), out)?;
            let mut arguments = vec![connection_option(database)];
            if database == MAINTENANCE {
                self.write_text(&format!("\\connect {MAINTENANCE}\n"), out)?;
            } else {
                arguments.push("--create".to_owned());
            }
            self.run(client, arguments, out).await?;
        }
        Ok(self.write_text(&format!("{ALL_DATABASES_END}\n"), out)?)
    }

    async fn run(&self, client: &Client, arguments: Vec<String>, out: &mut dyn Write) -> anyhow::Result<()> {
        match self.primary.run(client, [self.command.clone(), arguments].concat(), drop, out).await? {
            0 => Ok(()),
            status => {
                Err(Failure::new(format!("the dump of {} failed, with exit status {status}", self.name))
                    .into())
            }
        }
    }

    /// A gzip file may have several members.
    fn write_text(&self, text: &str, out: &mut dyn Write) -> io::Result<()> {
        if !self.command.iter().any(|word| word == GZIP) {
            return out.write_all(text.as_bytes());
        }
        let mut member = GzEncoder::new(out, Compression::default());
        member.write_all(text.as_bytes())?;
        member.finish().map(drop)
    }
}

/// Whether an argument of pg_dump names a database, a schema or a table.
fn names_content(argument: &str) -> bool {
    let option = argument.split_once('=').map_or(argument, |(option, _)| option);
    ["--dbname", "--schema", "--table", "--table-and-children", "--extension", "--filter"].contains(&option)
        || ["-d", "-n", "-t", "-e"].iter().any(|short| argument.starts_with(short))
}

/// Whether an argument of pg_dump makes its output something other than plain text.
pub(super) fn changes_format(argument: &str) -> bool {
    let is_plain = ["-Fp", "-Fplain", "--format=p", "--format=plain"].contains(&argument);
    !is_plain && ["-F", "--format", "-Z", "--compress"].iter().any(|option| argument.starts_with(option))
}

/// A name with `=` would be read as a connection string, so every name goes into one.
fn connection_option(database: &str) -> String {
    format!("--dbname=dbname='{}'", database.replace('\\', "\\\\").replace('\'', "\\'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_database_schema_or_table_narrows_the_dump() {
        for argument in ["--dbname=queue", "-d", "-torders", "--schema", "--table=t"] {
            assert!(names_content(argument), "{argument}");
        }
        for argument in ["--schema-only", "--no-acl", "--exclude-table=t", "-T", "-s"] {
            assert!(!names_content(argument), "{argument}");
        }
    }

    #[test]
    fn any_name_selects_its_database() {
        assert_eq!(connection_option(r"a=b's\"), r"--dbname=dbname='a=b\'s\\'");
    }
}
