//! Resolves the `--sidecar` of `exec` and `logs`.

use crate::Fault;
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, ProcessName};
use nodectl_model::syntax::target::Target;
use std::collections::BTreeSet;

/// A process of the target that has the sidecar in some release, preferably `web`.
pub(super) fn find_process(
    state: &ClusterState,
    app: &AppKey,
    target: &Target,
    sidecar: &str,
) -> Result<ProcessName, Fault> {
    let mut owners = BTreeSet::new();
    let mut known = BTreeSet::new();
    for (name, process) in state.releases_of(app).flat_map(|release| &release.spec.processes) {
        if target.process.as_ref().is_none_or(|wanted| wanted == name) {
            known.extend(process.sidecars.iter().map(|sidecar| sidecar.name.as_str()));
            if process.sidecar(sidecar).is_some() {
                owners.insert(name);
            }
        }
    }

    let owner = owners.into_iter().min_by_key(|name| name.as_str() != "web");
    owner.cloned().ok_or_else(|| {
        let known = if known.is_empty() { "none".to_owned() } else { Vec::from_iter(known).join(", ") };
        Fault::NotFound(format!("{target} has no sidecar {sidecar:?}; it has {known}"))
    })
}
