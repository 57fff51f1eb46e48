//! Reads from a PHP project its document root, and whether its installation needs Node.js.

use super::frameworks::{self, Runtime};
use crate::listing::Listing;
use regex::Regex;
use serde_json::Value;
use std::collections::BTreeSet;

/// The usual names of a document root. An `index.php` in another directory, such as `admin`, is a page of the site.
const ROOT_NAMES: [&str; 10] =
    ["docroot", "htdocs", "html", "httpdocs", "pub", "public", "public_html", "web", "webroot", "www"];
const OTHER_CODE: [&str; 5] = ["docs", "example", "examples", "test", "tests"];
/// The Composer scripts that a build runs.
const BUILD_SCRIPTS: [&str; 5] =
    ["compile", "post-autoload-dump", "post-install-cmd", "pre-autoload-dump", "pre-install-cmd"];

/// The directories that may be the document root. Empty if that is the project's own directory.
pub fn document_roots<'a>(source: &'a Listing<'_>) -> Vec<&'a str> {
    if frameworks::detect(source).is_some_and(|framework| framework.runtime == Runtime::Php) {
        return vec!["public"];
    }
    if has_top_page(source) {
        let mut roots = front_directories(source);
        roots.retain(|root| only_forwards_to(source, root));
        return roots;
    }

    let mut roots = front_directories(source);
    // Beside scripts at the top, a nested one may belong to a bundled library.
    let has_top_script = source.paths().any(|path| path.ends_with(".php") && !path.contains('/'));
    if has_top_script && roots.iter().any(|root| root.contains('/')) {
        roots.push(".");
    }
    roots
}

/// The outermost directories that look like a document root, unless a `.htaccess` already confines requests to one.
pub fn front_directories<'a>(source: &'a Listing<'_>) -> Vec<&'a str> {
    let is_root = |directory: &&str| {
        directory.rsplit('/').next().is_some_and(|name| ROOT_NAMES.contains(&name))
            && !directory.split('/').any(|part| OTHER_CODE.contains(&part))
    };
    let mut roots: Vec<&str> =
        source.paths().filter_map(|path| path.strip_suffix("/index.php")).filter(is_root).collect();
    if roots.iter().any(|root| !root.contains('/')) {
        roots.retain(|root| !root.contains('/'));
    }
    if roots.iter().any(|root| rewrites_everything_to(source, root)) {
        return Vec::new();
    }
    roots
}

/// The directory with a start page that an nginx configuration at the top names as its `root`.
pub fn nginx_root<'a>(source: &'a Listing<'_>) -> Option<&'a str> {
    let files = source.paths().filter(|path| path.starts_with("nginx") && path.contains(".conf"));
    let text: String = files.map(|path| source.read(path)).collect();
    let root = text.lines().find_map(|line| line.trim().strip_prefix("root ")?.split(';').next())?;
    let name = root.trim().trim_end_matches('/').rsplit('/').next()?;
    let mut directories = source.paths().filter_map(|path| Some(path.split_once("/index.")?.0));
    directories.find(|directory| *directory == name)
}

/// Whether the project's own directory has a start page.
pub fn has_top_page(source: &Listing<'_>) -> bool {
    let names_top_page = |line: &str| {
        let pages = line.trim_start().strip_prefix("DirectoryIndex ").unwrap_or_default();
        pages.split_whitespace().any(|page| !page.contains('/') && source.has(page))
    };
    ["index.php", "index.html", "index.htm"].iter().any(|page| source.has(page))
        || source.read(".htaccess").lines().any(names_top_page)
}

/// Whether the start page at the top is a stub for shared hosting, which includes or redirects to `directory`.
fn only_forwards_to(source: &Listing<'_>, directory: &str) -> bool {
    const STATEMENTS_MAX: usize = 2;
    let forward = Regex::new(
        r#"(?i)(?:(?:require|include)[^;'"]*['"]|location:\s*|url=)\.?/?(\w+)(?:/|/index\.php)?['"]"#,
    )
    .expect("a constant pattern");
    let has_other_scripts =
        source.paths().any(|path| path.ends_with(".php") && !path.contains('/') && path != "index.php");
    let text = source.read(if source.has("index.php") { "index.php" } else { "index.html" });

    !has_other_scripts
        && text.matches(';').count() <= STATEMENTS_MAX
        // The front controller may depend on such settings.
        && !text.contains("define")
        && !text.contains('$')
        && forward.captures_iter(&text).any(|found| &found[1] == directory)
}

