//! Stacks: named base images that the cluster builds from an image and a provisioning script.
//!
//! A stack is two settings, its record and its script. The record names the image of the current version, which
//! has no entry among the named images, so only a stack build can change it. `provenance.rs` has the record
//! that an image and its releases keep of their stacks, and `rebuild.rs` decides which apps are outdated.

mod provenance;
mod rebuild;
pub mod script;
#[cfg(test)]
mod tests;

pub use provenance::{Provenance, SOURCE_BYTES_MAX, StackUse};
pub use rebuild::{Obstacle, Standing};

use crate::ClusterState;
use crate::cluster::records::{Record, STACK, Unreadable};
use crate::cluster::settings::SettingChange;
use crate::command::{Action, Rejection};
use crate::event::{EventKind, Notice};
use crate::ids::{Digest, TenantName};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;

pub(crate) const RECORDS: &str = "stack/";
const SCRIPTS: &str = "stack-script/";
pub(crate) const TENANT_RECORDS: &str = "stack/tenant/";
pub(crate) const TENANT_SCRIPTS: &str = "stack-script/tenant/";

/// For each tenant, and for the cluster. Every server keeps the scripts in memory.
const STACKS_MAX: usize = 50;
const NAME_BYTES_MAX: usize = 40;
/// Keeps one new version from displacing the cluster's other events.
const APP_EVENTS_MAX: usize = 200;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackId {
    /// `None` for a stack of the whole cluster.
    pub tenant: Option<TenantName>,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    pub id: StackId,
    /// An image or another stack.
    pub base: String,
    pub created_at: Timestamp,
    /// The result of the last successful build.
    pub current: Option<Version>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub number: u64,
    pub image: Digest,
    pub size_bytes: u64,
    pub platform: String,
    pub base_image: Digest,
    /// The base came from a registry, so the next build asks that registry again.
    pub is_base_pulled: bool,
    /// The [`definition_hash`] of the base and script that were built.
    pub definition: String,
    pub built_at: Timestamp,
    pub built_by: String,
}

/// The fields of a [`Stack`] that keep its image from being collected.
#[derive(Deserialize)]
struct ImageUse {
    id: StackId,
    current: Option<VersionImage>,
}

#[derive(Deserialize)]
struct VersionImage {
    image: Digest,
}

static IMAGE_USE: Record<ImageUse> = Record::new(RECORDS);

impl StackId {
    /// # Errors
    /// `FROM` could not refer to the name.
    pub fn new(tenant: Option<TenantName>, name: &str) -> Result<Self, Rejection> {
        let is_word = |word: &str| {
            !word.is_empty() && word.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
        };
        if name.len() > NAME_BYTES_MAX || !name.split(['-', '.', '_']).all(is_word) {
            return Err(Rejection::Invalid(format!(
                "invalid stack name {:?}: use at most {NAME_BYTES_MAX} of a-z, 0-9 and single hyphens, dots or \
                 underscores between them, such as \"python-3.12\"",
                name.chars().take(100).collect::<String>()
            )));
        }
        if name == "scratch" {
            return Err(Rejection::Invalid(
                "a stack cannot be named scratch, which is the empty image".into(),
            ));
        }

        Ok(Self { tenant, name: name.to_owned() })
    }

    /// The tenant in which its builds run and find their base images.
    pub fn build_tenant(&self) -> TenantName {
        self.tenant.clone().unwrap_or_else(TenantName::default_tenant)
    }

    /// The owner in the records of its builds. No app can have this name.
    pub fn task_owner(&self) -> String {
        format!("{}.{}", if self.tenant.is_some() { "stack" } else { "cluster-stack" }, self.name)
    }

    fn key(&self, area: &str) -> String {
        format!("{}{}", scope_prefix(area, self.tenant.as_ref()), self.name)
    }

    fn notice(&self, message: String) -> Notice {
        Notice {
            kind: EventKind::ImageChanged,
            app: None,
            target: self.name.clone(),
            node: None,
            message,
            fact: None,
        }
    }
}

impl fmt::Display for StackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.tenant.is_some() { "stack" } else { "cluster stack" }, self.name)
    }
}

/// Identifies the inputs that a user gives a stack.
pub fn definition_hash(base: &str, script: &str) -> String {
    blake3::hash(format!("{base}\0{script}").as_bytes()).to_hex()[..32].to_owned()
}

