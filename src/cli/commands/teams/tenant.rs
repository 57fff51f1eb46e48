//! `nodectl tenant`: creates and removes tenants, sets quotas, and sends and accepts invitations.

use super::grants;
use super::limits::LimitArguments;
use super::user::RoleArgument;
use crate::client::{Client, request, request_within};
use crate::commands::nodes::{enrol, token};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain, units};
use crate::time::{self, At};
use crate::views;
use clap::{Args, Subcommand};
use nodectl_model::finding::Finding;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, self_service_client::SelfServiceClient, tenants_client::TenantsClient};
use std::process::ExitCode;
use std::time::Duration;

/// A purge waits up to two minutes for the deletion of the backups.
const REMOVE_WITHIN: Duration = Duration::from_mins(3);

#[derive(Subcommand, Debug)]
pub enum TenantVerb {
    /// Create a tenant; with self-service, users can create their own
    #[command(after_help = "Example:\n  nodectl tenant add billing --cpu 4 --memory 8GB --instances 20")]
    Add(TenantAddArguments),
    /// List tenants, with their usage and quotas
    #[command(after_help = "Examples:\n  nodectl tenant ls\n  nodectl tenant ls --since 30d")]
    Ls(ListTenantsArguments),
    /// Remove a tenant that has no apps or volumes, with its images, config, secrets, tokens and users
    ///
    /// Its trash and its backups stay until they expire, and `tenant add NAME --undelete` brings them back.
    Rm(TenantArguments),
    /// Show or change a tenant's quota
    #[command(after_help = "Example:\n  nodectl tenant quota billing --memory 16GB --instances none")]
    Quota(TenantQuotaArguments),
    /// Show or change the highest priority with which a tenant may preempt others
    #[command(after_help = "Example:\n  nodectl tenant priority billing high")]
    Priority(super::priority::PriorityArguments),
    /// Show or change whether users may create their own tenants, and with which quota
    #[command(after_help = "Example:\n  nodectl tenant self-service on --per-user 2 --memory 4GB")]
    SelfService(Box<super::self_service::SelfServiceArguments>),
    /// Create a single-use invitation to a tenant
    #[command(after_help = "Examples:\n  nodectl tenant invite billing --role deployer\n  \
        nodectl tenant invite billing --role viewer --grant deployer:shop-staging")]
    Invite(InviteArguments),
    /// Add the roles of an invitation to your current login
    Join(JoinTenantArguments),
}

