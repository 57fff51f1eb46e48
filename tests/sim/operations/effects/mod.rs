//! Performs the effects that the drivers request. This file has those on nodes and volumes.

mod databases;
mod projects;

pub use databases::{Databases, attached_database};
pub use projects::{Projects, install};

use super::disks::Data;
use super::{Cluster, Operations, Proposer, apps};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::standby::Standby;
use nodectl_model::command::{self, Action};
use nodectl_model::ids::{AppKey, NodeId, NodeName};
use nodectl_model::operation::Rollout;
use nodectl_operations::effect::{
    BinaryStatus, BootStatus, NodeEffect, Rolled, Round, StandbyEffect, Usage, VolumeEffect,
};
use nodectl_operations::{Effect, Error, Reply, Request};

pub const DISK_FULL: &str = "no space left on device";

impl Operations {
    pub(super) fn perform(&mut self, cluster: &mut dyn Cluster, request: Request) -> Result<Reply, Error> {
        let Request { effect, state, operation, is_cancellable, .. } = request;
        let by = operation.as_ref().map_or(Proposer::Standby, |it| Proposer::Operation(it.id.clone()));
        let operation = || operation.as_ref().expect("a standby has no such effect");
        if is_cancellable && let Some(cancellation) = cluster.state().cancellation_of(operation()) {
            return Err(Error::Cancelled { by: cancellation.by });
        }

        match effect {
            Effect::Read | Effect::Sleep(_) | Effect::Log(..) | Effect::Failpoint(_) => Ok(Reply::Done),
            Effect::Authorize => Ok(Reply::Flag(true)),
            Effect::Store(action) | Effect::Propose(action) => {
                self.commit(cluster, &by, *action).map(|_| Reply::Done)
            }
            Effect::Roll { app, force } => Ok(Reply::Rolled(self.roll(cluster, &by, &app, force))),
            Effect::RollBack { app, release } => {
                let rollback = Action::Rollback { app, release, force: false };
                self.commit(cluster, &by, rollback).map(|_| Reply::Done)
            }
            Effect::Node(effect) => self.perform_on_node(cluster, effect),
            Effect::Volume(effect) => self.perform_on_volume(cluster, *effect),
            Effect::Standby(standby, effect) => self
                .perform_on_standby(cluster, &standby, &standby.originals(&state), effect)
                .map(|()| Reply::Done),
            Effect::Database(database, effect) => {
                self.perform_on_database(cluster, operation(), &database, effect)
            }
            Effect::Project(_, effect) => self.perform_on_project(cluster, operation(), effect),
            Effect::Rollout(effect) => self.perform_for_rollout(cluster, operation(), effect),
        }
    }

    fn roll(&mut self, cluster: &mut dyn Cluster, by: &Proposer, key: &AppKey, supersedes: bool) -> Rolled {
        let state = cluster.state();
        let Some(app) = state.app(key).filter(|app| !app.stopped) else { return Rolled::Skipped };
        let mut action = apps::redeploy(state, key).expect("an app has a release");
        if let Action::Deploy { hash, force, .. } = &mut action {
            if state.base_release(app).is_some_and(|base| base.hash == *hash) {
                return Rolled::Skipped;
            }
            *force = supersedes;
        }

        match self.commit(cluster, by, action) {
            Ok(command::Reply::Deployed { release, deployment, reused }) => Rolled::Started(Rollout {
                app: key.app.clone(),
                release: release.0,
                deployment: deployment.0,
                reused,
                may_retry: false,
            }),
            Ok(other) => panic!("a deploy replied {other:?}"),
            Err(error) => Rolled::Refused(error.to_string()),
        }
    }

    /// Images and votes are not simulated.
    fn perform_on_node(&mut self, cluster: &mut dyn Cluster, effect: NodeEffect) -> Result<Reply, Error> {
        Ok(match effect {
            NodeEffect::BootStatus(name) => {
                let boot_id = cluster.boot_id(reach_by_name(cluster, &name)?).to_string();
                Reply::BootStatus(BootStatus { boot_id, is_settled: true })
            }
            NodeEffect::Reboot { node, boot_id } => {
                let node = reach_by_name(cluster, &node)?;
                if cluster.boot_id(node).to_string() == boot_id {
                    cluster.reboot(node);
                }
                Reply::Done
            }
            NodeEffect::BinaryStatus(name) => {
                let sha256 = self.binaries.entry(reach_by_name(cluster, &name)?).or_default().clone();
                Reply::BinaryStatus(BinaryStatus { sha256, is_settled: true, ..BinaryStatus::default() })
            }
            NodeEffect::Activate { node, sha256 } => {
                self.binaries.insert(reach_by_name(cluster, &node)?, sha256);
                Reply::Done
            }
            NodeEffect::DescribeStaying(_) => Reply::Lines(Vec::new()),
            NodeEffect::ListVoters => Reply::Voters(Vec::new()),
            NodeEffect::ListImageCopies => Reply::Images(Vec::new()),
            NodeEffect::FetchImage(..) => Reply::Done,
            NodeEffect::CopyBackups { .. } => Reply::Problem(None),
        })
    }

