//! Deploys the directory of `dev`: once, or after each save. Start at [`run`].

use super::app_writes::{AppWrites, SAMPLE_INTERVAL};
use super::feedback::Feedback;
use super::logs::{self, Selection};
use super::resources::{Missing, Resources};
use super::watcher::{Changes, Watcher};
use super::{dotenv, snapshot};
use crate::client::Client;
use crate::commands::deployments::deploy::{self, DeployArguments};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::commands::projects::ComposeOptions;
use crate::failure::{self, Failure};
use crate::output::{self, Out, Tone, plain, say};
use crate::target::{MANIFEST, label_from};
use nodectl_model::app::AppSpec;
use nodectl_model::manifest::{self, Manifest};
use nodectl_project::label::some_of;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A change within this time after a deploy may be a result of it.
const FEEDBACK_WINDOW: Duration = Duration::from_secs(3);

/// Prints the lines that say that the node is ready.
type Announce<'a> = &'a (dyn Fn() -> anyhow::Result<()> + Sync);

/// Announces the node after the first deploy. With `watches`, it returns only if Ctrl-C cancels a build.
pub async fn run(
    socket: &Path,
    dir: Option<PathBuf>,
    watches: bool,
    announce: Announce<'_>,
) -> anyhow::Result<()> {
    let Some(dir) = dir else { return announce() };
    let session = Session {
        dir,
        data_dir: socket.parent().unwrap_or(socket).to_owned(),
        client: Client::new(Some(format!("unix://{}", socket.display()))),
        out: Out::new(Default::default()).surviving_reader(),
        watches,
        selection: watch::Sender::new(Selection::Nothing),
    };

    if !watches {
        if Box::pin(session.deploy()).await? != ExitCode::SUCCESS {
            eprintln!("the node is still running; press Ctrl-C to stop it");
        }
        return announce();
    }

    output::session::begin();
    tokio::select! {
        result = Box::pin(session.deploy_after_each_save(announce)) => result,
        never = Box::pin(logs::follow(session.selection.subscribe(), &session.client)) => match never {},
    }
}

/// Whether a deploy of the directory uses its Compose file.
pub fn is_project(dir: &Path) -> bool {
    let what = DeployArguments::of_dir(dir.to_owned()).what;
    matches!(ComposeOptions::default().find(&what, false), Ok(Some(_)))
}

/// `None` if the directory has no valid manifest. The deploy reports its errors.
pub(super) fn read_manifest(dir: &Path) -> Option<Manifest> {
    let text = crate::input::read_manifest(&dir.join(MANIFEST)).ok()?;
    manifest::parse(MANIFEST, &text).ok()
}

struct Session {
    dir: PathBuf,
    data_dir: PathBuf,
    client: Client,
    out: Out,
    watches: bool,
    selection: watch::Sender<Selection>,
}

impl Session {
    async fn deploy_after_each_save(&self, announce: Announce<'_>) -> anyhow::Result<()> {
        self.out.line(snapshot::banner(&self.dir))?;
        let mut saves = Saves {
            watcher: Watcher::start(&self.dir, &self.data_dir)?,
            feedback: Feedback::default(),
            app_writes: AppWrites::default(),
        };
        let mut announce = Some(announce);

        loop {
            // A save replaces the deploy in progress, which may be waiting for a release that never starts.
            let result = tokio::select! {
                result = Box::pin(self.deploy()) => result,
                () = saves.next(Phase::Deploying) => continue,
            };

            let has_failed = report(result)?;
            announce.take().map_or(Ok(()), |announce| announce())?;
            saves.next(Phase::Finished { at: Instant::now(), has_failed }).await;
        }
    }

    async fn deploy(&self) -> anyhow::Result<ExitCode> {
        if is_project(&self.dir) {
            self.selection.send_replace(Selection::Projects);
        } else if let Some((app, spec)) = self.read_app() {
            self.selection.send_replace(Selection::App(app.clone()));
            Box::pin(self.prepare(&app, &spec)).await?;
        }
        Box::pin(deploy::run(DeployArguments::of_dir(self.dir.clone()), self.client.clone(), false)).await
    }

