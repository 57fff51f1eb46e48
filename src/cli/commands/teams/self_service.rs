//! `nodectl tenant self-service`: shows or changes whether users may create their own tenants.

use super::limits::LimitArguments;
use super::user::RoleArgument;
use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, plain};
use crate::views;
use nodectl_model::tenant::quota::Quota;
use nodectl_proto::v1::{self, self_service_client::SelfServiceClient};
use serde_json::json;

#[derive(clap::Args, Debug)]
pub struct SelfServiceArguments {
    /// Let users create tenants, or stop that; without it, only the flags change something
    #[arg(value_parser = ["on", "off"])]
    switch: Option<String>,
    /// Tenants that each user may create [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    per_user: Option<u32>,
    /// Least role that a user must have in some tenant [default: deployer]
    #[arg(long, value_enum)]
    role: Option<RoleArgument>,
    /// Keep these tenant names from users (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    reserve: Vec<String>,
    /// Free reserved names again (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    unreserve: Vec<String>,
    #[command(flatten)]
    limits: LimitArguments,
    #[command(flatten)]
    output: OutputArguments,
}

impl SelfServiceArguments {
    fn applied_to(&self, mut policy: v1::SelfServicePolicy) -> v1::SelfServicePolicy {
        policy.is_on = self.switch.as_deref().map_or(policy.is_on, |switch| switch == "on");
        policy.tenants_per_user = self.per_user.unwrap_or(policy.tenants_per_user);
        policy.role = self.role.map_or(policy.role, |role| v1::TenantRole::from(role).into());
        policy.quota = Some(self.limits.applied_to(policy.quota.unwrap_or_default()));

        policy.reserved_names.extend(self.reserve.iter().map(|name| name.trim().to_owned()));
        policy.reserved_names.retain(|name| !self.unreserve.contains(name));
        policy
    }
}

pub(super) async fn run(args: SelfServiceArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut service = SelfServiceClient::new(client.channel().await?);
    let status = service.get(request(v1::GetSelfServiceRequest {})).await.map_err(from_status)?.into_inner();

    let current = status.policy.unwrap_or_default();
    let mut policy = args.applied_to(current.clone());
    if policy != current {
        policy = service.set(request(policy)).await.map_err(from_status)?.into_inner();
    }

    let quota = policy.quota.unwrap_or_default();
    let role = views::Grant::new(&v1::Grant { role: policy.role, ..Default::default() }).role;
    if out.is_json() {
        return out.json(&json!({
            "enabled": policy.is_on,
            "tenants_per_user": policy.tenants_per_user,
            "role": role,
            "quota": views::TenantAmounts::of_quota(quota),
            "reserved_names": policy.reserved_names,
        }));
    }

    out.line(format!("self-service is {}", if policy.is_on { "on" } else { "off" }))?;
    out.line(format!(
        "tenants per user: {}, for users with at least the role {role}",
        policy.tenants_per_user
    ))?;
    out.line(format!("quota of a new tenant: {}", Quota::from(quota)))?;
    if !policy.reserved_names.is_empty() {
        out.line(format!("reserved names: {}", policy.reserved_names.join(", ")))?;
    }
    if policy.is_on && !status.obstacle.is_empty() {
        out.note(plain(&status.obstacle));
    }

    Ok(())
}
