//! Delivers the stop signal to a server that runs below *wrappers*: shells, package managers and `su`.
//!
//! ```text
//!   npm start ─► sh -c "node app.js" ─► node app.js
//!   └───────── suspended ───────────┘   signalled once, and awaited
//! ```
//! As PID 1, a shell ignores the signal. Lower down it dies, and the container ends with its server unwarned.
//! Wrappers are suspended, so that they neither repeat the signal nor go on to their next command. A shell with a trap
//! for the signal is no wrapper, and like any other supervisor stops its children itself. bash also catches the signal
//! for a trap on `EXIT`. Unless its script stops processes, it is a wrapper that gets the signal last, and runs the trap.
//!
//! A worker in the [background](super::background) of a server gets the signal too. The exit of PID 1 would kill it, so a
//! first process that listens, and whose requests have ended, gets the signal after the worker has exited.

use super::background;
use crate::launch::ContainerConfig;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, PidfdFlags};
use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const SHELLS: [&str; 7] = ["sh", "ash", "bash", "dash", "ksh", "mksh", "zsh"];
const PACKAGE_MANAGERS: [&str; 4] = ["npm", "npx", "pnpm", "yarn"];
/// `su` kills its child two seconds after the signal, and none of them gets it past a shell.
const USER_SWITCHERS: [&str; 3] = ["su", "runuser", "sudo"];
/// They pass the signal to their one child, which is enough unless that is a wrapper.
const INITS: [&str; 5] = ["tini", "tini-static", "docker-init", "catatonit", "dumb-init"];
/// The time for the rest of a pipeline to reach the end of its input, before it gets the signal too.
const READERS_TIME: Duration = Duration::from_secs(2);

/// A stop whose wrappers are suspended. The container is done once the signalled processes have exited.
pub(super) struct Delivery {
    pub signal: i32,
    servers: Vec<Running>,
    /// The later commands of pipelines, such as `tee`. The servers need them until they have exited.
    readers: Vec<Running>,
    /// The wrappers with a trap on `EXIT`, outermost first. Each is resumed when the processes below it have exited.
    cleaners: Vec<Running>,
    /// The last of `cleaners` has been resumed.
    is_cleaning: bool,
    /// Set from the servers' exit until the readers are signalled. For a first process, it is set from the start.
    pub signal_readers_at: Option<Instant>,
}

/// A child of a suspended wrapper. That reaps no child, so the pid cannot be reused.
struct Running {
    pid: i32,
    pidfd: OwnedFd,
}

#[derive(Debug, Default)]
struct Process {
    pid: i32,
    parent: i32,
    arguments: Vec<String>,
    /// Bit n - 1 stands for signal n.
    caught_signals: u64,
    ignored_signals: u64,
    stdin: PathBuf,
    stdout: PathBuf,
    /// It catches the signal only to run a trap on `EXIT` that stops nothing.
    only_cleans_up: bool,
    /// The start command runs its program in the background, and it serves no other process.
    is_background_worker: bool,
    /// Known only if the start command has a background job.
    listens: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    wrappers: Vec<i32>,
    servers: Vec<i32>,
    readers: Vec<i32>,
    cleaners: Vec<i32>,
}

impl Delivery {
    /// `None` if the container's `first` process should get the signal itself.
    pub fn begin(
        pids: impl Fn() -> Vec<i32>,
        first: i32,
        order: &ContainerConfig,
        signal: i32,
        grace: Duration,
    ) -> Option<Self> {
        let jobs = background::programs(order, first);
        let suspend_wrappers = || {
            let processes: Vec<Process> =
                pids().into_iter().filter_map(|pid| Process::read(pid, &jobs)).collect();
            let plan = plan(&processes, first, order.options.init, signal)?;
            plan.wrappers.iter().for_each(|pid| send(*pid, libc::SIGSTOP));
            Some(plan)
        };
        // A wrapper may have started another command before it was suspended.
        let earlier = suspend_wrappers()?;
        let plan = suspend_wrappers().unwrap_or(earlier);

        let open = |pids: Vec<i32>| pids.into_iter().filter_map(Running::open).collect::<Vec<_>>();
        let servers = open(plan.servers);
        servers.iter().for_each(|server| send(server.pid, signal));
        let signal_readers_at = match servers.is_empty() {
            true => Some(Instant::now()),
            // The worker may ignore the signal.
            false => plan.readers.contains(&first).then(|| Instant::now() + grace - grace / 10),
        };
        let readers = open(plan.readers);
        Some(Self {
            signal,
            servers,
            readers,
            cleaners: open(plan.cleaners),
            is_cleaning: false,
            signal_readers_at,
        })
    }

