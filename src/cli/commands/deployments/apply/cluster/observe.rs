//! Reads a running cluster into the form of the cluster file, as far as the caller may see it.

use super::description::{App, Backups, Database, Description, Outside, Quota, Receiver, Variables};
use super::values::{Cpu, Joined, Period, Size, Text};
use crate::client::{Client, request};
use crate::commands::projects::manage::{app_of, list_apps};
use crate::failure::from_status;
use futures_util::future::try_join_all;
use nodectl_model::app::config::Origin;
use nodectl_model::app::secret::private_values::OMITTED;
use nodectl_model::database::Engine;
use nodectl_proto::v1::{self, config_key::Owner};
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Code, Response, Status};

/// Far below the limit on the streams of one connection.
const CONCURRENT_READS: usize = 32;

#[derive(Default)]
pub struct Observed {
    pub tenant: String,
    pub is_administrator: bool,
    /// It has an entry in `app` for each of `apps`, and no projects.
    pub actual: Description,
    /// Without databases, previews and apps that are being removed.
    pub apps: BTreeMap<String, v1::AppStatus>,
    /// The variables whose values no cluster file has stated, by config set.
    pub private_in_sets: BTreeMap<String, Vec<String>>,
    /// Such as `ready`, by database.
    pub database_states: BTreeMap<String, String>,
    /// The apps whose manifests name it, by database.
    pub database_users: BTreeMap<String, Vec<String>>,
    /// The apps and databases of previews.
    pub previews: BTreeSet<String>,
    /// Each app and the name of its job.
    pub paused_jobs: Vec<(String, String)>,
    /// The tables that the caller may not read, each with the refusal.
    pub denied: BTreeMap<&'static str, String>,
}

impl Observed {
    pub async fn read(client: &Client) -> anyhow::Result<Self> {
        let listed = list_apps(client).await?;
        let mut observed = Self::default();
        observed.read_tenants(client).await?;
        observed.read_apps(listed.apps, client).await?;
        observed.read_jobs(client).await?;
        observed.read_databases(client).await?;
        observed.read_config_sets(client).await?;
        observed.read_receivers(client).await?;
        observed.read_ingress(client).await?;
        observed.read_backups(client).await?;
        Ok(observed)
    }

    /// The cluster as it is compared with `wanted`.
    pub async fn read_for(wanted: &Description, resets_scale: bool, client: &Client) -> anyhow::Result<Self> {
        let mut observed = Self::read(client).await?;
        for name in wanted.app.keys().filter(|name| !observed.apps.contains_key(*name)) {
            observed.actual.app.insert(name.clone(), read_app(name, client).await?);
        }

        // The deploy removes all counts of such an app, so those of the file are set again.
        for (name, app) in observed.actual.app.iter_mut().filter(|_| resets_scale) {
            if wanted.app.get(name).is_none_or(|wanted| wanted.scale != app.scale) {
                app.scale.clear();
            }
        }
        Ok(observed)
    }

    /// Whether the caller is a viewer of a config, whose values are then [`OMITTED`].
    pub fn has_hidden_values(&self) -> bool {
        let of_apps = self.actual.app.values().map(|app| &app.config);
        self.actual.config.values().chain(of_apps).flatten().any(|(_, value)| value.0 == OMITTED)
    }

    /// Whether the settings of the whole cluster belong to this directory, and not only those of one tenant.
    pub fn is_whole_cluster(&self) -> bool {
        self.is_administrator && self.tenant == "default"
    }

    /// Whether the caller may read the table of the cluster file at `path`.
    pub fn may_read(&self, path: &[&str]) -> bool {
        match path {
            ["tenant", name] => self.is_administrator || self.actual.tenant.contains_key(*name),
            _ => !self.denied.contains_key(path[0]),
        }
    }

    /// An administrator writes a tenant's receiver as `TENANT/NAME`.
    pub fn receiver_prefix(&self) -> String {
        if self.is_administrator && !self.is_whole_cluster() {
            format!("{}/", self.tenant)
        } else {
            String::new()
        }
    }

    /// The reply, or an empty one if the caller may not read `table`.
    fn permitted<T: Default>(
        &mut self,
        table: &'static str,
        reply: Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        match reply {
            Err(status) if status.code() == Code::PermissionDenied => {
                self.denied.insert(table, status.message().to_owned());
                Ok(T::default())
            }
            reply => Ok(reply.map_err(from_status)?.into_inner()),
        }
    }

