//! `nodectl user oidc`: the cluster's identity provider, and the roles of its groups.

use super::user::RoleArgument;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, OutputOnly, Table, plain, units};
use crate::{input, terminal};
use anyhow::Context;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueHint};
use nodectl_model::syntax::quantity::Span;
use nodectl_proto::v1::{self, sign_in_client::SignInClient};
use serde_json::json;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The limit of a cluster setting.
const CA_BYTES_MAX: usize = 64 << 10;

#[derive(Subcommand, Debug)]
pub enum OidcVerb {
    /// Show the provider, the redirect URI to register there, and the mapped groups
    Show(OutputOnly),
    /// Set the provider, or change some of its settings
    #[command(
        after_help = "Examples:\n  nodectl user oidc set --issuer https://id.example.com --client-id nodectl < secret\n  \
        nodectl user oidc set --groups-claim realm_access.roles --session 8h"
    )]
    Set(Box<SetArguments>),
    /// Remove the provider, and end the sessions and logins of its users
    Rm(OutputOnly),
    /// Give a group a role in a tenant, or make its members administrators
    #[command(after_help = "Examples:\n  nodectl user oidc map developers billing --role deployer\n  \
        nodectl user oidc map platform --admin\n  nodectl user oidc map email:ann@example.com default --role owner")]
    Map(MapArguments),
    /// Take a role away from a group
    #[command(after_help = "Example:\n  nodectl user oidc unmap developers billing")]
    Unmap(GroupArguments),
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// The provider's issuer URL
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// The client registered at the provider; its secret is prompted for or read from standard input
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// Read the client secret from a file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    client_secret_file: Option<PathBuf>,
    /// The client has no secret
    #[arg(long, conflicts_with = "client_secret_file")]
    public_client: bool,
    // Parsed only to explain the alternative.
    #[arg(long, hide = true, allow_hyphen_values = true)]
    client_secret: Option<String>,
    /// Extra root certificates (PEM) for connecting to the provider, or `none`
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
    /// Scopes to request [default: openid, email, profile, and groups if the provider has it]
    #[arg(long, value_name = "SCOPE,...")]
    scopes: Option<String>,
    /// The claim that lists a user's groups [default: groups]
    #[arg(long, value_name = "CLAIM")]
    groups_claim: Option<String>,
    /// Admit only users with a verified address in these domains
    #[arg(long, value_name = "DOMAIN,...")]
    email_domains: Option<String>,
    /// Time until a user must sign in again [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = units::read_duration)]
    session: Option<Duration>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct GroupArguments {
    /// A group of the provider, `email:ADDRESS` for one user, or `*` for everyone
    group: String,
    /// Tenant name [default: that of --tenant]
    #[arg(value_name = "TENANT")]
    tenant_name: Option<String>,
    /// The group's members are administrators of the cluster
    #[arg(long, conflicts_with = "tenant_name")]
    admin: bool,
    /// The role is for this app only
    #[arg(long, value_name = "APP", conflicts_with = "admin", value_parser = NonEmptyStringValueParser::new())]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct MapArguments {
    #[command(flatten)]
    target: GroupArguments,
    /// Role of the group's members in the tenant
    #[arg(long, value_enum, required_unless_present = "admin", conflicts_with = "admin")]
    role: Option<RoleArgument>,
}

pub async fn run(verb: OidcVerb, client: Client) -> anyhow::Result<()> {
    let mut service = SignInClient::new(client.channel().await?);
    let (output, reply) = match verb {
        OidcVerb::Show(args) => {
            (args.output, service.get_settings(request(v1::GetSignInSettingsRequest {})).await)
        }
        OidcVerb::Set(args) => (args.output, service.set_provider(request(args.to_request()?)).await),
        OidcVerb::Rm(args) => {
            (args.output, service.remove_provider(request(v1::RemoveProviderRequest {})).await)
        }
        OidcVerb::Map(MapArguments { target, role }) => {
            (target.output, service.map_group(request(target.to_mapping(role, &client)?)).await)
        }
        OidcVerb::Unmap(target) => {
            (target.output, service.unmap_group(request(target.to_mapping(None, &client)?)).await)
        }
    };

    show(&Out::new(output), &reply.map_err(from_status)?.into_inner())
}

impl GroupArguments {
    fn to_mapping(&self, role: Option<RoleArgument>, client: &Client) -> Result<v1::GroupMapping, Failure> {
        let tenant = match self.tenant_name.as_deref().or(client.given_tenant()) {
            _ if self.admin => "",
            Some(tenant) => tenant,
            None => {
                let failure = Failure::usage("name a tenant after the group, or use --admin");
                return Err(failure.hint("a cluster without other tenants has the tenant `default`"));
            }
        };

        Ok(v1::GroupMapping {
            group: self.group.clone(),
            is_administrator: self.admin,
            tenant: tenant.to_owned(),
            role: role.map_or(v1::TenantRole::Unknown, v1::TenantRole::from).into(),
            app: self.app.clone().unwrap_or_default(),
        })
    }
}

