//! Stops the build of a Dockerfile that copies a program which the source lacks, as those of GoReleaser do.

use crate::failure::Failure;
use crate::output::plain;
use nodectl_project::dockerfile::{Dockerfile, MissingFile};
use nodectl_project::listing::Listing;
use nodectl_project::ways::{Kind, Way, buildpack_flags};
use nodectl_proto::v1::{self, build_spec::Method};
use std::path::Path;

pub(super) struct Problem {
    message: String,
    remedy: String,
    /// The build would fail, and a buildpack can take its place.
    is_refused: bool,
}

impl Problem {
    /// `root` is the build's context.
    pub fn find(spec: &v1::BuildSpec, root: &Path) -> Option<Self> {
        let Some(Method::Dockerfile(build)) = &spec.method else { return None };
        let file = Dockerfile::parse(&build.file_name, &build.text);
        // An argument or a target may select other files.
        let has_given_argument = file.arguments().keys().any(|name| spec.args.contains_key(name));
        let mut missing = file.missing_files(root);
        missing.retain(|it| build.target.is_empty() && (it.is_required || !has_given_argument));
        let MissingFile { path, is_required } = missing.into_iter().min_by_key(|it| !it.is_required)?;

        let mut remedy = "make that file first, as the project's own build does".to_owned();
        let way = Way::of_buildpacks(root, &Listing::of_directory(root));
        if let Some(Kind::Buildpacks(names)) = way.as_ref().map(|way| &way.kind) {
            remedy += &format!(
                ", or build the source with a buildpack: deploy with {}, or set buildpack = [] in [build] of nodectl.toml",
                buildpack_flags(names)
            );
        }
        let message = plain(&format!("{} copies {path}, which the source lacks", file.path));
        Some(Self { message, remedy, is_refused: is_required && way.is_some() })
    }

    pub fn warning(&self) -> String {
        format!("{}; {}", self.message, self.remedy)
    }

    /// Warns, unless the build is refused.
    pub fn report(self) -> Result<(), Failure> {
        if self.is_refused {
            return Err(Failure::new(format!("not built: {}", self.message)).hint(self.remedy));
        }
        crate::confirm::warn(&[self.warning()]);
        Ok(())
    }
}
