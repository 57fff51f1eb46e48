//! The `after` relation between the jobs of a tenant: its names, cycles and inherited due times.
//!
//! The manifest parser, `validate`, deploys and the planner each know a different set of apps, and all
//! check it with a [`JobGraph`].

use super::JobSpec;
use crate::ids::{AppName, ProcessName};
use crate::syntax::suggest::nearest;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// Ends the search for a schedule in a cycle. One app has at most 100 jobs.
const CHAIN_MAX: usize = 128;

/// An entry of `after`: `JOB` or `APP/JOB`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Upstream {
    /// `None` for the app of the job that waits.
    pub app: Option<AppName>,
    pub job: ProcessName,
}

/// A fault in a job's `after`. It prints as a phrase that follows the key's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("names the unknown job \"{upstream}\": {hint}")]
    Unknown { upstream: Upstream, hint: String },
    #[error("forms a cycle: {}", .0.join(" after "))]
    Cycle(Vec<String>),
    #[error(
        "names {0} and {1}, which have different due times: give this job a schedule, and each run waits \
         for the latest due time of each up to its own"
    )]
    DifferentSchedules(Upstream, Upstream),
    #[error(
        "names {0}, which runs only on request and so shares no due time with {1}: give both a schedule, \
         or neither"
    )]
    OnRequest(Upstream, String),
}

/// The jobs of one tenant. The function returns an app's jobs, or `None` if they are not known here.
pub struct JobGraph<F>(pub F);

impl Upstream {
    /// # Errors
    /// A phrase that follows the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (app, job) = text.split_once('/').map_or((None, text), |(app, job)| (Some(app), job));
        if job.contains('/') {
            return Err("must be JOB or APP/JOB; the jobs of other tenants cannot be named".into());
        }

        let app = app.map(AppName::new).transpose();
        Ok(Self {
            app: app.map_err(|error| format!("has an app name that {}", error.problem))?,
            job: ProcessName::new(job).map_err(|error| format!("has a job name that {}", error.problem))?,
        })
    }

    /// The upstream job's app, for a waiting job in `own`.
    pub fn app_or<'a>(&'a self, own: &'a AppName) -> &'a AppName {
        self.app.as_ref().unwrap_or(own)
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.app {
            Some(app) => write!(f, "{app}/{}", self.job),
            None => write!(f, "{}", self.job),
        }
    }
}

impl<'a, F: Fn(&AppName) -> Option<&'a [JobSpec]>> JobGraph<F> {
    /// Checks the `after` of a job in `app`. Jobs of apps that are not known here pass.
    pub fn check(&self, app: &'a AppName, job: &'a JobSpec) -> Result<(), Problem> {
        self.check_names(app, job)?;
        self.check_cycle(app, job)?;
        self.check_due_times(app, job)
    }

    /// The job that determines the due times of `job`: itself, or else the origin of its first upstream job.
    /// An origin without a schedule runs on request.
    pub fn origin(&self, mut app: &'a AppName, mut job: &'a JobSpec) -> Option<(&'a AppName, &'a JobSpec)> {
        for _ in 0..CHAIN_MAX {
            let Some(first) = job.after.first().filter(|_| job.schedule.is_none()) else {
                return Some((app, job));
            };
            app = first.app_or(app);
            job = self.find(app, &first.job)?;
        }

        None
    }

    pub fn check_names(&self, app: &AppName, job: &JobSpec) -> Result<(), Problem> {
        for upstream in &job.after {
            let owner = upstream.app_or(app);
            let Some(jobs) = (self.0)(owner) else { continue };
            if jobs.iter().any(|other| other.name == upstream.job) {
                continue;
            }

            let names: Vec<&str> = jobs.iter().map(|other| other.name.as_str()).collect();
            let hint = match nearest(upstream.job.as_str(), names.iter().copied()) {
                Some(suggestion) => format!("did you mean {suggestion:?}?"),
                None if names.is_empty() => format!("deploy app {owner} with that job first"),
                None => format!("choose from {}", names.join(", ")),
            };
            return Err(Problem::Unknown { upstream: upstream.clone(), hint });
        }

        Ok(())
    }

    /// Searches breadth first, so that the shortest cycle through `job` is reported.
    pub fn check_cycle(&self, app: &'a AppName, job: &'a JobSpec) -> Result<(), Problem> {
        let start = (app, &job.name);
        let mut reached_from = BTreeMap::new();
        let mut pending = VecDeque::from([(app, job)]);
        while let Some((owner, current)) = pending.pop_front() {
            for upstream in &current.after {
                let next = (upstream.app_or(owner), &upstream.job);
                if let Entry::Vacant(entry) = reached_from.entry(next) {
                    entry.insert((owner, &current.name));
                    pending.extend(self.find(next.0, next.1).map(|found| (next.0, found)));
                }
            }
        }

        let Some(mut previous) = reached_from.get(&start).copied() else { return Ok(()) };
        let mut path = vec![start];
        while previous != start {
            path.push(previous);
            previous = reached_from[&previous];
        }
        path.push(start);

        let names = path.into_iter().rev().map(|(owner, name)| match owner == app {
            true => name.to_string(),
            false => format!("{owner}/{name}"),
        });
        Err(Problem::Cycle(names.collect()))
    }

    pub fn check_due_times(&self, app: &'a AppName, job: &'a JobSpec) -> Result<(), Problem> {
        let mut first: Option<(&Upstream, (&AppName, &JobSpec))> = None;
        for upstream in &job.after {
            let owner = upstream.app_or(app);
            let origin = self.find(owner, &upstream.job).and_then(|found| self.origin(owner, found));
            let Some((origin_app, origin)) = origin else { continue };
            if job.schedule.is_some() && origin.schedule.is_none() {
                return Err(Problem::OnRequest(upstream.clone(), job.name.to_string()));
            }

            let (other, (other_app, other_origin)) = *first.get_or_insert((upstream, (origin_app, origin)));
            if job.schedule.is_some() || (other_app == origin_app && other_origin.name == origin.name) {
                continue;
            }
            match (&other_origin.schedule, &origin.schedule) {
                (None, _) => return Err(Problem::OnRequest(other.clone(), upstream.to_string())),
                (_, None) => return Err(Problem::OnRequest(upstream.clone(), other.to_string())),
                (one, two) if one == two && other_origin.timezone == origin.timezone => {}
                _ => return Err(Problem::DifferentSchedules(other.clone(), upstream.clone())),
            }
        }

        Ok(())
    }

    fn find(&self, app: &AppName, name: &ProcessName) -> Option<&'a JobSpec> {
        (self.0)(app)?.iter().find(|job| job.name == *name)
    }
}
