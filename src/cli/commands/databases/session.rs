//! `db connect`, `db url` and `db dump`. They run the image's own clients in the primary's container, so this
//! machine needs none, and the versions always match.

use super::dump_all::{self, Dump};
use super::{fetch_one, parse_full_name, service};
use crate::client::{Client, request};
use crate::commands::apps::exec::{self, AHEAD, ExecArguments};
use crate::failure::{Failure, from_status};
use crate::output::partial_file::PartialFile;
use crate::output::{Out, OutputArguments, Tone, plain, say, units};
use crate::terminal;
use anyhow::Context;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use nodectl_model::app::secret::SECRETS_DIR;
use nodectl_model::database::layout::SOCKET_DIR;
use nodectl_model::database::manifest::APP_PASSWORD_FILE;
use nodectl_model::database::own::OwnName;
use nodectl_model::database::{APP_DATABASE, APP_USER, Engine, SUPERUSER, admin, postgres_url};
use nodectl_proto::v1::exec_input::Input;
use nodectl_proto::v1::exec_output::Output;
use nodectl_proto::v1::{DatabaseLogin, ExecInput, ExecOutput, ExecStart, GetDatabaseLoginRequest};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Longer than a failover.
const PRIMARY_WAIT: Duration = Duration::from_secs(15);
pub(super) const CHUNK_BYTES: usize = 64 * 1024;
/// Gives the parts of a server that a dump lacks, one in a line.
const NOT_DUMPED: &str = "SELECT 'the roles ' || string_agg(rolname, ', ' ORDER BY rolname) FROM pg_roles \
    WHERE rolname !~ '^(pg_.*|postgres|replicator|app|nodectl_own_databases)$' AND oid NOT IN \
    (SELECT member FROM pg_auth_members WHERE roleid = to_regrole('nodectl_own_databases')); \
    SELECT 'the settings ' || string_agg(DISTINCT name, ', ') FROM (SELECT split_part(unnest(setconfig), '=', 1) \
    FROM pg_db_role_setting WHERE setrole NOT IN ('postgres'::regrole, 'replicator'::regrole) \
    AND setdatabase IN (SELECT 0 UNION SELECT oid FROM pg_database WHERE datname = current_database()) \
    UNION SELECT name FROM pg_file_settings WHERE sourcefile LIKE '%.auto.conf') AS it (name);";
const VALKEY_DUMP: &str = include_str!("valkey_dump.sh");

#[derive(Args, Debug)]
pub struct ConnectArguments {
    /// The database, or SERVER/NAME for an app's own database
    #[arg(value_parser = parse_full_name)]
    name: String,
    /// Connect as the Postgres superuser instead of the app's role
    #[arg(long)]
    superuser: bool,
    /// Arguments for psql or valkey-cli; put -- before them if they start with -h
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    arguments: Vec<String>,
}

