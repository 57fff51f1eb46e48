//! Shared helpers that build commands for this module's tests.

use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::command::{Action, ImageRecord};
use nodectl_model::ids::{AppKey, AppName, Digest, ProcessName, TenantName};
use nodectl_model::time::Timestamp;
use std::sync::Arc;
use std::time::Duration;

pub fn app_key(name: &str) -> AppKey {
    AppKey { tenant: TenantName::default_tenant(), app: AppName::new(name).expect("a label") }
}

pub fn digest(n: u64) -> Digest {
    Digest::new(&format!("sha256:{n:064x}")).expect("64 digits")
}

/// A deployment whose command is about `payload_bytes` long.
pub fn deploy(name: &str, n: u64, payload_bytes: usize) -> Action {
    let mut spec = AppSpec::default();
    spec.processes.insert(ProcessName::new("web").expect("a label"), ProcessSpec::default());
    spec.env.insert("PAYLOAD".into(), "x".repeat(payload_bytes));

    Action::Deploy {
        app: app_key(name),
        image: digest(n),
        image_name: format!("image:{n}"),
        spec: Arc::new(spec),
        hash: format!("{n:x}"),
        force: true,
        reset_scale: false,
        reads: Default::default(),
    }
}

/// Gives an image a name.
pub fn set_image(name: &str) -> Action {
    Action::SetImage {
        tenant: TenantName::default_tenant(),
        name: name.to_owned(),
        image: ImageRecord {
            digest: digest(1),
            size_bytes: 1,
            platform: "linux/amd64".into(),
            loaded_at: Timestamp::from_unix_ms(1),
            provenance: None,
            variants: Default::default(),
        },
    }
}

pub async fn until(description: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..1500 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("never: {description}");
}
