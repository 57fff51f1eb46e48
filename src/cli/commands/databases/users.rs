//! `db user`: further logins of a Postgres database, each with a URL of its own. `model::database::users` has the rules.

use super::parse_name;
use super::session::Primary;
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain};
use clap::{Args, Subcommand};
use nodectl_base::clock;
use nodectl_model::database::login::TEMPORARY_USER_PREFIX;
use nodectl_model::database::users::{self, MARK, USERS_MAX, User};
use nodectl_model::database::{APP_USER, Engine, REPLICATION_USER, SUPERUSER};
use serde::Deserialize;

/// The database for statements about the whole server.
const MAINTENANCE: &str = "postgres";
const DEFAULT_READER: &str = "readonly";
/// Earlier versions let every role create tables in the schema `public`.
const READER_MAJOR_MIN: u32 = 15;

#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Create a user, and print its URL once
    #[command(
        after_help = "Examples:\n  nodectl db user add main reports --read-only\n  nodectl db user add main alice"
    )]
    Add(AddArguments),
    /// List a database's users
    #[command(after_help = "Example:\n  nodectl db user ls main")]
    Ls(ListArguments),
    /// Remove a user, and end its sessions
    #[command(after_help = "Example:\n  nodectl db user rm main reports")]
    Rm(RemoveArguments),
}

#[derive(Args, Debug)]
pub struct AddArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// The user's name [default with --read-only: readonly]
    #[arg(value_parser = parse_user, required_unless_present = "read_only")]
    user: Option<String>,
    /// Let it read all tables, also later ones, and change none; otherwise it acts as the app's role
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// The user
    #[arg(value_parser = parse_user)]
    user: String,
    #[command(flatten)]
    output: OutputArguments,
}

/// A database's primary, and what it says about itself.
struct Server {
    name: String,
    primary: Primary,
    facts: Facts,
}

#[derive(Deserialize)]
struct Facts {
    major: u32,
    users: Vec<User>,
    roles: Vec<String>,
    databases: Vec<String>,
}

pub async fn run(verb: Verb, client: &Client) -> anyhow::Result<()> {
    match verb {
        Verb::Add(args) => add(args, client).await,
        Verb::Ls(args) => list(args, client).await,
        Verb::Rm(args) => remove(args, client).await,
    }
}

/// `db password --user`. Sessions that the old password opened are ended.
pub(super) async fn replace_password(
    out: &Out,
    client: &Client,
    name: &str,
    user: &str,
) -> anyhow::Result<()> {
    let server = Server::find(client, name).await?;
    server.check_exists(user)?;

    let password = new_password();
    let script = format!("ALTER ROLE \"{user}\" LOGIN PASSWORD '{password}' VALID UNTIL 'infinity';");
    server.primary.script(client, MAINTENANCE, &script).await?;
    server.end_sessions(out, client, user).await?;
    server.print_url(out, user, &password)
}

/// It goes into URLs and SQL unescaped.
pub(super) fn parse_user(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if text.is_empty() || text.len() > 63 || !text.bytes().all(is_allowed) {
        return Err("use up to 63 letters, digits, dots, hyphens and underscores".to_owned());
    }

    let is_reserved = [APP_USER, SUPERUSER, REPLICATION_USER, "public", "none"].contains(&text)
        || ["pg_", TEMPORARY_USER_PREFIX].iter().any(|prefix| text.starts_with(prefix));
    if is_reserved {
        Err("that name is reserved for a built-in role".to_owned())
    } else {
        Ok(text.to_owned())
    }
}

async fn add(args: AddArguments, client: &Client) -> anyhow::Result<()> {
    let (out, user) = (Out::new(args.output), args.user.as_deref().unwrap_or(DEFAULT_READER));
    let server = Server::find(client, &args.name).await?;
    server.check_new(user, args.read_only)?;

    let (password, role) = (new_password(), format!("\"{user}\""));
    let create = match args.read_only {
        true => format!(
            "CREATE ROLE {role} IN ROLE pg_read_all_data; ALTER ROLE {role} SET default_transaction_read_only = on;"
        ),
        false => super::password::create_app_alias(&role),
    };
    let script = format!(
        "BEGIN; {create} ALTER ROLE {role} LOGIN PASSWORD '{password}'; COMMENT ON ROLE {role} IS '{MARK}'; COMMIT;"
    );
    server.primary.script(client, MAINTENANCE, &script).await?;
    server.print_url(&out, user, &password)
}

async fn list(args: ListArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let users = Server::find(client, &args.name).await?.facts.users;
    if out.is_json() {
        return out.json(&serde_json::json!({ "users": users }));
    }
    if users.is_empty() {
        out.line(format!("{} has no users besides {APP_USER}", args.name))?;
        out.next(format!("nodectl db user add {} NAME --read-only", args.name));
        return Ok(());
    }

    let mut table = Table::new(&["USER", "ACCESS", "LOGIN"]);
    for user in &users {
        let access = if user.read_only { "read-only" } else { "read-write" };
        let login = if user.can_log_in { "enabled".into() } else { Cell::toned("disabled", Tone::Warn) };
        table.row(vec![plain(&user.name).into(), access.into(), login]);
    }
    out.table(&table)?;
    if let Some(user) = users.iter().find(|user| !user.can_log_in) {
        out.next(format!("nodectl db password {} --user {}", args.name, plain(&user.name)));
    }
    Ok(())
}

