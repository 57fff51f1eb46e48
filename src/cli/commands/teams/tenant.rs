//! `nodectl tenant`: creates and removes tenants, sets quotas, and sends and accepts invitations.

use super::user::RoleArgument;
use crate::client::{Client, request};
use crate::commands::apps::volume_trash;
use crate::commands::nodes::{enrol, token};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, units};
use crate::views;
use clap::{Args, Subcommand};
use nodectl_model::syntax::quantity::{parse_bytes, parse_cpu_milli};
use nodectl_proto::v1::{self, tenants_client::TenantsClient};
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum TenantVerb {
    /// Create a tenant
    #[command(after_help = "Example:\n  nodectl tenant create billing --cpu 4 --memory 8GB --instances 20")]
    Create(TenantQuotaArguments),
    /// List tenants, with their usage and quotas
    Ls(OutputOnly),
    /// Remove a tenant that has no apps or volumes, with its images, config, secrets, tokens and users
    Rm(TenantArguments),
    /// Show or change a tenant's quota
    #[command(after_help = "Example:\n  nodectl tenant quota billing --memory 16GB --instances none")]
    Quota(TenantQuotaArguments),
    /// Show or change the highest priority with which a tenant may preempt others
    #[command(after_help = "Example:\n  nodectl tenant priority billing high")]
    Priority(super::priority::PriorityArguments),
    /// Create a single-use invitation to a tenant
    #[command(after_help = "Example:\n  nodectl tenant invite billing --role deployer")]
    Invite(InviteArguments),
    /// Add a tenant to your current login
    Join(JoinTenantArguments),
}

#[derive(Args, Debug)]
pub struct TenantArguments {
    /// Tenant name
    name: String,
    /// Do not ask before deleting the volumes in its trash
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TenantQuotaArguments {
    /// Tenant name
    name: String,
    /// Limit on reserved cores, such as 4 or 500m, or none
    #[arg(long, value_name = "CORES", value_parser = |text: &str| limit(text, parse_cpu_milli))]
    cpu: Option<Limit>,
    /// Limit on reserved memory, such as 8GB, or none
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| limit(text, parse_bytes))]
    memory: Option<Limit>,
    /// Limit on the number of instances, or none
    #[arg(long, value_name = "N", value_parser = |text: &str| limit(text, parse_count))]
    instances: Option<Limit>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct InviteArguments {
    /// Tenant name
    name: String,
    /// Role of the invited user
    #[arg(long, value_enum)]
    role: RoleArgument,
    /// Limit the role to one app
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    /// Time to accept the invitation: 5m, 24h, 7d or never [default: 24h]
    #[arg(long, value_name = "DURATION")]
    expires: Option<String>,
    /// Time until the user's role in the tenant ends: 8h, 30d or never [default: never]
    #[arg(long, value_name = "DURATION")]
    login_expires: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct JoinTenantArguments {
    /// Token from `tenant invite`; `-` reads standard input
    token: String,
    #[command(flatten)]
    output: OutputArguments,
}

/// `None` is no limit.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

fn limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    if text == "none" { Ok(Limit(None)) } else { parse(text).map(|amount| Limit(Some(amount))) }
}

fn parse_count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "must be a whole number or none".to_owned())
}

impl TenantQuotaArguments {
    /// `quota` with the limits that the flags change.
    fn applied_to(&self, quota: v1::Quota) -> v1::Quota {
        v1::Quota {
            cpu_milli: self.cpu.map_or(quota.cpu_milli, |limit| limit.0),
            memory_bytes: self.memory.map_or(quota.memory_bytes, |limit| limit.0),
            instances: self.instances.map_or(quota.instances, |limit| limit.0),
            ..quota
        }
    }
}

