//! Source that has no project file at its top: the file that it implies, the site that it holds, or advice.

use super::kubernetes;
use super::languages::{self, OTHER_LANGUAGES};
use super::languages::{package, php};
use super::listing::Listing;
use super::procfile;
use regex::Regex;

const SITE_DIRECTORIES: [&str; 4] = ["htdocs", "public", "public_html", "www"];
/// Files that mark a subdirectory as deployable, besides those of languages.
const PROJECT_FILES: [&str; 4] = ["Dockerfile", "Procfile", "index.html", "nodectl.toml"];
/// The next step, by the end of a file's name.
const STEPS: [(&str, &str); 6] = [
    (".py", "for Python, add a requirements.txt with the dependencies, if any"),
    (".rb", "for Ruby, add a Gemfile and its Gemfile.lock"),
    (".go", "for Go, run `go mod init`"),
    (".php", "for PHP, add an index.php or a composer.json"),
    (".html", "for a static site, name its start page index.html"),
    (".js", "for Node.js, add a package.json with a start script"),
];
const NAMES_SHOWN: usize = 6;

/// The name and text of the project file with which a buildpack accepts a program that has no dependencies.
pub fn project_file(source: &Listing<'_>) -> Option<(&'static str, &'static str)> {
    let has_other_project = !languages::detect(source).is_empty()
        || OTHER_LANGUAGES.iter().any(|(file, _)| source.has(file))
        || source.has("environment.yml")
        || languages::find_server(source).is_some_and(|file| !file.ends_with(".php"));
    if has_other_project || (source.has("index.html") && !source.has("Procfile")) {
        return None;
    }

    let processes = source.read("Procfile");
    let runs = |name: &str| {
        let mut commands =
            processes.lines().filter_map(|line| procfile::first_command(line.split_once(':')?.1));
        commands.any(|(program, _)| program.trim_end_matches('3') == name)
    };
    let has_php_root = php::front_directories(source).iter().any(|root| !root.contains('/'));
    let candidates = [
        (source.has("server.js") || runs("node"), (package::FILE, "{}\n")),
        (runs("python"), ("requirements.txt", "")),
        (
            has_php_root && !source.paths().any(|path| path.ends_with("/composer.json")),
            ("composer.json", "{}\n"),
        ),
        (source.has("main.go"), ("go.mod", "module app\n\ngo 1.24\n")),
    ];
    let mut files = candidates.into_iter().filter(|(applies, _)| *applies).map(|(_, file)| file);
    files.next().filter(|_| files.next().is_none())
}

/// The document root of a project that has only static files, and at most a plain configuration of a web server.
pub fn site_directory(source: &Listing<'_>) -> Option<&'static str> {
    let rule =
        Regex::new(r"(?mi)^[^#\n]*\b(auth_\w+|AuthType|allow\s+\d|Require\s+(ip|host)|\w+_pass|ProxyPass)")
            .expect("a constant pattern");
    let needs_server = |path: &str| {
        let (_, extension) = path.rsplit_once('.').unwrap_or_default();
        match extension {
            "conf" | "htaccess" | "template" => rule.is_match(&source.read(path)),
            "php" => true,
            "" | "auth" | "html" | "md" | "txt" | "types" => path == "Caddyfile",
            _ => !SITE_DIRECTORIES.iter().any(|name| path.split('/').next() == Some(*name)),
        }
    };
    let mut roots = SITE_DIRECTORIES.into_iter().filter(|name| source.has(&format!("{name}/index.html")));
    roots.next().filter(|_| roots.next().is_none() && !source.paths().any(needs_server))
}

/// Says what a directory with nothing to deploy has, and the way forward. `None` if it is empty.
pub fn advice(source: &Listing<'_>) -> Option<String> {
    if languages::is_hugo_site(source) {
        return Some("found a Hugo site: run `hugo`, and deploy the directory public; for a Go program, use --buildpack heroku/go".into());
    }

    let is_project = |path: &&str| {
        path.rsplit_once('/').is_some_and(|(_, name)| {
            PROJECT_FILES.contains(&name)
                || name.ends_with("sproj")
                || languages::LANGUAGES.iter().any(|(_, files)| files.contains(&name))
        })
    };
    let mut found: Vec<&str> = source.paths().filter(is_project).collect();
    let has_top = |end: &str| source.paths().any(|path| path.ends_with(end) && !path.contains('/'));
    let next = match STEPS.iter().find(|(end, _)| has_top(end)) {
        Some((_, step)) => *step,
        None if found.is_empty() && kubernetes::is_directory(source) => kubernetes::ADVICE,
        None if found.is_empty() => "no official buildpack builds these, so add a Dockerfile",
        None => "deploy the directory of the app, as in `nodectl deploy DIRECTORY`",
    };

    if found.is_empty() {
        found.extend(source.paths());
    }
    found.sort_by_key(|path| path.matches('/').count());
    let more = if found.len() > NAMES_SHOWN { " and more" } else { "" };
    found.truncate(NAMES_SHOWN);
    (!found.is_empty()).then(|| format!("found {}{more}: {next}", found.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_published_only_if_nothing_suggests_a_server_or_a_password() {
        for (file, expected) in [
            (("nginx.conf", "root public; # auth_basic on;"), Some("public")),
            (("nginx.conf", "location / { auth_basic on; }"), None),
            (("src/main.c", ""), None),
            (("public/mail.php", ""), None),
            (("www/index.html", ""), None),
        ] {
            assert_eq!(
                site_directory(&Listing::of_texts(&[("public/index.html", ""), file])),
                expected,
                "{file:?}"
            );
        }
    }

    #[test]
    fn advice_names_the_files_and_the_next_step() {
        for (paths, expected) in [
            (
                "README.md api/go.mod web/package.json",
                "found api/go.mod, web/package.json: deploy the directory",
            ),
            ("app.py", "found app.py: for Python, add a requirements.txt"),
            ("hugo.toml", "found a Hugo site"),
        ] {
            let text = advice(&Listing::new(paths.split(' ').map(Into::into), |_| String::new())).unwrap();
            assert!(text.starts_with(expected), "{text}");
        }
    }
}
