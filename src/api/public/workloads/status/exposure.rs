//! The warning for a PHP app that publishes its whole project, as builds before 0.6 made it do.

use crate::host::Host;
use crate::public::images::carry_over::on_disk;
use nodectl_build::buildpack::exposure;
use nodectl_model::app::Release;
use nodectl_project::languages::php;
use std::time::Duration;

/// `status` has to answer even if the image must be unpacked first.
const TIMEOUT: Duration = Duration::from_secs(1);

/// `directory` is the working directory of the release's image.
pub(in crate::public::workloads) async fn warning(
    host: &dyn Host,
    release: &Release,
    directory: String,
) -> Option<String> {
    let serves_top = |command: &Vec<String>| php::serves_top_directory(&command.join(" "));
    if !release.spec.processes.values().any(|process| process.command.as_ref().is_some_and(serves_top)) {
        return None;
    }

    let store = host.image_store()?;
    let image = release.image.clone();
    let search = on_disk(move || exposure::document_root(&store, &image, &directory));
    let advice = match tokio::time::timeout(TIMEOUT, search).await {
        Ok(Ok(root)) => format!("to publish only {}/", root?),
        // Only other nodes may have the image.
        _ => "if it has a directory such as public/".to_owned(),
    };
    Some(format!(
        "the app publishes its whole project, with any logs, settings and databases: {advice}, build it again with \
         `nodectl deploy`, or add the directory to your own web command"
    ))
}
