//! `db import`: streams a dump into psql in the primary's container, in one transaction.
//!
//! A dump may create extensions that need a superuser, yet the app's role must own its tables. It is therefore
//! loaded by a temporary superuser, whose objects then pass to the app's role.

use super::session::{CHUNK_BYTES, Primary};
use super::sql_filter::{SEVERAL_DATABASES, SqlFilter};
use super::{import_swap, import_undo, parse_full_name, prerequisites};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{Out, OutputArguments, units};
use anyhow::Context;
use clap::Args;
use flate2::read::MultiGzDecoder;
use nodectl_model::database::admin::IMPORT;
use nodectl_model::database::{APP_USER, Engine, SUPERUSER, own};
use nodectl_proto::v1::ExecInput;
use nodectl_proto::v1::exec_input::Input;
use std::io::{self, BufRead, BufReader, BufWriter, Cursor, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use tokio::sync::{mpsc, oneshot};

/// Postgres's own limit for a row or a statement.
const LINE_BYTES_MAX: u64 = 1 << 30;
/// Enough to recognize the format.
const HEAD_BYTES: u64 = 64 * 1024;
/// An archive's table of contents takes about 500 bytes for each object.
const CONTENTS_BYTES: u64 = 32 << 20;
/// Lets the schemas at the start of pg_restore's output exist already, and passes the rest on unread.
const KEEP_SCHEMAS: &str = r#"while IFS= read -r line; do case $line in
    "CREATE SCHEMA "*) line="CREATE SCHEMA IF NOT EXISTS ${line#CREATE SCHEMA }";;
    *"; Type: SCHEMA;"* | *"; Type: COMMENT;"*) ;;
    *"; Type: "*) printf '%s\n' "$line"; break;;
    esac; printf '%s\n' "$line"; done; cat"#;

#[derive(Args, Debug)]
pub struct ImportArguments {
    /// The database, or SERVER/NAME for an app's own database
    #[arg(value_parser = parse_full_name)]
    name: String,
    /// The dump [default: standard input]
    file: Option<PathBuf>,
    /// Do not secure the present data first; --clean then drops only the dump's own objects, in place
    #[arg(long)]
    no_backup: bool,
    #[command(flatten)]
    output: OutputArguments,
    /// Arguments for pg_restore, or for psql if the dump is plain SQL
    #[arg(last = true, value_name = "ARGS")]
    arguments: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Plain,
    Custom,
    Tar,
}

type Source = Box<dyn Read + Send>;

struct Dump {
    format: Format,
    /// The start of the uncompressed content.
    head: Vec<u8>,
    /// For an archive: one line of SQL to run before it.
    prerequisites: String,
    /// Uncompressed, and at its start.
    source: Source,
}

/// The amounts of a dump that was sent completely.
struct Sent {
    bytes: u64,
    omitted_statements: u64,
}

