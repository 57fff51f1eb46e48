//! Lists and removes users, changes their roles, and accepts invitations.

use super::{addressed_tenant, caller_rights, missing_app_warnings};
use crate::public::workloads::target;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::cluster::members::Operator;
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::rights::{Grant, Membership, Rights};
use nodectl_pki::hash_of_secret;
use nodectl_proto::{convert, v1};
use std::collections::BTreeMap;

/// The digits of an ID that `user ls` shows.
const ID_DIGITS_MIN: usize = 8;

impl Api {
    pub(super) async fn accept_invitation(
        &self,
        request: v1::JoinTenantRequest,
    ) -> Result<v1::JoinTenantReply, Fault> {
        let state = self.view(false).await?.state;
        let user = caller_login(&state).ok_or_else(|| {
            Fault::Conflict(
                "only a login can join a tenant: use the invitation with `nodectl login ADDR --token TOKEN`"
                    .into(),
            )
        })?;

        let grants = state.tokens.get(&request.token_id).map(|token| token.grants()).unwrap_or_default();
        let secret_hash = hash_of_secret(&request.secret);
        self.change_tenant(TenantChange::Join { user: user.id, token: request.token_id, secret_hash })
            .await?;

        let mut grants = grants.iter().map(v1::Grant::from);
        Ok(v1::JoinTenantReply { grant: grants.next(), more_grants: grants.collect() })
    }

    pub(super) async fn describe_users(
        &self,
        request: v1::ListUsersRequest,
    ) -> Result<v1::ListUsersReply, Fault> {
        let tenant = addressed_tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let mut users = users_of(&state, tenant.as_ref());
        users.sort_by_key(|user| user.created_at);
        Ok(v1::ListUsersReply {
            users: users.into_iter().map(|user| user_view(user, tenant.as_ref())).collect(),
        })
    }

    pub(super) async fn revoke_user(
        &self,
        request: v1::RemoveUserRequest,
    ) -> Result<v1::RemoveUserReply, Fault> {
        let tenant = addressed_tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let user = find_user(users_of(&state, tenant.as_ref()), &request.user)?;
        let mut removed = user.clone();
        let mut may_return = false;
        let change = if request.app.is_empty() && !request.is_tenant_role {
            may_return =
                tenant.as_ref().map_or(user.external.is_some(), |tenant| user.has_group_role_in(tenant));
            TenantChange::RemoveUser { user: user.id, tenant: tenant.clone() }
        } else {
            let (tenant, app) = choose_grant(user, tenant.as_ref(), &request.app, request.is_tenant_role)?;
            removed.memberships.iter_mut().for_each(|all| all.retain(|held| held.grant.app == app));
            TenantChange::SetGrant { user: user.id, tenant, app, role: None }
        };

        let removed = user_view(&removed, tenant.as_ref());
        let is_whole_tenant = matches!(change, TenantChange::RemoveUser { .. });
        let (departure, mut warnings, after) =
            self.depart(&state, user, change, &request.keep_tokens, request.force).await?;
        // An owner must not learn of other tenants.
        if is_whole_tenant
            && auth::is_administrator()
            && let Some(login) = after.operators.get(&user.id)
        {
            let kept: Vec<String> = memberships_in(login, None).map(|held| held.grant.to_string()).collect();
            warnings.push(format!("{} is still {}", user.label(), kept.join(", ")));
        }
        if may_return {
            warnings.push(format!(
                "{} can sign in again and gets the roles of their groups: also remove them at the identity provider",
                user.label()
            ));
        }

        Ok(v1::RemoveUserReply { user: Some(removed), warnings, departure: Some(departure) })
    }

    pub(super) async fn change_role(&self, request: v1::SetRoleRequest) -> Result<v1::SetRoleReply, Fault> {
        let tenant = addressed_tenant(&request.tenant)?;
        let role = convert::cluster::tenant::role(request.role, "role")
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        let state = self.view(false).await?.state;
        let user = find_user(users_of(&state, tenant.as_ref()), &request.user)?;
        let (tenant, app) = choose_grant(user, tenant.as_ref(), &request.app, request.is_tenant_role)?;
        let granted = Grant { tenant: tenant.clone(), role, app: app.clone() };
        let change = TenantChange::SetGrant { user: user.id, tenant: tenant.clone(), app, role: Some(role) };
        let (departure, mut warnings, after) =
            self.depart(&state, user, change, &request.keep_tokens, request.force).await?;
        if !request.app.is_empty() {
            warnings.extend(missing_app_warnings(&state, &[granted]));
        }

        let changed = user_view(after.operators.get(&user.id).map_or(user, |user| &**user), Some(&tenant));
        Ok(v1::SetRoleReply { user: Some(changed), warnings, departure: Some(departure) })
    }

    pub(super) async fn describe_caller(&self) -> Result<v1::WhoAmIReply, Fault> {
        let state = self.view(false).await?.state;
        let rights = caller_rights();
        let user = match (caller_login(&state), &rights) {
            (Some(user), _) => user_view(user, None),
            (None, Rights::Administrator) => {
                v1::UserView { name: self.by(), is_administrator: true, ..Default::default() }
            }
            (None, Rights::Member(grants)) => v1::UserView {
                name: self.by(),
                grants: grants.iter().map(Into::into).collect(),
                ..Default::default()
            },
        };

        let tenant = auth::current().map_or_else(|| rights.default_tenant(), |call| call.tenant.clone());
        Ok(v1::WhoAmIReply { user: Some(user), tenant: tenant.to_string() })
    }
}

