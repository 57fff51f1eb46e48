//! `nodectl token`: creates, lists, revokes and rotates tokens.

use crate::client::{Client, request};
use crate::commands::teams::user::RoleArgument;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, units};
use crate::views;
use clap::{Args, Subcommand};
use nodectl_proto::v1;

#[derive(Subcommand, Debug)]
pub enum TokenVerb {
    /// Create a token; it is shown only once
    #[command(after_help = "Examples:\n  nodectl token create --kind worker --expires 1h --uses 3\n  \
                            nodectl token create --kind push --role deployer --app shop")]
    Create(TokenCreateArguments),
    /// List tokens and their use
    Ls(OutputOnly),
    /// Revoke a token and the logins created with it
    Revoke(TokenArguments),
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

#[derive(Args, Debug)]
pub struct TokenCreateArguments {
    /// Token kind
    #[arg(long, value_enum, default_value_t = TokenKind::Server)]
    pub kind: TokenKind,
    /// Lifetime: 90s, 5m, 24h, 7d or never [default: 24h; one year for metrics]
    #[arg(long, value_name = "DURATION")]
    pub expires: Option<String>,
    /// Maximum number of uses [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: Option<u32>,
    /// Limit an operator or push token to this role in the tenant [default: deployer in a tenant]
    #[arg(long, value_enum)]
    pub role: Option<RoleArgument>,
    /// Limit an operator or push token to one app
    #[arg(long, value_name = "APP")]
    pub app: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TokenArguments {
    /// Token ID from `token ls`, or the full token
    pub token: String,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn create(args: TokenCreateArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let role = args.role.map_or(v1::TenantRole::Unknown, Into::into).into();
    let is_limited = args.role.is_some() || args.app.is_some();
    let message = v1::CreateTokenRequest {
        kind: v1::TokenKind::from(args.kind).into(),
        lifetime_s: parse_lifetime(args.expires.as_deref())?,
        uses: args.uses,
        grant: is_limited.then_some(v1::Grant { tenant: String::new(), role, app: args.app }),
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

/// Creates a token. A server without tenants ignores the grant, so its token is revoked unseen.
pub async fn issue(client: &Client, message: v1::CreateTokenRequest) -> anyhow::Result<v1::CreateTokenReply> {
    let is_limited = message.grant.is_some();
    let mut tokens = client.tokens().await?;
    let reply = tokens.create(request(message)).await.map_err(from_status)?.into_inner();
    let Some(too_wide) = reply.record.as_ref().filter(|record| is_limited && record.grant.is_none()) else {
        return Ok(reply);
    };

    tokens.revoke(request(v1::RevokeTokenRequest { id: too_wide.id.clone() })).await.map_err(from_status)?;
    Err(Failure::new("this server cannot limit a token to a tenant, role or app")
        .hint("upgrade the cluster")
        .into())
}

pub fn show(out: &Out, reply: v1::CreateTokenReply) -> anyhow::Result<()> {
    let record = reply.record.unwrap_or_default();
    let address = reply.addresses.first().cloned().unwrap_or_else(|| "ADDR".into());
    if out.is_json() {
        return out.json(&views::CreatedToken {
            id: record.id.clone(),
            kind: views::token_kind(record.kind),
            token: reply.token,
            addresses: reply.addresses,
            expires_at: record.expires_at_ms.map(units::rfc3339),
            uses_left: record.uses_left,
            grant: record.grant.as_ref().map(views::Grant::new),
        });
    }

    match record.kind() {
        v1::TokenKind::Metrics | v1::TokenKind::Push => out.line(&reply.token)?,
        v1::TokenKind::Operator => out.line(format!("nodectl login {address} --token {}", reply.token))?,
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
    let scope =
        record.grant.as_ref().map(|grant| format!("{}, ", views::Grant::new(grant))).unwrap_or_default();
    out.note(format!("token {}: {scope}{until}, {uses}; shown only once", record.id));

    if record.kind() == v1::TokenKind::Push {
        out.note(format!(
            "use it as the password of `docker login {address}`, with any username: see docs/registry.md"
        ));
    }

    if record.kind() == v1::TokenKind::Metrics {
        out.note(format!(
            "use it as the bearer token for GET https://{address}/metrics: see docs/metrics.md"
        ));
    }

    Ok(())
}

pub async fn list(args: OutputOnly, client: Client) -> anyhow::Result<()> {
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
        table.row(vec![
            Cell::toned(token.id, Tone::Bold),
            views::token_kind(token.kind).into(),
            token.grant.as_ref().map(|grant| views::Grant::new(grant).to_string()).unwrap_or_default().into(),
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

pub async fn revoke(args: TokenArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = v1::RevokeTokenRequest { id: args.token.clone() };
    client.tokens().await?.revoke(request(message)).await.map_err(from_status)?;
    let id = args.token.parse::<nodectl_pki::Token>().map_or(args.token, |token| token.id);
    if out.is_json() {
        return out.json(&views::RevokedToken { id });
    }
    out.line(format!("revoked token {id} and its logins; nodes that joined with it remain in the cluster"))
}

/// Creates an equivalent token, then revokes the old one.
pub async fn rotate(args: TokenArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut tokens = client.tokens().await?;
    let id = args.token.parse::<nodectl_pki::Token>().map_or(args.token, |token| token.id);
    let known = tokens.list(request(v1::ListTokensRequest {})).await.map_err(from_status)?.into_inner();
    let old = known.tokens.into_iter().filter_map(|view| view.token).find(|token| token.id == id);
    let old = old.ok_or_else(|| Failure::new(format!("token {id} not found: see `nodectl token ls`")))?;
    let lifetime_s = old.expires_at_ms.map_or(0, |at| at.saturating_sub(old.created_at_ms) / 1000);

    let uses = old.uses_left.map(|left| left + old.used);
    let message =
        v1::CreateTokenRequest { kind: old.kind, lifetime_s: Some(lifetime_s), uses, grant: old.grant };
    let made = issue(&client, message).await?;
    tokens.revoke(request(v1::RevokeTokenRequest { id })).await.map_err(from_status)?;

    show(&out, made)
}
