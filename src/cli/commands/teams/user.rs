//! `nodectl user`: lists and removes users, and changes their roles.

use crate::client::{Client, request};
use crate::confirm;
use crate::failure::from_status;
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, plain};
use crate::views;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use nodectl_proto::v1::{self, tenants_client::TenantsClient};
use serde::Serialize;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum UserVerb {
    /// List the tenant's users; for an administrator without --tenant, all users
    Ls(OutputOnly),
    /// Remove a user from the tenant; for an administrator without --tenant, the whole login
    Rm(UserArguments),
    /// Change a user's role in the tenant, or add one for an app
    #[command(
        after_help = "Examples:\n  nodectl user set ann deployer\n  nodectl user set bob deployer --app shop-staging"
    )]
    Set(SetRoleArguments),
    /// Show your name, roles and current tenant
    Whoami(OutputOnly),
    /// Manage join, login and metrics tokens
    #[command(subcommand)]
    Token(crate::commands::nodes::token::TokenVerb),
    /// Let CI jobs log in with their own ID tokens, and no stored secret
    #[command(subcommand)]
    Trust(Box<super::trust::TrustVerb>),
    /// Set up sign-in through an OpenID Connect provider, and give its groups roles
    #[command(subcommand)]
    Oidc(Box<super::oidc::OidcVerb>),
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleArgument {
    /// Reads status, logs and events
    Viewer,
    /// Also deploys and operates apps
    Deployer,
    /// Also manages the tenant's users, tokens and network policy
    Owner,
}

impl From<RoleArgument> for v1::TenantRole {
    fn from(role: RoleArgument) -> Self {
        match role {
            RoleArgument::Viewer => Self::Viewer,
            RoleArgument::Deployer => Self::Deployer,
            RoleArgument::Owner => Self::Owner,
        }
    }
}