    async fn read_tenants(&mut self, client: &Client) -> anyhow::Result<()> {
        let mut tenants = v1::tenants_client::TenantsClient::new(client.channel().await?);
        let caller = tenants.who_am_i(request(v1::WhoAmIRequest {})).await.map_err(from_status)?.into_inner();
        self.tenant = client.tenant()?.unwrap_or(caller.tenant);
        self.is_administrator = caller.user.is_some_and(|user| user.is_administrator);

        let reply = tenants.list(request(v1::ListTenantsRequest::default())).await;
        for view in reply.map_err(from_status)?.into_inner().tenants {
            self.actual.tenant.insert(view.name, Quota::from_wire(view.quota.unwrap_or_default()));
        }
        Ok(())
    }

    async fn read_apps(&mut self, mut apps: Vec<v1::AppStatus>, client: &Client) -> anyhow::Result<()> {
        let mut previews = v1::previews_client::PreviewsClient::new(client.channel().await?);
        let reply = previews.list(request(v1::ListPreviewsRequest::default())).await;
        for preview in reply.map_err(from_status)?.into_inner().previews {
            self.previews
                .extend([preview.name, preview.database].into_iter().filter(|name| !name.is_empty()));
        }
        apps.retain(|status| {
            !status.is_database
                && !self.previews.contains(app_of(status))
                && status.app.as_ref().is_some_and(|app| !app.removing)
        });

        for chunk in apps.chunks(CONCURRENT_READS) {
            let mut reads = Vec::new();
            for status in chunk {
                reads.push(read_app(app_of(status), client));
            }
            for (status, own) in chunk.iter().zip(try_join_all(reads).await?) {
                let scale = status.app.iter().flat_map(|app| app.scale.clone()).collect();
                self.actual.app.insert(app_of(status).to_owned(), App { scale, ..own });
            }
        }
        self.apps = apps.into_iter().map(|status| (app_of(&status).to_owned(), status)).collect();
        Ok(())
    }

    async fn read_jobs(&mut self, client: &Client) -> anyhow::Result<()> {
        let mut jobs = v1::jobs_client::JobsClient::new(client.channel().await?);
        let reply = jobs.list(request(v1::ListJobsRequest::default())).await;
        let paused =
            reply.map_err(from_status)?.into_inner().jobs.into_iter().filter(|it| it.pause.is_some());
        self.paused_jobs = paused.map(|job| (job.app, job.name)).collect();
        Ok(())
    }

    async fn read_databases(&mut self, client: &Client) -> anyhow::Result<()> {
        let mut databases = v1::databases_client::DatabasesClient::new(client.channel().await?);
        let reply = databases.list(request(v1::ListDatabasesRequest::default())).await;
        for status in reply.map_err(from_status)?.into_inner().databases {
            if status.state == "removing" || self.previews.contains(&status.name) {
                continue;
            }

            let settings = status.settings.unwrap_or_default();
            let state = if settings.changing && status.state == "ready" {
                "updating".to_owned()
            } else {
                status.state
            };
            let values: Variables =
                settings.values.into_iter().map(|(key, value)| (key, Text(value))).collect();
            let attached = status
                .attachments
                .into_iter()
                .filter(|it| it.is_explicit && !self.previews.contains(&it.app));
            let database = Database {
                engine: if status.engine == Engine::Postgres.as_str() {
                    Engine::Postgres
                } else {
                    Engine::Valkey
                },
                image: Some(status.image),
                members: Some(status.wanted_members),
                memory: Some(Size(status.memory_bytes)),
                cpu: Some(Cpu(status.cpu_milli)),
                settings: Some(values).filter(|values| !values.is_empty()),
                attach: attached
                    .map(|it| match it.own_database.as_str() {
                        "" => (it.app, it.variable),
                        own => (it.app, format!("{}={own}", it.variable)),
                    })
                    .collect(),
            };
            self.database_users.insert(status.name.clone(), status.named_by);
            self.database_states.insert(status.name.clone(), state);
            self.actual.database.insert(status.name, database);
        }
        Ok(())
    }

