//! Tells an app's data from the files that programs recreate, by their paths in the container. Pure.
//!
//! A false warning is worse than none, so a doubtful name counts as generated. Only [`is_temporary`] decides about
//! deletions.

use nodectl_model::app::volume::layer_files::is_within;
use std::path::Path;

pub(crate) const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";
pub(super) const SQLITE_JOURNAL_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

const TEMPORARY_DIRECTORIES: [&str; 8] =
    ["tmp", "temp", "cache", ".cache", "log", "logs", "run", "__pycache__"];
const TEMPORARY_EXTENSIONS: [&str; 5] = ["log", "pid", "pyc", "tmp", "lock"];
const DATABASE_EXTENSIONS: [&str; 4] = ["db", "db3", "sqlite", "sqlite3"];
const UPLOAD_DIRECTORIES: [&str; 2] = ["uploads", "upload"];

/// The system's own directories, and those of web servers.
#[rustfmt::skip]
const SYSTEM_PATHS: &[&str] = &[
    "/bin", "/dev", "/etc", "/lib", "/lib64", "/sbin",
    "/usr/bin", "/usr/include", "/usr/lib", "/usr/lib64", "/usr/libexec", "/usr/sbin", "/usr/share",
    "/usr/local/bin", "/usr/local/bundle", "/usr/local/etc", "/usr/local/include", "/usr/local/lib",
    "/usr/local/sbin", "/usr/local/share", "/var/lock", "/var/spool",
    "/var/lib/apache2", "/var/lib/dhcp", "/var/lib/logrotate", "/var/lib/nginx", "/var/lib/pam", "/var/lib/php",
    "/var/lib/systemd", "/var/lib/ucf", "/var/lib/unit",
];
/// Packages, and the state of tools that keep it in SQLite.
#[rustfmt::skip]
const IGNORED_DIRECTORIES: &[&str] = &[
    "__pycache__", "node_modules", "site-packages", "dist-packages", "vendor", "venv", ".venv", "nltk_data",
    "apk", "apt", "dnf", "dpkg", "rpm", "yum",
    ".bundle", ".git", ".gradle", ".ipython", ".jupyter", ".m2", ".mozilla", ".next", ".npm", ".pki",
];
/// Build output, compiled templates and sessions.
#[rustfmt::skip]
const GENERATED_DIRECTORIES: &[&str] = &[
    "_build", "assets", "build", "bundles", "compiled", "dist", "generated", "packs", "static", "staticfiles",
    "target", "templates_c", "caddy", "catalina", "debugbar", "framework", "runtime", "webapps",
];
/// Parts of names, such as in `proxy_temp`, `flask_session` and `access.log.1`.
#[rustfmt::skip]
const GENERATED_WORDS: &[&str] = &[
    "heartbeat", "jwks", "log", "logs", "pids", "session", "sessions", "sitemap", "sitemaps", "temp", "tmp",
    "thumb", "thumbs", "thumbnail", "thumbnails",
];
const CACHE_WORDS: &[&str] = &["cache", "caches", "celerybeat"];
const BROWSER_WORDS: &[&str] = &["chrome", "chromium", "playwright", "puppeteer"];
const GENERATED_EXTENSIONS: &[&str] = &["class", "err", "hprof", "jfr", "out", "sock", "swp", "tsbuildinfo"];

/// The files of a directory that count as data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Directory {
    /// None, here or below.
    Ignored,
    /// Only databases, and directories of uploads.
    Generated,
    /// Only databases.
    Temporary,
    /// Databases, and files that were written after the start-up.
    Ordinary,
    /// All of them.
    Uploads,
}

impl Directory {
    /// Classifies a subdirectory of this one. An app's `working_dir` may have any name, such as `/build`.
    pub fn child(self, path: &Path, working_dir: &Path) -> Self {
        let name = lowercase_name(path);
        let is_hidden = name.starts_with('.') && name != ".data";
        let is_temporary = TEMPORARY_DIRECTORIES.contains(&name.as_str());
        let is_system = is_system_file(path, working_dir);
        match self {
            _ if working_dir.starts_with(path) && !is_temporary && self != Self::Temporary => Self::Ordinary,
            _ if has_word(&name, CACHE_WORDS) => Self::Ignored,
            _ if is_temporary => Self::Temporary,
            Self::Uploads => Self::Uploads,
            _ if IGNORED_DIRECTORIES.contains(&name.as_str()) || has_word(&name, BROWSER_WORDS) => {
                Self::Ignored
            }
            Self::Temporary if name.contains("profile") => Self::Ignored,
            Self::Temporary | Self::Ignored => self,
            _ if is_uploads(path) => Self::Uploads,
            Self::Generated => self,
            _ if is_hidden || has_word(&name, GENERATED_WORDS) => Self::Generated,
            _ if GENERATED_DIRECTORIES.contains(&name.as_str()) => Self::Generated,
            _ if is_system => Self::Generated,
            Self::Ordinary => self,
        }
    }

