//! Limits a run to some apps and projects (`--app`), and gives apps other images (`--image`).

use super::cluster::Description;
use super::order::ManifestFile;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// Takes all but the apps and projects in `names` out of the directory, and returns the parts that it took.
///
/// # Errors
/// The directory lacks one of the names.
pub(super) fn keep_only(
    names: &[String],
    manifests: &mut Vec<ManifestFile>,
    tables: &mut Description,
) -> Result<Vec<String>, Failure> {
    let apps: BTreeSet<String> = manifests.iter().map(|it| it.app().to_owned()).collect();
    let mut projects: BTreeMap<String, String> =
        tables.project.keys().map(|key| (key.clone(), tables.project_name(key).to_owned())).collect();
    let known: Vec<&str> = apps.iter().chain(projects.values()).map(String::as_str).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(unknown("--app", name, &known));
    }

    projects.retain(|_, name| names.contains(name));
    let is_service = |app: &str| {
        !apps.contains(app) && projects.values().any(|project| app.starts_with(&format!("{project}-")))
    };
    let others = manifests.extract_if(.., |it| !names.iter().any(|name| name == it.app()));
    let mut skipped: Vec<String> = others.map(|manifest| format!("app {}", manifest.app())).collect();
    skipped.extend(tables.retain(|path| match *path {
        ["app", app] => names.iter().any(|name| name == app) || is_service(app),
        ["project", key] => projects.contains_key(key),
        _ => false,
    }));
    Ok(skipped)
}

/// The manifests' apps that the caller may deploy. Empty if it may deploy the whole tenant.
pub(super) async fn granted_apps(manifests: &[ManifestFile], client: &Client) -> anyhow::Result<Vec<String>> {
    let mut tenants = v1::tenants_client::TenantsClient::new(client.channel().await?);
    let caller = tenants.who_am_i(request(v1::WhoAmIRequest {})).await.map_err(from_status)?.into_inner();
    let tenant = client.tenant()?.unwrap_or(caller.tenant);
    let mut user = caller.user.unwrap_or_default();
    user.grants.retain(|grant| grant.tenant == tenant && grant.role() >= v1::TenantRole::Deployer);
    if user.is_administrator || user.grants.iter().any(|grant| grant.app.is_none()) {
        return Ok(Vec::new());
    }

    let granted = user.grants.into_iter().filter_map(|grant| grant.app);
    Ok(granted.filter(|app| manifests.iter().any(|it| it.app() == app)).collect())
}

/// The values of `--image`, by app. Each is `APP=IMAGE`, or only the image if there is one app.
pub(super) fn images(values: &[String], apps: &[&str]) -> Result<BTreeMap<String, String>, Failure> {
    let mut images = BTreeMap::new();
    for value in values {
        let (app, image) = match (value.split_once('='), apps) {
            (Some(pair), _) => pair,
            (None, [only]) => (*only, value.as_str()),
            (None, _) => {
                let problem =
                    format!("--image {value} names no app, and this run has {} manifests", apps.len());
                return Err(Failure::usage(problem).hint(format!("write --image APP={value}")));
            }
        };

        if !apps.contains(&app) {
            return Err(unknown("--image", app, apps));
        }
        if image.is_empty() {
            return Err(Failure::usage(format!("--image has an empty image for {app}")));
        }
        if images.insert(app.to_owned(), image.to_owned()).is_some() {
            return Err(Failure::usage(format!("--image is given twice for {app}")));
        }
    }
    Ok(images)
}

fn unknown(flag: &str, name: &str, known: &[&str]) -> Failure {
    let failure = Failure::usage(format!("{flag}: this run has no app {name}"));
    if known.is_empty() { failure } else { failure.hint(format!("it has {}", known.join(", "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_is_selected_with_the_tables_of_its_services() {
        let text = "ingress.domain = 'a.test'\nproject.a = { name = 'wiki', files = ['a'] }\n\
            project.b.files = ['b']\napp.wiki-web.secrets = ['KEY']\napp.b-web.secrets = ['KEY']";
        let mut tables: Description = toml::from_str(text).unwrap();
        assert!(keep_only(&["a".to_owned()], &mut Vec::new(), &mut tables).is_err());

        let skipped = keep_only(&["wiki".to_owned()], &mut Vec::new(), &mut tables).unwrap();
        assert_eq!(skipped, ["[ingress]", "[project.b]", "[app.b-web]"]);
        assert_eq!(tables.named_tables(), [("project", "a"), ("app", "wiki-web")]);
    }

    #[test]
    fn image_needs_exactly_one_app() {
        for (values, apps, expected) in [
            ("a:1", &["shop"][..], "a:1"),
            ("shop=a:1", &["blog", "shop"], "a:1"),
            ("a:1", &["blog", "shop"], "names no app"),
            ("wiki=a:1", &["shop"], "has no app wiki"),
            ("shop=", &["shop"], "empty image"),
            ("a:1 shop=a:2", &["shop"], "twice"),
        ] {
            let given: Vec<String> = values.split(' ').map(str::to_owned).collect();
            let result = images(&given, apps).map_or_else(|it| it.to_string(), |it| it["shop"].clone());
            assert!(result.contains(expected), "{values}: {result}");
        }
    }
}
