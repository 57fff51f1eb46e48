//! The frameworks that a buildpack's default command would start wrongly or not at all. See [`FRAMEWORKS`].
//!
//! A Python command depends on the app's modules, so `python.rs` derives it. `php.rs` finds a PHP app's document root.
//! A framework that needs no setting has no row: `build_plan/output.rs` recognizes its server after the build.

use super::package;
use crate::languages;
use crate::listing::Listing;
use regex::Regex;
use serde_json::Value;

type Pairs = &'static [(&'static str, &'static str)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runtime {
    Node,
    Php,
}

#[derive(Debug)]
pub struct Framework {
    pub name: &'static str,
    pub runtime: Runtime,
    /// It is recognized by one of these dependencies.
    packages: &'static [&'static str],
    /// A further condition.
    applies: fn(&Listing<'_>) -> bool,
    /// The generated `start` script, which the default replaces.
    pub replaces: Option<&'static str>,
    /// Becomes the `build` script of a project that has none.
    pub build_script: Option<&'static str>,
    /// The directory that is served as a static site.
    pub site: Option<&'static str>,
    /// The first file that exists after the build selects its command.
    pub starts: Pairs,
    /// Defaults for the build.
    pub build_env: Pairs,
    /// Defaults for the running app.
    pub env: Pairs,
    /// Variables that the user must set.
    pub secrets: &'static [&'static str],
}

const NODE: Framework = Framework {
    name: "",
    runtime: Runtime::Node,
    packages: &[],
    applies: |_| true,
    replaces: None,
    build_script: None,
    site: None,
    starts: &[],
    build_env: &[],
    env: &[],
    secrets: &[],
};
const PHP: Framework = Framework { runtime: Runtime::Php, ..NODE };

pub const FRAMEWORKS: &[Framework] = &[
    Framework {
        name: "Laravel",
        packages: &["laravel/framework"],
        env: &[("LOG_CHANNEL", "stderr")],
        secrets: &["APP_KEY"],
        ..PHP
    },
    Framework {
        name: "Symfony",
        packages: &["symfony/framework-bundle", "symfony/symfony"],
        // The buildpack installs none of the packages that the default environment, `dev`, loads.
        build_env: &[("APP_ENV", "prod")],
        env: &[("APP_ENV", "prod")],
        secrets: &["APP_SECRET"],
        ..PHP
    },
    Framework { name: "CodeIgniter", packages: &["codeigniter4/framework"], ..PHP },
    Framework { name: "Slim", packages: &["slim/slim"], ..PHP },
    Framework {
        name: "Next.js in an Nx workspace",
        packages: &["@nx/next"],
        applies: has_one_next_app,
        build_script: Some("nx run-many --target=build"),
        starts: &[("nx.json", "npx next start $(dirname apps/*/.next) --hostname 0.0.0.0")],
        build_env: &[("NX_DAEMON", "false")],
        ..NODE
    },
    Framework {
        name: "Next.js",
        packages: &["next"],
        applies: is_next_export,
        replaces: Some("next start"),
        site: Some("out"),
        ..NODE
    },
    Framework {
        name: "Next.js",
        packages: &["next"],
        applies: |source| source.package("").has_server(),
        replaces: Some("next start"),
        // Otherwise it redirects to `localhost`, which the proxy cannot tell from an intended redirect.
        starts: &[("node_modules/.bin/next", "npm start -- --hostname 0.0.0.0")],
        ..NODE
    },
    Framework {
        name: "SvelteKit",
        packages: &["@sveltejs/kit"],
        // In other projects, this file may be for browsers.
        starts: &[("build/index.js", "node build/index.js")],
        // The only variable that makes adapter-auto choose adapter-node.
        build_env: &[("GCP_BUILDPACKS", "true")],
        // Forms are refused if the server assumes the wrong scheme.
        env: &[("PROTOCOL_HEADER", "x-forwarded-proto")],
        ..NODE
    },
    Framework {
        name: "Eleventy",
        packages: &["@11ty/eleventy"],
        // Beside other processes, it may only build their documentation.
        applies: |source| !source.has("Procfile"),
        build_script: Some("eleventy"),
        ..NODE
    },
];