#[derive(Args, Debug)]
pub struct UrlArguments {
    /// The database, or SERVER/NAME for an app's own database
    #[arg(value_parser = parse_full_name)]
    name: String,
    /// The host in the URL [default: NAME.internal]
    #[arg(long)]
    host: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct DumpArguments {
    /// The database, or SERVER/NAME for an app's own database
    #[arg(value_parser = parse_full_name)]
    name: String,
    /// The file to write [default: standard output]
    file: Option<PathBuf>,
    /// pg_dump's format [default: custom for .dump and .backup, otherwise plain]
    #[arg(short = 'F', long, value_enum)]
    format: Option<DumpFormat>,
    /// Arguments for pg_dump
    #[arg(last = true, value_name = "ARGS")]
    arguments: Vec<String>,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum DumpFormat {
    #[value(alias = "p", alias = "sql")]
    Plain,
    #[value(alias = "c")]
    Custom,
    #[value(alias = "t")]
    Tar,
}

/// The member that takes writes.
#[derive(Clone)]
pub(super) struct Primary {
    pub engine: Engine,
    /// Such as `main/postgres.2`.
    target: String,
    pub host: String,
    is_disk_full: bool,
    /// The app's own database that the command names, in place of the shared one.
    pub own: Option<OwnName>,
}

pub async fn connect(args: ConnectArguments, client: Client) -> anyhow::Result<ExitCode> {
    let primary = Primary::find(&client, &args.name).await?;
    let mut command = match primary.engine {
        Engine::Postgres => primary.command("psql", if args.superuser { SUPERUSER } else { primary.user() }),
        Engine::Valkey => valkey_command(r#"exec valkey-cli "$@""#),
    };
    command.extend(args.arguments);

    let exec = ExecArguments {
        interactive: true,
        tty: terminal::is_attended(),
        no_tty: false,
        user: None,
        workdir: None,
        sidecar: None,
        // Apps may only read then, which leaves the remaining space for an operator's deletions.
        env: Vec::from_iter(
            primary.is_disk_full.then(|| "PGOPTIONS=-c default_transaction_read_only=off".to_owned()),
        ),
        app: None,
        target: primary.target,
        command,
    };
    exec::run(exec, client).await
}

pub async fn url(args: UrlArguments, client: &Client) -> anyhow::Result<()> {
    let primary = Primary::find(client, &args.name).await?;
    let message = GetDatabaseLoginRequest { tenant: String::new(), name: args.name.clone() };
    let login = service(client).await?.get_login(request(message)).await;
    let DatabaseLogin { user, password } = login.map_err(from_status)?.into_inner();

    let host = args.host.as_deref().unwrap_or(&primary.host);
    let mut url = plain(&match &primary.own {
        Some(own) => postgres_url(&user, &password, host, own.as_str()),
        None => primary.engine.url_of(&user, host, &password),
    });
    if host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()) {
        url = url.replacen(&format!("@{host}:{}", primary.engine.port()), &format!("@{host}"), 1);
    }
    let out = Out::new(args.output);
    if out.is_json() { out.json(&serde_json::json!({ "url": url })) } else { out.line(url) }
}

pub async fn dump(args: DumpArguments, client: &Client) -> anyhow::Result<()> {
    let file = args.file.as_deref().filter(|path| *path != Path::new("-"));
    let primary = Primary::find(client, &args.name).await?;
    let (mut command, is_text) = match primary.engine {
        Engine::Postgres => pg_dump_command(&primary, args.format, file),
        Engine::Valkey if args.format.is_some() => {
            return Err(Failure::usage("--format is for Postgres; a Valkey dump is an RDB file").into());
        }
        Engine::Valkey => (valkey_command(VALKEY_DUMP), false),
    };
    // Arguments choose the content, which is then the user's to know.
    let is_whole = args.arguments.is_empty();
    let further = match primary.engine {
        Engine::Postgres if primary.own.is_none() => {
            dump_all::further_databases(client, &primary, &args.arguments).await?
        }
        Engine::Postgres | Engine::Valkey => Vec::new(),
    };
    let is_script = is_text && !args.arguments.iter().any(|it| dump_all::changes_format(it));
    if !further.is_empty() && !is_script {
        return Err(dump_all::refuse_archive(&args.name, &further).into());
    }
    command.extend(args.arguments);
    if primary.engine == Engine::Postgres && is_whole {
        let omitted = primary.script(client, primary.database(), NOT_DUMPED).await?;
        for part in omitted.lines().filter(|line| !line.is_empty()) {
            say(
                Tone::Warn,
                &format!(
                    "warning: the dump leaves out {}; `nodectl db fork` and `db upgrade` copy them",
                    plain(part)
                ),
            );
        }
    }

    let dump = Dump { name: &args.name, primary: &primary, command, further };
    let Some(path) = file else {
        if !is_text && io::stdout().is_terminal() {
            return Err(Failure::usage("this dump is not text")
                .hint("name a file, or redirect the output")
                .into());
        }
        return dump.write(client, &mut io::stdout()).await;
    };

    let writing = || format!("could not write {}", path.display());
    // A device or a pipe, such as /dev/stdout, must be written to instead of being replaced.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        let mut stream = std::fs::OpenOptions::new().write(true).open(path).with_context(writing)?;
        return dump.write(client, &mut stream).await;
    }

    let mut partial = PartialFile::create(path).with_context(writing)?;
    dump.write(client, &mut partial.file).await?;
    let size = partial.persist().with_context(writing)?;
    say(Tone::Plain, &format!("wrote {} ({})", path.display(), units::bytes(size)));
    Ok(())
}

/// Returns the command, and whether its output is text. The superuser also reads rows that policies hide.
fn pg_dump_command(
    primary: &Primary,
    format: Option<DumpFormat>,
    file: Option<&Path>,
) -> (Vec<String>, bool) {
    let extension =
        file.and_then(Path::extension).and_then(|extension| extension.to_str()).unwrap_or_default();
    let format = format.unwrap_or(match extension {
        "dump" | "backup" | "pgdump" => DumpFormat::Custom,
        "tar" => DumpFormat::Tar,
        _ => DumpFormat::Plain,
    });

    let mut command = primary.command("pg_dump", SUPERUSER);
    command.push("--no-owner".to_owned());
    command.push(String::from(match format {
        DumpFormat::Plain if extension == "gz" => dump_all::GZIP,
        DumpFormat::Plain => "--format=plain",
        DumpFormat::Custom => "--format=custom",
        DumpFormat::Tar => "--format=tar",
    }));
    (command, format == DumpFormat::Plain)
}

/// The password stays in the container, and off the command line.
fn valkey_command(script: &str) -> Vec<String> {
    let script = format!("export REDISCLI_AUTH=$(cat {SECRETS_DIR}/{APP_PASSWORD_FILE}); {script}");
    vec!["sh".to_owned(), "-c".to_owned(), script, "valkey-cli".to_owned()]
}

impl Primary {
    /// Waits for a switch that is in progress. Works without a quorum, as the database does.
    pub async fn find(client: &Client, name: &str) -> anyhow::Result<Self> {
        let (name, own) = OwnName::split(name).map_err(Failure::usage)?;
        let deadline = Instant::now() + PRIMARY_WAIT;
        loop {
            let status = match fetch_one(client, name, true).await {
                Ok(status) => status,
                // This server may not have heard of a new database yet.
                Err(_) => fetch_one(client, name, false).await?,
            };
            if let Some(own) =
                own.as_ref().filter(|own| !status.own_databases.iter().any(|it| it == own.as_str()))
            {
                let hint = format!("`nodectl db attach {name}/{own} -a APP` creates it");
                return Err(Failure::new(format!("there is no database {name}/{own}")).hint(hint).into());
            }
            if let Some(member) =
                status.members.iter().find(|member| member.role == "primary" && member.ready)
            {
                let engine =
                    if status.engine == Engine::Valkey.as_str() { Engine::Valkey } else { Engine::Postgres };
                return Ok(Self {
                    engine,
                    target: member.name.clone(),
                    host: status.host.clone(),
                    is_disk_full: member.disk_full,
                    own,
                });
            }

            if Instant::now() > deadline || matches!(status.state.as_str(), "stopped" | "failed" | "removing")
            {
                let message =
                    format!("database {name} has no primary ({}): {}", status.state, plain(&status.reason));
                return Err(Failure::new(message).hint(format!("nodectl db show {name}")).into());
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    /// The database inside the server that the command is about.
    pub fn database(&self) -> &str {
        self.own.as_ref().map_or(APP_DATABASE, OwnName::as_str)
    }

    /// The role that owns it.
    pub fn user(&self) -> &str {
        self.own.as_ref().map_or(APP_USER, OwnName::as_str)
    }

    /// Members trust their Unix socket, which only processes in their container can reach.
    pub fn command(&self, program: &str, user: &str) -> Vec<String> {
        [program, "-h", SOCKET_DIR, "-U", user, "-d", self.database()].map(str::to_owned).into()
    }

    /// Runs `command` in the container and returns its exit status. Its input ends when `feed` has dropped the
    /// sender; its errors go to standard error.
    pub async fn run(
        &self,
        client: &Client,
        command: Vec<String>,
        feed: impl FnOnce(mpsc::Sender<ExecInput>),
        stdout: &mut dyn Write,
    ) -> anyhow::Result<i32> {
        let (sender, outputs) = self.start(client, command).await?;
        feed(sender);
        finish(outputs, async |data| Ok(exec::write(stdout, &data)?)).await
    }

    /// Runs SQL in a database as the superuser, and returns its rows. Arguments would appear in the audit log, so
    /// it is piped.
    pub async fn script(&self, client: &Client, database: &str, sql: &str) -> anyhow::Result<String> {
        let (command, input) = admin::script(database, sql);
        let feed = move |sender: mpsc::Sender<ExecInput>| {
            tokio::spawn(async move {
                for chunk in input.as_bytes().chunks(CHUNK_BYTES) {
                    exec::send(&sender, Input::Stdin(Bytes::copy_from_slice(chunk))).await;
                }
            });
        };

        let mut output = Vec::new();
        self.check(self.run(client, command, feed, &mut output).await?)?;
        Ok(String::from_utf8_lossy(&output).trim().to_owned())
    }

    fn check(&self, status: i32) -> anyhow::Result<()> {
        match status {
            0 => Ok(()),
            _ => Err(Failure::new(format!("a command in {} failed; the cause is above", self.target)).into()),
        }
    }

    async fn start(
        &self,
        client: &Client,
        command: Vec<String>,
    ) -> anyhow::Result<(mpsc::Sender<ExecInput>, Streaming<ExecOutput>)> {
        let mut instances = client.instances().await?;
        let (sender, receiver) = mpsc::channel(AHEAD);
        let start = ExecStart { target: self.target.clone(), command, ..Default::default() };
        exec::send(&sender, Input::Start(start)).await;

        let outputs = instances.exec(ReceiverStream::new(receiver)).await.map_err(from_status)?;
        Ok((sender, outputs.into_inner()))
    }
}

/// Passes a command's output on, and returns its exit status.
async fn finish(
    mut outputs: Streaming<ExecOutput>,
    mut stdout: impl AsyncFnMut(Bytes) -> anyhow::Result<()>,
) -> anyhow::Result<i32> {
    while let Some(message) = outputs.message().await.map_err(from_status)? {
        match message.output {
            Some(Output::Stdout(data)) => stdout(data).await?,
            Some(Output::Stderr(data)) => exec::write(&mut io::stderr(), &data)?,
            Some(Output::ExitStatus(status)) => return Ok(status),
            None => {}
        }
    }
    Err(Failure::new("the node ended the session without the command's exit status").into())
}

#[cfg(test)]
mod tests {
    use super::VALKEY_DUMP;
    use std::process::Command;

    /// The replies of Valkey 9.1 after `HEXPIRE`, while another client's save is still running.
    const VALKEY_CLI: &str = r#"valkey_cli() { case $* in
        --rdb*) echo "Error reading bulk length while SYNCing" >&2; return 1;;
        *bgsave) mkdir busy 2>/dev/null && echo "ERR Background save already in progress" >&2 && return 1
            echo "Background saving started";;
        info*) mkdir saving 2>/dev/null && printf 'rdb_bgsave_in_progress:1\r\nrdb_last_bgsave_status:ok\r\n' && return
            [ $STATUS = ok ] && printf VALKEY080 >dump.rdb
            printf 'rdb_bgsave_in_progress:0\r\nrdb_last_bgsave_status:%s\r\n' $STATUS;;
        *dir) echo dir; pwd;;
        esac; }; sleep() { :; }"#;

    #[test]
    fn valkey_dump_with_expiring_hash_fields_is_a_fresh_save_or_fails() {
        let script = format!("{VALKEY_CLI}\n{}", VALKEY_DUMP.replace("valkey-cli", "valkey_cli"));
        for (status, expected) in [("ok", "VALKEY080"), ("err", "")] {
            let data = tempfile::tempdir().unwrap();
            std::fs::write(data.path().join("dump.rdb"), "stale").unwrap();
            let output = Command::new("sh")
                .arg("-c")
                .arg(&script)
                .env("STATUS", status)
                .current_dir(data.path())
                .output()
                .unwrap();

            assert_eq!(output.status.success(), status == "ok");
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
            assert_eq!(data.path().join("dump.rdb").exists(), status != "ok");
        }
    }
}
