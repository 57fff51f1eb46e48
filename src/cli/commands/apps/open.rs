//! `nodectl open`: prints an app's URL and opens it in a browser.

use crate::client::{Client, request};
use crate::commands::monitoring::dashboard::open_browser;
use crate::failure::{Failure, from_status};
use crate::output::Out;
use crate::target::{self, TargetOnly};
use nodectl_proto::v1::StatusRequest;

pub async fn run(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let chosen = target::choose(&args.target)?;
    chosen.note.iter().for_each(|note| out.note(note));

    let app = chosen.target.app;
    let message = StatusRequest { target: app.clone(), ..StatusRequest::default() };
    let mut stream = client.apps().await?.status(request(message)).await.map_err(from_status)?.into_inner();
    let reply = stream.message().await.map_err(from_status)?.unwrap_or_default();

    // A wildcard route names no host that a browser could visit.
    let Some(url) = reply.apps.iter().flat_map(|status| &status.urls).find(|url| !url.contains('*')) else {
        return Err(Failure::new(format!("app {app} has no URL"))
            .hint(format!("see `nodectl status {app}`"))
            .into());
    };
    if out.is_json() {
        return out.json(&serde_json::json!({ "app": app, "url": url }));
    }

    out.line(url)?;
    if !open_browser(url) {
        out.note("could not start a browser: open the link yourself");
    }
    Ok(())
}