    /// Whether a SQLite database at this path is data.
    pub fn counts_database(self, path: &Path) -> bool {
        let name = lowercase_name(path);
        let is_in_tmp = path.parent().is_some_and(|parent| parent.ends_with("tmp"));
        let is_expected =
            matches!(self, Self::Ordinary | Self::Uploads) || is_in_tmp || has_database_extension(path);
        is_expected && !name.starts_with('.') && !has_word(&name, CACHE_WORDS)
    }

    /// Whether another file at this path can be data.
    pub fn counts_file(self, path: &Path) -> bool {
        let name = lowercase_name(path);
        let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
        let is_core_dump =
            name == "core" || name.strip_prefix("core.").is_some_and(|it| it.parse::<u32>().is_ok());
        let is_generated = is_core_dump
            || GENERATED_EXTENSIONS.contains(&extension)
            || has_word(&name, GENERATED_WORDS)
            || has_word(&name, CACHE_WORDS)
            || name.starts_with("sess_");

        let is_journal = SQLITE_JOURNAL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
        !name.starts_with('.')
            && !is_journal
            && !TEMPORARY_EXTENSIONS.contains(&extension)
            && (self == Self::Uploads || self == Self::Ordinary && !is_generated)
    }
}

/// Whether a file is temporary beyond doubt. The disk floor deletes no others.
pub(crate) fn is_temporary(path: &Path) -> bool {
    let is_below = |names: &[&str]| {
        path.parent().into_iter().flatten().any(|name| names.iter().any(|known| name == *known))
    };
    let has_temporary_extension = path
        .extension()
        .is_some_and(|extension| TEMPORARY_EXTENSIONS.iter().any(|known| extension == *known));
    is_below(&TEMPORARY_DIRECTORIES) || has_temporary_extension && !is_below(&UPLOAD_DIRECTORIES)
}

/// Whether a file is in one of the system's own directories, where an entrypoint writes its settings.
pub(crate) fn is_system_file(path: &Path, working_dir: &Path) -> bool {
    let is_in_app = working_dir.parent().is_some() && path.starts_with(working_dir);
    is_within(path, SYSTEM_PATHS) && !is_in_app && !path.ancestors().any(is_uploads)
}

pub(super) fn has_database_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| DATABASE_EXTENSIONS.iter().any(|known| extension == *known))
}

/// The directory for a volume that keeps the files in `parent`. A volume hides the image's files at its path, so there
/// is none if the data lies beside the code.
pub(super) fn volume_directory<'a>(
    parent: &'a Path,
    working_dir: &Path,
    mut image_has_files: impl FnMut(&Path) -> bool,
) -> Option<&'a Path> {
    const SHARED_PATHS: &[&str] =
        &["/home", "/mnt", "/opt", "/root", "/srv", "/usr", "/var", "/var/lib", "/var/www"];
    let is_narrow = |path: &Path| {
        !working_dir.starts_with(path)
            && !SHARED_PATHS.iter().any(|shared| path == Path::new(shared))
            && path.parent() != Some(Path::new("/home"))
    };
    let mut candidates: Vec<&Path> =
        parent.ancestors().filter(|path| *path == parent || is_narrow(path)).collect();
    candidates.retain(|path| {
        path.parent().is_some() && *path != Path::new("/etc") && !is_temporary(&path.join("x"))
    });
    candidates.reverse();

    let mut candidates = candidates.into_iter();
    let uploads = candidates.clone().find(|path| is_uploads(path));
    uploads.or_else(|| candidates.find(|path| !image_has_files(path)))
}

fn is_uploads(path: &Path) -> bool {
    UPLOAD_DIRECTORIES.contains(&lowercase_name(path).as_str())
}

fn lowercase_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().to_lowercase()
}

