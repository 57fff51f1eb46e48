//! Adapts a plain SQL dump to a managed database, line by line, as `pg_restore --no-owner --no-acl` does for an
//! archive. It follows quotes, comments and `COPY` data, so that only whole statements are left out.

use super::prerequisites;
use std::borrow::Cow;

/// The comments of `db dump` for several databases: its first line, the line before each further database, and its last.
pub const SEVERAL_DATABASES: &str = "-- nodectl: a dump of several databases";
pub const NEXT_DATABASE: &str = "-- nodectl: the next database";
pub const ALL_DATABASES_END: &str = "-- nodectl: the end of all databases";
/// The comment that begins a dump of pg_dumpall.
pub const WHOLE_SERVER: &str = "-- PostgreSQL database cluster dump";

/// Statements that name roles or databases of the source, which do not exist here.
const FOREIGN: [&[u8]; 9] = [
    b"GRANT ",
    b"REVOKE ",
    b"ALTER DEFAULT PRIVILEGES ",
    b"SET SESSION AUTHORIZATION ",
    b"RESET SESSION AUTHORIZATION;",
    b"CREATE DATABASE ",
    b"ALTER DATABASE ",
    b"DROP DATABASE ",
    b"COMMENT ON DATABASE ",
];

/// A default that pg_dump sets, and that a server before version 17 does not know.
const NEWER_SETTING: &[u8] = b"SET transaction_timeout = 0;";

/// Commands of psql that would leave the database, or that an older psql does not know.
const META: [&[u8]; 4] = [b"\\connect ", b"\\c ", b"\\restrict ", b"\\unrestrict "];

/// The lexical context at the end of a line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Context {
    #[default]
    Code,
    /// Inside `'…'` or `"…"`. In `E'…'`, a backslash escapes the next byte.
    Quoted { quote: u8, has_escapes: bool },
    /// Inside a string that ends with this tag, such as `$body$`.
    Dollar(Vec<u8>),
    /// Inside this many nested comments.
    Comment(u32),
    /// Among the rows after `COPY … FROM stdin`.
    Rows,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Control {
    /// It begins or commits one, which the import does once for all.
    Needless,
    Rollback,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("this is a dump of a whole server: dump one database with pg_dump instead of pg_dumpall")]
    WholeServer,
    #[error("this is a dump of {0}, not of Postgres")]
    OtherEngine(&'static str),
    #[error("line {0} controls transactions, but an import is one: run the script with `nodectl db connect`")]
    Transaction(u64),
    #[error("the dump is incomplete: it breaks off at line {0}")]
    Incomplete(u64),
}

#[derive(Default)]
pub struct SqlFilter {
    context: Context,
    /// A statement has begun and has not ended.
    is_in_statement: bool,
    /// The current statement is a `COPY`.
    is_copy: bool,
    /// A function's `BEGIN ATOMIC` awaits its `END`.
    is_in_body: bool,
    /// Set if a statement on the current line would begin or end a transaction.
    control: Option<Control>,
    /// pg_dump's opening comment was seen, and its closing one was not.
    awaits_trailer: bool,
    /// The dump has several databases, and has not ended.
    awaits_databases: bool,
    /// The first database has ended. The others keep their names, and are loaded without a transaction.
    is_further_database: bool,
    /// The SQL that ends each of several databases.
    epilogue: String,
    lines: u64,
    omitted: u64,
}

impl SqlFilter {
    pub fn new(epilogue: String) -> Self {
        Self { epilogue, ..Self::default() }
    }