    fn read_app(&self) -> Option<(String, AppSpec)> {
        if self.dir.join(MANIFEST).exists() {
            return read_manifest(&self.dir).map(|manifest| (manifest.app.to_string(), manifest.spec));
        }
        let name = label_from(&self.dir.canonicalize().ok()?.file_name()?.to_string_lossy())?;
        Some((name, AppSpec::default()))
    }

    /// Stores everything that the app's release refers to.
    async fn prepare(&self, app: &str, spec: &AppSpec) -> anyhow::Result<()> {
        let Self { dir, data_dir, client, out, .. } = self;
        let resources = if self.watches {
            let mut resources = Resources::read(dir, app, spec)?;
            let variables = dotenv::read(dir, &resources.database_variables(), out)?;
            dotenv::store(&variables, app, spec, data_dir, client).await?;
            resources.yield_to(&variables);
            resources
        } else {
            // A script gets only the things without which its deploy would fail.
            let Some(missing) = Missing::find(spec, client).await? else { return Ok(()) };
            let mut resources = Resources::read(dir, app, spec)?;
            resources.keep_only(&missing);
            resources
        };
        Box::pin(resources.apply(client, out)).await
    }
}

/// Prints a failure, and returns whether there was one.
fn report(result: anyhow::Result<ExitCode>) -> anyhow::Result<bool> {
    match result {
        Ok(code) if code == ExitCode::SUCCESS => return Ok(false),
        Ok(_) => {}
        Err(error) if error.downcast_ref::<Failure>().is_some_and(|it| it.code == INTERRUPTED) => {
            return Err(error);
        }
        Err(error) => _ = failure::report(&error),
    }
    say(Tone::Warn, "the node keeps running; the next save tries again");
    Ok(true)
}

#[derive(Clone, Copy)]
enum Phase {
    Deploying,
    Finished { at: Instant, has_failed: bool },
}

struct Saves {
    watcher: Watcher,
    feedback: Feedback,
    app_writes: AppWrites,
}

impl Saves {
    /// Waits for a change that calls for a deploy, and names it. Cancel safe.
    async fn next(&mut self, phase: Phase) {
        // Only a host process can write into the directory.
        let has_host_processes = nodectl_base::trial::host_directory().is_some();
        loop {
            let Changes { mut edited, mut touched } = tokio::select! {
                changes = self.watcher.next() => changes,
                () = tokio::time::sleep(SAMPLE_INTERVAL), if has_host_processes => {
                    self.app_writes.sample();
                    continue;
                }
            };

            if has_host_processes {
                let writes = self.app_writes.recent();
                self.feedback.remove_written(&mut touched, writes);
                for path in self.feedback.remove_written(&mut edited, writes) {
                    say(
                        Tone::Dim,
                        &plain(&format!("not deployed: the app seems to have written {}", path.display())),
                    );
                }

                let follows_deploy = match phase {
                    Phase::Deploying => true,
                    Phase::Finished { at, .. } => at.elapsed() < FEEDBACK_WINDOW,
                };
                for path in self.feedback.remove_output(&mut edited, follows_deploy) {
                    crate::confirm::warn(&[format!(
                        "{} changes after every deploy, so the app seems to write it; it is no longer watched. Add it to .gitignore",
                        path.display()
                    )]);
                }
            }
            // The cause of a failure may have been outside the files, such as a missing secret.
            if matches!(phase, Phase::Finished { has_failed: true, .. }) {
                edited.extend(touched);
            }

            if !edited.is_empty() {
                let names: Vec<String> = edited.iter().map(|path| path.display().to_string()).collect();
                return say(Tone::Bold, &plain(&format!("changed: {}", some_of(&names))));
            }
        }
    }
}
