//! Creates and removes tenants, and sets their quotas and the policy for self-service.

use super::access;
use crate::actions::{Action, Declared, Form, Outcome, announce, call, number, words};
use crate::identity::Right::{Administrator, Viewer};
use crate::identity::role_name;
use crate::pages::Context;
use crate::scope;
use crate::widgets::Bytes;
use nodectl_model::resources::Cpu;
use nodectl_model::syntax::quantity::{parse_bytes, parse_cpu_milli};
use nodectl_model::tenant::quota::Quota;
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::reading("tenant-create", Viewer, |form| Box::pin(create(form))).without_dry_run(),
    Action::reading("tenant-quota", Administrator, |form| Box::pin(set_quota(form))),
    Action::new("tenant-remove", Viewer, remove).destructive(),
    Action::reading("self-service", Administrator, |form| Box::pin(set_self_service(form))).without_dry_run(),
];

#[derive(Clone, Copy)]
enum Unit {
    Cores,
    Size,
    Count,
}

async fn create(form: &mut Form) -> Declared {
    let context = form.context();
    form.name("Create", "a tenant", "tenant add");
    let name = form.input("name", "Name").required().argument();
    form.summary(format!("Creates the tenant {name}, without any apps."));
    let message = format!("Created tenant {name}.");
    if context.identity().is_administrator {
        let quota = Some(quota_fields(form, v1::Quota::default())?);
        return Ok(announce(
            rpc::tenants::CREATE,
            v1::CreateTenantRequest { name, quota, undelete: false },
            message,
        ));
    }

    let limits = Quota::from(policy(&context).await?.quota.unwrap_or_default());
    form.note(&format!("You become its owner. Its quota: {limits}."));
    let outcome = Outcome::Moved(message, scope::url(&name, "apps"));
    Ok(call(rpc::self_service::CREATE_TENANT, v1::CreateOwnTenantRequest { name }, |_| outcome))
}

async fn set_quota(form: &mut Form) -> Declared {
    let context = form.context();
    let name = form.subject("Set", "name", "tenant quota");
    form.title = format!("Set the quota of {name}");
    let reply =
        context.client.write(rpc::tenants::LIST, v1::ListTenantsRequest { name: name.clone() }).await?;
    let quota =
        quota_fields(form, reply.tenants.first().and_then(|tenant| tenant.quota).unwrap_or_default())?;

    let message = format!("Set the quota of {name}.");
    let request = v1::SetQuotaRequest { name, quota: Some(quota), replaces_all: true };
    Ok(announce(rpc::tenants::SET_QUOTA, request, message))
}

fn remove(form: &mut Form) -> Declared {
    let context = form.context();
    let identity = context.identity();
    let name = form.subject("Remove tenant", "name", "tenant rm");
    form.confirm_by_typing(&name);
    let purge = form.switch("--purge", "Delete its trash and its backups too");

    let message = format!("Removed tenant {name}.");
    let other = identity.grants.iter().map(|grant| grant.tenant.as_str()).find(|tenant| *tenant != name);
    let outcome = match identity.tenant == name {
        true => Outcome::Moved(message, scope::url(other.unwrap_or("default"), "tenants")),
        false => Outcome::Done(message),
    };
    if identity.is_administrator {
        return Ok(call(rpc::tenants::REMOVE, v1::RemoveTenantRequest { name, purge }, |_| outcome));
    }
    Ok(call(rpc::self_service::REMOVE_TENANT, v1::RemoveOwnTenantRequest { tenant: name, purge }, |_| {
        outcome
    }))
}

async fn set_self_service(form: &mut Form) -> Declared {
    let context = form.context();
    let old = policy(&context).await?;
    form.name("Set up", "self-service", "tenant self-service");
    let is_on = form.checkbox("on", "Let users create their own tenants", old.is_on);
    let state = if is_on { "on" } else { "off" };
    form.argument(state);
    form.summary(if is_on {
        "Users can create their own tenants."
    } else {
        "Only administrators create tenants."
    });

    let field = form.input("per_user", "Tenants per user").initial(&old.tenants_per_user.to_string());
    let tenants_per_user = number("the number of tenants", &field.required().option("--per-user"))?;
    let role = access::role_field(form, "Least role needed", role_name(old.role()))?;
    form.option("--role", role_name(role));

    let field = form.input("reserved", "Reserved names").initial(&old.reserved_names.join(", "));
    let reserved_names = words(&field.value());
    for name in reserved_names.iter().filter(|name| !old.reserved_names.contains(name)) {
        form.option("--reserve", name);
    }
    for name in old.reserved_names.iter().filter(|name| !reserved_names.contains(name)) {
        form.option("--unreserve", name);
    }

    form.note("Each new tenant gets this quota:");
    let quota = Some(quota_fields(form, old.quota.unwrap_or_default())?);
    let policy = v1::SelfServicePolicy { is_on, tenants_per_user, role: role.into(), quota, reserved_names };
    Ok(announce(rpc::self_service::SET, policy, format!("Self-service is {state}.")))
}

async fn policy(context: &Context) -> Result<v1::SelfServicePolicy, Status> {
    let status = context.read(rpc::self_service::GET, v1::GetSelfServiceRequest::default()).await?;
    Ok(status.policy.unwrap_or_default())
}

/// `quota` with the limits that the user has changed.
fn quota_fields(form: &mut Form, mut quota: v1::Quota) -> Result<v1::Quota, Status> {
    let limits = [
        ("cpu", "CPU, such as 4 or 500m", Unit::Cores, &mut quota.cpu_milli),
        ("memory", "Memory, such as 8GB", Unit::Size, &mut quota.memory_bytes),
        ("instances", "Instances", Unit::Count, &mut quota.instances),
        ("builds", "Builds at a time", Unit::Count, &mut quota.builds),
        ("images", "Size of all images", Unit::Size, &mut quota.image_bytes),
        ("volumes", "Volumes", Unit::Count, &mut quota.volumes),
        ("volume-size", "Size of all volumes", Unit::Size, &mut quota.volume_bytes),
    ];
    for (name, label, unit, limit) in limits {
        let initial = limit.map(|amount| unit.format(amount)).unwrap_or_default();
        let Some(text) = form.input(name, label).initial(&initial).hint("no limit").changed() else {
            continue;
        };
        form.option(&format!("--{name}"), if text.is_empty() { "none" } else { &text });
        *limit = unit.parse(name, &text)?;
    }
    Ok(quota)
}

impl Unit {
    fn format(self, amount: u64) -> String {
        match self {
            Self::Cores => Cpu(amount).to_string(),
            Self::Size => Bytes(amount).to_string(),
            Self::Count => amount.to_string(),
        }
    }

    /// `None` is no limit.
    fn parse(self, name: &str, text: &str) -> Result<Option<u64>, Status> {
        let amount = match self {
            _ if matches!(text, "" | "none") => return Ok(None),
            Self::Count => return number(name, text).map(Some),
            Self::Size if text == "0" => Ok(0),
            Self::Size => parse_bytes(text),
            Self::Cores => parse_cpu_milli(text),
        };
        amount.map(Some).map_err(|problem| Status::invalid_argument(format!("invalid {name}: {problem}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_too_small_to_store_is_refused() {
        assert_eq!(Unit::Cores.parse("cpu", "1.5").unwrap(), Some(1500));
        assert_eq!(Unit::Cores.parse("cpu", "").unwrap(), None);
        assert!(Unit::Cores.parse("cpu", "0.0001").is_err());
    }
}
