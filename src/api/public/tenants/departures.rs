//! Commits a removal, a demotion or a revocation, and reports its effect on the tokens of those who leave.
//!
//! `apply` revokes those tokens. This module lets the caller take some over first.

use super::tokens::owners_for_caller;
use super::users::caller_login;
use crate::transaction::Transaction;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::cluster::members::{Operator, Token};
use nodectl_model::command::Action;
use nodectl_model::tenant::change::TenantChange;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Api {
    /// Applies a change of `user`, after giving the caller the tokens in `keep`. Also returns the warnings, and
    /// the state after it.
    pub(super) async fn depart(
        &self,
        state: &ClusterState,
        user: &Operator,
        change: TenantChange,
        keep: &[String],
        is_forced: bool,
    ) -> Result<(v1::UserDeparture, Vec<String>, ClusterState), Fault> {
        let mut transaction = self.transaction(state);
        take_over(&mut transaction, user, &state.tokens_left_after(&change), keep)?;
        let left = transaction.state().tokens_left_after(&change);
        check_caller_stays(state, user, &left)?;

        let mut warnings = self.reduce_access(&mut transaction, change, is_forced)?;
        let after = transaction.state().clone();
        warnings.extend(still_valid(&after, &left, &user.label()));
        let departure = report(state, &after, user, &left, keep);

        self.commit(transaction).await?;
        Ok((departure, warnings, after))
    }

    /// Revokes a token. Revoking an invitation removes its users, and so their tokens. The logins of another token
    /// lose their role but not their tokens, because that is also the routine rotation of a program's token.
    pub(super) async fn revoke_token(
        &self,
        state: &ClusterState,
        id: String,
        is_forced: bool,
    ) -> Result<Vec<String>, Fault> {
        let token = state.tokens.get(&id);
        let tenant = token.and_then(|token| token.grant.as_ref()).map(|grant| grant.tenant.clone());
        let caller = caller_login(state).map(|login| login.id);
        let is_other_user = |login: &&Arc<Operator>| {
            token.is_some() && login.depends_on_token(&id) && caller != Some(login.id)
        };

        let mut transaction = self.transaction(state);
        let mut left = BTreeSet::new();
        let mut warnings = Vec::new();
        for login in state.operators.values().filter(is_other_user) {
            let removal = TenantChange::RemoveUser { user: login.id, tenant: tenant.clone() };
            let made = state.tokens_left_after(&removal);
            if login.token_for(tenant.as_ref()) != Some(id.as_str()) {
                continue;
            }
            if token.is_some_and(|token| token.is_invitation()) && !made.is_empty() {
                check_caller_stays(state, login, &made)?;
                warnings.extend(self.reduce_access(&mut transaction, removal, is_forced)?);
            }
            left.extend(made);
        }

        let revocation = TenantChange::RevokeToken { id: id.clone() };
        warnings.extend(self.reduce_access(&mut transaction, revocation, is_forced)?);
        let after = transaction.state();
        let revoked: Vec<&str> =
            left.iter().filter(|it| !after.tokens.contains_key(*it)).map(String::as_str).collect();
        if !revoked.is_empty() {
            warnings.push(format!("also revoked the tokens that its users created: {}", revoked.join(", ")));
        }
        warnings.extend(still_valid(after, &left, &format!("the logins of token {id}")));

        self.commit(transaction).await?;
        Ok(warnings)
    }
}

fn take_over(
    transaction: &mut Transaction,
    user: &Operator,
    left: &BTreeSet<String>,
    keep: &[String],
) -> Result<(), Fault> {
    for id in keep {
        let state = transaction.state();
        let Some(token) = state.tokens.get(id).filter(|_| left.contains(id)) else {
            // The text may be a whole token, so it is not repeated.
            return Err(Fault::NotFound(format!(
                "--keep-token takes the ID of a token that {} created and would lose: see `nodectl user token ls`",
                user.label()
            )));
        };
        if caller_login(state).is_some_and(|caller| caller.id == user.id) {
            return Err(Fault::Conflict(
                "you cannot take over your own token: ask another owner to run this command".into(),
            ));
        }

        let mut owners = owners_for_caller(state, token.grant.as_ref().map(|grant| &grant.tenant));
        owners.retain(|owner| *owner != user.id);
        transaction.add(Action::ChangeTenant(TenantChange::TakeOverToken { id: id.clone(), owners }))?;
    }
    Ok(())
}

/// Refuses to lock the caller out unawares, as when someone removes the login of their old computer from the new one.
fn check_caller_stays(state: &ClusterState, user: &Operator, left: &BTreeSet<String>) -> Result<(), Fault> {
    let caller = caller_login(state).filter(|caller| caller.id != user.id);
    let Some(caller) = caller else { return Ok(()) };

    let mut revoked = left.iter().filter(|id| state.tokens.get(*id).is_some_and(|it| !it.is_invitation()));
    let Some(id) = revoked.find(|id| caller.depends_on_token(id)) else { return Ok(()) };
    Err(Fault::Conflict(format!(
        "you logged in with token {id}, which {name} created, so you would lose your own access: keep it with \
         `nodectl user rm '{name}' --keep-token {id}`, or give that flag to `user set`",
        name = user.label()
    )))
}

/// A warning that names the tokens among `left` that still work in `state`.
fn still_valid(state: &ClusterState, left: &BTreeSet<String>, maker: &str) -> Option<String> {
    let valid = left.iter().filter_map(|id| state.tokens.get(id)).filter(|token| token.uses_left != Some(0));
    let ids: Vec<&str> = valid.map(|token| token.id.as_str()).collect();
    (!ids.is_empty()).then(|| {
        format!("the tokens of {maker} stay valid until `nodectl user token rm`: {}", ids.join(", "))
    })
}

fn report(
    before: &ClusterState,
    after: &ClusterState,
    user: &Operator,
    left: &BTreeSet<String>,
    kept: &[String],
) -> v1::UserDeparture {
    let users_of = |state: &ClusterState, token: &Token| -> Vec<String> {
        let users = state.operators.values().filter(|it| it.id != user.id && it.depends_on_token(&token.id));
        users.map(|login| login.label()).collect()
    };

    let mut departure = v1::UserDeparture { kept_tokens: kept.to_vec(), ..Default::default() };
    for token in left.iter().filter_map(|id| before.tokens.get(id)) {
        let is_revoked = after.tokens.get(&token.id).is_none_or(|it| it.uses_left != token.uses_left);
        if is_revoked {
            departure.revoked_tokens.push(token.id.clone());
        }
        if token.is_invitation() {
            departure.invited_users.extend(users_of(after, token));
        } else if is_revoked {
            departure.ended_logins.extend(users_of(before, token));
        }
    }
    departure
}
