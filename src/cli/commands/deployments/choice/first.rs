//! Chooses the way of a deploy that names none, and whose app remembers none.

use super::question::{CHOICES_MAX, Question};
use super::{Chooser, Mode};
use crate::client::{Client, request};
use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::projects::{ComposeOptions, manage, values};
use crate::failure::from_status;
use crate::output::plain;
use nodectl_model::app::config::Origin;
use nodectl_project::label::some_of;
use nodectl_project::ways::{Decision, Kind, Way};
use nodectl_proto::v1;
use tonic::Code;

pub(super) enum Outcome {
    /// The file with which the source's authors run it.
    OwnFile,
    /// A person has chosen the app in a subdirectory.
    OtherApp,
    Other,
}

impl Chooser<'_> {
    pub(super) async fn choose_first(
        &self,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
        client: Option<&Client>,
    ) -> anyhow::Result<Outcome> {
        if self.exists() {
            self.name_built_dockerfile();
            return Ok(Outcome::Other);
        }
        if let Some(way) = self.ways.own_file()
            && self.fits(way, what)
            && self.is_free(way, client).await?
        {
            self.take_own_file(way, what, compose)?;
            return Ok(Outcome::OwnFile);
        }

        let question = Question { ways: self.ways, caller: &self.place.caller };
        let way = match self.ways.decide(self.mode == Mode::Person) {
            Decision::Ask => question.ask()?,
            Decision::Refuse if client.is_some() => return Err(question.refusal().into()),
            Decision::Refuse | Decision::Plain => {
                // The deploy of one app lists the other ways itself.
                if let Some(way) = self.ways.plain.as_ref().filter(|way| way.outline.project.is_some()) {
                    self.list_others(way, |other| other.is_offered() || other.has_data());
                }
                return Ok(Outcome::Other);
            }
        };

        what.is_chosen = true;
        if self.ways.is_plain(way) {
            return Ok(Outcome::Other);
        }
        if way.is_partial && way.is_dockerfile() {
            what.name = way.outline.apps.first().cloned();
        }
        self.take(way, what, compose)?;
        Ok(if way.is_partial { Outcome::OtherApp } else { Outcome::Other })
    }

    /// Whether a plain deploy would update something. A push to the name of a project updates that.
    fn exists(&self) -> bool {
        let records = self.records();
        let caller = &self.place.caller;
        records.app(&caller.app).is_some()
            || self.ways.plain.as_ref().is_some_and(|way| records.is_deployed(&way.outline))
            || (caller.is_server && records.has_project(&caller.app))
    }

    /// The app may have been built from another Dockerfile, by a version that kept no record.
    fn name_built_dockerfile(&self) {
        let Some(way) = &self.ways.plain else { return };
        let built = match way.kind {
            Kind::Dockerfile { .. } => way.file.as_str(),
            Kind::Buildpacks(_) => "with buildpacks",
            _ => return,
        };

        let others = self.ways.others.iter().filter(|way| way.is_dockerfile() && !way.is_partial);
        let names: Vec<String> = others.map(|way| way.file.clone()).collect();
        if !names.is_empty() && self.records().app(&self.place.caller.app).is_some() {
            self.out.note(plain(&format!("building {built}, and not {}", some_of(&names))));
        }
    }

    /// A way that nobody chose must not replace another app, or drop a flag.
    fn fits(&self, way: &Way, what: &SourceArguments) -> bool {
        let takes_flags = what.port.is_none() && (way.outline.project.is_none() || what.env.is_empty());
        let records = self.records();
        takes_flags
            && (self.mode != Mode::OneRequest || !needs_tenant(way))
            && !records.is_deployed(&way.outline)
            && !records.has_project(&self.place.caller.app)
    }

    /// Whether the caller may deploy the way, and has prepared nothing for the plain build that it would replace.
    async fn is_free(&self, way: &Way, client: Option<&Client>) -> anyhow::Result<bool> {
        let Some(client) = client else { return Ok(true) };
        let name = &self.place.caller.app;
        if needs_tenant(way) && values::config_set(name, client).await?.is_none() {
            return Ok(false);
        }
        Ok(!self.ways.has_dockerfile() || !has_stored_data(name, client).await?)
    }

    fn take_own_file(
        &self,
        way: &Way,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<()> {
        let subject = if self.ways.has_dockerfile() {
            "the file that builds the Dockerfile"
        } else {
            "the only deployment file"
        };
        self.out.note(plain(&format!("using {subject}: {}", way.description())));
        self.list_others(way, |other| !other.is_dockerfile() && other.has_data());

        // Other commands find its main service by the name of the directory.
        let name = &self.place.caller.app;
        let has_other_name = way.outline.project.as_ref().is_some_and(|project| project != name);
        if has_other_name && self.ways.has_dockerfile() && self.place.project_of_shell().is_none() {
            compose.project_name = Some(name.clone());
        }
        self.take(way, what, compose)
    }

    /// One line for each way beside the deployment file that is `taken`.
    fn list_others(&self, taken: &Way, is_listed: impl Fn(&Way) -> bool) {
        let others = self.ways.others.iter().filter(|way| way.file != taken.file && !taken.overrides(way));
        for way in others.filter(|way| !way.is_partial && is_listed(way)).take(CHOICES_MAX) {
            self.out.note(plain(&format!(
                "not used: {}; {}",
                way.description(),
                self.place.caller.advice(way)
            )));
        }
    }
}

/// Whether it adds more than one app.
fn needs_tenant(way: &Way) -> bool {
    matches!(way.kind, Kind::Compose { .. } | Kind::Platform { has_resources: true, .. })
}

/// Whether there are variables, secrets or the volumes of a removed app under this name. A removed project's do not count.
async fn has_stored_data(app: &str, client: &Client) -> anyhow::Result<bool> {
    let owner = Some(v1::config_key::Owner::App(app.to_owned()));
    let key = Some(v1::ConfigKey { tenant: String::new(), owner });
    let variables = match client.config().await?.show(request(v1::ShowConfigRequest { key })).await {
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        reply => reply.map_err(from_status)?.into_inner().values,
    };
    if variables.iter().any(|variable| variable.origin == Origin::App.to_string()) {
        return Ok(true);
    }

    let volumes = manage::list_volumes(client).await?;
    let records = volumes.iter().filter(|view| view.project != app).filter_map(|view| view.record.as_ref());
    Ok(records.filter_map(|record| record.app.as_ref()).any(|key| key.app == app))
}