    fn perform_on_volume(&mut self, cluster: &dyn Cluster, effect: VolumeEffect) -> Result<Reply, Error> {
        match effect {
            VolumeEffect::Measure(record) => {
                reach(cluster, record.node).map(|()| Reply::Usage(Some(Usage::default())))
            }
            VolumeEffect::CheckSpace(record, _) => {
                Ok(Reply::Problem(self.disks.full.contains(&record.node).then(|| DISK_FULL.into())))
            }
            VolumeEffect::CheckMove(_, node) => self.reach_for_copy(cluster, node).map(|()| Reply::Number(1)),
            VolumeEffect::Copy { original, copy, .. } => {
                reach(cluster, original.node)?;
                self.reach_for_copy(cluster, copy.node)?;
                self.overwrite(cluster, &copy, self.disks.read(&original));
                Ok(Reply::Round(Round { is_complete: true, ..Round::default() }))
            }
            VolumeEffect::Seal { copy, .. } => reach(cluster, copy.node).map(|()| Reply::Done),
            VolumeEffect::Stage { volume, target, .. } => {
                self.reach_for_copy(cluster, target.node)?;
                self.overwrite(cluster, &target.record(), self.disks.backups[&volume.backup_id]);
                Ok(Reply::Lines(Vec::new()))
            }
            VolumeEffect::Discard(record) | VolumeEffect::DiscardStaged(record) => {
                if cluster.is_reachable(record.node) {
                    self.overwrite(cluster, &record, Data::default());
                }
                Ok(Reply::Done)
            }
            VolumeEffect::Close(_) | VolumeEffect::AwaitUnused(..) => Ok(Reply::Done),
        }
    }

    fn perform_on_standby(
        &mut self,
        cluster: &dyn Cluster,
        standby: &Standby,
        originals: &[VolumeRecord],
        effect: StandbyEffect,
    ) -> Result<(), Error> {
        let copy_of = |record: &VolumeRecord| (standby.id, record.key.name.clone());
        match effect {
            StandbyEffect::Round { .. } => {
                reach(cluster, standby.source)?;
                self.reach_for_copy(cluster, standby.node)?;
                for original in originals {
                    self.disks.standbys.insert(copy_of(original), self.disks.read(original));
                }
            }
            StandbyEffect::Promote(records) => {
                reach(cluster, standby.node)?;
                for record in &records {
                    self.overwrite(cluster, record, self.disks.standbys[&copy_of(record)]);
                }
            }
            StandbyEffect::Trash(record) => {
                reach(cluster, standby.node)?;
                self.overwrite(cluster, &record, self.disks.standbys[&copy_of(&record)]);
            }
            StandbyEffect::DiscardCopy if cluster.state().nodes.contains_key(&standby.node) => {
                reach(cluster, standby.node)?;
                self.disks.standbys.retain(|(id, _), _| *id != standby.id);
            }
            StandbyEffect::DiscardCopy | StandbyEffect::SweepOrphans | StandbyEffect::CloseSource => {}
        }
        Ok(())
    }

    /// Replaces a directory, which must not be the last copy of a volume.
    fn overwrite(&mut self, cluster: &dyn Cluster, record: &VolumeRecord, data: Data) {
        let unique = self.valued_data(cluster.state());
        self.disks.replace(record, data);
        self.check_copies(cluster.state(), &unique);
    }

    fn reach_for_copy(&self, cluster: &dyn Cluster, node: NodeId) -> Result<(), Error> {
        reach(cluster, node)?;
        if self.disks.full.contains(&node) { Err(Error::TooLarge(DISK_FULL.into())) } else { Ok(()) }
    }
}

fn reach(cluster: &dyn Cluster, node: NodeId) -> Result<(), Error> {
    if cluster.is_reachable(node) {
        Ok(())
    } else {
        Err(Error::Unavailable(format!("node-{} does not answer", node.0)))
    }
}

fn reach_by_name(cluster: &dyn Cluster, name: &NodeName) -> Result<NodeId, Error> {
    let node = cluster.state().nodes.values().find(|node| node.name == *name);
    let id = node.ok_or_else(|| Error::NotFound(format!("there is no node {name}")))?.id;
    reach(cluster, id).map(|()| id)
}
