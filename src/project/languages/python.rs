//! Finds the command that starts a Django, Flask, FastAPI or FastHTML app that has no Procfile.

use crate::listing::Listing;
use regex::Regex;
use std::collections::BTreeSet;

/// Files that name an app's dependencies, besides those of pip. Lock files also have those of other packages.
const DEPENDENCY_FILES: [&str; 3] = ["pyproject.toml", "Pipfile", "setup.py"];
/// The modules in which an app is created by convention.
const MODULES: [&str; 8] = ["__init__", "api", "app", "application", "asgi", "main", "server", "wsgi"];
const OTHER_CODE: [&str; 6] = ["docs", "example", "examples", "scripts", "test", "tests"];

#[derive(Debug, PartialEq, Eq)]
pub struct Start {
    pub framework: &'static str,
    /// Shell text.
    pub command: String,
    /// No server for production is among the dependencies.
    pub is_development_server: bool,
}

/// The reason that an app has no certain start command.
#[derive(Debug, thiserror::Error)]
pub enum Uncertain {
    #[error("the source has several apps: {}", .0.join(", "))]
    SeveralApps(Vec<String>),
    #[error("FastAPI needs a server, and uvicorn is not among the dependencies")]
    NoServer,
}

/// An application object, as servers name it.
struct Target {
    framework: &'static str,
    /// The directory from which the module is imported; empty for the top one.
    directory: String,
    module: String,
    /// Ends with `()` for a factory.
    object: String,
}

/// `None` if the source has none of these frameworks.
///
/// # Errors
/// It has one, but the command is not certain.
pub fn start(source: &Listing<'_>) -> Result<Option<Start>, Uncertain> {
    let packages = dependencies(source);
    let mut targets = if packages.contains("django") { django_targets(source) } else { Vec::new() };
    for framework in ["Flask", "FastAPI"].into_iter().filter(|name| packages.contains(&name.to_lowercase())) {
        targets.extend(constructed_targets(source, framework));
    }
    if packages.contains("python-fasthtml") {
        targets.extend(constructed_targets(source, "FastHTML"));
    }

    match &targets[..] {
        [] => Ok(None),
        [target] => command(target, &packages, source).map(Some),
        several => {
            let names: Vec<String> =
                several.iter().map(|it| format!("{}:{}", it.module, it.object)).collect();
            Err(Uncertain::SeveralApps(names))
        }
    }
}

/// The Django settings that still have the generated `ALLOWED_HOSTS = []`.
pub fn settings_without_hosts<'a>(source: &'a Listing<'_>) -> Option<&'a str> {
    source.paths().filter(|path| path.ends_with("/settings.py")).find(|path| {
        let text = source.read(path);
        text.contains("ALLOWED_HOSTS = []") && text.matches("ALLOWED_HOSTS").count() == 1
    })
}

fn command(target: &Target, packages: &BTreeSet<String>, source: &Listing<'_>) -> Result<Start, Uncertain> {
    let Target { framework, directory, module, object } = target;
    let has = |name: &str| packages.contains(name);
    let has_uvicorn =
        has("uvicorn") || has("fastapi[standard") || has("fastapi[all") || has("python-fasthtml");
    let uvicorn = |app: &str| format!("uvicorn {app} --host 0.0.0.0 --port $PORT");
    let gunicorn = |app: &str| format!("gunicorn {app} --bind 0.0.0.0:$PORT");
    let has_module = |name: &str| source.has(&format!("{directory}{}/{name}.py", module.replace('.', "/")));

    let factory = object.strip_suffix("()");
    let app = if factory.is_some() { format!("'{module}:{object}'") } else { format!("{module}:{object}") };
    let (command, is_development_server) = match *framework {
        "Django" if has("daphne") && has_module("asgi") => {
            (format!("daphne {module}.asgi:application --bind 0.0.0.0 --port $PORT"), false)
        }
        "Django" if has("gunicorn") && has_module("wsgi") => (gunicorn(&format!("{module}.wsgi")), false),
        "Django" if has_uvicorn && has_module("asgi") => {
            (uvicorn(&format!("{module}.asgi:application")), false)
        }
        "Django" => ("python manage.py runserver --noreload 0.0.0.0:$PORT".to_owned(), true),
        "Flask" if has("gunicorn") => (gunicorn(&app), false),
        "Flask" => (format!("flask --app {app} run --host 0.0.0.0 --port $PORT"), true),
        _ if has_uvicorn => {
            (uvicorn(&factory.map_or(app, |name| format!("--factory {module}:{name}"))), false)
        }
        _ if has("hypercorn") => (format!("hypercorn {app} --bind 0.0.0.0:$PORT"), false),
        _ => return Err(Uncertain::NoServer),
    };

    let enter = directory.strip_suffix('/').map(|name| format!("cd {name} && ")).unwrap_or_default();
    Ok(Start { framework, command: enter + &command, is_development_server })
}

