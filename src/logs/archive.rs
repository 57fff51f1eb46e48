//! A node's log archive: its streams, and the collection of new lines into them.
//!
//! ```text
//!   log-archive/output/APP/            the output of the app's containers
//!   log-archive/access/APP/            its requests, while a sink ships them
//!   log-archive/requests/CLASS/APP/    its requests for searches, within a budget
//!   log-archive/copies/ID.NAME/APP/    the last minutes of another node
//!   log-archive/sinks/NAME.json        how far a sink has got
//!   log-archive/instances.json         the releases of recent instances
//! ```
//!
//! `APP` is `APP.TENANT` outside the default tenant.

use crate::block::{Batch, Channel, Cursor, Source};
use crate::requests::RequestClass;
use crate::retention::Policy;
use crate::segment::{list_directory, replace};
use crate::sink::Status;
use crate::spool::Spool;
use crate::stream::Stream;
use crate::{Error, NANOS_PER_MS, lock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

const POLICY_FILE: &str = "retention.json";
const INSTANCES_FILE: &str = "instances.json";
const ACCESS_CURSOR: &str = "proxy";
/// A container still writes while it stops, after its instance has left the node's assignments.
const DEPARTED_MS: u64 = 5 * 60_000;

const REQUESTS_SINCE_FILE: &str = "requests-since";

pub struct Archive {
    pub(crate) dir: PathBuf,
    spool_dir: PathBuf,
    pub(crate) opened_ms: u64,
    /// When an upgrade made this node start to archive requests; 0 if it always has.
    pub(crate) requests_since_ms: u64,
    pub(crate) is_refilling: AtomicBool,
    streams: Mutex<BTreeMap<Key, Shared>>,
    /// By id, each with the time at which it was first seen to be gone.
    instances: Mutex<BTreeMap<u64, (Instance, Option<u64>)>>,
    policy: Mutex<Policy>,
    pub(crate) sinks: Mutex<BTreeMap<String, Status>>,
}

/// The facts about an instance that its spool files lack.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Instance {
    pub app: String,
    pub release: u64,
    /// When the release was created.
    pub created_ms: u64,
}

pub(crate) type Shared = Arc<Mutex<Stream>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub kind: Kind,
    pub app: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Output,
    Access,
    Requests(RequestClass),
    /// Of the node `ID.NAME`.
    Copy(String),
}

impl Key {
    pub fn new(kind: Kind, app: &str) -> Self {
        Self { kind, app: app.to_owned() }
    }

    /// The directory, relative to the archive's.
    pub fn path(&self) -> String {
        match &self.kind {
            Kind::Output => format!("output/{}", self.app),
            Kind::Access => format!("access/{}", self.app),
            Kind::Requests(class) => format!("requests/{}/{}", class.directory(), self.app),
            Kind::Copy(origin) => format!("copies/{origin}/{}", self.app),
        }
    }

    fn is_valid(&self) -> bool {
        let is_name = |name: &str| {
            (1..=128).contains(&name.len())
                && !name.starts_with('.')
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        is_name(&self.app) && !matches!(&self.kind, Kind::Copy(origin) if !is_name(origin))
    }
}

/// Reads the time from `path`, or stores it at the first start of a version that archives requests.
fn requests_since_ms(data_dir: &Path, path: &Path, now_ms: u64) -> u64 {
    if let Some(stored) = std::fs::read_to_string(path).ok().and_then(|text| text.parse().ok()) {
        return stored;
    }

    let has_run_before = ["logs", "log-archive"].iter().any(|name| data_dir.join(name).exists());
    let since_ms = if has_run_before { now_ms } else { 0 };
    // On a full disk the next start tries again, and searches then report a longer gap.
    _ = replace(path, since_ms.to_string().as_bytes(), true);
    since_ms
}

/// The instances that the previous process knew, as departed ones. Their last lines may not be archived yet.
fn stored_instances(dir: &Path, now_ms: u64) -> BTreeMap<u64, (Instance, Option<u64>)> {
    let bytes = std::fs::read(dir.join(INSTANCES_FILE)).unwrap_or_default();
    let stored: Vec<(u64, Instance)> = serde_json::from_slice(&bytes).unwrap_or_default();
    stored.into_iter().map(|(id, instance)| (id, (instance, Some(now_ms)))).collect()
}

impl Archive {
    /// Opens no stream, and cannot fail: a node must also start on a full disk.
    pub fn new(data_dir: &Path, now_ms: u64) -> Self {
        let dir = data_dir.join("log-archive");
        let stored = std::fs::read(dir.join(POLICY_FILE)).ok();
        let policy = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        Self {
            requests_since_ms: requests_since_ms(data_dir, &dir.join(REQUESTS_SINCE_FILE), now_ms),
            instances: Mutex::new(stored_instances(&dir, now_ms)),
            dir,
            spool_dir: data_dir.join("logs"),
            opened_ms: now_ms,
            is_refilling: AtomicBool::new(false),
            streams: Mutex::default(),
            policy: Mutex::new(policy),
            sinks: Mutex::default(),
        }
    }

