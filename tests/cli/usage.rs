//! Help, wrong usage (2), and nodes that cannot be reached (1).

use crate::golden::{Run, nodectl};
use crate::node::Node;
use nodectl_proto::v1::ClusterStatusReply;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

fn run(args: &[&str]) -> Run {
    let dir = tempfile::tempdir().expect("a folder");
    Run::of(nodectl(dir.path(), args))
}

#[test]
fn no_arguments_prints_quick_start_help() {
    run(&[]).matches("help", &[]);
}

#[test]
fn help_fits_one_screen_and_leads_to_the_other_commands() {
    let help = run(&["--help"]).stdout;
    assert!(help.lines().count() <= 24 && help.lines().all(|line| line.len() <= 80), "{help}");
    assert_eq!(listed(&help).len(), 19, "{help}");
    assert!(help.contains("nodectl help --all"));

    let all = run(&["help", "--all"]);
    all.matches("help-all", &[]);
    assert_eq!(run(&["--help", "--all"]).stdout, all.stdout);
}

fn listed(help: &str) -> Vec<&str> {
    let names = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| name.starts_with(char::is_lowercase)).collect()
}

#[test]
fn every_verb_has_help_with_an_example() {
    let verbs: [&[&str]; 33] = [
        &["dev"],
        &["deploy"],
        &["rollout", "abort"],
        &["rollout", "promote"],
        &["rollout", "pause"],
        &["rollout", "resume"],
        &["rollout", "traffic"],
        &["status"],
        &["logs"],
        &["exec"],
        &["scale"],
        &["restart"],
        &["app", "stop"],
        &["app", "start"],
        &["app", "ls"],
        &["app", "rm"],
        &["events"],
        &["node", "ls"],
        &["node", "cordon"],
        &["node", "uncordon"],
        &["node", "drain"],
        &["cluster", "show"],
        &["image", "load"],
        &["image", "ls"],
        &["image", "rm"],
        &["image", "gc"],
        &["image", "show"],
        &["why"],
        &["node", "service", "install"],
        &["node", "service", "uninstall"],
        &["completions"],
        &["version"],
        &["deploy"],
    ];

    for verb in verbs {
        let run = run(&[verb, &["--help"]].concat());
        assert_eq!(run.code, Some(0), "{verb:?}");
        let example = format!("nodectl {}", verb.join(" "));
        let after = run.stdout.split("Example").nth(1).unwrap_or_else(|| panic!("{verb:?} has no example"));
        assert!(after.contains(&example), "{verb:?}: {after}");
    }
}

#[test]
fn usage_errors_exit_with_2_and_show_a_hint() {
    for (name, args) in [
        ("usage-unknown-verb", &["deplyo"][..]),
        ("usage-bad-target", &["logs", "web.1"]),
        ("usage-bad-count", &["scale", "web"]),
        ("usage-two-counts", &["scale", "web=1", "web=2", "-a", "shop"]),
        ("usage-no-target", &["restart"]),
        ("usage-part-of-app", &["app", "stop", "shop/web"]),
        ("usage-bad-since", &["logs", "shop", "--since", "lately"]),
        ("usage-two-sources", &["deploy", ".", "--image", "x"]),
        ("usage-port-without-image", &["deploy", "--port", "80"]),
        ("usage-nothing-to-deploy", &["deploy"]),
        ("usage-dev-without-folder", &["dev", "missing"]),
        ("usage-dev-nothing-to-serve", &["dev", "."]),
        ("usage-https", &["status", "--addr", "https://example.com:7443"]),
        ("usage-bad-address", &["status", "--addr", "/run/api.sock"]),
        ("usage-exec-without-command", &["exec", "shop"]),
        ("usage-relative-data-folder", &["node", "service", "install", "--print", "--data-dir", "x"]),
    ] {
        let run = run(args);
        run.matches(name, &[]);
        assert_eq!(run.code, Some(2), "{name}");
        assert_eq!(run.stdout, "", "{name}");
    }
}

#[test]
fn run_refuses_an_app_after_the_command_unless_it_is_escaped() {
    let node = Node::start();
    node.write("nodectl.toml", "app = \"shop\"\n");

    for (line, is_refused) in [
        ("run rake migrate -a staging", true),
        ("run rake --app=staging --trace", true),
        ("run ls -a", false),
        ("run -- rake -a staging", false),
        ("run -a shop rake -a staging", false),
    ] {
        let run = node.run(&line.split(' ').collect::<Vec<_>>());
        let was_refused = run.code == Some(2) && run.stderr.contains("ambiguous");
        assert_eq!(was_refused, is_refused, "{line}: {}", run.stderr);
    }
}

#[test]
fn run_warns_of_a_tenant_after_the_command_unless_it_is_escaped() {
    let node = Node::start();

    for (line, is_warned) in [
        ("run -a shop rake seed --tenant acme", true),
        ("run -a shop rake --tenant=acme seed", true),
        ("run -a shop -- rake --tenant acme", false),
        ("--tenant default run -a shop rake --tenant acme", false),
    ] {
        let run = node.run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(run.stderr.contains("goes to the command"), is_warned, "{line}: {}", run.stderr);
    }
}

