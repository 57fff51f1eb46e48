//! The AppArmor profile of containers.
//!
//! An unconfined process takes on the host's profile for each path that it executes, even inside a container, so
//! the host's rules for `/usr/sbin/mysqld` would break an image's MySQL. A process with this profile keeps it.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

const PARSERS: [&str; 2] = ["/usr/sbin/apparmor_parser", "/sbin/apparmor_parser"];
const NAME: &str = "nodectl-default";
/// Namespaces, capabilities and seccomp do the confining. The denials are a second barrier.
const RULES: &str = "
    file,
    capability,
    network,
    unix,
    signal,
    ptrace,
    deny mount,
    deny /proc/{kcore,sysrq-trigger} w,
    deny /proc/sys/kernel/{core_pattern,modprobe} w,
    deny /sys/{firmware,kernel}/** w,
";

/// Loads or replaces the profile. A host without the parser has loaded no profiles that could attach.
pub(crate) fn load() -> io::Result<()> {
    let parser = PARSERS.into_iter().find(|path| Path::new(path).exists());
    let Some(parser) = parser.filter(|_| is_unconfined()) else { return Ok(()) };

    let mut command = Command::new(parser);
    command.args(["--replace", "--skip-cache"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let profile = format!("profile {NAME} flags=(attach_disconnected,mediate_deleted) {{{RULES}}}\n");
    let written = child.stdin.take().expect("it is piped").write_all(profile.as_bytes());

    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    written
}

/// Has this thread and its future children enter the profile when they execute a program, if it is loaded.
pub(crate) fn enter_on_exec() -> io::Result<()> {
    if !is_unconfined() {
        return Ok(());
    }
    match fs::write("/proc/thread-self/attr/apparmor/exec", format!("exec {NAME}")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// False without AppArmor, and if the node has a profile itself, which its containers then inherit.
fn is_unconfined() -> bool {
    fs::read_to_string("/proc/thread-self/attr/apparmor/current")
        .is_ok_and(|label| label.trim() == "unconfined")
}
