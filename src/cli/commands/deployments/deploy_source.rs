//! Finds the source that the arguments of a deploy name: a manifest, a site, code or an image.

use super::deploy::SourceArguments;
use super::platforms::deploy::Converted;
use super::static_choice::{builds_site, site_root};
use crate::commands::images::build::{self, Checkout};
use crate::failure::Failure;
use crate::target::MANIFEST;
use nodectl_model::manifest::{environments, flatten, parse_environment};
use nodectl_project::build_plan::public_name;
use nodectl_project::listing::Listing;
use nodectl_project::unmarked;
use nodectl_proto::v1::ManifestSource;
use std::path::{Path, PathBuf};

/// The resolved source of a deployment.
#[derive(Debug)]
pub(super) enum Source {
    Manifest { file_name: String, text: String, dir: PathBuf },
    Site { dir: PathBuf },
    Code { dir: PathBuf },
    Image { image: String },
}

/// The clone of `--repo`.
#[derive(Clone, Debug)]
pub struct Cloned {
    pub root: PathBuf,
    /// The flags that clone it again, without credentials.
    pub flags: Vec<String>,
    /// The URL, unless the deploy has flags that its app will not remember.
    pub repeatable_url: Option<String>,
}

/// Clones `--repo`, once, and points the arguments at the clone.
pub(crate) fn check_out(args: &mut SourceArguments) -> anyhow::Result<Option<Checkout>> {
    // A redeploy would lack these flags, and so deploy something else.
    let is_repeatable = args.environment.is_none() && !args.build.has_inputs();
    if let Some(url) = &args.build.repo {
        // `choice` adds the URL once it has recorded a way that the flags name.
        if is_repeatable && args.file.is_empty() && !args.build.selects_method() {
            args.checkout.url.clone_from(url);
        }
        args.checkout.reference = args.build.reference.clone().unwrap_or_default();
        args.checkout.directory = args.dir.as_ref().map(|dir| dir.display().to_string()).unwrap_or_default();
    }
    let checkout = Checkout::apply(&mut args.build, &mut args.dir)?;
    if let Some((checkout, url)) = checkout.as_ref().zip(args.build.repo.as_ref()) {
        for file in &mut args.file {
            *file = nodectl_project::source::confine(&checkout.root, &file)?;
        }
        let repeatable_url = is_repeatable.then(|| url.clone());
        // The user of an SSH URL is no secret, and is needed.
        let url = if url.starts_with("ssh://") { url.clone() } else { public_name(url) };
        let mut flags = vec!["--repo".to_owned(), url];
        flags.extend(args.build.reference.iter().map(|reference| format!("--ref={reference}")));
        args.cloned = Some(Cloned { root: checkout.root.clone(), flags, repeatable_url });
        args.checkout.warnings.extend(checkout.warning.clone());
    }

    args.build.repo = None;
    Ok(checkout)
}

/// Applies an environment to the source for its build or pull, and returns the original manifest.
pub(super) fn select_environment(
    source: Source,
    environment: Option<&str>,
    notes: &mut Vec<String>,
) -> Result<(Source, Option<ManifestSource>), Failure> {
    let Some(name) = environment else {
        if let Source::Manifest { text, .. } = &source
            && let names @ [_, ..] = environments(text).as_slice()
        {
            notes.push(format!(
                "no environment is applied; --environment selects one of {}",
                names.join(", ")
            ));
        }
        return Ok((source, None));
    };
    let Source::Manifest { file_name, text, dir } = source else {
        return Err(Failure::usage(format!(
            "--environment needs a {MANIFEST} with an [environment.{name}] table"
        )));
    };

    parse_environment(&file_name, &text, environment).map_err(Failure::of_manifest)?;
    notes.push(format!("environment {name}"));

    let flat = Source::Manifest { file_name: file_name.clone(), text: flatten(&text, environment), dir };
    Ok((flat, Some(ManifestSource { file_name, text })))
}