    /// Opens the stored streams that are not open yet. Continues after an error, and returns the last.
    pub fn load(&self, now_ms: u64) -> Result<(), Error> {
        let mut kinds = vec![Kind::Output, Kind::Access];
        kinds.extend(RequestClass::ALL.map(Kind::Requests));
        kinds.extend(list_directory(&self.dir.join("copies"))?.into_iter().map(Kind::Copy));

        let mut result = Ok(());
        for kind in kinds {
            for app in list_directory(&self.dir.join(Key::new(kind.clone(), "").path()))? {
                let key = Key { kind: kind.clone(), app };
                if key.is_valid() {
                    result = self.stream(&key, now_ms).map(drop).and(result);
                }
            }
        }
        result
    }

    pub fn policy(&self) -> Policy {
        lock(&self.policy).clone()
    }

    /// Also stores the policy, so that a node which restarts without a server does not apply the defaults.
    pub fn set_policy(&self, policy: &Policy) -> Result<(), Error> {
        if std::mem::replace(&mut *lock(&self.policy), policy.clone()) != *policy {
            let json = serde_json::to_vec(policy).map_err(io::Error::from)?;
            replace(&self.dir.join(POLICY_FILE), &json, true)?;
        }
        Ok(())
    }

    /// Announces the instances that are assigned to this node, by id.
    pub fn set_instances(&self, current: BTreeMap<u64, Instance>, now_ms: u64) {
        let mut known = lock(&self.instances);
        for (_, departed_ms) in known.values_mut() {
            departed_ms.get_or_insert(now_ms);
        }
        let has_new = current.keys().any(|id| !known.contains_key(id));
        known.extend(current.into_iter().map(|(id, instance)| (id, (instance, None))));

        if has_new {
            let stored: Vec<_> = known.iter().map(|(id, (instance, _))| (id, instance)).collect();
            let json = serde_json::to_vec(&stored).expect("names and numbers are valid JSON");
            // On a full disk, only the release of the last lines before a restart is lost.
            _ = replace(&self.dir.join(INSTANCES_FILE), &json, false);
        }
    }

    /// The apps that may be writing.
    pub fn active_apps(&self, now_ms: u64) -> BTreeSet<String> {
        let mut known = lock(&self.instances);
        known.retain(|_, (_, departed_ms)| departed_ms.is_none_or(|at| now_ms.abs_diff(at) < DEPARTED_MS));
        known.values().map(|(instance, _)| instance.app.clone()).collect()
    }

    /// The apps that have spool files or had them until now. A name that starts with `_` is not an app's: tasks
    /// and restore drills of all tenants share that directory, so its lines must not reach a sink.
    pub fn spooled_apps(&self) -> Result<BTreeSet<String>, Error> {
        let spooled = list_directory(&self.spool_dir)?.into_iter();
        let stored = self.streams().into_iter().filter(|(key, _)| key.kind == Kind::Output);
        let apps = spooled.chain(stored.map(|(key, _)| key.app));
        Ok(apps.filter(|app| !app.starts_with('_') && Key::new(Kind::Output, app).is_valid()).collect())
    }

    /// Archives a bounded amount of each container's new output. Returns whether more is waiting.
    pub fn collect(&self, app: &str, now_ms: u64) -> Result<bool, Error> {
        if self.is_refilling.load(Ordering::Relaxed) {
            return Err(Error::Refilling);
        }

        let shared = self.stream(&Key::new(Kind::Output, app), now_ms)?;
        let mut stream = lock(&shared);

        let known = lock(&self.instances);
        let of_app = known.iter().filter(|(_, (instance, _))| instance.app == app);
        let instances =
            of_app.map(|(id, (instance, departed))| (*id, (instance.clone(), departed.is_none())));
        let instances = instances.collect();
        drop(known);

        // Just after start-up, the assignments may be incomplete.
        let is_settled = now_ms.abs_diff(self.opened_ms) >= DEPARTED_MS;
        let age_ms = lock(&self.policy).of(app).age_ms.max(DEPARTED_MS);
        let expired_ms = if is_settled { now_ms.saturating_sub(age_ms) } else { 0 };

        let spool = Spool { dir: self.spool_dir.join(app), instances, now_ms, expired_ms };
        Ok(spool.collect(&mut stream)?)
    }

