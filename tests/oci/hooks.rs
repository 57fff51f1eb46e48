//! config.md, "POSIX-platform Hooks", and the steps of runtime.md, "Lifecycle", at which they run.

use crate::support::{Scene, cannot_run, is_other_runtime};
use serde_json::{Value, json};
use std::fs;

/// A hook that writes its point and what it is told to a file of the host.
fn told(scene: &Scene, point: &str) -> Value {
    let log = scene.path("hooks");
    let script = format!("echo \"$(cat) {point} $(readlink /proc/self/ns/mnt)\" >> {}", log.display());
    json!({"path": "/bin/sh", "args": ["sh", "-c", script], "env": ["PATH=/bin:/usr/bin"]})
}

fn failing() -> Value {
    json!({"path": "/bin/sh", "args": ["sh", "-c", "cat > /dev/null; exit 1"]})
}

/// In order: (the state that it was told, its point, its mount namespace).
fn log(scene: &Scene) -> Vec<(Value, String, String)> {
    let text = fs::read_to_string(scene.path("hooks")).unwrap_or_default();
    let line = |line: &str| {
        let (state, rest) = line.rsplit_once("} ").expect("a state");
        let (point, namespace) = rest.split_once(' ').expect("a point");
        let state = serde_json::from_str(&format!("{state}}}")).expect("JSON");
        (state, point.to_owned(), namespace.to_owned())
    };
    text.lines().map(line).collect()
}

fn points(scene: &Scene) -> Vec<String> {
    log(scene).into_iter().map(|(_, point, _)| point).collect()
}

/// config.md: hooks are called in the listed order and at their points; "the state of the container
/// MUST be passed to hooks over stdin"; createRuntime and prestart in the runtime namespace,
/// createContainer in the container's, poststart and poststop in the runtime's. runtime.md, "State": from
/// step 2 of the lifecycle on, which is before any hook, the container is `created`.
#[test]
fn hooks_run_in_order_and_receive_the_state() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("sleep 0.3");
    // The startContainer hook is a program of the container's: it writes to what both see.
    let mut start = told(&scene, "startContainer");
    let shared = scene.dir.path().to_owned();
    scene.mount(json!({"destination": shared, "type": "bind", "source": shared, "options": ["rbind"]}));
    start["path"] = json!("/bin/busybox");

    scene.config["hooks"] = json!({
        "prestart": [told(&scene, "prestart-1"), told(&scene, "prestart-2")],
        "createRuntime": [told(&scene, "createRuntime")],
        "createContainer": [told(&scene, "createContainer")],
        "startContainer": [start],
        "poststart": [told(&scene, "poststart")],
        "poststop": [told(&scene, "poststop")],
    });

    scene.config["annotations"] = json!({"k": "v"});
    scene.create().ok();
    let pid = scene.pid();
    assert_eq!(points(&scene), ["prestart-1", "prestart-2", "createRuntime", "createContainer"]);

    scene.start().ok();
    scene.wait_until("stopped");
    scene.delete();

    let log = log(&scene);
    let seen: Vec<(&str, &str)> = log
        .iter()
        .map(|(state, point, _)| (point.as_str(), state["status"].as_str().unwrap_or("")))
        .collect();

    let expected = [
        ("prestart-1", "created"),
        ("prestart-2", "created"),
        ("createRuntime", "created"),
        ("createContainer", "created"),
        ("startContainer", "created"),
        ("poststart", "running"),
        ("poststop", "stopped"),
    ];
    assert_eq!(seen, expected);

    let host = fs::read_link("/proc/self/ns/mnt").expect("a namespace").display().to_string();
    for (state, point, namespace) in &log {
        assert_eq!(state["id"], scene.id, "{point}");
        assert_eq!(state["bundle"], scene.dir.path().to_str().expect("UTF-8"), "{point}");
        assert_eq!(state["annotations"]["k"], "v", "{point}");
        assert!(state["ociVersion"].is_string(), "{point}");

        let is_inside = matches!(point.as_str(), "createContainer" | "startContainer");
        assert_eq!(*namespace != host, is_inside, "{point} ran in {namespace}, the host's is {host}");
        match point.as_str() {
            // As the container's own namespace knows it.
            "createContainer" | "startContainer" => assert_eq!(state["pid"], 1, "{point}"),
            "poststop" => {}
            _ => assert_eq!(state["pid"], pid, "{point}"),
        }
    }
}

/// runtime.md, "Lifecycle", steps 3 to 5: a prestart, createRuntime or createContainer hook that
/// fails is an error, and the container is destroyed with its poststop hooks told.
#[test]
fn failing_create_hook_aborts_creation() {
    if cannot_run() {
        return;
    }

    for point in ["prestart", "createRuntime", "createContainer"] {
        let mut scene = Scene::running("echo ran");
        scene.config["hooks"] = json!({ point: [told(&scene, point), failing(), told(&scene, "after")] });
        scene.config["hooks"]["poststop"] = json!([told(&scene, "poststop")]);
        scene.create().refused();
        scene.verb("state").refused();
        scene.has_left_nothing();
        assert_eq!(points(&scene), [point, "poststop"], "{point}");
    }
}

/// runtime.md, "Lifecycle", step 7: a startContainer hook that fails is an error, and the user's
/// program is not run.
#[test]
fn a_failing_start_hook_keeps_the_process_from_running() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("echo ran");
    let hook = json!({"path": "/bin/busybox", "args": ["sh", "-c", "exit 1"]});
    scene.config["hooks"] = json!({"startContainer": [hook]});
    scene.create().ok();
    scene.start().refused();
    scene.wait_until("stopped");
    assert_eq!(scene.output(), "");
    scene.delete();
}