/// The words of the files that list dependencies, in lower case. A package's extras are also there as `name[extra`.
pub(crate) fn dependencies(source: &Listing<'_>) -> BTreeSet<String> {
    let mut files: Vec<String> =
        DEPENDENCY_FILES.iter().chain(&["requirements.txt"]).map(|&it| it.into()).collect();
    let (include, word) = (pattern(r"(?m)^(?:-r|--requirement)[ =]*(?:\./)?(\S+)"), pattern(r"[\w.-]+"));
    let extras = pattern(r#"fastapi(?:\s*=\s*\{[^}]*extras\s*=)?\s*\[\s*["']?(standard|all)"#);

    let mut words = BTreeSet::new();
    let mut read = BTreeSet::new();
    while let Some(file) = files.pop() {
        if !read.insert(file.clone()) {
            continue;
        }

        let text = source.read(&file);
        let directory = &file[..file.rfind('/').map_or(0, |slash| slash + 1)];
        files.extend(include.captures_iter(&text).map(|found| format!("{directory}{}", &found[1])));

        let lines: Vec<&str> = text.lines().filter_map(|line| line.split('#').next()).collect();
        let text = lines.join("\n").to_lowercase();
        words.extend(word.find_iter(&text).map(|found| found.as_str().to_owned()));
        words.extend(extras.captures_iter(&text).map(|found| format!("fastapi[{}", &found[1])));
    }
    words
}

/// The project that each `manage.py` takes its settings from.
fn django_targets(source: &Listing<'_>) -> Vec<Target> {
    let settings = pattern(r#"DJANGO_SETTINGS_MODULE["']\s*[,\]]\s*=?\s*["']([\w.]+?)\.settings"#);
    let target = |path: &str| {
        let directory =
            path.strip_suffix("manage.py").filter(|it| it.is_empty() || it.ends_with('/'))?.to_owned();
        let module = settings.captures(&source.read(path))?[1].to_owned();
        Some(Target { framework: "Django", directory, module, object: "application".into() })
    };
    source.paths().filter(|path| is_own_module(path)).filter_map(target).collect()
}

/// The objects that `framework(…)` creates at the top of a module, or else the app factories.
fn constructed_targets(source: &Listing<'_>, framework: &'static str) -> Vec<Target> {
    // `app, rt = fast_app()` returns the app first.
    let call = if framework == "FastHTML" {
        r"(?:FastHTML|fast_app)\(".to_owned()
    } else {
        format!(r"{framework}\(")
    };
    let constructed = pattern(&format!(r"(?m)^(\w+)\s*(?:[:,][^=\n]+)?=\s*(?:\w+\.)?{call}"));
    let from_factory =
        pattern(r"(?m)^(app|application)\s*(?::[^=\n]+)?=\s*(?:\w+\.)?(?:create|make|get)_app\w*\(");
    let factory = pattern(r"(?m)^def (create_app|make_app)\((?:\s*\w+[^=,)]*=[^,)]*,?)*\s*\)");

    let is_conventional = |path: &&str| {
        MODULES.iter().any(|name| path.rsplit('/').next() == Some(format!("{name}.py").as_str()))
    };
    let call = pattern(&call);
    let own = || source.paths().filter(|path| is_own_module(path));
    let mut modules: Vec<_> = own().filter(is_conventional).map(|it| (it, source.read(it))).collect();
    if !modules.iter().any(|(_, text)| call.is_match(text)) {
        let is_script = |path: &&str| {
            path.ends_with("/__main__.py")
                || (path.ends_with(".py") && !path.contains('/') && !path.starts_with("test"))
        };
        modules = own().filter(is_script).map(|it| (it, source.read(it))).collect();
    }
    let find = |pattern: &Regex, suffix: &str| -> Vec<Target> {
        let found =
            modules.iter().flat_map(|(path, text)| pattern.captures_iter(text).map(move |it| (*path, it)));
        found.map(|(path, it)| target(source, framework, path, format!("{}{suffix}", &it[1]))).collect()
    };

    let is_used = modules.iter().any(|(_, text)| call.is_match(text));
    let mut kinds = [find(&constructed, ""), find(&from_factory, ""), find(&factory, "()")].into_iter();
    kinds.find(|targets| is_used && !targets.is_empty()).unwrap_or_default()
}

fn target(source: &Listing<'_>, framework: &'static str, path: &str, object: String) -> Target {
    // `src` holds packages, and is none itself.
    let directory = if path.starts_with("src/") && !source.has("src/__init__.py") { "src/" } else { "" };
    let module =
        path[directory.len()..].trim_end_matches(".py").trim_end_matches("/__init__").replace('/', ".");
    Target { framework, directory: directory.into(), module, object }
}

/// Whether a path is that of the app's own code, and can be put into a command as it is.
fn is_own_module(path: &str) -> bool {
    path != "__init__.py"
        && path.chars().all(|c| c.is_ascii_alphanumeric() || "_./-".contains(c))
        && !path.split('/').any(|part| OTHER_CODE.contains(&part))
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a constant pattern")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANAGE: &str = "    os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings.production')";
    const FACTORY: &str = "def create_app(test_config=None):\n    app = Flask(__name__)";

    #[test]
    fn the_command_follows_from_the_framework_and_the_installed_server() {
        let poetry = "[tool.poetry.dependencies]\nfastapi = {extras = [\"standard\"], version = \"^0.115\"}";
        let cases: [(&[(&str, &str)], &str); 10] = [
            (
                &[("requirements.txt", "python-fasthtml"), ("main.py", "app, rt = fast_app()")],
                "uvicorn main:app --host 0.0.0.0 --port $PORT",
            ),
            (
                &[
                    ("requirements.txt", "Django==5.1\r\ngunicorn"),
                    ("manage.py", MANAGE),
                    ("shop/wsgi.py", ""),
                ],
                "gunicorn shop.wsgi --bind 0.0.0.0:$PORT",
            ),
            (
                &[
                    ("requirements.txt", "django\n# gunicorn"),
                    ("web/manage.py", MANAGE),
                    ("web/shop/wsgi.py", ""),
                ],
                "cd web && python manage.py runserver --noreload 0.0.0.0:$PORT",
            ),
            (
                &[
                    ("requirements.txt", "-r deps/a.txt"),
                    ("deps/a.txt", "Flask\ngunicorn"),
                    ("blog/__init__.py", FACTORY),
                ],
                "gunicorn 'blog:create_app()' --bind 0.0.0.0:$PORT",
            ),
            (
                &[
                    ("Pipfile", "flask = '*'"),
                    ("blog/__init__.py", FACTORY),
                    ("wsgi.py", "app = create_app()"),
                ],
                "flask --app wsgi:app run --host 0.0.0.0 --port $PORT",
            ),
            (
                &[
                    ("pyproject.toml", poetry),
                    ("app/main.py", "api = FastAPI()"),
                    ("tests/app.py", "app = FastAPI()"),
                ],
                "uvicorn app.main:api --host 0.0.0.0 --port $PORT",
            ),
            (
                &[
                    ("pyproject.toml", "dependencies = ['fastapi[standard]>=0.1']"),
                    ("src/shop/main.py", "app: FastAPI = FastAPI()"),
                ],
                "cd src && uvicorn shop.main:app --host 0.0.0.0 --port $PORT",
            ),
            (
                &[
                    ("requirements.txt", "flask"),
                    ("app.py", "app = Flask('a')"),
                    ("api.py", "app = Flask('b')"),
                ],
                "the source has several apps: api:app, app:app",
            ),
            (
                &[("requirements.txt", "fastapi"), ("main.py", "app = FastAPI()")],
                "FastAPI needs a server, and uvicorn is not among the dependencies",
            ),
            (&[("requirements.txt", "requests"), ("main.py", "app = Flask('a')")], "none"),
        ];

        for (files, expected) in cases {
            let found = start(&Listing::of_texts(files));
            assert_eq!(
                found.map_or_else(
                    |problem| problem.to_string(),
                    |it| it.map_or("none".into(), |it| it.command)
                ),
                expected
            );
        }
    }
}