fn has_word(name: &str, words: &[&str]) -> bool {
    name.split(['.', '-', '_']).any(|word| words.contains(&word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory_of(file: &Path) -> Directory {
        let mut parents: Vec<&Path> =
            file.ancestors().skip(1).filter(|path| path.parent().is_some()).collect();
        parents.reverse();
        parents.into_iter().fold(Directory::Ordinary, |above, path| above.child(path, Path::new("/app")))
    }

    fn is_data(path: &str) -> bool {
        directory_of(Path::new(path)).counts_file(Path::new(path))
    }

    fn is_database(path: &str) -> bool {
        let directory = directory_of(Path::new(path));
        directory != Directory::Ignored && directory.counts_database(Path::new(path))
    }

    #[test]
    fn files_of_frameworks_and_servers_are_no_data() {
        let paths = "
            /app/.next/server/app/blog.html /app/.next/cache/images/a/b.webp /root/.npm/_logs/debug-0.log
            /app/node_modules/.vite/deps.json /app/build/server/pages/index.json /root/.pm2/module_conf.json
            /app/shop/__pycache__/views.cpython-312.pyc /app/staticfiles/admin/base.css /app/flask_session/2029240f
            /usr/local/lib/python3.12/encodings/x.py /root/.config/matplotlib/fonts.json /app/gunicorn.pid
            /app/celerybeat-schedule.dat /root/nltk_data/punkt.zip /app/nohup.out /app/core.123 /root/.ash_history
            /app/tmp/cache/bootsnap/load-path /app/log/production.log.1 /app/public/assets/app-1f.js /app/access.log.2
            /var/cache/nginx/proxy/a /etc/nginx/conf.d/default.conf /var/lib/nginx/body/0001 /run/nginx.pid
            /usr/share/nginx/html/env.js /usr/local/openresty/nginx/proxy_temp/1/0001 /data/caddy/instance.uuid
            /app/storage/framework/views/9f.php /app/storage/logs/laravel.log /app/bootstrap/cache/config.php
            /var/lib/php/sessions/sess_1 /app/var/cache/prod/Container.php /app/error_log /app/writable/session/ci_1
            /tmp/hsperfdata_root/1 /usr/local/tomcat/work/Catalina/localhost/ROOT/index_jsp.java /app/hs_err_pid1.log
            /usr/local/tomcat/webapps/ROOT/index.jsp /app/java_pid1.hprof /app/uploads/tmp/part /tmp/uploads/part
            /var/lib/dpkg/status /usr/bin/vim /app/db.sqlite3-shm /app/public/sitemap.xml /app/heartbeat
            /app/jwks.json /app/public/thumbnails/a.jpg /app/public/img/a_thumb.jpg";
        assert_eq!(paths.split_whitespace().filter(|path| is_data(path)).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn uploads_and_documents_are_data() {
        let paths = "
            /app/uploads/a.jpg /app/static/uploads/a.jpg /app/media/2027/a.pdf /app/storage/ab/cd/abcd /app/db.json
            /app/storage/app/public/a.png /data/dump.rdb /var/lib/shop/orders.mv.db /app/.data/notes.txt
            /usr/share/nginx/html/uploads/a.png /app/uploads/vendor/change_log.txt /app/blog/login.txt";
        assert_eq!(paths.split_whitespace().filter(|path| !is_data(path)).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn databases_are_data_except_those_of_caches_and_tools() {
        for path in
            ["/app/db.sqlite3", "/app/orders", "/tmp/orders", "/tmp/a/b.db", "/root/.n8n/database.sqlite"]
        {
            assert!(is_database(path), "{path}");
        }
        for path in [
            "/app/http_cache.sqlite",
            "/app/.coverage",
            "/app/celerybeat-schedule",
            "/root/.pki/nssdb/cert9.db",
            "/root/.cache/x/index.db",
            "/tmp/rust_mozprofileAb/cookies.sqlite",
            "/var/lib/rpm/rpmdb.sqlite",
        ] {
            assert!(!is_database(path), "{path}");
        }
    }

    #[test]
    fn volume_is_proposed_only_where_it_hides_no_code() {
        let code = [
            "/app/manage.py",
            "/app/db/migrate/1.rb",
            "/app/static/a.css",
            "/app/data/seed.csv",
            "/app/uploads/a",
        ];
        let image_has_files = |directory: &Path| code.iter().any(|file| is_within(file, &[directory]));
        for (parent, expected) in [
            ("/app", None),
            ("/app/db", None),
            ("/tmp", None),
            ("/", None),
            ("/app/data", None),
            ("/app/data/orders", Some("/app/data/orders")),
            ("/app/uploads/2027", Some("/app/uploads")),
            ("/app/static/photos/a", Some("/app/static/photos")),
            ("/app/storage/ab/cd", Some("/app/storage")),
            ("/var/lib/shop/a", Some("/var/lib/shop")),
            ("/home/node/.n8n", Some("/home/node/.n8n")),
        ] {
            let directory = volume_directory(Path::new(parent), Path::new("/app"), image_has_files);
            assert_eq!(directory, expected.map(Path::new), "{parent}");
        }
    }
}