pub async fn run(args: ImportArguments, client: &Client) -> anyhow::Result<()> {
    let (out, name) = (Out::new(args.output), &args.name);
    let source = open(args.file.as_deref())?;
    let primary = Primary::find(client, name).await?;
    if primary.engine == Engine::Valkey {
        return Err(Failure::new(format!("{name} is a Valkey database, and `db import` loads Postgres dumps"))
            .hint(format!("to load commands: nodectl db connect {name} --pipe < FILE\nfor an RDB file, see docs/databases.md"))
            .into());
    }
    let dump = recognize(source)?;
    let format = dump.format;

    let as_of = import_undo::archive_time(&dump.head);
    out.note(match &as_of {
        Some(time) => format!("importing data as of {time}, in the time zone of pg_dump"),
        None => "the dump does not say when it was made".to_owned(),
    });
    // A swap would interrupt the other apps on the server.
    let may_swap = !args.no_backup && primary.own.is_none();
    let swap_arguments = if may_swap { import_swap::without_clean(&args.arguments) } else { None };
    if swap_arguments.is_none() && dump.head.starts_with(SEVERAL_DATABASES.as_bytes()) {
        return Err(Failure::new(
            "this dump has several databases, which can only replace those of the server",
        )
        .hint(format!("nodectl db import {} FILE -- --clean", super::server_of(name)))
        .into());
    }

    let mut previous = None;
    let (sent, undo) = if let Some(arguments) = swap_arguments {
        let load_into = async |target: &Primary| load(client, target, name, dump, arguments).await;
        let (sent, old) = Box::pin(import_swap::replace(&out, client, name, load_into)).await?;
        let undo = format!("nodectl db restore {old} --name {name} --keep-name");
        previous = Some(old);
        (sent, Some(undo))
    } else {
        let replaces = match format {
            Format::Plain => import_undo::may_remove_data(&dump.head),
            Format::Custom | Format::Tar => import_undo::has_clean_option(&args.arguments),
        };
        let undo = match args.no_backup {
            true => None,
            false => Box::pin(import_undo::prepare(&out, client, &primary, name, replaces)).await?,
        };
        (load(client, &primary, name, dump, args.arguments).await?, undo)
    };

    let omitted = sent.as_ref().map_or(0, |sent| sent.omitted_statements);
    if out.is_json() {
        let bytes = sent.map(|sent| sent.bytes);
        return out.json(&serde_json::json!({ "name": name, "bytes": bytes, "as_of": as_of, "undo": undo, "previous": previous }));
    }
    let owner = primary.user();
    if format != Format::Plain {
        out.note(format!("left out the dump's owners and grants; {owner} owns everything"));
    } else if omitted > 0 {
        out.note(format!(
            "left out {omitted} statements on owners, grants and databases; {owner} owns everything"
        ));
    }
    let size = sent.map_or("the dump".to_owned(), |sent| units::bytes(sent.bytes));
    out.line(format!("imported {size} into {name}"))?;
    if let Some(undo) = undo {
        out.note(format!("to undo: {undo}"));
    }
    if let Some(previous) = previous {
        out.next(format!("nodectl db rm {previous}, which has the previous data"));
    }
    Ok(())
}

/// Returns `None` if pg_restore did not need all of the dump.
async fn load(
    client: &Client,
    primary: &Primary,
    name: &str,
    dump: Dump,
    arguments: Vec<String>,
) -> anyhow::Result<Option<Sent>> {
    let format = dump.format;
    let role = format!("{IMPORT}_{:08x}", nodectl_base::clock::random_u64() >> 32);
    let command = command(primary, format, &role, arguments);

    let (done, mut outcome) = oneshot::channel();
    let feed = move |sender: mpsc::Sender<ExecInput>| {
        // A read of standard input cannot be cancelled, so it needs a thread that the process does not wait for.
        std::thread::spawn(move || {
            let mut writer = BufWriter::with_capacity(CHUNK_BYTES, InputWriter(sender));
            // The outcome is known before the input ends, and so before the command does.
            _ = done.send(send(dump, &role, &mut writer));
        });
    };
    let status = primary.run(client, command, feed, &mut io::sink()).await?;

    let sent = match outcome.try_recv() {
        Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => {
            return Err(Failure::new(format!("nothing was imported into {name}: {error}")).into());
        }
        _ if status != 0 => {
            return Err(Failure::new(format!("the import into {name} failed"))
                .hint("the cause is above, and the dump was rolled back; if its tables exist already, see `nodectl help db import`")
                .into());
        }
        Ok(Ok(sent)) => Some(sent),
        // pg_restore may stop reading once it has all that it needs.
        _ if format != Format::Plain => None,
        _ => {
            return Err(
                Failure::new(format!("nothing was imported into {name}: the script quit early")).into()
            );
        }
    };
    Ok(sent)
}

