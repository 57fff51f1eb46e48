//! Plans the directory that a PHP app publishes.

use super::{BuildPlan, Condition, Error, Inputs, Mode};
use crate::languages::php;
use crate::listing::Listing;
use regex::Regex;

/// The document root for Paketo's PHP buildpack.
const PAKETO_ROOT: &str = "BP_PHP_WEB_DIR";
const FRONT_CONTROLLER: &str = "DirectoryIndex index.php index.html index.htm\nFallbackResource /index.php\n";
/// For a project that has to be served from its top. Its own rules follow, and so take precedence.
const PRIVATE_FILES: &str = r#"<FilesMatch "(?i)(^\.env|\.(db|env|ini|log|sql|sqlite3?)(-journal|-shm|-wal|\.\d+|\.gz)?$|^(database|parameters|secrets)\.ya?ml$|^(auth\.json|error_log|nodectl\.toml)$)">
    Require all denied
</FilesMatch>
"#;

impl BuildPlan {
    pub(super) fn choose_document_root(
        &mut self,
        inputs: &Inputs,
        source: &Listing<'_>,
    ) -> Result<(), Error> {
        let given = inputs
            .env
            .get(PAKETO_ROOT)
            .filter(|root| !self.builder.is_empty() && source.has(&format!("{root}/index.php")));
        let mut roots = given.map_or_else(|| php::document_roots(source), |root| vec![root.as_str()]);

        // A start page at the top competes with a front controller. A nested one belongs to a library or a plugin.
        let mut others = php::front_directories(source);
        others.retain(|root| !root.contains('/'));
        others.retain(|root| !is_placeholder(&source.read(&format!("{root}/index.php"))));
        others.extend(php::nginx_root(source).filter(|root| !others.contains(root)));
        if roots.is_empty() && !others.is_empty() && !inputs.is_serving {
            roots = others;
            roots.push(".");
        }

        match roots[..] {
            [] => self.publish_project(source),
            [root] => {
                self.document_root = Some(root.to_owned());
                self.default_files.insert(format!("{root}/.htaccess"), FRONT_CONTROLLER);
                let name = self.framework.map_or("PHP", |framework| framework.name);
                self.start(name, &php::start_command(root), Condition::HerokuPhp);
                if !self.builder.is_empty() {
                    self.env.insert(PAKETO_ROOT.into(), root.into());
                }
            }
            // The buildpacks that the user named are for another language.
            _ if self.mode == Mode::All && !self.buildpacks.iter().any(|name| name.contains("php")) => {}
            _ => return Err(Error::AmbiguousRoot(roots.into_iter().map(php::start_command).collect())),
        }
        Ok(())
    }

    fn publish_project(&mut self, source: &Listing<'_>) {
        let reason = if php::has_top_page(source) {
            "has a start page at its top"
        } else {
            "has no separate document root"
        };
        let root = php::front_directories(source).first().copied().unwrap_or("DIRECTORY");
        self.warn(&format!(
            "The whole project is published, because it {reason}; to publish only one directory, put `web: {}` into a Procfile",
            php::start_command(root)
        ));

        // Rules that could not be read exactly must not be replaced.
        let own = source.read(".htaccess");
        let is_unreadable =
            own.contains(nodectl_model::syntax::text::INVALID) || (own.is_empty() && source.has(".htaccess"));
        if self.has_heroku_method() && !is_unreadable {
            self.say("Denying requests for logs, databases and settings files, in .htaccess");
            self.files.insert(".htaccess".into(), format!("{}{PRIVATE_FILES}{own}", config_rule(source)));
        }
    }
}

/// Whether a script only prevents a directory listing. An empty text may be that of an unreadable file.
fn is_placeholder(script: &str) -> bool {
    let inert = Regex::new(r"<\?php|\?>|(?s:/\*.*?\*/)|(?://|#)[^\r\n?]*|(?:exit|die)(?:\(\))?;")
        .expect("a constant pattern");
    !script.is_empty() && inert.replace_all(script, "").trim().is_empty()
}

/// Denies each `config.yml` that browsers do not load. It grants nothing, so the app's own access rules still apply.
fn config_rule(source: &Listing<'_>) -> String {
    let public: Vec<String> =
        source.paths().filter(|path| is_browser_config(source, path)).map(regex::escape).collect();
    let rule = if public.is_empty() {
        "Require all denied".to_owned()
    } else {
        let paths = public.join("|");
        format!(
            "<If \"%{{REQUEST_FILENAME}} !~ m#^/(app|workspace)/({paths})$#\">\nRequire all denied\n</If>"
        )
    };
    format!("<FilesMatch \"(?i)^config\\.ya?ml$\">\n{rule}\n</FilesMatch>\n")
}

/// Whether a file is the `config.yml` of Decap CMS or a fork, or one that the start page beside it fetches.
fn is_browser_config(source: &Listing<'_>, path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_plain = path.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it));
    if !is_plain || !["config.yml", "config.yaml"].contains(&name) {
        return false;
    }

    let directory = path.trim_end_matches(name);
    let text = source.read(path);
    let has_key = |key: &str| text.lines().any(|line| line.starts_with(key));
    let page = format!("{directory}index.html");
    let is_admin_page = directory.ends_with("admin/") && source.has(&page);
    let fetch = Regex::new(r#"fetch\(\s*["'](\./)?config\.ya?ml"#).expect("a constant pattern");
    (has_key("backend:") && (is_admin_page || (has_key("collections:") && has_key("media_"))))
        || fetch.is_match(&source.read(&page))
}
