//! `nodectl user token`: creates, lists, revokes and rotates tokens.

use crate::client::{Client, request};
use crate::commands::teams::grants;
use crate::commands::teams::user::RoleArgument;
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, units};
use crate::views;
use clap::{Args, Subcommand};
use nodectl_model::cluster::addresses::first_and_public;
use nodectl_model::syntax::quantity::Span;
use nodectl_proto::v1;
use std::time::Duration;

#[derive(Subcommand, Debug)]
pub enum TokenVerb {
    /// Create a token; it is shown only once
    #[command(after_help = "Examples:\n  nodectl user token add --kind worker --expires 1h --uses 3\n  \
                            nodectl user token add --kind push --role deployer --app shop\n  \
                            nodectl user token add --kind operator --app shop --expires 90d --login-expires 1h")]
    Add(TokenCreateArguments),
    /// List tokens and their use
    Ls(OutputOnly),
    /// Revoke a token and the logins created with it
    Rm(TokenArguments),
    /// Replace a token with an equivalent one and revoke it
    Rotate(TokenArguments),
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    Server,
    Worker,
    Operator,
    /// Allows only GET /metrics
    Metrics,
    /// Pushes to the cluster and pulls from it over HTTPS
    Push,
}

impl From<TokenKind> for v1::TokenKind {
    fn from(kind: TokenKind) -> Self {
        match kind {
            TokenKind::Server => Self::Server,
            TokenKind::Worker => Self::Worker,
            TokenKind::Operator => Self::Operator,
            TokenKind::Metrics => Self::Metrics,
            TokenKind::Push => Self::Push,
        }
    }
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenRole {
    /// Reads status, logs and events, and plans deploys
    Viewer,
    /// Also deploys and operates apps
    Deployer,
    /// Also manages the tenant's users, tokens and network policy
    Owner,
    /// Controls the whole cluster; only for an operator token
    Administrator,
}

impl TokenRole {
    pub fn in_tenant(self) -> Option<RoleArgument> {
        match self {
            Self::Viewer => Some(RoleArgument::Viewer),
            Self::Deployer => Some(RoleArgument::Deployer),
            Self::Owner => Some(RoleArgument::Owner),
            Self::Administrator => None,
        }
    }
}

#[derive(Args, Debug)]
pub struct TokenCreateArguments {
    /// Token kind
    #[arg(long, value_enum)]
    pub kind: TokenKind,
    /// Lifetime: 90s, 5m, 24h, 7d or never [default: 24h; one year for metrics and push]
    #[arg(long, value_name = "DURATION")]
    pub expires: Option<String>,
    /// Lifetime of each login made with an operator token: 1h, 30d or never [default: until --expires, if given]
    #[arg(long, value_name = "DURATION")]
    pub login_expires: Option<String>,
    /// Maximum number of uses [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: Option<u32>,
    /// Role of an operator or push token; an administrator must name it, a tenant or an app [default: deployer]
    #[arg(long, value_enum)]
    pub role: Option<TokenRole>,
    /// Limit that role to an app (repeatable)
    #[arg(long, value_name = "APP")]
    pub app: Vec<String>,
    /// Add a role for the tenant or for one app, such as deployer:shop-staging (repeatable)
    #[arg(long, value_name = "ROLE[:APP]", value_parser = grants::parse)]
    pub grant: Vec<v1::Grant>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TokenArguments {
    /// Token ID from `user token ls`, or the full token
    pub token: String,
    /// Proceed even if the tenant loses its last owner
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn run(verb: TokenVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        TokenVerb::Add(args) => create(args, client).await,
        TokenVerb::Ls(args) => list(args, client).await,
        TokenVerb::Rm(args) => revoke(args, client).await,
        TokenVerb::Rotate(args) => rotate(args, client).await,
    }
}

async fn create(args: TokenCreateArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut grants =
        grants::of_flags(args.role.and_then(TokenRole::in_tenant), args.app, args.grant).into_iter();
    let message = v1::CreateTokenRequest {
        kind: v1::TokenKind::from(args.kind).into(),
        lifetime_s: parse_lifetime(args.expires.as_deref())?,
        login_lifetime_s: parse_login_lifetime(args.login_expires.as_deref())?,
        uses: args.uses,
        is_personal: args.kind == TokenKind::Operator && args.uses.is_some(),
        is_administrator: args.role == Some(TokenRole::Administrator),
        has_lasting_logins: args.login_expires.as_deref() == Some("never"),
        grant: grants.next(),
        more_grants: grants.collect(),
    };
    show(&out, issue(&client, message).await?)
}

/// Seconds for `--expires`: 0 is no expiry, and `None` the default.
pub fn parse_lifetime(expires: Option<&str>) -> Result<Option<u64>, Failure> {
    match expires {
        None => Ok(None),
        Some("never") => Ok(Some(0)),
        Some(text) => {
            match units::read_duration(text).map_err(Failure::usage)?.as_secs() {
                0 => Err(Failure::usage("a token's lifetime must be greater than zero")
                    .hint("--expires 1h, or never")),
                seconds => Ok(Some(seconds)),
            }
        }
    }
}

/// Seconds for `--login-expires`: `None` is no expiry.
pub fn parse_login_lifetime(expires: Option<&str>) -> Result<Option<u64>, Failure> {
    let Some(text) = expires.filter(|text| *text != "never") else { return Ok(None) };
    match units::read_duration(text).map_err(Failure::usage)?.as_secs() {
        0 => Err(Failure::usage("a login's lifetime must be greater than zero")
            .hint("--login-expires 1h, or never")),
        seconds => Ok(Some(seconds)),
    }
}

pub async fn issue(client: &Client, message: v1::CreateTokenRequest) -> anyhow::Result<v1::CreateTokenReply> {
    Ok(client.tokens().await?.create(request(message)).await.map_err(from_status)?.into_inner())
}

/// Returns the server's warnings.
pub async fn send_revocation(client: &Client, id: String, force: bool) -> anyhow::Result<Vec<String>> {
    let message = v1::RevokeTokenRequest { id, force };
    Ok(client.tokens().await?.revoke(request(message)).await.map_err(from_status)?.into_inner().warnings)
}

/// Such as `, logins last 1h`. Empty if they do not expire.
fn login_lifetime(token: &v1::Token) -> String {
    if token.ends_logins {
        return ", logins end with it".to_owned();
    }
    let lifetime = token.login_lifetime_s.map(|seconds| Span(Duration::from_secs(seconds)));
    lifetime.map(|lifetime| format!(", logins last {lifetime}")).unwrap_or_default()
}

/// The server's address in the command that uses a token.
pub(super) fn server_argument(reply: &v1::CreateTokenReply) -> String {
    let argument = match reply.record.as_ref().map(v1::Token::kind) {
        Some(v1::TokenKind::Push | v1::TokenKind::Metrics) => reply.addresses.first().cloned(),
        _ => first_and_public(&reply.addresses),
    };
    argument.unwrap_or_else(|| "ADDR".into())
}

pub fn show(out: &Out, reply: v1::CreateTokenReply) -> anyhow::Result<()> {
    confirm::warn(&reply.warnings);
    let address = server_argument(&reply);
    let record = reply.record.unwrap_or_default();
    if out.is_json() {
        return out.json(&views::CreatedToken {
            id: record.id.clone(),
            kind: views::token_kind(record.kind),
            token: reply.token,
            addresses: reply.addresses,
            link: reply.link,
            expires_at: record.expires_at_ms.map(units::rfc3339),
            uses_left: record.uses_left,
            grant: record.grant.as_ref().map(views::Grant::new),
            grants: record.grants().map(views::Grant::new).collect(),
            login_lifetime_ms: record.login_lifetime_s.map(|seconds| seconds.saturating_mul(1000)),
        });
    }

    match record.kind() {
        v1::TokenKind::Metrics | v1::TokenKind::Push => out.line(&reply.token)?,
        v1::TokenKind::Operator => {
            out.verbatim().line(format!("nodectl login {address} --token {}", reply.token))?
        }
        _ => out.line(format!("nodectl join {address} --token {}", reply.token))?,
    }

    let until = record
        .expires_at_ms
        .map_or("never expires".to_owned(), |at| format!("expires {}", units::rfc3339(at)));
    let uses = match record.uses_left {
        None => "unlimited uses".to_owned(),
        Some(1) => "1 use".to_owned(),
        Some(uses) => format!("{uses} uses"),
    };
    let scope = match (&record.grant, record.kind()) {
        (Some(_), _) => format!("{}, ", views::Grant::list(record.grants())),
        (None, v1::TokenKind::Operator | v1::TokenKind::Push) => {
            "administrator of the whole cluster, ".to_owned()
        }
        (None, _) => String::new(),
    };
    out.note(format!(
        "token {}: {scope}{until}, {uses}{}; shown only once",
        record.id,
        login_lifetime(&record)
    ));

    if record.grant.is_none() && !login_lifetime(&record).is_empty() {
        out.note("a login that would be the cluster's only lasting administrator does not end");
    }

    // Scripts run the output as a command, so the link is a note.
    if !reply.link.is_empty() {
        eprintln!("or, in a browser: {}", crate::output::plain(&reply.link));
    }

    if record.kind() == v1::TokenKind::Push {
        out.note(format!(
            "use it as the password of `docker login {address}`, with any username: see docs/images.md"
        ));
    }

    if record.kind() == v1::TokenKind::Metrics {
        out.note(format!(
            "use it as the bearer token for GET https://{address}/metrics: see docs/metrics.md"
        ));
    }

    Ok(())
}

async fn list(args: OutputOnly, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let reply = client
        .tokens()
        .await?
        .list(request(v1::ListTokensRequest {}))
        .await
        .map_err(from_status)?
        .into_inner();
    if out.is_json() {
        return out.json(&views::TokenList { tokens: reply.tokens.iter().map(views::Token::new).collect() });
    }

    let mut table =
        Table::new(&["TOKEN", "KIND", "ROLE", "EXPIRES", "USES LEFT", "USED", "CREATED BY", "ADMITTED"]);
    for view in &reply.tokens {
        let token = view.token.clone().unwrap_or_default();
        let names: Vec<&str> = view.operators.iter().map(|operator| operator.name.as_str()).collect();
        let role = token
            .grant
            .as_ref()
            .map(|_| format!("{}{}", views::Grant::list(token.grants()), login_lifetime(&token)));
        let kind = match &token.trust {
            Some(_) => "trust",
            None if token.is_invitation() => "invitation",
            None => views::token_kind(token.kind),
        };
        table.row(vec![
            Cell::toned(token.id, Tone::Bold),
            kind.into(),
            role.unwrap_or_default().into(),
            expiry(token.expires_at_ms),
            token.uses_left.map_or("any".to_owned(), |uses| uses.to_string()).into(),
            token.used.to_string().into(),
            token.created_by.into(),
            names.join(" ").into(),
        ]);
    }

    out.table(&table)
}

fn expiry(at_ms: Option<u64>) -> Cell {
    match at_ms {
        None => "never".into(),
        Some(at) if at <= units::now_ms() => {
            Cell::toned(format!("{}, expired", units::rfc3339(at)), Tone::Warn)
        }
        Some(at) => units::rfc3339(at).into(),
    }
}

async fn revoke(args: TokenArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    confirm::warn(&send_revocation(&client, args.token.clone(), args.force).await?);

    let id = args.token.parse::<nodectl_pki::Token>().map_or(args.token, |token| token.id);
    if out.is_json() {
        return out.json(&views::RevokedToken { id });
    }
    out.line(format!("revoked token {id} and its logins; nodes that joined with it remain in the cluster"))
}

/// Creates an equivalent token, then revokes the old one.
async fn rotate(args: TokenArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut tokens = client.tokens().await?;
    let id = args.token.parse::<nodectl_pki::Token>().map_or(args.token, |token| token.id);
    let known = tokens.list(request(v1::ListTokensRequest {})).await.map_err(from_status)?.into_inner();
    let old = known.tokens.into_iter().filter_map(|view| view.token).find(|token| token.id == id);
    let old =
        old.ok_or_else(|| Failure::new(format!("token {id} not found: see `nodectl user token ls`")))?;
    if old.trust.is_some() {
        return Err(Failure::new(format!("{id} is a trust, which has no secret to rotate"))
            .hint(format!("to end its logins, add another, and run `nodectl user trust rm {id}`"))
            .into());
    }
    if old.kind() == v1::TokenKind::Push && old.grant.is_none() {
        let hint = format!(
            "make one for each tenant with `nodectl --tenant TENANT user token add --kind push --role deployer`, then run \
             `nodectl user token rm {id}`"
        );
        return Err(Failure::new(format!(
            "token {id} was not rotated: a new push token cannot cover the cluster"
        ))
        .hint(hint)
        .into());
    }

    let lifetime_s = old.expires_at_ms.map_or(0, |at| at.saturating_sub(old.created_at_ms) / 1000);

    let uses = old.uses_left.map(|left| left + old.used);
    // An owner's token is replaced by one that makes its holder an owner again.
    let restores_owner = old.grants().any(|grant| grant.role() == v1::TenantRole::Owner);
    let message = v1::CreateTokenRequest {
        kind: old.kind,
        lifetime_s: Some(lifetime_s),
        login_lifetime_s: old.login_lifetime_s,
        uses,
        is_personal: old.is_personal,
        is_administrator: old.grant.is_none() && old.kind() == v1::TokenKind::Operator,
        has_lasting_logins: !old.ends_logins,
        grant: old.grant,
        more_grants: old.more_grants,
    };
    let made = issue(&client, message).await?;

    let revocation = v1::RevokeTokenRequest { id, force: args.force || restores_owner };
    match tokens.revoke(request(revocation)).await.map(tonic::Response::into_inner) {
        Ok(reply) if restores_owner && !reply.warnings.is_empty() => {
            confirm::warn(&["the tenant has no owner until someone logs in with the new token".to_owned()]);
        }
        Ok(reply) => confirm::warn(&reply.warnings),
        Err(status) => {
            if let Some(unused) = made.record.filter(|_| status.code() == tonic::Code::FailedPrecondition) {
                send_revocation(&client, unused.id, true).await?;
            }
            return Err(from_status(status));
        }
    }

    show(&out, made)
}
