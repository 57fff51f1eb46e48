//! The sidecars of a manifest: their mistakes, what they count for, and who gets them.

use super::*;
use crate::app::AppSpec;
use crate::app::describe::differences;
use crate::ids::{AppName, ProcessName};
use crate::manifest::edit::Draft;

const WEB: &str = "app = 'shop'\nimage = 'shop:1'\n[process.web]\nport = 80\nmemory = '100MB'\n";

fn spec(rest: &str) -> AppSpec {
    let image = ImageFacts { has_command: true, ..ImageFacts::default() };
    read(&format!("{WEB}{rest}")).resolve(&image).unwrap().spec
}

fn web() -> ProcessName {
    ProcessName::new("web").unwrap()
}

#[test]
fn mistakes_in_a_sidecar_are_named() {
    for (sidecars, problem) in [
        ("{ name = 'a' }", "needs an image, or a command"),
        ("{ command = 'a' }", "needs a name"),
        ("{ image = 'a:1' }, { image = 'b/a:2' }", "two sidecars named a"),
        ("{ image = 'a', port = 1 }, { image = 'b', port = 1 }", "also that of sidecar a"),
        ("{ image = 'a', once = true, port = 1 }", "cannot be combined with once"),
        ("{ name = 'a', command = 'a', inherit = ['A'] }", "applies only with an image"),
        ("{ image = 'a', inherit = ['A=1'] }", "not the name of a variable"),
        ("{ image = 'a', timeout = '1m' }", "applies only with once"),
        ("{ image = 'a', health = '/up' }", "needs the sidecar's port"),
        ("{ image = 'a', mounts = ['/etc'] }", "the process has no such mount"),
        ("{ image = 'a', volumes = ['/:/host'] }", "the sidecar then names it"),
        ("{ image = 'a', userns = 'host' }", "the process, above its first sidecar"),
    ] {
        let errors = faults(&format!("{WEB}sidecar = [{sidecars}]"));
        assert!(errors.contains(problem), "{sidecars}: {errors}");
    }
}

#[test]
fn instance_needs_its_sidecars_and_the_larger_of_itself_and_a_step() {
    for (step, memory_bytes) in [("50MB", 130_000_000), ("400MB", 430_000_000)] {
        let spec = spec(&format!(
            "sidecar = [{{ image = 'a', memory = '10MB' }}, {{ image = 'b', memory = '20MB' }}, \
             {{ image = 'c', memory = '{step}', once = true }}]"
        ));
        let need = spec.processes[&web()].need();
        assert_eq!((need.memory_bytes, need.cpu_milli), (memory_bytes, 300));
    }
}

#[test]
fn jobs_and_the_release_command_get_only_the_sidecars_that_join_tasks() {
    let spec = spec(
        "sidecar = [{ image = 'logs' }, { image = 'proxy', tasks = true }]\n\
         [deploy]\nrelease_command = 'migrate'\n[[job]]\nname = 'mail'\ncommand = 'mail'",
    );
    let release_command = spec.processes.values().find(|process| process.once).unwrap();

    for task in [release_command, &spec.jobs[0].process] {
        let names: Vec<&str> = task.sidecars.iter().map(|sidecar| sidecar.name.as_str()).collect();
        assert_eq!(names, ["proxy"]);
    }
}

#[test]
fn instance_receives_the_secrets_of_its_sidecars() {
    let spec = spec("sidecar = [{ image = 'a', env.KEY = { secret = 'key' }, secrets = ['file'] }]");

    let names: Vec<&str> = spec.secrets_of(&web()).into_iter().map(|secret| secret.name.as_str()).collect();

    assert_eq!(names, ["file", "key"]);
}

#[test]
fn instance_receives_a_secret_that_only_its_sidecar_inherits() {
    for (inherit, count) in [("[]", 0), ("['URL']", 1)] {
        let spec = spec(&format!(
            "env.URL = 'localhost'\nsidecar = [{{ image = 'a', inherit = {inherit} }}]\n[env]\nURL = {{ secret = 'url' }}"
        ));
        assert_eq!(spec.secrets_of(&web()).len(), count, "{inherit}");
    }
}

#[test]
fn edit_and_plan_name_a_sidecars_key_alike() {
    let before = spec("sidecar = [{ image = 'a', memory = '10MB' }, { image = 'b' }]");
    let mut draft = Draft::new(&AppName::new("shop").unwrap(), "shop:1", &before, false);

    draft.set("process.web.sidecar.a.memory=20MB").unwrap();

    let after = draft.parse().unwrap().spec;
    let keys: Vec<String> = differences(Some(&before), &after).into_iter().map(|it| it.key).collect();
    assert_eq!(keys, ["process.web.sidecar.a.memory"]);
}

#[test]
fn plan_shows_a_new_order_of_sidecars() {
    let before = spec("sidecar = [{ image = 'a' }, { image = 'b' }]");
    let after = spec("sidecar = [{ image = 'b' }, { image = 'a' }]");

    assert!(!differences(Some(&before), &after).is_empty());
}
