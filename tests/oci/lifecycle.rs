//! runtime.md: state, lifecycle and operations.

use crate::support::{Scene, cannot_run, eventually, is_other_runtime};
use serde_json::json;
use std::fs;

/// runtime.md, "State": which properties there are at which point.
#[test]
fn state_reflects_each_lifecycle_phase() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    scene.config["annotations"] = json!({"org.example/key": "value with spaces"});
    scene.create().ok();

    let created = scene.state();
    assert_eq!(created["id"], scene.id);
    assert_eq!(created["status"], "created");
    assert!(created["ociVersion"].as_str().is_some_and(|version| version.starts_with("1.")), "{created}");
    assert_eq!(created["bundle"], scene.dir.path().to_str().expect("UTF-8"));
    assert_eq!(created["annotations"]["org.example/key"], "value with spaces");

    let pid = created["pid"].as_i64().expect("a pid");
    assert!(pid > 0 && fs::exists(format!("/proc/{pid}")).expect("proc"));
    scene.start().ok();
    let running = scene.state();
    assert_eq!((running["status"].as_str(), running["pid"].as_i64()), (Some("running"), Some(pid)));

    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
    scene.verb("state").refused();
}

/// runtime.md, "Query State": "This operation MUST generate an error if it is not provided the ID"
/// and where "a container does not exist".
#[test]
fn operations_on_a_missing_container_fail() {
    if cannot_run() {
        return;
    }

    let scene = Scene::new();
    for verb in ["state", "start", "delete"] {
        scene.verb(verb).refused();
        scene.call(&[verb]).refused();
    }

    scene.kill("KILL").refused();
    scene.call(&["create"]).refused();
}

/// runtime.md, "Create": "If the ID provided is not unique across all containers within the scope of
/// the runtime [...] the implementation MUST generate an error and a new container MUST NOT be created".
#[test]
fn duplicate_container_id_is_rejected() {
    if cannot_run() {
        return;
    }

    let scene = Scene::running("sleep 100");
    scene.create().ok();
    let pid = scene.pid();
    scene.create().refused();
    assert_eq!((scene.status().as_str(), scene.pid()), ("created", pid), "the first one was touched");

    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
    // "Once a container is deleted its ID MAY be used by a subsequent container."
    scene.create().ok();
}

/// runtime.md, "Create": the user's program "MUST NOT be run at this time", and "any changes made
/// to the config.json file after this operation will not have an effect on the container".
#[test]
fn create_freezes_the_config_without_running_the_process() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("echo first; touch /tmp/ran");
    scene.create().ok();
    assert!(!scene.rootfs().join("tmp/ran").exists());

    scene.script("echo second");
    scene.write_config();
    scene.start().ok();
    scene.wait_until("stopped");
    assert!(scene.rootfs().join("tmp/ran").exists());
    assert_eq!(scene.output(), "first\n");
    scene.delete();
}

/// runtime.md, "Create": errors leave no container; config.md: config.json must be there, be JSON,
/// and have what is required.
#[test]
fn invalid_bundle_is_rejected_without_leftovers() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    let bundle = scene.dir.path().to_str().expect("UTF-8").to_owned();
    scene.call(&["create", "--bundle", &bundle, &scene.id]).refused();
    fs::write(scene.path("config.json"), "{").expect("config");
    scene.call(&["create", "--bundle", &bundle, &scene.id]).refused();
    scene.config["root"]["path"] = json!("nowhere");
    scene.create().refused();
    scene.config["root"]["path"] = json!("rootfs");
    scene.config["process"]["args"] = json!(["/bin/nonesuch"]);
    scene.create().refused();
    scene.verb("state").refused();
    scene.has_left_nothing();
}

/// A creation that is killed before it has a name leaves a folder, which the next one removes.
#[test]
fn leftovers_of_a_killed_create_are_removed() {
    if is_other_runtime() {
        return;
    }
    let scene = Scene::running("true");
    // No process has such a number (proc(5), "pid_max").
    let left = scene.path("state/~4194305");
    fs::create_dir_all(left.join("lib")).expect("a folder");
    scene.run();
    assert!(!left.exists());
}

/// runtime.md, "Start": of what is not created it "MUST have no effect on the container and MUST
/// generate an error".
#[test]
fn only_a_created_container_can_be_started() {
    if cannot_run() {
        return;
    }

    let scene = Scene::running("echo once; sleep 100");
    scene.create().ok();
    scene.start().ok();

    let pid = scene.pid();
    scene.start().refused();
    assert_eq!((scene.status().as_str(), scene.pid()), ("running", pid));

    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.start().refused();
    assert_eq!(scene.status(), "stopped");
    assert_eq!(scene.output(), "once\n");
    scene.delete();
}

