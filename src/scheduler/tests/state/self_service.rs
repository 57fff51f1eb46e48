//! Tests of users' own tenants, on the real state machine.

use super::tenants::{Cluster, Outcome, assert_refused, name};
use nodectl_model::cluster::members::{Token, TokenKind};
use nodectl_model::cluster::records::SELF_SERVICE;
use nodectl_model::command::Action;
use nodectl_model::ids::AppName;
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::quota::Quota;
use nodectl_model::tenant::rights::{Grant, Role};
use nodectl_model::tenant::self_service::{POLICY, Policy};
use std::time::Duration;

fn with_self_service() -> Cluster {
    let mut cluster = Cluster::new(Quota::default());
    let policy = Policy { is_on: true, reserved_names: [name("acme")].into(), ..Policy::default() };
    cluster.act(Action::ChangeSettings(vec![SELF_SERVICE.set(POLICY, &policy)])).unwrap();
    cluster
}

/// An administrator's token for `billing`, which works any number of times.
fn token(id: &str, role: Role) -> Token {
    Token {
        id: id.into(),
        kind: TokenKind::Operator,
        secret_hash: [1; 32],
        created_at: Default::default(),
        created_by: String::new(),
        expires_at: None,
        uses_left: None,
        login_lifetime: None,
        sponsor: None,
        owners: Vec::new(),
        ended_sessions: Vec::new(),
        is_personal: false,
        ends_logins: false,
        trust: None,
        more_grants: Vec::new(),
        used: 0,
        grant: Some(Grant { tenant: name("billing"), role, app: None }),
    }
}

fn log_in(cluster: &mut Cluster, user: u128, token: Token) {
    let login =
        Action::Login { token: token.id.clone(), secret_hash: [1; 32], operator: user, name: "ann".into() };
    if !cluster.0.state.tokens.contains_key(&token.id) {
        cluster.act(Action::CreateToken(token)).unwrap();
    }
    cluster.act(login).unwrap();
}

fn create(cluster: &mut Cluster, user: u128, tenant: &str) -> Outcome {
    cluster.change(TenantChange::CreateOwn { tenant: name(tenant), user })
}

#[test]
fn self_service_is_off_by_default() {
    let mut cluster = Cluster::new(Quota::default());
    log_in(&mut cluster, 1, token("first", Role::Owner));
    assert_refused(create(&mut cluster, 1, "own"), "only for cluster administrators");
}

#[test]
fn the_creator_owns_the_tenant_also_after_losing_the_first_role() {
    let mut cluster = with_self_service();
    log_in(&mut cluster, 1, token("first", Role::Deployer));
    create(&mut cluster, 1, "own").unwrap();
    cluster.act(Action::RevokeToken { id: "first".into() }).unwrap();

    let state = &cluster.0.state;
    assert_eq!(state.tenant(&name("own")).quota, Policy::default().quota);
    assert_eq!(state.operators[&1].grant_in(&name("own")).map(|grant| grant.role), Some(Role::Owner));
}

#[test]
fn viewers_one_app_logins_and_expiring_logins_create_nothing() {
    let mut cluster = with_self_service();
    let grant = Some(Grant { tenant: name("billing"), role: Role::Deployer, app: AppName::new("shop").ok() });
    let tokens = [
        token("viewer", Role::Viewer),
        Token { grant, ..token("app", Role::Deployer) },
        Token { login_lifetime: Some(Duration::from_secs(3600)), ..token("brief", Role::Owner) },
    ];

    for (user, token) in (1..).zip(tokens) {
        log_in(&mut cluster, user, token);
        assert_refused(create(&mut cluster, user, "own"), "needs at least the role deployer");
    }
}

#[test]
fn further_logins_and_invitations_share_one_limit() {
    let mut cluster = with_self_service();
    log_in(&mut cluster, 1, token("first", Role::Owner));
    create(&mut cluster, 1, "own").unwrap();

    log_in(&mut cluster, 2, token("first", Role::Owner));
    let sponsor = Some(cluster.0.state.operators[&1].account());
    log_in(&mut cluster, 3, Token { sponsor, ..token("invitation", Role::Owner) });
    cluster.change(TenantChange::RemoveUser { user: 1, tenant: None }).unwrap();
    for user in [2, 3] {
        assert_refused(create(&mut cluster, user, "more"), "the limit of tenants per user is 1");
    }

    log_in(&mut cluster, 4, token("another", Role::Owner));
    create(&mut cluster, 4, "more").unwrap();
    cluster.change(TenantChange::Remove { tenant: name("own") }).unwrap();
    create(&mut cluster, 3, "own").unwrap();
}

#[test]
fn reserved_taken_and_retired_names_are_refused() {
    let mut cluster = with_self_service();
    log_in(&mut cluster, 1, token("first", Role::Owner));
    log_in(&mut cluster, 2, token("second", Role::Owner));
    create(&mut cluster, 2, "former").unwrap();
    for tenant in ["former", "billing-eu"] {
        cluster.change(TenantChange::Remove { tenant: name(tenant) }).unwrap();
    }
    let spec = nodectl_model::manifest::parse("test", "app = 'wiki'\n[process.web]\nport = 80").unwrap().spec;
    cluster.0.deploy("wiki", spec, false).into_result().unwrap();

    for (tenant, reason) in [
        ("default", "is reserved"),
        ("acme", "is reserved"),
        ("billing", "is taken"),
        ("former", "belonged to a removed tenant"),
        ("billing-eu", "belonged to a removed tenant"),
        ("wiki", "in use by other apps or hosts"),
    ] {
        assert_refused(create(&mut cluster, 1, tenant), reason);
    }
    cluster.change(TenantChange::Create { tenant: name("former"), quota: Quota::default() }).unwrap();
}

#[test]
fn creating_and_removing_in_a_loop_frees_no_other_name_and_stays_bounded() {
    let mut cluster = with_self_service();
    log_in(&mut cluster, 1, token("first", Role::Owner));
    cluster.change(TenantChange::Remove { tenant: name("billing-eu") }).unwrap();

    for number in 0..50 {
        let tenant = format!("own-{number}");
        create(&mut cluster, 1, &tenant).unwrap();
        cluster.change(TenantChange::Remove { tenant: name(&tenant) }).unwrap();
    }

    assert_eq!(cluster.0.state.settings_under("tenancy/removed/").count(), 21);
    assert_refused(create(&mut cluster, 1, "billing-eu"), "belonged to a removed tenant");
}
