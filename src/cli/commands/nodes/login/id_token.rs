//! Gets the ID token of the CI job in which this command runs.
//!
//! GitLab puts it into a variable that the job names. GitHub Actions issues one on request, for any audience.

use crate::failure::Failure;
use nodectl_base::outbound::{self, tls};
use serde::Deserialize;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct Issued {
    value: String,
}

pub(super) async fn of_job(audience: &str) -> Result<String, Failure> {
    if let Some(token) = variable("NODECTL_ID_TOKEN") {
        return Ok(token);
    }
    if let Some(url) = variable("ACTIONS_ID_TOKEN_REQUEST_URL")
        && let Some(bearer) = variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")
    {
        let token = request_from_github(&url, &bearer, audience).await;
        return token.map_err(|error| {
            Failure::new(format!("could not get the job's ID token from GitHub: {}", error.root_cause()))
        });
    }

    let hint = if variable("GITHUB_ACTIONS").is_some() {
        "add `id-token: write` to the job's `permissions`; the pull requests of forks never get one"
            .to_owned()
    } else if variable("GITLAB_CI").is_some() {
        format!("add `id_tokens: {{ NODECTL_ID_TOKEN: {{ aud: {audience} }} }}` to the job")
    } else {
        format!("in a CI job, set NODECTL_ID_TOKEN to its token for the audience {audience}")
    };
    Err(Failure::usage("this job has no ID token").hint(hint))
}

async fn request_from_github(url: &str, bearer: &str, audience: &str) -> anyhow::Result<String> {
    let mut url = reqwest::Url::parse(url)?;
    url.query_pairs_mut().append_pair("audience", audience);

    let http = outbound::http_client()
        .timeout(REQUEST_TIMEOUT)
        .tls_backend_preconfigured(tls::client_config(""))
        .build()?;
    let response = http.get(url).bearer_auth(bearer).header("accept", "application/json").send().await?;
    anyhow::ensure!(response.status().is_success(), "it answered {}", response.status());
    Ok(serde_json::from_slice::<Issued>(&response.bytes().await?)?.value)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}
