//! Sets the store that the cluster backs up to.

use crate::actions::{Action, Declared, Form, Outcome, call};
use crate::identity::Right::Administrator;
use crate::sign_in::copyable;
use maud::html;
use nodectl_model::app::backup::format_period;
use nodectl_model::backup::built_in;
use nodectl_proto::backup::RecoveryKey;
use nodectl_proto::{rpc, v1};
use std::time::Duration;

pub(super) const ACTIONS: &[Action] =
    &[Action::reading("backup-store", Administrator, |form| Box::pin(set(form)))];

async fn set(form: &mut Form) -> Declared {
    let context = form.context();
    let store = context.read(rpc::backups::GET_STORE, v1::GetBackupStoreRequest {}).await?;
    form.name("Set", "the backup store", "backups set");
    // The built-in store's short retention is no default for a bucket.
    let is_new = store.url.is_empty() || store.url == built_in::URL;
    let retention =
        if is_new { String::new() } else { format_period(Duration::from_millis(store.retention_ms)) };
    let kept = if is_new { "" } else { "unchanged" };
    let given = |text: String| Some(text).filter(|text| !text.is_empty());

    let field = form.input("url", "A bucket, a directory that every node has mounted, or built-in");
    let url = field.initial(&store.url).hint("s3://BUCKET/PREFIX").required().option("--store");
    let mut request = v1::SetBackupStoreRequest { url, ..Default::default() };
    if !form.is_posted || request.url.starts_with("s3:") {
        request.endpoint = Some(
            form.input("endpoint", "Endpoint").initial(&store.endpoint).hint("AWS").option("--endpoint"),
        );
        request.region =
            Some(form.input("region", "Region").initial(&store.region).hint("us-east-1").option("--region"));
    }
    request.access_key_id = form.input("access_key_id", "Access key ID").hint(kept).value();
    request.secret_access_key =
        form.input("secret_access_key", "Secret access key").hint(kept).secret().value();
    form.option("--credentials", if request.access_key_id.is_empty() { "" } else { "credentials" });
    request.uses_machine_role = form.consent("--machine-role", "Use the role of each node's machine");
    request.ca_pem =
        given(form.input("ca", "The endpoint's private CA, in PEM format").hint(kept).lines(2).value());
    form.option("--ca", if request.ca_pem.is_some() { "ca.pem" } else { "" });
    request.schedule =
        given(form.input("schedule", "Schedule").initial(&store.schedule).hint("daily").option("--schedule"));
    request.retention = given(
        form.input("retention", "Keep for").initial(&retention).hint("the default").option("--retention"),
    );
    request.take_over = form.consent("--take-over", "Take the store over from another copy of this cluster");
    request.accept_data_loss = form.consent("--accept-data-loss", "Even if that copy has newer data");

    // The cluster gets only the public key, and takes it only if it has none.
    let key = RecoveryKey::generate();
    request.recovery_key = key.recipient().0.to_vec();
    Ok(call(rpc::backups::SET_STORE, request, move |store| {
        let body = html! {
            @if store.has_new_recovery_key {
                p { "Save this recovery key outside the cluster. It is shown only once, and without it a lost cluster cannot be restored." }
                (copyable(&key.to_text()))
            }
            p { "They go to " code { (store.url) } "." }
        };
        Outcome::report("Backups are on", body)
    }))
}
