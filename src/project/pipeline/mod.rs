//! The rules of `nodectl pipeline`: its steps, their checks, and the tags that record progress.
//! Start with [`Steps`]. The CLI asks the clusters and passes their answers in.

mod deploy;
pub mod fingerprint;
pub mod tags;
#[cfg(test)]
mod tests;

pub use deploy::{Deploy, Location, Progress, Releases};

use nodectl_model::manifest::{self, ManifestError};
use std::ops::Deref;

/// A mistake that is found before anything changes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("there is no approval step {name:?}; the pipeline has {known}")]
    UnknownApproval { name: String, known: String },
    #[error("steps {first} and {second} both deploy app {app} to the same cluster")]
    SameApp { first: String, second: String, app: String },
}

/// `T` is a [`Deploy`] together with the caller's means of reaching its cluster.
pub enum Step<T> {
    Deploy(T),
    Approval(String),
}

impl<T: Deref<Target = Deploy>> Step<T> {
    pub fn target(&self) -> Option<&T> {
        match self {
            Step::Deploy(target) => Some(target),
            Step::Approval(_) => None,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Step::Deploy(target) => &target.name,
            Step::Approval(name) => name,
        }
    }
}

/// The steps of a manifest, in order. The first and the last are deploys.
pub struct Steps<T>(Vec<Step<T>>);

impl<T> Deref for Steps<T> {
    type Target = [Step<T>];

    fn deref(&self) -> &[Step<T>] {
        &self.0
    }
}

impl<T: Deref<Target = Deploy>> Steps<T> {
    /// Reads the steps of a manifest; `None` if it has no pipeline. `attach` completes each deploy step.
    ///
    /// # Errors
    /// The manifest is invalid.
    pub fn parse(
        file_name: &str,
        text: &str,
        attach: impl Fn(Deploy) -> T,
    ) -> Result<Option<Self>, Vec<ManifestError>> {
        let environments = manifest::parse_environments(file_name, text)?;
        let mut steps = Vec::new();
        for step in manifest::parse_pipeline(file_name, text)? {
            steps.push(match step.destination {
                Some(destination) => {
                    Step::Deploy(attach(Deploy::new(step.name, destination, file_name, text, &environments)))
                }
                None => Step::Approval(step.name),
            });
        }

        Ok((!steps.is_empty()).then_some(Self(steps)))
    }

    /// The step whose cluster builds the image.
    pub fn first_target(&self) -> &T {
        self.iter().find_map(Step::target).expect("a pipeline starts with a deploy")
    }

    /// The deploys before the first approval that is not in `approved`.
    ///
    /// # Errors
    /// A name in `approved` is not an approval step.
    pub fn reached_with(&self, approved: &[String]) -> Result<Vec<&T>, Error> {
        let approvals: Vec<&str> =
            self.iter().filter(|step| step.target().is_none()).map(Step::name).collect();
        if let Some(name) = approved.iter().find(|name| !approvals.contains(&name.as_str())) {
            let known = if approvals.is_empty() { "none".to_owned() } else { approvals.join(", ") };
            return Err(Error::UnknownApproval { name: name.clone(), known });
        }

        let is_reached =
            |step: &&Step<T>| step.target().is_some() || approved.iter().any(|name| name == step.name());
        Ok(self.iter().take_while(is_reached).filter_map(Step::target).collect())
    }

    /// The position of the first approval that is in `approved`. The image must have passed the steps before it.
    pub fn first_approved(&self, approved: &[String]) -> Option<usize> {
        self.iter()
            .position(|step| step.target().is_none() && approved.iter().any(|name| name == step.name()))
    }

    /// The names of the deploys that the approval at `position` lets through, up to the next approval.
    pub fn guarded_by(&self, position: usize) -> Vec<&str> {
        let following = self.0[position..].iter().skip_while(|step| step.target().is_none());
        following.map_while(Step::target).map(|target| target.name.as_str()).collect()
    }

    /// Different names in the manifest can still lead to one app: two contexts may be one cluster, and
    /// `--tenant` overrides their tenants. An earlier step would then bypass an approval.
    ///
    /// `locate` returns `None` if this machine lacks a login for the step, which then conflicts with nothing.
    ///
    /// # Errors
    /// Two steps could change one app.
    pub fn check_distinct(&self, locate: impl Fn(&T) -> Option<Location>) -> Result<(), Error> {
        let located: Vec<(&T, Location)> = self
            .iter()
            .filter_map(Step::target)
            .filter_map(|target| Some((target, locate(target)?)))
            .collect();

        for (position, (target, location)) in located.iter().enumerate() {
            for (earlier, earlier_location) in &located[..position] {
                if earlier.app() == target.app() && earlier_location.may_overlap(location) {
                    let (first, second) = (earlier.name.clone(), target.name.clone());
                    return Err(Error::SameApp { first, second, app: target.app().to_owned() });
                }
            }
        }
        Ok(())
    }
}
