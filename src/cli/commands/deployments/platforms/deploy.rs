//! `deploy -f` and `plan -f` with a `fly.toml`, `render.yaml` or `app.json`. The missing secrets and databases are
//! added first. Each app is then deployed as from a manifest, which exists only in memory.

use super::{read_below, refusal, secret_command, show_differences};
use crate::client::{Client, request, request_within};
use crate::commands::apps::exec::environment;
use crate::commands::apps::job;
use crate::commands::databases::wait;
use crate::commands::deployments::deploy::{self, DEPLOY_WITHIN, DeployArguments, SourceArguments};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::commands::projects::{manage, secrets};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Out, plain};
use data_encoding::{BASE64, HEXLOWER};
use nodectl_model::app::config::Origin;
use nodectl_project::compose::Secret;
use nodectl_project::platforms::{App, Conversion, Database};
use nodectl_project::source::confine;
use nodectl_proto::v1::databases_client::DatabasesClient;
use nodectl_proto::{rpc, v1};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The manifest of one app of a deployment file.
#[derive(Clone, Debug)]
pub struct Converted {
    pub file_name: String,
    pub text: String,
    pub dir: PathBuf,
}

/// A deployment file that the arguments name.
pub struct Source {
    conversion: Conversion,
    /// Has the generated Dockerfiles.
    scratch: tempfile::TempDir,
}

impl Source {
    /// Reads the file, and reports on its keys. `None` if the arguments name no deployment file.
    pub fn find(what: &SourceArguments, out: &Out) -> anyhow::Result<Option<Self>> {
        let Some(file) = super::select(&what.file)? else { return Ok(None) };
        let dir = what.dir.as_deref().unwrap_or(Path::new("."));
        let top = dir.strip_prefix(".").unwrap_or(dir);
        // A commit may come from anyone.
        let check = |path: &Path| -> std::io::Result<()> {
            if what.build.is_checkout() {
                confine(dir, std::path::absolute(Path::new(".").join(path))?)?;
            }
            Ok(())
        };

        check(file)?;
        let conversion = read_below(top, file, what.name.as_deref()).map_err(refusal)?;
        for app in &conversion.deployment.apps {
            let directory = conversion.root.join(&app.directory);
            let site = app.site_directory().map(|site| directory.join(site)).filter(|site| site.exists());
            site.iter().chain([&directory]).try_for_each(|path| check(path))?;
        }
        // A push and a connected repository follow one app, or one project.
        if what.commit_dir.is_some() && conversion.deployment.apps.len() > 1 {
            return Err(Failure::usage(format!("{} has several apps, which one push cannot deploy", conversion.file))
                .hint("run `nodectl deploy -f` on it in a clone, or `nodectl project convert` and commit the manifests")
                .into());
        }

        let is_for_one_app = !what.volume.is_empty() || what.build.selects_method();
        if what.environment.is_some()
            || what.port.is_some()
            || (is_for_one_app && conversion.deployment.apps.len() > 1)
        {
            return Err(Failure::usage(format!(
                "these flags do not apply to the apps of {}",
                file.strip_prefix(top).unwrap_or(file).display()
            ))
            .hint("write manifests with `nodectl project convert`, and change them")
            .into());
        }

        if out.is_json() {
            out.json_line(&serde_json::json!({ "type": "conversion", "keys": conversion.deployment.keys }))?;
        }
        show_differences(&conversion, out);
        if let Some(mut record) = what.way.record.clone() {
            let declared: Vec<_> = conversion.deployment.apps.iter().flat_map(App::mounted).collect();
            record.pair_volumes(&declared, &what.way.volumes);
            record.volume_notes(&declared).iter().for_each(|note| out.note(plain(note)));
        }
        Ok(Some(Self { conversion, scratch: tempfile::tempdir()? }))
    }

    /// The arguments that deploy each app.
    pub fn arguments(&self, what: &SourceArguments) -> anyhow::Result<Vec<SourceArguments>> {
        self.conversion.deployment.apps.iter().map(|app| self.arguments_of(app, what)).collect()
    }