impl SetArguments {
    fn to_request(&self) -> anyhow::Result<v1::SetProviderRequest> {
        if self.client_secret.is_some() {
            let failure = Failure::usage("a secret in an argument is visible to other users of this machine");
            return Err(failure.hint("pass it on standard input, or with --client-secret-file FILE").into());
        }

        let ca_pem = match self.ca.as_deref() {
            Some(path) if path == Path::new("none") => Some(String::new()),
            Some(path) => Some(read(path, CA_BYTES_MAX)?),
            None => None,
        };
        let needs_secret =
            self.issuer.is_some() || self.client_id.is_some() || self.client_secret_file.is_some();
        let client_secret = match self.public_client {
            true => Some(String::new()),
            false => needs_secret.then(|| read_secret(self.client_secret_file.as_deref())).transpose()?,
        };

        Ok(v1::SetProviderRequest {
            issuer: self.issuer.clone(),
            client_id: self.client_id.clone(),
            client_secret,
            ca_pem,
            scopes: self.scopes.clone(),
            groups_claim: self.groups_claim.clone(),
            email_domains: self.email_domains.clone(),
            session_s: self.session.map(|session| session.as_secs().max(1)),
        })
    }
}

fn read(path: &Path, bytes_max: usize) -> anyhow::Result<String> {
    input::read_text(path, bytes_max).with_context(|| format!("could not read {}", path.display()))
}

fn read_secret(file: Option<&Path>) -> anyhow::Result<String> {
    let text = if file.is_none() && std::io::stdin().is_terminal() {
        String::from_utf8(terminal::EchoGuard::enter()?.read("Client secret (not shown): ")?)?
    } else {
        read(file.unwrap_or(Path::new("-")), input::CREDENTIAL_BYTES_MAX)?
    };

    if text.trim().is_empty() {
        let hint = "pass it on standard input or with --client-secret-file FILE, or use --public-client";
        return Err(Failure::usage("the client secret is empty").hint(hint).into());
    }
    Ok(text.trim().to_owned())
}

fn role_name(mapping: &v1::GroupMapping) -> &'static str {
    match mapping.role() {
        _ if mapping.is_administrator => "administrator",
        v1::TenantRole::Viewer => "viewer",
        v1::TenantRole::Deployer => "deployer",
        v1::TenantRole::Owner => "owner",
        v1::TenantRole::Unknown => "unknown",
    }
}

fn to_json(settings: &v1::SignInSettings) -> serde_json::Value {
    let unless_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
    let provider = settings.provider.as_ref().map(|provider| {
        json!({
            "issuer": provider.issuer,
            "client_id": provider.client_id,
            "has_client_secret": provider.has_client_secret,
            "ca": unless_empty(&provider.ca_pem),
            "scopes": provider.scopes,
            "groups_claim": provider.groups_claim,
            "email_domains": provider.email_domains,
            "session_ms": provider.session_s.saturating_mul(1000),
        })
    });
    let mappings = settings.mappings.iter().map(|mapping| {
        json!({
            "group": mapping.group,
            "tenant": unless_empty(&mapping.tenant),
            "app": unless_empty(&mapping.app),
            "role": role_name(mapping),
        })
    });

    let (redirect_uri, mappings) = (unless_empty(&settings.redirect_uri), mappings.collect::<Vec<_>>());
    json!({"provider": provider, "redirect_uri": redirect_uri, "mappings": mappings})
}

fn show(out: &Out, settings: &v1::SignInSettings) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&to_json(settings));
    }

    let row = |name: &str, value: &str, default: &str| {
        out.line(format!("{name:<15}{}", plain(if value.is_empty() { default } else { value })))
    };
    row("issuer", settings.provider.as_ref().map_or("", |provider| provider.issuer.as_str()), "none")?;
    row("redirect URI", &settings.redirect_uri, "none: the dashboard has no host")?;
    if let Some(provider) = &settings.provider {
        row("client", &provider.client_id, "")?;
        row("client secret", if provider.has_client_secret { "set" } else { "" }, "none (a public client)")?;
        row("CA", if provider.ca_pem.is_empty() { "" } else { "custom roots" }, "the system's")?;
        row("scopes", &provider.scopes.join(" "), "default")?;
        row("groups claim", &provider.groups_claim, "")?;
        row("email domains", &provider.email_domains.join(", "), "any")?;
        row("session", &Span(Duration::from_secs(provider.session_s)).to_string(), "")?;
    }

    if !settings.mappings.is_empty() {
        let mut table = Table::new(&["GROUP", "TENANT", "ROLE"]);
        for mapping in &settings.mappings {
            let tenant = if mapping.is_administrator { "-" } else { mapping.tenant.as_str() };
            let role = match mapping.app.as_str() {
                "" => role_name(mapping).to_owned(),
                app => format!("{} of {app}", role_name(mapping)),
            };
            table.row(vec![mapping.group.as_str().into(), tenant.into(), role.into()]);
        }
        out.line("")?;
        out.table(&table)?;
    }

    if settings.redirect_uri.is_empty() {
        out.next("nodectl ingress set --dashboard-host HOST");
    } else if settings.provider.is_none() {
        out.next("nodectl user oidc set --issuer URL --client-id ID");
    } else if settings.mappings.is_empty() {
        out.next("nodectl user oidc map GROUP TENANT --role deployer");
    }
    Ok(())
}