#[derive(Args, Debug)]
pub struct ListTenantsArguments {
    /// Add up the CPU, memory, disk and requests that they have used from this time on: 30d, 12h, 2026-11-01
    #[arg(long, value_name = "TIME", value_parser = time::parse_since, allow_hyphen_values = true)]
    since: Option<At>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TenantArguments {
    /// Tenant name
    name: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Delete its trash and its backups too, also if the tenant has been removed already
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TenantAddArguments {
    /// Tenant name
    name: String,
    /// Give it the trash and the backups of the last removed tenant of this name
    #[arg(long)]
    undelete: bool,
    #[command(flatten)]
    limits: LimitArguments,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TenantQuotaArguments {
    /// Tenant name
    name: String,
    #[command(flatten)]
    limits: LimitArguments,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct InviteArguments {
    /// Tenant name
    name: String,
    /// Role of the invited user
    #[arg(long, value_enum, required_unless_present = "grant")]
    role: Option<RoleArgument>,
    /// Limit that role to an app (repeatable)
    #[arg(long, value_name = "APP", requires = "role")]
    app: Vec<String>,
    /// Add a role for the tenant or for one app, such as deployer:shop-staging (repeatable)
    #[arg(long, value_name = "ROLE[:APP]", value_parser = grants::parse)]
    grant: Vec<v1::Grant>,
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

pub async fn run(verb: TenantVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        TenantVerb::Add(args) => create(args, &client).await?,
        TenantVerb::Ls(args) => list(args, &client).await?,
        TenantVerb::Rm(args) => remove(args, &client).await?,
        TenantVerb::Quota(args) => quota(args, &client).await?,
        TenantVerb::Priority(args) => super::priority::run(args, &client).await?,
        TenantVerb::SelfService(args) => super::self_service::run(*args, &client).await?,
        TenantVerb::Invite(args) => invite(args, &client).await?,
        TenantVerb::Join(args) => join(args, &client).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn create(args: TenantAddArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let (name, channel) = (args.name.clone(), client.channel().await?);
    // A member who asks for a quota of their own choice gets the refusal of the administrators' method.
    let is_own = args.limits.is_empty() && !args.undelete && is_member(client).await?;

    let quota = args.limits.applied_to(v1::Quota::default());
    if is_own {
        let message = v1::CreateOwnTenantRequest { name };
        SelfServiceClient::new(channel).create_tenant(request(message)).await.map_err(from_status)?;
    } else {
        let message = v1::CreateTenantRequest { name, quota: Some(quota), undelete: args.undelete };
        TenantsClient::new(channel).create(request(message)).await.map_err(from_status)?;
    }

    if out.is_json() {
        return out.json(&views::Tenant::new(&fetch_one(client, &args.name).await?));
    }
    if is_own {
        out.line(format!("created tenant {}, with you as its owner", args.name))?;
        out.table(&table(&[views::Tenant::new(&fetch_one(client, &args.name).await?)]))?;
        out.next(format!("nodectl --tenant {} deploy", args.name));
        return Ok(());
    }

    out.line(format!("created tenant {}", args.name))?;
    if args.undelete {
        out.next(format!("nodectl --tenant {} volume ls --deleted", args.name));
        out.next(format!("nodectl --tenant {} backups ls", args.name));
    }
    out.next(format!("nodectl tenant invite {} --role owner", args.name));
    Ok(())
}

/// An error counts as no, because the call that follows reports it better.
async fn is_member(client: &Client) -> anyhow::Result<bool> {
    let reply = TenantsClient::new(client.channel().await?).who_am_i(request(v1::WhoAmIRequest {})).await;
    Ok(reply.is_ok_and(|reply| reply.into_inner().user.is_some_and(|user| !user.is_administrator)))
}

async fn list(args: ListTenantsArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    if let Some(since) = args.since {
        return super::totals::show(since, &out, client).await;
    }

    let tenants: Vec<_> = fetch(client, "").await?.iter().map(views::Tenant::new).collect();
    if out.is_json() { out.json(&views::TenantList { tenants }) } else { out.table(&table(&tenants)) }
}

async fn remove(args: TenantArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let is_asked = !args.yes && confirm::is_interactive(&out);
    let question = format!("remove tenant {}?", args.name);

    let channel = client.channel().await?;
    let mut consent = confirm::Consent::default();
    let reply = if is_member(client).await? {
        let message = v1::RemoveOwnTenantRequest { tenant: args.name.clone(), purge: args.purge };
        if is_asked {
            consent = confirm::plan(
                client,
                rpc::self_service::REMOVE_TENANT,
                &message,
                &question,
                confirm::no_warnings,
            )
            .await?;
        }
        SelfServiceClient::new(channel)
            .remove_tenant(consent.attach(request_within(message, REMOVE_WITHIN)))
            .await
    } else {
        let message = v1::RemoveTenantRequest { name: args.name.clone(), purge: args.purge };
        if is_asked {
            consent = confirm::plan(client, rpc::tenants::REMOVE, &message, &question, confirm::no_warnings)
                .await?;
        }
        TenantsClient::new(channel).remove(consent.attach(request_within(message, REMOVE_WITHIN))).await
    };

    let findings = reply.map_err(from_status)?.into_inner().findings;
    if !is_asked {
        findings.iter().for_each(|finding| out.note(plain(&Finding::from(finding).to_note())));
    }
    if out.is_json() {
        return out.json(&views::RemovedTenant { name: args.name });
    }
    out.line(format!("removed tenant {}", args.name))
}

async fn quota(args: TenantQuotaArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut view = fetch_one(client, &args.name).await?;
    if !args.limits.is_empty() {
        view.quota = Some(args.limits.applied_to(view.quota.unwrap_or_default()));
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
    let mut grants = grants::of_flags(args.role, args.app, args.grant).into_iter();
    let message = v1::CreateTokenRequest {
        kind: v1::TokenKind::Operator.into(),
        lifetime_s: token::parse_lifetime(args.expires.as_deref())?,
        login_lifetime_s: token::parse_login_lifetime(args.login_expires.as_deref())?,
        uses: Some(1),
        grant: Some(v1::Grant { tenant, ..grants.next().unwrap_or_default() }),
        more_grants: grants.collect(),
        ..Default::default()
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
    let v1::JoinTenantReply { grant, more_grants } = reply.into_inner();
    let grant = grant.unwrap_or_default();
    if out.is_json() {
        return out.json(&views::Grant::new(&grant));
    }

    out.line(format!("you are now {}", views::Grant::list(std::iter::once(&grant).chain(&more_grants))))?;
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
    let mut table = Table::new(&[
        "TENANT",
        "YOUR ROLE",
        "APPS",
        "CPU",
        "MEMORY",
        "INSTANCES",
        "BUILDS",
        "IMAGES",
        "VOLUMES",
        "VOLUME SIZE",
    ]);
    for views::Tenant { name, role, apps, quota, usage, .. } in tenants {
        table.row(vec![
            Cell::toned(name, Tone::Bold),
            (*role).into(),
            apps.to_string().into(),
            usage_cell(usage.cpu_milli, quota.cpu_milli, units::cpus),
            usage_cell(usage.memory_bytes, quota.memory_bytes, units::bytes),
            usage_cell(usage.instances, quota.instances, |count| count.to_string()),
            usage_cell(usage.builds, quota.builds, |count| count.to_string()),
            usage_cell(usage.image_bytes, quota.image_bytes, units::bytes),
            usage_cell(usage.volumes, quota.volumes, |count| count.to_string()),
            usage_cell(usage.volume_bytes, quota.volume_bytes, units::bytes),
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
