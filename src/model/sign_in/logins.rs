//! The logins of the provider's users. Their roles follow from their groups at each sign-in, and whenever
//! the mapping changes.

use super::{ADMINISTRATORS, External, GROUP_TOKEN, GroupRoles, PROVIDER, Profile, ROLES, RoleScope};
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::members::Operator;
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::TenantName;
use crate::tenant::rights::{Grant, Membership, Rights};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Every proxy holds each of these users in memory. The limit does not keep out users with a role.
const USERS_MAX: usize = 5000;
/// A user with a role keeps the ID that the audit log shows for this long after the last session.
const IDLE_MAX: Duration = Duration::from_secs(90 * 86_400);
const ENDED_SESSIONS_MAX: usize = 64;

/// The groups that have roles.
struct Mapping {
    administrators: BTreeSet<String>,
    roles: BTreeMap<RoleScope, GroupRoles>,
}

impl Mapping {
    fn of(state: &ClusterState) -> Self {
        Self { administrators: state.administrator_groups(), roles: state.group_roles() }
    }

    /// The memberships of a user, or `None` for an administrator. Those from invitations stay.
    fn memberships(&self, profile: &Profile, known: Option<&Operator>) -> Option<Vec<Membership>> {
        if self.administrators.iter().any(|group| profile.is_in(group)) {
            return None;
        }

        let held = known.and_then(|login| login.memberships.as_ref()).into_iter().flatten();
        let mut memberships: Vec<Membership> =
            held.filter(|held| held.token != GROUP_TOKEN).cloned().collect();
        for ((tenant, app), groups) in &self.roles {
            let role = groups.iter().filter(|(group, _)| profile.is_in(group)).map(|(_, role)| *role).max();
            let replaces_groups = |held: &Membership| {
                held.grant.tenant == *tenant && held.token != GROUP_TOKEN && !held.adds_to_groups
            };
            if let Some(role) = role.filter(|_| !memberships.iter().any(replaces_groups)) {
                let grant = Grant { tenant: tenant.clone(), role, app: app.clone() };
                let token = GROUP_TOKEN.to_owned();
                memberships.push(Membership { grant, token, expires_at: None, adds_to_groups: false });
            }
        }

        Some(memberships)
    }
}

impl Operator {
    /// `None` if the login has expired or has no role.
    pub fn rights(&self, now: Timestamp) -> Option<Rights> {
        let ends_at = self.external.as_ref().map(|external| external.expires_at).or(self.expires_at);
        if ends_at.is_some_and(|at| at <= now) {
            return None;
        }
        Rights::of_memberships(self.memberships.as_deref(), now)
    }

    /// Whether the user's role in `tenant` comes from a group of the provider.
    pub fn has_group_role_in(&self, tenant: &TenantName) -> bool {
        self.memberships
            .iter()
            .flatten()
            .any(|held| held.grant.tenant == *tenant && held.token == GROUP_TOKEN)
    }

    fn is_abandoned(&self, now: Timestamp) -> bool {
        let Some(external) = self.external.as_ref().filter(|external| external.expires_at <= now) else {
            return false;
        };

        match self.memberships.as_deref() {
            Some([]) => true,
            Some(all) if all.iter().any(|held| held.token != GROUP_TOKEN) => false,
            _ => now.since(external.expires_at) > IDLE_MAX,
        }
    }
}

impl ClusterState {
    /// The login of the user with the issuer and subject of `profile`. Names and addresses identify nobody.
    pub fn login_of(&self, profile: &Profile) -> Option<&Arc<Operator>> {
        let is_same = |other: &Profile| other.issuer == profile.issuer && other.subject == profile.subject;
        self.operators.values().find(|login| login.external.as_ref().is_some_and(|it| is_same(&it.profile)))
    }

