//! Tells a new app where its framework keeps data by default, although no file declares a volume. See [`STORES`].

use super::{Deploy, Method, Unused, sqlite_file};
use crate::label::label_from;
use crate::listing::{Listing, split};
use crate::ways::BUILDPACK_DIRECTORY;
use std::path::{Path, PathBuf};

/// The variables that move a database to a server.
const DATABASE_VARIABLES: [&str; 4] = ["DATABASE_URL", "DATABASE_CLIENT", "DB_CONNECTION", "DB_URL"];

struct Store {
    framework: &'static str,
    is_database: bool,
    /// The end of a file's path, and a text that it has outside comments. All of them must be found.
    signs: &'static [(&'static str, &'static str)],
    /// From the app's directory.
    path: &'static str,
    /// Set if code lies beside the data, which a volume would hide. It says how to move the data to `/data`.
    setting: Option<&'static str>,
}

const DATABASE: Store = Store { framework: "", is_database: true, signs: &[], path: "", setting: None };
const UPLOADS: Store = Store { is_database: false, ..DATABASE };

/// Of the rows that apply, the first one for the database and the first one for uploads count.
const STORES: &[Store] = &[
    Store {
        framework: "Rails",
        signs: &[("config/database.yml", "db/production.sqlite3")],
        path: "db",
        setting: Some("set DATABASE_URL=sqlite3:/data/production.sqlite3"),
        ..DATABASE
    },
    Store {
        framework: "Rails",
        signs: &[("config/database.yml", "storage/production")],
        path: "storage",
        ..DATABASE
    },
    Store {
        framework: "Rails",
        signs: &[
            ("config/environments/production.rb", "service = :local"),
            ("db/schema.rb", "active_storage"),
        ],
        path: "storage",
        ..UPLOADS
    },
    Store {
        framework: "Laravel",
        signs: &[("config/database.php", "'DB_CONNECTION', 'sqlite'")],
        path: "database",
        setting: Some("set DB_DATABASE=/data/database.sqlite"),
        ..DATABASE
    },
    Store {
        framework: "Django",
        signs: &[("settings.py", "django.db.backends.sqlite3")],
        path: "db.sqlite3",
        setting: Some("set the database's NAME to /data/db.sqlite3 in settings.py"),
        ..DATABASE
    },
    Store {
        framework: "Django",
        signs: &[("settings/base.py", "django.db.backends.sqlite3")],
        path: "db.sqlite3",
        setting: Some("set the database's NAME to /data/db.sqlite3 in its settings"),
        ..DATABASE
    },
    Store {
        framework: "Prisma",
        signs: &[("schema.prisma", "\"sqlite\"")],
        path: "prisma",
        setting: Some("set the datasource's url to file:/data/app.db"),
        ..DATABASE
    },
    Store {
        framework: "Strapi",
        signs: &[("package.json", "\"@strapi/strapi\""), ("package.json", "sqlite3\"")],
        path: ".tmp",
        ..DATABASE
    },
    Store {
        framework: "Strapi",
        signs: &[("package.json", "\"@strapi/strapi\"")],
        path: "public/uploads",
        ..UPLOADS
    },
    Store {
        framework: "PocketBase",
        signs: &[("go.mod", "github.com/pocketbase/pocketbase v")],
        path: "pb_data",
        ..DATABASE
    },
];

pub(super) fn check(source: &Listing<'_>, deploy: &Deploy) -> Vec<Unused> {
    let has_server =
        deploy.has_database() || DATABASE_VARIABLES.iter().any(|it| deploy.variables.contains_key(*it));
    let find = |is_database: bool| {
        let mut stores = STORES.iter().filter(|store| store.is_database == is_database);
        stores.find_map(|store| Some((store, store.file_in(source)?)))
    };
    let mut stores: Vec<(&Store, &str)> =
        find(true).filter(|_| !has_server).into_iter().chain(find(false)).collect();
    stores.dedup_by_key(|(store, _)| store.path);
    if stores.is_empty() && !has_server {
        return Vec::from_iter(of_dockerfile(deploy).or_else(|| of_code(source, deploy)));
    }
    stores.into_iter().filter_map(|(store, file)| store.warning(file, deploy)).collect()
}

