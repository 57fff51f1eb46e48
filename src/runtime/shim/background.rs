//! Recognizes the workers that a start script left in the background, as in `celery worker & exec gunicorn`.
//!
//! After the `exec`, such a worker is a child of the server, which knows nothing of it. The kernel does not tell it from
//! the server's own children, so it counts only if the script names it before an `&`.

use crate::launch::ContainerConfig;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::Path;

const SCRIPT_BYTES_MAX: u64 = 256 << 10;
/// The words of the start command that are tried as names of scripts.
const WORDS_MAX: usize = 32;
/// Words that come before the name of a program or a script. The server's own children may have the same interpreter.
const PREFIXES: [&str; 22] = [
    "node", "python", "python3", "ruby", "php", "java", "sh", "bash", "exec", "env", "nohup", "nice",
    "setsid", "then", "else", "do", "bundle", "poetry", "uv", "run", "gosu", "su-exec",
];
/// A flag in /proc/PID/stat: the process has forked, and has not run another program since.
const PF_FORKNOEXEC: u32 = 0x40;

/// The programs that the start command of the container with this `first` process runs in the background.
pub(super) fn programs(order: &ContainerConfig, first: i32) -> BTreeSet<String> {
    let mut programs: BTreeSet<String> = order.args.iter().flat_map(|text| programs_in(text)).collect();
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let Ok(root) = rustix::fs::open(format!("/proc/{first}/root"), flags, Mode::empty()) else {
        return programs;
    };

    let search_path =
        order.env.iter().find(|(name, _)| name == "PATH").map_or("", |(_, value)| value.as_str());
    for word in order.args.iter().flat_map(|text| text.split_whitespace()).take(WORDS_MAX) {
        let mut directories = [order.cwd.as_str()].into_iter().chain(search_path.split(':'));
        let script = directories.find_map(|directory| read_in(&root, &Path::new(directory).join(word)));
        let is_shell_script = |text: &String| {
            word.ends_with(".sh")
                || text.lines().next().is_some_and(|it| it.starts_with("#!") && it.contains("sh"))
        };
        programs.extend(script.filter(is_shell_script).iter().flat_map(|text| programs_in(text)));
    }
    programs
}

/// Whether the process runs a program of its own, and is not a copy of its parent.
pub(super) fn has_executed(pid: i32) -> bool {
    nodectl_base::process::stat(pid).is_some_and(|stat| stat.flags & PF_FORKNOEXEC == 0)
}

/// Whether the process accepts TCP connections.
pub(super) fn listens(pid: i32) -> bool {
    const LISTEN: &str = "0A";
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let open: BTreeSet<_> = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();

    ["tcp", "tcp6"].into_iter().any(|table| {
        let sockets = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        sockets.lines().any(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, _, LISTEN, _, _, _, _, _, inode, ..] => {
                open.contains(Path::new(&format!("socket:[{inode}]")))
            }
            _ => false,
        })
    })
}

/// The start of a regular file in the container.
fn read_in(root: &OwnedFd, path: &Path) -> Option<String> {
    // Pinned first, because opening a pipe or a device could block the shim.
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    read_pinned(
        &rustix::fs::openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve).ok()?,
    )
}

/// The start of the file of a descriptor with `O_PATH`. `None` unless that is a regular file.
pub(super) fn read_pinned(pinned: &OwnedFd) -> Option<String> {
    let path = crate::host::sys::fd_path(pinned);
    let file = path.is_file().then(|| fs::File::open(&path).ok())??;

    let mut text = Vec::new();
    file.take(SCRIPT_BYTES_MAX).read_to_end(&mut text).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned())
}

/// The program of each command that ends in `&`. For a loop or a group, that is `done` or its last command.
fn programs_in(script: &str) -> Vec<String> {
    let script = script.replace("\\\n", " ").replace("&&", ";").replace(">&", ">").replace("&>", ">");
    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let commands = lines.flat_map(|line| line.split_inclusive([';', '&']));

    let program = |command: &str| {
        let words = command.strip_suffix('&')?.split([' ', '\t', '(', ')', '{', '}', '"', '\'']);
        let mut words =
            words.filter(|word| !word.is_empty() && !word.starts_with('-') && !word.contains('='));
        let name = words.find(|word| !PREFIXES.contains(word))?;
        name.rsplit('/').next().filter(|name| !name.is_empty()).map(str::to_owned)
    };
    commands.filter_map(program).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_before_a_single_ampersand_is_in_the_background() {
        let cases: [(&str, &[&str]); 8] = [
            ("node worker.js & python -m rq worker & exec node web.js", &["worker.js", "rq"]),
            ("celery -A shop worker & exec gunicorn shop.wsgi", &["celery"]),
            ("migrate && C_FORCE_ROOT=1 nohup /venv/bin/celery worker >log 2>&1 &\nexec web", &["celery"]),
            (
                "bundle exec sidekiq \\\n  -c 5 &\n(cd /app; sh ./beat.sh) &\nexec puma",
                &["sidekiq", "beat.sh"],
            ),
            ("while :; do work; done & exec web", &["done"]),
            ("migrate && exec gunicorn 2>&1", &[]),
            ("# celery worker &\nexec gunicorn &>log", &[]),
            ("gunicorn", &[]),
        ];
        for (script, expected) in cases {
            assert_eq!(programs_in(script), expected, "{script}");
        }
    }
}