    /// Creates the user's login with the ID `new_id`, or updates the existing one.
    pub(crate) fn sign_in(
        &mut self,
        fx: &mut Effects<'_>,
        new_id: u128,
        external: &External,
    ) -> Result<Reply, Rejection> {
        let profile = &external.profile;
        if !self.identity_provider().is_some_and(|provider| provider.admits(profile)) {
            return Err(Rejection::Conflict(
                "the provider's settings have just changed: sign in again".into(),
            ));
        }

        self.end_expired_memberships();
        let known = self.login_of(profile).cloned();
        let memberships = Mapping::of(self).memberships(profile, known.as_deref());
        self.remove_abandoned_logins();
        fx.touched.members = true;

        let users = self.operators.values().filter(|login| login.external.is_some()).count();
        if known.is_none() && users >= USERS_MAX && memberships.as_ref().is_some_and(Vec::is_empty) {
            return Err(Rejection::Conflict(format!("the limit of {USERS_MAX} signed-in users is reached")));
        }

        // A certificate says whether its holder is an administrator, so that change needs a new login.
        if let Some(known) = &known {
            self.operators.remove(&known.id);
        }
        let kept = known.clone().filter(|known| known.memberships.is_none() == memberships.is_none());
        let login = Operator {
            id: kept.as_ref().map_or(new_id, |kept| kept.id),
            name: profile.name.clone(),
            token: GROUP_TOKEN.to_owned(),
            created_at: kept.as_ref().map_or(self.now, |kept| kept.created_at),
            memberships,
            external: Some(external.clone()),
            ended_sessions: kept.as_ref().map(|kept| kept.ended_sessions.clone()).unwrap_or_default(),
            sponsor: None,
            key: None,
            expires_at: None,
        };

        if kept.map_or(login.rights(self.now).is_some(), |kept| kept.memberships != login.memberships) {
            let message = format!("{} signed in, with the roles of their groups", login.label());
            fx.event(EventKind::AccessChanged, None, login.label(), message);
        }
        let left_tokens = known.map(|known| self.tokens_left_by(&known, Some(&login))).unwrap_or_default();
        self.operators.insert(login.id, Arc::new(login));
        self.withdraw_tokens(fx, &left_tokens);

        Ok(Reply::Done)
    }

    /// Ends the browser session of a login that would last until `expires_at_ms`.
    pub(crate) fn end_session(&mut self, id: u128, expires_at_ms: u64) -> Reply {
        let Some(login) = self.operators.get_mut(&id) else { return Reply::Unchanged };
        add_ended_session(&mut Arc::make_mut(login).ended_sessions, expires_at_ms, self.now);
        Reply::Done
    }

    /// As [`Self::end_session`], for a session that was opened with an operator token.
    pub(crate) fn end_token_session(&mut self, id: &str, expires_at_ms: u64) -> Reply {
        let Some(token) = self.tokens.get_mut(id) else { return Reply::Unchanged };
        add_ended_session(&mut Arc::make_mut(token).ended_sessions, expires_at_ms, self.now);
        Reply::Done
    }

    /// Applies a change of the provider or of the mapping to the users who are signed in.
    pub(crate) fn follow_sign_in_settings(&mut self, fx: &mut Effects<'_>, changes: &[SettingChange]) {
        let is_relevant = |key: &str| key == PROVIDER || key == ADMINISTRATORS || key.starts_with(ROLES);
        if !changes.iter().any(|change| is_relevant(&change.key)) {
            return;
        }

        let (provider, mapping) = (self.identity_provider(), Mapping::of(self));
        let logins: Vec<Arc<Operator>> = self.operators.values().cloned().collect();
        let mut left_tokens = BTreeSet::new();
        for login in logins {
            let Some(External { profile, .. }) = &login.external else { continue };
            let memberships = mapping.memberships(profile, Some(&*login));
            let is_admitted = provider.as_ref().is_some_and(|provider| provider.admits(profile));

            // Replacing the provider says nothing about a user, so it revokes no tokens.
            let has_same_issuer = provider.as_ref().is_some_and(|it| it.issuer == profile.issuer);
            if has_same_issuer && (!is_admitted || memberships != login.memberships) {
                let after = Operator { memberships: memberships.clone(), ..Operator::clone(&login) };
                left_tokens.extend(self.tokens_left_by(&login, is_admitted.then_some(&after)));
            }
            if !is_admitted || memberships.is_none() != login.memberships.is_none() {
                self.operators.remove(&login.id);
            } else if memberships != login.memberships {
                self.operators
                    .insert(login.id, Arc::new(Operator { memberships, ..Operator::clone(&login) }));
            }
        }
        self.withdraw_tokens(fx, &left_tokens);
        fx.touched.members = true;
    }

