//! `nodectl network`: allowances between tenants, tenant-wide options, CIDR groups and access to the API.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, OutputOnly, Table, plain};
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use nodectl_model::routes::internal::API_HOST;
use nodectl_proto::v1;
use nodectl_proto::v1::network_client::NetworkClient;
use serde_json::{Value, json};
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum NetworkVerb {
    #[command(flatten)]
    Policy(PolicyVerb),
    /// Request another tenant's app, or answer such requests
    #[command(subcommand)]
    Dependency(crate::commands::teams::dependency::DependencyVerb),
    /// Choose the apps that may reach the API and its metrics
    #[command(subcommand)]
    Api(ApiVerb),
}

#[derive(Subcommand, Debug)]
pub enum ApiVerb {
    /// List the apps of all tenants that may reach the API
    #[command(after_help = "Example:\n  nodectl network api ls")]
    Ls(OutputOnly),
    /// Let an app connect to api.nodectl.internal; its calls still need a token
    #[command(after_help = "Example:\n  nodectl network api allow prometheus")]
    Allow(ApiCallerArguments),
    /// Block an app from the API again, and close its connections
    #[command(after_help = "Example:\n  nodectl network api revoke prometheus")]
    Revoke(ApiCallerArguments),
}

#[derive(Args, Debug)]
pub struct ApiCallerArguments {
    /// The app that calls the API
    #[arg(required_unless_present = "app_flag")]
    app: Option<String>,
    /// App name (alternative to the positional argument)
    #[arg(short = 'a', long = "app", value_name = "APP", conflicts_with = "app")]
    app_flag: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

// The commands for the tenant's policy. clap would take a doc comment for the help of `network`.
#[derive(Subcommand, Debug)]
pub enum PolicyVerb {
    /// Show the tenant's options and allowances
    #[command(after_help = "Example:\n  nodectl network ls")]
    Ls(OutputOnly),
    /// Let another tenant, or one of its apps, connect to an app
    #[command(after_help = "Example:\n  nodectl network allow api --from store/shop")]
    Allow(AllowanceArguments),
    /// Remove an allowance, and reset the TCP connections that relied on it
    #[command(after_help = "Example:\n  nodectl network revoke api --from store/shop")]
    Revoke(AllowanceArguments),
    /// Restrict the callers or the egress of every app in the tenant
    #[command(
        after_help = "Examples:\n  nodectl network set --callers declared\n  nodectl network set --egress payments,office"
    )]
    Set(SetArguments),
    /// Manage the CIDR groups that egress can be limited to
    #[command(subcommand)]
    Group(GroupVerb),
}

#[derive(Subcommand, Debug)]
pub enum GroupVerb {
    /// List the groups and the apps that use them
    #[command(after_help = "Example:\n  nodectl network group ls")]
    Ls(OutputOnly),
    /// Create a group, or replace its ranges
    #[command(after_help = "Example:\n  nodectl network group set payments 203.0.113.0/24 198.51.100.7")]
    Set(SetGroupArguments),
    /// Remove a group that is not in use
    #[command(after_help = "Example:\n  nodectl network group rm payments")]
    Rm(RemoveGroupArguments),
}

#[derive(Args, Debug)]
pub struct AllowanceArguments {
    /// The app that receives the connections
    #[arg(required_unless_present = "app_flag")]
    app: Option<String>,
    /// App name (alternative to the positional argument)
    #[arg(short = 'a', long = "app", value_name = "APP", conflicts_with = "app")]
    app_flag: Option<String>,
    /// The calling tenant, or one of its apps
    #[arg(long, value_name = "TENANT[/APP]")]
    from: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("options").required(true).multiple(true)))]
