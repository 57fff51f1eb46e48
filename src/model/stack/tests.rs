//! The life of stacks and of the apps that are built on them, through the state machine.

use super::*;
use crate::app::{AppSpec, DeploymentStatus};
use crate::command::{Command, ImageRecord};
use crate::ids::{AppKey, AppName, ReleaseNumber};
use std::sync::Arc;

fn digest(number: u8) -> Digest {
    Digest::new(&format!("sha256:{number:064x}")).unwrap()
}

fn own(name: &str) -> StackId {
    StackId::new(Some(TenantName::default_tenant()), name).unwrap()
}

fn shared(name: &str) -> StackId {
    StackId::new(None, name).unwrap()
}

fn shop() -> AppKey {
    AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() }
}

fn definition(id: &StackId, base: &str) -> Stack {
    Stack { id: id.clone(), base: base.into(), created_at: Timestamp::default(), current: None }
}

/// Built on version 1 of `base`, whose image is 1, from the source 100.
fn provenance(via: &str) -> Provenance {
    let used = StackUse { name: "base".into(), version: 1, image: digest(1), via: via.into() };
    Provenance { stacks: vec![used], source: Some(digest(100)), ..Provenance::default() }
}

#[derive(Default)]
struct World(ClusterState);

impl World {
    fn with_app(provenance: Provenance) -> Self {
        let mut world = Self::default();
        world.create(&shared("base"), "debian:12");
        world.build(&shared("base"), 1);
        world.deploy(50, provenance);
        world.finish_rollout();
        world
    }

    fn apply(&mut self, action: Action) -> Result<(), Rejection> {
        let command = Command::new(self.0.now, "test", action);
        self.0.apply(self.0.index + 1, &command).0.into_result().map(drop)
    }

    fn create(&mut self, id: &StackId, base: &str) {
        self.apply(self.0.plan_new_stack(&definition(id, base), "true").unwrap()).unwrap();
    }

    fn plan_build(&self, id: &StackId, image: u8) -> (Action, u64) {
        let stack = self.0.stack(id).unwrap();
        let base = self.0.base_stack(&stack).and_then(|base| base.current);
        let built = Version {
            number: 0,
            image: digest(image),
            size_bytes: 1,
            platform: "linux/amd64".into(),
            base_image: base.map_or(digest(0), |base| base.image),
            is_base_pulled: false,
            definition: definition_hash(&stack.base, self.0.stack_script(id)),
            built_at: self.0.now,
            built_by: "test".into(),
        };
        self.0.plan_stack_version(&stack, built)
    }

    fn build(&mut self, id: &StackId, image: u8) -> u64 {
        let (action, number) = self.plan_build(id, image);
        self.apply(action).unwrap();
        number
    }

    fn name_image(&mut self, name: &str, provenance: Option<Provenance>) {
        let image = ImageRecord {
            digest: digest(60),
            size_bytes: 1,
            platform: String::new(),
            loaded_at: Timestamp::default(),
            variants: Default::default(),
            provenance: provenance.map(Arc::new),
        };
        self.apply(Action::SetImage { tenant: TenantName::default_tenant(), name: name.into(), image })
            .unwrap();
    }

    fn deploy(&mut self, image: u8, provenance: Provenance) {
        self.apply(Action::Deploy {
            app: shop(),
            image: digest(image),
            image_name: "shop:1".into(),
            spec: Arc::new(AppSpec { provenance: Some(Arc::new(provenance)), ..AppSpec::default() }),
            hash: image.to_string(),
            force: false,
            reset_scale: false,
            reads: Default::default(),
        })
        .unwrap();
    }

    fn finish_rollout(&mut self) {
        let app = Arc::make_mut(self.0.apps.get_mut(&shop()).unwrap());
        app.serving = app.target;
        let key = (shop(), app.deployment.take().unwrap());
        Arc::make_mut(self.0.deployments.get_mut(&key).unwrap()).status = DeploymentStatus::Done;
    }

    fn is_outdated(&self) -> bool {
        self.0.stack_standings(self.0.app(&shop()).unwrap()).iter().any(Standing::is_outdated)
    }

    fn source(&self) -> Result<Digest, Obstacle> {
        self.0.plan_rebuild(self.0.app(&shop()).unwrap()).map(|(_, source)| source)
    }
}

#[test]
fn names_are_those_that_from_accepts() {
    for name in ["base", "python-3.12", "my_stack", "24"] {
        assert!(StackId::new(None, name).is_ok(), "{name}");
    }
    for name in ["", "Base", "a/b", "a:1", "-a", "a..b", "scratch", &"a".repeat(41)] {
        assert!(StackId::new(None, name).is_err(), "{name}");
    }
}

#[test]
fn only_a_different_image_is_a_new_version_and_outdates_apps() {
    let mut world = World::with_app(provenance(""));

    assert_eq!((world.build(&shared("base"), 1), world.is_outdated()), (1, false));
    assert_eq!((world.build(&shared("base"), 2), world.is_outdated()), (2, true));
    assert_eq!(
        world.0.explain_stacks(world.0.app(&shop()).unwrap()),
        ["v1 was built on stack base v1, which v2 replaces: run `nodectl image stack rebuild -a shop`"]
    );
}

