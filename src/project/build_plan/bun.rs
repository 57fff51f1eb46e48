//! Plans the installation of Bun, which has no official buildpack. The Node.js buildpack installs its npm package.
//!
//! npm reads neither Bun's lock file nor `workspace:*`. It therefore gets a `package.json` without dependencies, whose
//! build script puts the real one back and continues with Bun.

use super::{BuildPlan, Inputs, Mode};
use crate::languages::NODE;
use crate::languages::package;
use crate::listing::Listing;
use crate::procfile;
use serde_json::json;

const LOCK_FILES: [&str; 2] = ["bun.lock", "bun.lockb"];
const REAL_PACKAGE: &str = ".nodectl-package.json";

impl BuildPlan {
    pub(super) fn choose_bun(&mut self, inputs: &Inputs, source: &Listing<'_>) {
        let package = source.package("");
        let of_scripts = ["start", "build"].into_iter().flat_map(|script| package.programs(script));
        let of_procfile = self.procfile.values().flat_map(|line| line.split_whitespace());
        let is_run = of_scripts.chain(of_procfile).any(|word| word == "bun" || word == "bunx");
        let is_locked = source.has_any(&LOCK_FILES) && !source.has_any(&package::LOCK_FILES);

        let may_have_bun = package.depends_on("bun") || package.script("heroku-prebuild").is_some();
        let is_wanted = if inputs.served_without(|it| it.uses_bun) {
            is_run && !may_have_bun && inputs.stack.is_empty()
        } else {
            is_locked || (is_run && !may_have_bun)
        };
        let has_node = self.buildpacks.iter().any(|name| name == NODE)
            && (self.mode != Mode::All || self.buildpacks.len() == 1);
        self.choices.uses_bun = is_wanted && has_node && self.builder.is_empty();
        if is_wanted && !self.builder.is_empty() {
            self.warn("nodectl installs Bun only with classic buildpacks on amd64; if the builder lacks it, add a Dockerfile");
        }
    }

    /// `source` has the plan's other changes.
    pub(super) fn install_bun(&mut self, source: &Listing<'_>) {
        if !self.choices.uses_bun {
            return;
        }
        let version = version(source);
        // Newer versions of npm run no install script by default.
        let install = format!(
            "npm install --global --prefix .heroku/node --ignore-scripts 'bun@{version}' && \
             (cd .heroku/node/lib/node_modules/bun && node install.js)"
        );
        self.versions.insert("Bun", version);
        if source.has_any(&package::LOCK_FILES) {
            self.add_to_package(source, "scripts", "heroku-prebuild", &install);
            return;
        }

        let package = source.package("");
        let run = |name: &str| package.script(name).map(|_| format!("bun run {name}"));
        let frozen = if source.has_any(&LOCK_FILES) { " --frozen-lockfile" } else { "" };
        let mut steps =
            vec![install, format!("mv {REAL_PACKAGE} package.json"), "rm -f package-lock.json".into()];
        steps.extend(run("heroku-prebuild"));
        steps.push(format!("bun install{frozen}"));
        steps.extend(run("heroku-postbuild").or_else(|| run("build")));

        let mut substitute = json!({ "scripts": { "build": steps.join(" && ") } });
        if let Some(range) = self.versions.get("Node.js") {
            substitute["engines"] = json!({ "node": range });
        }
        self.files.insert(REAL_PACKAGE.into(), source.read(package::FILE));
        self.files.insert(package::FILE.into(), substitute.to_string());
        // npm must neither prune nor restore Bun's packages.
        self.env.insert("NPM_CONFIG_PRODUCTION".into(), "false".into());
        self.env.insert("NODE_MODULES_CACHE".into(), "false".into());
    }
}

fn version(source: &Listing<'_>) -> String {
    let document = source.json(package::FILE);
    let file = source.read(".bun-version");
    let manager =
        document["packageManager"].as_str().and_then(|text| text.strip_prefix("bun@")?.split('+').next());
    let is_range =
        |text: &&str| procfile::is_plain_word(&text.replace(['^', '~', '<', '>', '=', ' ', '|'], ""));
    let found = [manager, Some(file.trim()), document["engines"]["bun"].as_str()]
        .into_iter()
        .flatten()
        .find(is_range);
    found.unwrap_or("1.x").to_owned()
}