fn open(file: Option<&Path>) -> anyhow::Result<Source> {
    let Some(path) = file.filter(|path| *path != Path::new("-")) else {
        if io::stdin().is_terminal() {
            return Err(Failure::usage("no dump specified").hint("name a file, or pipe one in").into());
        }
        return Ok(Box::new(io::stdin()));
    };

    if path.is_dir() {
        return Err(Failure::new(format!("{} is a directory", path.display()))
            .hint("for pg_dump's directory format: pg_restore -f - DIR | nodectl db import NAME")
            .into());
    }
    let file = std::fs::File::open(path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(Box::new(file))
}

fn recognize(source: Source) -> anyhow::Result<Dump> {
    let (mut head, mut source) = peek(source, HEAD_BYTES)?;
    if head.starts_with(&[0x1f, 0x8b]) {
        (head, source) = peek(Box::new(MultiGzDecoder::new(source)), HEAD_BYTES)?;
    }

    let format = format_of(&head).map_err(Failure::new)?;
    if format == Format::Plain {
        return Ok(Dump { format, head, prerequisites: String::new(), source });
    }
    let (contents, source) = peek(source, CONTENTS_BYTES)?;
    Ok(Dump { format, head, prerequisites: prerequisites::of_archive(&contents), source })
}

fn peek(mut source: Source, bytes: u64) -> anyhow::Result<(Vec<u8>, Source)> {
    let mut head = Vec::new();
    source.by_ref().take(bytes).read_to_end(&mut head).context("could not read the dump")?;

    let whole: Source = Box::new(Cursor::new(head.clone()).chain(source));
    Ok((head, whole))
}

fn format_of(head: &[u8]) -> Result<Format, String> {
    let compressed = |tool: &str| Err(format!("the dump is compressed: pipe it through `{tool}`"));
    match head {
        [] => Err("the dump is empty".to_owned()),
        [b'P', b'G', b'D', b'M', b'P', ..] => Ok(Format::Custom),
        _ if head.get(257..262) == Some(b"ustar".as_slice()) => Ok(Format::Tar),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => compressed("zstd -dc"),
        [0xfd, b'7', b'z', ..] => compressed("xz -dc"),
        [b'B', b'Z', b'h', ..] => compressed("bzip2 -dc"),
        [b'P', b'K', 3, 4, ..] => compressed("funzip"),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            Err("the dump is UTF-16, as PowerShell's > writes it: make it again with pg_dump -f FILE"
                .to_owned())
        }
        _ if head.contains(&0) => Err("the file is neither SQL nor an archive of pg_dump".to_owned()),
        _ => Ok(Format::Plain),
    }
}

/// A shell script that creates the temporary role, runs the loader with `arguments`, and removes the role.
fn command(primary: &Primary, format: Format, role: &str, arguments: Vec<String>) -> Vec<String> {
    let psql = primary.command("psql -X -q -v ON_ERROR_STOP=1", SUPERUSER).join(" ");
    let session = format!("PGOPTIONS='-c role={role}' {psql}");
    // Either way, psql's input ends with COMMIT only if the dump is complete.
    let load = if format == Format::Plain {
        format!("{session} \"$@\" -c BEGIN -f -")
    } else {
        let format = if format == Format::Tar { "tar" } else { "custom" };
        let restore =
            format!("pg_restore --single-transaction --no-owner --no-acl --format={format} -f - \"$@\"");
        format!(
            "IFS= read -r first; failed=$({{ {{ {restore} || echo 1 >&3; }} | \
             {{ printf 'BEGIN; %s SET client_min_messages = error;\\n' \"$first\"; {KEEP_SCHEMAS} || echo 1 >&3; }} | \
             {session} >/dev/null || echo 1 >&3; }} 3>&1); [ -z \"$failed\" ]"
        )
    };

    let hand_over = format!("{}; DROP ROLE {role}", hand_over(role));
    // A client that hangs up after the commit must not keep the objects from the app's role.
    let script = format!(
        "trap : HUP; export PGAPPNAME={IMPORT}; \
         {psql} -c 'CREATE ROLE {role} SUPERUSER' || exit; {load}; status=$?; \
         {psql} -c '{hand_over}' || exit; [ $status = 0 ] && {psql} -c ANALYZE"
    );
    ["sh".to_owned(), "-c".to_owned(), script, "import".to_owned()].into_iter().chain(arguments).collect()
}

