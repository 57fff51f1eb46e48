//! Deploys a directory to `dev --no-isolation`, which runs its commands in place instead of building it.
//!
//! The commands go into a generated manifest. Every release needs an image, so it gets a placeholder site whose
//! content is random: each deploy is then a new release, which restarts the app with the present files.

use super::deploy::SourceArguments;
use super::deploy_method::Method;
use super::deploy_source::Source;
use super::host_command;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::target::MANIFEST;
use nodectl_model::manifest::{self, PROCESS_OF_RELEASE};
use nodectl_project::listing::Listing;
use nodectl_project::procfile;
use nodectl_proto::v1::ListAppsRequest;
use std::path::Path;
use toml::{Table, Value};

const WEB: &str = "web";

pub(super) struct HostApp {
    app: String,
    manifest: String,
    placeholder: tempfile::TempDir,
}

impl HostApp {
    /// `None` unless the node runs host processes in the source's directory, and the source is neither an image nor
    /// a site.
    pub async fn find(
        source: &Source,
        method: &Method,
        client: &Client,
        notes: &mut Vec<String>,
    ) -> anyhow::Result<Option<Self>> {
        let (dir, text) = match (source, method) {
            (_, Method::Site { .. }) => return Ok(None),
            (Source::Manifest { dir, text, .. }, _) => (dir, text.clone()),
            (Source::Code { dir } | Source::Site { dir }, Method::Build { app, .. }) => {
                (dir, format!("app = '{app}'"))
            }
            _ => return Ok(None),
        };
        // The server reports the errors of an invalid manifest.
        let parsed = manifest::parse(MANIFEST, &text).ok().filter(|parsed| parsed.image.is_none());
        let Some(parsed) = parsed else { return Ok(None) };
        let Some(directory) = permitted_directory(dir, client).await? else { return Ok(None) };

        let manifest = convert(toml::from_str(&text)?, &Listing::of_directory(dir), &directory, notes)?;
        let placeholder = tempfile::tempdir()?;
        std::fs::write(
            placeholder.path().join("index.html"),
            nodectl_base::clock::random_u128().to_string(),
        )?;
        Ok(Some(Self { app: parsed.app.to_string(), manifest: manifest.to_string(), placeholder }))
    }

    pub fn source(&self) -> Source {
        let file_name = format!("{MANIFEST} (converted)");
        Source::Manifest { file_name, text: self.manifest.clone(), dir: self.placeholder.path().to_owned() }
    }

    pub fn method(&self) -> Method {
        Method::Site { app: self.app.clone(), dir: self.placeholder.path().to_owned() }
    }
}

/// The directory as code, if its files imply a command and the node can run that in place.
pub(super) async fn runnable_source(args: &SourceArguments, client: &Client) -> Option<Source> {
    let dir = args.dir.as_deref().unwrap_or(Path::new("."));
    let is_plain_code = args.file.is_empty() && !args.is_static && !dir.join(MANIFEST).exists();
    if !is_plain_code || !host_command::has_default(dir) {
        return None;
    }

    // If the node is unreachable, the caller's own result for the directory is the more useful one.
    let is_permitted = matches!(permitted_directory(dir, client).await, Ok(Some(_)));
    is_permitted.then(|| Source::Code { dir: dir.to_owned() })
}

async fn permitted_directory(dir: &Path, client: &Client) -> anyhow::Result<Option<String>> {
    if client.is_far()? {
        return Ok(None);
    }
    let reply = client.apps().await?.list(request(ListAppsRequest::default())).await;
    let permitted = reply.map_err(from_status)?.into_inner().host_directory;
    Ok((dir.canonicalize()? == Path::new(&permitted)).then_some(permitted))
}

/// Gives each process of a valid manifest its command and its directory. The manifest overrides the Procfile.
fn convert(
    mut top: Table,
    files: &Listing<'_>,
    directory: &str,
    notes: &mut Vec<String>,
) -> anyhow::Result<Table> {
    for key in ["build", "environment", "pipeline"] {
        top.remove(key);
    }
    if top.remove("databases").is_some() {
        notes.push(
            "warning: databases need containers, so the app gets none; put the URLs of your own into .env"
                .into(),
        );
    }

    notes.push(
        "a server must listen on $PORT, which differs for each instance; the release's port and limits do not apply"
            .into(),
    );

    let mut lines = procfile::parse(&files.read("Procfile"))?;
    if let Some(line) = lines.remove(PROCESS_OF_RELEASE) {
        table(&mut top, "deploy").entry("release_command").or_insert_with(|| procfile::command(&line).into());
    }

    let processes = table(&mut top, "process");
    let mut names: Vec<String> = processes.keys().chain(lines.keys()).cloned().collect();
    if names.is_empty() {
        names.push(WEB.to_owned());
    }
    for name in names {
        let process = table(processes, &name);
        process.insert("working_dir".into(), directory.into());
        if process.contains_key("command") {
            continue;
        }

        let line =
            lines.remove(&name).or_else(|| (name == WEB).then(|| host_command::default(files)).flatten());
        let line = line.ok_or_else(|| {
            Failure::new(format!("process {name} has no command to run without a container")).hint(format!(
                "add `{name}: COMMAND` to a file named Procfile; a server must listen on $PORT"
            ))
        })?;
        notes.push(format!("{name}: {line}"));
        process.insert("command".into(), procfile::command(&line).into());
    }
    Ok(top)
}

fn table<'a>(parent: &'a mut Table, key: &str) -> &'a mut Table {
    let value = parent.entry(key).or_insert_with(|| Value::Table(Table::new()));
    value.as_table_mut().expect("the manifest is valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(manifest: &str, files: &[(&str, &str)]) -> anyhow::Result<Table> {
        let dir = tempfile::tempdir()?;
        files.iter().try_for_each(|(name, text)| std::fs::write(dir.path().join(name), text))?;
        convert(toml::from_str(manifest)?, &Listing::of_directory(dir.path()), "/src", &mut Vec::new())
    }

    #[test]
    fn manifest_overrides_the_procfile_and_every_process_runs_in_the_directory() {
        let manifest =
            "build.dockerfile = 'D'\nprocess.web = { command = 'own', working_dir = '/app', count = 2 }";
        let expected = "
            deploy.release_command = ['bash', '-c', 'migrate']
            process.web = { command = 'own', working_dir = '/src', count = 2 }
            process.worker = { command = ['bash', '-c', 'work $A'], working_dir = '/src' }";
        let procfile = [("Procfile", "web: other\nworker: work $A\nrelease: migrate")];
        assert_eq!(converted(manifest, &procfile).unwrap(), toml::from_str::<Table>(expected).unwrap());
    }

    #[test]
    fn web_defaults_to_the_start_script_or_asks_for_a_procfile() {
        let node = converted("", &[("package.json", r#"{"scripts": {"start": "node a.js"}}"#)]).unwrap();
        assert_eq!(node["process"]["web"]["command"][2].as_str(), Some("npm start"));

        let error = converted("", &[("Dockerfile", "FROM a")]).unwrap_err();
        assert_eq!(error.to_string(), "process web has no command to run without a container");
    }
}