pub struct SetArguments {
    /// The callers that each app accepts
    #[arg(long, group = "options")]
    callers: Option<Callers>,
    /// Limit every app to these CIDR groups; an empty value blocks all egress
    #[arg(long, group = "options", value_name = "GROUP,...")]
    egress: Option<String>,
    /// Remove the tenant's egress limit
    #[arg(long, group = "options", conflicts_with = "egress")]
    no_egress_limit: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Callers {
    /// Only apps that list it in their dependencies
    Declared,
    /// Every app of the tenant, unless its manifest says otherwise
    Tenant,
}

#[derive(Args, Debug)]
pub struct SetGroupArguments {
    /// The name that manifests use for the group
    name: String,
    /// IPv4 ranges or addresses
    #[arg(required = true, value_name = "CIDR", value_delimiter = ',')]
    ranges: Vec<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveGroupArguments {
    /// The group's name
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: NetworkVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        NetworkVerb::Policy(verb) => run_policy(verb, client).await,
        NetworkVerb::Api(verb) => run_api(verb, client).await,
        NetworkVerb::Dependency(verb) => {
            Box::pin(crate::commands::teams::dependency::run(verb, client)).await
        }
    }
}

async fn run_api(verb: ApiVerb, client: Client) -> anyhow::Result<ExitCode> {
    let mut network = NetworkClient::new(client.channel().await?);
    let tenant = String::new();

    let (output, reply, summary) = match verb {
        ApiVerb::Ls(args) => {
            (args.output, network.list_api_callers(request(v1::ListApiCallersRequest {})).await, None)
        }
        ApiVerb::Allow(ApiCallerArguments { app, app_flag, output }) => {
            let app = app.or(app_flag).unwrap_or_default();
            let summary = format!("{app} may connect to http://{API_HOST}; its calls need a token");
            (output, network.allow_api(request(v1::ApiCallerRequest { tenant, app })).await, Some(summary))
        }
        ApiVerb::Revoke(ApiCallerArguments { app, app_flag, output }) => {
            let app = app.or(app_flag).unwrap_or_default();
            let summary = format!("{app} can no longer connect to the API");
            (output, network.revoke_api(request(v1::ApiCallerRequest { tenant, app })).await, Some(summary))
        }
    };

    let callers = reply.map_err(from_status)?.into_inner().callers;
    let out = Out::new(output);
    match summary {
        _ if out.is_json() => {
            let view = |caller: &v1::ApiCaller| json!({ "tenant": caller.tenant, "app": caller.app });
            out.json(&json!({ "callers": callers.iter().map(view).collect::<Vec<_>>() }))?;
        }
        Some(summary) => out.line(plain(&summary))?,
        None if callers.is_empty() => {
            out.note("no app may reach the API");
            out.next("nodectl network api allow APP");
        }
        None => {
            let mut table = Table::new(&["TENANT", "APP"]);
            for caller in callers {
                table.row(vec![caller.tenant.into(), caller.app.into()]);
            }
            out.table(&table)?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

async fn run_policy(verb: PolicyVerb, client: Client) -> anyhow::Result<ExitCode> {
    let mut network = NetworkClient::new(client.channel().await?);
    let tenant = String::new();
    let is_about_groups = matches!(verb, PolicyVerb::Group(_));

    let (output, reply, summary) = match verb {
        PolicyVerb::Ls(args) | PolicyVerb::Group(GroupVerb::Ls(args)) => {
            (args.output, network.get_policy(request(v1::GetNetworkPolicyRequest { tenant })).await, None)
        }
        PolicyVerb::Allow(AllowanceArguments { app, app_flag, from, output }) => {
            let app = app.or(app_flag).unwrap_or_default();
            let summary = format!("allowed connections from {from} to {app}");
            let message = v1::AllowanceRequest { tenant, app, source: from };
            (output, network.allow(request(message)).await, Some(summary))
        }
        PolicyVerb::Revoke(AllowanceArguments { app, app_flag, from, output }) => {
            let app = app.or(app_flag).unwrap_or_default();
            let summary = format!("removed the allowance from {from} to {app}");
            let message = v1::AllowanceRequest { tenant, app, source: from };
            (output, network.revoke(request(message)).await, Some(summary))
        }
        PolicyVerb::Set(args) => {
            let names = |list: String| list.split_terminator(',').map(str::to_owned).collect();
            let message = v1::SetNetworkOptionsRequest {
                tenant,
                declared_callers_only: args.callers.map(|callers| callers == Callers::Declared),
                egress: args.egress.map(|list| v1::EgressLimit { groups: names(list) }),
                remove_egress_limit: args.no_egress_limit,
            };
            (args.output, network.set_options(request(message)).await, None)
        }
        PolicyVerb::Group(GroupVerb::Set(SetGroupArguments { name, ranges, output })) => {
            let summary = format!("saved CIDR group {name}");
            let message = v1::SetCidrGroupRequest { tenant, name, ranges };
            (output, network.set_group(request(message)).await, Some(summary))
        }
        PolicyVerb::Group(GroupVerb::Rm(RemoveGroupArguments { name, output })) => {
            let summary = format!("removed CIDR group {name}");
            let message = v1::RemoveCidrGroupRequest { tenant, name };
            (output, network.remove_group(request(message)).await, Some(summary))
        }
    };

    let (out, policy) = (Out::new(output), reply.map_err(from_status)?.into_inner());
    match summary {
        _ if out.is_json() && is_about_groups => out.json(&groups_json(&policy))?,
        _ if out.is_json() => out.json(&policy_json(&policy))?,
        Some(summary) => out.line(plain(&summary))?,
        None if is_about_groups => show_groups(&out, policy)?,
        None => show_policy(&out, policy)?,
    }

    Ok(ExitCode::SUCCESS)
}

fn policy_json(policy: &v1::NetworkPolicy) -> Value {
    let [allowances, approved] = [&policy.allowances, &policy.approved]
        .map(|all| all.iter().map(|one| json!({ "app": one.app, "from": one.source })).collect::<Vec<_>>());
    let callers = if policy.declared_callers_only { "declared" } else { "tenant" };
    let egress = policy.egress.as_ref().map(|limit| &limit.groups);
    json!({ "tenant": policy.tenant, "callers": callers, "egress": egress, "allowances": allowances, "approved": approved })
}

fn groups_json(policy: &v1::NetworkPolicy) -> Vec<Value> {
    let view = |group: &v1::CidrGroup| json!({ "name": group.name, "ranges": group.ranges, "used_by": group.used_by });
    policy.groups.iter().map(view).collect()
}

fn show_policy(out: &Out, policy: v1::NetworkPolicy) -> anyhow::Result<()> {
    let callers = if policy.declared_callers_only { "declared only" } else { "every app of the tenant" };
    let egress = match &policy.egress {
        None => "no limit".to_owned(),
        Some(limit) if limit.groups.is_empty() => "blocked".to_owned(),
        Some(limit) => limit.groups.join(", "),
    };
    out.line(format!(
        "Tenant:   {}\nCallers:  {callers}\nEgress:   {}\n",
        plain(&policy.tenant),
        plain(&egress)
    ))?;
    if policy.allowances.is_empty() && policy.approved.is_empty() {
        return out.line("no other tenant is allowed to connect");
    }

    let mut table = Table::new(&["APP", "ALLOWED FROM"]);
    for allowance in policy.allowances {
        table.row(vec![allowance.app.into(), allowance.source.into()]);
    }
    for approval in policy.approved {
        table.row(vec![approval.app.into(), format!("{} (approved dependency)", approval.source).into()]);
    }

    out.table(&table)
}

fn show_groups(out: &Out, policy: v1::NetworkPolicy) -> anyhow::Result<()> {
    if policy.groups.is_empty() {
        out.note("no CIDR groups");
        out.next("nodectl network group set NAME CIDR");
        return Ok(());
    }

    let mut table = Table::new(&["NAME", "USED BY", "RANGES"]);
    for group in policy.groups {
        table.row(vec![group.name.into(), group.used_by.join(", ").into(), group.ranges.join(" ").into()]);
    }

    out.table(&table)
}
