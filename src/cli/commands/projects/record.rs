//! `nodectl project set` and `update`, and the record in `project show`.

use super::step::Step;
use super::template;
use crate::client::{Client, request};
use crate::commands::images::image_transfer::pull_for_deploy;
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, plain};
use clap::Args;
use nodectl_project::compose::template::Request;
use nodectl_project::label::label_from;
use nodectl_proto::v1::{self, project_records_client::ProjectRecordsClient};
use serde_json::{Value, json};

#[derive(Args, Debug)]
pub struct SetArguments {
    /// The project
    project: String,
    /// Values of its variables; an empty value returns to the default
    #[arg(value_name = "NAME=VALUE")]
    values: Vec<String>,
    /// Serve the template's first URL at this host
    #[arg(long)]
    host: Option<String>,
    /// Open a port of the template, as PUBLIC:PORT (repeatable)
    #[arg(long, value_name = "PORT")]
    publish: Vec<String>,
    /// Close a published port (repeatable)
    #[arg(long, value_name = "PORT")]
    unpublish: Vec<String>,
    /// Only show the changes
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct UpdateArguments {
    #[command(flatten)]
    set: SetArguments,
    /// Do not back up first
    #[arg(long)]
    no_backup: bool,
    /// Pull every image, also one that was loaded, and fail if a registry does not answer
    #[arg(long)]
    pull: bool,
    /// Update even if a service loses a volume; `volume export` and `volume import` can move its data
    #[arg(long)]
    leave_volumes: bool,
    /// Remove the services that the template no longer has
    #[arg(long)]
    remove_orphans: bool,
    /// Drop the edits of the project's apps, including their images
    #[arg(long)]
    discard_edits: bool,
}

impl SetArguments {
    fn message(self) -> anyhow::Result<v1::DeployProjectRequest> {
        Ok(v1::DeployProjectRequest {
            project: label_from(&self.project).unwrap_or(self.project),
            variables: crate::commands::apps::exec::environment(&self.values)?,
            host: self.host.unwrap_or_default(),
            publish: self.publish,
            unpublish: self.unpublish,
            dry_run: self.dry_run,
            yes: self.yes,
            ..Default::default()
        })
    }
}

pub async fn set(args: SetArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output).surviving_reader();
    template::deploy(&out, args.message()?, client).await
}

pub async fn update(args: UpdateArguments, client: &Client) -> anyhow::Result<()> {
    let UpdateArguments { set, no_backup, pull, leave_volumes, remove_orphans, discard_edits } = args;
    let out = Out::new(set.output).surviving_reader();
    let message = v1::DeployProjectRequest {
        update: true,
        no_backup,
        pull,
        leave_volumes,
        remove_orphans,
        discard_edits,
        ..set.message()?
    };
    template::deploy(&out, message, client).await
}

/// Empty for a caller who sees only some apps.
pub async fn get(project: &str, client: &Client) -> anyhow::Result<v1::ProjectRecord> {
    let message = request(v1::GetProjectRequest { tenant: String::new(), project: project.to_owned() });
    match ProjectRecordsClient::new(client.channel().await?).get(message).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => Ok(v1::ProjectRecord::default()),
        reply => Ok(reply.map_err(from_status)?.into_inner()),
    }
}

pub fn view(record: &v1::ProjectRecord) -> Option<Value> {
    record.is_stored.then(|| {
        json!({
            "template": record.template,
            "update_available": record.has_update,
            "host": record.host,
            "variables": record.variables,
            "overrides": record.overrides,
        })
    })
}

pub fn show(out: &Out, project: &str, record: &v1::ProjectRecord) -> anyhow::Result<()> {
    let variables = record.variables.join(", ");
    let mut lines = vec![("template", &record.template), ("host", &record.host), ("values", &variables)];
    lines.extend(record.overrides.iter().map(|text| ("override", text)));
    for (label, text) in lines.into_iter().filter(|(_, text)| record.is_stored && !text.is_empty()) {
        out.line(format!("{label:<9} {}", plain(text)))?;
    }
    if record.has_update {
        out.line(format!("an update is available: nodectl project update {project}"))?;
    }
    Ok(())
}

/// Pulls the tags that an update follows. A registry that fails does not hold back the rest of the update.
pub async fn refresh_images(stored: Option<&Request>, client: &Client, out: &Out) {
    let Some(stored) = stored else { return };
    for image in &stored.refreshed_images {
        out.note(plain(&format!("asking the registry for the newest {image}")));
        let deploy = v1::DeployRequest { image_override: Some(image.clone()), ..Default::default() };
        if let Err(error) = Box::pin(pull_for_deploy(&deploy, true, client, out)).await {
            crate::confirm::warn(&[format!(
                "could not pull {image}, so the cluster's copy is used: {error:#}"
            )]);
        }
    }
}

pub fn needs_backup(stored: &Request, steps: &[Step]) -> bool {
    stored.backs_up_first || (stored.backs_up_for_new_image && steps.iter().any(Step::changes_image))
}