    /// Each becomes readable when its process exits.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let cleaner = self.cleaners.last().filter(|_| self.is_cleaning);
        self.servers.iter().chain(&self.readers).chain(cleaner).map(|running| running.pidfd.as_fd())
    }

    /// Takes note of exits, and returns whether only wrappers are left.
    pub fn advance(&mut self) -> bool {
        let had_servers = !self.servers.is_empty();
        self.servers.retain(|server| !server.has_exited());
        self.readers.retain(|reader| !reader.has_exited());

        if had_servers && self.servers.is_empty() {
            let is_first_waiting = self.signal_readers_at.is_some();
            let delay = if is_first_waiting { Duration::ZERO } else { READERS_TIME };
            self.signal_readers_at = Some(Instant::now() + delay);
        }
        if self.signal_readers_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.readers.iter().for_each(|reader| send(reader.pid, self.signal));
        }
        self.servers.is_empty() && self.readers.is_empty() && self.clean_up()
    }

    /// Resumes the next wrapper with a trap on `EXIT`, and returns whether all have exited.
    fn clean_up(&mut self) -> bool {
        while self.cleaners.pop_if(|cleaner| cleaner.has_exited()).is_some() {
            self.is_cleaning = false;
        }
        let Some(cleaner) = self.cleaners.last() else { return true };
        if !std::mem::replace(&mut self.is_cleaning, true) {
            // Not the stop signal, which bash may ignore. It is pending first, so the script does not go on.
            send(cleaner.pid, libc::SIGTERM);
            send(cleaner.pid, libc::SIGCONT);
        }
        false
    }
}

impl Running {
    fn open(pid: i32) -> Option<Self> {
        Some(Self { pid, pidfd: rustix::process::pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()? })
    }

