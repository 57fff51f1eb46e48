//! `nodectl context`: lists, selects and removes saved logins. No command here contacts a cluster.

use crate::client::Client;
use crate::client::login::{Contexts, LOCAL};
use crate::failure::Failure;
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone};
use crate::target::{parse_context, parse_tenant};
use clap::{Args, Subcommand};
use serde::Serialize;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum ContextVerb {
    /// List your logins; * marks the one that commands use
    #[command(visible_alias = "list")]
    Ls(OutputOnly),
    /// Choose the cluster that commands use; `local` is this machine's node
    #[command(after_help = "Examples:\n  nodectl context use eu\n  nodectl context use local")]
    Use(NameArguments),
    /// Change the tenant that commands use in a context
    #[command(after_help = "Examples:\n  nodectl context set-tenant billing\n  \
        nodectl context set-tenant billing --context eu\n  nodectl context set-tenant --unset")]
    SetTenant(SetTenantArguments),
    /// Delete a login from this machine
    #[command(visible_alias = "remove")]
    Rm(NameArguments),
}

#[derive(Args, Debug)]
pub struct NameArguments {
    /// A name from `nodectl context ls`
    #[arg(value_parser = parse_context)]
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct SetTenantArguments {
    /// The tenant of commands without --tenant
    #[arg(value_parser = parse_tenant, value_name = "TENANT", required_unless_present = "unset")]
    name: Option<String>,
    /// Let the cluster choose the tenant
    #[arg(long, conflicts_with = "name")]
    unset: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct ContextView {
    name: String,
    current: bool,
    /// Null for the local node.
    cluster_id: Option<String>,
    addresses: Vec<String>,
    tenant: Option<String>,
    /// The reason why the login cannot be read.
    error: Option<String>,
}

pub async fn run(verb: ContextVerb, client: Client) -> anyhow::Result<ExitCode> {
    let contexts = Contexts::of_user();
    match verb {
        ContextVerb::Ls(args) => list(&Out::new(args.output), &contexts, &client.context())?,
        ContextVerb::Use(args) => select(&args, &contexts, &client)?,
        ContextVerb::SetTenant(args) => set_tenant(&args, &contexts, &client.context())?,
        ContextVerb::Rm(args) => remove(&args, &contexts)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn list(out: &Out, contexts: &Contexts, current: &str) -> anyhow::Result<()> {
    let names = contexts.names().into_iter().chain([LOCAL.to_owned()]);
    let views: Vec<ContextView> = names.map(|name| view(contexts, &name, current)).collect();
    if out.is_json() {
        return out.json(&serde_json::json!({ "contexts": views }));
    }

    let mut table = Table::new(&["CONTEXT", "CLUSTER", "TENANT", "SERVERS"]);
    for view in views {
        let servers = match view.error {
            Some(error) => Cell::toned(error, Tone::Bad),
            None if view.name == LOCAL => "this machine's node".into(),
            None => view.addresses.join(" ").into(),
        };
        table.row(vec![
            if view.current { Cell::toned(format!("{} *", view.name), Tone::Bold) } else { view.name.into() },
            view.cluster_id.map(|id| id[..8].to_owned()).unwrap_or_default().into(),
            view.tenant.unwrap_or_default().into(),
            servers,
        ]);
    }

    out.table(&table)
}

fn view(contexts: &Contexts, name: &str, current: &str) -> ContextView {
    let read = contexts.read(name);
    let login = read.as_ref().ok().and_then(Option::as_ref);
    ContextView {
        name: name.to_owned(),
        current: name == current,
        cluster_id: login.map(|login| login.cluster_id()),
        addresses: login.map(|login| login.addresses.clone()).unwrap_or_default(),
        tenant: login.and_then(|login| login.tenant.clone()),
        error: read.as_ref().err().map(ToString::to_string),
    }
}

fn select(args: &NameArguments, contexts: &Contexts, client: &Client) -> anyhow::Result<()> {
    let (out, name) = (Out::new(args.output), &args.name);
    contexts.select(name)?;
    if out.is_json() {
        return out.json(&view(contexts, name, name));
    }

    out.line(format!("commands now use context {name}"))?;
    if client.context() != *name {
        out.note("warning: NODECTL_CONTEXT takes precedence while it is set");
    }
    if client.has_given_address() && name != LOCAL {
        out.note("warning: NODECTL_ADDR takes precedence while it is set");
    }
    if client.given_tenant().is_some() {
        out.note("the tenant was not saved; to save it: nodectl context set-tenant TENANT");
    }

    Ok(())
}

fn set_tenant(args: &SetTenantArguments, contexts: &Contexts, context: &str) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let Some(login) = contexts.read(context)? else {
        return Err(Failure::usage("the context local has no saved tenant")
            .hint("use --tenant or NODECTL_TENANT, or choose a login with --context")
            .into());
    };

    login.set_tenant(args.name.as_deref())?;
    if out.is_json() {
        return out.json(&view(contexts, context, &contexts.current()));
    }

    out.line(match &args.name {
        Some(tenant) => format!("context {context} now uses tenant {tenant}"),
        None => format!("context {context} now lets the cluster choose the tenant"),
    })
}

fn remove(args: &NameArguments, contexts: &Contexts) -> anyhow::Result<()> {
    let (out, name) = (Out::new(args.output), &args.name);
    let was_current = contexts.current() == *name;
    contexts.remove(name)?;
    if out.is_json() {
        return out.json(&serde_json::json!({ "removed": name, "current": contexts.current() }));
    }

    out.line(format!("removed context {name} from this machine"))?;
    if was_current {
        out.note("commands now use this machine's node; to change that: nodectl context use NAME");
    }

    Ok(())
}
