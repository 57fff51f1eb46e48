//! The subjects of the calls that change quotas and self-service.

use super::subject::{Subject, decode, named, whole_scope};
use bytes::Bytes;
use nodectl_controller::alert::destination::Destination;
use nodectl_proto::v1;

pub(super) fn of_request(method: &str, message: &Bytes) -> Option<Subject> {
    Some(match method {
        "SelfService/Set" => {
            let it: v1::SelfServicePolicy = decode(message)?;
            let switch =
                if it.is_on { format!("on per_user={}", it.tenants_per_user) } else { "off".to_owned() };
            whole_scope(String::new()).with(&switch).with_all(limits(it.quota.unwrap_or_default()))
        }
        // The caller's current tenant has nothing to do with it, and its owners must not learn of it.
        "SelfService/CreateTenant" => {
            decode(message).map(|it: v1::CreateOwnTenantRequest| named(it.name.clone(), it.name))?
        }
        "SelfService/RemoveTenant" => {
            decode(message).map(|it: v1::RemoveOwnTenantRequest| named(it.tenant.clone(), it.tenant))?
        }
        // Text that is no destination may be a receiver's URL, with its password.
        "SelfService/AddDestination" | "SelfService/RemoveDestination" => {
            let it: v1::AlertDestination = decode(message)?;
            whole_scope(String::new())
                .with_all(Destination::parse(&it.destination).ok().map(|valid| valid.to_string()))
        }
        _ => return None,
    })
}

/// `NAME=LIMIT` for each limit that is set.
pub(super) fn limits(quota: v1::Quota) -> impl Iterator<Item = String> {
    let limits = [
        ("cpu_milli", quota.cpu_milli),
        ("memory_bytes", quota.memory_bytes),
        ("instances", quota.instances),
        ("builds", quota.builds),
        ("image_bytes", quota.image_bytes),
        ("volumes", quota.volumes),
        ("volume_bytes", quota.volume_bytes),
    ];
    limits.into_iter().filter_map(|(name, limit)| Some(format!("{name}={}", limit?)))
}
