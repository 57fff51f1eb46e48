//! `[project]`, `files`, shared volumes, `once` and `target_port`.

use super::{faults, read};
use crate::app::ProcessSpec;

fn web(keys: &str) -> String {
    format!("app = 'shop'\n[process.web]\n{keys}\n")
}

fn process(text: &str, name: &str) -> ProcessSpec {
    let processes = read(text).spec.processes;
    processes.into_iter().find(|(other, _)| other.as_str() == name).expect("a process of that name").1
}

#[test]
fn names_default_to_the_app_and_are_folded() {
    let names = |keys: &str| {
        let spec = read(&format!("app = 'shop-db'\n[project]\nname = 'shop'\n{keys}")).spec;
        spec.network.project.expect("a project").names
    };
    assert_eq!(names(""), ["shop-db"]);
    assert_eq!(names("names = ['DB', 'my_db', 'db', 'db.local']"), ["db", "my_db", "db.local"]);
}

#[test]
fn only_a_member_may_set_port() {
    let text = web("port = 80\nenv = { PORT = '3000' }");
    assert!(faults(&text).contains("is set by nodectl"));
    read(&format!("{text}[project]\nname = 'shop'"));
}

#[test]
fn both_forms_of_a_file_are_equal() {
    let files = |entry: &str| process(&web(&format!("files = [{entry}]")), "web").container.files;
    assert_eq!(files("'./a:/etc/a/:ro'"), files("{ source = './a', path = '/etc/a', read_only = true }"));
}

#[test]
fn the_release_command_gets_files_but_no_shared_volume() {
    let keys = "files = ['./a:/a']\nvolumes = [{ name = 'v', path = '/v', shared = true }]";
    let release = process(&format!("{}[deploy]\nrelease_command = 'true'", web(keys)), "release");
    assert_eq!(release.container.files.len(), 1);
    assert!(release.mounts.is_empty());
}

#[test]
fn a_volume_is_shared_only_if_every_process_says_so() {
    let both = |one: bool, other: bool| {
        let volume = |shared: bool| format!("volumes = [{{ name = 'v', path = '/v', shared = {shared} }}]");
        format!("{}[process.worker]\n{}", web(&volume(one)), volume(other))
    };
    assert!(process(&both(true, true), "worker").stops_first());
    assert!(faults(&both(true, false)).contains("but worker does not"));
    assert!(faults(&both(false, false)).contains("unless each sets shared = true"));
}

#[test]
fn a_process_may_have_several_tcp_services() {
    let text = web("port = 3000\n[[tcp]]\n[[tcp]]\ntarget_port = 22\npublic_port = 2222");
    let ports: Vec<_> = read(&text).spec.tcp.iter().map(|tcp| (tcp.port, tcp.target_port)).collect();
    assert_eq!(ports[1], (Some(22), Some(22)));
    assert_eq!(ports[0].1, None);
}

#[test]
fn mistakes_are_explained() {
    let cases = [
        ("[project]\nnames = ['db']", "needs a name"),
        ("[project]\nname = 'p'\nnames = ['localhost']", "other than localhost"),
        ("[project]\nname = 'p'\nnames = ['a b']", "must list host names"),
        ("files = ['./a']", "write SOURCE:PATH"),
        ("files = ['./a:etc/a']", "must be an absolute path"),
        ("files = ['./a:/a', './b:/a/']", "two entries at /a"),
        ("files = [{ source = './a', content = 'b', path = '/a' }]", "either a source"),
        ("files = [{ source = '.', path = '/a', exclude = ['../b'] }]", "a path below the source"),
        ("files = [{ source = '.', path = '/a', exclude = ['*.log'] }]", "without patterns"),
        ("files = [{ content = 'a', path = '/v' }]\nvolumes = ['v:/v']", "only a directory can seed"),
        ("volumes = [{ name = 'v', path = '/v', shared = true, size = '1GB' }]", "cannot be combined"),
        ("volumes = [{ tmpfs = '1MB', path = '/v', shared = true }]", "needs a named volume"),
        ("extra_hosts = ['db']", "NAME=ADDRESS"),
        ("public_udp = ['53:0']", "PUBLIC:TARGET"),
        ("public_udp = [53, '53:54']", "port 53 twice"),
        ("public_udp = 53\npublic = false", "public_udp makes process web public"),
        ("public_udp = 53\n[process.a]\npublic_udp = 53", "both publish UDP port 53"),
        ("once = true", "is not for a process named web"),
        ("[process.a]\nonce = true\ncount = 2", "cannot be combined with once"),
        ("[process.a]\nonce = true\n[process.b]\nonce = true", "an app has one such process"),
        ("[[tcp]]\ntarget_port = 80", "reserves for HTTP"),
    ];
    for (keys, expected) in cases {
        let errors = faults(&web(keys));
        assert!(errors.contains(expected), "{keys}: {errors}");
    }
}
