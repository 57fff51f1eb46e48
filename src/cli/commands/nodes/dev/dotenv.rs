//! Makes the directory's `.env` file the app's secret variables.

use crate::client::{Client, request};
use crate::commands::projects::secrets;
use crate::failure::from_status;
use crate::output::{Out, plain};
use anyhow::Context;
use nodectl_model::app::AppSpec;
use nodectl_project::compose::Secret;
use nodectl_project::dotenv::{self, Variables};
use nodectl_proto::v1::{self, config_key::Owner};
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

/// Reads the file, if there is one, and says so. Skips the variables that nodectl or a database provides.
pub(super) fn read(dir: &Path, of_databases: &BTreeSet<String>, out: &Out) -> io::Result<Variables> {
    // A directory of that name is a virtual environment.
    let path = dir.join(".env");
    if !path.is_file() {
        return Ok(Variables::new());
    }

    let is_provided =
        |name: &String| name == "PORT" || name.starts_with("NODECTL_") || of_databases.contains(name);
    let (skipped, variables): (Variables, Variables) =
        dotenv::read(&path)?.into_iter().partition(|(name, _)| is_provided(name));

    let mut note = format!("read .env: {}", names(&variables, "no variables"));
    if !skipped.is_empty() {
        note.push_str(&format!("; skipped {}, which nodectl sets", names(&skipped, "")));
    }
    out.note(plain(&note));
    Ok(variables)
}

fn names(variables: &Variables, if_empty: &str) -> String {
    if variables.is_empty() {
        if_empty.to_owned()
    } else {
        variables.keys().cloned().collect::<Vec<_>>().join(", ")
    }
}

/// Sets the variables for the app's next release, and unsets those that have left the file. A file in `data_dir`
/// remembers their names, so that variables from `config set` stay.
pub(super) async fn store(
    variables: &Variables,
    app: &str,
    spec: &AppSpec,
    data_dir: &Path,
    client: &Client,
) -> anyhow::Result<()> {
    let record = data_dir.join(format!("dotenv-{app}"));
    let earlier = match fs::read_to_string(&record) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text.with_context(|| format!("could not read {}", record.display()))?,
    };

    let unset: Vec<String> =
        earlier.lines().filter(|name| !variables.contains_key(*name)).map(Into::into).collect();
    if !unset.is_empty() {
        let key = Some(v1::ConfigKey { tenant: String::new(), owner: Some(Owner::App(app.to_owned())) });
        let message = v1::ChangeConfigRequest { key, unset, ..Default::default() };
        client.config().await?.change(request(message)).await.map_err(from_status)?;
    }
    let present: String = variables.keys().flat_map(|name| [name.as_str(), "\n"]).collect();
    if present != earlier {
        fs::write(&record, present).with_context(|| format!("could not write {}", record.display()))?;
    }

    // The manifest's own secrets must exist, even if the app's variables override them.
    let of_processes = spec.all_processes().flat_map(|process| &process.secrets);
    for (variable, secret) in spec.secrets.iter().chain(of_processes) {
        if let Some(value) = variables.get(variable).filter(|value| !value.is_empty()) {
            secrets::set(
                &Secret { name: secret.name.to_string(), value: value.clone().into_bytes() },
                false,
                client,
            )
            .await?;
        }
    }

    if !variables.is_empty() {
        let message = v1::SetAppSecretRequest {
            app: app.to_owned(),
            variables: variables.clone(),
            ..Default::default()
        };
        client.edits().await?.set_secret(request(message)).await.map_err(from_status)?;
    }
    Ok(())
}
