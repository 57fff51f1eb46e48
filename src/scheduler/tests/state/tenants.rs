//! Tests of tenants, memberships and quotas, on the real state machine.

use crate::testing::World;
use nodectl_model::app::autoscale::ScalingDecision;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::cluster::members::{Token, TokenKind};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, ImageRecord, Rejection, Reply};
use nodectl_model::ids::{AppKey, AppName, Digest, ProcessKey, ProcessName, ReleaseNumber, TenantName};
use nodectl_model::manifest;
use nodectl_model::resources::Resources;
use nodectl_model::task::{Limits, Task};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::quota::Quota;
use nodectl_model::tenant::rights::{Grant, Role};
use std::sync::Arc;

pub(super) type Outcome = Result<Reply, Rejection>;

pub(super) const MB: u64 = 1_000_000;

pub(super) fn name(tenant: &str) -> TenantName {
    TenantName::new(tenant).unwrap()
}

pub(super) fn app(app: &str) -> AppKey {
    AppKey { tenant: name("billing"), app: AppName::new(app).unwrap() }
}

fn web() -> ProcessName {
    ProcessName::new("web").unwrap()
}

fn digest() -> Digest {
    Digest::new(&format!("sha256:{}", "a".repeat(64))).unwrap()
}

fn instances(limit: u64) -> Quota {
    Quota { instances: Some(limit), ..Quota::default() }
}

fn memory(megabytes: u64) -> Quota {
    Quota { memory_bytes: Some(megabytes * MB), ..Quota::default() }
}

#[track_caller]
pub(super) fn assert_refused(outcome: Outcome, reason: &str) {
    let error = outcome.expect_err(reason).to_string();
    assert!(error.contains(reason), "{error}");
}

/// Three nodes in two zones, and the tenants `billing` and `billing-eu`.
pub(super) struct Cluster(pub World);

impl Cluster {
    pub(super) fn new(quota: Quota) -> Self {
        let mut cluster = Self(World::new());
        for (node, zone) in [("one", "a"), ("two", "a"), ("three", "b")] {
            let capacity = Resources { cpu_milli: 8000, memory_bytes: 64 << 30, disk_bytes: 1 << 40 };
            cluster.0.add_node(node, zone, capacity);
        }
        cluster.change(TenantChange::Create { tenant: name("billing"), quota }).unwrap();
        cluster.change(TenantChange::Create { tenant: name("billing-eu"), quota }).unwrap();
        cluster
    }

    /// Also checks that a refused command changes nothing.
    pub(super) fn act(&mut self, action: Action) -> Outcome {
        let mut before = self.0.state.clone();
        let outcome = self.0.act(action).into_result();
        before.index = self.0.state.index;
        assert!(outcome.is_ok() || before == self.0.state, "{outcome:?} changed the state");
        outcome
    }

    pub(super) fn change(&mut self, change: TenantChange) -> Outcome {
        self.act(Action::ChangeTenant(change))
    }

    pub(super) fn set_quota(&mut self, quota: Quota) {
        self.change(TenantChange::SetQuota { tenant: name("billing"), quota }).unwrap();
    }

    /// Starts to deploy a web process with these further manifest lines.
    pub(super) fn start_deploy(&mut self, key: &str, lines: &str) -> Outcome {
        let text = format!("app = '{key}'\n[process.web]\nport = 80\n{lines}");
        self.act(Action::Deploy {
            app: app(key),
            image: digest(),
            image_name: "image".into(),
            spec: Arc::new(manifest::parse("test", &text).unwrap().spec),
            hash: text,
            force: true,
            reset_scale: false,
            reads: Default::default(),
        })
    }

    pub(super) fn deploy(&mut self, key: &str, lines: &str) -> Outcome {
        self.start_deploy(key, lines).inspect(|_| self.settle())
    }

    pub(super) fn settle(&mut self) {
        for _ in 0..30 {
            let plan = crate::plan(&self.0.state, None, self.0.now);
            self.0.apply(&plan);
            self.0.all_ready();
            self.0.all_gone();
        }
    }

