//! The default `web` command of `dev --no-isolation`.

use nodectl_project::languages::python;
use nodectl_project::listing::Listing;
use std::collections::BTreeMap;
use std::path::Path;

/// The packages of each framework with its own server. The machine may have them although no file lists them.
const FRAMEWORK_PACKAGES: [&str; 3] = ["django", "flask", "fastapi\nuvicorn"];

pub(crate) fn has_default(dir: &Path) -> bool {
    default(&Listing::of_directory(dir)).is_some()
}

/// `None` unless the files imply one command.
pub(super) fn default(files: &Listing<'_>) -> Option<String> {
    of_python(files).or_else(|| of_node(files)).or_else(|| of_unlisted_framework(files))
}

fn of_python(files: &Listing<'_>) -> Option<String> {
    let Ok(Some(start)) = python::start(files) else { return None };
    // Unlike a container, the machine may lack `python`, and other machines could reach the debug pages.
    Some(start.command.replace("python manage.py", "python3 manage.py").replace(" 0.0.0.0", " 127.0.0.1"))
}

fn of_node(files: &Listing<'_>) -> Option<String> {
    match files.package("").script("start") {
        Some(_) => Some("npm start".to_owned()),
        None => files.has("server.js").then(|| "node server.js".to_owned()),
    }
}

fn of_unlisted_framework(files: &Listing<'_>) -> Option<String> {
    let mut commands = FRAMEWORK_PACKAGES.into_iter().filter_map(|packages| {
        let assumed = BTreeMap::from([("requirements.txt".to_owned(), packages.to_owned())]);
        of_python(&files.with_files(&assumed))
    });
    let first = commands.next()?;
    commands.next().is_none().then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_framework_needs_no_list_of_dependencies_and_listens_on_loopback() {
        let django = ("manage.py", "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')");
        let flask = ("app.py", "app = Flask(__name__)");
        let runserver = Some("python3 manage.py runserver --noreload 127.0.0.1:$PORT");

        for (files, expected) in [
            (&[django][..], runserver),
            (&[django, ("requirements.txt", "")], runserver),
            (&[django, flask, ("requirements.txt", "Django")], runserver),
            (&[flask], Some("flask --app app:app run --host 127.0.0.1 --port $PORT")),
            (&[flask, ("Pipfile", "flask\ngunicorn")], Some("gunicorn app:app --bind 127.0.0.1:$PORT")),
            (&[("main.py", "app = FastAPI()")], Some("uvicorn main:app --host 127.0.0.1 --port $PORT")),
            (&[flask, ("server.js", "")], Some("node server.js")),
            (&[django, flask], None),
            (&[("app.py", "print(1)")], None),
        ] {
            assert_eq!(default(&Listing::of_texts(files)).as_deref(), expected, "{files:?}");
        }
    }
}