/// `None` also for a Node.js project whose `start` script runs a server in its own way.
pub fn detect(source: &Listing<'_>) -> Option<&'static Framework> {
    let composer = source.json("composer.json");
    // Beside another language, Node.js only builds assets.
    let npm = if languages::detect(source).len() > 1 { Value::Null } else { source.json(package::FILE) };
    let has_server = source.package("").has_server();

    FRAMEWORKS.iter().find(|framework| {
        let has_own_server =
            has_server && framework.replaces.is_none_or(|script| npm["scripts"]["start"] != script);
        let is_used = framework.packages.iter().any(|name| match framework.runtime {
            Runtime::Php => composer["require"].get(name).is_some() && source.has("public/index.php"),
            Runtime::Node => {
                !has_own_server
                    && npm["dependencies"].get(name).or(npm["devDependencies"].get(name)).is_some()
            }
        });
        is_used && (framework.applies)(source)
    })
}

/// `next start` refuses to run such a project.
pub(crate) fn is_next_export(source: &Listing<'_>) -> bool {
    let setting =
        Regex::new(r#"(?m)^(?:[\w .:]+=\s*\{)?\s*output:\s*["']export["']"#).expect("a constant pattern");
    source.paths().any(|path| path.starts_with("next.config.") && setting.is_match(&source.read(path)))
}

fn has_one_next_app(source: &Listing<'_>) -> bool {
    let files = source.paths().filter_map(|path| path.strip_prefix("apps/")?.split_once('/'));
    files.filter(|(_, file)| file.starts_with("next.config.")).count() == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn framework_is_recognized_by_its_dependency_unless_a_script_starts_it() {
        for (file, text, expected) in [
            ("composer.json", r#"{"require": {"symfony/framework-bundle": "7"}}"#, Some("Symfony")),
            ("composer.json", r#"{"require": {"symfony/console": "7"}}"#, None),
            ("package.json", r#"{"devDependencies": {"@sveltejs/kit": "2"}}"#, Some("SvelteKit")),
            ("package.json", r#"{"dependencies": {"next": "16"}, "scripts": {"start": "node a.js"}}"#, None),
            ("package.json", "[", None),
        ] {
            let files = [(file, text), ("public/index.php", "")];
            assert_eq!(detect(&Listing::of_texts(&files)).map(|it| it.name), expected, "{text}");
        }
    }

    #[test]
    fn next_is_a_site_only_if_it_always_exports() {
        for (start, config, expected) in [
            ("next start", "const config = {\n  output: 'export',\n}", Some(Some("out"))),
            ("next start", "module.exports = { output: \"export\" }", Some(Some("out"))),
            ("next start", "  // output: 'export',", Some(None)),
            ("next start", "  output: isPages ? 'export' : undefined,", Some(None)),
            ("next start -p 80", "", None),
        ] {
            let package =
                serde_json::json!({ "dependencies": { "next": "16" }, "scripts": { "start": start } })
                    .to_string();
            let files = [("package.json", package.as_str()), ("next.config.ts", config)];
            assert_eq!(detect(&Listing::of_texts(&files)).map(|it| it.site), expected, "{start} {config}");
        }
    }

    #[test]
    fn nx_workspace_has_a_default_only_with_one_app() {
        let files = [
            ("package.json", r#"{"devDependencies": {"@nx/next": "23"}}"#),
            ("apps/shop/next.config.js", ""),
            ("apps/blog/next.config.js", ""),
        ];
        assert!(detect(&Listing::of_texts(&files[..2])).is_some());
        assert!(detect(&Listing::of_texts(&files)).is_none());
    }
}