    pub(super) fn scale(&mut self, key: &str, count: u32) -> Outcome {
        self.act(Action::Scale { app: app(key), counts: [(web(), count)].into() })
    }

    fn used_instances(&self) -> u64 {
        self.0.state.tenant_usage(&name("billing")).instances
    }

    fn invite(&mut self, id: &str, tenant: &str, app: Option<&str>) -> Outcome {
        let app = app.map(|app| AppName::new(app).unwrap());
        self.act(Action::CreateToken(Token {
            id: id.into(),
            kind: TokenKind::Operator,
            secret_hash: [1; 32],
            created_at: self.0.now,
            created_by: String::new(),
            expires_at: None,
            uses_left: Some(1),
            login_lifetime: None,
            sponsor: None,
            owners: Vec::new(),
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
            more_grants: Vec::new(),
            used: 0,
            grant: Some(Grant { tenant: name(tenant), role: Role::Viewer, app }),
        }))
    }

    /// User 1 logs in to `billing` with the token `first`, and joins `billing-eu` with `second`.
    fn add_user(&mut self) {
        self.invite("first", "billing", None).unwrap();
        self.invite("second", "billing-eu", Some("shop")).unwrap();
        self.act(Action::Login {
            token: "first".into(),
            secret_hash: [1; 32],
            operator: 1,
            name: "ann".into(),
        })
        .unwrap();
        self.join("second", 1).unwrap();
    }

    fn join(&mut self, token: &str, secret: u8) -> Outcome {
        self.change(TenantChange::Join { user: 1, token: token.into(), secret_hash: [secret; 32] })
    }

    /// The grants of user 1; `None` once the login is gone.
    fn roles(&self) -> Option<String> {
        let memberships = self.0.state.operators.get(&1)?.memberships.clone().expect("not an administrator");
        let roles: Vec<_> =
            memberships.iter().map(|one| format!("{} {}", one.grant.tenant, one.grant.role)).collect();
        Some(roles.join(", "))
    }

    fn run_task(&mut self, id: &str, megabytes: u64) -> Outcome {
        let limits = Limits { memory_bytes: megabytes * MB, ..Limits::default() };
        let task = Task { id: id.into(), tenant: "billing".into(), node: 1, limits, ..Task::default() };
        self.act(Action::ChangeSettings(self.0.state.plan_new_task(&task)))
    }
}

pub(super) fn set_image() -> Action {
    let image = ImageRecord {
        digest: digest(),
        size_bytes: 1,
        platform: String::new(),
        loaded_at: Default::default(),
        provenance: None,
        variants: Default::default(),
    };
    Action::SetImage { tenant: name("billing"), name: "shop:1".into(), image }
}

fn set_config() -> Action {
    Action::SetConfig {
        key: ConfigKey::of_app(&app("other")),
        values: [("A".into(), Some("1".into()))].into(),
    }
}

