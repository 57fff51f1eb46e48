//! `nodectl dev DIR`: saves, `.env`, databases and apps without isolation. Only the databases need root.

use crate::harness::{BINARY, Node, on_own_network, signal, text, wait_for};
use crate::postgres_image::{self, TAG};
use crate::selection::can_run_trial_nodes;
use crate::skipped::has_programs;
use crate::stage::SOON;
use crate::trial::{
    all_processes, assert_refused, failure, processes_of, start_dev, status_field, wait_for_page,
};
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const HELLO: &str = include_str!("../../examples/hello/app.py");
/// Leaves a process in a session of its own.
const PROCFILE: &str = "web: (setsid sleep 600 &); python3 app.py";
/// Looks like Django's, and runs `app.py`.
const MANAGE_PY: &str = "import os, runpy\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')\n\
                         runpy.run_path('app.py', run_name='__main__')";

#[test]
fn watched_site_outlives_a_failure_and_follows_each_save() {
    if !can_run_trial_nodes() {
        return;
    }
    let app =
        App::new(&[("index.html", "first"), ("nodectl.toml", "app = 'site'\nenv.KEY = { secret = 'key' }")]);

    let mut node = start_dev(&["--watch", app.path()]);
    assert!(!node.ok(&["app", "ls"]).contains("site"));
    app.write(".env", "KEY=hunter2");
    wait_for_page(&node, "/", "first");

    app.write("saved", "second");
    fs::rename(app.dir.join("saved"), app.dir.join("index.html")).unwrap();
    wait_for_page(&node, "/", "second");
    assert!(node.interrupt().success());
}

#[test]
fn script_reads_the_cluster_file_only_for_missing_resources() {
    if !can_run_trial_nodes() {
        return;
    }
    let app = App::new(&[
        ("index.html", "page"),
        (".env", "not a variable"),
        ("nodectl.toml", "app = 'site'\nconfig = ['common']"),
        ("nodectl-cluster.toml", "config.common.COLOR = 'blue'"),
    ]);
    let mut node = start_dev(&[app.path()]);
    wait_for_page(&node, "/", "page");
    assert!(node.interrupt().success());

    app.write("nodectl-cluster.toml", "not TOML");
    node.start_by(&["dev", "--trial", "--http", "127.0.0.1:0", "--https", "off", app.path()]);
    wait_for_page(&node, "/", "page");
}

#[test]
fn database_is_created_without_the_rest_of_the_cluster_file() {
    let Some(image) = postgres_image::archive() else { return };
    on_own_network(move || {
        let manifest = format!(
            "app = 'shop'\nimage = '{TAG}'\ndatabases = ['main']\n\
             process.idle.command = 'trap exit TERM; sleep 1000 & wait'"
        );
        let cluster_file = format!(
            "ingress.domain = 'apps.example.com'\n\
             database.main = {{ engine = 'postgres', image = '{TAG}', members = 3, memory = '900GB' }}"
        );
        let app = App::new(&[("nodectl.toml", &manifest), ("nodectl-cluster.toml", &cluster_file)]);
        let mut node = Node::start();
        node.ok(&["image", "load", image.to_str().unwrap()]);
        assert!(node.interrupt().success());

        node.start_again(&[app.path()]);
        let query = r#"psql "$DATABASE_URL" -Atc 'select 6 * 7'"#;
        assert_eq!(node.ok(&["exec", "shop", "--", "sh", "-c", query]), "42\n");
        assert!(!node.ok(&["ingress", "show"]).contains("apps.example.com"));
    });
}

#[test]
fn host_processes_have_own_ports_and_end_with_their_node() {
    let Some(app) = App::hello() else { return };
    app.write(".env", "GREETING=Howdy");
    let mut node = app.start_without_isolation(&["--watch"]);
    node.ok(&["scale", "web=2", "-a", "site"]);
    wait_for_page(&node, "/", "Howdy from site/web.1 on ");
    wait_for_page(&node, "/", "Howdy from site/web.2 on ");

    fs::remove_file(app.dir.join(".env")).unwrap();
    wait_for_page(&node, "/", "Hello from ");

    let shim = app.shim();
    signal(shim, libc::SIGKILL);
    wait_for("the node to notice the shim's end", SOON, || status_field(shim, "Name").map_or(Ok(()), Err));

    let other = App::new(&[("index.html", "a static site ends too")]);
    node.ok(&["deploy", other.path(), "--name", "other"]);
    node.end(libc::SIGKILL);
    app.wait_until_nothing_runs(&node);
}

/// The environment is no way to find a process: it is empty during an `exec`, and Puma overwrites it with its title.
#[test]
fn killed_shim_leaves_no_host_process_even_without_its_node() {
    let Some(app) = App::hello() else { return };
    app.write("Procfile", "web: (setsid env -i sleep 600 &); python3 app.py");
    let mut node = app.start_without_isolation(&[]);
    wait_for_page(&node, "/", "Hello from ");

    let before = app.processes();
    signal(app.shim(), libc::SIGKILL);
    app.wait_for_end_of(&before);
    wait_for_page(&node, "/", "Hello from ");

    let shim = app.shim();
    signal(shim, libc::SIGSTOP);
    node.end(libc::SIGKILL);
    signal(shim, libc::SIGKILL);
    app.wait_until_nothing_runs(&node);
}

