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

    let field = form.input("url", "s3://BUCKET/PREFIX, a directory that every node has mounted, or built-in");
    let url = field.initial(&store.url).required().option("--store");
    let mut request = v1::SetBackupStoreRequest { url, ..Default::default() };
    if request.url.starts_with("s3:") {
        declare_bucket(form, &store, &mut request);
    }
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

/// The fields of an S3 store. `present` is the cluster's store, whose keys and CA stay unless new ones are entered.
fn declare_bucket(form: &mut Form, present: &v1::BackupStoreView, request: &mut v1::SetBackupStoreRequest) {
    let kept = if present.url.starts_with("s3:") { "unchanged" } else { "" };
    let endpoint =
        form.input("endpoint", "Endpoint").initial(&present.endpoint).hint("AWS").option("--endpoint");
    let region = form.input("region", "Region").initial(&present.region).hint("us-east-1").option("--region");

    let label = "Use the role of each node's machine instead of keys";
    request.uses_machine_role = form.checkbox("machine_role", label, present.uses_machine_role);
    form.tie("--machine-role", "tick", label);
    if !form.flag("--machine-role", request.uses_machine_role) {
        request.access_key_id = form.input("access_key_id", "Access key ID").hint(kept).value();
        request.secret_access_key =
            form.input("secret_access_key", "Secret access key").hint(kept).secret().value();
        form.option("--credentials", if request.access_key_id.is_empty() { "" } else { "credentials" });
    }
    if !endpoint.is_empty() && !endpoint.starts_with("http:") {
        let hint = if present.has_ca { "unchanged" } else { "none" };
        request.ca_pem =
            given(form.input("ca", "The endpoint's private CA, in PEM format").hint(hint).lines(2).value());
        form.option("--ca", if request.ca_pem.is_some() { "ca.pem" } else { "" });
    }

    request.endpoint = Some(endpoint);
    request.region = Some(region);
}

fn given(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}
