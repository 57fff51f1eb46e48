//! The sidecars of an app's instances.

use crate::states::{self, Tone};
use crate::widgets::{self, Bytes, badge};
use maud::{Html, html};
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_proto::v1;

/// Empty unless one of `instances` has a sidecar. Those with a problem come first.
pub(in crate::pages) fn render(status: &v1::AppStatus, instances: &[&v1::Instance]) -> Html {
    let mut listed = Vec::new();
    for instance in instances {
        listed.extend(instance.sidecars().into_iter().map(|sidecar| (*instance, sidecar)));
    }
    if listed.is_empty() {
        return html! {};
    }
    listed.sort_by_key(|(instance, sidecar)| {
        (sidecar.problem().is_none(), instance.process.clone(), instance.slot, instance.id)
    });

    let mut rows = listed.iter().map(|(instance, sidecar)| {
        let spec = spec_of(status, instance, sidecar.name.as_str());
        html! { tr id={ "sidecar-" (instance.id) "-" (sidecar.name.as_str()) } {
            td { (sidecar.name.as_str()) }
            td { (widgets::link("apps", &states::target(instance))) }
            td { (badge((tone(sidecar), sidecar.state()))) }
            td class="wrap" { @match spec.map(|spec| spec.image.as_ref()) {
                Some(Some(image)) => { code { (image.name) } }
                Some(None) => { span class="dim" { "the app's" } }
                None => { span class="dim" { "that of v" (instance.release) } }
            } }
            td { @if let Some(spec) = spec { (Bytes(spec.memory_bytes).to_string()) } }
            td { (sidecar.restarts) }
            td class="wrap dim" { (sidecar.problem().unwrap_or_default()) }
        } }
    });

    let columns = ["Sidecar", "Instance", "State", "Image", "Memory limit", "Restarts", "Note"];
    widgets::section("Sidecars", html! {}, widgets::table(&columns, "", &mut rows))
}

/// The sum of an amount over a process and the sidecars that run beside it; `None` if one of them has none.
pub(super) fn total(
    process: &v1::ProcessSpec,
    own: Option<u64>,
    amount: fn(&v1::Sidecar) -> Option<u64>,
) -> Option<u64> {
    let mut lasting = process.sidecars.iter().filter(|sidecar| !sidecar.once);
    lasting.try_fold(own?, |sum, sidecar| Some(sum.saturating_add(amount(sidecar)?)))
}

/// `None` for an instance of another release than the status has.
fn spec_of<'a>(status: &'a v1::AppStatus, instance: &v1::Instance, name: &str) -> Option<&'a v1::Sidecar> {
    let release = status.release.as_ref().filter(|release| release.number == instance.release)?;
    let process = release.spec.as_ref()?.processes.get(&instance.process)?;
    process.sidecars.iter().find(|sidecar| sidecar.name == name)
}

fn tone(sidecar: &SidecarStatus) -> Tone {
    match sidecar.state() {
        "ready" | "done" => Tone::Ready,
        "restarting" | "failed" => Tone::Failed,
        "not ready" => Tone::Degraded,
        _ => Tone::Changing,
    }
}
