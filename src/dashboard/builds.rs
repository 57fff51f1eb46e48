//! The deploys that viewers have started from a form, so that one goes on without its page and is found again.
//!
//! They live in this process, and only the viewer who started one sees it. The cluster's own records, the build's
//! task and the release, are visible to everybody and outlast a restart.

use super::actions::Outcome;
use super::http::Fields;
use super::pages::Context;
use nodectl_base::clock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// An ended build is kept until the next working day.
const KEPT_MS: u64 = 24 * 3_600_000;
/// Of one viewer in one tenant. Running ones are kept beyond it.
const BUILDS_MAX: usize = 10;
/// The end of the output has the cause of a failure, and the build's task has all of it.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// The fields of the forms that deploy, except those with credentials.
const KEPT_FIELDS: [&str; 14] = [
    "from",
    "app",
    "url",
    "ref",
    "directory",
    "image",
    "port",
    "env",
    "manifest",
    "replace",
    "project",
    "template",
    "compose",
    "host",
];

/// By the viewer's name and the tenant, oldest first.
type ByOwner = BTreeMap<(String, String), Vec<Arc<Build>>>;

#[derive(Clone, Default)]
pub(super) struct Builds(Arc<Mutex<ByOwner>>);

pub(super) struct Build {
    pub id: String,
    pub app: String,
    pub started_at_ms: u64,
    /// The form as it was sent.
    pub form: Fields,
    pub progress: watch::Sender<Progress>,
    /// Absent if the work cannot be interrupted.
    pub cancel: Option<CancellationToken>,
}

#[derive(Default)]
pub(super) struct Progress {
    /// The end of the output.
    pub output: String,
    /// The length of all output so far.
    pub written_bytes: usize,
    /// The time of the end, and the result.
    pub end: Option<(u64, Result<Outcome, Status>)>,
}

impl Builds {
    /// Records the form in `context` as a running build of `app`.
    pub fn begin(&self, context: &Context, app: &str, cancel: Option<CancellationToken>) -> Arc<Build> {
        let now_ms = clock::now().unix_ms;
        let build = Arc::new(Build {
            id: hex::encode(clock::random_bytes::<6>()),
            app: app.to_owned(),
            started_at_ms: now_ms,
            form: without_credentials(&context.fields),
            progress: watch::Sender::new(Progress::default()),
            cancel,
        });

        let mut by_owner = self.lock();
        by_owner.retain(|_, builds| {
            builds.retain(|it| it.is_running() || now_ms < it.started_at_ms + KEPT_MS);
            !builds.is_empty()
        });
        let own = by_owner.entry(owner(context)).or_default();
        if let Some(oldest) = own.iter().position(|it| !it.is_running()).filter(|_| own.len() >= BUILDS_MAX) {
            own.remove(oldest);
        }
        own.push(build.clone());
        build
    }

    /// The viewer's builds in the open tenant, newest first.
    pub fn of(&self, context: &Context) -> Vec<Arc<Build>> {
        self.lock().get(&owner(context)).into_iter().flatten().rev().cloned().collect()
    }

    pub fn find(&self, context: &Context, id: &str) -> Option<Arc<Build>> {
        self.of(context).into_iter().find(|build| build.id == id)
    }

    /// Forgets an ended build of the viewer.
    pub fn dismiss(&self, context: &Context, id: &str) {
        if let Some(builds) = self.lock().get_mut(&owner(context)) {
            builds.retain(|build| build.id != id || build.is_running());
        }
    }

    fn lock(&self) -> MutexGuard<'_, ByOwner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Build {
    pub fn is_running(&self) -> bool {
        self.progress.borrow().end.is_none()
    }

    /// Whether the output has the line with which `nodectl deploy` starts the rollout of that release.
    pub fn has_announced(&self, app: &str, release: u64) -> bool {
        let version = format!("v{release}");
        self.progress.borrow().output.lines().any(|line| {
            ["deploying", "running"]
                .into_iter()
                .any(|verb| line.split(' ').take(3).eq([verb, app, version.as_str()]))
        })
    }

    pub fn write(&self, text: &str) {
        let text = without_escapes(text);
        self.progress.send_modify(|it| {
            it.output += &text;
            it.written_bytes += text.len();
            let excess = it.output.len().saturating_sub(OUTPUT_BYTES_MAX);
            let start = (excess..).find(|at| it.output.is_char_boundary(*at)).unwrap_or_default();
            it.output.drain(..start);
        });
    }

    pub fn finish(&self, result: Result<Outcome, Status>) {
        self.progress.send_modify(|it| it.end = Some((clock::now().unix_ms, result)));
    }
}

impl Progress {
    /// The output that follows its first `read_bytes`, as far as it is kept.
    pub fn after(&self, read_bytes: usize) -> &str {
        &self.output[self.output.len().saturating_sub(self.written_bytes - read_bytes)..]
    }
}

fn owner(context: &Context) -> (String, String) {
    (context.feed.name.clone(), context.identity().tenant.clone())
}

fn without_credentials(form: &Fields) -> Fields {
    // A URL with a user may hold a password too.
    let has_user = |url: &str| url.starts_with("http") && url.contains('@');
    let kept = form.0.iter().filter(|(name, value)| {
        KEPT_FIELDS.contains(&name.as_str())
            && value.len() <= OUTPUT_BYTES_MAX
            && !(*name == "url" && has_user(value))
    });
    Fields(kept.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Drops the sequences that colour a terminal or move its cursor.
fn without_escapes(text: &str) -> String {
    anstream::adapter::strip_str(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_form_has_no_credentials() {
        let form = Fields::parse(b"url=https://ada:pw@git.test/shop&token=t0ken&ref=main");
        assert_eq!(Vec::from_iter(without_credentials(&form).0), [("ref".to_owned(), "main".to_owned())]);
        assert_eq!(
            without_credentials(&Fields::parse(b"url=git@git.test:shop")).get("url"),
            "git@git.test:shop"
        );
    }

    #[test]
    fn a_slow_reader_gets_the_end_of_the_output_without_colours() {
        let (id, app, progress) = (String::new(), String::new(), watch::Sender::new(Progress::default()));
        let build = Build { id, app, started_at_ms: 0, form: Fields::default(), progress, cancel: None };
        build.write(&"€".repeat(30_000));
        build.write("\x1b[1;31mfailed\x1b[0m\n");

        let progress = build.progress.borrow();
        assert_eq!((progress.after(90_000), progress.after(90_007)), ("failed\n", ""));
        assert_eq!(progress.after(0), format!("{}failed\n", "€".repeat(21_843)));
    }
}
