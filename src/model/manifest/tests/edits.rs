//! Edits by key, domains, and `public = false`.

use super::*;
use crate::app::AppSpec;
use crate::ids::AppName;
use crate::ids::{AppKey, TenantName};
use crate::manifest::edit::{Draft, add_host};
use crate::project::public_process;
use crate::routes::options::TlsMode;

const SHOP: &str = "[process.web]\ncount = 2\nhealth = '/up'\n[process.worker]\ncommand = 'work'\n\
                    [[route]]\nhost = 'shop.example.com'\n[[job]]\nname = 'nightly'\ncommand = 'report'\n";

fn spec(keys: &str) -> AppSpec {
    let image = ImageFacts { has_command: true, ..ImageFacts::default() };
    read(&format!("app = 'shop'\n{keys}")).resolve(&image).unwrap().spec
}

/// Applies `KEY=VALUE`, or unsets `-KEY`.
fn edited(change: &str) -> Result<AppSpec, String> {
    let mut draft = Draft::new(&AppName::new("shop").unwrap(), "shop:1", &spec(SHOP), false);
    let changed = match change.strip_prefix('-') {
        Some(key) => draft.unset(key),
        None => draft.set(change),
    };
    changed.and_then(|()| draft.parse()).map(|manifest| manifest.spec).map_err(|error| error.0)
}

#[test]
fn an_edit_equals_the_same_change_to_the_manifest() {
    let (web, route, job) = ("count = 2", "host = 'shop.example.com'", "command = 'report'");
    for (change, old, new) in [
        ("web.memory=512MB", web, "count = 2\nmemory = '512MB'"),
        ("memory = 512MB", web, "count = 2\nmemory = '512MB'"),
        ("process.web.cpu=0.5", web, "count = 2\ncpu = '500m'"),
        ("web.count=0", web, "count = 0"),
        ("web.autoscale.max=4", web, "autoscale = { max = 4 }"),
        ("web.everywhere=false", web, web),
        ("web.health.interval=5s", "'/up'", "{ http = '/up', interval = '5s' }"),
        ("web.health.command=true", "'/up'", "{ command = 'true' }"),
        ("worker.command=work --queue=mail", "'work'", "'work --queue=mail'"),
        ("worker.command=[\"a\", \"b c\"]", "'work'", "['a', 'b c']"),
        ("worker.volumes=data:/data", "'work'", "'work'\nvolumes = ['data:/data']"),
        ("process.clock.command=tick", "[[route]]", "[process.clock]\ncommand = 'tick'\n[[route]]"),
        ("env.a.b={\"n\": 3.10}", "[[route]]", "[env]\n'a.b' = '{\"n\": 3.10}'\n[[route]]"),
        ("env.KEY.secret=key", "[[route]]", "[env]\nKEY = { secret = 'key' }\n[[route]]"),
        ("deploy.max_surge=1", "[[route]]", "[deploy]\nmax_surge = 1\n[[route]]"),
        ("route.compress=true", route, "host = 'shop.example.com'\ncompress = true"),
        ("route[0].tls=auto", route, "host = 'shop.example.com'\ntls = 'auto'"),
        ("route.shop.example.com.max_body=1MB", route, "host = 'shop.example.com'\nmax_body = '1MB'"),
        ("route.1={ path = '/x' }", "[[job]]", "[[route]]\npath = '/x'\n[[job]]"),
        ("nightly.schedule=0 3 * * *", job, "command = 'report'\nschedule = '0 3 * * *'"),
        ("tcp.port=5432", "[[job]]", "[[tcp]]\nport = 5432\n[[job]]"),
        ("-web.count", web, ""),
        ("-web.memory", web, web),
        ("-worker", "[process.worker]\ncommand = 'work'", ""),
        ("-route.shop.example.com", "[[route]]\nhost = 'shop.example.com'", ""),
        ("-job.nightly", "[[job]]\nname = 'nightly'\ncommand = 'report'", ""),
    ] {
        assert_eq!(edited(change), Ok(spec(&SHOP.replace(old, new))), "{change}");
    }
}

