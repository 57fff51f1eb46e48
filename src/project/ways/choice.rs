//! Decides how a new app is deployed when no flag and no manifest has chosen a way. Pure.

use super::{Kind, Way, Ways};

#[derive(Debug)]
pub enum Decision<'a> {
    /// The deploy takes the plain way, and lists the others.
    Plain,
    Apply(&'a Way),
    /// A person chooses among [`Ways::offered`].
    Ask,
    /// The plain way would lose data, and nobody can be asked.
    Refuse,
}

impl Ways {
    /// `may_apply` tells whether this deploy could take a way without being told to.
    pub fn decide(&self, can_ask: bool, may_apply: impl Fn(&Way) -> bool) -> Decision<'_> {
        // A file that cannot be deployed yet still makes the choice an open one.
        let is_declared = |way: &&Way| match way.kind {
            Kind::Buildpacks(_) | Kind::Site | Kind::Unreadable(_) => false,
            Kind::Foreign { .. } => way.own_paths().next().is_some(),
            Kind::Dockerfile { .. } | Kind::Compose { .. } | Kind::Platform { .. } => true,
        };
        let declared = self.all().filter(|way| !way.is_partial && !way.outline.is_for_development);
        if let [only] = declared.filter(is_declared).collect::<Vec<_>>()[..]
            && matches!(only.kind, Kind::Compose { .. } | Kind::Platform { .. })
            && self.plain.as_ref().is_none_or(|plain| plain.file != only.file)
            && only.is_offered()
            && only.outline.missing_values.is_none()
            && may_apply(only)
        {
            return Decision::Apply(only);
        }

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

    /// The files that declare data which the plain way would lose, each with those paths.
    pub fn losses(&self) -> Vec<(&Way, Vec<&str>)> {
        let plain = self.plain.as_ref();
        let Some(plain) = plain.filter(|it| matches!(it.kind, Kind::Buildpacks(_) | Kind::Dockerfile { .. }))
        else {
            return Vec::new();
        };

        let kept: Vec<&str> = plain.own_paths().collect();
        let is_from_dockerfile = matches!(plain.kind, Kind::Dockerfile { .. });
        let losses = self.others.iter().map(|way| (way, way.lost_paths(&kept, is_from_dockerfile)));
        losses.filter(|(_, paths)| !paths.is_empty()).collect()
    }
}
