//! Disks whose syncs can be made to fail: a seccomp filter that everything started from a thread
//! inherits asks this process about each sync, and it lets them pass until it is told not to. The
//! kernel's own answer to a broken disk is the same: EIO, from a call that was well a moment ago.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// A seccomp notification (linux/seccomp.h).
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Asked {
    id: u64,
    pid: u32,
    flags: u32,
    number: i32,
    arch: u32,
    instruction_pointer: u64,
    arguments: [u64; 6],
}

#[repr(C)]
struct Answer {
    id: u64,
    value: i64,
    error: i32,
    flags: u32,
}

const RECEIVE: libc::c_ulong = 0xc050_2100;
const SEND: libc::c_ulong = 0xc018_2101;
const CONTINUE: u32 = 1;

const ARCH: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };

#[derive(Default)]
struct Now {
    /// Syncs of what is in these folders fail.
    broken: Vec<PathBuf>,
    /// How many did, by process and file.
    failed: BTreeMap<(i32, PathBuf), u32>,
    is_over: bool,
}

pub struct Syncs {
    now: Arc<Mutex<Now>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Syncs {
    /// Of everything that this thread starts from now on.
    pub fn watch() -> Syncs {
        let now = Arc::new(Mutex::new(Now::default()));
        let (send, receive) = std::sync::mpsc::channel::<OwnedFd>();
        let shared = now.clone();
        // Started before there is a filter: it must never wait for itself.
        let thread = std::thread::spawn(move || {
            if let Ok(listener) = receive.recv() {
                answer(&listener, &shared);
            }
        });
        send.send(filter()).expect("the thread waits");
        Syncs { now, thread: Some(thread) }
    }

    fn now(&self) -> std::sync::MutexGuard<'_, Now> {
        self.now.lock().expect("no panic while it is locked")
    }

    /// From now on no file in `dir` is synced.
    pub fn fail(&self, dir: &Path) {
        self.now().broken.push(dir.to_owned());
    }

    pub fn heal(&self) {
        self.now().broken.clear();
    }

    /// How many syncs failed, by process and file.
    pub fn failed(&self) -> BTreeMap<(i32, PathBuf), u32> {
        self.now().failed.clone()
    }
}

impl Drop for Syncs {
    fn drop(&mut self) {
        self.now().is_over = true;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Makes the filter, of this thread and what it starts.
fn filter() -> OwnedFd {
    let statement = |code: u32, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let jump = |k: u32, jt: u8, jf: u8| libc::sock_filter {
        code: (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16,
        jt,
        jf,
        k,
    };

    let load = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    let give = libc::BPF_RET | libc::BPF_K;
    let mut program = [
        statement(load, 4),
        jump(ARCH, 0, 4),
        statement(load, 0),
        jump(libc::SYS_fsync as u32, 1, 0),
        jump(libc::SYS_fdatasync as u32, 0, 1),
        statement(give, libc::SECCOMP_RET_USER_NOTIF),
        statement(give, libc::SECCOMP_RET_ALLOW),
    ];

    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: `program` and what it points to live through the call, which copies them.
    let listener = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            libc::SECCOMP_FILTER_FLAG_NEW_LISTENER,
            &raw const program,
        )
    };
    assert!(listener >= 0, "root may filter: {}", std::io::Error::last_os_error());

    // SAFETY: it was just made, and nobody else has it.
    unsafe { OwnedFd::from_raw_fd(listener as i32) }
}

/// Until it is over, or nobody is left who could ask.
fn answer(listener: &OwnedFd, now: &Mutex<Now>) {
    loop {
        let mut poll = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one pollfd, which lives through the call.
        let ready = unsafe { libc::poll(&raw mut poll, 1, 100) };
        if now.lock().expect("no panic while it is locked").is_over || poll.revents & libc::POLLHUP != 0 {
            return;
        }
        if ready < 1 {
            continue;
        }

        let mut asked = Asked::default();
        // SAFETY: the request reads and writes a `struct seccomp_notif`, which `Asked` is.
        if unsafe { libc::ioctl(listener.as_raw_fd(), RECEIVE, &raw mut asked) } != 0 {
            // Whoever asked was killed.
            continue;
        }

        let mut answer = Answer { id: asked.id, value: 0, error: 0, flags: CONTINUE };
        if is_broken(&asked, now) {
            (answer.error, answer.flags) = (-libc::EIO, 0);
        }

        // SAFETY: the request reads a `struct seccomp_notif_resp`, which `Answer` is.
        unsafe { libc::ioctl(listener.as_raw_fd(), SEND, &raw mut answer) };
    }
}

fn is_broken(asked: &Asked, now: &Mutex<Now>) -> bool {
    let mut now = now.lock().expect("no panic while it is locked");
    if now.broken.is_empty() {
        return false;
    }

    let file = std::fs::read_link(format!("/proc/{}/fd/{}", asked.pid, asked.arguments[0]));
    let Ok(file) = file else { return false };
    if !now.broken.iter().any(|dir| file.starts_with(dir)) {
        return false;
    }

    let status = std::fs::read_to_string(format!("/proc/{}/status", asked.pid)).unwrap_or_default();
    let process = status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok());
    *now.failed.entry((process.unwrap_or(0), file)).or_default() += 1;
    true
}