pub async fn run(verb: TenantVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        TenantVerb::Create(args) => create(args, &client).await?,
        TenantVerb::Ls(args) => list(args, &client).await?,
        TenantVerb::Rm(args) => remove(args, &client).await?,
        TenantVerb::Quota(args) => quota(args, &client).await?,
        TenantVerb::Priority(args) => super::priority::run(args, &client).await?,
        TenantVerb::Invite(args) => invite(args, &client).await?,
        TenantVerb::Join(args) => join(args, &client).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn create(args: TenantQuotaArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let quota = Some(args.applied_to(v1::Quota::default()));
    let message = v1::CreateTenantRequest { name: args.name.clone(), quota };
    TenantsClient::new(client.channel().await?).create(request(message)).await.map_err(from_status)?;
    if out.is_json() {
        return out.json(&views::Tenant::new(&fetch_one(client, &args.name).await?));
    }

    out.line(format!("created tenant {}", args.name))?;
    out.next(format!("nodectl tenant invite {} --role owner", args.name));
    Ok(())
}

async fn list(args: OutputOnly, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let tenants: Vec<_> = fetch(client, "").await?.iter().map(views::Tenant::new).collect();
    if out.is_json() { out.json(&views::TenantList { tenants }) } else { out.table(&table(&tenants)) }
}

async fn remove(args: TenantArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let deleted = volume_trash::deleted_names(&args.name, client).await?;
    if !deleted.is_empty() && !args.yes && confirm::is_interactive(&out) {
        let volumes = volume_trash::volumes_phrase(&deleted);
        confirm::require(&format!(
            "remove tenant {}, and delete {volumes} from its trash for good?",
            args.name
        ))?;
    }

    let message = v1::RemoveTenantRequest { name: args.name.clone() };
    TenantsClient::new(client.channel().await?).remove(request(message)).await.map_err(from_status)?;
    let warning = |name: &String| format!("volume {name} is deleted from the trash for good");
    confirm::warn(&deleted.iter().map(warning).collect::<Vec<_>>());
    if out.is_json() {
        return out.json(&views::RemovedTenant { name: args.name });
    }
    out.line(format!("removed tenant {}", args.name))
}

async fn quota(args: TenantQuotaArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut view = fetch_one(client, &args.name).await?;
    if args.cpu.or(args.memory).or(args.instances).is_some() {
        view.quota = Some(args.applied_to(view.quota.unwrap_or_default()));
        let message = v1::SetQuotaRequest { name: args.name, quota: view.quota, replaces_all: true };
        TenantsClient::new(client.channel().await?).set_quota(request(message)).await.map_err(from_status)?;
    }
    let tenant = views::Tenant::new(&view);
    if out.is_json() { out.json(&tenant) } else { out.table(&table(&[tenant])) }
}

async fn invite(args: InviteArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    // An empty name would mean the current tenant.
    let tenant = fetch_one(client, &args.name).await?.name;
    let message = v1::CreateTokenRequest {
        kind: v1::TokenKind::Operator.into(),
        lifetime_s: token::parse_lifetime(args.expires.as_deref())?,
        login_lifetime_s: token::parse_login_lifetime(args.login_expires.as_deref())?,
        uses: Some(1),
        grant: Some(v1::Grant { tenant, role: v1::TenantRole::from(args.role).into(), app: args.app }),
    };
    token::show(&out, token::issue(client, message).await?)?;
    if !out.is_json() {
        out.note("a user who is logged in already adds the tenant with `nodectl tenant join TOKEN`");
    }

    Ok(())
}

async fn join(args: JoinTenantArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let token = enrol::read_token(args.token)?;
    let message = v1::JoinTenantRequest {
        token_id: token.id.clone(),
        secret: bytes::Bytes::copy_from_slice(token.secret()),
    };
    let reply =
        TenantsClient::new(client.channel().await?).join(request(message)).await.map_err(from_status)?;
    let grant = views::Grant::new(&reply.into_inner().grant.unwrap_or_default());
    if out.is_json() {
        return out.json(&grant);
    }

    out.line(format!("you are now {grant}"))?;
    out.next(format!("nodectl --tenant {} status", grant.tenant));
    Ok(())
}

/// An empty `name` lists every tenant.
async fn fetch(client: &Client, name: &str) -> anyhow::Result<Vec<v1::TenantView>> {
    let message = v1::ListTenantsRequest { name: name.to_owned() };
    let reply =
        TenantsClient::new(client.channel().await?).list(request(message)).await.map_err(from_status)?;
    Ok(reply.into_inner().tenants)
}

async fn fetch_one(client: &Client, name: &str) -> anyhow::Result<v1::TenantView> {
    let found = fetch(client, name).await?.into_iter().find(|tenant| tenant.name == name);
    found.ok_or_else(|| Failure::new(format!("there is no tenant {name:?}: see `nodectl tenant ls`")).into())
}

fn table(tenants: &[views::Tenant]) -> Table {
    let mut table = Table::new(&["TENANT", "YOUR ROLE", "APPS", "CPU", "MEMORY", "INSTANCES"]);
    for views::Tenant { name, role, apps, quota, usage, .. } in tenants {
        table.row(vec![
            Cell::toned(name, Tone::Bold),
            (*role).into(),
            apps.to_string().into(),
            usage_cell(usage.cpu_milli, quota.cpu_milli, units::cpus),
            usage_cell(usage.memory_bytes, quota.memory_bytes, units::bytes),
            usage_cell(usage.instances, quota.instances, |count| count.to_string()),
        ]);
    }

    table
}

fn usage_cell(used: u64, limit: Option<u64>, format: fn(u64) -> String) -> Cell {
    match limit {
        None => format(used).into(),
        Some(limit) if used > limit => {
            Cell::toned(format!("{} of {}, over quota", format(used), format(limit)), Tone::Warn)
        }
        Some(limit) => format!("{} of {}", format(used), format(limit)).into(),
    }
}
