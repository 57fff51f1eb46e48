//! `nodectl template` and `deploy --template`. The client reads a catalogue, and a server deploys its templates.

use super::{ComposeOptions, check_flags};
use crate::client::{Client, request};
use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::images::build::{BuildOptions, Checkout, working_revision};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain};
use clap::{Args, Subcommand};
use nodectl_project::compose::template::Catalog;
use nodectl_project::label::label_from;
use nodectl_proto::v1::{self, projects_client::ProjectsClient, templates_client::TemplatesClient};
use serde_json::{Value, json};
use std::io::Write;
use std::path::Path;

const DESCRIPTION_CHARS_MAX: usize = 80;

#[derive(Subcommand, Debug)]
pub enum TemplateVerb {
    /// Add a catalogue in Coolify's or Dokploy's format, pinned at its present commit
    #[command(after_help = "Example:\n  nodectl template add https://github.com/Dokploy/templates")]
    Add {
        /// A Git repository or a directory
        #[arg(value_name = "GIT_URL|DIR")]
        source: String,
        /// Name of the catalogue [default: from its URL or directory]
        #[arg(long)]
        name: Option<String>,
        /// Branch, tag or commit [default: the default branch]
        #[arg(long = "ref", value_name = "REF")]
        reference: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// Read a catalogue again, and move its pin; projects change at their next update
    #[command(alias = "update", after_help = "Example:\n  nodectl template set dokploy")]
    Set {
        /// Name of the catalogue
        catalog: String,
        /// Branch, tag or commit [default: as before]
        #[arg(long = "ref", value_name = "REF")]
        reference: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// List or search the templates
    #[command(after_help = "Example:\n  nodectl template ls analytics")]
    Ls {
        /// Words of a template's catalogue, name, description or tags
        word: Vec<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// Show a template's images, ports, volumes and variables
    #[command(after_help = "Example:\n  nodectl template show umami")]
    Show {
        /// NAME or CATALOG/NAME
        template: String,
        /// Show it as this project [default: the template's name]
        #[arg(short, long, value_name = "NAME")]
        project_name: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// Remove a catalogue; its projects keep running
    #[command(after_help = "Example:\n  nodectl template rm dokploy")]
    Rm {
        /// Name of the catalogue
        catalog: String,
        #[command(flatten)]
        output: OutputArguments,
    },
}

#[derive(Args, Debug, Default)]
pub struct TemplateOptions {
    /// Deploy a template as a project; -e sets its variables
    #[arg(long, value_name = "NAME", help_heading = super::HEADING,
          conflicts_with_all = ["dir", "file", "image", "repo", "profile", "env_file"])]
    template: Option<String>,
    /// Serve the template at this host [default: APP under the cluster domain]
    #[arg(long, value_name = "HOST", requires = "template", help_heading = super::HEADING)]
    host: Option<String>,
    /// Open a port of the template, as PUBLIC:PORT (repeatable)
    #[arg(long, value_name = "PORT", requires = "template", help_heading = super::HEADING)]
    publish: Vec<String>,
    /// Do not back up the project before an update
    #[arg(long, conflicts_with = "image", help_heading = super::HEADING)]
    pub(super) no_backup: bool,
}

pub async fn run(verb: TemplateVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        TemplateVerb::Add { source, name, reference, output } => {
            let source = Path::new(&source).canonicalize().map_or(source, |dir| dir.display().to_string());
            let name = name.or_else(|| default_name(&source));
            let name = name.ok_or_else(|| Failure::usage("name the catalogue with --name"))?;
            let catalogs = list("", &client).await?.catalogs;
            if let Some(other) =
                catalogs.iter().find(|it| it.name == name && it.source != without_login(&source))
            {
                let message = format!("the catalogue {name} exists, and is from {}", plain(&other.source));
                return Err(Failure::new(message).hint("choose another --name, or remove it first").into());
            }
            add(&Out::new(output), name, &source, reference, &client).await
        }
        TemplateVerb::Set { catalog, reference, output } => {
            let found = list("", &client).await?.catalogs.into_iter().find(|it| it.name == catalog);
            let missing =
                || Failure::new(format!("there is no catalogue {catalog}")).hint("see `nodectl template ls`");
            let found = found.ok_or_else(missing)?;
            let reference = reference.or(Some(found.reference).filter(|it| !it.is_empty()));
            add(&Out::new(output), catalog, &found.source, reference, &client).await
        }
        TemplateVerb::Ls { word, output } => {
            show_list(&Out::new(output), &list(&word.join(" "), &client).await?)
        }
        TemplateVerb::Show { template, project_name, output } => {
            let project = project_name.as_deref().and_then(label_from).unwrap_or_default();
            let message = v1::DeployProjectRequest { template, project, ..Default::default() };
            show(&Out::new(output), &inspect(message, &client).await?)
        }
        TemplateVerb::Rm { catalog, output } => {
            let message = request(v1::RemoveCatalogRequest { name: catalog });
            let reply = TemplatesClient::new(client.channel().await?).remove_catalog(message).await;
            show_catalog(&Out::new(output), "removed", &reply.map_err(from_status)?.into_inner())
        }
    }
}

impl TemplateOptions {
    /// `None` without `--template`.
    pub fn request(
        &self,
        what: &SourceArguments,
        compose: &ComposeOptions,
    ) -> anyhow::Result<Option<v1::DeployProjectRequest>> {
        let Some(template) = self.template.clone() else { return Ok(None) };
        check_flags(&SourceArguments { name: None, env: Vec::new(), ..what.clone() })?;

        let project = compose.project_name.as_ref().or(what.name.as_ref());
        Ok(Some(v1::DeployProjectRequest {
            template,
            project: project.map(|name| label_from(name).unwrap_or_else(|| name.clone())).unwrap_or_default(),
            variables: crate::commands::apps::exec::environment(&what.env)?,
            host: self.host.clone().unwrap_or_default(),
            publish: self.publish.clone(),
            no_backup: self.no_backup,
            pull: what.build.pull,
            reset_scale: what.reset_scale,
            discard_edits: what.discard_edits,
            ..Default::default()
        }))
    }
}

/// Shows the project, and then relays the output of the server's deploy.
pub async fn deploy(out: &Out, mut message: v1::DeployProjectRequest, client: &Client) -> anyhow::Result<()> {
    let summary = inspect(message.clone(), client).await?;
    if out.is_json() {
        out.json_line(&summary_view(&summary))?;
    } else {
        show_services(out, &summary)?;
    }

    // The server reports refusals, and the deploy the keys that have no effect.
    let is_key = |warning: &&String| warning.starts_with("services.");
    confirm::warn(&summary.warnings.iter().filter(|it| !is_key(it)).cloned().collect::<Vec<_>>());
    if summary.refusals.is_empty() && !message.dry_run && !message.yes && confirm::is_interactive(out) {
        confirm::require(&format!("deploy these images as project {}?", summary.project))?;
    }

    (message.project, message.json) = (summary.project.clone(), out.is_json());
    let is_real = !message.dry_run;
    let started = ProjectsClient::new(client.channel().await?).deploy(message).await;
    let mut output = started.map_err(from_status)?.into_inner();
    while let Some(chunk) = output.message().await.map_err(from_status)? {
        if chunk.is_diagnostic {
            _ = std::io::stderr().write_all(&chunk.data);
        } else {
            out.write(&chunk.data)?;
        }
    }

    if is_real && summary.variables.iter().any(|variable| variable.is_generated) {
        out.note("generated passwords are secrets; `nodectl exec -a APP env` shows those of a service");
    }
    Ok(())
}

async fn inspect(message: v1::DeployProjectRequest, client: &Client) -> anyhow::Result<v1::ProjectSummary> {
    let reply = ProjectsClient::new(client.channel().await?).inspect(request(message)).await;
    Ok(reply.map_err(from_status)?.into_inner())
}

async fn list(search: &str, client: &Client) -> anyhow::Result<v1::ListTemplatesReply> {
    let message = request(v1::ListTemplatesRequest { search: search.to_owned() });
    Ok(TemplatesClient::new(client.channel().await?).list(message).await.map_err(from_status)?.into_inner())
}

/// A directory is read as it is. A repository is cloned with this user's credentials, which the cluster never gets.
async fn add(
    out: &Out,
    name: String,
    source: &str,
    reference: Option<String>,
    client: &Client,
) -> anyhow::Result<()> {
    let is_bare = Path::new(source).join("HEAD").is_file();
    let mut options = BuildOptions::default();
    options.repo = (reference.is_some() || is_bare || !Path::new(source).is_dir()).then(|| source.to_owned());
    options.reference.clone_from(&reference);
    let checkout = Checkout::apply(&mut options, &mut None)?;
    let dir = checkout.as_ref().map_or(Path::new(source), |checkout| &checkout.root);

    let catalog = Catalog::read(dir)?;
    confirm::warn(&catalog.skipped.iter().map(|reason| format!("skipped {reason}")).collect::<Vec<_>>());
    if catalog.templates.is_empty() {
        return Err(Failure::new(format!("{} has no templates", without_login(source)))
            .hint("a catalogue has files NAME.yaml in Coolify's format, or NAME/template.toml in Dokploy's")
            .into());
    }

    let templates = catalog.templates.into_iter().map(|(name, it)| v1::TemplateFiles {
        name,
        compose: it.compose,
        settings: it.settings,
        description: it.description,
        tags: it.tags,
    });
    let message = request(v1::AddCatalogRequest {
        name,
        source: without_login(source),
        reference: reference.unwrap_or_default(),
        commit: options.revision.or_else(|| working_revision(dir)).unwrap_or_default(),
        templates: templates.collect(),
    });
    let reply = TemplatesClient::new(client.channel().await?).add_catalog(message).await;
    show_catalog(out, "stored", &reply.map_err(from_status)?.into_inner())
}

/// `dokploy` for `https://github.com/Dokploy/templates.git`.
fn default_name(source: &str) -> Option<String> {
    let mut names =
        source.trim_end_matches('/').trim_end_matches(".git").rsplit(['/', ':']).filter_map(label_from);
    names.find(|name| !["templates", "compose", "blueprints"].contains(&name.as_str()))
}

/// Every member sees a catalogue's source.
fn without_login(source: &str) -> String {
    match source.split_once("://").filter(|(scheme, _)| scheme.contains("http")) {
        Some((scheme, rest)) => {
            format!("{scheme}://{}", rest.rsplit_once('@').map_or(rest, |(_, after)| after))
        }
        None => source.to_owned(),
    }
}

fn show_catalog(out: &Out, verb: &str, catalog: &v1::Catalog) -> anyhow::Result<()> {
    if out.is_json() {
        out.json(&catalog_view(catalog))
    } else {
        out.line(format!("{verb} {}", describe(catalog)))
    }
}

fn describe(v1::Catalog { name, source, commit, templates, .. }: &v1::Catalog) -> String {
    let pin = if commit.is_empty() { String::new() } else { format!(" at {commit:.12}") };
    let plural = if *templates == 1 { "" } else { "s" };
    plain(&format!("catalogue {name}: {templates} template{plural} from {source}{pin}"))
}

fn show_list(out: &Out, reply: &v1::ListTemplatesReply) -> anyhow::Result<()> {
    if out.is_json() {
        let catalogs: Vec<Value> = reply.catalogs.iter().map(catalog_view).collect();
        let templates: Vec<Value> = reply.templates.iter().map(template_view).collect();
        return out.json(&json!({ "catalogs": catalogs, "templates": templates }));
    }
    if reply.catalogs.is_empty() {
        out.line("no catalogues yet")?;
        out.next("nodectl template add https://github.com/Dokploy/templates");
        return Ok(());
    }

    let mut table = Table::new(&["TEMPLATE", "CATALOGUE", "DESCRIPTION"]);
    for template in &reply.templates {
        let description: String = plain(&template.description).chars().take(DESCRIPTION_CHARS_MAX).collect();
        table.row(vec![
            Cell::toned(&template.name, Tone::Bold),
            template.catalog.as_str().into(),
            description.into(),
        ]);
    }
    if reply.templates.is_empty() {
        out.line("no template matches")?;
    } else {
        out.table(&table)?;
    }
    reply.catalogs.iter().for_each(|catalog| out.note(describe(catalog)));
    Ok(())
}

fn show(out: &Out, summary: &v1::ProjectSummary) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&summary_view(summary));
    }
    show_services(out, summary)?;

    let mut table = Table::new(&["VARIABLE", "DEFAULT"]);
    for variable in &summary.variables {
        let default = match (variable.is_required, variable.is_generated) {
            (true, _) => Cell::toned("required", Tone::Warn),
            (_, true) => Cell::toned("generated", Tone::Dim),
            _ => plain(&variable.default_value).into(),
        };
        table.row(vec![plain(&variable.name).into(), default]);
    }
    if !summary.variables.is_empty() {
        out.table(&table)?;
    }

    confirm::warn(&summary.warnings);
    summary.refusals.iter().try_for_each(|reason| out.line(format!("refused: {}", plain(reason))))
}

