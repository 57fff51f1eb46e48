//! `apply` builds only if the app does not run the image of its inputs.

use super::{Project, build_stack};
use crate::harness::on_own_network;
use std::fs::File;

#[test]
fn apply_keeps_the_running_image_of_unchanged_source() {
    on_own_network(|| {
        let project = Project::new();
        project.write(
            "nodectl.toml",
            "app = 'shop'\nprocess.worker = { command = 'sleep 999', stop.grace = '1s' }",
        );
        project.write("Dockerfile", "FROM base\nRUN cat /proc/sys/kernel/random/uuid >/packages");
        project.ok("apply");
        let outdated = project.in_app("cat /packages");

        project.ok("deploy --no-cache");
        let updated = project.in_app("cat /packages");
        assert_ne!(updated, outdated);

        // The build does not use this file, so its result is the running image.
        project.write("notes", "new");
        assert!(project.ok("apply").contains("no changes, v2 is current"));

        // Another build takes the image's name, and then the cache is lost.
        project.write("../other", "FROM base\nRUN touch /other");
        project.ok("image build --dockerfile ../other");
        project.ok("image build prune");
        let builds = project.builds();
        assert!(project.ok("apply").contains("no changes, v2 is current"));
        assert_eq!(project.builds(), builds);
        assert_eq!(project.in_app("cat /packages"), updated);
    });
}

#[test]
fn a_dry_run_of_another_commit_leaves_the_revision_alone() {
    on_own_network(|| {
        let project = Project::new();
        let commit = |message: &str| {
            let git = "git -c user.name=Ann -c user.email=ann@example.test";
            project
                .shell(&format!("git init -q && git add -A && {git} commit -q --allow-empty -m {message}"));
            project.shell("git rev-parse HEAD")
        };
        project.write(
            "nodectl.toml",
            "app = 'shop'\nprocess.worker = { command = 'sleep 999', stop.grace = '1s' }",
        );
        project.write(".dockerignore", ".git");
        project.write("Dockerfile", "FROM base\nCOPY . /source");
        commit("proposed");
        project.ok("apply --dry-run");

        let merged = commit("merged");
        let log = File::create(project.directory.join("log.txt")).unwrap();
        assert!(project.command("apply").stdout(log).status().unwrap().success());
        assert_eq!(project.in_app("echo $NODECTL_REVISION"), merged.trim());
        assert!(project.expect("apply --check", 3).contains("files that are not committed"));
    });
}

#[test]
fn apply_builds_again_after_a_variable_has_changed() {
    on_own_network(|| {
        let project = Project::new();
        build_stack(&project);
        project.shell("rm Dockerfile");
        project.write("pack/bin/detect", "#!/bin/sh\necho Pack");
        project.write("pack/bin/compile", "#!/bin/sh\ncp $3/COLOR $1/compiled");
        project.write("Procfile", "web: httpd -f -p $PORT");
        project.write("nodectl.toml", "app = 'shop'\nbuild = { stack = 'stack', buildpack = ['./pack'] }");
        project.ok("config set COLOR=red -a shop");
        project.ok("apply");
        let builds = project.builds();
        project.ok("apply");
        assert_eq!(project.builds(), builds);

        project.ok("config set COLOR=blue -a shop");
        project.ok("apply");
        assert_eq!(project.in_app("cat compiled"), "blue");
    });
}