/// The SQL that gives the objects of `role` in the current database to the app's role, or to that database's own.
fn hand_over(role: &str) -> String {
    // Only a superuser may own event triggers and foreign data wrappers.
    format!(
        "DO $$ DECLARE object text; BEGIN FOR object IN \
         SELECT $q$EVENT TRIGGER $q$ || quote_ident(evtname) FROM pg_event_trigger WHERE evtowner = to_regrole($q${role}$q$) \
         UNION SELECT $q$FOREIGN DATA WRAPPER $q$ || quote_ident(fdwname) FROM pg_foreign_data_wrapper \
         WHERE fdwowner = to_regrole($q${role}$q$) \
         LOOP EXECUTE format($q$ALTER %s OWNER TO {SUPERUSER}$q$, object); END LOOP; \
         EXECUTE format($q$REASSIGN OWNED BY {role} TO %I$q$, \
         CASE WHEN current_database() IN ({}) THEN current_database() ELSE $q${APP_USER}$q$ END); END $$; \
         DROP OWNED BY {role}",
        own::roles()
    )
}

fn send(dump: Dump, role: &str, writer: &mut impl Write) -> io::Result<Sent> {
    let Dump { format, prerequisites, mut source, .. } = dump;
    let sent = match format {
        Format::Plain => send_sql(source, role, writer)?,
        Format::Custom | Format::Tar => {
            writeln!(writer, "{prerequisites}")?;
            Sent { bytes: io::copy(&mut source, writer)?, omitted_statements: 0 }
        }
    };
    writer.flush()?;
    Ok(sent)
}

fn send_sql(source: Source, role: &str, writer: &mut impl Write) -> io::Result<Sent> {
    let mut reader = BufReader::with_capacity(CHUNK_BYTES, source);
    let mut filter = SqlFilter::new(format!("{}; ANALYZE;", hand_over(role)));
    let mut line = Vec::new();
    let mut bytes = 0;
    loop {
        line.clear();
        match reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? as u64 {
            0 => break,
            LINE_BYTES_MAX => return Err(io::Error::other("a line of the dump is longer than 1 GiB")),
            count => bytes += count,
        }
        writer.write_all(&filter.line(&line).map_err(io::Error::other)?)?;
    }

    let omitted_statements = filter.finish().map_err(io::Error::other)?;
    writer.write_all(b"\n;COMMIT;\n")?;
    Ok(Sent { bytes, omitted_statements })
}

/// The standard input of a command in a container.
struct InputWriter(mpsc::Sender<ExecInput>);

impl Write for InputWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let chunk = &data[..data.len().min(CHUNK_BYTES)];
        let input = ExecInput { input: Some(Input::Stdin(bytes::Bytes::copy_from_slice(chunk))) };
        self.0.blocking_send(input).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_recognized_by_their_content() {
        let tar = [vec![0; 257], b"ustar".to_vec()].concat();
        assert_eq!(format_of(b"PGDMP\x01\x0f\0"), Ok(Format::Custom));
        assert_eq!(format_of(&tar), Ok(Format::Tar));
        assert_eq!(format_of(b"CREATE TABLE t ();"), Ok(Format::Plain));

        let refused: [(&[u8], &str); 4] = [
            (b"", "empty"),
            (b"\x28\xb5\x2f\xfd", "zstd"),
            (b"\xff\xfe-\0", "UTF-16"),
            (b"SQLite format 3\0", "neither"),
        ];
        for (head, cause) in refused {
            assert!(format_of(head).unwrap_err().contains(cause), "{cause}");
        }
    }

    #[test]
    fn truncated_gzip_file_is_not_committed() {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all("SELECT 1;\n".repeat(200_000).as_bytes()).unwrap();
        let whole = encoder.finish().unwrap();

        for (length, commits) in [(whole.len(), true), (whole.len() - 10, false)] {
            let dump = recognize(Box::new(Cursor::new(whole[..length].to_vec()))).unwrap();
            let mut sent = Vec::new();
            assert_eq!(send(dump, "loader", &mut sent).is_ok(), commits);
            assert_eq!(sent.ends_with(b"COMMIT;\n"), commits);
        }
    }
}