fn of_dockerfile(deploy: &Deploy) -> Option<Unused> {
    let dockerfile = deploy.dockerfile()?;
    let database = dockerfile.database_file()?;
    if deploy.kept_paths().iter().any(|kept| database.starts_with(kept)) {
        return None;
    }

    let file = dockerfile.path.clone();
    let summary =
        format!("{file} keeps a database in {}, and every restart loses that data", database.display());
    let remedy = remedy(&format!("data:{}", database.parent()?.display()), deploy);
    Some(Unused { file, summary, advice: vec![format!("to keep it, {remedy}")], is_warning: true })
}

/// With any volume, a variable has probably moved the file there.
fn of_code(source: &Listing<'_>, deploy: &Deploy) -> Option<Unused> {
    if !deploy.kept_paths().is_empty() || matches!(deploy.method, Method::NoBuild) {
        return None;
    }
    let found = sqlite_file::find(source)?;

    let (directory, name) = split(&found.path);
    let has_code =
        directory.is_empty() || directory == "/" || source.paths().any(|it| it.starts_with(directory));
    let target = working_directory(deploy).map(|working| working.join(directory.trim_end_matches('/')));
    let advice = match target.filter(|_| !has_code) {
        Some(target) => remedy(&format!("data:{}", target.display()), deploy),
        None => format!("{}, and make the app use /data/{name}", remedy("data:/data", deploy)),
    };

    let file = found.named_in.to_owned();
    let summary =
        format!("{file} keeps a database in {} by default, and every restart loses that data", found.path);
    Some(Unused { file, summary, advice: vec![format!("to keep it, {advice}")], is_warning: true })
}

/// `None` if it depends on a base image.
fn working_directory(deploy: &Deploy) -> Option<PathBuf> {
    match deploy.dockerfile() {
        Some(dockerfile) => dockerfile.working_directory(),
        None => Some(PathBuf::from(BUILDPACK_DIRECTORY)),
    }
}

fn remedy(volume: &str, deploy: &Deploy) -> String {
    match deploy.has_manifest || deploy.caller.is_server {
        true => format!("add {volume:?} to volumes in [process.web] of nodectl.toml"),
        false => format!("deploy with -v {volume}"),
    }
}

impl Store {
    /// The file with its first sign, if the source has all of them.
    fn file_in<'a>(&self, source: &'a Listing<'_>) -> Option<&'a str> {
        let find = |(name, sign): &(&str, &str)| {
            let has_sign = |line: &str| line.contains(*sign) && !line.trim_start().starts_with(['#', '/']);
            let mut files = source.paths().filter(|path| Path::new(path).ends_with(name));
            files.find(|path| source.read(path).lines().any(has_sign))
        };
        self.signs.iter().map(find).collect::<Option<Vec<&str>>>()?.first().copied()
    }

    fn warning(&self, file: &str, deploy: &Deploy) -> Option<Unused> {
        let directory = working_directory(deploy);
        let target = directory.map(|directory| directory.join(self.path)).filter(|_| self.setting.is_none());
        let is_kept = |kept: &String| target.as_ref().is_none_or(|target| target.starts_with(kept));
        if deploy.kept_paths().iter().any(is_kept) {
            return None;
        }

        let name = label_from(self.path).unwrap_or_default();
        let (volume, setting) = match (self.setting, target) {
            (Some(setting), _) => ("data:/data".to_owned(), format!(", and {setting}")),
            (None, Some(target)) => (format!("{name}:{}", target.display()), String::new()),
            (None, None) => (format!("{name}:WORKDIR/{}", self.path), String::new()),
        };
        let remedy = remedy(&volume, deploy);

        let content = if self.is_database { "its SQLite database" } else { "uploads" };
        Some(Unused {
            file: file.to_owned(),
            summary: format!(
                "{} keeps {content} in {} by default, and every restart loses that data",
                self.framework, self.path
            ),
            advice: vec![format!("to keep it, {remedy}{setting}")],
            is_warning: true,
        })
    }
}