pub(super) fn find(args: &SourceArguments, notes: &mut Vec<String>) -> anyhow::Result<Source> {
    if let Some(image) = &args.image {
        return Ok(Source::Image { image: image.clone() });
    }
    if let Some(Converted { file_name, text, dir }) = args.converted.clone() {
        return Ok(Source::Manifest { file_name, text, dir });
    }
    match &args.file[..] {
        [] => {}
        [file] => return manifest(file),
        _ => return Err(Failure::usage("-f can be repeated only for Compose files").into()),
    }

    let dir = match &args.dir {
        Some(dir) => dir.clone(),
        None if args.build.is_checkout() || args.build.selects_method() => PathBuf::from("."),
        None => default_dir(),
    };
    if args.is_static && dir.is_dir() && !dir.join(MANIFEST).exists() && !builds_site(&dir) {
        return match dir.join("index.html").is_file() {
            true => Ok(Source::Site { dir }),
            false => Err(Failure::usage(format!("--static: {} has no index.html", dir.display())).into()),
        };
    }
    if args.build.selects_method() && dir.is_dir() && !dir.join(MANIFEST).exists() {
        return Ok(Source::Code { dir });
    }

    if !dir.exists()
        && let Some(hint) = crate::guesses::for_missing_directory(&dir.to_string_lossy())
    {
        return Err(Failure::usage(format!("directory {} not found", dir.display())).hint(hint).into());
    }

    let by_default = args.dir.is_none();
    let instead =
        "specify a directory, a manifest (-f FILE) or an image (--image NAME; see `nodectl image ls`)";
    match infer_kind(&dir, instead)? {
        DirectoryKind::Manifest if by_default => {
            let file = dir.join(MANIFEST);
            notes.push(format!("manifest {}", file.display()));
            manifest(file.strip_prefix(".").unwrap_or(&file))
        }
        DirectoryKind::Manifest => manifest(&dir.join(MANIFEST)),
        DirectoryKind::Code => Ok(Source::Code { dir }),
        DirectoryKind::Page => {
            if by_default && dir.join("index.html").is_file() {
                notes.push("this directory (found index.html)".to_owned());
            }
            Ok(Source::Site { dir })
        }
    }
}

/// The current directory or, if that has nothing to deploy, the project that it is part of.
pub fn default_dir() -> PathBuf {
    let here = PathBuf::from(".");
    crate::target::parent_project().filter(|_| check_dir(&here, "").is_err()).unwrap_or(here)
}

/// How a directory is deployed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryKind {
    Manifest,
    Page,
    /// A Dockerfile, or source that a buildpack recognizes.
    Code,
}

/// As [`check_dir`], but also accepts source without a project file. A Compose file and a parent project take
/// precedence over such source, so their checks do not use this.
pub(crate) fn infer_kind(dir: &Path, instead: &str) -> anyhow::Result<DirectoryKind> {
    let error = match check_dir(dir, instead) {
        Ok(kind) => return Ok(kind),
        Err(error) => error,
    };
    if site_root(dir)?.is_some() {
        return Ok(DirectoryKind::Page);
    }
    unmarked::project_file(&Listing::of_directory(dir)).map(|_| DirectoryKind::Code).ok_or(error)
}

/// Determines how a directory is deployed; a manifest takes precedence. `instead` is the hint shown if there
/// is nothing to deploy.
///
/// # Errors
/// The directory does not exist or contains nothing deployable.
pub fn check_dir(dir: &Path, instead: &str) -> anyhow::Result<DirectoryKind> {
    let shown = if dir == Path::new(".") { "this directory".to_owned() } else { dir.display().to_string() };
    if dir.is_file() {
        return Err(Failure::usage(format!("{shown} is a file"))
            .hint(format!(
                "for a manifest: nodectl deploy -f {shown}\nfor an image archive: nodectl image load {shown}"
            ))
            .into());
    }
    if dir.join(MANIFEST).exists() {
        return Ok(DirectoryKind::Manifest);
    }
    if dir.join("index.html").is_file() && !nodectl_project::languages::declares_build(dir) {
        return Ok(DirectoryKind::Page);
    }
    if build::is_buildable(dir) {
        return Ok(DirectoryKind::Code);
    }
    if !dir.exists() {
        return Err(Failure::usage(format!("directory {shown} not found")).into());
    }

    if let Some((language, advice)) = nodectl_project::languages::advice(dir) {
        let message = format!("{shown} has {language} source, which nodectl does not build by default");
        return Err(Failure::usage(message).hint(advice).into());
    }

    let advice = unmarked::advice(&Listing::of_directory(dir));
    Err(Failure::usage(format!(
        "nothing to deploy: {shown} has no {MANIFEST}, index.html, Dockerfile or Procfile"
    ))
    .hint(advice.map_or_else(|| instead.to_owned(), |advice| format!("{advice}\nor {instead}")))
    .into())
}

fn manifest(file: &Path) -> anyhow::Result<Source> {
    let text = crate::input::read_manifest(file)
        .map_err(|error| Failure::new(format!("could not read {}: {error}", file.display())))?;
    let dir = match file.parent() {
        Some(parent) if parent != Path::new("") => parent.to_owned(),
        _ => PathBuf::from("."),
    };
    Ok(Source::Manifest { file_name: file.display().to_string(), text, dir })
}