/// The tenant whose stack `changes` write, which is the one to see the events of that command.
pub(crate) fn changed_tenant(changes: &[SettingChange]) -> Option<TenantName> {
    let (tenant, _) = changes.first()?.key.strip_prefix(TENANT_RECORDS)?.split_once('/')?;
    TenantName::new(tenant).ok()
}

fn scope_prefix(area: &str, tenant: Option<&TenantName>) -> String {
    tenant.map_or_else(|| format!("{area}cluster/"), |tenant| format!("{area}tenant/{tenant}/"))
}

impl ClusterState {
    pub fn stack(&self, id: &StackId) -> Option<Stack> {
        self.readable(&STACK, &id.key(RECORDS))
    }

    pub fn read_stack(&self, id: &StackId) -> Result<Option<Stack>, Unreadable> {
        self.read(&STACK, &id.key(RECORDS))
    }

    pub fn stack_script(&self, id: &StackId) -> &str {
        self.setting(&id.key(SCRIPTS)).map_or("", |setting| setting.value.as_str())
    }

    /// The cluster's stacks, then those of each tenant.
    pub fn stacks(&self) -> impl Iterator<Item = Stack> {
        self.settings_under(RECORDS).filter_map(|(_, record)| record.readable(&STACK))
    }

    /// The stacks of a tenant, or with `None` those of the cluster.
    pub fn stacks_of(&self, tenant: Option<&TenantName>) -> Vec<Stack> {
        self.settings_under(&scope_prefix(RECORDS, tenant))
            .filter_map(|(_, record)| record.readable(&STACK))
            .collect()
    }

    /// The stack that `name` means in a tenant: its own, readable or not, or else the cluster's.
    pub fn resolve_stack(&self, tenant: &TenantName, name: &str) -> Option<StackId> {
        let ids = [Some(tenant.clone()), None].map(|tenant| StackId { tenant, name: name.to_owned() });
        ids.into_iter().find(|id| self.has_stack(id))
    }

    pub fn find_stack(&self, tenant: &TenantName, name: &str) -> Option<Stack> {
        self.stack(&self.resolve_stack(tenant, name)?)
    }

    pub fn read_named_stack(&self, tenant: &TenantName, name: &str) -> Result<Option<Stack>, Unreadable> {
        self.resolve_stack(tenant, name).map_or(Ok(None), |id| self.read_stack(&id))
    }

    /// The stack that `stack` is built on. A stack is never its own base, and a cluster stack depends on no
    /// tenant's.
    pub fn resolve_base_stack(&self, stack: &Stack) -> Option<StackId> {
        let ids = [stack.id.tenant.clone(), None].map(|tenant| StackId { tenant, name: stack.base.clone() });
        ids.into_iter().find(|id| *id != stack.id && self.has_stack(id))
    }

    pub fn base_stack(&self, stack: &Stack) -> Option<Stack> {
        self.stack(&self.resolve_base_stack(stack)?)
    }

    pub fn has_stack(&self, id: &StackId) -> bool {
        self.setting(&id.key(RECORDS)).is_some()
    }

    /// The image of each stack's current version, even if the rest of its record is unreadable.
    pub fn stack_images(&self) -> impl Iterator<Item = (StackId, Digest)> {
        let records = self.settings_under(RECORDS).map(|(_, record)| record);
        records
            .filter(|record| self.restricts_unreadable() || record.readable(&STACK).is_some())
            .filter_map(|record| record.readable(&IMAGE_USE))
            .filter_map(|stack| Some((stack.id, stack.current?.image)))
    }

    /// The size of the images of a tenant's stacks.
    pub fn stack_bytes(&self, tenant: &TenantName) -> u64 {
        let versions = self.stacks_of(Some(tenant)).into_iter().filter_map(|stack| stack.current);
        versions.map(|version| version.size_bytes).sum()
    }

    /// The reason that the current version does not match the stack's definition.
    pub fn pending_stack_change(&self, stack: &Stack) -> Option<String> {
        let current = stack.current.as_ref()?;
        if current.definition != definition_hash(&stack.base, self.stack_script(&stack.id)) {
            return Some(format!("its base or script has changed since v{}", current.number));
        }

        let base = self.base_stack(stack)?.current.filter(|base| base.image != current.base_image)?;
        Some(format!("its base, the stack {}, is now at v{}", stack.base, base.number))
    }

