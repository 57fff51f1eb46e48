//! The frameworks that a buildpack's default command would start wrongly or not at all. See [`FRAMEWORKS`].
//!
//! A Python command depends on the app's modules, so `python.rs` derives it.

use super::listing::Listing;
use super::{languages, package};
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
    /// The first file that exists after the build selects its command.
    pub starts: Pairs,
    /// Added to the source if they are missing.
    pub files: Pairs,
    /// Defaults for the build.
    pub build_env: Pairs,
    /// Defaults for the running app.
    pub env: Pairs,
    /// Variables that the user must set.
    pub secrets: &'static [&'static str],
}

const NITRO: (&str, &str) = (".output/server/index.mjs", "node .output/server/index.mjs");
const NODE: Framework = Framework {
    name: "",
    runtime: Runtime::Node,
    packages: &[],
    starts: &[NITRO],
    files: &[],
    build_env: &[],
    env: &[],
    secrets: &[],
};
const PHP: Framework = Framework {
    runtime: Runtime::Php,
    starts: &[("public/index.php", "heroku-php-apache2 public/")],
    files: &[("public/.htaccess", "DirectoryIndex index.php\nFallbackResource /index.php\n")],
    ..NODE
};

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
    Framework { name: "Nuxt", packages: &["nuxt"], ..NODE },
    Framework {
        name: "SvelteKit",
        packages: &["@sveltejs/kit"],
        starts: &[("build/index.js", "node build/index.js")],
        // The only variable that makes adapter-auto choose adapter-node.
        build_env: &[("GCP_BUILDPACKS", "true")],
        // Forms are refused if the server assumes the wrong scheme.
        env: &[("PROTOCOL_HEADER", "x-forwarded-proto")],
        ..NODE
    },
    Framework {
        name: "TanStack Start",
        packages: &["@tanstack/react-start", "@tanstack/solid-start"],
        starts: &[NITRO, ("dist/server/server.js", "npx srvx --prod -s ../client dist/server/server.js")],
        ..NODE
    },
    Framework {
        name: "Astro",
        packages: &["@astrojs/node"],
        starts: &[("dist/server/entry.mjs", "node dist/server/entry.mjs")],
        env: &[("HOST", "0.0.0.0")],
        ..NODE
    },
];

/// `None` also for a Node.js project whose `start` script runs a server.
pub fn detect(source: &Listing<'_>) -> Option<&'static Framework> {
    // The package manager reports a file that is not JSON.
    let read = |file| {
        serde_json::from_str::<Value>(source.read(file).trim_start_matches('\u{feff}')).unwrap_or_default()
    };
    let composer = read("composer.json");
    // Beside another language, Node.js only builds assets.
    let has_own_server = source.package("").has_server() || languages::detect(source).len() > 1;
    let npm = if has_own_server { Value::Null } else { read(package::FILE) };

    FRAMEWORKS.iter().find(|framework| {
        framework.packages.iter().any(|name| match framework.runtime {
            Runtime::Php => composer["require"].get(name).is_some() && source.has(framework.starts[0].0),
            Runtime::Node => npm["dependencies"].get(name).or(npm["devDependencies"].get(name)).is_some(),
        })
    })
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
            ("package.json", r#"{"dependencies": {"nuxt": "4"}, "scripts": {"start": "node a.js"}}"#, None),
            ("package.json", "[", None),
        ] {
            let files = [(file, text), ("public/index.php", "")];
            assert_eq!(detect(&Listing::of_texts(&files)).map(|it| it.name), expected, "{text}");
        }
    }
}