#[test]
fn a_key_can_be_added_to_the_health_shorthand() {
    let mut draft = Draft::new(&AppName::new("shop").unwrap(), "shop:1", &spec(SHOP), false);

    draft.set("health=/ready").unwrap();
    draft.set("health.grace=2s").unwrap();

    assert_eq!(
        draft.parse().unwrap().spec,
        spec(&SHOP.replace("'/up'", "{ http = '/ready', grace = '2s' }"))
    );
}

#[test]
fn a_bad_edit_names_its_cause() {
    for (change, cause) in [
        ("web.memory", "write KEY=VALUE"),
        ("web.memory=", "nodectl app unset web.memory"),
        ("web.memory=512", "a size with its unit"),
        ("web.memroy=1GB", "did you mean \"memory\"?"),
        ("wbe.memory=1GB", "did you mean web?"),
        ("strategy=recreate", "did you mean deploy.strategy?"),
        ("LOG_LEVEL=debug", "nodectl config set"),
        ("web..memory=1GB", "is not a key"),
        ("web.count.max=1", "count is 2, which has no keys"),
        ("depends_on=[db]", "not a TOML list"),
        ("web.memory=\"1GB\"\nimage = 'other'", "a size with its unit"),
        ("route.5.tls=auto", "choose one of route.\"shop.example.com\""),
        ("app=other", "use `nodectl app rename`"),
        ("build.target=x", "no part of a release"),
        ("public=false", "the route shop.example.com/ makes process web public"),
        ("-web.memroy", "did you mean \"memory\"?"),
        ("-process.clock", "no process clock"),
        ("-env.MISSING", "no such variable"),
        ("-image", "needs an image"),
    ] {
        let error = edited(change).expect_err(change);
        assert!(error.contains(cause), "{change}: {error}");
    }
}

#[test]
fn a_new_domain_serves_what_the_app_serves_under_the_same_restrictions() {
    let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
    let processes = "[process.web]\n[process.api]\nport = 1\n";
    for (routes, expected) in [
        ("", "/ web"),
        ("[[route]]\nhost = 'a.test'\nallow = '::1'", "/ web restricted"),
        ("[[route]]\nhost = 'a.test'\npath = '/admin'\nallow = '::1'", "/admin web restricted, / web"),
        (
            "[[route]]\nhost = 'a.test'\n[[route]]\nhost = 'a.test'\npath = '/api'\nprocess = 'api'",
            "/ web, /api api",
        ),
        ("[[route]]\npath = '/api'\nprocess = 'api'", "/ web, /api api"),
        ("[[route]]\nhost = 'a.test'\nredirect = 'https://b.test'", "/ web"),
    ] {
        let mut spec = spec(&format!("{processes}{routes}"));
        add_host(&key, &mut spec, "new.test", None, TlsMode::Auto).unwrap();
        let once = spec.clone();
        add_host(&key, &mut spec, "new.test", None, TlsMode::Auto).unwrap();
        assert_eq!(spec, once);

        let added = spec.routes.iter().filter(|route| route.host.as_deref() == Some("new.test"));
        let describe = |route: &crate::app::RouteSpec| {
            assert_eq!(route.options.tls, TlsMode::Auto);
            let access = if route.options.restricts_access() { " restricted" } else { "" };
            format!("{} {}{access}", route.path, route.process)
        };
        assert_eq!(added.map(describe).collect::<Vec<_>>().join(", "), expected, "{routes}");
    }
}

#[test]
fn a_private_app_has_no_public_process() {
    for (keys, is_public) in [
        ("public = false", false),
        ("public = true", true),
        ("[process.web]\npublic = false\n[process.api]\nport = 1", false),
        ("[process.api]\nport = 1\npublic = false", false),
        ("[process.web]\n[process.api]\nport = 1\npublic = false", true),
    ] {
        assert_eq!(public_process(&spec(keys)).is_some(), is_public, "{keys}");
    }

    assert!(faults("app = 'a'\npublic = false\n[[tcp]]\npublic_port = 5432").contains("public_port"));
    assert!(faults("app = 'a'\npublic = 'no'").contains("true or false"));
    assert!(
        read("app = 'a'\n[env]\npublic = false").notes.iter().any(|note| note.starts_with("warning: public"))
    );
}
