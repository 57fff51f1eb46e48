//! Starts each kind of operation, with the plan that the API would make.

use super::apps::{self, Draft, ORPHAN, PROJECT, SERVICES, WIKI};
use super::effects::{attached_database, install};
use super::{Cluster, Operations, Proposer};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backup::Subject;
use nodectl_model::backup::project::{ProjectBackup, Volume};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::database::origin::{Point, Purpose, Source};
use nodectl_model::ids::{AppName, NodeId, TenantName};
use nodectl_model::operation::project_rollout::{Backup, Deploy, ProjectRollout, Seen};
use nodectl_model::operation::start_order::Condition;
use nodectl_model::operation::{
    Author, DatabasePassword, DatabaseReplacement, DatabaseRestore, NodeRestart, Plan, ProjectData,
    VolumeMove, VolumeSwap,
};
use nodectl_model::tenant::credential::Credential;
use nodectl_model::tenant::rights::Rights;
use nodectl_operations::{Error, node_leave, project_data, start, volume_move};
use nodectl_scheduler::testing::key;
use serde_json::json;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Deploy,
    Backup,
    LiveBackup,
    Restore,
    RestoreInPlace,
    /// It began before the cluster's upgrade, and replaces one volume at a time.
    RestoreOfLevel5,
    UpgradeInto,
    Upgrade,
    DatabaseRestore,
    Password,
    PasswordNow,
    Reboot(NodeId),
    NodeUpgrade(NodeId),
    Leave(NodeId),
    /// Of the wiki's volume, to this node.
    Move(NodeId),
}

impl Operations {
    /// Returns the operation's id.
    pub fn start(&mut self, cluster: &mut dyn Cluster, kind: Kind) -> Result<String, Error> {
        let id = format!("op{}", self.new_id());
        let plan = self.plan(cluster, kind, &id)?;
        let is_on_node = matches!(plan, Plan::NodeRestart(_) | Plan::NodeLeave(_));
        let tenant = (!is_on_node).then(TenantName::default_tenant);
        let author =
            Author { name: "ann".into(), credential: Credential::Local, rights: Rights::Administrator };

        let operation =
            start::new_operation(cluster.state(), id.clone(), tenant, plan, author, cluster.time());
        let mut changes = start::admit(cluster.state(), &operation)?;
        changes.push(SettingChange::set(format!("{}0000", operation.input_prefix()), ""));
        self.commit(cluster, &Proposer::User, Action::ChangeSettings(changes)).map(|_| id)
    }

    fn plan(&mut self, cluster: &dyn Cluster, kind: Kind, id: &str) -> Result<Plan, Error> {
        let state = cluster.state();
        let node =
            |id: NodeId| require(state.nodes.get(&id).filter(|_| cluster.is_reachable(id)), "the node");
        Ok(match kind {
            Kind::Deploy => {
                let image = apps::image(self.new_id());
                self.projects.images.insert(id.into(), image);
                Plan::ProjectRollout(plan_deploy(state))
            }
            Kind::Backup | Kind::LiveBackup => {
                Plan::ProjectData(Box::new(self.plan_backup(state, kind, id)?))
            }
            Kind::Restore | Kind::RestoreInPlace | Kind::RestoreOfLevel5 => {
                Plan::ProjectData(Box::new(self.plan_restore(cluster, kind, id)?))
            }
            Kind::UpgradeInto
            | Kind::Upgrade
            | Kind::DatabaseRestore
            | Kind::Password
            | Kind::PasswordNow => plan_for_database(cluster, kind, id)?,
            Kind::Reboot(subject) | Kind::NodeUpgrade(subject) => Plan::NodeRestart(NodeRestart {
                nodes: vec![node(subject)?.name.clone()],
                sha256: matches!(kind, Kind::NodeUpgrade(_)).then(|| id.to_owned()),
                timeout: Duration::from_mins(1),
                job_timeout: Some(Duration::from_mins(1)),
                ..NodeRestart::default()
            }),
            Kind::Leave(subject) => Plan::NodeLeave(node_leave::plan(state, node(subject)?, false)),
            Kind::Move(to) => {
                let record =
                    require(state.volume(&key(WIKI), "data", 1).filter(|it| it.node != to), "the volume")?;
                let plan = VolumeMove::new(state, &[VolumeRecord::clone(record)], node(to)?, cluster.time());
                volume_move::check_may_stop(state, &plan)?;
                Plan::VolumeMove(plan)
            }
        })
    }

    fn plan_backup(&mut self, state: &ClusterState, kind: Kind, id: &str) -> Result<ProjectData, Error> {
        let mut releases = Vec::new();
        for service in SERVICES {
            let app = require(state.app(&key(service)).filter(|app| !app.removing), service)?;
            releases.push(require(state.base_release(app), "a release")?.clone());
        }
        self.projects.releases.insert(id.into(), releases);

        let mut plan = project_plan(state, backup_of_present_volumes(state));
        if kind == Kind::LiveBackup {
            plan.stopped.clear();
        }
        plan.already_unready = plan.stopped.clone();
        plan.already_unready.retain(|app| !project_data::is_ready(state, &key(app.as_str())));
        Ok(plan)
    }

