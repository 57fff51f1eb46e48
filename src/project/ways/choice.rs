//! Decides how a new app is deployed when no flag and no manifest has chosen a way. Pure.

use super::{Kind, Service, Way, Ways};

/// The outcome if [`Ways::own_file`] is not deployed.
#[derive(Debug, PartialEq)]
pub enum Decision {
    /// The deploy takes the plain way, and lists the others.
    Plain,
    /// A person chooses among [`Ways::offered`].
    Ask,
    /// The plain way would lose data, and nobody can be asked.
    Refuse,
}

impl Ways {
    /// The deployment file with which the source's authors run it, if there is exactly one, and it can be deployed as
    /// it is. If the source has a Dockerfile, the file must build that.
    pub fn own_file(&self) -> Option<&Way> {
        // A file that cannot be deployed yet still makes the choice an open one.
        let is_file = |way: &&Way| match way.kind {
            Kind::Compose { .. } | Kind::Platform { .. } => true,
            Kind::Foreign { .. } => way.own_paths().next().is_some(),
            _ => false,
        };
        let mut files: Vec<&Way> = self.for_production().filter(is_file).collect();
        files.retain(|way| self.is_plain(way) || !self.for_production().any(|other| other.overrides(way)));
        if self.plain.as_ref().is_some_and(Way::is_dockerfile) {
            files.retain(|way| way.builds_plain_dockerfile());
        }

        let [only] = files[..] else { return None };
        let is_deployable = !matches!(only.kind, Kind::Foreign { .. })
            && !self.is_plain(only)
            && only.is_offered()
            && only.outline.missing_values.is_none();
        let fits = !self.has_dockerfile() || (only.builds_plain_dockerfile() && only.exposes_only_the_app());
        (is_deployable && fits).then_some(only)
    }

    /// Whether a Dockerfile for production builds the whole source.
    pub fn has_dockerfile(&self) -> bool {
        self.for_production().any(Way::is_dockerfile)
    }

    pub fn decide(&self, can_ask: bool) -> Decision {
        let loses_data = !self.losses().is_empty();
        let mut alternatives = self.others.iter().filter(|way| !matches!(way.kind, Kind::Foreign { .. }));
        let has_alternative = alternatives.any(|way| way.is_offered() && !way.is_partial);
        if can_ask && (has_alternative || (loses_data && self.offered().next().is_some())) {
            Decision::Ask
        } else if loses_data {
            Decision::Refuse
        } else {
            Decision::Plain
        }
    }

    /// The ways that the user can choose, with the plain one last.
    pub fn offered(&self) -> impl Iterator<Item = &Way> {
        self.others.iter().chain(&self.plain).filter(|way| way.is_offered())
    }

    pub fn is_plain(&self, way: &Way) -> bool {
        self.plain.as_ref().is_some_and(|plain| std::ptr::eq(plain, way))
    }

    /// The files that give the plain way's own build a volume which it would lack, each with those paths.
    pub fn losses(&self) -> Vec<(&Way, Vec<&str>)> {
        let Some(plain) = &self.plain else { return Vec::new() };
        if !matches!(plain.kind, Kind::Buildpacks(_) | Kind::Dockerfile { .. }) {
            return Vec::new();
        }

        let kept: Vec<&str> = plain.own_paths().collect();
        let mut losses = Vec::new();
        for way in &self.others {
            let mut paths = way.lost_paths(&kept, plain.is_dockerfile());
            paths.retain(|path| way.outline.volumes.iter().any(|it| it.is_plain && it.path == *path));
            if !paths.is_empty() {
                losses.push((way, paths));
            }
        }
        losses
    }

    fn for_production(&self) -> impl Iterator<Item = &Way> {
        self.all().filter(|way| !way.is_partial && !way.outline.is_for_development)
    }
}

impl Way {
    pub fn is_dockerfile(&self) -> bool {
        matches!(self.kind, Kind::Dockerfile { .. })
    }

    /// Whether it is a Compose file that is laid over that of `other`.
    pub fn overrides(&self, other: &Way) -> bool {
        matches!(&self.kind, Kind::Compose { base: Some(base), .. } if *base == other.file)
    }

    /// Heroku uses buildpacks even if there is a Dockerfile.
    fn builds_plain_dockerfile(&self) -> bool {
        self.file != "app.json" && self.outline.services.iter().any(Service::builds_plain_dockerfile)
    }

    /// Whether it opens no more to the machine and to the internet than a build of its Dockerfile would.
    fn exposes_only_the_app(&self) -> bool {
        let public: Vec<&Service> = self.outline.services.iter().filter(|it| it.is_public).collect();
        !self.outline.needs_review && public.len() <= 1 && public.iter().all(|service| service.is_plain)
    }
}
