//! Tests of the module's public interface: archives in, directories or refusals out. The archives are built
//! here, byte by byte where it matters.

mod build;
mod builders;
mod fetch;
mod good;
mod hostile;
mod pull;
mod random;
mod reuse;
mod sharing;
mod store;
mod tools;

use super::{Limits, Store};
use std::path::Path;

/// Layers keep owners and devices, which only root may make.
fn is_root() -> bool {
    crate::skipped::has_root()
}

fn has_tool(name: &str) -> bool {
    crate::skipped::has_programs(&[name])
}

fn open(dir: &Path) -> Store {
    Store::open(&dir.join("images")).expect("a store")
}

fn import(store: &Store, source: &Path) -> Result<Vec<super::Imported>, super::Error> {
    store.import(source, &Limits::default(), &mut |_| ())
}

/// Runs `test` on a thread with its own mount namespace, so that its mounts always end with it.
fn in_own_mounts(test: impl FnOnce() + Send + 'static) {
    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};

    let thread = std::thread::spawn(move || {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNS) {
            crate::skipped::skipped(&format!("needs mount namespaces ({error})"));
            return;
        }
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).expect("mounts of our own");
        test();
    });

    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn mount(source: &str, target: &Path, kind: &str, options: &str) {
    let flags = nix::mount::MsFlags::empty();
    nix::mount::mount(Some(source), target, Some(kind), flags, Some(options)).expect("a mount");
}