#[test]
fn app_that_kills_its_process_group_leaves_no_host_process() {
    let Some(app) = App::hello() else { return };
    app.write("Procfile", "web: (setsid env -i sleep 600 &); python3 app.py");
    let mut node = app.start_without_isolation(&[]);
    wait_for_page(&node, "/", "Hello from ");

    let before = app.processes();
    let shim = app.shim();
    let parse_field = |name| status_field(shim, name).unwrap().parse::<i32>().unwrap();
    let reaper = parse_field("PPid");
    signal(reaper, libc::SIGTERM);
    signal(-parse_field("NSpgid"), libc::SIGKILL);
    app.wait_for_end_of(&before);
    assert!(node.interrupt().success());
}

#[test]
fn next_start_ends_the_host_processes_that_outlived_all_of_nodectl() {
    let Some(app) = App::hello() else { return };
    let mut node = app.start_without_isolation(&[]);
    wait_for_page(&node, "/", "Hello from ");

    let before = app.processes();
    let own = processes_of(&node);
    for number in [libc::SIGSTOP, libc::SIGKILL] {
        own.iter().for_each(|pid| signal(*pid, number));
    }
    node.ends();
    assert!(!app.processes().is_empty());

    node.start_by(&app.arguments_without_isolation());
    app.wait_for_end_of(&before);
    assert!(node.interrupt().success());
}

#[test]
fn shim_ends_if_its_node_died_while_it_started() {
    let Some(app) = App::hello() else { return };
    let mut node = app.start_without_isolation(&[]);
    wait_for_page(&node, "/", "Hello from ");
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", app.shim())).unwrap();
    let run_directory = arguments.split_terminator('\0').next_back().unwrap();
    let copy = tempfile::tempdir().unwrap();
    fs::copy(format!("{run_directory}/order"), copy.path().join("order")).unwrap();
    assert!(node.interrupt().success());

    let (closed, _) = UnixStream::pair().unwrap();
    let mut command = Command::new(BINARY);
    command.args(["shim", "--trial"]).arg(copy.path()).stdin(OwnedFd::from(closed));
    let mut shim = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_for("the shim to end", SOON, || shim.try_wait().unwrap().ok_or("it runs".to_owned()));
    shim.wait().unwrap();

    assert!(copy.path().join("exit").exists());
    assert_eq!(app.processes(), [0; 0]);
}

