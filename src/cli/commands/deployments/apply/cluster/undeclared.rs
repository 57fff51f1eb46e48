//! Finds the settings that change what the cluster does although the directory does not declare them. Pure.

use super::description::{App, Description, is_default};
use nodectl_model::backup::built_in;
use nodectl_proto::v1;
use std::collections::BTreeMap;

pub struct Setting {
    pub description: String,
    /// The arguments of the `nodectl` command that removes it.
    pub command: String,
}

/// An app's own secrets override every other source of a variable.
pub fn secrets(app: &str, actual: &App, wanted: &App) -> Vec<Setting> {
    let unlisted = actual.secrets.iter().filter(|variable| !wanted.secrets.contains(variable));
    let describe = |variable| Setting {
        description: format!("app {app} has the secret {variable}, which [app.{app}] does not list"),
        command: format!("secret rm {variable} -a {app}"),
    };
    unlisted.map(describe).collect()
}

/// `paused` has the apps and names of all paused jobs.
pub fn paused_jobs(app: &str, paused: &[(String, String)]) -> Vec<Setting> {
    let describe = |(_, job): &(String, String)| Setting {
        description: format!("job {app}/{job} is paused"),
        command: format!("job resume {app}/{job}"),
    };
    paused.iter().filter(|(owner, _)| owner == app).map(describe).collect()
}

/// The traffic of other releases than the planned one.
pub fn traffic(plan: &v1::PlanReply, app: &v1::App) -> Option<Setting> {
    let v1::PlanReply { app: name, release, .. } = plan;
    // A deploy ends the split, and a rollout manages its own.
    let is_kept = app.deployment.is_none() && app.target == Some(*release);
    let split = app.split.as_ref().filter(|_| is_kept)?;

    let is_other = |(number, weight): (&u64, &u32)| number != release && *weight > 0;
    let weights = [&split.wanted, &split.live].into_iter().find(|it| it.iter().any(is_other))?;
    let shares: Vec<String> = weights.iter().map(|(number, weight)| format!("v{number}={weight}")).collect();
    Some(Setting {
        description: format!("app {name} has the traffic split {}", shares.join(" ")),
        command: format!("rollout traffic v{release}=100 -a {name}"),
    })
}

/// The settings of the whole cluster whose tables are in none of the file's `variants`.
pub fn of_cluster(actual: &Description, variants: &[&Description]) -> Vec<Setting> {
    let mut found = Vec::new();
    let mut add = |subject: &str, command: String| {
        found.push(Setting { description: format!("{subject} is not in the directory"), command });
    };

    if variants.iter().all(|tables| tables.ingress.is_none()) {
        for key in actual.ingress.iter().flat_map(BTreeMap::keys) {
            add(&format!("ingress.{key}"), format!("ingress unset {}", key.replace('_', "-")));
        }
    }
    if let Some(backups) = actual.backups.as_ref().filter(|backups| !backups.is_implied())
        && variants.iter().all(|tables| tables.backups.is_none())
    {
        if backups.store == built_in::URL {
            add("the policy of the built-in store", "backups set --schedule daily --retention 7d".to_owned());
        } else {
            add("the backup store", "backups off".to_owned());
        }
    }
    if let Some(quota) = actual.tenant.get("default").filter(|quota| !is_default(*quota))
        && variants.iter().all(|tables| !tables.tenant.contains_key("default"))
    {
        let limits = toml::Table::try_from(quota).expect("a quota is a table");
        let flags: Vec<String> =
            limits.keys().map(|key| format!("--{} none", key.replace('_', "-"))).collect();
        add("the quota of tenant default", format!("tenant quota default {}", flags.join(" ")));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_setting_is_reported_unless_an_environment_has_its_table() {
        let empty = Description::default();
        for (text, command) in [
            ("ingress.trusted_proxies = '10.0.0.0/8'", "ingress unset trusted-proxies"),
            ("backups.store = '/a'", "backups off"),
            (
                "backups = { store = 'built-in', retention = '3d' }",
                "backups set --schedule daily --retention 7d",
            ),
            ("tenant.default.volume_size = '1GB'", "tenant quota default --volume-size none"),
        ] {
            let actual: Description = toml::from_str(text).unwrap();
            let commands: Vec<String> =
                of_cluster(&actual, &[&empty]).into_iter().map(|it| it.command).collect();
            assert_eq!(commands, [command]);
            assert!(of_cluster(&actual, &[&empty, &actual]).is_empty(), "{text}");
        }
    }

    #[test]
    fn traffic_split_is_reported_unless_a_rollout_ends_it() {
        let weights = BTreeMap::from([(1, 40), (2, 60)]);
        let split = Some(v1::Split { wanted: weights.clone(), live: weights, since_ms: None });
        for (release, deployment, expected) in
            [(2, None, Some("rollout traffic v2=100 -a shop")), (3, None, None), (2, Some(7), None)]
        {
            let plan = v1::PlanReply { app: "shop".into(), release, ..Default::default() };
            let app = v1::App { target: Some(2), deployment, split: split.clone(), ..Default::default() };
            assert_eq!(traffic(&plan, &app).map(|it| it.command).as_deref(), expected);
        }
    }
}
