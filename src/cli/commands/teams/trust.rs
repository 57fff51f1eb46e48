//! `nodectl user trust`: lets CI jobs log in with their own ID tokens.

use super::grants;
use crate::client::{Client, request};
use crate::commands::nodes::token::{self, TokenRole};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, OutputOnly, plain, units};
use crate::{confirm, input, views};
use anyhow::Context;
use clap::{Args, Subcommand, ValueHint};
use nodectl_model::syntax::quantity::Span;
use nodectl_pki::TrustName;
use nodectl_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Subcommand, Debug)]
pub enum TrustVerb {
    /// Trust the CI jobs whose ID tokens have the given claims, and print the command with which they log in
    #[command(after_help = "Examples:\n  \
        nodectl user trust add --issuer github --claim repository_id=123456 --claim ref=refs/heads/main --app shop\n  \
        nodectl user trust add --issuer gitlab --claim project_id=42 --role viewer")]
    Add(Box<AddArguments>),
    /// List the trusts, each with its login command
    Ls(OutputOnly),
    /// Remove a trust, and end its logins
    Rm(RemoveArguments),
}

#[derive(Args, Debug)]
pub struct AddArguments {
    /// github, gitlab, or the issuer's URL, such as that of your own GitLab
    #[arg(long, value_name = "ISSUER")]
    issuer: String,
    /// A claim that the token must have: repository_id or project_id, and above viewer a ref or an environment (repeatable)
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_claim)]
    claim: Vec<(String, String)>,
    /// The audience that the token must have [default: the trust's name]
    #[arg(long, value_name = "AUDIENCE")]
    audience: Option<String>,
    /// Role of the jobs [default with --app: deployer]
    #[arg(long, value_enum, required_unless_present_any = ["app", "grant"])]
    role: Option<TokenRole>,
    /// Limit that role to an app (repeatable)
    #[arg(long, value_name = "APP")]
    app: Vec<String>,
    /// Add a role for the tenant or for one app, such as deployer:shop-staging (repeatable)
    #[arg(long, value_name = "ROLE[:APP]", value_parser = grants::parse)]
    grant: Vec<v1::Grant>,
    /// Extra root certificates (PEM) for connecting to the issuer
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
    /// Lifetime of the trust: 90d or never [default: as long as your own role]
    #[arg(long, value_name = "DURATION")]
    expires: Option<String>,
    /// Lifetime of each login, at most 1h [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = units::read_duration)]
    login_expires: Option<Duration>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// ID or name from `user trust ls`
    trust: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct TrustList {
    trusts: Vec<views::Token>,
}

pub async fn run(verb: TrustVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        TrustVerb::Add(args) => add(*args, &client).await,
        TrustVerb::Ls(args) => list(args, &client).await,
        TrustVerb::Rm(args) => remove(args, &client).await,
    }
}

async fn add(args: AddArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut claims = BTreeMap::new();
    for (name, value) in args.claim {
        if claims.insert(name.clone(), value).is_some() {
            let failure = Failure::usage(format!("the claim {name} is given twice"));
            return Err(failure.hint("add a trust for each of its values").into());
        }
    }
    let ca_pem = match &args.ca {
        Some(path) => input::read_text(path, input::CREDENTIAL_BYTES_MAX)
            .with_context(|| format!("could not read {}", path.display()))?,
        None => String::new(),
    };

    let message = v1::AddTrustRequest {
        issuer: args.issuer,
        audience: args.audience.unwrap_or_default(),
        claims,
        ca_pem,
        grants: grants::of_flags(args.role.and_then(TokenRole::in_tenant), args.app, args.grant),
        is_administrator: args.role == Some(TokenRole::Administrator),
        lifetime_s: token::parse_lifetime(args.expires.as_deref())?.unwrap_or(0),
        login_lifetime_s: args.login_expires.map(|lifetime| lifetime.as_secs()),
    };
    let reply = client.tokens().await?.add_trust(request(message)).await.map_err(from_status)?.into_inner();
    confirm::warn(&reply.warnings);

    let view = reply.trust.unwrap_or_default();
    if out.is_json() {
        return out.json(&views::Token::new(&view));
    }
    out.verbatim().line(plain(&view.login_command))?;
    out.note(summary(&view.token.unwrap_or_default()));
    out.note("put this command into the job; it holds no secret");
    Ok(())
}

async fn list(args: OutputOnly, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let trusts = fetch(client).await?;
    if out.is_json() {
        return out.json(&TrustList { trusts: trusts.iter().map(views::Token::new).collect() });
    }
    if trusts.is_empty() {
        out.line("no trusts")?;
        out.next("nodectl user trust add --help");
    }

    // A table would cut the command short.
    let out = out.verbatim();
    for view in trusts {
        let token = view.token.unwrap_or_default();
        out.line(summary(&token))?;

        let trust = token.trust.unwrap_or_default();
        for (label, text) in [
            ("issuer", trust.issuer.clone()),
            ("claims", trust.conditions().join(" ")),
            ("added by", token.created_by),
            ("logins", token.used.to_string()),
            ("command", view.login_command),
        ] {
            out.line(format!("  {label:<8}  {}", plain(&text)))?;
        }
    }
    Ok(())
}

async fn remove(args: RemoveArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let id = args.trust.parse::<TrustName>().map_or(args.trust, |name| name.id);
    if !fetch(client).await?.iter().any(|view| view.token.as_ref().is_some_and(|token| token.id == id)) {
        // The text may be a whole token, so it is not repeated.
        return Err(Failure::new("there is no such trust: see `nodectl user trust ls`").into());
    }

    confirm::warn(&token::send_revocation(client, id.clone(), false).await?);
    if out.is_json() {
        return out.json(&views::RevokedToken { id });
    }
    out.line(format!("removed trust {id}, and ended its logins"))
}

async fn fetch(client: &Client) -> anyhow::Result<Vec<v1::TokenView>> {
    let reply = client.tokens().await?.list(request(v1::ListTokensRequest {})).await.map_err(from_status)?;
    let mut views = reply.into_inner().tokens;
    views.retain(|view| view.token.as_ref().is_some_and(|token| token.trust.is_some()));
    Ok(views)
}

/// Such as `trust 4cvxoujp: deployer of default/shop, logins last 1h`.
fn summary(token: &v1::Token) -> String {
    let roles = match token.grant {
        Some(_) => views::Grant::list(token.grants()),
        None => "administrator of the whole cluster".to_owned(),
    };
    let logins = Span(Duration::from_secs(token.login_lifetime_s.unwrap_or_default()));
    let expiry = token.expires_at_ms.map(|at| format!(", until {}", units::rfc3339(at))).unwrap_or_default();
    format!("trust {}: {roles}, logins last {logins}{expiry}", token.id)
}

fn parse_claim(text: &str) -> Result<(String, String), Failure> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| Failure::usage("use NAME=VALUE, such as ref=refs/heads/main"))?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}
