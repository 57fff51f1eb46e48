//! Builds from Dockerfiles, buildpacks and repositories, on a real node.

mod changes;
mod findings;
mod frameworks;
mod pins;
mod plans;
mod reuse;
mod sites;
mod stacks;
mod unused;

use crate::harness::*;
use crate::image;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// A source directory, and a node with the image `base`: busybox with all of its applets.
struct Project {
    node: Node,
    directory: PathBuf,
}

impl Project {
    fn new() -> Self {
        Self::without_base_image().with_base_image()
    }

    fn with_base_image(self) -> Self {
        let parent = self.node.data.parent().unwrap().to_owned();
        self.node.ok(&["image", "load", image::busybox(&parent, "seed", &["sh"]).to_str().unwrap()]);
        self.write("Dockerfile", "FROM seed\nRUN /bin/busybox --install -s /bin");
        self.ok("image build -t base");
        self
    }

    fn without_base_image() -> Self {
        Self::on(Node::start())
    }

    fn on(node: Node) -> Self {
        let directory = node.data.parent().unwrap().join("shop");
        Self { node, directory }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn shell(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.node.command(&line.split_whitespace().collect::<Vec<_>>());
        command.current_dir(&self.directory).env("TOKEN", "s3cr3t-value");
        command
    }

    /// Runs nodectl, checks its exit status, and returns all of its output.
    fn expect(&self, line: &str, status: i32) -> String {
        let output = self.command(line).output().unwrap();
        let all = text(&output.stderr) + &text(&output.stdout);
        assert_eq!(output.status.code(), Some(status), "{line}: {all}");
        all
    }

    fn ok(&self, line: &str) -> String {
        self.expect(line, 0)
    }

    fn in_app(&self, script: &str) -> String {
        let output = self.node.ok(&["run", "-a", "shop", "sh", "-ec", script]);
        output.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn builds(&self) -> serde_json::Value {
        self.node.json(&["image", "build", "ls"])["tasks"].clone()
    }

    fn cache_entries(&self) -> Vec<PathBuf> {
        fs::read_dir(self.node.data.join("tasks/cache")).unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

fn wait_for_page(path: &str, body: &str) {
    wait_for(body, 30, || match get("shop.localhost", path) {
        Ok(page) if page.body_text().trim() == body => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_dockerfile_is_built_cached_and_deployed() {
    on_own_network(|| {
        let project = Project::new();
        project.write(
            "Dockerfile",
            include_str!("../fixtures/builds/features.dockerfile").replace('\n', "\r\n"),
        );
        project.write(".dockerignore", "logs\n!logs/keep\n");
        for name in ["src/a.txt", "src/b.txt", "logs/drop", "logs/keep", "page"] {
            project.write(name, name);
        }
        project.shell("tar czf archive.bin src");
        let flags = "--build-arg GREETING=hi --secret id=token,env=TOKEN";
        let output = project.ok(&format!("deploy {flags}"));
        assert!(output.contains("****") && !output.contains("s3cr3t"), "{output}");
        assert_eq!(
            project.shell(&format!("grep -rlD skip s3cr3t {} || true", project.node.data.display())),
            ""
        );
        wait_for_page("/page", "page");
        for (script, expected) in [
            (
                "ls -A /",
                "bin copied dev docs etc home lib old out parents private proc sys tmp unpacked usr www",
            ),
            ("ls /old; cat /old/new uid", "new hi env yes unset 1000"),
            ("stat -c '%u:%g %a %h' /out/b /copied/b", "7:8 4755 2 7:8 4755 2"),
            ("stat -c '%u %a' /tmp /tmp/new /tmp/new/b.txt", "0 1777 1000 755 1000 600"),
            ("stat -c %a /private", "755"),
            ("readlink /lib; ls /usr/lib; ls /parents/src; ls context/logs", "usr/lib a.txt a.txt keep"),
            ("cat /docs/* /unpacked/src/b.txt", "\"hi\" $GREETING kept script src/b.txt"),
        ] {
            assert_eq!(project.in_app(script), expected, "{script}");
        }

        assert!(!project.ok("image ls").contains("shop:latest"), "an app must not shadow a public image");

        project.shell("touch -d 2001-01-01 page src/a.txt");
        let cached = project.ok(&format!("image build {flags}")).matches("  cached").count();
        assert_eq!(project.builds()[0]["image"], project.builds()[1]["image"]);
        project.write("page", "changed");
        assert_eq!(project.ok(&format!("deploy {flags}")).matches("  cached").count(), cached - 2);
        wait_for_page("/page", "changed");
        assert!(project.ok("image build logs").contains("+ id -u"));
        assert!(!project.ok("image build --target parent --no-cache -t other").contains("cached"));
        project.ok("image build prune");
        wait_for("an empty cache", 30, || {
            project.cache_entries().first().map_or(Ok(()), |left| Err(format!("{left:?}")))
        });
        assert_eq!(project.in_app("cat context/page"), "changed");
    });
}

#[test]
fn failed_build_is_isolated_and_reports_the_cause() {
    on_own_network(|| {
        let mut project = Project::new();
        project.write("../outside/file", "private");
        project.shell("ln -s \"$(realpath ../outside)\" link");
        for (steps, flags, cause) in [
            ("RUN exit 3", "", "Dockerfile:2: the command exited with status 3"),
            ("RUN [\"nothing\"]", "", "has no command `nothing`"),
            ("COPY ../outside/file /", "", "is not in the build context"),
            ("COPY link/file /", "", "is not in the build context"),
            ("COPY --from=0 /a /b", "", "depends on itself"),
            ("RUN --mount=type=secret,id=a,required true", "", "secret a is required"),
            ("ADD http://127.0.0.1:8080/ /a", "", "builds may not access"),
            ("RUN tail /dev/zero", "--memory 32MB", "out of memory"),
            ("RUN head -c 2000000 /dev/zero > /a; sleep 1000", "--disk 1MB", "disk limit"),
            ("RUN sleep 1000", "--timeout 1s", "timed out after 1s"),
        ] {
            project.write("Dockerfile", format!("FROM base\n{steps}"));
            let output = project.expect(&format!("image build {flags}"), 1);
            assert!(output.contains(cause), "{steps}: {output}");
        }
        project.write("Dockerfile", "FROM base\nCOPY . /\nCOPY Dockerfile /link/\nRUN cat /link/Dockerfile");
        project.ok("image build");
        assert_eq!(project.shell("ls ../outside"), "file\n");

        project.write("Dockerfile", "FROM base\nRUN sleep 1000");
        let mut client = project.command("image build").stderr(Stdio::null()).spawn().unwrap();
        crate::apps::tasks::wait_for_state("running", || project.builds()[0].clone());
        client.kill().unwrap();
        client.wait().unwrap();
        crate::apps::tasks::wait_for_state("cancelled", || project.builds()[0].clone());
        assert!(project.node.interrupt().success());
        assert_eq!(project.node.traces(), Vec::<String>::new());
    });
}

/// Builds the image `stack`: busybox, the host's bash, and a built-in buildpack for apps with a `page`.
fn build_stack(project: &Project) {
    project.write("../stack/buildpacks/a/bin/detect", "#!/bin/sh\nexit 1");
    project.write("../stack/buildpacks/a/bin/compile", "#!/bin/sh\nexit 1");
    let script = |name, body| {
        project.write(&format!("../stack/buildpacks/b/bin/{name}"), format!("#!/bin/sh -e\n{body}"))
    };
    script("detect", "test -f $1/page; echo Page");
    script("release", "echo 'default_process_types: { web: httpd -f -p $PORT }'");
    script(
        "compile",
        "echo $SOURCE_VERSION >> $2/history; cp $2/history $1; echo export TOOL=first > export\nmkdir $1/.profile.d; echo export PROFILE=loaded > $1/.profile.d/page.sh",
    );
    project.shell("cp --parents /bin/bash $(ldd /bin/bash | grep -o '/[^ ]*') ../stack");
    project.write("../stack/Dockerfile", "FROM base\nCOPY --chmod=755 . /\nUSER app");
    project.ok("image build ../stack -t stack");
}

#[test]
fn buildpacks_build_a_repository_and_its_procfile_lists_the_processes() {
    on_own_network(|| {
        let project = Project::new();
        build_stack(&project);
        project.write("page", "tagged");
        let commit = project.shell("rm Dockerfile; git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm a\ngit tag v1; git rev-parse HEAD");
        let commit = commit.trim();
        project.write("page", "edited");
        assert!(project.ok("deploy --repo . --ref v1 --stack stack").contains("Page app detected"));
        wait_for_page("/page", "tagged");
        assert_eq!(project.node.json(&["releases", "shop"])["releases"][0]["revision"], commit);

        project.write("second/bin/detect", "#!/bin/sh\necho Second");
        project.write(
            "second/bin/compile",
            "#!/bin/sh\necho $TOOL $(cat $3/COLOR; wc -c < $3/TOKEN) > $1/second/seen",
        );
        project.write(
            "Procfile",
            "web: httpd -f -p $PORT -h second\nworker: sleep 1000\nrelease: echo migrated\n",
        );
        project.write("nodectl.toml", "app = 'shop'\nenv.COLOR = 'red'\n[build]\nstack = 'stack'\nbuildpack = ['/buildpacks/b', './second']");
        project.ok("deploy --secret id=TOKEN");
        wait_for_page("/seen", "first red12");
        assert_eq!(
            project.in_app("id -u; echo $PROFILE; cat history"),
            format!("1000 loaded {commit} {commit}-dirty")
        );
        assert!(project.ok("status").contains("worker.1"));
        assert!(project.ok("logs --previous").contains("migrated"));

        let builds = project.builds();
        project.ok("config set COLOR=blue");
        assert_eq!(project.in_app("echo $COLOR"), "blue");
        assert_eq!(project.builds(), builds);

        project.shell("rm nodectl.toml; echo 'web: httpd -f -p $PORT -h /www' > Procfile");
        project.ok("deploy --yes --stack stack");
        wait_for_page("/", "hello from busybox");
        assert!(project.expect("run -a shop --process worker", 1).contains("the app has web\n"));
    });
}

#[test]
fn a_package_without_a_server_is_built_and_served_as_a_site() {
    on_own_network(|| {
        let project = Project::new();
        build_stack(&project);
        project.shell("rm Dockerfile");
        project.write("index.html", "template");
        project.write("package.json", r#"{"scripts": {"build": "vite build", "start": "vite"}}"#);
        project.write(".buildpacks", "./node");
        project.write("node/bin/detect", "#!/bin/sh\necho Node");
        project.write("node/bin/compile", "#!/bin/sh\nmkdir $1/www; cp $3/GREETING $1/www/index.html");
        project.write("node/bin/release", "#!/bin/sh\necho 'default_process_types: { web: npm start }'");

        project.ok("deploy --stack stack -e GREETING=built");
        wait_for_page("/", "built");
        project.ok("deploy --stack stack --no-cache");
        wait_for_page("/any/page", "built");
        assert_ne!(get("shop.localhost", "/package.json").unwrap().body_text().trim(), "built");
    });
}

#[test]
fn source_is_published_only_when_that_was_asked_for() {
    on_own_network(|| {
        let project = Project::new();
        project.shell("rm Dockerfile");
        project.write("index.html", "home");
        project.write("contact.php", "password");
        assert!(project.expect("deploy", 2).contains("would publish contact.php"));

        project.ok("deploy --static");
        project.write("index.html", "again");
        assert!(project.ok("deploy").contains("stays a static site"));
        wait_for_page("/", "again");
    });
}

#[test]
fn stop_signal_reaches_every_process_of_a_procfile_command() {
    on_own_network(|| {
        let project = Project::new();
        build_stack(&project);
        project.shell("rm Dockerfile; touch page");
        project.write("Procfile", "web: sh server.sh; echo ended");
        project.write("server.sh", "trap 'sleep 0.3; echo goodbye; exit' TERM\nhttpd -f -p $PORT & wait");
        project.ok("deploy --stack stack");
        project.ok("restart shop");
        wait_for("the server's last words", 30, || {
            let logs = project.ok("logs shop --previous");
            if logs.contains("goodbye") { Ok(()) } else { Err(logs) }
        });
    });
}

#[test]
fn mounts_nest_and_archives_may_have_large_owners() {
    on_own_network(|| {
        let project = Project::new();
        project.shell("mkdir tool; echo x > input; tar cf tool.tar --owner=197609 --group=197121 tool");
        project.write(
            "Dockerfile",
            "FROM base\nADD tool.tar /opt/\nWORKDIR /src\n\
             RUN --mount=target=. --mount=type=cache,target=out/a touch out/a/b /opt/tool/c && chown 197609 out\n\
             RUN --mount=type=tmpfs,target=/work --mount=source=input,target=/work/input cp /work/input /www\n\
             CMD httpd -f -p 8080 -h /www",
        );
        project.ok("deploy -v home:/srv/app:ro -v logs:/srv/app/var/logs");
        wait_for_page("/input", "x");
        project.ok("exec -a shop -- touch /srv/app/var/logs/today");
    });
}

#[test]
fn a_cloud_native_builder_is_driven_through_oci_layouts() {
    on_own_network(|| {
        let project = Project::new();
        project.write("Dockerfile", include_str!("../fixtures/builds/builder.dockerfile"));
        project.ok("image build -t run --target run");
        project.ok("image build -t builder");
        project.write("page", "from the app");

        let output = project.ok("deploy --builder builder --build-arg BP_OPTION=on");
        assert!(
            output.contains("1000 0.12 on from the app") && output.contains("Process types: web\n"),
            "{output}"
        );

        wait_for_page("/", "hello from busybox");
        assert_eq!(project.in_app("false || echo status $?"), "status 1");

        assert!(project.ok("image show shop:nodectl-build").contains("nodectl.builder"));
        assert!(output.contains("previous image: none"), "{output}");
        for (page, flag, previous) in
            [("second", "", "found"), ("third", "", "found"), ("", " --no-cache", "none")]
        {
            project.write("page", page);
            let output = project.ok(&format!("image build --builder builder{flag}"));
            assert!(output.contains(&format!("previous image: {previous}")), "{output}");
        }
        assert!(
            project
                .expect("image build --builder base", 1)
                .contains("is not a Cloud Native Buildpacks builder")
        );
    });
}