    async fn read_config_sets(&mut self, client: &Client) -> anyhow::Result<()> {
        let reply = client.config().await?.list_sets(request(v1::ListConfigSetsRequest::default())).await;
        for set in self.permitted("config", reply)?.sets {
            let values = read_config(Owner::Set(set.name.clone()), client).await?;
            let private = values.iter().filter(|it| !it.is_from_file);
            self.private_in_sets.insert(set.name.clone(), private.map(|it| it.variable.clone()).collect());
            self.actual
                .config
                .insert(set.name, values.into_iter().map(|it| (it.variable, Text(it.value))).collect());
        }
        Ok(())
    }

    async fn read_receivers(&mut self, client: &Client) -> anyhow::Result<()> {
        let mut alerts = v1::alerts_client::AlertsClient::new(client.channel().await?);
        let reply = alerts.list_receivers(request(v1::ListAlertReceiversRequest {})).await;
        let prefix = self.receiver_prefix();
        for view in self.permitted("receiver", reply)?.receivers {
            let Some(name) = view.name.strip_prefix(prefix.as_str()).filter(|name| !name.contains('/'))
            else {
                continue;
            };
            let receiver = Receiver {
                kind: view.kind,
                url_env: format!("RECEIVER_{}_URL", name.to_ascii_uppercase().replace('-', "_")),
                password_env: None,
                teams: view.teams,
                critical_only: view.critical_only,
                deploys: view.deploys,
                interval: Some(Period(view.interval_ms)),
                from: view.from,
                to: view.to,
                tls: Some(view.tls).filter(|mode| !mode.is_empty()),
                ca: view.ca_pem,
            };
            self.actual.receiver.insert(name.to_owned(), receiver);
        }
        Ok(())
    }

    async fn read_ingress(&mut self, client: &Client) -> anyhow::Result<()> {
        let reply = client.ingress().await?.get_options(request(v1::GetIngressOptionsRequest {})).await;
        let v1::IngressOptions { values, set_names, .. } = self.permitted("ingress", reply)?;
        let set = values.into_iter().filter(|(name, _)| set_names.contains(name));
        self.actual.ingress =
            Some(set.map(|(name, value)| (name.replace('-', "_"), Joined(value))).collect());

        let mut outside = v1::outside_client::OutsideClient::new(client.channel().await?);
        let message = v1::ListOutsideRequest { tenant: self.tenant.clone(), name: String::new() };
        let reply = outside.list(request(message)).await;
        for view in self.permitted("outside", reply)?.services {
            if view.tenant == self.tenant {
                self.actual.outside.insert(view.name, Outside::from_wire(view.spec.unwrap_or_default())?);
            }
        }
        Ok(())
    }

    async fn read_backups(&mut self, client: &Client) -> anyhow::Result<()> {
        let mut backups = v1::backups_client::BackupsClient::new(client.channel().await?);
        let reply = backups.get_store(request(v1::GetBackupStoreRequest {})).await;
        let view = self.permitted("backups", reply)?;
        self.actual.backups = view.is_on.then_some(Backups {
            store: view.url,
            endpoint: view.endpoint,
            region: view.region,
            path_style: view.path_style,
            ca: view.ca_pem,
            schedule: Some(view.schedule),
            retention: Some(Period(view.retention_ms)),
        });
        Ok(())
    }
}

/// An app's own variables and secrets, which it may have before its first deploy.
async fn read_app(name: &str, client: &Client) -> anyhow::Result<App> {
    let origin = Origin::App.to_string();
    let mut app = App::default();
    for value in read_config(Owner::App(name.to_owned()), client).await? {
        if value.origin == origin && value.is_secret {
            app.secrets.push(value.variable);
        } else if value.origin == origin {
            if !value.is_from_file {
                app.private.push(value.variable.clone());
            }
            app.config.insert(value.variable, Text(value.value));
        }
    }
    Ok(app)
}

async fn read_config(owner: Owner, client: &Client) -> anyhow::Result<Vec<v1::ConfigValue>> {
    let key = Some(v1::ConfigKey { tenant: String::new(), owner: Some(owner) });
    let values = match client.config().await?.show(request(v1::ShowConfigRequest { key })).await {
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        reply => reply.map_err(from_status)?.into_inner().values,
    };

    // The file may give a password as a plain variable, so it is compared as one.
    let reveal = |value: v1::ConfigValue| match value.password.clone() {
        Some(password) => v1::ConfigValue { value: password, is_secret: false, ..value },
        None if value.is_hidden => v1::ConfigValue { value: OMITTED.to_owned(), is_secret: false, ..value },
        None => value,
    };
    Ok(values.into_iter().map(reveal).collect())
}