    /// Archives the proxy's entries for one tenant: their times, oldest first, and JSON objects. Entries
    /// that are archived already are skipped.
    pub fn add_requests(&self, tenant: &str, entries: &[(u64, String)], now_ms: u64) -> Result<(), Error> {
        #[derive(serde::Deserialize)]
        struct Request {
            app: String,
            process: String,
        }

        let mut by_app: BTreeMap<String, Vec<(u64, String, &str)>> = BTreeMap::new();
        for (at_nanos, json) in entries {
            let Ok(Request { app, process }) = serde_json::from_str(json) else { continue };
            by_app.entry(app).or_default().push((*at_nanos, process, json));
        }

        for (app, requests) in by_app {
            let app = if tenant == "default" { app } else { format!("{app}.{tenant}") };
            let shared = self.stream(&Key { kind: Kind::Access, app }, now_ms)?;
            let mut stream = lock(&shared);
            // A cursor in the future was written before the clock was set back.
            let archived = stream.cursors().get(ACCESS_CURSOR).map(|cursor| cursor.at_nanos);
            let archived = archived.filter(|at| at / NANOS_PER_MS <= now_ms).unwrap_or(0);
            stream.cursors().entry(ACCESS_CURSOR.into()).or_default().at_nanos = archived;

            let mut batch = Batch::default();
            for (at_nanos, process, json) in requests.into_iter().filter(|request| request.0 > archived) {
                let source = batch.add_source(&Source { process, ..Source::default() });
                batch.push(source, at_nanos, Channel::Access, false, json.as_bytes());
                batch.meta.cursors.insert(ACCESS_CURSOR.into(), Cursor { at_nanos, ..Cursor::default() });
            }
            stream.append(batch)?;
        }

        Ok(())
    }

    /// This node's deliveries, by sink.
    pub fn sink_statuses(&self) -> BTreeMap<String, Status> {
        lock(&self.sinks).clone()
    }

    pub(crate) fn stream(&self, key: &Key, now_ms: u64) -> Result<Shared, Error> {
        if !key.is_valid() {
            return Err(Error::Invalid(format!("invalid log name {:?}", key.path())));
        }

        let mut streams = lock(&self.streams);
        if let Some(stream) = streams.get(key) {
            return Ok(stream.clone());
        }

        let now_nanos = now_ms.saturating_mul(NANOS_PER_MS);
        let origin = match key.kind {
            // A copy takes its sequence numbers from the original.
            Kind::Copy(_) => 0,
            Kind::Requests(class) => now_nanos.saturating_add(class.sequence_offset()),
            Kind::Output | Kind::Access => now_nanos,
        };
        let stream = Arc::new(Mutex::new(Stream::open(self.dir.join(key.path()), origin)?));
        streams.insert(key.clone(), stream.clone());
        Ok(stream)
    }

    pub(crate) fn streams(&self) -> Vec<(Key, Shared)> {
        lock(&self.streams).iter().map(|(key, stream)| (key.clone(), stream.clone())).collect()
    }

    /// Deletes the streams that have no lines, no spool files and no user.
    pub(crate) fn remove_empty_streams(&self, now_ms: u64) {
        // The next collection would open those of silent apps again.
        let active = self.active_apps(now_ms);
        lock(&self.streams).retain(|key, shared| {
            let Some(stream) = Arc::get_mut(shared).and_then(|mutex| mutex.get_mut().ok()) else {
                return true;
            };
            let is_used = stream.segments().next().is_some()
                || !stream.gaps().is_empty()
                || (key.kind == Kind::Output && !stream.cursors().is_empty())
                || (stream.is_new() && active.contains(&key.app));
            if !is_used && stream.next() != stream.origin() {
                stream.delete();
                if let Kind::Copy(origin) = &key.kind {
                    let _ = std::fs::remove_dir(self.dir.join("copies").join(origin));
                }
            }
            is_used
        });
    }
}
