//! A connection with its credentials: the way to its git server and to its forge's API.

use super::client::{self, Client};
use super::records::Connection;
use crate::git::{self, DeployOptions, Destinations, Remote, Source};
use crate::{Fault, Forge};
use nodectl_driver::child;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::app::volume::copies::program;
use nodectl_model::finding::ConsentWay;
use nodectl_model::forge::{CONNECTIONS, setting_key};
use nodectl_model::ids::AppKey;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

/// Each may be empty.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credentials {
    pub token: String,
    pub deploy_key: String,
    pub webhook_secret: String,
}

impl Credentials {
    pub fn to_secret(&self) -> SecretValue {
        SecretValue::new(serde_json::to_vec(self).expect("strings serialize to JSON"))
    }
}

impl Drop for Credentials {
    fn drop(&mut self) {
        self.token.zeroize();
        self.deploy_key.zeroize();
        self.webhook_secret.zeroize();
    }
}

pub struct Access {
    pub app: AppKey,
    pub connection: Connection,
    pub credentials: Credentials,
}

impl Forge {
    /// `NotFound` if the app has no connection.
    pub fn access(&self, state: &ClusterState, app: &AppKey) -> Result<Access, Fault> {
        let connection = Connection::of(state, app).ok_or_else(|| {
            Fault::NotFound(format!("app {app} is not connected to a repository: see `nodectl git repo ls`"))
        })?;

        state.check_outside_effect("use forges")?;
        let secret = self.vault()?.open_setting(state, &setting_key(CONNECTIONS, app));
        let secret = secret.map_err(|error| Fault::Internal(error.to_string()))?;
        let credentials = serde_json::from_slice(secret.expose()).map_err(|_| {
            Fault::Internal(format!("the credentials for the repository of {app} are damaged"))
        })?;
        Ok(Access { app: app.clone(), connection, credentials })
    }
}

impl Access {
    /// `reference` is the commit to fetch, if any.
    pub fn source(&self, state: &ClusterState, reference: &str) -> Result<Source, git::Error> {
        let (connection, destinations) = (&self.connection, self.destinations(state));
        Ok(match Remote::parse_ssh(&connection.url, reference)? {
            Some(remote) => Source::new(remote, destinations)
                .with_deploy_key(&self.credentials.deploy_key, &connection.host_key)?,
            None => {
                Source::new(Remote::parse(&connection.url, reference, &self.credentials.token)?, destinations)
                    .trusting(&connection.ca_pem)?
            }
        })
    }

    /// The way to deploy a commit of the branch.
    pub fn deploy_options(&self, commit: &str) -> DeployOptions {
        let Self { app, connection, .. } = self;
        let way = ConsentWay::Repository {
            program: program(app),
            app: app.app.to_string(),
            commit: commit.to_owned(),
        };
        let child = child::Options {
            origin: Some(git::origin(&connection.url, &connection.branch, &connection.directory)),
            environment: Some(connection.environment.clone()).filter(|name| !name.is_empty()),
            accepted: connection.accepted_for(commit),
            consent_way: Some(way),
            ..Default::default()
        };
        DeployOptions { subdirectory: connection.directory.clone(), child, is_preview: false }
    }

    /// Whether the deploy of a commit has to wait for another rollout, or for a removal.
    pub fn is_busy(&self, state: &ClusterState) -> bool {
        crate::job::apps_named(state, &self.app).iter().any(|app| app.deployment.is_some() || app.removing)
    }

    /// `None` for a plain git server.
    pub async fn client(&self, state: &ClusterState) -> Result<Option<Client>, client::Error> {
        let Some(endpoint) = &self.connection.api else { return Ok(None) };
        let destinations = self.destinations(state);
        Client::new(endpoint, &self.credentials.token, &self.connection.ca_pem, &destinations).await.map(Some)
    }

    pub fn destinations(&self, state: &ClusterState) -> Destinations {
        Destinations::new(state, &self.app.tenant, self.connection.exempt.clone())
            .with_repository(&self.connection.url, &self.app)
    }
}