/// The role goes last, so that an interrupted removal can be repeated.
async fn remove(args: RemoveArguments, client: &Client) -> anyhow::Result<()> {
    let (out, name, user) = (Out::new(args.output), &args.name, &args.user);
    let server = Server::find(client, name).await?;
    server.check_exists(user)?;

    server.primary.script(client, MAINTENANCE, &format!("ALTER ROLE \"{user}\" NOLOGIN;")).await?;
    server.end_sessions(&out, client, user).await?;
    let disown = format!("REASSIGN OWNED BY \"{user}\" TO {APP_USER}; DROP OWNED BY \"{user}\";");
    for database in &server.facts.databases {
        server.primary.script(client, database, &disown).await?;
    }
    server.primary.script(client, MAINTENANCE, &format!("DROP ROLE \"{user}\";")).await?;

    match out.is_json() {
        true => out.json_line(&serde_json::json!({ "name": name, "user": user, "changed": true })),
        false => out.line(format!("removed user {user} from {name}")),
    }
}

fn new_password() -> String {
    hex::encode(clock::random_bytes::<16>())
}

impl Server {
    async fn find(client: &Client, name: &str) -> anyhow::Result<Self> {
        let primary = Primary::find(client, name).await?;
        if primary.engine != Engine::Postgres {
            return Err(
                Failure::usage(format!("{name} is a Valkey database, which has only one login")).into()
            );
        }

        // A limit of -2 marks a half-dropped database.
        let query = format!(
            "SELECT jsonb_build_object('major', current_setting('server_version_num')::int / 10000, 'users', {}, \
             'roles', ARRAY(SELECT rolname FROM pg_roles), \
             'databases', ARRAY(SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2));",
            users::list()
        );
        let facts = serde_json::from_str(&primary.script(client, MAINTENANCE, &query).await?)?;
        Ok(Self { name: name.to_owned(), primary, facts })
    }

    fn has_user(&self, user: &str) -> bool {
        self.facts.users.iter().any(|known| known.name == user)
    }

    fn check_exists(&self, user: &str) -> Result<(), Failure> {
        let name = &self.name;
        match self.has_user(user) {
            true => Ok(()),
            false => Err(Failure::new(format!("database {name} has no user {user}"))
                .hint(format!("nodectl db user ls {name}"))),
        }
    }

    fn check_new(&self, user: &str, is_read_only: bool) -> Result<(), Failure> {
        let (name, facts) = (&self.name, &self.facts);
        if self.has_user(user) {
            Err(Failure::new(format!("database {name} has a user {user} already"))
                .hint(format!("`nodectl db password {name} --user {user}` gives it a new URL")))
        } else if facts.roles.iter().any(|role| role == user) {
            Err(Failure::new(format!("database {name} has a role {user} that was created in SQL"))
                .hint("choose another name"))
        } else if facts.users.len() >= USERS_MAX {
            Err(Failure::new(format!("database {name} has {USERS_MAX} users, which is the limit")))
        } else if is_read_only && facts.major < READER_MAJOR_MIN {
            Err(Failure::new(format!(
                "read-only users need Postgres {READER_MAJOR_MIN}; {name} has {}",
                facts.major
            ))
            .hint("see `nodectl help db upgrade`"))
        } else {
            Ok(())
        }
    }

    async fn end_sessions(&self, out: &Out, client: &Client, user: &str) -> anyhow::Result<()> {
        end_sessions(out, client, &self.primary, &format!("usename = '{user}'")).await
    }

    fn print_url(&self, out: &Out, user: &str, password: &str) -> anyhow::Result<()> {
        let url = |host: &str| plain(&Engine::Postgres.url_of(user, host, password));
        let (url, replica_url) = (url(&self.primary.host), url(&self.primary.replica_host));
        if out.is_json() {
            let view = serde_json::json!({ "name": self.name, "user": user, "url": url, "replica_url": replica_url });
            return out.json(&view);
        }

        out.line(url)?;
        out.note(format!(
            "the URL is not shown again; `nodectl db password {} --user {user}` replaces it",
            self.name
        ));
        Ok(())
    }
}

/// Ends the sessions on all members that meet a condition on `pg_stat_activity`.
pub(super) async fn end_sessions(
    out: &Out,
    client: &Client,
    primary: &Primary,
    condition: &str,
) -> anyhow::Result<()> {
    let script = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {condition};");
    primary.script(client, MAINTENANCE, &script).await?;

    // One that is unreachable must not keep a password from being revoked.
    for standby in primary.standbys() {
        if let Err(error) = standby.script(client, MAINTENANCE, &script).await {
            out.note(format!("warning: old sessions on a standby may still be open: {error}"));
        }
    }
    Ok(())
}
