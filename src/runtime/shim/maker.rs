//! The short-lived setup process: builds the root and spec, and calls libcontainer.
//!
//! It is a separate process because creation changes the caller's mounts and cgroups, and libcontainer
//! also changes its `oom_score_adj`, dumpable flag and working directory. The container's first process is
//! still a child of the shim (`as_sibling`).
//!
//! The user namespace is created here, because libcontainer asks for systemd's cgroups when it creates one
//! itself. `bundle` handles libcontainer's other quirks.

use super::create::{APP, Error, Outputs, STATE, io_error};
use crate::cgroup::Layout;
use crate::cgroup::v1;
use crate::create::bundle::{self, Bundle};
use crate::create::inside::Inside;
use crate::create::spec::{self, Groups, Scene};
use crate::group::Namespaces;
use crate::host::sys;
use crate::launch::ContainerConfig;
use crate::rootfs::rootdir::{self, Root};
use crate::rootfs::staging::Stage;
use crate::rootfs::{inner_mounts, mounts, users};
use nodectl_model::manifest::built::PROCFILE_VARIABLE;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

const NOTES_MAX: usize = 20;

/// Creates the container and returns the pid of its first process, which waits for the start.
pub(super) fn make(
    order: &ContainerConfig,
    stage: &Stage,
    outputs: Outputs,
    shim: OwnedFd,
) -> Result<i32, Error> {
    let Outputs { stdout, stderr, executing } = outputs;
    let owner = order.id_base.unwrap_or(0);
    rootdir::leave_host_mounts()?;
    let holder = order.holder.map(|holder| holder.open()).transpose();
    let holder = holder.map_err(io_error("open its instance's namespaces"))?;
    let userns = user_namespace(order, holder.as_ref())?;
    let layers = rootdir::open_layers(&order.layers, userns.as_ref())?;
    let scratch = rootdir::open_scratch(&order.scratch, &layers, owner)?;
    let mut volumes = mounts::open(&order.mounts, &order.layers)?;
    if let Some(holder) = &holder {
        volumes.iter_mut().try_for_each(|mount| mount.open_in_holder(holder))?;
    }
    let place = stage.attach()?;
    let rootfs = rootdir::mount_overlay(&place, &layers, &scratch)?;
    drop((layers, scratch));

    let root = Root::open(&rootfs, owner)?;
    root.guard()?;
    let identity = users::resolve(
        &order.user,
        &root.read("etc/passwd")?,
        &root.read("etc/group")?,
        order.id_base.is_some(),
    )?;
    // Seed new volumes before modifying the root, so that they get only the image's content.
    let mut notes = Vec::new();
    for volume in &mut volumes {
        volume.fill(&root, &identity, order.id_base)?;
        if !order.options.is_guest || volume.prepare_for_guest(order.identity().is_instance())? {
            notes.extend(volume.sync(&order.name, &identity)?);
        }
        volume.open_in_root(&root, stage, &identity, owner)?;
    }
    for path in std::iter::once(&order.cwd).chain(&order.volumes) {
        root.ensure_dir(path)?;
    }
    inner_mounts::make(&root, stage, order)?;
    for mount in volumes {
        mount.make_inner_mount_points(&order.mounts, owner);
        mount.attach(&root, owner, &identity, userns.as_ref())?;
    }
    drop(root);
    // Nothing reads the pipe yet, so the text must fit into it.
    if notes.len() > NOTES_MAX {
        let omitted = notes.split_off(NOTES_MAX).len();
        notes.push(format!(
            "{}{omitted} more files are in conflict",
            nodectl_model::app::files::CONFLICT_NOTE
        ));
    }
    for note in &notes {
        let _ = rustix::io::write(&stderr, format!("nodectl: {note:.400}\n").as_bytes());
    }

    for output in [&stdout, &stderr] {
        // So that /dev/stdout can be opened again by the app's user, as web servers do.
        let (uid, gid) = (owner + identity.uid, owner + identity.gid);
        rustix::fs::fchown(
            output,
            Some(rustix::process::Uid::from_raw(uid)),
            Some(rustix::process::Gid::from_raw(gid)),
        )
        .map_err(io_error("hand the output to the app's user"))?;
    }
    if order.id_base.is_some() {
        inner_mounts::cover_devices(&place.join("devices"))?;
    }
    let scene = Scene {
        rootfs: &rootfs,
        identity: &identity,
        user_namespace: userns.as_ref().map(sys::fd_path),
        network_namespace: holder.as_ref().map(|holder| sys::fd_path(&holder.network)),
        max_open_files: max_open_files(),
        oom_score_adj: oom_score_adj(),
        groups: groups(order, stage, &place)?,
    };
    let spec = spec::build(order, &scene)?;
    let null = File::open("/dev/null").map_err(io_error("open /dev/null"))?;
    let bundle = Bundle {
        id: APP,
        dir: &place.join("bundle"),
        state: &place.join(STATE),
        streams: Some([null.into(), stdout, stderr]),
        console_socket: None,
        no_pivot: false,
        keep_fds: 0,
        filters: order.seccomp.clone().into(),
        inside: inside(order),
        executing,
        watch: Some(shim),
        creator: None,
    };
    crate::host::apparmor::enter_on_exec().map_err(io_error("select the AppArmor profile"))?;
    let pid = bundle::make(spec, bundle)?;
    if order.cgroup.layout == Layout::V1 {
        v1::leave(&order.cgroup);
    }
    Ok(pid)
}