    fn remove_abandoned_logins(&mut self) {
        let abandoned = self.operators.values().filter(|login| login.is_abandoned(self.now));
        for id in abandoned.map(|login| login.id).collect::<Vec<_>>() {
            self.operators.remove(&id);
        }
    }
}

fn add_ended_session(ended: &mut Vec<u64>, expires_at_ms: u64, now: Timestamp) {
    ended.retain(|other| *other > now.unix_ms && *other != expires_at_ms);
    if ended.len() >= ENDED_SESSIONS_MAX {
        ended.remove(0);
    }
    ended.push(expires_at_ms);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::features::LEVEL_8;
    use crate::cluster::members::{Token, TokenKind};
    use crate::command::{Action, Command};
    use crate::sign_in::Provider;
    use crate::tenant::change::TenantChange;
    use crate::tenant::rights::Role;

    const ISSUER: &str = "https://id.test";
    const EXPIRY: Timestamp = Timestamp::from_unix_ms(1000);

    fn apply(state: &mut ClusterState, action: Action) -> bool {
        state.apply(state.index + 1, &Command::new(state.now, "test", action)).0.into_result().is_ok()
    }

    fn set(state: &mut ClusterState, key: &str, json: &str) {
        assert!(apply(state, Action::ChangeSettings(vec![SettingChange::set(key, json)])));
    }

    fn cluster() -> ClusterState {
        let mut state = ClusterState::default();
        set(&mut state, PROVIDER, r#"{"issuer": "https://id.test"}"#);
        set(&mut state, ADMINISTRATORS, r#"["ops", "email:boss@corp.test"]"#);
        set(&mut state, "sign-in/role/default", r#"{"staff": "viewer", "dev": "deployer"}"#);
        state
    }

    fn sign_in(state: &mut ClusterState, new_id: u128, subject: &str, groups: &[&str]) -> u128 {
        let profile = Profile {
            issuer: ISSUER.into(),
            subject: subject.into(),
            name: "ann".into(),
            email: None,
            groups: groups.iter().map(|group| (*group).to_owned()).collect(),
        };
        let external = Box::new(External { profile: profile.clone(), expires_at: EXPIRY });
        assert!(apply(state, Action::ChangeTenant(TenantChange::SignIn { new_id, external })));
        state.login_of(&profile).unwrap().id
    }

    fn role(state: &ClusterState, id: u128) -> Option<Role> {
        state.operators[&id].grant_in(&TenantName::default_tenant()).map(|grant| grant.role)
    }

    #[test]
    fn roles_follow_the_groups_at_each_sign_in_and_expire() {
        let state = &mut cluster();

        assert_eq!(sign_in(state, 1, "a", &["staff", "dev"]), 1);
        assert_eq!(role(state, 1), Some(Role::Deployer));
        assert!(state.operators[&1].rights(state.now).is_some());
        assert_eq!(state.operators[&1].rights(EXPIRY), None);

        assert_eq!(sign_in(state, 2, "a", &[]), 1);
        assert_eq!(state.operators[&1].rights(state.now), None);
    }

    #[test]
    fn leaving_the_owners_group_revokes_the_users_tokens() {
        let state = &mut cluster();
        state.feature_level = LEVEL_8;
        set(state, "sign-in/role/default", r#"{"staff": "viewer", "leads": "owner"}"#);
        sign_in(state, 1, "a", &["staff", "leads"]);
        let token = Token {
            id: "t".into(),
            kind: TokenKind::Operator,
            secret_hash: [0; 32],
            created_at: state.now,
            created_by: String::new(),
            expires_at: None,
            uses_left: None,
            used: 0,
            grant: Some(Grant { tenant: TenantName::default_tenant(), role: Role::Owner, app: None }),
            login_lifetime: None,
            sponsor: None,
            owners: vec![1],
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
            more_grants: Vec::new(),
        };
        assert!(apply(state, Action::CreateToken(token)));

        sign_in(state, 2, "a", &["leads"]);
        assert_eq!(state.tokens.len(), 1);
        sign_in(state, 2, "a", &["staff"]);
        assert_eq!(state.tokens.len(), 0);
    }

    #[test]
    fn groups_and_invitations_add_up_unless_the_invitation_is_older() {
        let state = &mut cluster();
        set(state, "sign-in/role/default/shop", r#"{"qa": "deployer"}"#);
        let grants = |state: &ClusterState| -> Vec<String> {
            state.operators[&1].memberships.iter().flatten().map(|held| held.grant.to_string()).collect()
        };

        sign_in(state, 1, "a", &["staff", "qa"]);
        assert_eq!(grants(state), ["viewer of default", "deployer of default/shop"]);

        for (adds_to_groups, expected) in
            [(true, &["viewer of default", "deployer of default/shop"][..]), (false, &["viewer of default"])]
        {
            let grant = Grant { tenant: TenantName::default_tenant(), role: Role::Viewer, app: None };
            let invited = Membership { grant, token: "t".into(), expires_at: None, adds_to_groups };
            Arc::make_mut(state.operators.get_mut(&1).unwrap()).memberships = Some(vec![invited]);
            sign_in(state, 1, "a", &["qa"]);
            assert_eq!(grants(state), expected);
        }
    }

    #[test]
    fn same_name_or_a_group_named_like_an_address_takes_over_nobody() {
        let state = &mut cluster();
        sign_in(state, 1, "a", &["ops"]);

        assert_eq!(sign_in(state, 2, "b", &["email:boss@corp.test"]), 2);

        assert_eq!(state.operators[&1].rights(state.now), Some(Rights::Administrator));
        assert_eq!(state.operators[&2].rights(state.now), None);
        assert_eq!(state.operators[&1].label(), "ann#00000000");
    }

    #[test]
    fn administrator_who_leaves_the_group_gets_another_login() {
        let state = &mut cluster();
        sign_in(state, 1, "a", &["ops"]);

        assert_eq!(sign_in(state, 2, "a", &["staff"]), 2);
        assert!(!state.operators.contains_key(&1));
    }

    #[test]
    fn changed_settings_apply_to_users_who_are_signed_in() {
        let state = &mut cluster();
        sign_in(state, 1, "a", &["staff", "dev"]);
        sign_in(state, 2, "b", &["ops"]);

        set(state, "sign-in/role/default", r#"{"staff": "viewer"}"#);
        assert_eq!(role(state, 1), Some(Role::Viewer));
        set(state, ADMINISTRATORS, "[]");
        assert!(!state.operators.contains_key(&2));
        set(state, PROVIDER, r#"{"issuer": "https://other.test"}"#);
        assert!(state.operators.is_empty());
    }

    #[test]
    fn email_domains_need_a_verified_address_in_exactly_that_domain() {
        let provider = Provider { email_domains: vec!["corp.test".into()], ..Provider::default() };
        let admits = |email: Option<&str>| {
            provider.admits(&Profile { email: email.map(str::to_owned), ..Profile::default() })
        };

        assert!(admits(Some("ann@corp.test")));
        assert!(!admits(None) && !admits(Some("ann@xcorp.test")) && !admits(Some("a@corp.test@other.test")));
    }
}