/// `None` on the Unix socket and for a bearer token.
pub(super) fn caller_login(state: &ClusterState) -> Option<&Operator> {
    let identity = auth::current()?.caller.identity()?;
    state.operators.get(&identity.id).map(|user| &**user)
}

/// The members of `tenant`, or every login.
fn users_of<'a>(state: &'a ClusterState, tenant: Option<&TenantName>) -> Vec<&'a Operator> {
    let all = state.operators.values().map(|user| &**user);
    all.filter(|user| tenant.is_none_or(|tenant| user.grant_in(tenant).is_some())).collect()
}

/// The tenant and the app of the role that a request changes. A request that names no role never widens a user's
/// access from an app to the tenant.
fn choose_grant(
    user: &Operator,
    tenant: Option<&TenantName>,
    app: &str,
    is_tenant_role: bool,
) -> Result<(TenantName, Option<AppName>), Fault> {
    let label = user.label();
    let grants: Vec<&Grant> = memberships_in(user, tenant).map(|held| &held.grant).collect();
    let Some(first) = grants.first() else {
        return Err(Fault::Conflict(format!(
            "{} is an administrator and has no role in a tenant: remove the login and send an invitation",
            user.name
        )));
    };
    if grants.iter().any(|grant| grant.tenant != first.tenant) {
        return Err(Fault::Invalid(format!(
            "{label} is a member of several tenants: choose one with --tenant"
        )));
    }

    let app = match (app, is_tenant_role) {
        ("", true) => None,
        ("", false) if grants.iter().any(|grant| grant.app.is_none()) => None,
        ("", false) if grants.iter().all(|grant| grant.app == first.app) => first.app.clone(),
        (app, false) if !app.is_empty() => Some(target::app_name(app)?),
        _ => {
            return Err(Fault::Invalid(format!(
                "choose one of the roles of {label}, with either --app APP or --tenant-role"
            )));
        }
    };
    Ok((first.tenant.clone(), app))
}

fn memberships_in<'a>(
    user: &'a Operator,
    tenant: Option<&TenantName>,
) -> impl Iterator<Item = &'a Membership> {
    let all = user.memberships.iter().flatten();
    all.filter(move |held| tenant.is_none_or(|tenant| held.grant.tenant == *tenant))
}

/// Shows only the grants in `tenant`, if there is one: an owner must not learn of other tenants.
fn user_view(user: &Operator, tenant: Option<&TenantName>) -> v1::UserView {
    let mut last_expiries = BTreeMap::new();
    for held in memberships_in(user, tenant) {
        let last = last_expiries.entry(held.grant.tenant.to_string()).or_insert(0);
        *last = held.expires_at.map_or(u64::MAX, |at| at.unix_ms).max(*last);
    }

    let expiry_ms = |held: &Membership| held.expires_at.map_or(0, |at| at.unix_ms);
    v1::UserView {
        id: format!("{:032x}", user.id),
        name: user.name.clone(),
        is_administrator: user.memberships.is_none(),
        grants: memberships_in(user, tenant).map(|held| v1::Grant::from(&held.grant)).collect(),
        created_at_ms: user.created_at.unix_ms,
        expires_at_ms: last_expiries.into_iter().filter(|(_, at_ms)| *at_ms != u64::MAX).collect(),
        grant_expiries_ms: memberships_in(user, tenant).map(expiry_ms).collect(),
    }
}

/// Finds a user by ID, label or name, in that order, so that a name cannot shadow another user's ID.
fn find_user<'a>(users: Vec<&'a Operator>, text: &str) -> Result<&'a Operator, Fault> {
    let digits = text.rsplit('#').next().unwrap_or(text);
    let has_id =
        |user: &&Operator| digits.len() >= ID_DIGITS_MIN && format!("{:032x}", user.id).starts_with(digits);
    let (mut matches, others): (Vec<&Operator>, Vec<&Operator>) = users.into_iter().partition(has_id);
    if matches.is_empty() {
        matches.extend(others.into_iter().filter(|user| user.name == text));
    }

    match matches[..] {
        [user] => Ok(user),
        [] => Err(Fault::NotFound(format!("there is no user {text:?}: see `nodectl user ls`"))),
        _ => {
            let ids: Vec<String> = matches.iter().map(|user| format!("{:032x}", user.id)).collect();
            Err(Fault::Invalid(format!(
                "several users match {text:?}: use one of the IDs {}",
                ids.join(", ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::time::Timestamp;

    fn user(id: u128, name: &str) -> Operator {
        Operator {
            id: id << 96,
            name: name.into(),
            token: String::new(),
            created_at: Timestamp::default(),
            memberships: Some(Vec::new()),
            external: None,
            ended_sessions: Vec::new(),
            sponsor: None,
            key: None,
            expires_at: None,
        }
    }

    #[test]
    fn a_name_must_be_unique_and_cannot_shadow_an_id() {
        let users = [user(0xa, "ann"), user(0xb, "bob"), user(0xc, "bob"), user(0xd, "0000000a")];
        let find = |text| find_user(users.iter().collect(), text).map(|user| user.id >> 96);
        assert_eq!(find("ann"), Ok(0xa));
        assert_eq!(find("0000000a"), Ok(0xa));
        assert_eq!(find("bob#0000000c"), Ok(0xc));
        assert!(matches!(find("bob"), Err(Fault::Invalid(text)) if text.contains("0000000b")));
        assert!(matches!(find("0000"), Err(Fault::NotFound(_))));
        assert!(matches!(find(""), Err(Fault::NotFound(_))));
    }
}
