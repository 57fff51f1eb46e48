//! Reruns some of this crate's tests in a VM with Debian's kernel, which has modular features and cgroup v2.

#[path = "support/skipped.rs"]
mod skipped;
#[path = "support/vm.rs"]
mod vm;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use vm::{Output, Vm};

/// A machine, or `None` after saying what it would need.
fn machine() -> Option<Vm> {
    Vm::new().map_err(|missing| skipped::skipped(&missing)).ok()
}

fn run(vm: Vm, command: &str) -> Output {
    vm.run(command).expect("the machine runs")
}

/// A program of this crate's tests: cargo knows where it has put it, and builds it if it is not
/// there. `which` is what chooses it (`--lib`, `--test runtime`) and its target's name.
fn tests(which: &[&str], name: &str) -> PathBuf {
    let mut cargo = Command::new(env!("CARGO"));
    // Build scripts would treat the variables that cargo set for this test as a change.
    let told = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_", "CARGO_CRATE_", "CARGO_PRIMARY_", "OUT_DIR"];
    for (name, _) in std::env::vars_os() {
        if told.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    // CI's test runner sets this one, to print each test's time.
    cargo.env_remove("RUSTC_BOOTSTRAP");

    let output = cargo
        .arg("test")
        .args(build_arguments())
        .args(which)
        .args(["--no-run", "--message-format=json", "--manifest-path"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml"))
        .output()
        .expect("cargo runs");

    let mut found = output.stdout.split(|byte| *byte == b'\n').filter_map(|line| {
        let message: serde_json::Value = serde_json::from_slice(line).ok()?;
        let is_ours = message["target"]["name"] == name && message["profile"]["test"] == true;
        is_ours.then(|| message["executable"].as_str().map(PathBuf::from)).flatten()
    });
    found.next_back().unwrap_or_else(|| panic!("no program: {}", String::from_utf8_lossy(&output.stderr)))
}

/// The arguments that select the build of the cargo that runs this test. Without them, another cargo would compile
/// everything again, and its tests would expect the binary at another path.
fn build_arguments() -> Vec<String> {
    let path = format!("/proc/{}/cmdline", std::os::unix::process::parent_id());
    let command_line = std::fs::read_to_string(path).expect("the parent is running");
    let mut arguments = command_line.split('\0');
    let takes_value = |name| ["--config", "--profile", "--target", "--target-dir"].contains(&name);

    let mut selected = Vec::new();
    while let Some(argument) = arguments.next() {
        if takes_value(argument) {
            selected.extend(arguments.next().map(|value| format!("{argument}={value}")));
        } else if ["--release", "-r"].contains(&argument)
            || argument.split('=').next().is_some_and(takes_value)
        {
            selected.push(argument.to_owned());
        }
    }
    selected
}

#[test]
#[ignore = "long: just test-full"]
fn a_machine_runs_a_command_and_returns_its_output_and_status() {
    let Some(vm) = machine() else { return };
    let output =
        run(vm.file("word", b"hello"), "cat /word; uname -r; cat /sys/fs/cgroup/cgroup.controllers; exit 7");
    assert_eq!(output.status, Some(7), "{output}");
    assert_eq!(output.lines[0].split_once("6.").map(|parts| parts.0), Some("hello"), "{output}");
    for controller in ["cpu", "memory", "pids"] {
        assert!(output.lines[1].split(' ').any(|word| word == controller), "{output}");
    }
}

#[test]
#[ignore = "long: just test-full"]
fn a_disk_keeps_what_was_synced_when_the_power_is_cut() -> io::Result<()> {
    let Some(vm) = machine() else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    let disk = dir.path().join("disk");
    let mut running = vm
        .disk(&disk, 64 << 20)?
        .start("echo kept >/disk/synced; sync; echo lost >/disk/not-synced; echo written; sleep 1000")?;
    while running.next_line()?.expect("the command goes on") != "written" {}
    let cut = running.cut_power()?;
    assert_eq!(cut.status, None);

    let vm = machine().expect("there was one").disk(&disk, 0)?;
    let output = run(vm, "cat /disk/synced; cat /disk/not-synced 2>/dev/null");
    assert_eq!(output.lines, ["kept"], "{output}");
    Ok(())
}

#[test]
#[ignore = "long: just test-full"]
fn container_network_tests_pass_on_the_debian_kernel() -> io::Result<()> {
    let Some(vm) = machine() else { return Ok(()) };
    let vm = vm
        .program_as(&tests(&["--lib"], "nodectl_runtime"), "unit-tests")?
        // Busybox's `ip` ignores the name of a veth's peer.
        .programs_in_path(&["ip", "nft", "iptables", "iptables-nft", "iptables-legacy"])?
        .folder(Path::new("/usr/lib/x86_64-linux-gnu/xtables"))?
        // Two minutes on idle cores; the emulation may have to share them.
        .time_limit(Duration::from_secs(1500));
    // One at first, while the kernel loads the modules it is asked for: busybox's modprobe
    // takes a module for loaded that another is still loading.
    let output = run(vm, "unit-tests the_host_reaches_a_container && unit-tests network:: --test-threads 2");
    assert_eq!(output.status, Some(0), "{output}");

    let passed = output.lines.iter().filter(|line| line.ends_with(" ... ok")).count();
    assert!(passed > 30, "{output}");
    Ok(())
}

/// Without its symbols: the machine has to take it apart with an emulated processor.
fn stripped(program: &Path, dir: &Path) -> PathBuf {
    let to = dir.join(program.file_name().expect("a program has a name"));
    let done = Command::new("strip").arg("-o").arg(&to).arg(program).status();
    if done.is_ok_and(|status| status.success()) { to } else { program.to_owned() }
}

/// Runs tests that need the whole binary, from the disk (Linux 6.1 maps ids on ext4, not on
/// tmpfs), and wants at least `least` of them to pass and none to be skipped.
fn run_on_disk(program: &str, choice: &str, least: usize) -> io::Result<()> {
    let Some(vm) = machine() else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    let nodectl = Path::new(env!("CARGO_BIN_EXE_nodectl"));
    let vm = vm
        .program_as(&stripped(nodectl, dir.path()), "nodectl")?
        .program_as(&stripped(&tests(&["--test", program], program), dir.path()), "chosen-tests")?
        // Busybox's lack options that tests use.
        .programs_in_path(&["env", "setpriv"])?
        .folder(&Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/site"))?
        .disk(&dir.path().join("disk"), 2 << 30)?
        .memory_mb(3072)
        .time_limit(Duration::from_secs(2400));

    // The tests know the binary by the path that it was built at.
    let place = nodectl.parent().expect("it is in a folder").display();
    let output = run(
        vm,
        &format!(
            "modprobe overlay; mkdir -p {place} && ln -s /bin/nodectl {} && \
             TMPDIR=/disk chosen-tests --test-threads 1 {choice}",
            nodectl.display()
        ),
    );
    assert_eq!(output.status, Some(0), "{output}");

    // The closing line, since what the tests start writes to the same terminal in between.
    let closing = output.lines.iter().find_map(|line| line.strip_prefix("test result: ok. "));
    let passed: usize = closing.and_then(|line| line.split(' ').next()?.parse().ok()).unwrap_or(0);
    assert!(passed >= least, "{passed} passed: {output}");
    assert!(!output.lines.iter().any(|line| line.contains("skipped")), "nothing is left out: {output}");

    Ok(())
}

#[test]
fn limits_and_confinement_work_on_pure_cgroup_v2() -> io::Result<()> {
    run_on_disk(
        "runtime",
        "limits_are_what_the_kernel memory_beyond_the_limit a_container_is_confined command_that_exhausts pause_ends",
        5,
    )
}

#[test]
#[ignore = "long: just test-full"]
fn runtime_tests_pass_on_pure_cgroup_v2() -> io::Result<()> {
    run_on_disk("runtime", "", 20)
}

/// Those clauses that the kernel and its control groups have the greatest part in: an emulated machine
/// takes seconds for each. `NODECTL_VM_OCI=` runs all of them, or those that it names.
#[test]
#[ignore = "long: just test-full"]
fn the_oci_tests_pass_on_pure_cgroup_v2() -> io::Result<()> {
    let most_telling = "limits_are_set device_rules users_are_mapped paths_are_masked calls_answer exec_gains volumes_of_one \
                        --include-ignored limits_above_the_callers";
    match std::env::var("NODECTL_VM_OCI") {
        Ok(choice) => run_on_disk("oci", &choice, 1),
        Err(_) => run_on_disk("oci", most_telling, 8),
    }
}

#[test]
#[ignore = "long: just test-full"]
fn end_to_end_tests_pass_on_pure_cgroup_v2() -> io::Result<()> {
    run_on_disk("cluster", "a_folder_is_served a_container_is_confined", 2)
}