    /// The command that creates a stack.
    pub fn plan_new_stack(&self, stack: &Stack, script: &str) -> Result<Action, Rejection> {
        let id = &stack.id;
        if self.read_stack(id)?.is_some() {
            return Err(Rejection::Conflict(format!(
                "{id} already exists: change it with `nodectl image stack build {} --base IMAGE --script FILE`",
                id.name
            )));
        }
        if self.stacks_of(id.tenant.as_ref()).len() >= STACKS_MAX {
            return Err(Rejection::Conflict(format!("cannot create {id}: the limit is {STACKS_MAX} stacks")));
        }

        // Builds that mean this image today would get the stack instead.
        let image = format!("{}:latest", id.name);
        let is_affected = |tenant: &TenantName| id.tenant.as_ref().is_none_or(|own| own == tenant);
        if let Some((tenant, _)) =
            self.images.keys().find(|(tenant, name)| *name == image && is_affected(tenant))
        {
            return Err(Rejection::Conflict(format!(
                "in builds of tenant {tenant}, the name {} already means the image {image}: choose another name \
                 for the stack, or remove that image",
                id.name
            )));
        }

        Ok(self.write_definition(stack, script, format!("{id} created on {}", stack.base)))
    }

    /// The command that changes the base and script of a stack. Its version stays.
    pub fn plan_stack_change(&self, stack: &Stack, script: &str) -> Action {
        self.write_definition(stack, script, format!("the definition of {} was changed", stack.id))
    }

    /// The command that records a successful build, and the version's number, which `built` need not have. A
    /// build that gave the current image again keeps the number, so that no app becomes outdated.
    pub fn plan_stack_version(&self, stack: &Stack, built: Version) -> (Action, u64) {
        let id = &stack.id;
        let previous = stack.current.as_ref().map_or(0, |current| current.number);
        let is_same = stack.current.as_ref().is_some_and(|current| current.image == built.image);
        let number = if is_same { previous } else { previous + 1 };

        let mut notices = Vec::new();
        if is_same {
            notices.push(id.notice(format!("{id} was built again, and v{number} is unchanged")));
        } else {
            notices.push(id.notice(format!("{id} v{number} is {}", built.image)));
            let outdated = self.apps_on_stack(id).into_iter().filter(|(_, used)| used.image != built.image);
            notices.extend(outdated.take(APP_EVENTS_MAX).map(|(app, used)| Notice {
                target: app.to_string(),
                app: Some(app),
                ..id.notice(format!("runs on stack {} v{}, which v{number} replaces", id.name, used.version))
            }));
        }

        let stack = Stack { current: Some(Version { number, ..built }), ..stack.clone() };
        (Action::Record { changes: vec![self.write_stack(&stack)], notices }, number)
    }

    /// The apps and stacks that are built on a stack, as a user would name them.
    pub fn stack_users(&self, id: &StackId) -> Vec<String> {
        let mut users: Vec<String> =
            self.apps_on_stack(id).iter().map(|(app, _)| format!("app {}", app.qualified())).collect();
        users.dedup();

        let children = self.stacks().filter(|stack| self.resolve_base_stack(stack).as_ref() == Some(id));
        users.extend(children.map(|child| match &child.id.tenant {
            Some(tenant) if !tenant.is_default() => format!("stack {tenant}/{}", child.id.name),
            _ => child.id.to_string(),
        }));
        users
    }

    pub fn plan_stack_removal(&self, id: &StackId) -> Action {
        let changes = [RECORDS, SCRIPTS].map(|area| SettingChange::remove(id.key(area)));
        Action::Record { changes: changes.into(), notices: vec![id.notice(format!("{id} removed"))] }
    }

    fn write_definition(&self, stack: &Stack, script: &str, message: String) -> Action {
        let changes = vec![self.write_stack(stack), SettingChange::set(stack.id.key(SCRIPTS), script)];
        Action::Record { changes, notices: vec![stack.id.notice(message)] }
    }

    /// Refused if the record is no longer the one in this state.
    fn write_stack(&self, stack: &Stack) -> SettingChange {
        let key = stack.id.key(RECORDS);
        let version = self.setting_version(&key);
        STACK.set(key, stack).if_version(version)
    }
}
