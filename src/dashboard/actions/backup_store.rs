//! Sets the store that the cluster backs up to.

use super::Outcome;
use super::dialogs::{self, dialog, dialog_url};
use crate::pages::Context;
use crate::sign_in::copyable;
use crate::widgets::{self, input, secret_input};
use maud::{Markup, html};
use nodectl_model::app::backup::format_period;
use nodectl_proto::backup::RecoveryKey;
use nodectl_proto::{rpc, v1};
use std::time::Duration;
use tonic::Status;

pub(super) const ACTION: &str = "backup-store";

pub(super) async fn open_dialog(context: &Context) -> Result<Markup, Status> {
    let store = context.read(rpc::backups::GET_STORE, v1::GetBackupStoreRequest {}).await?;
    let is_new = store.url.is_empty();
    let retention =
        if is_new { String::new() } else { format_period(Duration::from_millis(store.retention_ms)) };
    let kept = if is_new { "" } else { "unchanged" };

    let body = html! {
        (input("A bucket, or a directory that every node has mounted", "url", &store.url, "s3://BUCKET/PREFIX", true))
        div class="columns" {
            (input("Endpoint", "endpoint", &store.endpoint, "AWS", false))
            (input("Region", "region", &store.region, "us-east-1", false))
        }
        div class="columns" {
            (input("Access key ID", "access_key_id", "", kept, false))
            (secret_input("Secret access key", "secret_access_key", kept))
        }
        div class="columns" {
            (input("Schedule", "schedule", &store.schedule, "daily", false))
            (input("Keep for", "retention", &retention, "30d", false))
        }
        details {
            summary { "The endpoint has a private CA" }
            label { "Its certificates, in PEM format" textarea name="ca" rows="3" placeholder=(kept) spellcheck="false" {} }
        }
        p class="dim" { "Every node tries the store before it is saved." }
    };
    let command = "backups set --store s3://BUCKET/PREFIX";
    Ok(dialog("Set the backup store", &dialog_url(context), body, command, "Save", false))
}

pub(super) async fn perform(context: &Context) -> Result<Outcome, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let given = |name: &str| Some(field(name)).filter(|text| !text.is_empty());
    let of_bucket = |name: &str| (!field("url").starts_with('/')).then(|| field(name));

    // The cluster gets only the public key, and takes it only if it has none.
    let key = RecoveryKey::generate();
    let request = v1::SetBackupStoreRequest {
        url: field("url"),
        endpoint: of_bucket("endpoint"),
        region: of_bucket("region"),
        ca_pem: given("ca"),
        access_key_id: field("access_key_id"),
        secret_access_key: field("secret_access_key"),
        schedule: given("schedule"),
        retention: given("retention"),
        recovery_key: key.recipient().0.to_vec(),
        ..Default::default()
    };
    let store = context.client.write(rpc::backups::SET_STORE, request).await?;

    let body = html! {
        @if store.has_new_recovery_key {
            p { "Save this recovery key outside the cluster. It is shown only once, and without it a lost cluster cannot be restored." }
            (copyable(&key.to_text()))
        }
        p { "They go to " code { (store.url) } "." }
        (widgets::message(&store.notes.join("\n")))
    };
    Ok(Outcome::Dialog(dialogs::result("Backups are on", body, None)))
}
