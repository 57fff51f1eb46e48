//! Lists and removes users, changes their roles, and accepts invitations.

use super::{addressed_tenant, caller_rights};
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::cluster::members::Operator;
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::rights::{Grant, Rights};
use nodectl_pki::hash_of_secret;
use nodectl_proto::{convert, v1};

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

        let grant =
            state.tokens.get(&request.token_id).and_then(|token| token.grant.as_ref()).map(Into::into);
        let secret_hash = hash_of_secret(&request.secret);
        self.change_tenant(TenantChange::Join { user: user.id, token: request.token_id, secret_hash })
            .await?;

        Ok(v1::JoinTenantReply { grant })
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
        let removed = user_view(user, tenant.as_ref());
        let may_return =
            tenant.as_ref().map_or(user.external.is_some(), |tenant| user.has_group_role_in(tenant));
        let change = TenantChange::RemoveUser { user: user.id, tenant };
        let (departure, mut warnings) =
            self.depart(&state, user, change, &request.keep_tokens, request.force).await?;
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
        let role =
            convert::tenant::role(request.role, "role").map_err(|error| Fault::Invalid(error.to_string()))?;
        let state = self.view(false).await?.state;
        let user = find_user(users_of(&state, tenant.as_ref()), &request.user)?;
        let grant = match grants_of(user, tenant.as_ref())[..] {
            [grant] => Grant { role, ..grant.clone() },
            [] => {
                return Err(Fault::Conflict(format!(
                    "{} is an administrator and has no role in a tenant: remove the login and send an invitation",
                    user.name
                )));
            }
            _ => {
                return Err(Fault::Invalid(format!(
                    "{} is a member of several tenants: choose one with --tenant",
                    user.label()
                )));
            }
        };
        let change = TenantChange::SetRole { user: user.id, tenant: grant.tenant.clone(), role };
        let (departure, warnings) =
            self.depart(&state, user, change, &request.keep_tokens, request.force).await?;

        let changed = v1::UserView { grants: vec![(&grant).into()], ..user_view(user, tenant.as_ref()) };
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

fn grants_of<'a>(user: &'a Operator, tenant: Option<&TenantName>) -> Vec<&'a Grant> {
    let all = user.memberships.iter().flatten().map(|membership| &membership.grant);
    all.filter(|grant| tenant.is_none_or(|tenant| grant.tenant == *tenant)).collect()
}

/// Shows only the grant in `tenant`, if there is one: an owner must not learn of other tenants.
fn user_view(user: &Operator, tenant: Option<&TenantName>) -> v1::UserView {
    let shown =
        user.memberships.iter().flatten().filter(|held| tenant.is_none_or(|it| held.grant.tenant == *it));
    let expiries = shown.filter_map(|held| Some((held.grant.tenant.to_string(), held.expires_at?.unix_ms)));
    v1::UserView {
        id: format!("{:032x}", user.id),
        name: user.name.clone(),
        is_administrator: user.memberships.is_none(),
        grants: grants_of(user, tenant).into_iter().map(Into::into).collect(),
        created_at_ms: user.created_at.unix_ms,
        expires_at_ms: expiries.collect(),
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