    /// Returns the line, or its replacement. Line numbers stay the same, for psql's messages.
    pub fn line<'a>(&mut self, line: &'a [u8]) -> Result<Cow<'a, [u8]>, Error> {
        let text = self.is_between_statements().then(|| std::str::from_utf8(line).ok()).flatten();
        if let Some(replacement) = text.and_then(|text| self.between_databases(text)) {
            self.lines += 1;
            return Ok(replacement.into_bytes().into());
        }

        let kept = self.filter(line)?;
        let Some(text) =
            text.map(str::trim).filter(|text| text.starts_with("CREATE ") || text.starts_with("ALTER "))
        else {
            return Ok(kept.into());
        };

        let is_whole = self.is_between_statements() && text.ends_with(';');
        if let Some(replacement) = prerequisites::setting(text).filter(|_| is_whole) {
            self.omitted -= u64::from(kept != line);
            return Ok((replacement + "\n").into_bytes().into());
        }
        // An image may come with the schemas of its extensions, as that of PostGIS does.
        if let Some(name) = text.strip_prefix("CREATE SCHEMA ").filter(|rest| is_whole && !rest.contains(' '))
        {
            return Ok(format!("CREATE SCHEMA IF NOT EXISTS {name}\n").into_bytes().into());
        }
        Ok(prerequisites::before(text).map_or(kept.into(), |sql| [sql.as_bytes(), kept].concat().into()))
    }

    /// The replacement of a line that separates, creates or selects one of several databases.
    fn between_databases(&mut self, line: &str) -> Option<String> {
        let text = line.trim();
        if text == SEVERAL_DATABASES && self.lines == 0 {
            self.awaits_databases = true;
        }
        if !self.awaits_databases {
            return None;
        }

        if text == NEXT_DATABASE || text == ALL_DATABASES_END {
            let commit = if self.is_further_database { "" } else { "COMMIT; " };
            self.is_further_database = true;
            self.awaits_databases = text == NEXT_DATABASE;
            let begin = if self.awaits_databases { "" } else { " BEGIN;" };
            return Some(format!("{commit}{}{begin}\n", self.epilogue));
        }
        let is_kept =
            ["CREATE DATABASE ", "ALTER DATABASE ", "\\connect "].iter().any(|it| text.starts_with(it))
                && !changes_owner(text.as_bytes());
        (text == WHOLE_SERVER || (self.is_further_database && is_kept)).then(|| line.to_owned())
    }

    fn filter<'a>(&mut self, line: &'a [u8]) -> Result<&'a [u8], Error> {
        self.lines += 1;
        let line = line.strip_prefix(b"\xef\xbb\xbf").filter(|_| self.lines == 1).unwrap_or(line);
        if self.context == Context::Rows {
            if matches!(line, b"\\.\n" | b"\\.\r\n" | b"\\.") {
                self.context = Context::Code;
            }
            return Ok(line);
        }

        let text = line.trim_ascii();
        let starts_statement = self.is_between_statements();
        if starts_statement {
            self.note_comment(text)?;
            if text.starts_with(b"\\") {
                let is_omitted = META.iter().any(|command| text.starts_with(command));
                return Ok(if is_omitted { &b"\n"[..] } else { line });
            }
        }

        let ended = self.scan(line);
        let is_whole_statement = starts_statement && ended == 1 && self.is_between_statements();
        match (self.control.take(), is_whole_statement) {
            (Some(Control::Needless), true) => Ok(b"\n"),
            (Some(_), _) => Err(Error::Transaction(self.lines)),
            (None, true) => Ok(self.statement(text, line)),
            (None, false) => Ok(line),
        }
    }

    /// Returns the number of statements on owners, grants and databases that were left out.
    pub fn finish(self) -> Result<u64, Error> {
        if self.awaits_trailer || self.awaits_databases || self.context != Context::Code {
            return Err(Error::Incomplete(self.lines));
        }
        Ok(self.omitted)
    }

    fn is_between_statements(&self) -> bool {
        self.context == Context::Code && !self.is_in_statement
    }

    fn note_comment(&mut self, text: &[u8]) -> Result<(), Error> {
        match text {
            b"-- PostgreSQL database dump" => self.awaits_trailer = true,
            b"-- PostgreSQL database dump complete" => self.awaits_trailer = false,
            _ if text == WHOLE_SERVER.as_bytes() => return Err(Error::WholeServer),
            _ if text.starts_with(b"-- MySQL dump") => return Err(Error::OtherEngine("MySQL")),
            _ if text.starts_with(b"-- MariaDB dump") => return Err(Error::OtherEngine("MariaDB")),
            _ => {}
        }
        Ok(())
    }

    /// Decides on a line that holds exactly one statement.
    fn statement<'a>(&mut self, text: &[u8], line: &'a [u8]) -> &'a [u8] {
        if FOREIGN.iter().any(|start| has_prefix(text, start)) || changes_owner(text) {
            self.omitted += 1;
            b"\n"
        } else if text == NEWER_SETTING {
            b"\n"
        } else {
            line
        }
    }

    /// Notes the kind of the statement that starts `rest` with `keyword`.
    fn begin_statement(&mut self, keyword: &[u8], rest: &[u8]) {
        let keyword = keyword.to_ascii_uppercase();
        (self.is_in_statement, self.is_copy) = (true, keyword == b"COPY");
        match keyword.as_slice() {
            b"END" if self.is_in_body => self.is_in_body = false,
            b"BEGIN" | b"START" | b"COMMIT" | b"END" => self.control = Some(Control::Needless),
            b"ROLLBACK" if contains(rest, b" TO ") => {}
            b"ROLLBACK" | b"ABORT" => self.control = Some(Control::Rollback),
            _ => {}
        }
    }

    /// Advances the context over a line, and returns the number of statements that end in it.
    fn scan(&mut self, line: &[u8]) -> usize {
        let (mut at, mut ended) = (0, 0);
        while at < line.len() {
            let rest = &line[at..];
            at += match &self.context {
                Context::Code if rest.starts_with(b"--") => break,
                Context::Code => {
                    ended += usize::from(rest[0] == b';');
                    self.scan_code(&line[..at], rest)
                }
                &Context::Quoted { has_escapes: true, .. } if rest[0] == b'\\' => 2,
                &Context::Quoted { quote, .. } if rest.starts_with(&[quote, quote]) => 2,
                &Context::Quoted { quote, .. } if rest[0] == quote => self.enter(Context::Code, 1),
                Context::Dollar(tag) if rest.starts_with(tag) => {
                    let length = tag.len();
                    self.enter(Context::Code, length)
                }
                &Context::Comment(depth) if rest.starts_with(b"/*") => {
                    self.enter(Context::Comment(depth + 1), 2)
                }
                &Context::Comment(1) if rest.starts_with(b"*/") => self.enter(Context::Code, 2),
                &Context::Comment(depth) if rest.starts_with(b"*/") => {
                    self.enter(Context::Comment(depth - 1), 2)
                }
                Context::Rows => break,
                _ => 1,
            };
        }
        ended
    }

    /// Takes the token at the start of `rest`, and returns its length. `before` is the line up to it.
    fn scan_code(&mut self, before: &[u8], rest: &[u8]) -> usize {
        let byte = rest[0];
        if byte.is_ascii_whitespace() {
            return 1;
        }
        if rest.starts_with(b"/*") {
            return self.enter(Context::Comment(1), 2);
        }

        let word = rest.iter().take_while(|byte| is_word_byte(**byte) || **byte == b'$').count();
        if !self.is_in_statement {
            self.begin_statement(&rest[..word], rest);
        } else if has_prefix(rest, b"BEGIN ATOMIC") {
            self.is_in_body = true;
        }

        match byte {
            b';' => {
                self.is_in_statement = false;
                let has_rows = self.is_copy && contains(before, b"FROM STDIN");
                self.enter(if has_rows { Context::Rows } else { Context::Code }, 1)
            }
            b'\'' | b'"' => self.enter(Context::Quoted { quote: byte, has_escapes: false }, 1),
            b'E' | b'e' if rest.get(1) == Some(&b'\'') => {
                self.enter(Context::Quoted { quote: b'\'', has_escapes: true }, 2)
            }
            b'$' => match dollar_tag(rest) {
                Some(tag) => self.enter(Context::Dollar(tag.to_vec()), tag.len()),
                None => 1,
            },
            _ => word.max(1),
        }
    }

    fn enter(&mut self, context: Context, length: usize) -> usize {
        self.context = context;
        length
    }
}