/// runtime.md, "Start": "This operation MUST generate an error if process was not set"; config.md,
/// "Process": "This property is REQUIRED when start is called".
#[test]
fn a_container_without_a_process_can_be_created_and_not_started() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    scene.config.as_object_mut().expect("object").remove("process");
    scene.create().ok();
    assert_eq!(scene.status(), "created");

    scene.start().refused();
    assert_eq!(scene.status(), "created", "a start that fails has no effect");
    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
}

/// runtime.md, "Kill": the signal reaches the container's process.
#[test]
fn signals_reach_the_process() {
    if cannot_run() {
        return;
    }

    for (signal, name) in [("TERM", "TERM"), ("SIGUSR1", "USR1"), ("10", "USR1"), ("HUP", "HUP")] {
        let script =
            format!("trap 'echo got {name}; exit' {name}; echo ready; while true; do sleep 0.01; done");
        let scene = Scene::running(&script);
        scene.create().ok();
        scene.start().ok();
        crate::support::eventually("the trap is set", || scene.output().contains("ready"));
        scene.kill(signal).ok();
        scene.wait_until("stopped");
        assert_eq!(scene.output(), format!("ready\ngot {name}\n"), "{signal}");
        scene.delete();
    }
}

/// runtime.md, "Kill": to what is neither created nor running it "MUST have no effect on the
/// container and MUST generate an error".
#[test]
fn kill_fails_on_a_stopped_container() {
    if cannot_run() {
        return;
    }

    let scene = Scene::new();
    scene.create().ok();
    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.kill("KILL").refused();
    scene.kill("TERM").refused();
    assert_eq!(scene.status(), "stopped");
    scene.delete();
}

/// runtime.md, "Delete": of what is not stopped it "MUST have no effect on the container and MUST
/// generate an error". As by other runtimes, what was never started can go.
#[test]
fn delete_fails_on_a_running_container() {
    if cannot_run() {
        return;
    }

    let scene = Scene::running("sleep 100");
    scene.create().ok();
    scene.delete();
    scene.create().ok();

    let pid = scene.pid();
    scene.start().ok();
    scene.verb("delete").refused();
    assert_eq!((scene.status().as_str(), scene.pid()), ("running", pid));

    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
    scene.verb("delete").refused();
}

/// runtime.md, "Delete": "resources associated with the container, but not created by this container,
/// MUST NOT be deleted".
#[test]
fn delete_removes_only_what_create_made() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("echo kept > /tmp/file; echo kept > /data/file");
    fs::create_dir(scene.path("data")).expect("data");
    let source = scene.path("data");
    scene.mount(json!({"destination": "/data", "type": "bind", "source": source, "options": ["bind"]}));
    scene.run();

    for file in [scene.rootfs().join("tmp/file"), scene.path("data/file")] {
        assert_eq!(fs::read_to_string(file).expect("kept"), "kept\n");
    }
    assert!(scene.path("config.json").exists());
}

/// A bundle whose creation stands still in a hook, and the hook's file that says that it does.
fn standing_still(point: &str) -> (Scene, std::path::PathBuf) {
    let mut scene = Scene::running("echo ran");
    let file = scene.path("stands");
    let mark = format!("SCENE={}", scene.id);
    let script = format!("cat > /dev/null; echo $$ > {}; exec sleep 100", file.display());
    let hook = |script: &str| json!([{"path": "/bin/sh", "args": ["sh", "-c", script], "env": ["PATH=/bin:/usr/bin", mark]}]);
    let stopped = format!("cat > /dev/null; echo told > {}", scene.path("poststop").display());
    scene.config["hooks"] = json!({ point: hook(&script), "poststop": hook(&stopped) });
    scene.write_config();
    (scene, file)
}

fn begin_to_create(scene: &Scene, stands: &std::path::Path) -> std::process::Child {
    // Whoever tests in the background has SIGINT ignored, and children inherit that.
    begin_to_create_with(scene, stands, "--default-signal=INT")
}

/// `signals`: an option of coreutils' `env`.
fn begin_to_create_with(scene: &Scene, stands: &std::path::Path, signals: &str) -> std::process::Child {
    let oci = scene.command();
    let mut create = std::process::Command::new("env");
    create.arg(signals).arg(oci.get_program()).args(oci.get_args());
    create.args(["create", "--bundle"]).arg(scene.dir.path()).arg(&scene.id);

    let null = std::process::Stdio::null;
    let create = create.stdin(null()).stdout(null()).stderr(null()).spawn().expect("runs");
    eventually("the hook runs", || fs::read_to_string(stands).is_ok_and(|pid| pid.ends_with('\n')));

    // While a program is executed it shows no environment.
    eventually("it is seen", || !has_ended(scene));
    create
}

