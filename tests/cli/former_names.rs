//! The former names of commands: the few that still run, and the error of the others.

use crate::golden::{Run, nodectl};
use crate::node::Node;
use std::fs;

/// The command lines with a former name that must still run, each with today's, and with the reason.
const ACCEPTED: [(&str, &str, &str); 7] = [
    ("cp app shop:/app", "app cp app shop:/app", "docs/files-outside-volumes.md of 0.7 shows it"),
    ("top --sort disk", "app top --sort disk", "docs/disk-space.md of 0.7 shows it"),
    ("doctor -o json", "node doctor -o json", "`node add` of 0.3 to 0.7 runs it over SSH"),
    (
        "doctor 10.0.0.1:7400",
        "node doctor 10.0.0.1:7400",
        "`node add --cloud-init` of 0.3 to 0.7 wrote it into user data and scaling groups",
    ),
    (
        "service install --data-dir /srv/node",
        "node service install --data-dir /srv/node",
        "`node add` of 0.3 to 0.7 runs it over SSH",
    ),
    ("service uninstall", "node service uninstall", "the prerm script of the packages of 0.3 to 0.7 runs it"),
    (
        "--addr unix:///srv/node/api.sock token create --kind operator --uses 1 --expires 10m -o json",
        "user token add",
        "`node add` of 0.3 to 0.7 runs it over SSH",
    ),
];

fn run(line: &str) -> Run {
    let home = tempfile::tempdir().unwrap();
    Run::of(nodectl(home.path(), &line.split_whitespace().collect::<Vec<_>>()))
}

/// The table of the changelog: the former name of each command, and today's.
fn renamed() -> Vec<(String, String)> {
    let changelog = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/CHANGELOG.md")).unwrap();
    let table = changelog.split_once("| Former name | Today |\n").unwrap().1;
    let rows = table.lines().map(str::trim).skip(1).take_while(|line| line.starts_with('|'));
    rows.flat_map(|row| {
        let (former, today) = row.split_once("` | ").unwrap();
        let today = today.split('`').nth(1).unwrap();
        former.split('`').skip(1).step_by(2).map(move |name| (name.to_owned(), today.replace('…', name)))
    })
    .collect()
}

#[test]
fn names_in_released_scripts_and_guides_still_run() {
    for (former, today, reason) in ACCEPTED {
        // With --help, the line is parsed, but this machine stays as it is.
        let help = run(&format!("{former} --help"));
        assert_eq!((help.code, help.stderr.as_str()), (Some(0), ""), "{former}: {reason}");
        assert_eq!(help.stdout, run(&format!("{today} --help")).stdout, "{former}: {reason}");
    }

    let unit = run("service install --print --data-dir /srv/node");
    assert!(unit.stdout.contains("--leave-running --data-dir /srv/node"), "{}", unit.stderr);
}

#[test]
fn other_former_names_fail_with_todays() {
    let renamed = renamed();
    assert_eq!(renamed.len(), 63);

    for (former, today) in renamed {
        let help = run(&format!("help {today}"));
        assert!(help.stdout.contains(&format!("Usage: nodectl {today}")), "{today}: {}", help.stderr);
        if ["cp", "top", "doctor", "token create"].contains(&former.as_str()) {
            continue;
        }

        let refused = run(&format!("{former} --help"));
        assert_eq!((refused.code, refused.stdout.as_str()), (Some(2), ""), "{former}");
        assert!(refused.stderr.contains(&format!("`nodectl {today}`")), "{former}: {}", refused.stderr);
    }
}

#[test]
fn error_names_the_subcommand_and_repeats_no_argument() {
    let node = Node::start();
    let refused = node.run(&["--tenant", "red", "registry", "login", "example.com", "-p", "hunter2"]);
    refused.matches("usage-former-name", &[]);
}

#[test]
fn completions_offer_no_former_name() {
    let completions = run("completions bash").stdout;
    assert!(completions.contains("nodectl,rollout)"));
    for (former, _) in renamed() {
        assert!(!completions.contains(&format!(" nodectl,{former})")), "{former}");
    }
}
