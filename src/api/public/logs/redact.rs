//! Hides an app's secrets and private values in its output from viewers. A deployer can read them in a container anyway.
//!
//! The stored logs stay as the app wrote them, so a value that becomes a secret later is hidden too.

use crate::stream::Reply;
use crate::{Api, auth};
use futures_util::{StreamExt, stream};
use nodectl_logs::{KnownSecrets, Matcher};
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::secret::SecretId;
use nodectl_model::app::secret::passwords::{password_in, url_password};
use nodectl_model::ids::{AppKey, ReleaseNumber, SecretName};
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1::{self, task_event::Event};
use std::collections::{BTreeMap, BTreeSet};

/// A shorter private value, such as `production`, is also an ordinary word of a log.
const PRIVATE_BYTES_MIN: usize = 12;

/// An instance, its attempt, and stdout or stderr.
type StreamKey = (u64, u32, u32);

/// Redacts the output of one app for one call. It learns the secrets that are set while the call follows the log.
pub(crate) struct Redactor {
    api: Api,
    app: AppKey,
    known: KnownSecrets,
    /// The log index of the state that `known` is complete for.
    index: Option<u64>,
    read_releases: BTreeSet<ReleaseNumber>,
    read_versions: BTreeSet<(SecretName, u64)>,
    /// The end of each unfinished line, if it may start a secret.
    held: BTreeMap<StreamKey, Vec<u8>>,
}

impl Redactor {
    /// `None` if the caller may deploy the app.
    pub fn for_viewer(api: &Api, app: &AppKey) -> Option<Self> {
        let is_deployer = auth::has_role(&app.tenant, Some(&app.app), Role::Deployer);
        (!is_deployer).then(|| Self::new(api, app))
    }

    pub fn new(api: &Api, app: &AppKey) -> Self {
        Self {
            api: api.clone(),
            app: app.clone(),
            known: KnownSecrets::default(),
            index: None,
            read_releases: BTreeSet::new(),
            read_versions: BTreeSet::new(),
            held: BTreeMap::new(),
        }
    }

    /// Redacts whole lines.
    pub fn hide_text(&mut self, text: &str) -> String {
        self.refresh();
        String::from_utf8_lossy(&self.known.hide(text.as_bytes())).into_owned()
    }

    pub fn hide_in_entries(mut self, entries: Reply<v1::LogEntry>) -> Reply<v1::LogEntry> {
        Box::pin(entries.map(move |entry| {
            let mut entry = entry?;
            entry.line =
                self.hide((entry.instance, entry.attempt, entry.stream), &entry.line, entry.partial).into();
            Ok(entry)
        }))
    }

    /// Drops a line that matches the search only in a secret, since that would confirm a guess.
    pub fn hide_in_search(
        mut self,
        replies: Reply<v1::SearchLogsReply>,
        matcher: Matcher,
    ) -> Reply<v1::SearchLogsReply> {
        Box::pin(replies.map(move |reply| {
            let mut reply = reply?;
            reply.lines.retain_mut(|found| {
                let shown =
                    self.hide((found.instance, found.attempt, found.stream), &found.line, found.partial);
                let is_kept = matcher.is_match(&shown) || !matcher.is_match(&found.line);
                found.line = shown.into();
                is_kept
            });
            Ok(reply)
        }))
    }

    /// A task's output comes in chunks of any length, so an end that was held back follows when the output stops.
    pub fn hide_in_task(mut self, events: Reply<v1::TaskEvent>) -> Reply<v1::TaskEvent> {
        let with_end = events.map(Some).chain(stream::once(std::future::ready(None)));
        Box::pin(with_end.flat_map(move |item| {
            let shown = match item {
                Some(Ok(v1::TaskEvent { event: Some(Event::Stdout(chunk)) })) => {
                    self.hide_chunks(&chunk, &[], true)
                }
                Some(Ok(v1::TaskEvent { event: Some(Event::Stderr(chunk)) })) => {
                    self.hide_chunks(&[], &chunk, true)
                }
                other => self.hide_chunks(&[], &[], false).into_iter().chain(other).collect(),
            };
            stream::iter(shown)
        }))
    }

    fn hide_chunks(
        &mut self,
        stdout: &[u8],
        stderr: &[u8],
        continues: bool,
    ) -> Vec<Result<v1::TaskEvent, tonic::Status>> {
        let stdout = self.hide((0, 0, 1), stdout, continues);
        let stderr = self.hide((0, 0, 2), stderr, continues);
        let events = [
            (!stdout.is_empty()).then(|| Event::Stdout(stdout.into())),
            (!stderr.is_empty()).then(|| Event::Stderr(stderr.into())),
        ];
        events.into_iter().flatten().map(|event| Ok(v1::TaskEvent { event: Some(event) })).collect()
    }

    fn hide(&mut self, key: StreamKey, part: &[u8], continues: bool) -> Vec<u8> {
        self.refresh();
        let mut held = self.held.remove(&key).unwrap_or_default();
        let shown = self.known.hide_part(&mut held, part, continues);
        if !held.is_empty() {
            self.held.insert(key, held);
        }
        shown
    }

    fn refresh(&mut self) {
        let view = self.api.store.shared_view();
        if self.index.replace(view.state.index) != Some(view.state.index) {
            self.learn_variables(&view.state);
            self.learn_secrets(&view.state);
        }
    }

    /// The long private values, and the passwords among the short ones and in a manifest.
    fn learn_variables(&mut self, state: &ClusterState) {
        for release in state.releases_of(&self.app).filter(|it| self.read_releases.insert(it.number)) {
            for value in release.spec.private_values().filter(|value| value.len() >= PRIVATE_BYTES_MIN) {
                self.known.add(value.as_bytes());
            }

            let of_processes = release.spec.all_processes().flat_map(|process| &process.env);
            for (name, value) in release.spec.env.iter().chain(of_processes) {
                for password in password_in(name, value).into_iter().chain(url_password(value)) {
                    self.known.add(password.as_bytes());
                }
            }
        }
    }

    fn learn_secrets(&mut self, state: &ClusterState) {
        for name in secret_names(state, &self.app) {
            let id = SecretId { tenant: self.app.tenant.clone(), name };
            for version in state.secret(&id).into_iter().flat_map(|secret| secret.versions.keys()) {
                if !self.read_versions.insert((id.name.clone(), *version)) {
                    continue;
                }
                // Logs must stay readable while a secret is not, since they may tell why.
                let Some(Ok(value)) = self.api.vault.as_ref().map(|it| it.open(state, &id, *version)) else {
                    continue;
                };

                self.known.add(value.expose());
                if let Some(password) = value.as_variable().and_then(url_password) {
                    self.known.add(password.as_bytes());
                }
            }
        }
    }
}

/// The secrets that the app has or had. Its logs outlast a removed app, which may have had any of the tenant's.
fn secret_names(state: &ClusterState, app: &AppKey) -> BTreeSet<SecretName> {
    if state.app(app).is_none() {
        return state.secrets_of(&app.tenant).map(|secret| secret.id.name.clone()).collect();
    }

    let released = state.releases_of(app).flat_map(|release| release.spec.all_secrets());
    let configured = state.config(&ConfigKey::of_app(app)).into_iter().flat_map(|it| it.secrets.values());
    released.chain(configured).map(|secret| secret.name.clone()).collect()
}