#[derive(Args, Debug)]
pub struct UserArguments {
    /// Name or ID from `user ls`
    user: String,
    /// Remove only the role for this app
    #[arg(long, value_name = "APP", value_parser = NonEmptyStringValueParser::new())]
    app: Option<String>,
    /// Remove only the role for the whole tenant
    #[arg(long, conflicts_with = "app")]
    tenant_role: bool,
    /// Proceed even if the tenant loses its last owner
    #[arg(long)]
    force: bool,
    /// Take over a token that the user created, such as CI's, instead of revoking it (repeatable)
    #[arg(long, value_name = "ID")]
    keep_token: Vec<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct SetRoleArguments {
    /// Name or ID from `user ls`
    user: String,
    /// New role
    #[arg(value_enum)]
    role: RoleArgument,
    /// Add or change the role for this app
    #[arg(long, value_name = "APP", value_parser = NonEmptyStringValueParser::new())]
    app: Option<String>,
    /// Add a role for the whole tenant, if the user has roles only for apps
    #[arg(long, conflicts_with = "app")]
    tenant_role: bool,
    /// Proceed even if the tenant loses its last owner
    #[arg(long)]
    force: bool,
    /// Take over a token that the user created, such as CI's, instead of revoking it (repeatable)
    #[arg(long, value_name = "ID")]
    keep_token: Vec<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: UserVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        UserVerb::Ls(args) => list(args, &client).await?,
        UserVerb::Rm(args) => remove(args, &client).await?,
        UserVerb::Set(args) => set_role(args, &client).await?,
        UserVerb::Whoami(args) => whoami(args, &client).await?,
        UserVerb::Token(verb) => crate::commands::nodes::token::run(verb, client).await?,
        UserVerb::Trust(verb) => super::trust::run(*verb, client).await?,
        UserVerb::Oidc(verb) => super::oidc::run(*verb, client).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(args: OutputOnly, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = v1::ListUsersRequest { tenant: named_tenant(client) };
    let reply = TenantsClient::new(client.channel().await?)
        .list_users(request(message))
        .await
        .map_err(from_status)?;
    let users: Vec<_> = reply.into_inner().users.iter().map(views::User::new).collect();
    if out.is_json() {
        return out.json(&views::UserList { users });
    }
    if users.is_empty() {
        out.line("no users")?;
        out.next("nodectl tenant invite NAME --role owner");
        return Ok(());
    }

    let mut table = Table::new(&["ID", "NAME", "LOGGED IN", "ROLE"]);
    for user in &users {
        table.row(vec![
            Cell::toned(short_id(user).unwrap_or_default(), Tone::Bold),
            user.name.as_str().into(),
            user.created_at.clone().unwrap_or_default().into(),
            roles(user).into(),
        ]);
    }

    out.table(&table)
}

async fn remove(args: UserArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = v1::RemoveUserRequest {
        tenant: named_tenant(client),
        user: args.user,
        force: args.force,
        keep_tokens: args.keep_token,
        app: args.app.unwrap_or_default(),
        is_tenant_role: args.tenant_role,
    };
    let reply = TenantsClient::new(client.channel().await?)
        .remove_user(request(message))
        .await
        .map_err(from_status)?
        .into_inner();
    confirm::warn(&reply.warnings);

    let user = views::User::new(&reply.user.unwrap_or_default());
    let summary = format!("removed {} as {}", label(&user), roles(&user));
    show_departure(&out, user, &summary, reply.departure.unwrap_or_default())
}

async fn set_role(args: SetRoleArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let role = v1::TenantRole::from(args.role).into();
    let message = v1::SetRoleRequest {
        tenant: named_tenant(client),
        user: args.user,
        role,
        force: args.force,
        keep_tokens: args.keep_token,
        app: args.app.unwrap_or_default(),
        is_tenant_role: args.tenant_role,
    };
    let reply = TenantsClient::new(client.channel().await?)
        .set_role(request(message))
        .await
        .map_err(from_status)?
        .into_inner();
    confirm::warn(&reply.warnings);

    let user = views::User::new(&reply.user.unwrap_or_default());
    let summary = format!("{} is now {}", label(&user), roles(&user));
    show_departure(&out, user, &summary, reply.departure.unwrap_or_default())
}

#[derive(Serialize)]
struct DepartureView {
    #[serde(flatten)]
    user: views::User,
    revoked_tokens: Vec<String>,
    ended_logins: Vec<String>,
    invited_users: Vec<String>,
    kept_tokens: Vec<String>,
}

fn show_departure(
    out: &Out,
    user: views::User,
    summary: &str,
    departure: v1::UserDeparture,
) -> anyhow::Result<()> {
    let v1::UserDeparture { revoked_tokens, ended_logins, invited_users, kept_tokens } = departure;
    if out.is_json() {
        return out.json(&DepartureView { user, revoked_tokens, ended_logins, invited_users, kept_tokens });
    }

    out.line(summary)?;
    for (heading, names) in [
        ("revoked their tokens and invitations", &revoked_tokens),
        ("ended the logins made with those tokens", &ended_logins),
        ("kept the users whom they invited", &invited_users),
        ("took over the tokens", &kept_tokens),
    ] {
        if !names.is_empty() {
            out.line(format!("{heading}: {}", plain(&names.join(", "))))?;
        }
    }
    if let Some(id) = kept_tokens.first() {
        out.next(format!("nodectl user token rotate {id}, if they may have a copy"));
    }
    Ok(())
}

async fn whoami(args: OutputOnly, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut tenants = TenantsClient::new(client.channel().await?);
    let reply = tenants.who_am_i(request(v1::WhoAmIRequest {})).await.map_err(from_status)?.into_inner();
    let user = views::User::new(&reply.user.unwrap_or_default());
    if out.is_json() {
        return out.json(&views::CurrentUser { user, tenant: reply.tenant });
    }

    out.line(format!("user    {}", label(&user)))?;
    out.line(format!("role    {}", roles(&user)))?;
    out.line(format!("tenant  {}", plain(&reply.tenant)))
}

/// The message repeats `--tenant`, because `--tenant default` must not address the whole cluster.
fn named_tenant(client: &Client) -> String {
    client.given_tenant().unwrap_or_default().to_owned()
}

fn short_id(user: &views::User) -> Option<&str> {
    user.id.as_deref()?.get(..8)
}

/// `ann#1a2b3c4d`.
fn label(user: &views::User) -> String {
    let name = plain(&user.name);
    short_id(user).map_or_else(|| name.clone(), |id| format!("{name}#{id}"))
}

fn roles(user: &views::User) -> String {
    if user.is_administrator {
        return "administrator".into();
    }
    if user.grants.is_empty() {
        return "no role".into();
    }
    user.grants.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