#[test]
fn unreachable_node_error_explains_how_to_start_one() {
    let dir = tempfile::tempdir().expect("a folder");
    let shown = dir.path().display().to_string();
    let at = format!("unix://{shown}/api.sock");
    let run = Run::of(nodectl(dir.path(), &["status", "--addr", &at]));
    run.matches("unreachable-named", &[(&shown, "FOLDER")]);
    assert_eq!(run.code, Some(1));

    // Left behind by a node that was killed: nobody listens.
    drop(std::os::unix::net::UnixListener::bind(dir.path().join("api.sock")).expect("bound"));
    let run = Run::of(nodectl(dir.path(), &["status", "--addr", &at]));
    run.matches("unreachable-named", &[(&shown, "FOLDER")]);
}

#[test]
fn socket_permission_error_is_distinguished_from_no_node() {
    if !crate::skipped::has_root() {
        return;
    }
    let node = Node::start();

    // Through a descriptor, because the build directory may be closed to other users.
    let binary = std::fs::File::open(env!("CARGO_BIN_EXE_nodectl")).expect("the binary");
    let mut command =
        std::process::Command::new(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&binary)));
    command.args(["status", "--addr", &node.address()]).current_dir("/").env_clear();
    command.uid(65_534).gid(65_534).stdout(Stdio::piped()).stderr(Stdio::piped());

    let child = command.spawn().expect("the binary runs");
    let run = Run::of_child(&command, child);
    run.matches("unreachable-permission", &[(&node.dir.path().display().to_string(), "FOLDER")]);
    assert_eq!(run.code, Some(1));
}

#[test]
fn default_socket_is_used_without_an_address() {
    let dir = tempfile::tempdir().expect("a folder");
    let run = Run::of(nodectl(dir.path(), &["node", "ls"]));
    assert_eq!(run.code, Some(1));

    let own = format!("unix://{}/data/nodectl/api.sock", dir.path().display());
    let expected = if nix::unistd::geteuid().is_root() { "unix:///var/lib/nodectl/api.sock" } else { &own };
    // Root may have a node running for real: then it answers.
    if !Path::new("/var/lib/nodectl/api.sock").exists() {
        assert!(run.stderr.contains(expected), "{}", run.stderr);
        assert!(run.stderr.contains("`nodectl dev`"), "{}", run.stderr);
        assert!(run.stderr.contains("NODECTL_ADDR=unix://DIR/api.sock"), "{}", run.stderr);
    }
}

#[test]
fn socket_path_longer_than_sun_path_works() {
    let deep: PathBuf = (0..6).map(|_| "a-folder-with-a-long-name").collect();
    let node = Node::start_at(&deep.join("api.sock"));
    assert!(node.address().len() > 120);
    node.scripts.cluster.answer(ClusterStatusReply { version: "0.1.0".into(), ..Default::default() });
    let run = node.run(&["version", "-o", "json"]);
    assert_eq!(run.json()["node"], "0.1.0", "{}", run.stderr);
}

#[test]
fn version_answers_without_a_node() {
    run(&["version", "--addr", "unix:///nowhere/api.sock"]).matches("version", &[]);
    run(&["version", "-o", "json", "--addr", "unix:///nowhere/api.sock"]).matches("version-json", &[]);
}

#[test]
fn completions_are_generated_for_each_shell() {
    for shell in ["bash", "zsh", "fish"] {
        let run = run(&["completions", shell]);
        assert_eq!(run.code, Some(0));
        for verb in ["deploy", "cordon", "undelete"] {
            assert!(run.stdout.contains(verb), "{shell}: {verb}");
        }
    }
}

#[test]
fn service_install_print_only_prints_the_unit() {
    let run = run(&["node", "service", "install", "--print", "--data-dir", "/srv/node"]);
    run.matches("service-print", &[(env!("CARGO_BIN_EXE_nodectl"), "/usr/local/bin/nodectl")]);
}

#[test]
fn installing_a_service_without_systemd_is_refused_with_the_reason() {
    if Path::new("/run/systemd/system").exists() {
        use nix::mount::{MsFlags, mount};
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).is_err() {
            return crate::skipped::skipped("needs root, to hide systemd");
        }
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).expect("private mounts");
        mount(none, "/run/systemd", Some("tmpfs"), MsFlags::empty(), none).expect("an empty directory");
    }
    run(&["node", "service", "install"]).matches("service-no-systemd", &[]);
}

#[test]
fn a_time_without_a_zone_is_printed_as_it_was_understood() {
    let home = tempfile::tempdir().unwrap();
    for (line, time, note) in [
        ("logs shop --since", "2026-03-01 14:30", "as 2026-03-01T13:30:00.000Z (2026-03-01 14:30:00 CET)"),
        ("audit --since", "2026-03-01 14:30", "--since is read as 2026-03-01T13:30:00.000Z"),
        ("backups restore shop/data --at", "2026-03-01 UTC", "--at is read as 2026-03-01T23:59:59.999Z"),
        ("db restore main --at", "2026-03-01 14:30", "a script must name the time's zone"),
    ] {
        let mut command = nodectl(home.path(), &line.split(' ').chain([time]).collect::<Vec<_>>());
        command
            .env("TZ", "Europe/Berlin")
            .env("NODECTL_ADDR", format!("unix://{}/api.sock", home.path().display()));
        let stderr = Run::of(command).stderr;
        assert!(stderr.contains(note), "{line}: {stderr}");
    }
}
