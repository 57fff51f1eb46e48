//! The parts of a project's deploy that follow from its [way](crate::commands::deployments::choice).

use super::manage;
use super::step::Step;
use crate::commands::deployments::choice::Chosen;
use crate::output::{Out, plain};
use nodectl_driver::Action;
use nodectl_project::compose::{App, Deployed, Source, Target};
use nodectl_project::ways::{Mounted, Record};
use nodectl_proto::v1;

/// Gives the main service the project's own name, so that other commands find it as they would find a plain build. It
/// stays with the name under which a removed project has left its volumes.
pub(super) fn name_main_service(
    project: &str,
    way: &mut Chosen,
    deployed: &mut Deployed,
    apps: &[v1::AppStatus],
) {
    let (Some(service), Some(record)) = (&way.main_service, &mut way.record) else { return };
    let service = service.to_lowercase();
    if deployed.apps.contains_key(&service) || apps.iter().any(|status| manage::app_of(status) == project) {
        return;
    }

    let has_volumes = |name: &str| deployed.volumes.iter().any(|(app, _)| app == name);
    let usual_name = nodectl_project::compose::app_label(&format!("{project}-{service}"));
    record.names_main_service =
        has_volumes(project) || (record.names_main_service && !has_volumes(&usual_name));
    if record.names_main_service {
        deployed.apps.insert(service, project.to_owned());
    }
}

/// Gives the files' volumes the names of those that the services have had at the same paths since another way.
pub(super) fn pair_volumes(
    source: &Source,
    way: &mut Chosen,
    deployed: &mut Deployed,
    out: &Out,
) -> anyhow::Result<()> {
    let Some(record) = &mut way.record else { return Ok(()) };
    let mounted = |deployed: &Deployed| -> anyhow::Result<Vec<Mounted>> {
        Ok(source.translate(Target::Cluster(deployed))?.apps.iter().flat_map(App::mounted).collect())
    };

    let mut declared = mounted(deployed)?;
    record.pair_volumes(&declared, &way.volumes);
    if record.volume_names.is_empty() {
        return Ok(());
    }
    deployed.volume_names.clone_from(&record.volume_names);

    // A volume of uploaded files keeps its name.
    let paired = mounted(deployed)?;
    declared.retain(|volume| !paired.iter().any(|it| it.app == volume.app && it.name == volume.name));
    record.volume_notes(&declared).iter().for_each(|note| out.note(plain(note)));
    Ok(())
}

/// Only a deployed service stores the record. So one is deployed with the release that it runs if none would have the
/// record, and so is each that has had a build of its own since.
pub(super) fn store_record(way: &Chosen, steps: &mut [Step], apps: &[v1::AppStatus]) {
    const REASON: &str = "that records the project's files, and restarts nothing";
    let Some(record) = &way.record else { return };
    let stored = |step: &Step| {
        let status = apps.iter().find(|status| manage::app_of(status) == step.app.name)?;
        Record::decode(&status.source.as_ref()?.choice)
    };
    let can_repeat = |step: &Step| !step.app.is_one_shot && step.tag_refusal().is_none();

    for step in &mut *steps {
        if step.action == Action::Keep
            && can_repeat(step)
            && stored(step).is_some_and(|it| !it.recipe.is_compose)
        {
            step.expect_change(REASON);
        }
    }

    let has_record = |step: &Step| {
        step.action != Action::Keep || stored(step).is_some_and(|it| it.revision == record.revision)
    };
    if !steps.iter().any(has_record)
        && let Some(step) = steps.iter_mut().find(|step| can_repeat(step))
    {
        step.expect_change(REASON);
    }
}
