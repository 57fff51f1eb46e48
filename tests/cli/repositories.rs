//! `plan --repo` with real git repositories.

use crate::golden::{Run, nodectl};
use crate::skipped::has_programs;
use std::process::Command;
use tempfile::TempDir;

/// `save DIRECTORY` commits all its files.
const PRELUDE: &str = r#"
git config --global user.name Ada
git config --global user.email ada@example.com
git config --global protocol.file.allow always
save() { git init -qb main "$1"; git -C "$1" add .; git -C "$1" commit -qm files; }
"#;

/// A home directory with the repositories that `script` makes.
fn home_with(script: &str) -> TempDir {
    let home = tempfile::tempdir().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("{PRELUDE}{script}")]).current_dir(home.path());
    shell.env_clear().env("HOME", home.path()).env("PATH", std::env::var_os("PATH").unwrap());

    let output = shell.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    home
}

fn plan(home: &TempDir, arguments: &str) -> Run {
    let mut command = nodectl(home.path(), &["plan", "--repo", "shop"]);
    command.args(arguments.split(' ')).env("PATH", std::env::var_os("PATH").unwrap());
    Run::of(command)
}

#[test]
fn the_file_of_another_platform_is_read_in_the_clone() {
    if !has_programs(&["git"]) {
        return;
    }

    let home = home_with(
        "mkdir -p shop/deploy; echo FROM base >shop/Dockerfile
         echo 'build.dockerfile = \"Dockerfile\"' >shop/deploy/fly.toml
         printf '[[vm]]\\ngpus = 1' >shop/fly.gpu.toml; save shop",
    );

    let planned = plan(&home, "-f deploy/fly.toml --no-build -o json");
    assert!(planned.stdout.contains("\"dockerfile\""), "{}{}", planned.stdout, planned.stderr);
    let refused = plan(&home, "-f fly.gpu.toml --no-build").stderr;
    assert!(refused.contains(" fly.gpu.toml:2: vm[0].gpus"), "{refused}");
}

#[test]
fn a_pull_request_gets_only_the_submodules_of_the_default_branch() {
    if !has_programs(&["git"]) {
        return;
    }

    let home = home_with(
        "mkdir shop theme private; touch shop/index.html theme/a private/b; save theme; save private; save shop
         cd shop; git submodule -q add ../theme; save .; git checkout -qb topic
         touch page; save .; git update-ref refs/pull/1/head HEAD
         git submodule -q add ../private; save .; git update-ref refs/pull/2/head HEAD
         git symbolic-ref HEAD refs/heads/main",
    );

    for reference in ["refs/pull/1/head", "topic"] {
        let planned = plan(&home, &format!("--no-build --ref {reference}"));
        assert_eq!(planned.code, Some(0), "{reference}: {}", planned.stderr);
    }
    let refused = plan(&home, "--no-build --ref refs/pull/2/head").stderr;
    assert!(refused.contains("submodule private names an address"), "{refused}");
}
