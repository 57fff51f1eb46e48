//! Starts a Node.js app that has no start script for production, by the files that its build writes.

use super::{BuildPlan, Condition, Inputs};
use crate::languages::frameworks;
use crate::listing::Listing;

/// A server that a build tool writes.
struct Output {
    name: &'static str,
    file: &'static str,
    program: &'static str,
    /// A compiler may also give this name to the app's own server, which starts in another way.
    has_common_name: bool,
}

const OUTPUTS: [Output; 3] = [
    Output {
        name: "Nuxt or Nitro",
        file: ".output/server/index.mjs",
        program: "node",
        has_common_name: false,
    },
    Output { name: "Astro", file: "dist/server/entry.mjs", program: "node", has_common_name: false },
    Output {
        name: "a fetch handler",
        file: "dist/server/server.js",
        program: "npx srvx --prod -s ../client",
        has_common_name: true,
    },
];

impl Output {
    fn line(&self) -> String {
        format!("{} {}", self.program, self.file)
    }
}

impl BuildPlan {
    pub(super) fn expect_outputs(&mut self, inputs: &Inputs, app: &Listing<'_>) {
        let package = app.package("");
        let is_rendered_by_vite = package.programs("build").contains("vite") && !app.has("index.html");
        let may_be_own_server =
            package.uses_server_framework() && !is_rendered_by_vite && !serves_output(inputs);
        for output in OUTPUTS.iter().filter(|it| !(it.has_common_name && may_be_own_server)) {
            let condition = Condition::File(format!("{}{}", self.directory(), output.file));
            self.outputs.push(self.in_app_directory(output.name, &output.line(), condition));
        }
    }

    /// Plans a production build in place of a start script that runs the development server of `program`.
    pub(super) fn replace_development_server(
        &mut self,
        inputs: &Inputs,
        source: &Listing<'_>,
        app: &Listing<'_>,
        program: &str,
    ) {
        self.skips_start_script = true;
        self.warn(&format!(
            "The start script is not run, because `{program} dev` is a development server; to run it anyway, put \
             `web: npm start` into a Procfile"
        ));
        for step in app.package("").steps_before_start() {
            self.warn(&format!(
                "`{step}` is not run either; if it migrates, put it into a Procfile's `release:` line"
            ));
        }
        self.add_build_script(source, program, &format!("{program} build"));

        if program != "next" {
            self.expect_outputs(inputs, app);
        } else if !frameworks::is_next_export(app) {
            self.start("Next.js", "npx next start --hostname 0.0.0.0", Condition::Always);
            if app.package("").is_pruned(program) {
                self.keep_development_dependencies(source, &[program]);
            }
        }
    }
}

/// Whether the app serves with one of these servers.
pub(super) fn serves_output(inputs: &Inputs) -> bool {
    inputs.serves_with(|web| OUTPUTS.iter().any(|output| web.ends_with(&output.line())))
}