/// `None` is the host's.
fn user_namespace(order: &ContainerConfig, holder: Option<&Namespaces>) -> Result<Option<OwnedFd>, Error> {
    let Some(base) = order.id_base else { return Ok(None) };
    let namespace = match holder {
        Some(holder) => holder.user.try_clone().map_err(io_error("open its instance's user namespace"))?,
        None => rootdir::user_namespace(base)?,
    };
    Ok(Some(namespace))
}

/// Whether the container's init broadcasts the stop signal. Procfiles are written for Heroku, which does so.
pub(super) fn signals_every_process(order: &ContainerConfig) -> bool {
    order.options.init && order.env.iter().any(|(name, _)| name == PROCFILE_VARIABLE)
}

fn inside(order: &ContainerConfig) -> Inside {
    Inside {
        init: order.options.init,
        broadcast_signal: signals_every_process(order).then_some(order.stop_signal),
        idle_for: order.options.idle_for,
        ..Inside::default()
    }
}

/// Sets up the container's cgroup view. On a hybrid host, also joins the cgroup so that children inherit it.
fn groups<'a>(order: &'a ContainerConfig, stage: &Stage, place: &Path) -> Result<Groups<'a>, Error> {
    let group = &order.cgroup;
    if group.layout == Layout::V2 {
        return Ok(Groups::Libcontainer);
    }

    // Without a v2 tree, libcontainer moves its processes into the cgroup itself and kills the whole cgroup
    // on failure. This process must stay outside to report the error.
    if v1::has_v2_tree() {
        v1::join(group).map_err(io_error("enter the container's control group"))?;
    }
    let wrap = || io_error::<io::Error>("show the container its control group");

    // libcontainer would expose every hierarchy, writable. Expose only those from which language runtimes
    // read their limits. The JVM ignores them all unless it also finds cpuacct and cpuset.
    let view = place.join("cgroup");
    let own_groups = ["cpu", "cpuacct", "memory"].map(|controller| (controller, group.file(controller, "")));
    for (controller, source) in
        own_groups.into_iter().chain(v1::inherited_cpuset().map(|dir| ("cpuset", dir)))
    {
        if source.is_dir() {
            fs::create_dir(view.join(controller)).map_err(wrap())?;
            let tree = sys::open_tree(&source).map_err(wrap())?;
            sys::mount_setattr(&tree, inner_mounts::READ_ONLY, None).map_err(wrap())?;
            sys::move_mount(&tree, &view.join(controller)).map_err(wrap())?;
        }
    }

    let decoy = v1::hide_from_libcontainer(group, stage).map_err(wrap())?;
    Ok(Groups::Made { path: decoy.unwrap_or(&group.path), view })
}

/// This process's hard limit on open files, capped at Docker's.
fn max_open_files() -> u64 {
    const MOST: u64 = 1 << 20;
    let own = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    own.maximum.unwrap_or(MOST).min(MOST)
}

fn oom_score_adj() -> i32 {
    let text = fs::read_to_string("/proc/self/oom_score_adj").unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}
