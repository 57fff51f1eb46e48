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

#[test]
fn compose_services_with_the_same_build_share_one() {
    on_own_network(|| {
        let project = Project::new();
        let earlier = project.builds().as_array().unwrap().len();
        let deploy = |services: &[(&str, &str)]| {
            let rest = "command: sleep 999, stop_grace_period: 1s, restart: always";
            let lines =
                services.iter().map(|(name, build)| format!("  {name}: {{ build: {build}, {rest} }}"));
            project.write("compose.yaml", format!("services:\n{}", lines.collect::<Vec<_>>().join("\n")));
            project.ok("deploy -f compose.yaml");
            project.builds().as_array().unwrap().len() - earlier
        };
        let page_of = |app: &str| project.node.ok(&["exec", "-a", app, "--", "cat", "/page"]);
        let image_of =
            |name: &str| project.node.json(&["image", "show", name])["digest"].as_str().unwrap().to_owned();
        project.write("Dockerfile", "FROM base\nARG SUFFIX\nCOPY page /\nRUN echo -n $SUFFIX >>/page");
        project.write(".dockerignore", "compose.yaml");
        let services = [("b", "."), ("c", "{ context: ., args: [SUFFIX=x] }"), ("d", "."), ("e", ".")];

        project.write("page", "one");
        assert_eq!(deploy(&services), 2);
        assert_eq!(deploy(&services), 2);
        project.write("page", "two");
        assert_eq!(deploy(&services), 4);
        assert_eq!(["shop-b", "shop-c", "shop-e"].map(page_of), ["two", "twox", "two"]);
        assert_eq!(image_of("shop-e:nodectl-build"), image_of("shop-b:nodectl-build"));

        // Without the cache, a new service gets another image. The others keep theirs.
        project.ok("image build prune");
        project.node.ok(&["exec", "-a", "shop-e", "--", "sh", "-c", "echo -n kept >/page"]);
        assert_eq!(deploy(&[&[("a", ".")], &services[..]].concat()), 5);
        assert_eq!(["shop-a", "shop-e"].map(page_of), ["two", "kept"]);
    });
}
