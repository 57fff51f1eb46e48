//! The fields of a quota, and the dialog for self-service, which has them too.

use super::dialogs::{Content, checkbox};
use super::tenants::{role, role_field};
use super::{is_checked, number};
use crate::identity::role_name;
use crate::pages::Context;
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

const MILLI_PER_CORE: f64 = 1e3;
const BYTES_PER_GB: f64 = 1e9;

pub(super) fn fields(quota: v1::Quota) -> Markup {
    let fields = [
        ("CPU, in cores", "cpu", quota.cpu_milli, Some(MILLI_PER_CORE)),
        ("Memory, in GB", "memory", quota.memory_bytes, Some(BYTES_PER_GB)),
        ("Instances", "instances", quota.instances, None),
        ("Builds at a time", "builds", quota.builds, None),
        ("Images, in GB", "images", quota.image_bytes, Some(BYTES_PER_GB)),
        ("Volumes", "volumes", quota.volumes, None),
        ("All volumes, in GB", "volume_size", quota.volume_bytes, Some(BYTES_PER_GB)),
    ];
    html! { div class="columns" { @for (label, name, limit, unit) in fields {
        label {
            (label) input name=(name) type="number" min="0" step=(if unit.is_some() { "any" } else { "1" })
                placeholder="no limit" value=[limit.map(|limit| limit as f64 / unit.unwrap_or(1.0))];
        }
    } } }
}

/// The quota in the posted [`fields`].
pub(super) fn read(context: &Context) -> Result<v1::Quota, Status> {
    let limit = |name: &str, unit: f64| {
        let text = context.field(name).trim();
        if text.is_empty() {
            return Ok(None);
        }
        match text.parse::<f64>() {
            Ok(amount) if amount.is_finite() && amount >= 0.0 => Ok(Some((amount * unit).round() as u64)),
            _ => Err(Status::invalid_argument(format!("{name} must be a number from 0, not {text:?}"))),
        }
    };

    Ok(v1::Quota {
        cpu_milli: limit("cpu", MILLI_PER_CORE)?,
        memory_bytes: limit("memory", BYTES_PER_GB)?,
        instances: limit("instances", 1.0)?,
        builds: limit("builds", 1.0)?,
        image_bytes: limit("images", BYTES_PER_GB)?,
        volumes: limit("volumes", 1.0)?,
        volume_bytes: limit("volume_size", BYTES_PER_GB)?,
    })
}

pub(super) async fn policy(context: &Context) -> Result<v1::SelfServicePolicy, Status> {
    Ok(context
        .read(rpc::self_service::GET, v1::GetSelfServiceRequest::default())
        .await?
        .policy
        .unwrap_or_default())
}

pub(super) async fn self_service_dialog(context: &Context) -> Result<Content, Status> {
    let policy = policy(context).await?;
    let body = html! {
        (checkbox("on", "Let users create their own tenants", policy.is_on))
        div class="columns" {
            label { "Tenants per user" input name="per_user" type="number" min="1" required value=(policy.tenants_per_user) data-flag="--per-user"; }
            (role_field("Least role needed", role_name(policy.role())))
        }
        label {
            "Reserved names" input name="reserved" value=(policy.reserved_names.join(", ")) spellcheck="false"
                autocapitalize="off";
        }
        p { "Each new tenant gets this quota:" }
        (fields(policy.quota.unwrap_or_default()))
    };
    Ok(("Set up self-service".to_owned(), "tenant self-service on --role ROLE".to_owned(), body))
}

/// Returns the message for the user.
pub(super) async fn set_self_service(context: &Context) -> Result<String, Status> {
    let names = context.field("reserved").split([',', ' ']).filter(|name| !name.is_empty());
    let policy = v1::SelfServicePolicy {
        is_on: is_checked(context, "on"),
        tenants_per_user: number("the number of tenants", context.field("per_user"))?,
        role: role(context)?.into(),
        quota: Some(read(context)?),
        reserved_names: names.map(str::to_owned).collect(),
    };

    let stored = context.client.write(rpc::self_service::SET, policy).await?;
    Ok(format!("Self-service is {}.", if stored.is_on { "on" } else { "off" }))
}
