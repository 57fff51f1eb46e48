//! Describes a group's holder and its sidecars to the runtime.

use super::Group;
use crate::containers::Host;
use nodectl_model::app::sidecar::Sidecar;
use nodectl_model::app::volume::Source;
use nodectl_model::app::{ProcessSpec, Release};
use nodectl_model::project::Assignment;
use nodectl_runtime::group::HOLDER_ATTEMPT;
use nodectl_runtime::{Container, Launch, Mount, MountSource, Resources, Stop};
use std::sync::Arc;
use std::time::Duration;

/// Longer than any host runs.
const HOLDER_LIFETIME: Duration = Duration::from_hours(100 * 365 * 24);
/// The directory of the shared tmpfs mounts in the holder. Their own paths may nest, or pass through symlinks.
const SHARED_DIR: &str = "/.shared";

impl Host {
    /// Fetches a sidecar's image and opens its secrets. The pin keeps the image, which a task's node may not need.
    pub(super) async fn launch_sidecar(
        &self,
        group: &Group,
        sidecar: &Sidecar,
    ) -> Result<(Launch, nodectl_images::Pin), String> {
        let owner = group.assignment().ok_or("its instance is unknown")?;
        let process = owner.process().ok_or("its process is not defined in its release")?;
        let assignment = as_process(&owner, process, sidecar)?;
        let (mut launch, _) = self.launch(&assignment, group.next_attempt()).await?;
        let image = assignment.release.image_for(&nodectl_images::Platform::of_this_machine().to_string());
        let pin = self.images.pin(image).map_err(|error| error.to_string())?;

        launch.instance = group.id();
        launch.name = name_of(&group.holder, sidecar);
        launch.options.is_guest = group.holder.is_guest();
        launch.mounts.extend(shared_mounts(sidecar, process, group.holder.mounts()));
        Ok((launch, pin))
    }
}

/// The holder has the app's image, user and volumes, so that a new volume is filled as it is without sidecars.
pub(super) fn of_holder(app: &Launch, process: &ProcessSpec) -> Launch {
    let mut holder = Launch {
        attempt: HOLDER_ATTEMPT,
        env: Default::default(),
        resources: Resources::default(),
        lease: None,
        stop: Stop { signal: Some(libc::SIGKILL), grace: Duration::ZERO },
        ..app.clone()
    };
    holder.options.idle_for = Some(HOLDER_LIFETIME);
    holder.options.init = false;

    holder.mounts.retain_mut(|mount| {
        if !matches!(mount.source, MountSource::Tmpfs { .. }) {
            return true;
        }
        let Some(path) = shared_path(process, &mount.path) else { return false };
        mount.path = path;
        mount.read_only = false;
        true
    });
    holder
}

/// Gives the app the holder's tmpfs wherever a sidecar names one.
pub(super) fn share_tmpfs(app: &mut Launch, process: &ProcessSpec) {
    for mount in app.mounts.iter_mut().filter(|mount| matches!(mount.source, MountSource::Tmpfs { .. })) {
        if let Some(path) = shared_path(process, &mount.path) {
            mount.source = MountSource::Holder { path: path.into() };
        }
    }
}

/// `shop/web.pool.1`, for the holder `shop/web.1`.
pub(super) fn name_of(holder: &Container, sidecar: &Sidecar) -> String {
    let (process, slot) = holder.name().rsplit_once('.').unwrap_or_default();
    format!("{process}.{}.{slot}", sidecar.name)
}

/// The sidecar in a name from [`name_of`].
pub(super) fn sidecar_of(container: &Container) -> Option<&str> {
    container.name().split_once('/')?.1.split('.').nth(1)
}

/// Describes the sidecar as its instance's process, so that the agent prepares it exactly like one.
fn as_process(owner: &Assignment, of_owner: &ProcessSpec, sidecar: &Sidecar) -> Result<Assignment, String> {
    let mut process = sidecar.process.clone();
    process.env.insert("NODECTL_SIDECAR".into(), sidecar.name.to_string());
    process.user_namespace = of_owner.user_namespace;
    process.placement.exclusive = of_owner.placement.exclusive;
    process.container.hostname.clone_from(&of_owner.container.hostname);
    process.container.extra_hosts.clone_from(&of_owner.container.extra_hosts);

    let mut release = Release::clone(&owner.release);
    let spec = Arc::make_mut(&mut release.spec);
    spec.processes.insert(owner.instance.process.clone(), process);
    if let Some(image) = &sidecar.image {
        spec.env.retain(|name, _| sidecar.inherits(name));
        spec.secrets.retain(|name, _| sidecar.inherits(name));
        spec.images.clone_from(&image.platforms);
        let digest = image.digest.clone();
        release.image =
            digest.ok_or_else(|| format!("its image {} has no digest; deploy again", image.name))?;
    }
    Ok(Assignment { release: Arc::new(release), volumes: Vec::new(), ..owner.clone() })
}

/// Leaves out those that the process lacks, as a task may. `held` has the holder's mounts.
fn shared_mounts(sidecar: &Sidecar, process: &ProcessSpec, held: &[Mount]) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for shared in sidecar.mounts.iter().filter(|it| process.mounts.iter().any(|own| own.path == it.source)) {
        let path = shared.path.clone();
        if let Some(tmpfs) = shared_path(process, &shared.source) {
            let source = MountSource::Holder { path: tmpfs.into() };
            mounts.push(Mount { path, read_only: shared.read_only, source });
        } else if let Some(own) = held.iter().find(|mount| mount.path == shared.source) {
            // Read access may be all that the process was granted.
            mounts.push(Mount {
                path,
                read_only: shared.read_only || own.read_only,
                source: own.source.clone(),
            });
        }
    }
    mounts
}

/// The holder's path for the process's mount at `path`, if that is a tmpfs which a sidecar names.
fn shared_path(process: &ProcessSpec, path: &str) -> Option<String> {
    let mut all = process.mounts.iter().filter(|mount| matches!(mount.source, Source::Tmpfs { .. }));
    let position = all.position(|mount| mount.path == path)?;
    let mut named = process.sidecars.iter().flat_map(|sidecar| &sidecar.mounts);
    named.any(|shared| shared.source == path).then(|| format!("{SHARED_DIR}/{position}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sidecar_gets_only_the_mounts_that_it_names_and_no_more_access_than_its_process() {
        let text = "app = 'shop'\n[process.web]\n\
                    volumes = [{ tmpfs = '1MB', path = '/tmp' }, { tmpfs = '1MB', path = '/keys', read_only = true }, \
                    '/srv/media:/media:ro', 'data:/data', 'other:/other']\n\
                    [[process.web.sidecar]]\nimage = 'agent'\nmounts = ['/keys', '/media', 'data:/source:ro']";
        let spec = nodectl_model::manifest::parse("f", text).unwrap().spec;
        let process = spec.processes.values().next().unwrap();
        let mount = |path: &str, read_only, source| Mount { path: path.into(), read_only, source };
        let volume = |name: &str| MountSource::Volume { folder: name.into() };
        let media = || MountSource::Host { path: "/srv/media".into() };
        let held = [
            mount("/media", true, media()),
            mount("/data", false, volume("a")),
            mount("/other", false, volume("b")),
        ];

        assert_eq!(
            shared_mounts(&process.sidecars[0], process, &held),
            [
                mount("/keys", false, MountSource::Holder { path: "/.shared/1".into() }),
                mount("/media", true, media()),
                mount("/source", true, volume("a")),
            ]
        );
        assert_eq!(shared_path(process, "/tmp"), None);
    }
}
