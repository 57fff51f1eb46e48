//! Gives several workers to the servers in which a worker takes one request at a time.
//!
//! Buildpacks divide the memory limit by whole MiB, which leaves one worker at the default limit. The limit can change
//! without a build, so the plan only names the server, and the image's entrypoint counts.

use super::{BuildPlan, Inputs};
use crate::languages::python;
use crate::languages::{self, PHP};
use crate::listing::Listing;

/// Packages whose workers take many requests.
const ASYNCHRONOUS: [&str; 6] = ["aiohttp", "daphne", "eventlet", "fastapi", "gevent", "uvicorn"];
/// The starts of gunicorn's options for the number and class of its workers.
const WORKER_OPTIONS: [&str; 5] = [" -w", " --workers", " --threads", " -k", " --worker-class"];

impl BuildPlan {
    pub(super) fn choose_workers(&mut self, inputs: &Inputs, source: &Listing<'_>) {
        // More workers need more memory and share no state, which could break an app that serves with one.
        self.choices.adds_workers =
            inputs.current_choices.as_ref().map_or(!inputs.is_serving, |it| it.adds_workers);
        let Some(server) = self.blocking_server(source).filter(|_| !inputs.has_no_web()) else { return };
        self.worker_server = (self.choices.adds_workers && self.builder.is_empty()).then_some(server);
        if inputs.env.contains_key("WEB_CONCURRENCY") {
            return;
        }

        let count = match self.worker_server {
            Some(_) => "2 workers",
            None => "only 1 worker",
        };
        self.say(&format!(
            "With the default memory, {server} starts {count}, and a worker takes one request at a time; to change \
             their number, set WEB_CONCURRENCY"
        ));
    }

    fn blocking_server(&self, source: &Listing<'_>) -> Option<&'static str> {
        let line = self.procfile.get("web").or(self.starts.first().map(|start| &start.line));
        let line = line.map_or("", String::as_str);
        if source
            .read("gunicorn.conf.py")
            .lines()
            .any(|it| it.starts_with("threads") || it.starts_with("worker_class"))
        {
            return None;
        }
        if line.contains("gunicorn ") {
            return (!WORKER_OPTIONS.iter().any(|option| line.contains(option))).then_some("gunicorn");
        }
        let is_php = languages::detect(source).iter().any(|(name, _)| *name == PHP);
        if is_php && self.buildpacks != [languages::NODE] && !line.starts_with("php ") {
            return Some("PHP");
        }

        // A script or the manifest may start it.
        let packages = python::dependencies(source);
        let is_asynchronous = ASYNCHRONOUS.iter().any(|name| packages.contains(*name));
        (packages.contains("gunicorn") && !is_asynchronous).then_some("gunicorn")
    }
}
