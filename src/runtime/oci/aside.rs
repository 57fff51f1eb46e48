//! Handles bind mounts over /dev or /dev/null.
//!
//! Devices would be made in a folder of the host, and libcontainer insists on a null device. So it is given the mount
//! beside its place, and the container's process puts it there ([`Aside`]).

use super::config::is_bind;
use super::devices::cover;
use crate::create::inside::Aside;
use oci_spec::runtime::{Mount, MountBuilder};
use std::path::Path;

/// A root's own /dev has no room beside a place: others may share it.
fn is_aside(mount: &Mount, has_own_dev: bool) -> bool {
    is_bind(mount)
        && !has_own_dev
        && ["/dev", "/dev/null"].map(Path::new).contains(&mount.destination().as_path())
}

/// The mounts for libcontainer, and those of them that wait. Of mounts at one path the last counts.
pub(super) fn put_aside(
    mounts: Vec<Mount>,
    has_terminal: bool,
    has_own_dev: bool,
) -> oci_spec::Result<(Vec<Mount>, Vec<Aside>)> {
    let dev = Path::new("/dev");
    let mut left = Vec::with_capacity(mounts.len());
    let mut aside: Vec<Aside> = Vec::new();
    for mut mount in mounts {
        let place = mount.destination().clone();
        if !is_aside(&mount, has_own_dev) {
            if place.starts_with(dev) {
                // Where all of /dev was covered before, it is above that.
                let covers = aside.iter_mut().filter(|aside| aside.place == dev);
                covers.for_each(|cover| cover.above.push(place.clone()));
            }
            left.push(mount);
            continue;
        }

        let beside = dev.join(format!(".nodectl-{}", aside.len()));
        if place == dev {
            left.push(cover("/dev")?);
            // Its terminal is one of those that are in sight there.
            let terminals = mount.source().as_ref().map(|source| source.join("pts"));
            if let Some(terminals) = terminals.filter(|terminals| has_terminal && terminals.is_dir()) {
                let options = vec!["bind".to_owned()];
                let bind = MountBuilder::default().destination("/dev/pts").typ("bind").source(terminals);
                left.push(bind.options(options).build()?);
            }
        }

        mount.set_destination(beside.clone());
        left.push(mount);
        let console = (place == dev && has_terminal).then(|| dev.join("console"));
        aside.push(Aside { place, beside, above: console.into_iter().collect() });
    }

    Ok((left, aside))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    fn mount(path: &str, option: &str) -> Mount {
        MountBuilder::default()
            .destination(path)
            .source("/x")
            .options(vec![option.to_owned()])
            .build()
            .unwrap()
    }

    #[test]
    fn only_dev_and_dev_null_bind_mounts_are_deferred() {
        let mounts = vec![
            mount("/dev", "rbind"),
            mount("/dev/shm", "bind"),
            mount("/dev/null", "bind"),
            mount("/dev/fuse", "bind"),
            mount("/devices", "bind"),
        ];
        let (left, aside) = put_aside(mounts, true, false).unwrap();
        let places: Vec<_> = left.iter().map(|mount| mount.destination().to_str().unwrap()).collect();
        assert_eq!(
            places,
            ["/dev", "/dev/.nodectl-0", "/dev/shm", "/dev/.nodectl-1", "/dev/fuse", "/devices"]
        );
        assert_eq!(left[0].typ().as_deref(), Some("tmpfs"));

        let paths = |paths: &[&str]| paths.iter().map(PathBuf::from).collect::<Vec<_>>();
        let put: Vec<_> =
            aside.iter().map(|aside| (aside.place.to_str().unwrap(), aside.above.clone())).collect();

        // A nested mount that is itself set aside is restored after its parent.
        assert_eq!(put[0], ("/dev", paths(&["/dev/console", "/dev/shm", "/dev/fuse"])));
        assert_eq!(put[1..], [("/dev/null", vec![])]);

        // A memory file system is the container's own.
        assert!(put_aside(vec![mount("/dev", "mode=755")], false, false).unwrap().1.is_empty());
    }
}