/// The `$$` or `$name$` at the start of `text`. `$1` is a parameter.
fn dollar_tag(text: &[u8]) -> Option<&[u8]> {
    let length = text[1..].iter().take_while(|byte| is_word_byte(**byte)).count();
    let is_tag = text.get(length + 1) == Some(&b'$') && !text[1].is_ascii_digit();
    is_tag.then(|| &text[..length + 2])
}

/// Whether the statement is `ALTER … OWNER TO role;`.
fn changes_owner(text: &[u8]) -> bool {
    const MARK: &[u8] = b" OWNER TO ";
    let Some(text) = text.strip_suffix(b";").filter(|text| has_prefix(text, b"ALTER ")) else { return false };
    let Some(at) = text.windows(MARK.len()).rposition(|part| part.eq_ignore_ascii_case(MARK)) else {
        return false;
    };

    let (object, role) = (&text[..at], &text[at + MARK.len()..]);
    let is_name =
        role.iter().all(|byte| is_word_byte(*byte)) || (role.starts_with(b"\"") && role.ends_with(b"\""));
    // `RENAME COLUMN owner TO author` ends alike, and `ADD …, OWNER TO role` does more.
    let is_rename = contains(object, b" RENAME ") || object.to_ascii_uppercase().ends_with(b" RENAME");
    is_name && !is_rename && !object.ends_with(b",")
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

fn has_prefix(text: &[u8], prefix: &[u8]) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window.eq_ignore_ascii_case(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filtered(sql: &str) -> Result<(String, u64), Error> {
        let (mut filter, mut output) = (SqlFilter::default(), Vec::new());
        for line in sql.split_inclusive('\n') {
            output.extend_from_slice(&filter.line(line.as_bytes())?);
        }
        Ok((String::from_utf8(output).unwrap(), filter.finish()?))
    }

    #[test]
    fn owners_grants_and_databases_are_left_out() {
        let sql = "\u{feff}\\restrict abc\nCREATE DATABASE shop;\n\\connect shop\nSET transaction_timeout = 0;\n\
                   CREATE TABLE t (a text);\nALTER TABLE public.t OWNER TO \"Old Owner\";\r\n\
                   ALTER FUNCTION f(a int, b int) OWNER TO old;\ngrant select on t to reader;\nBEGIN TRANSACTION;\nend;\n";
        assert_eq!(filtered(sql), Ok(("\n\n\n\nCREATE TABLE t (a text);\n\n\n\n\n\n".to_owned(), 4)));
    }

    #[test]
    fn data_and_function_bodies_are_never_changed() {
        for sql in [
            "COPY public.t (a) FROM stdin;\nGRANT ALL ON t TO x;\nit's\n\\connect x\n\\.\n",
            "INSERT INTO t VALUES ('a;\nGRANT ALL ON t TO x;\n''');\n",
            "INSERT INTO t VALUES (E'a\\';\nCOMMIT;\n');\n",
            "INSERT INTO t VALUES ('c:\\', date'2026-01-01');\n",
            "CREATE PROCEDURE p() AS $_$ SELECT $1, $$;$$;\nCOMMIT;\n$_$;\n",
            "CREATE FUNCTION f() RETURNS int\n    BEGIN ATOMIC\n SELECT 1;\nEND;\n",
            "SAVEPOINT s;\nROLLBACK TO s;\n",
            "/* a /* nested */ comment;\nCOMMIT;\n*/\n",
            "SELECT a$b$ FROM \"it's\"; -- don't\n",
            "ALTER TABLE t RENAME COLUMN owner TO author;\nALTER TABLE t RENAME owner TO author;\n",
            "GRANT ALL ON t TO x; INSERT INTO t VALUES (1);\n",
        ] {
            let with_grant = format!("{sql}GRANT ALL ON t TO y;\n");
            assert_eq!(filtered(&with_grant), Ok((format!("{sql}\n"), 1)), "{sql}");
        }
    }

    #[test]
    fn further_databases_keep_their_names_and_all_must_be_there() {
        let start = format!(
            "{SEVERAL_DATABASES}\n{WHOLE_SERVER}\nSELECT 1;\n{NEXT_DATABASE}\nCREATE DATABASE queue;\n\
             ALTER DATABASE queue OWNER TO old;\n\\connect queue\n"
        );
        let (sql, _) = filtered(&format!("{start}{ALL_DATABASES_END}\n")).unwrap();
        assert!(
            sql.ends_with("SELECT 1;\nCOMMIT; \nCREATE DATABASE queue;\n\n\\connect queue\n BEGIN;\n"),
            "{sql}"
        );
        assert_eq!(filtered(&start), Err(Error::Incomplete(7)));
    }

    #[test]
    fn incomplete_and_foreign_dumps_are_refused() {
        let dump = "--\n-- PostgreSQL database dump\n--\nCREATE TABLE t ();\n";
        assert_eq!(filtered(dump), Err(Error::Incomplete(4)));
        assert!(filtered(&format!("{dump}-- PostgreSQL database dump complete\n")).is_ok());
        assert_eq!(filtered("COPY t FROM stdin;\n1\n"), Err(Error::Incomplete(2)));
        assert_eq!(filtered("-- PostgreSQL database cluster dump\n"), Err(Error::WholeServer));
        assert_eq!(filtered("BEGIN;\nrollback;\n"), Err(Error::Transaction(2)));
        assert_eq!(filtered("DELETE FROM t; COMMIT;\n"), Err(Error::Transaction(1)));
    }
}
