//! An app keeps the buildpacks that built it. Their mirror is another app.

use super::*;

/// Publishes a buildpack that builds the apps that need at most this version. Returns the archive's checksum.
fn publish(project: &Project, version: u32) -> String {
    project.write("../pack/CHANGELOG.md", format!("## [Unreleased]\n## [v{version}] - 2026-01-01"));
    project.write("../pack/bin/detect", "#!/bin/sh\necho Test");
    project.write(
        "../pack/bin/compile",
        format!(
            "#!/bin/sh -e\ncd $1; test $(cat needs) -le {version}; echo compiled; echo {version} >built-by"
        ),
    );
    project.write(
        "../mirror/Dockerfile",
        "FROM base\nCOPY pack.tgz /packs/acme/\nSTOPSIGNAL SIGKILL\nCMD exec httpd -f -p $PORT -h /packs",
    );
    project.shell("tar -czf ../mirror/pack.tgz -C ../pack .");
    project.ok("deploy ../mirror");
    project.shell("sha256sum ../mirror/pack.tgz")[..64].to_owned()
}

fn project() -> Project {
    let mut node = Node::stopped();
    let binary = std::mem::replace(&mut node.binary, "env".into());
    let mirror = "NODECTL_BUILDPACK_MIRROR=http://mirror.internal/";
    node.start_by(&[mirror, binary.to_str().unwrap(), "dev", "--http", HTTP]);
    node.binary = binary;

    let project = Project::on(node).with_base_image();
    project.write(
        "../stack/bin/curl",
        "#!/bin/sh\nfor word; do case $flag in --output) file=$word;; --url) url=$word;; esac; flag=$word; done\n\
         exec wget -q -O ${file:--} $url",
    );
    build_stack(&project);
    project.shell("rm Dockerfile");
    project.write("Procfile", "web: httpd -f -p $PORT");
    project.write("needs", "1");
    project
}

#[test]
fn an_app_keeps_its_buildpack_until_it_asks_for_a_newer_one_or_needs_it() {
    on_own_network(|| {
        let project = project();
        let deploy = "deploy --stack stack --buildpack acme/pack";
        let first = format!("acme/pack v1 (sha256:{})", publish(&project, 1));
        assert!(project.ok(deploy).contains(&first));

        publish(&project, 2);
        assert!(!project.ok(deploy).contains("compiled"));
        let builds = project.builds();
        assert_eq!(builds[0]["image"], builds[2]["image"]);

        project.ok("image build prune");
        let output = project.ok(deploy);
        assert!(output.contains(&first) && output.contains("compiled"), "{output}");
        wait_for_page("/built-by", "1");

        project.ok(&format!("{deploy} --no-cache"));
        wait_for_page("/built-by", "2");

        project.ok("rollback shop");
        project.write("needs", "3");
        assert!(project.expect(deploy, 1).contains(&first));

        project.write("needs", "2");
        assert!(project.ok(deploy).contains("trying the newest"));
        wait_for_page("/built-by", "2");
    });
}

#[test]
fn a_private_buildpack_stays_out_of_the_image_and_is_refused_if_it_changes() {
    on_own_network(|| {
        let project = project();
        let deploy = "deploy --stack stack --buildpack http://mirror.internal/acme/pack.tgz?token=hunter2";
        let first = publish(&project, 1);
        assert!(!project.ok(deploy).contains("hunter2"));
        assert_eq!(project.in_app("ls /nodectl-buildpacks"), "");

        let second = publish(&project, 2);
        let output = project.expect(deploy, 1);
        assert!(
            output.contains(&first) && output.contains(&second) && !output.contains("compiled"),
            "{output}"
        );

        project.ok(&format!("{deploy} --no-cache"));
        wait_for_page("/built-by", "2");
    });
}