/// Whether the top `.htaccess` already hides all files outside `directory`. The app may depend on its rules.
fn rewrites_everything_to(source: &Listing<'_>, directory: &str) -> bool {
    let text = source.read(".htaccess");
    let rule = Regex::new(r"(?m)^\s*RewriteRule\s+\^?\(\.\*\)\$?\s+/?(\S+)/\$1").expect("a constant pattern");
    // Such a condition exempts the files that exist.
    let tests_files = text.split_whitespace().any(|word| ["-f", "!-f", "-s", "!-s"].contains(&word));
    !tests_files && rule.captures_iter(&text).any(|found| &found[1] == directory)
}

/// The command that serves a document root with Heroku's buildpack.
pub fn start_command(root: &str) -> String {
    let directory = format!("{root}/");
    format!("heroku-php-apache2 {}", shlex::try_quote(&directory).expect("a path has no NUL"))
}

/// Whether a command starts a server of Heroku's buildpack without a document root.
pub fn serves_top_directory(command: &str) -> bool {
    ["heroku-php-apache2", "heroku-php-nginx"].iter().any(|server| command.trim_end().ends_with(server))
}

/// Whether `composer install` may run Node.js. A shell script counts, because it may run anything.
pub fn install_needs_node(source: &Listing<'_>) -> bool {
    let composer = source.json("composer.json");
    let tool = Regex::new(
        r"\b(node|node_modules|npm|npx|pnpm|yarn|bower|encore|grunt|gulp|vite|webpack|make|bash|sh)\b",
    )
    .expect("a constant pattern");

    let mut pending = BUILD_SCRIPTS.to_vec();
    let mut seen = BTreeSet::new();
    while let Some(name) = pending.pop() {
        let script = &composer["scripts"][name];
        if tool.is_match(&script.to_string()) {
            return true;
        }
        let lines = script.as_array().into_iter().flatten().chain([script]).filter_map(Value::as_str);
        let called = lines.filter_map(|line| line.strip_prefix('@')?.split(' ').next());
        pending.extend(called.filter(|name| seen.insert(*name)));
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_root_follows_from_the_front_controller() {
        let rewrite = "RewriteRule ^(.*)$ public/$1 [L]";
        let conditional = format!("RewriteCond %{{REQUEST_FILENAME}} !-f\n{rewrite}");
        for (paths, text, expected) in [
            ("public/index.php public/admin/index.php", "", "public"),
            ("web/index.php views/site/index.php", "", "web"),
            ("backend/web/index.php frontend/web/index.php", "", "backend/web frontend/web"),
            ("src/public/index.php tests/web/index.php", "", "src/public"),
            ("index.php public/index.php", "", ""),
            ("index.php public/index.php", "<?php require __DIR__ . '/public/index.php';", "public"),
            ("index.php web/index.php", "<?php header('Location: web/'); exit;", "web"),
            ("index.php web/index.php", "<?php require 'web/header.php';", ""),
            (
                "composer.json index.php public/index.php",
                r#"{"require": {"laravel/framework": "12"}}"#,
                "public",
            ),
            ("login.php saml/www/index.php", "", "saml/www ."),
            (".htaccess home.php www/index.php", "DirectoryIndex home.php", ""),
            ("hook.php admin/index.php", "", ""),
            (".htaccess public/index.php", rewrite, ""),
            (".htaccess public/index.php", conditional.as_str(), "public"),
        ] {
            let files: Vec<_> = paths.split(' ').map(|path| (path, text)).collect();
            assert_eq!(document_roots(&Listing::of_texts(&files)).join(" "), expected, "{paths} {text}");
        }
    }
}