#[test]
fn a_rolled_back_app_rebuilds_the_source_of_the_release_that_it_runs() {
    let mut world = World::with_app(provenance(""));
    world.deploy(51, Provenance { source: Some(digest(101)), ..provenance("") });
    assert_eq!(world.source(), Err(Obstacle::Deploying));
    world.finish_rollout();
    assert_eq!(world.source(), Ok(digest(101)));

    Arc::make_mut(world.0.apps.get_mut(&shop()).unwrap()).serving = Some(ReleaseNumber(1));
    assert_eq!(world.source(), Ok(digest(100)));
}

#[test]
fn an_app_without_its_source_or_its_stack_is_not_rebuilt() {
    let world =
        World::with_app(Provenance { source: None, source_problem: "too large".into(), ..provenance("") });
    assert_eq!(world.source(), Err(Obstacle::NoSource("too large".into())));

    let mut world = World::with_app(provenance(""));
    assert_eq!(world.0.stack_users(&shared("base")), ["app shop"]);
    world.apply(world.0.plan_stack_removal(&shared("base"))).unwrap();
    assert_eq!(world.source(), Err(Obstacle::StackRemoved("base".into())));
    assert!(world.0.settings_under("stack").next().is_none());
}

#[test]
fn an_image_between_the_stack_and_the_app_is_built_first() {
    let mut world = World::with_app(provenance("tools:1"));
    world.name_image("tools:1", Some(provenance("")));
    world.build(&shared("base"), 2);
    assert_eq!(
        world.source(),
        Err(Obstacle::OutdatedImage { stack: "base".into(), image: "tools:1".into() })
    );

    let mut rebuilt = provenance("");
    rebuilt.stacks[0].image = digest(2);
    world.name_image("tools:1", Some(rebuilt));
    assert_eq!(world.source(), Ok(digest(100)));
}

#[test]
fn current_versions_and_kept_sources_are_needed_images() {
    let mut world = World::with_app(provenance(""));
    world.build(&shared("base"), 2);

    assert_eq!(world.0.needed_images(), [digest(2), digest(50), digest(100)].into());
    assert!(world.0.is_image_needed(&digest(2)) && !world.0.is_image_needed(&digest(1)));
    assert!(world.0.expendable_images().is_empty());
}

#[test]
fn a_tenant_s_stack_hides_the_cluster_s_and_may_extend_it() {
    let mut world = World::with_app(provenance(""));
    world.create(&own("base"), "base");
    world.build(&own("base"), 3);
    let find = |tenant| world.0.find_stack(&TenantName::new(tenant).unwrap(), "base").unwrap().id;
    assert_eq!((find("default"), find("other")), (own("base"), shared("base")));

    let pending = |world: &World| world.0.pending_stack_change(&world.0.stack(&own("base")).unwrap());
    assert_eq!(pending(&world), None);
    world.build(&shared("base"), 2);
    assert_eq!(pending(&world).unwrap(), "its base, the stack base, is now at v2");
}

#[test]
fn an_unreadable_stack_keeps_its_image_and_still_hides_the_cluster_s() {
    let mut world = World::with_app(provenance(""));
    world.0.feature_level = crate::cluster::features::LEVEL_4;
    world.create(&own("base"), "debian:13");
    world.build(&own("base"), 3);

    let key = "stack/tenant/default/base";
    let newer = world.0.setting(key).unwrap().value.replace(r#""debian:13""#, r#"{"image":"debian:13"}"#);
    world.apply(Action::ChangeSettings(vec![SettingChange::set(key, newer)])).unwrap();

    assert_eq!(world.0.read_stack(&own("base")).unwrap_err().key, key);
    assert_eq!(world.0.resolve_stack(&TenantName::default_tenant(), "base"), Some(own("base")));
    assert!(world.0.is_image_needed(&digest(3)));
    assert_eq!(world.0.stack_users(&own("base")), ["app shop"]);
    assert!(matches!(world.source(), Err(Obstacle::StackUnreadable(_))));
}

#[test]
fn a_stack_cannot_take_the_name_of_an_image_that_builds_may_use() {
    let mut world = World::default();
    world.name_image("python:latest", None);
    let elsewhere = StackId::new(TenantName::new("other").ok(), "python").unwrap();

    let is_accepted = |id: StackId| world.0.plan_new_stack(&definition(&id, "debian:12"), "").is_ok();
    assert_eq!([own("python"), shared("python"), elsewhere].map(is_accepted), [false, false, true]);
}

#[test]
fn a_build_does_not_overwrite_a_concurrent_change() {
    let mut world = World::with_app(provenance(""));
    let (stale, _) = world.plan_build(&shared("base"), 2);
    let stack = world.0.stack(&shared("base")).unwrap();
    world.apply(world.0.plan_stack_change(&stack, "false")).unwrap();

    assert!(matches!(world.apply(stale), Err(Rejection::Conflict(_))));
    assert_eq!(world.0.pending_stack_change(&stack).unwrap(), "its base or script has changed since v1");
}

#[test]
fn the_events_of_a_stack_belong_to_its_tenant() {
    let billing = TenantName::new("billing").ok();
    let id = StackId::new(billing.clone(), "base").unwrap();
    let state = ClusterState::default();

    for action in
        [state.plan_new_stack(&definition(&id, "debian:12"), "").unwrap(), state.plan_stack_removal(&id)]
    {
        assert_eq!(crate::event::shared_tenant(&action), billing);
    }
}
