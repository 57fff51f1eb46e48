//! Refuses to deploy a developer's Compose file in place of the app beside it.

use super::manage;
use crate::client::Client;
use crate::failure::Failure;
use nodectl_project::compose::Source;
use nodectl_project::languages;

/// Checks a Compose file that no argument named. A project that exists already may be deployed again.
pub(super) async fn check(source: Option<&Source>, client: &Client) -> anyhow::Result<()> {
    let Some(source) = source.filter(|source| source.has_only_backing_services()) else { return Ok(()) };
    let Some((language, advice)) = languages::advice(&source.dir) else { return Ok(()) };
    let apps = manage::list_apps(client).await?.apps;
    if apps.iter().any(|status| manage::project_of(status) == Some(source.name.as_str())) {
        return Ok(());
    }

    let message =
        format!("the Compose file has only supporting services, and would leave out the {language} app");
    let hint =
        format!("to deploy the app, {advice}\nto deploy only the services, name the Compose file with -f");
    Err(Failure::usage(message).hint(hint).into())
}