/// By its environment: its pid is of the container's namespace.
fn has_ended(scene: &Scene) -> bool {
    let mark = format!("SCENE={}\0", scene.id);
    let processes = fs::read_dir("/proc").expect("proc").flatten();
    let mut environments = processes.filter_map(|process| fs::read(process.path().join("environ")).ok());
    !environments.any(|environment| environment.windows(mark.len()).any(|part| part == mark.as_bytes()))
}

/// A container whose maker was killed is stopped, and can be deleted as any.
#[test]
fn container_can_be_deleted_after_create_is_killed() {
    if is_other_runtime() {
        return;
    }

    for point in ["createRuntime", "createContainer"] {
        let (scene, stands) = standing_still(point);
        let mut create = begin_to_create(&scene, &stands);
        assert_eq!(scene.status(), "creating");

        for verb in ["start", "delete", "pause"] {
            scene.verb(verb).refused();
        }

        scene.create().refused();
        create.kill().and_then(|()| create.wait()).expect("killed");
        scene.wait_until("stopped");
        scene.start().refused();
        scene.delete();
        eventually("the hook ends with who waits for it", || has_ended(&scene));
        assert!(scene.path("poststop").exists());
    }
}

/// A creation that a hook holds up is not waited for, either.
#[test]
fn force_delete_aborts_a_pending_create() {
    if is_other_runtime() {
        return;
    }
    let (scene, stands) = standing_still("createRuntime");
    let mut create = begin_to_create(&scene, &stands);
    scene.call(&["delete", "--force", &scene.id]).ok();
    assert!(!create.wait().expect("ends").success());
    scene.has_left_nothing();
    eventually("the hook ends with who waits for it", || has_ended(&scene));
}

/// A creation that is told to end leaves nothing, and ends by the signal.
#[test]
fn interrupted_create_is_rolled_back() {
    if is_other_runtime() {
        return;
    }
    use std::os::unix::process::ExitStatusExt;

    for (signal, number) in [(rustix::process::Signal::TERM, 15), (rustix::process::Signal::INT, 2)] {
        let (scene, stands) = standing_still("createRuntime");
        let mut create = begin_to_create(&scene, &stands);
        let pid = rustix::process::Pid::from_child(&create);
        rustix::process::kill_process(pid, signal).expect("sent");
        assert_eq!(create.wait().expect("ends").signal(), Some(number));
        scene.has_left_nothing();
        eventually("the hook ends with who waits for it", || has_ended(&scene));
        assert!(scene.path("poststop").exists());
        let left: Vec<_> = fs::read_dir(scene.path("state")).expect("a root").flatten().collect();
        assert!(left.is_empty(), "{left:?}");
    }
}

/// A shell starts what it runs in the background with SIGINT ignored: the user's Ctrl-C is for others.
#[test]
fn create_respects_an_ignored_sigint() {
    if is_other_runtime() {
        return;
    }

    let (scene, stands) = standing_still("createRuntime");
    let mut create = begin_to_create_with(&scene, &stands, "--ignore-signal=INT");
    let pid = rustix::process::Pid::from_child(&create);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("sent");

    let hook = fs::read_to_string(&stands).expect("stands").trim().parse().expect("a pid");
    let hook = rustix::process::Pid::from_raw(hook).expect("positive");
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert!(create.try_wait().expect("a child").is_none());
    assert_eq!(scene.status(), "creating");

    rustix::process::kill_process(hook, rustix::process::Signal::TERM).expect("the hook still stands");
    assert_eq!(create.wait().expect("ends").code(), Some(1), "a hook that fails, not a signal");
    scene.has_left_nothing();
}

/// A start that is killed once the process runs leaves a running container, not one that waits for
/// its start; its lock keeps nobody from the container while hooks run.
#[test]
fn container_stays_running_if_start_is_killed() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    let stands = scene.path("stands");
    let script = format!("cat > /dev/null; echo $$ > {}; exec sleep 100", stands.display());
    let hook = json!({"path": "/bin/sh", "args": ["sh", "-c", script], "env": ["PATH=/bin:/usr/bin"]});
    scene.config["hooks"] = json!({"poststart": [hook]});
    scene.create().ok();
    assert_eq!(scene.status(), "created");

    let mut start = scene.command().arg("start").arg(&scene.id).spawn().expect("runs");
    eventually("the hook runs", || fs::read_to_string(&stands).is_ok_and(|pid| pid.ends_with('\n')));
    assert_eq!(scene.status(), "running");

    scene.verb("pause").ok();
    scene.verb("resume").ok();
    start.kill().and_then(|()| start.wait()).expect("killed");
    assert_eq!(scene.status(), "running");

    scene.start().refused();
    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
}

