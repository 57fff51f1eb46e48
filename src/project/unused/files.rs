//! Reports the ways to deploy that a deploy does not take. A way is offered as a whole, and never in pieces.

use super::{Deploy, Unused};
use crate::listing::Listing;
use crate::procfile;
use crate::ways::{Kind, Step, StepKind, Way};

/// `None` if the way needs no action, and is no open choice.
pub(super) fn of_way(way: &Way, source: &Listing<'_>, deploy: &Deploy) -> Option<Unused> {
    let file = &way.file;
    let is_open = !deploy.is_existing && !deploy.has_manifest;
    let is_built = deploy.dockerfile().is_some_and(|built| built.path == *file);
    // The guess that a file is for development silences its warnings, but must not hide its data.
    let is_for_development = way.outline.is_for_development;
    let must_be_named = is_open && !way.is_partial && way.has_data();
    if file.is_empty() || is_built || (is_for_development && !must_be_named) {
        return None;
    }
    if let Kind::Unreadable(error) = &way.kind {
        return (!deploy.has_manifest).then(|| Unused {
            file: file.clone(),
            summary: format!("{file} could not be read, so it is not used"),
            advice: vec![error.clone()],
            is_warning: true,
        });
    }

    let kept = deploy.kept_paths();
    let kept: Vec<&str> = kept.iter().map(String::as_str).collect();
    let is_dockerfile = matches!(way.kind, Kind::Dockerfile { .. });
    let mut lost = way.lost_paths(&kept, deploy.dockerfile().is_some());
    lost.retain(|_| !is_dockerfile || !deploy.is_build_settled());

    let mut steps: Vec<&Step> = way.outline.steps.iter().filter(|step| lacks(step, source, deploy)).collect();
    steps.retain(|step| is_open || (is_vital(step) && !way.is_partial));
    let lacks_work = !way.is_partial && !is_for_development && steps.iter().any(|step| is_vital(step));
    let is_warning = !lost.is_empty() || lacks_work;

    let is_foreign = matches!(way.kind, Kind::Foreign { .. });
    let is_listed =
        if is_foreign { !steps.is_empty() } else { must_be_named || (is_open && !deploy.is_chosen) };
    if !is_warning && !is_listed {
        return None;
    }

    let all_paths = way.outline.volumes.iter().map(|volume| volume.path.as_str());
    let paths = if is_warning || is_foreign { lost } else { all_paths.collect() };
    let volumes = paths.iter().map(|path| format!("a volume at {path}"));
    let parts: Vec<String> = volumes.chain(steps.iter().map(ToString::to_string)).collect();
    let mut summary = format!("{file} is not {}", if is_dockerfile { "built" } else { "used" });
    if !parts.is_empty() {
        summary += &format!("; it declares {}", parts.join(", "));
    }

    let mut advice: Vec<String> = steps.iter().filter_map(|step| setting(step)).collect();
    if way.outline.refusal.is_some() || !is_foreign {
        advice.push(deploy.caller.advice(way));
    } else if !paths.is_empty() {
        advice.push(format!("to keep the data: {}", deploy.caller.instruction(way)));
    }
    Some(Unused { file: file.clone(), summary, advice, is_warning })
}

/// The processes of a Procfile run only with buildpacks. The build reports an invalid file.
pub(super) fn of_procfile(source: &Listing<'_>, deploy: &Deploy) -> Option<Unused> {
    deploy.dockerfile()?;
    let step = |(name, command): (String, String)| {
        let kind = if name == "release" { StepKind::Release } else { StepKind::Process };
        Step { command: Some(command), ..Step::new(kind, &name) }
    };
    let mut steps: Vec<Step> =
        procfile::parse(&source.read("Procfile")).ok()?.into_iter().map(step).collect();
    steps.retain(|step| step.name != "web" && lacks(step, source, deploy));

    let parts: Vec<String> = steps.iter().map(ToString::to_string).collect();
    (!steps.is_empty()).then(|| Unused {
        file: "Procfile".to_owned(),
        summary: format!("Procfile is not used; it declares {}", parts.join(", ")),
        advice: steps.iter().filter_map(setting).collect(),
        is_warning: true,
    })
}

/// The app would seem to work without it, while it skips work.
fn is_vital(step: &Step) -> bool {
    matches!(step.kind, StepKind::Release | StepKind::Process | StepKind::Job)
}

/// Names differ between platforms, so any process or job of the app counts as this one.
fn lacks(step: &Step, source: &Listing<'_>, deploy: &Deploy) -> bool {
    let procfile = procfile::parse(&source.read("Procfile")).ok().filter(|_| deploy.uses_buildpacks());
    let procfile = procfile.unwrap_or_default();
    let mut processes = deploy.processes().map(|(name, _)| name).chain(procfile.keys().map(String::as_str));
    match step.kind {
        StepKind::Release => {
            !processes.any(|name| name == "release")
                && deploy.specs.iter().all(|it| it.release_command().is_none())
        }
        StepKind::Process => processes.all(|name| ["web", "release"].contains(&name)),
        StepKind::Job => deploy.specs.iter().all(|spec| spec.jobs.is_empty()),
        StepKind::Build | StepKind::Start | StepKind::Service => true,
    }
}

/// The place in a manifest for a step of a file that nodectl cannot deploy.
fn setting(step: &Step) -> Option<String> {
    let command = step.command.as_ref()?;
    let key = match step.kind {
        StepKind::Start => "command in [process.web]".to_owned(),
        StepKind::Release => "release_command in [deploy]".to_owned(),
        StepKind::Process => format!("command in [process.{}]", step.name),
        StepKind::Job => "the schedule of a [[job]]".to_owned(),
        StepKind::Build | StepKind::Service => return Some(format!("the build does not run `{command}`")),
    };
    Some(format!("set `{command}` as {key} of nodectl.toml"))
}