    fn plan_restore(&mut self, cluster: &dyn Cluster, kind: Kind, id: &str) -> Result<ProjectData, Error> {
        let state = cluster.state();
        let backup = require(self.projects.newest_backup.clone(), "a backup")?;
        let releases = self.projects.releases[&backup.id].clone();
        let mut plan = ProjectData {
            is_restore: true,
            owners: backup.volumes.iter().map(|volume| key(&volume.service).app).collect(),
            created: services_where(|name| state.app(&key(name)).is_none()),
            kept_stopped: services_where(|name| state.app(&key(name)).is_some_and(|app| app.stopped)),
            ..project_plan(state, backup)
        };

        let mut rehearsal = Draft::new(state);
        for app in &plan.stopped {
            rehearsal.add(state.suspension_action(id, &key(app.as_str()), true))?;
        }
        install(&mut rehearsal, &releases, &services_where(|_| true))?;
        let targets =
            project_data::targets(rehearsal.state.clone(), &key(PROJECT), &plan, cluster.time().unix_ms)?;
        for app in project_data::apps_to_start(&plan) {
            rehearsal.add(state.suspension_action(id, &key(app.as_str()), false))?;
        }
        if targets.iter().any(|target| self.disks.full.contains(&target.node)) {
            return Err(Error::Conflict("the data does not fit".into()));
        }

        let undo = Some(backup_of_present_volumes(state));
        let swap =
            VolumeSwap { targets, undo, is_in_place: kind == Kind::RestoreInPlace, ..VolumeSwap::default() };
        plan.swap = (kind != Kind::RestoreOfLevel5).then_some(swap);
        self.projects.releases.insert(id.into(), releases);
        Ok(plan)
    }
}

fn plan_deploy(state: &ClusterState) -> ProjectRollout {
    let mut deploy = Deploy {
        began_at_index: state.index,
        backup: Some(Backup::Required),
        stages_secrets: true,
        has_record: true,
        orphans: Vec::from_iter(state.app(&key(ORPHAN)).map(|app| app.key.app.clone())),
        ..Deploy::default()
    };
    for app in SERVICES.into_iter().chain([ORPHAN]).map(key) {
        let deployment = state.deployments_of(&app).last().map_or(0, |it| it.id.0);
        let is_stopped = state.app(&app).is_some_and(|it| it.stopped);
        deploy.seen.insert(app.app, Seen { deployment, is_stopped });
    }

    let [api, web] = SERVICES;
    let services = json!([
        { "name": api, "app": api, "state": "pending", "was_up": true },
        { "name": web, "app": web, "state": "pending", "was_up": true, "waits_for": [api] },
    ]);
    let services = serde_json::from_value(services).unwrap();
    ProjectRollout { name: PROJECT.into(), services, detaches: false, deploy: Some(Box::new(deploy)) }
}

fn plan_for_database(cluster: &dyn Cluster, kind: Kind, id: &str) -> Result<Plan, Error> {
    let database = require(attached_database(cluster.state()), "the database")?;
    Operations::primary_volume(cluster, database)?;
    if matches!(kind, Kind::Password | Kind::PasswordNow) {
        return Ok(Plan::DatabasePassword(DatabasePassword {
            database: database.key.app.clone(),
            database_id: database.id.clone(),
            revokes_first: kind == Kind::PasswordNow,
            changed_at: None,
        }));
    }

    let point = Point::Archive { path: database.id.clone(), at_us: None };
    let restore = DatabaseRestore {
        backup: Source::new(database.key.app.clone(), point, database.major, Purpose::Kept),
        as_of_ms: cluster.time().unix_ms,
        warnings: Vec::new(),
        closes_first: true,
        is_of_current_data: true,
        members: None,
        memory_bytes: None,
        cpu_milli: None,
    };
    Ok(Plan::DatabaseReplacement(DatabaseReplacement {
        keeps_name: kind != Kind::UpgradeInto,
        restore: (kind == Kind::DatabaseRestore).then(|| Box::new(restore)),
        ..DatabaseReplacement::new(database, key(&format!("main-{id}")).app, id.into(), "postgres".into())
    }))
}

fn project_plan(state: &ClusterState, backup: ProjectBackup) -> ProjectData {
    let [api, web] = SERVICES;
    ProjectData {
        name: PROJECT.into(),
        backup,
        services: SERVICES.map(|name| (name.to_owned(), key(name).app)).into(),
        stopped: services_where(|name| state.app(&key(name)).is_some_and(|app| !app.stopped)),
        dependencies: [(web.to_owned(), [(api.to_owned(), Condition::Ready)].into())].into(),
        ..ProjectData::default()
    }
}

fn backup_of_present_volumes(state: &ClusterState) -> ProjectBackup {
    let mut backup = ProjectBackup { is_consistent: true, ..ProjectBackup::default() };
    for service in SERVICES {
        for record in state.volumes_of(&key(service)).filter(|it| state.outage_of(it.node).is_none()) {
            backup.volumes.push(Volume {
                service: service.into(),
                name: record.key.name.clone(),
                slot: record.key.slot,
                repository: state.repository_path(&Subject::Volume(record.key.clone())),
                backup_id: String::new(),
            });
        }
    }
    backup
}

fn services_where(condition: impl Fn(&str) -> bool) -> Vec<AppName> {
    SERVICES.into_iter().filter(|name| condition(name)).map(|name| key(name).app).collect()
}

pub fn require<T>(value: Option<T>, name: &str) -> Result<T, Error> {
    value.ok_or_else(|| Error::NotFound(format!("{name} is missing")))
}