/// A start that waits for a hook is not waited for: its process is killed.
#[test]
fn force_delete_does_not_wait_for_start() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("echo ran");
    let script = "cat > /dev/null; echo stands; exec sleep 100";
    let hook = json!({"path": "/bin/busybox", "args": ["sh", "-c", script], "env": ["PATH=/bin"]});
    scene.config["hooks"] = json!({"startContainer": [hook]});
    scene.create().ok();

    let mut start = scene.command().arg("start").arg(&scene.id).spawn().expect("runs");
    eventually("the hook runs", || scene.output().contains("stands"));
    scene.call(&["delete", "--force", &scene.id]).ok();
    start.wait().expect("ends");
    scene.has_left_nothing();
    assert_eq!(scene.output(), "stands\n");
}

/// A paused container can be deleted by force, and a created one cannot be paused.
#[test]
fn paused_container_can_be_force_deleted() {
    if is_other_runtime() {
        return;
    }

    let scene = Scene::running("sleep 100");
    scene.create().ok();
    scene.verb("pause").refused();
    scene.start().ok();
    scene.verb("pause").ok();
    scene.call(&["delete", "--force", &scene.id]).ok();
    scene.has_left_nothing();
}

/// A process of the host in a control group of this name; it ends when this is dropped.
struct Neighbour {
    group: std::path::PathBuf,
    process: std::process::Child,
}

impl Neighbour {
    fn group_of(scene: &Scene) -> std::path::PathBuf {
        let hierarchy = match std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            true => "/sys/fs/cgroup",
            false => "/sys/fs/cgroup/pids",
        };
        let group = std::path::Path::new(hierarchy).join(&scene.id);
        fs::create_dir_all(&group).expect("a control group");
        group
    }

    fn enter(group: &std::path::Path) -> Self {
        let process = std::process::Command::new("sleep").arg("100").spawn().expect("sleep");
        fs::write(group.join("cgroup.procs"), process.id().to_string()).expect("it enters");
        Self { group: group.to_owned(), process }
    }

    fn is_alive(&mut self) -> bool {
        self.process.try_wait().expect("ours").is_none() && self.group.is_dir()
    }
}

impl Drop for Neighbour {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
        let _ = fs::remove_dir(&self.group);
    }
}

/// A control group with processes is somebody's: it is refused, as by runc, and nobody is killed.
#[test]
fn nonempty_cgroup_is_rejected() {
    if cannot_run() {
        return;
    }

    for below in ["", "below"] {
        let scene = Scene::running("sleep 100");
        let place = Neighbour::group_of(&scene).join(below);
        fs::create_dir_all(&place).expect("a group");
        let mut neighbour = Neighbour::enter(&place);
        let reason = scene.create().refused();
        assert!(reason.contains("empty"), "{reason}");
        scene.verb("state").refused();
        scene.call(&["delete", "--force", &scene.id]).ok();
        assert!(neighbour.is_alive(), "{} was harmed", place.display());
    }
}

/// runtime.md, "Delete": what was there before the container stays, and so does who came there since.
#[test]
fn preexisting_cgroup_survives_delete() {
    if is_other_runtime() {
        return;
    }

    let scene = Scene::running("sleep 100");
    let group = Neighbour::group_of(&scene);
    scene.create().ok();

    let mut neighbour = Neighbour::enter(&group);
    scene.call(&["kill", "--all", &scene.id, "KILL"]).ok();
    scene.wait_until("stopped");
    assert!(neighbour.is_alive(), "a signal reached it");

    scene.verb("delete").ok();
    assert!(neighbour.is_alive(), "it went with the container");
    assert_eq!(scene.groups(), [group]);
}

/// runtime.md, "Lifecycle", step 9: the container's process ends, for whatever reason; "Errors": a
/// process that can't be executed is an error and no running container.
#[test]
fn a_process_that_cannot_be_executed_is_an_error() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    // It is there and executable, and what it names is not: only execve finds that out.
    fs::write(scene.rootfs().join("bin/odd"), "#!/bin/nonesuch\n").expect("odd");

    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(scene.rootfs().join("bin/odd"), mode).expect("mode");
    scene.config["process"]["args"] = json!(["/bin/odd"]);

    let mut is_told = !scene.create().is_ok;
    if !is_told {
        let started = scene.start();
        is_told = !started.is_ok && started.stderr.contains("/bin/odd");
        scene.wait_until("stopped");
        scene.delete();
    }

    // Another runtime's start may be over before its execve.
    assert!(is_told || is_other_runtime(), "nobody is told");
    assert_eq!(scene.output(), "");
    scene.has_left_nothing();
}