/// runtime.md, "Lifecycle", step 9: "If any poststart hook fails, the runtime MUST log a warning, but the remaining
/// hooks and lifecycle continue as if the hook had succeeded".
#[test]
fn failing_poststart_hook_only_warns() {
    if cannot_run() {
        return;
    }
    let mut scene = Scene::running("sleep 100");
    scene.config["ociVersion"] = json!("1.2.0");
    scene.config["hooks"] = json!({"poststart": [failing(), told(&scene, "after")]});
    scene.create().ok();
    assert!(scene.start().ok().stderr.contains("warn"));
    assert_eq!((scene.status().as_str(), points(&scene)), ("running", vec!["after".into()]));
}

/// For a configuration from before 1.2, as other runtimes do.
#[test]
fn failing_poststart_hook_stops_the_container_before_spec_1_2() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    scene.config["hooks"] =
        json!({"poststart": [told(&scene, "poststart"), failing(), told(&scene, "after")]});
    scene.create().ok();
    scene.start().refused();
    assert_eq!(scene.state()["status"], "stopped");

    scene.delete();
    assert_eq!(points(&scene), ["poststart"]);
}

/// runtime.md, "Lifecycle", step 13: poststop hooks that fail are warned of, "but the remaining hooks and
/// lifecycle continue as if the hook had succeeded".
#[test]
fn failing_poststop_hook_only_warns() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("echo ran; sleep 0.2");
    scene.config["hooks"] = json!({
        "poststart": [told(&scene, "poststart")],
        "poststop": [failing(), told(&scene, "poststop")],
    });
    scene.create().ok();
    scene.start().ok();
    scene.wait_until("stopped");
    let deleted = scene.verb("delete").ok();
    assert!(deleted.stderr.contains("warn"), "no warning: {}", deleted.stderr);

    scene.has_left_nothing();
    assert_eq!(
        (points(&scene), scene.output()),
        (vec!["poststart".into(), "poststop".into()], "ran\n".into())
    );
}

/// config.md: `env` has "the same semantics as environ", `args` has the name first, and `timeout`
/// is "the number of seconds before aborting the hook", greater than zero.
#[test]
fn hook_env_args_and_timeout_are_honored() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    let out = scene.path("environment");
    let script = format!("echo $0 $A $HOME $(pwd) > {}", out.display());
    // A name that a busybox, too, takes for a shell's.
    let hook = json!({"path": "/bin/sh", "args": ["ash", "-c", script, "zero"], "env": ["A=b"]});
    scene.config["hooks"] = json!({"createRuntime": [hook]});
    scene.create().ok();
    assert_eq!(
        fs::read_to_string(&out).expect("the hook ran"),
        format!("zero b {}\n", scene.dir.path().display())
    );

    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();

    let slow =
        json!({"path": "/bin/sh", "args": ["sh", "-c", "sleep 60"], "env": ["PATH=/bin"], "timeout": 1});
    scene.config["hooks"] = json!({"createRuntime": [slow]});

    let started = std::time::Instant::now();
    scene.create().refused();
    assert!(started.elapsed() < std::time::Duration::from_secs(20), "it was waited for");

    scene.has_left_nothing();
    scene.config["hooks"] = json!({"poststop": [{"path": "/bin/true", "timeout": 0}]});
    scene.create().refused();
    scene.config["hooks"] = json!({"poststop": [{"path": "bin/true"}]});
    scene.create().refused();
}

/// As in runc, which the specification leaves to it: a startContainer hook that names no environment has
/// that of the container's process, and one that does has its own alone.
#[test]
fn start_container_hook_inherits_the_process_environment() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("echo ran");
    scene.config["process"]["env"] = json!(["PATH=/bin", "ONE=two"]);
    let hook = |script: &str| json!({"path": "/bin/sh", "args": ["sh", "-c", script]});
    let mut own = hook("test \"$OWN\" = x -a -z \"$ONE\"");
    own["env"] = json!(["OWN=x"]);
    scene.config["hooks"] = json!({"startContainer": [hook("test \"$ONE\" = two"), own]});
    assert_eq!(scene.run(), "ran\n");
}

/// config.md, "POSIX-platform Hooks", with config-linux.md, "User namespace mappings": hooks in the
/// container's namespaces are told the state, whoever its root is on the host.
#[test]
fn hooks_run_in_a_user_namespace_too() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("true");
    scene.namespace("user", None);
    let map = json!([{"containerID": 0, "hostID": 300_000, "size": 1000}]);
    scene.config["linux"]["uidMappings"] = map.clone();
    scene.config["linux"]["gidMappings"] = map;
    scene.config["annotations"] = json!({"long": "x".repeat(200_000)});
    std::os::unix::fs::chown(scene.rootfs(), Some(300_000), Some(300_000)).expect("chown");

    let mode = |mode| std::os::unix::fs::PermissionsExt::from_mode(mode);
    fs::set_permissions(scene.dir.path(), mode(0o755)).expect("mode");
    fs::write(scene.path("hooks"), "").expect("a log");
    fs::set_permissions(scene.path("hooks"), mode(0o666)).expect("mode");
    scene.config["hooks"] = json!({
        "createRuntime": [told(&scene, "createRuntime")],
        "createContainer": [told(&scene, "createContainer"), told(&scene, "another")],
    });
    scene.run();
    assert_eq!(points(&scene), ["createRuntime", "createContainer", "another"]);

    for (state, point, _) in log(&scene) {
        assert_eq!(
            (state["id"].as_str(), state["status"].as_str()),
            (Some(&*scene.id), Some("created")),
            "{point}"
        );
        assert!(state["pid"].as_i64().is_some_and(|pid| (pid == 1) == (point != "createRuntime")), "{point}");
    }
}