fn show_services(out: &Out, summary: &v1::ProjectSummary) -> anyhow::Result<()> {
    if let Some(template) = &summary.template {
        out.prose(
            plain(&format!("template {}/{}  {}", template.catalog, template.name, template.description)),
            2,
        )?;
    }
    for service in &summary.services {
        let image = if service.image.is_empty() { "built from the template" } else { &service.image };
        out.line(format!("\n{}  {}", out.paint.paint(Tone::Bold, &plain(&service.name)), plain(image)))?;
        for (label, values) in
            [("url", &service.urls), ("port", &service.ports), ("volume", &service.volumes)]
        {
            values.iter().try_for_each(|value| out.line(format!("  {label:<7} {}", plain(value))))?;
        }
        for port in &service.closed_ports {
            out.line(format!("  port    closed; --publish {} opens it", plain(port)))?;
        }
    }
    if !summary.changes.is_empty() {
        out.line("\nchanges:")?;
    }
    summary.changes.iter().try_for_each(|change| out.line(format!("  {}", plain(change))))?;
    out.line("")
}

fn catalog_view(it: &v1::Catalog) -> Value {
    json!({ "name": it.name, "source": it.source, "ref": it.reference, "commit": it.commit, "templates": it.templates })
}

fn template_view(it: &v1::Template) -> Value {
    json!({ "catalog": it.catalog, "name": it.name, "description": it.description, "tags": it.tags })
}

fn summary_view(summary: &v1::ProjectSummary) -> Value {
    let service = |it: &v1::ProjectService| json!({ "name": it.name, "image": it.image, "ports": it.ports, "volumes": it.volumes, "urls": it.urls, "closed_ports": it.closed_ports });
    let variable = |it: &v1::ProjectVariable| json!({ "name": it.name, "default": it.default_value, "required": it.is_required, "generated": it.is_generated });
    json!({
        "type": "template",
        "project": summary.project,
        "template": summary.template.as_ref().map(template_view),
        "services": summary.services.iter().map(service).collect::<Vec<_>>(),
        "variables": summary.variables.iter().map(variable).collect::<Vec<_>>(),
        "changes": summary.changes,
        "refusals": summary.refusals,
        "warnings": summary.warnings,
    })
}
