//! The short help, and the released spellings that it no longer shows.

use crate::golden::{Run, nodectl};
use crate::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

fn run(line: &str) -> Run {
    let home = tempfile::tempdir().unwrap();
    Run::of(nodectl(home.path(), &line.split_whitespace().collect::<Vec<_>>()))
}

fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn listed(help: &str) -> Vec<&str> {
    let names = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| name.starts_with(char::is_lowercase)).collect()
}

/// The table of the upgrade guide: the former spelling of a command, and today's.
pub fn renamed() -> BTreeMap<String, String> {
    let guide = read("docs/upgrades.md");
    let section = guide.split_once("# Renamed commands\n").unwrap().1.split("\n#").next().unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| `"));
    rows.flat_map(|row| {
        let (old, new) = row.split_once("` | ").unwrap();
        let new = new.split('`').nth(1).unwrap();
        old.split('`').skip(1).step_by(2).map(move |old| (old.to_owned(), new.replace('…', old)))
    })
    .collect()
}

pub fn visible_spelling(renamed: &BTreeMap<String, String>, command: &str) -> String {
    // The last match is the longest.
    let moved = renamed.iter().rfind(|(from, _)| format!("{command} ").starts_with(&format!("{from} ")));
    moved.map_or(command.to_owned(), |(from, to)| command.replacen(from.as_str(), to, 1))
}

#[test]
fn help_fits_one_screen_and_leads_to_the_other_commands() {
    let help = run("--help").stdout;
    assert!(help.lines().count() <= 24 && help.lines().all(|line| line.len() <= 80), "{help}");
    assert_eq!(listed(&help).len(), 19, "{help}");
    assert!(help.contains("nodectl help --all"));

    let all = run("help --all");
    all.matches("help-all", &[]);
    assert_eq!(run("--help --all").stdout, all.stdout);
}

#[test]
fn every_released_command_works_and_is_documented_under_its_visible_spelling() {
    let flags = ["0.1", "0.2", "0.3", "0.4", "0.5", "0.6"]
        .map(|version| read(&format!("tests/fixtures/release-{version}/flags.txt")));
    let lines = flags.iter().flat_map(|flags| flags.lines());
    let commands: BTreeSet<&str> =
        lines.filter_map(|line| line.split_once(':')?.0.strip_prefix("nodectl ")).collect();
    assert!(commands.len() > 280, "{}", commands.len());

    let renamed = renamed();
    for old in commands {
        let help = run(&format!("{old} --help"));
        assert_eq!((help.code, help.stderr.as_str()), (Some(0), ""), "{old}");

        // These spellings of 0.4 are aliases, which show the help of their command.
        let old = match old {
            "node init" => "init",
            "node join" => "join",
            "app apply" => "apply",
            other => other,
        };
        assert!(help.stdout.contains(&format!("Usage: nodectl {old}")), "{old}: {}", help.stdout);

        let new = visible_spelling(&renamed, old);
        let page = format!("docs/cli/{}.md", new.split(' ').next().unwrap());
        assert!(old == "import" || read(&page).contains(&format!("# nodectl {new}\n")), "{old} as {new}");
    }
}

#[test]
fn both_spellings_take_the_same_options_and_only_one_is_offered() {
    let options = |help: &str| -> BTreeSet<String> {
        let lines = help.split_once("\nOptions:").unwrap().1.lines().map(str::trim);
        lines
            .filter(|line| line.starts_with('-'))
            .filter_map(|line| line.split(' ').next())
            .map(Into::into)
            .collect()
    };
    let completions = run("completions bash").stdout;
    assert!(completions.contains("nodectl,rollout)"));

    for (old, new) in renamed() {
        let (before, after) = (run(&format!("help {old}")).stdout, run(&format!("help {new}")).stdout);
        assert!(after.contains(&format!("Usage: nodectl {new}")), "{new}: {after}");
        assert_eq!(options(&before), options(&after), "{old}");
        assert!(!completions.contains(&format!(" nodectl,{old})")));
    }
}

#[test]
fn both_spellings_give_the_same_output_and_status() {
    for (old, new) in [
        ("stop shop/web", "app stop shop/web"),
        ("validate missing", "app validate missing"),
        ("service install --print", "node service install --print"),
        ("import compose missing.yaml", "project convert missing.yaml"),
        ("token revoke t1", "user token rm t1"),
    ] {
        let node = Node::start();
        let [old, new] = [old, new].map(|line| node.run(&line.split(' ').collect::<Vec<_>>()));
        assert_eq!((old.code, old.stdout, old.stderr), (new.code, new.stdout, new.stderr), "{}", new.command);
    }
}

#[test]
fn a_time_without_a_zone_is_printed_as_it_was_understood() {
    let home = tempfile::tempdir().unwrap();
    for (line, time, note) in [
        ("logs shop --since", "2026-03-01 14:30", "--since is read as 2026-03-01T13:30:00.000Z"),
        ("audit --since", "2026-03-01 14:30", "--since is read as 2026-03-01T13:30:00.000Z"),
        ("backups restore shop/data --at", "2026-03-01", "--at is read as 2026-03-01T23:59:59.999Z"),
        ("db restore main --at", "2026-03-01 14:30", "--at is read as 2026-03-01T14:30:00.000Z"),
    ] {
        let mut command = nodectl(home.path(), &line.split(' ').chain([time]).collect::<Vec<_>>());
        command
            .env("TZ", "Europe/Berlin")
            .env("NODECTL_ADDR", format!("unix://{}/api.sock", home.path().display()));
        let stderr = Run::of(command).stderr;
        assert!(stderr.contains(note), "{line}: {stderr}");
    }
}