#[test]
fn upload_causes_no_deploy_but_a_save_does() {
    let Some(app) = App::hello() else { return };
    let stores =
        "def do_GET(self) -> None:\n        open(f'uploads/{os.urandom(4).hex()}.png', 'w').write('pixels')";
    let code = HELLO.replace("def do_GET(self) -> None:", stores);
    fs::create_dir(app.dir.join("uploads")).unwrap();
    app.write("app.py", &code);
    let mut node = app.start_without_isolation(&["--watch"]);

    // Each upload gets the time in which it would have been deployed.
    for _ in 0..3 {
        wait_for_page(&node, "/", "(v1)");
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
    app.write("app.py", &code.replace("Hello", "Howdy"));
    wait_for_page(&node, "/", "Howdy");
    wait_for_page(&node, "/", "(v2)");
    assert!(node.interrupt().success());
}

#[test]
fn host_processes_survive_the_leader_and_only_their_user_changes_them() {
    let Some(app) = App::hello() else { return };
    let mut cluster = app.start_without_isolation(&["--nodes", "3"]);
    cluster.ok(&["scale", "web=3", "-a", "site"]);
    for name in ["node-1", "node-2", "node-3"] {
        wait_for_page(&cluster, "/", &format!(" on {name} "));
    }

    let home = tempfile::tempdir().unwrap();
    let as_operator = |arguments: &[&str]| {
        let mut command = cluster.command(arguments);
        command.env_remove("NODECTL_ADDR").env_remove("XDG_CONFIG_HOME").env("HOME", home.path());
        command.output().unwrap()
    };
    let token = cluster.json(&["user", "token", "add", "--kind", "operator", "--role", "administrator"]);
    let subnet = fs::read_to_string(cluster.data.join("loopback-subnet")).unwrap();
    let server = format!("{}.11:27400", subnet.rsplit_once('.').unwrap().0);
    let login = as_operator(&["login", &server, "--token", token["token"].as_str().unwrap()]);
    assert!(login.status.success(), "{login:?}");
    assert!(text(&as_operator(&["status"]).stdout).contains("Nothing is isolated"));
    let refusal = text(&as_operator(&["config", "set", "BASH_ENV=x", "-a", "site"]).stderr);
    assert!(refusal.contains("only the user who started it"), "{refusal}");

    cluster.ok(&["cluster", "chaos", "kill", "leader"]);
    cluster.ok(&["config", "set", "GREETING=Hi", "-a", "site"]);
    wait_for_page(&cluster, "/", "Hi from ");

    assert!(cluster.interrupt().success());
    app.wait_until_nothing_runs(&cluster);
}

#[test]
fn django_project_without_a_list_of_dependencies_runs_in_place() {
    let Some(app) = App::hello() else { return };
    fs::remove_file(app.dir.join("Procfile")).unwrap();
    app.write("manage.py", MANAGE_PY);

    let mut node = app.start_without_isolation(&[]);
    wait_for_page(&node, "/", "Hello from site/web.1 on ");
    node.ok(&["deploy", app.path()]);
    assert!(node.interrupt().success());
}

#[test]
fn server_beside_an_index_page_runs_in_place_and_is_not_a_site() {
    let Some(app) = App::hello() else { return };
    fs::remove_file(app.dir.join("Procfile")).unwrap();
    app.write("manage.py", MANAGE_PY);
    app.write("index.html", "a template");

    let mut node = app.start_without_isolation(&[]);
    wait_for_page(&node, "/", "Hello from site/web.1 on ");

    // The first release's placeholder is a site, which must not make the app one.
    let again = node.run(&["deploy", app.path()]);
    let notes = text(&again.stderr);
    assert!(again.status.success() && !notes.contains("static site"), "{notes}");
    assert!(node.interrupt().success());
}

#[test]
fn commands_need_the_flag_and_its_directory() {
    let Some(app) = App::hello() else { return };
    let other = App::new(&[("Procfile", PROCFILE), ("app.py", HELLO)]);
    let mut node = app.start_without_isolation(&[]);
    assert_refused(&node, &["deploy", other.path()], "builds and commands");
    assert_refused(&node, &["deploy", "--image", "nginx"], "container images");
    assert_refused(&node, &["app", "set", "working_dir=/tmp", "-a", "site"], "commands");
    for verb in ["init", "join"] {
        assert!(failure(&node, &[verb, "--no-isolation"]).contains("unexpected argument"));
    }
    assert!(node.interrupt().success());

    node.start_by(&["dev", "--trial", "--http", "127.0.0.1:0", "--https", "off"]);
    wait_for("the refusal of the stored app", SOON, || {
        let status = node.ok(&["status", "site"]);
        if status.contains("dev --no-isolation") { Ok(()) } else { Err(status) }
    });
    assert_eq!(app.processes(), [0; 0]);
}

/// A directory named `site`.
struct App {
    dir: PathBuf,
    _parent: tempfile::TempDir,
}

impl App {
    fn new(files: &[(&str, &str)]) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let app = Self { dir: parent.path().canonicalize().unwrap().join("site"), _parent: parent };
        fs::create_dir(&app.dir).unwrap();
        files.iter().for_each(|(name, content)| app.write(name, content));
        app
    }

    /// The Python example. Reports a skip if it cannot run.
    fn hello() -> Option<Self> {
        let can_run = can_run_trial_nodes() && has_programs(&["bash", "python3", "setsid"]);
        can_run.then(|| Self::new(&[("Procfile", PROCFILE), ("app.py", HELLO)]))
    }

    fn path(&self) -> &str {
        self.dir.to_str().unwrap()
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.dir.join(name), content).unwrap();
    }

    fn arguments_without_isolation(&self) -> [&str; 7] {
        ["dev", "--http", "127.0.0.1:0", "--https", "off", "--no-isolation", self.path()]
    }

    fn start_without_isolation(&self, flags: &[&str]) -> Node {
        let node = Node::start_as(&[&self.arguments_without_isolation(), flags].concat());
        assert!(node.ready.contains("Nothing is isolated"), "{}", node.ready);
        node
    }

    /// The processes that work in the directory.
    fn processes(&self) -> Vec<i32> {
        let is_here = |pid: &i32| fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == self.dir);
        all_processes().filter(is_here).collect()
    }

    /// The shim of one of its instances.
    fn shim(&self) -> i32 {
        let parents = self.processes().into_iter().filter_map(|pid| status_field(pid, "PPid")?.parse().ok());
        let is_shim = |pid: &i32| status_field(*pid, "Name").is_some_and(|name| name == "nodectl-shim");
        parents.filter(is_shim).max().unwrap()
    }

    fn wait_for_end_of(&self, pids: &[i32]) {
        wait_until_empty(|| self.processes().into_iter().filter(|pid| pids.contains(pid)).collect());
    }

    fn wait_until_nothing_runs(&self, node: &Node) {
        wait_until_empty(|| [self.processes(), processes_of(node)].concat());
    }
}

/// On failure, names each process that is left.
fn wait_until_empty(list_processes: impl Fn() -> Vec<i32>) {
    let describe = |pid: i32| (pid, status_field(pid, "Name"), status_field(pid, "PPid"));
    wait_for("the end of the processes", SOON, || {
        let left: Vec<_> = list_processes().into_iter().map(describe).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}