    fn has_exited(&self) -> bool {
        let mut descriptors = [PollFd::new(self.pidfd.as_fd(), PollFlags::POLLIN)];
        poll(&mut descriptors, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }
}

/// Walks down from the first process, through wrappers and inits. `None` if it meets no wrapper or background worker.
fn plan(processes: &[Process], first: i32, is_init: bool, signal: i32) -> Option<Plan> {
    let mut plan = Plan::default();
    let mut has_wrapper = false;
    let mut found_workers = Vec::new();
    let mut pending = vec![processes.iter().find(|process| process.pid == first)?];
    while let Some(process) = pending.pop() {
        let is_init = (is_init && process.pid == first) || process.is_init();
        let is_reader = |writer: &Process| {
            writer.parent == process.parent && writer.pid != process.pid && writer.stdout == process.stdin
        };

        if process.stdin.to_string_lossy().starts_with("pipe:") && processes.iter().any(is_reader) {
            plan.readers.push(process.pid);
        } else if is_init || process.is_wrapper(signal) {
            has_wrapper |= !is_init;
            plan.wrappers.push(process.pid);
            plan.cleaners.extend(process.only_cleans_up.then_some(process.pid));
            pending.extend(processes.iter().filter(|child| child.parent == process.pid));
        } else {
            // A shell with a trap stops its own jobs, and so does a worker its own children.
            let is_unaware = !SHELLS.contains(&process.program()) && !found_workers.contains(&process.pid);
            let is_worker =
                |child: &&Process| is_unaware && child.parent == process.pid && child.is_background_worker;
            let workers: Vec<&Process> = processes.iter().filter(is_worker).collect();
            if process.pid == first && process.listens && !workers.is_empty() {
                plan.readers.push(process.pid);
            } else {
                plan.servers.push(process.pid);
            }
            has_wrapper |= !workers.is_empty();
            found_workers.extend(workers.iter().map(|worker| worker.pid));
            pending.extend(workers);
        }
    }
    has_wrapper.then_some(plan)
}

impl Process {
    /// `None` if it has exited. `jobs` are the programs that the start command runs in the background.
    fn read(pid: i32, jobs: &BTreeSet<String>) -> Option<Self> {
        let directory = PathBuf::from(format!("/proc/{pid}"));
        let status = fs::read(directory.join("status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let command_line = fs::read(directory.join("cmdline")).ok()?;

        let mut process = Self {
            pid,
            parent: field("PPid:")?.parse().ok()?,
            // npm replaces its arguments with one title, such as "npm start".
            arguments: String::from_utf8_lossy(&command_line).split(['\0', ' ']).map(Into::into).collect(),
            caught_signals: u64::from_str_radix(field("SigCgt:")?, 16).ok()?,
            ignored_signals: u64::from_str_radix(field("SigIgn:")?, 16).ok()?,
            stdin: fs::read_link(directory.join("fd/0")).unwrap_or_default(),
            stdout: fs::read_link(directory.join("fd/1")).unwrap_or_default(),
            only_cleans_up: false,
            is_background_worker: false,
            listens: !jobs.is_empty() && background::listens(pid),
        };

        // A helper that listens, such as a database proxy, must outlast the server.
        process.is_background_worker =
            !process.listens && process.runs_any(jobs, || background::has_executed(pid));

        // For a trap on EXIT, bash catches every fatal signal. Only the text tells whether one has its own trap too.
        if SHELLS.contains(&process.program()) && process.caught_signals & (1 << (libc::SIGSEGV - 1)) != 0 {
            let script = read_script(&directory).unwrap_or_else(|| process.arguments.join(" "));
            process.only_cleans_up = only_cleans_up(&script);
        }
        Some(process)
    }

    /// The name of the executable, or of the script that Node.js runs.
    fn program(&self) -> &str {
        let name = |index: usize| Path::new(self.arguments.get(index)?).file_name()?.to_str();
        match name(0) {
            Some("node") => name(1).map_or("node", |script| script.split('.').next().unwrap_or(script)),
            // The name of a login shell begins with a hyphen.
            other => other.unwrap_or_default().trim_start_matches('-'),
        }
    }

    /// A shell that has only forked is a subshell, whose arguments are those of the whole script.
    fn runs_any(&self, programs: &BTreeSet<String>, has_executed: impl Fn() -> bool) -> bool {
        if programs.is_empty() || !has_executed() {
            return !programs.is_empty() && SHELLS.contains(&self.program());
        }
        // An interpreter comes first, and a title may be longer, as in `[celeryd:`.
        let mut words = self.arguments.iter().take(4);
        words.any(|word| programs.iter().any(|program| word.contains(program.as_str())))
    }

    /// dumb-init must stay in the path of a signal that it rewrites.
    fn is_init(&self) -> bool {
        let mut options = self.arguments.iter().skip(1).take_while(|word| word.starts_with('-'));
        INITS.contains(&self.program()) && !options.any(|word| word == "-r" || word.starts_with("--rewrite"))
    }

    fn is_wrapper(&self, signal: i32) -> bool {
        let bit = |signal: i32| 1_u64.checked_shl((signal - 1).cast_unsigned()).unwrap_or(0);
        // Shells catch SIGINT by themselves, so only the text of an inline script shows that it has no trap for it.
        let is_plain_command = self.arguments.get(1).is_some_and(|option| option == "-c")
            && !self.arguments.iter().any(|word| word.contains("trap"));
        let trapped = if signal == libc::SIGINT && is_plain_command { libc::SIGTERM } else { signal };
        // bash ignores SIGQUIT by itself, so only an ignored SIGTERM shows a script's intent.
        let has_trap =
            self.caught_signals & bit(trapped) != 0 || self.ignored_signals & bit(libc::SIGTERM) != 0;
        let is_supervisor = has_trap && !self.only_cleans_up;
        PACKAGE_MANAGERS.contains(&self.program())
            || USER_SWITCHERS.contains(&self.program())
            || (SHELLS.contains(&self.program()) && !is_supervisor)
    }
}

/// The start of the script that bash runs, which it keeps open as descriptor 255.
fn read_script(process: &Path) -> Option<String> {
    // Pinned first, because opening a pipe or a device could block the shim.
    let pinned =
        rustix::fs::open(process.join("fd/255"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    background::read_pinned(&pinned)
}

/// Whether a script sets a trap on `EXIT`, and shows no sign of handling signals or stopping its children.
fn only_cleans_up(script: &str) -> bool {
    const SIGNALS: [&str; 6] = ["TERM", "SIGTERM", "QUIT", "SIGQUIT", "INT", "SIGINT"];
    const VERBS: [&str; 6] = ["kill", "killall", "pkill", "quit", "shutdown", "stop"];
    let mut has_trap = false;
    for line in script.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let words: Vec<&str> = line.split(|it: char| !it.is_ascii_alphanumeric()).collect();
        let has =
            |list: &[&str]| words.iter().any(|word| list.iter().any(|it| it.eq_ignore_ascii_case(word)));
        let is_trap = has(&["trap"]);
        if has(&VERBS) || is_trap && (has(&SIGNALS) || has(&["15"])) {
            return false;
        }
        has_trap |= is_trap && has(&["EXIT", "0"]);
    }
    has_trap
}

fn send(pid: i32, signal: i32) {
    // SAFETY: plain integers. It fails only if the process has exited or the signal is unknown.
    unsafe { libc::kill(pid, signal) };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each command is the child of the one before it, and the first has pid 1. `!` marks a handler for SIGTERM.
    fn chain(commands: &[&str]) -> Vec<Process> {
        let process = |(pid, command): (i32, &&str)| Process {
            pid,
            parent: pid - 1,
            arguments: command.trim_start_matches('!').split(' ').map(Into::into).collect(),
            caught_signals: if command.starts_with('!') { 0x4000 } else { 0 },
            ..Process::default()
        };
        (1..).zip(commands).map(process).collect()
    }

    #[test]
    fn signal_goes_to_the_first_process_that_is_no_wrapper() {
        let cases: [(&[&str], Option<i32>); 14] = [
            (&["!/usr/bin/dumb-init --", "sh -c", "!celery"], Some(3)),
            (&["!dumb-init --rewrite 15:3", "sh -c", "!nginx"], None),
            (&["!dumb-init", "!celery"], None),
            (&["!su app -c", "!celery"], Some(2)),
            (&["!su - app", "-bash -c", "!celery"], Some(3)),
            (&["/bin/sh -c", "!gunicorn", "!gunicorn"], Some(2)),
            (&["!npm start", "sh -c", "!node app.js"], Some(3)),
            (&["!node /opt/yarn/bin/yarn.js", "/bin/sh -c", "!node app.js"], Some(3)),
            (&["/sbin/tini --", "bash /entrypoint.sh", "java -jar"], Some(3)),
            (&["sh -c", "!bash /supervise.sh", "nginx"], Some(2)),
            (&["!sh -c", "httpd"], None),
            (&["!supervisord", "sh -c", "worker"], None),
            (&["tini --", "!node app.js"], None),
            (&["!node app.js", "sh -c", "convert"], None),
        ];
        for (commands, server) in cases {
            let expected = server.map(|pid| Plan {
                wrappers: (1..pid).collect(),
                servers: vec![pid],
                ..Plan::default()
            });
            assert_eq!(plan(&chain(commands), 1, false, libc::SIGTERM), expected, "{commands:?}");
        }
    }

    #[test]
    fn shell_that_catches_sigint_is_a_wrapper_only_if_its_script_shows_no_trap() {
        for (command, is_wrapper) in
            [("sh -c server", true), ("sh -c trap stop INT", false), ("sh run.sh", false)]
        {
            let shell = Process { caught_signals: 0x2, ..chain(&[command]).remove(0) };
            assert_eq!(shell.is_wrapper(libc::SIGINT), is_wrapper, "{command}");
        }
    }

    #[test]
    fn script_that_only_cleans_up_at_its_exit_is_a_wrapper() {
        for (script, expected) in [
            ("# stop with Ctrl-C\ntrap 'rm -f /run/pid' EXIT\nserver", true),
            ("bash -c trap cleanup 0; server", true),
            ("trap cleanup EXIT SIGTERM\nserver", false),
            ("trap 'kill $pid; wait' EXIT\nserver & wait", false),
            ("down() { nginx -s quit; }\ntrap down EXIT", false),
            ("source traps.sh\nserver", false),
        ] {
            assert_eq!(only_cleans_up(script), expected, "{script}");
        }

        let mut processes = chain(&["!bash run.sh", "server"]);
        processes[0].only_cleans_up = true;
        let expected = Plan { wrappers: vec![1], servers: vec![2], readers: vec![], cleaners: vec![1] };
        assert_eq!(plan(&processes, 1, false, libc::SIGTERM), Some(expected));
    }

    #[test]
    fn background_worker_is_signalled_before_a_first_process_that_listens() {
        let mut processes = chain(&["!gunicorn", "!celery", "!celery"]);
        assert_eq!(plan(&processes, 1, false, libc::SIGTERM), None);

        processes[1].is_background_worker = true;
        processes[2].is_background_worker = true;
        let expected = Plan { servers: vec![1, 2], ..Plan::default() };
        assert_eq!(plan(&processes, 1, false, libc::SIGTERM), Some(expected));

        processes[0].listens = true;
        let expected = Plan { servers: vec![2], readers: vec![1], ..Plan::default() };
        assert_eq!(plan(&processes, 1, false, libc::SIGTERM), Some(expected));
    }

    #[test]
    fn reader_of_a_pipeline_is_signalled_after_its_writer() {
        let mut processes = chain(&["sh -c", "server", "tee log"]);
        processes[1].stdout = "pipe:[7]".into();
        processes[2].stdin = "pipe:[7]".into();
        processes[2].parent = 1;
        let expected = Plan { wrappers: vec![1], servers: vec![2], readers: vec![3], cleaners: vec![] };
        assert_eq!(plan(&processes, 1, false, libc::SIGTERM), Some(expected));
    }
}