#[test]
fn a_removed_tenant_leaves_nothing_and_accepts_nothing() {
    let mut cluster = Cluster::new(instances(5));
    let remove = |tenant| TenantChange::Remove { tenant: name(tenant) };
    cluster.add_user();
    cluster.act(set_image()).unwrap();
    cluster.act(set_config()).unwrap();
    let settings =
        ["oci/billing/shop@tag/1", "oci/billing-eu/shop@tag/1", "registry/tenant-login/billing/a.test"];
    cluster.act(Action::ChangeSettings(settings.map(|key| SettingChange::set(key, "")).into())).unwrap();
    let silence = SettingChange::set("alert/silence/1", r#"{"tenant":"billing"}"#);
    cluster.act(Action::ChangeSettings(vec![silence])).unwrap();
    cluster.deploy("shop", "").unwrap();
    assert_refused(cluster.change(remove("default")), "cannot be removed");
    assert_refused(cluster.change(remove("billing")), "still has apps");
    cluster.act(Action::RemoveApp { app: app("shop"), volumes: true }).unwrap();
    cluster.settle();
    cluster.change(remove("billing")).unwrap();

    let state = &cluster.0.state;
    assert!(state.images.is_empty() && state.configs.is_empty());
    assert_eq!(
        state.settings.keys().collect::<Vec<_>>(),
        ["oci/billing-eu/shop@tag/1", "tenancy/removed/billing", "tenant/billing-eu"]
    );
    assert_eq!(state.tokens.keys().collect::<Vec<_>>(), ["second"]);
    assert_eq!(cluster.roles().unwrap(), "billing-eu viewer");

    let missing = "there is no tenant billing";
    assert_refused(cluster.deploy("shop", ""), missing);
    assert_refused(cluster.act(set_image()), missing);
    assert_refused(cluster.act(set_config()), missing);
    assert_refused(cluster.invite("third", "billing", None), missing);
    assert_refused(cluster.run_task("a", 1), missing);

    cluster.act(Action::ChangeSettings(vec![SettingChange::set(settings[0], "late")])).unwrap();
    cluster.change(TenantChange::Create { tenant: name("billing"), quota: Quota::default() }).unwrap();
    assert_eq!(cluster.0.state.setting(settings[0]), None);
}

#[test]
fn a_login_lasts_as_long_as_its_last_membership() {
    let mut cluster = Cluster::new(Quota::default());
    cluster.add_user();
    cluster.act(Action::RevokeToken { id: "first".into() }).unwrap();
    assert_eq!(cluster.roles().unwrap(), "billing-eu viewer");
    let remove = |tenant| TenantChange::RemoveUser { user: 1, tenant: Some(name(tenant)) };
    assert_refused(cluster.change(remove("billing")), "not a member");
    cluster.change(remove("billing-eu")).unwrap();
    assert_eq!(cluster.roles(), None);
}

#[test]
fn an_invitation_is_used_once_and_only_when_it_is_accepted() {
    let mut cluster = Cluster::new(Quota::default());
    cluster.add_user();
    assert_refused(cluster.join("second", 1), "used up");
    cluster.invite("third", "billing", None).unwrap();
    assert_refused(cluster.join("third", 2), "not known");
    assert_refused(cluster.join("third", 1), "in tenant billing already");
}

#[test]
fn a_role_changes_in_one_tenant_and_keeps_its_app_limit() {
    let mut cluster = Cluster::new(Quota::default());
    cluster.add_user();
    let promote = |tenant| TenantChange::SetRole { user: 1, tenant: name(tenant), role: Role::Owner };
    cluster.change(promote("billing")).unwrap();
    assert_refused(cluster.change(promote("billing-eu")), "cannot be limited to app shop");
    assert_refused(cluster.change(promote("default")), "not a member");
    assert_eq!(cluster.roles().unwrap(), "billing owner, billing-eu viewer");
}

#[test]
fn quota_error_reports_limit_usage_and_request() {
    let mut cluster = Cluster::new(Quota { cpu_milli: Some(1000), instances: Some(3), ..memory(1000) });
    cluster.deploy("shop", "count = 2\nmemory = '300MB'\ncpu = '250m'").unwrap();

    for (lines, reason) in [
        ("cpu = '600m'", "the CPU quota is 1, with 500m in use and 600m more requested"),
        ("memory = '500MB'", "the memory quota is 1 GB, with 600 MB in use and 500 MB more requested"),
        ("count = 2\nmemory = '100MB'", "the instance quota is 3, with 2 in use and 2 more requested"),
        ("everywhere = true\nmemory = '100MB'", "and 3 more requested"),
        ("per_zone = 2\nmemory = '50MB'", "and 4 more requested"),
    ] {
        assert_refused(cluster.deploy("api", lines), reason);
    }
    cluster.deploy("api", "memory = '400MB'\ncpu = '500m'").unwrap();
}

#[test]
fn scale_start_rollback_and_traffic_cannot_exceed_the_quota() {
    let mut cluster = Cluster::new(instances(3));
    cluster.deploy("shop", "count = 3").unwrap();
    cluster.deploy("shop", "count = 1").unwrap();
    cluster.deploy("api", "count = 2").unwrap();

    let quota = "the instance quota is 3";
    assert_refused(cluster.scale("shop", 2), quota);
    assert_refused(
        cluster.act(Action::Rollback { app: app("shop"), release: ReleaseNumber(1), force: false }),
        quota,
    );

    let weights = [(ReleaseNumber(1), 50), (ReleaseNumber(2), 50)].into();
    assert_refused(cluster.act(Action::SetTraffic { app: app("shop"), weights }), quota);
    cluster.act(Action::SetStopped { app: app("api"), stopped: true }).unwrap();
    cluster.scale("shop", 2).unwrap();
    assert_refused(cluster.act(Action::SetStopped { app: app("api"), stopped: false }), quota);
    assert_refused(cluster.deploy("api", "count = 2"), quota);
}

#[test]
fn a_tenant_over_its_quota_can_redeploy_and_shrink() {
    let mut cluster = Cluster::new(instances(4));
    cluster.deploy("shop", "count = 4").unwrap();
    cluster.set_quota(instances(1));
    cluster.deploy("shop", "count = 4\nmemory = '300MB'").unwrap();
    assert_eq!(cluster.0.state.app(&app("shop")).unwrap().serving, Some(ReleaseNumber(2)));
    cluster.scale("shop", 3).unwrap();
    assert_refused(cluster.scale("shop", 4), "quota");
}

#[test]
fn a_smaller_release_frees_quota_only_once_it_cannot_be_reverted() {
    let mut cluster = Cluster::new(instances(3));
    cluster.deploy("shop", "count = 3").unwrap();
    cluster.start_deploy("shop", "count = 1").unwrap();
    assert_eq!(cluster.used_instances(), 3);
    cluster.settle();
    assert_eq!(cluster.used_instances(), 1);
}

#[test]
fn a_release_command_must_fit_into_the_quota() {
    let mut cluster = Cluster::new(memory(500));
    let with_command = |size| format!("count = 0\nmemory = '{size}'\n[deploy]\nrelease_command = 'migrate'");
    assert_refused(cluster.deploy("shop", &with_command("600MB")), "600 MB more requested");
    cluster.start_deploy("shop", &with_command("500MB")).unwrap();
}

#[test]
fn the_autoscaler_stops_at_the_quota_and_a_sleeping_process_can_wake() {
    let mut cluster = Cluster::new(instances(4));
    cluster.deploy("shop", "autoscale = { min = 0, max = 10 }").unwrap();
    let key = ProcessKey { app: app("shop"), process: web() };
    let step = |from, to| {
        Action::Autoscale(vec![ScalingDecision { process: key.clone(), from, to, reason: String::new() }])
    };
    let state = &cluster.0.state;
    assert_eq!(state.count_within_quota(&state.autoscaled_process(&key).unwrap(), 10), 4);
    assert_eq!(cluster.act(step(1, 5)), Ok(Reply::Unchanged));
    assert_eq!(cluster.act(step(1, 4)), Ok(Reply::Done));
    assert_eq!(cluster.act(step(4, 0)), Ok(Reply::Done));
    assert_refused(cluster.deploy("api", "count = 4"), "with 1 in use");

    cluster.set_quota(instances(0));
    assert_eq!(cluster.act(step(0, 1)), Ok(Reply::Done));
}

#[test]
fn running_tasks_count_against_the_quota_and_keep_the_tenant() {
    let mut cluster = Cluster::new(memory(500));
    cluster.run_task("a", 300).unwrap();
    assert_refused(cluster.run_task("b", 300), "with 300 MB in use and 300 MB more requested");
    assert_refused(cluster.deploy("shop", ""), "with 300 MB in use");
    assert_refused(cluster.change(TenantChange::Remove { tenant: name("billing") }), "task a");
}

#[test]
fn a_members_name_cannot_hide_or_imitate_an_id() {
    let mut cluster = Cluster::new(Quota::default());
    cluster.invite("first", "billing", None).unwrap();
    let (operator, name) = (0xbad << 96, format!("ann#1a2b3c4d\u{202e}{}", " ".repeat(40)));
    cluster.act(Action::Login { token: "first".into(), secret_hash: [1; 32], operator, name }).unwrap();
    assert_eq!(
        cluster.0.state.operators[&operator].label(),
        format!("ann_1a2b3c4d{}#00000bad", "_".repeat(19))
    );
}