    fn arguments_of(&self, app: &App, what: &SourceArguments) -> anyhow::Result<SourceArguments> {
        let mut way = what.way.clone();
        let mut text = app.text();
        if let Some(record) = &mut way.record {
            record.pair_volumes(&app.mounted(), &way.volumes);
            text = app.text_with_volumes(&record.volume_names);
        }

        let converted = Converted {
            file_name: format!("{} (converted)", self.conversion.file),
            text,
            dir: Path::new(".").join(&self.conversion.root).join(&app.directory).components().collect(),
        };
        let mut what = SourceArguments { converted: Some(converted), name: None, way, ..what.clone() };
        if let Some(text) = app.dockerfile.as_ref().filter(|_| !what.build.selects_method()) {
            let path = self.scratch.path().join(format!("{}.Dockerfile", app.name));
            std::fs::write(&path, text)?;
            std::fs::write(path.with_added_extension("dockerignore"), &app.dockerignore)?;
            what.build.dockerfile = Some(path);
        }

        let given = environment(&what.env)?;
        for (id, name) in app.required_build_secrets() {
            what.build
                .secret_values
                .extend(given.get(name).map(|value| (id.to_owned(), value.clone().into())));
        }
        Ok(what)
    }

    pub async fn deploy(
        &self,
        mut args: DeployArguments,
        client: Client,
        out: &Out,
        leaves_on_interrupt: bool,
    ) -> anyhow::Result<ExitCode> {
        let apps = &self.conversion.deployment.apps;
        // A preview adds no database or secret. The server leaves out those that it may not use.
        if args.what.way.original.is_some() {
            let [app] = &apps[..] else {
                return Err(Failure::new(format!(
                    "{} has several apps, but a preview is one",
                    self.conversion.file
                ))
                .into());
            };
            args.what = self.arguments_of(app, &args.what)?;
            return Box::pin(deploy::deploy_one(&args, client, out, leaves_on_interrupt)).await;
        }

        let mut missing = self.missing_databases(&client).await?;
        self.check_required(&args, &client).await?;
        let is_dry_run = args.server_dry_run.is_some();
        for name in self.missing_secrets(&client).await? {
            let encoding = if self.conversion.deployment.generates_base64 { BASE64 } else { HEXLOWER };
            let value = encoding.encode(&nodectl_base::clock::random_bytes::<32>()).into_bytes();
            if let Some(dry_run) = &mut args.server_dry_run {
                let message = v1::SetSecretRequest { name, value, ..Default::default() };
                dry_run.assume(rpc::secrets::SET, &message);
                continue;
            }
            secrets::set(&Secret { name: name.clone(), value }, false, &client).await?;
            out.note(format!("generated the secret {name}"));
        }
        if let Some(dry_run) = &mut args.server_dry_run {
            for database in missing.drain(..) {
                dry_run.assume(rpc::databases::CREATE, &request_to_create(database));
            }
        }
        for database in &self.conversion.deployment.databases {
            if missing.iter().any(|it| it.name == database.name) {
                create(database, &client, out).await?;
            } else {
                out.note(format!("using the existing database {}", database.name));
            }
        }
        let has_only_new_databases = missing.len() == self.conversion.deployment.databases.len();
        for database in missing {
            if wait::until_ready(out, &client, &database.name).await?.is_none() {
                return Ok(ExitCode::from(INTERRUPTED));
            }
        }

        let statuses = manage::list_apps(&client).await?.apps;
        for (app, what) in apps.iter().zip(self.arguments(&args.what)?) {
            args.what = what;
            // With --yes, the build does without the variables that have no value.
            if args.yes && app.required_build_secrets().next().is_some() {
                let known = variables_of(app, &args.what, &client).await?;
                let missing = app.required_build_secrets().filter(|(_, name)| !known.contains(*name));
                args.what
                    .build
                    .secret_values
                    .extend(missing.map(|(id, _)| (id.to_owned(), Default::default())));
            }
            let code = Box::pin(deploy::deploy_one(&args, client.clone(), out, leaves_on_interrupt)).await?;
            if code != ExitCode::SUCCESS {
                return Ok(code);
            }

            let status = statuses.iter().find(|status| manage::app_of(status) == app.name);
            let has_served =
                status.and_then(|status| status.app.as_ref()).is_some_and(|it| it.serving.is_some());
            let Some(name) = app.setup_job.as_ref().filter(|_| !has_served && !is_dry_run) else {
                continue;
            };
            let command = format!("nodectl job run {}/{name}", app.name);
            // Such a command often replaces the database's tables.
            let is_empty =
                has_only_new_databases && uses_attached_databases(app, &args.what, &client).await?;
            if !is_empty || args.detach || out.is_json() {
                confirm::warn(&[format!(
                    "the setup has not run; unless the app already has its data, run `{command}`"
                )]);
            } else if Box::pin(job::run_once(&app.name, name, &client)).await? != ExitCode::SUCCESS {
                return Err(Failure::new(format!("{} is deployed, but its setup failed", app.name))
                    .hint(format!("a later deploy does not repeat it; run `{command}`"))
                    .into());
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// The server cannot plan an app whose databases or secrets do not exist.
    pub async fn check_plannable(&self, client: &Client) -> anyhow::Result<()> {
        let databases =
            self.missing_databases(client).await?.into_iter().map(|it| format!("database {}", it.name));
        let secrets = self.missing_secrets(client).await?.into_iter().map(|name| format!("secret {name}"));
        let missing: Vec<String> = databases.chain(secrets).collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!("a plan needs what the first deploy adds: {}", missing.join(", ")))
            .hint("use --no-build, or `nodectl project convert` and then `nodectl apply --dry-run`")
            .into())
    }

    async fn missing_databases(&self, client: &Client) -> anyhow::Result<Vec<&Database>> {
        let wanted = &self.conversion.deployment.databases;
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        let reply = DatabasesClient::new(client.channel().await?)
            .list(request(v1::ListDatabasesRequest::default()))
            .await;
        let existing = reply.map_err(from_status)?.into_inner().databases;

        let mut missing = Vec::new();
        for database in wanted {
            match existing.iter().find(|it| it.name == database.name) {
                None => missing.push(database),
                Some(it) if it.engine == database.engine.as_str() => {}
                Some(it) => anyhow::bail!(
                    "the database {} exists, and is {}: choose another name",
                    it.name,
                    it.engine
                ),
            }
        }
        Ok(missing)
    }

    async fn missing_secrets(&self, client: &Client) -> anyhow::Result<BTreeSet<String>> {
        let mut names: BTreeSet<String> =
            self.conversion.deployment.apps.iter().flat_map(|app| app.generated.clone()).collect();
        if !names.is_empty() {
            secrets::list(client).await?.iter().for_each(|stored| _ = names.remove(&stored.name));
        }
        Ok(names)
    }

    /// Fails if a variable that the file leaves to the user has no value.
    async fn check_required(&self, args: &DeployArguments, client: &Client) -> anyhow::Result<()> {
        let mut commands = Vec::new();
        for app in self.conversion.deployment.apps.iter().filter(|app| !app.required.is_empty()) {
            let known = variables_of(app, &args.what, client).await?;
            let is_missing = |name: &&String| !known.contains(*name);
            commands.extend(
                app.required.iter().filter(is_missing).map(|name| plain(&secret_command(name, &app.name))),
            );
        }

        let problem = format!("{} leaves the values of some variables to you", self.conversion.file);
        if commands.is_empty() {
            return Ok(());
        }
        if args.yes {
            confirm::warn(&[format!("{problem}: {}", commands.join("; "))]);
            return Ok(());
        }
        Err(Failure::new(problem)
            .hint(format!("{}\nor deploy without them, with --yes", commands.join("\n")))
            .into())
    }
}

/// Whether the app has databases, and no variable of its own points it to another one.
async fn uses_attached_databases(app: &App, what: &SourceArguments, client: &Client) -> anyhow::Result<bool> {
    let attached = app.database_variables();
    let own = variables_of(app, what, client).await?;
    Ok(!attached.is_empty() && attached.iter().all(|name| !own.contains(name)))
}

/// The variables that the user has set on the app, or gives as flags.
async fn variables_of(
    app: &App,
    what: &SourceArguments,
    client: &Client,
) -> anyhow::Result<BTreeSet<String>> {
    let owner = Some(v1::config_key::Owner::App(app.name.clone()));
    let key = Some(v1::ConfigKey { tenant: String::new(), owner });
    let stored = match client.config().await?.show(request(v1::ShowConfigRequest { key })).await {
        Err(status) if status.code() == tonic::Code::NotFound => Vec::new(),
        reply => reply.map_err(from_status)?.into_inner().values,
    };
    let origin = Origin::App.to_string();
    let own = stored.into_iter().filter(|it| it.origin == origin).map(|it| it.variable);
    Ok(own.chain(environment(&what.env)?.into_keys()).collect())
}

fn request_to_create(database: &Database) -> v1::CreateDatabaseRequest {
    v1::CreateDatabaseRequest {
        name: database.name.clone(),
        engine: database.engine.to_string(),
        image: database.image.clone().unwrap_or_default(),
        memory_bytes: database.memory_bytes,
        ..Default::default()
    }
}

async fn create(database: &Database, client: &Client, out: &Out) -> anyhow::Result<()> {
    out.note(format!("creating the database {}", database.name));
    let message = request_to_create(database);
    let reply =
        DatabasesClient::new(client.channel().await?).create(request_within(message, DEPLOY_WITHIN)).await;
    reply.map_err(from_status)?.into_inner().notes.iter().for_each(|note| out.note(plain(note)));
    Ok(())
}
