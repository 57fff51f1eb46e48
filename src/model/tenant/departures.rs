//! Revokes the tokens of a user who is removed or demoted, since that user could get back in with them.
//!
//! The logins that were made with such a token end too. Those that accepted an invitation are other people, and stay.

use super::change::TenantChange;
use super::rights::{Membership, Role};
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_8;
use crate::cluster::members::{Operator, Token, TokenKind};
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::TenantName;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The author of a command that came through the Unix socket.
pub const LOCAL_AUTHOR: &str = "operator";

impl Token {
    /// Whether it admits other people, and not its creator's own computers or programs.
    pub fn is_invitation(&self) -> bool {
        self.kind == TokenKind::Operator && self.uses_left.is_some() && !self.is_personal
    }

    fn tenant(&self) -> Option<&TenantName> {
        self.grant.as_ref().map(|grant| &grant.tenant)
    }
}

impl Operator {
    /// The role in `tenant`, or in the whole cluster for `None`. An administrator owns everything.
    fn role_in(&self, tenant: Option<&TenantName>) -> Option<Role> {
        if self.memberships.is_none() {
            return Some(Role::Owner);
        }
        self.grant_in(tenant?).map(|grant| grant.role)
    }

    /// The id of the token that gave the highest role in `tenant`.
    pub fn token_for(&self, tenant: Option<&TenantName>) -> Option<&str> {
        if self.memberships.is_none() {
            return Some(&self.token);
        }
        self.highest_membership(tenant?).map(|held| held.token.as_str())
    }
}

impl ClusterState {
    /// The [`Token::owners`] of a token that `login` creates for `tenant`.
    pub fn owners_through(&self, login: &Operator, tenant: Option<&TenantName>) -> Vec<u128> {
        let token = login.token_for(tenant).and_then(|id| self.tokens.get(id));
        let inherited = token.filter(|token| !token.is_invitation()).map(|token| token.owners.clone());
        std::iter::once(login.id).chain(inherited.unwrap_or_default()).collect()
    }

    /// The ids of the tokens that `before` has made, directly or with other tokens, where `after` has a lower role.
    /// `after` is `None` for a login that ends.
    pub fn tokens_left_by(&self, before: &Operator, after: Option<&Operator>) -> BTreeSet<String> {
        let is_lost = |token: &&Token| {
            after.is_none_or(|after| after.role_in(token.tenant()) < before.role_in(token.tenant()))
        };
        let candidates: Vec<&Token> = self.tokens.values().map(|token| &**token).filter(is_lost).collect();

        let mut found = BTreeSet::new();
        let mut pending: Vec<&Token> =
            candidates.iter().copied().filter(|token| self.is_made_by(token, before)).collect();
        while let Some(parent) = pending.pop() {
            if !found.insert(parent.id.clone()) || parent.is_invitation() {
                continue;
            }

            let bearer = format!("token {}", parent.id);
            let logins: Vec<_> =
                self.operators.values().filter(|it| it.depends_on_token(&parent.id)).collect();
            let is_child = |token: &&Token| {
                let mut holders =
                    logins.iter().filter(|it| it.token_for(token.tenant()) == Some(parent.id.as_str()));
                token.created_by == bearer || holders.any(|login| self.is_made_by(token, login))
            };
            pending.extend(candidates.iter().copied().filter(is_child));
        }
        found
    }

    /// The ids of the tokens that a removal or a change of a role leaves without their maker.
    pub fn tokens_left_after(&self, change: &TenantChange) -> BTreeSet<String> {
        let (id, tenant, role) = match change {
            TenantChange::RemoveUser { user, tenant } => (user, tenant.as_ref(), None),
            TenantChange::SetRole { user, tenant, role } => (user, Some(tenant), Some(*role)),
            TenantChange::SetGrant { user, tenant, app, role } => {
                let Some(before) = self.operators.get(user) else { return BTreeSet::new() };
                // A change that is refused leaves no tokens.
                let Ok(after) = before.with_grant(tenant, app.as_ref(), *role, self.now) else {
                    return BTreeSet::new();
                };
                return self.tokens_left_by(before, Some(&after));
            }
            _ => return BTreeSet::new(),
        };
        let Some(before) = self.operators.get(id) else { return BTreeSet::new() };
        let Some(tenant) = tenant else { return self.tokens_left_by(before, None) };

        let change_role = |mut held: Membership| {
            if held.grant.tenant == *tenant {
                held.grant.role = role?;
            }
            Some(held)
        };
        let memberships =
            before.memberships.clone().map(|all| all.into_iter().filter_map(change_role).collect());
        self.tokens_left_by(before, Some(&Operator { memberships, ..Operator::clone(before) }))
    }

    /// Revokes the tokens of [`Self::tokens_left_by`]. An invitation that was accepted only loses its other uses.
    pub(crate) fn withdraw_tokens(&mut self, fx: &mut Effects<'_>, ids: &BTreeSet<String>) {
        if self.feature_level < LEVEL_8 {
            return;
        }

        for id in ids {
            let Some(token) = self.tokens.get_mut(id) else { continue };
            if token.is_invitation() && token.used > 0 {
                Arc::make_mut(token).uses_left = Some(0);
            } else {
                self.revoke_token(fx, id).expect("the token exists");
            }
        }
    }

    /// Makes the author of the command the token's creator. The tokens that its logins have made follow it.
    pub(super) fn take_over_token(
        &mut self,
        fx: &mut Effects<'_>,
        id: &str,
        owners: &[u128],
    ) -> Result<Reply, Rejection> {
        let old = self.tokens.get(id).cloned();
        let old = old.ok_or_else(|| {
            Rejection::NotFound(format!("there is no token {id}: see `nodectl user token ls`"))
        })?;

        let logins = self.operators.values().filter(|it| !old.is_invitation() && it.depends_on_token(id));
        let logins: BTreeSet<u128> = logins.map(|login| login.id).collect();
        let bearer = format!("token {id}");
        let is_child = |token: &&Arc<Token>| {
            token.created_by == bearer || token.owners.iter().any(|it| logins.contains(it))
        };
        for child in self.tokens.values().filter(is_child).cloned().collect::<Vec<_>>() {
            let mut child = Arc::unwrap_or_clone(child);
            child.owners.retain(|owner| !old.owners.contains(owner));
            child.owners.extend(owners);
            self.tokens.insert(child.id.clone(), Arc::new(child));
        }

        let token =
            Token { created_by: fx.command.by.clone(), owners: owners.to_vec(), ..Token::clone(&old) };
        self.tokens.insert(id.to_owned(), Arc::new(token));
        let message = format!("token {id} taken over from {}", old.created_by);
        fx.event(EventKind::AccessChanged, None, id.to_owned(), message);
        fx.touched.members = true;
        Ok(Reply::Done)
    }

    /// A token from before level 8 has only its creator's label. An administrator's label is a name that others may
    /// share, and then proves nothing.
    fn is_made_by(&self, token: &Token, login: &Operator) -> bool {
        if !token.owners.is_empty() {
            return token.owners.contains(&login.id);
        }
        if login.memberships.is_some() || login.external.is_some() {
            return token.created_by.rsplit_once('#').is_some_and(|(_, id)| id == login.short_id())
                && (login.external.is_some() || token.created_by == login.label());
        }

        let could_be = |it: &Operator| it.label() == token.created_by && it.created_at <= token.created_at;
        token.created_by != LOCAL_AUTHOR
            && could_be(login)
            && !self.operators.values().any(|other| other.id != login.id && could_be(other))
    }
}
