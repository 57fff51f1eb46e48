//! Decides whether a directory is deployed as a static site. A site publishes its files, so that is never a guess.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::states;
use nodectl_project::languages::package::Package;
use nodectl_project::languages::{self, Page};
use nodectl_project::listing::Listing;
use nodectl_project::source::{confine, find_dockerfile, read_text};
use nodectl_project::unmarked;
use nodectl_proto::v1;
use std::path::{Path, PathBuf};
use tonic::Code;

/// Whether the directory has a build script whose output may be all there is to serve.
pub(super) fn builds_site(dir: &Path) -> bool {
    Package::read(dir).builds_site() && find_dockerfile(dir).is_none() && !dir.join("Procfile").is_file()
}

/// The site of a directory that has no page of its own: the one that a `Staticfile` names, as on Cloud Foundry and
/// Railway, or else a usual document root.
pub(super) fn site_root(dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    if dir.join("index.html").is_file() {
        return Ok(None);
    }
    if !dir.join("Staticfile").is_file() {
        return Ok(unmarked::site_directory(&Listing::of_directory(dir)).map(|root| dir.join(root)));
    }
    let text = read_text(&confine(dir, "Staticfile")?)?;
    let Some(value) = text.lines().find_map(|line| line.strip_prefix("root:")?.split(" #").next()) else {
        return Ok(None);
    };
    let root = confine(dir, value.trim().trim_matches(['"', '\'']))?;
    Ok(root.join("index.html").is_file().then_some(root))
}

/// Whether a directory with an `index.html` is served as it is; otherwise it is built.
///
/// # Errors
/// It may be either, and neither `--static` nor an earlier deploy has settled that.
pub(super) async fn serves_directory(
    dir: &Path,
    app: &str,
    is_static: bool,
    client: Option<&Client>,
    notes: &mut Vec<String>,
) -> anyhow::Result<bool> {
    let page = if is_static { Page::Site } else { languages::classify_page(&Listing::of_directory(dir)) };
    let (Page::App(file) | Page::Ambiguous(file)) = &page else { return Ok(true) };

    if is_static_site(app, client).await? {
        notes.push(format!(
            "warning: {app} stays a static site, so {file} and the files beside it are public; to build it, add a Procfile"
        ));
        return Ok(true);
    }
    if matches!(page, Page::App(_)) {
        notes.push(format!("built as an app (found {file}); --static serves the files as they are"));
        return Ok(false);
    }

    let build = match languages::detect(&Listing::of_directory(dir)).last() {
        Some((buildpack, _)) => format!("deploy with --buildpack {buildpack}, or add a Procfile"),
        None => {
            "add a Dockerfile, deploy with --buildpack NAME, or deploy the server's own directory".to_owned()
        }
    };
    Err(Failure::usage(format!(
        "index.html suggests a static site, which would publish {file} and all other files"
    ))
    .hint(format!(
        "to run it as an app, {build}\n\
             to publish the files, deploy with --static, or set static = \".\" in [build] of a nodectl.toml"
    ))
    .into())
}

/// Whether the app's current release is the built-in file server. Without a client, the app counts as new.
pub(super) async fn is_static_site(app: &str, client: Option<&Client>) -> anyhow::Result<bool> {
    let Some(client) = client else { return Ok(false) };
    let listed =
        client.apps().await?.list(request(v1::ListAppsRequest::default())).await.map_err(from_status)?;
    let is_named = |status: &v1::AppStatus| {
        status.app.as_ref().is_some_and(|it| states::app_name(it.key.as_ref()) == app)
    };
    let Some(release) = listed.into_inner().apps.into_iter().find(is_named).and_then(|status| status.release)
    else {
        return Ok(false);
    };

    let message = request(v1::ImageRequest { image: release.image_digest, ..Default::default() });
    match client.images().await?.inspect(message).await {
        Err(status) if status.code() == Code::NotFound => Ok(false),
        reply => Ok(reply
            .map_err(from_status)?
            .into_inner()
            .entrypoint
            .get(1)
            .is_some_and(|it| it == "static-server")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staticfile_names_a_site_inside_the_project() {
        let project = tempfile::tempdir().unwrap();
        let dir = project.path();
        std::fs::create_dir(dir.join("www")).unwrap();
        std::fs::write(dir.join("www/index.html"), "").unwrap();

        std::fs::write(dir.join("Staticfile"), "root: 'www' # built\r\n").unwrap();
        assert_eq!(site_root(dir).unwrap(), Some(dir.join("www")));
        std::fs::write(dir.join("Staticfile"), "root: ..").unwrap();
        assert!(site_root(dir).unwrap_err().to_string().contains("leads outside"));
    }
}
