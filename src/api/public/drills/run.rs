//! Places one drill, and has its node run it.

use super::notes;
use crate::{Api, Fault, MESSAGE_BYTES_MAX};
use nodectl_agent::task::Run;
use nodectl_controller::backups::Access;
use nodectl_controller::drills::Driller;
use nodectl_model::ClusterState;
use nodectl_model::app::backup::drill::{Drill, DrillTarget, Verdict};
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::Subject;
use nodectl_model::ids::{Digest, NodeId};
use nodectl_model::task::Limits;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::{self, node_drills_client::NodeDrillsClient};
use nodectl_scheduler::task::{self, Requirements};
use std::collections::BTreeMap;
use std::time::Instant;

/// The nodes to try. Only a node knows whether its disk has space.
const ATTEMPTS_MAX: usize = 3;
/// The value of `NODECTL_TASK` in the scratch instance.
const TASK_ID: &str = "drill";

#[nodectl_macros::async_impl]
impl Driller for Api {
    async fn drill(&self, target: &DrillTarget) -> Drill {
        let (state, began) = (self.store.view().state, Instant::now());
        if state.postgres(&target.release.app).is_some() {
            return self.drill_database(target).await;
        }
        let size_bytes = target.backups().fold(0, |sum: u64, (_, it)| sum.saturating_add(it.size_bytes));
        tracing::info!(instance = target.name(), "starting a restore drill");

        let companions = state.drill_companions(target);
        let mut result = self.drill_within_quota(&state, target, &companions).await;
        // A project may not fit on one node. Without its companions, only a pass proves anything.
        if result.is_err()
            && !companions.is_empty()
            && let Ok(alone) = self.drill_within_quota(&state, target, &[]).await
            && alone.1.failure.is_empty()
        {
            result = Ok(alone);
        }
        let is_disturbed =
            companions.iter().chain([target]).any(|it| self.has_job_on_repositories(&state, it));
        let drill = match result {
            Err(fault) => Drill { verdict: Verdict::NotRun, message: fault.to_string(), ..Drill::default() },
            // A restore takes no lock, so a prune can delete a file that it was about to read.
            Ok((_, reply)) if reply.restore_ms == 0 && is_disturbed => {
                let message = "another job changed the repository during the restore".into();
                Drill { verdict: Verdict::NotRun, message, output: reply.output, ..Drill::default() }
            }
            Ok((node, reply)) => Drill {
                verdict: if reply.failure.is_empty() { Verdict::Passed } else { Verdict::Failed },
                notes: notes::limits(target, reply.failure.is_empty(), &reply.loaded_dumps),
                message: reply.failure,
                output: reply.output,
                node,
                restore_ms: reply.restore_ms,
                start_ms: reply.start_ms,
                uptests: reply.uptests,
                ..Drill::default()
            },
        };

        tracing::info!(instance = target.name(), result = drill.verdict.as_str(), "a restore drill ended");
        Drill {
            release: target.release.number.0,
            finished_at_ms: self.store.now().unix_ms,
            backup_at_ms: target.backups().map(|(_, backup)| backup.at_ms).min().unwrap_or(0),
            size_bytes,
            duration_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
            ..drill
        }
    }
}

impl Api {
    async fn drill_within_quota(
        &self,
        state: &ClusterState,
        target: &DrillTarget,
        companions: &[DrillTarget],
    ) -> Result<(String, v1::NodeDrillReply), Fault> {
        let memory_bytes: u64 =
            companions.iter().chain([target]).map(|it| it.spec().need().memory_bytes).sum();
        let work = Box::pin(self.drill_on_some_node(state, target, companions, memory_bytes));
        self.within_quota(
            &target.release.app,
            format!("restore drill of {}", target.name()),
            memory_bytes,
            work,
        )
        .await
    }

    /// Returns the name of the node that ran the drill and its reply, or the reasons that none did.
    async fn drill_on_some_node(
        &self,
        state: &ClusterState,
        target: &DrillTarget,
        companions: &[DrillTarget],
        memory_bytes: u64,
    ) -> Result<(String, v1::NodeDrillReply), Fault> {
        let request = self.drill_request(state, target, companions)?;
        let image = self.host.image(&target.release.image).await?;
        let mut needs = Requirements {
            memory_bytes,
            placement: Some(target.spec().placement.clone()),
            platform: Some(image.platform),
            // Another node spares the live instance's disk, and is where a real recovery would run.
            avoided: target.volumes.iter().map(|(record, _)| record.node).collect(),
            ..Requirements::default()
        }
        .with_variants_of(&target.release);

        let mut reasons = Vec::new();
        while reasons.len() < ATTEMPTS_MAX {
            let node = match task::place(state, &needs) {
                Ok(node) => node,
                Err(reason) if reasons.is_empty() => return Err(Fault::Unavailable(reason)),
                Err(_) => break,
            };

            let name = state.nodes.get(&node).map(|node| node.name.to_string()).unwrap_or_default();
            let mut images = Vec::from_iter(state.images_on(&target.release, node));
            for companion in companions {
                images.extend(state.images_on(&companion.release, node));
            }
            match self.drill_on(node, &images, request.clone()).await {
                Ok(reply) => return Ok((name, reply)),
                Err(reason) => reasons.push(format!("{name}: {reason}")),
            }
            needs.unreachable.push(node);
        }

        Err(Fault::Unavailable(reasons.join("; ")))
    }

    /// Whether the leader has worked on one of the target's repositories since the state `before`.
    fn has_job_on_repositories(&self, before: &ClusterState, target: &DrillTarget) -> bool {
        let (now, store) = (self.store.view().state, before.backup_store().unwrap_or_default());
        target.backups().any(|(record, _)| {
            let subject = Subject::Volume(record.key.clone());
            let repository = now.repository(&store, &subject);
            repository.is_running || repository.version != before.repository(&store, &subject).version
        })
    }

    fn drill_request(
        &self,
        state: &ClusterState,
        target: &DrillTarget,
        companions: &[DrillTarget],
    ) -> Result<v1::NodeDrillRequest, Fault> {
        let vault = self
            .vault
            .as_ref()
            .ok_or_else(|| Fault::Unavailable("this node cannot decrypt secrets".into()))?;
        // Two apps may use the same name for different volumes.
        let scratch_name = |key: &VolumeKey| match target.volumes.iter().any(|(record, _)| record.key == *key)
        {
            true => key.name.clone(),
            false => format!("{}.{}", key.app.app, key.name),
        };
        let backups = companions.iter().chain([target]).flat_map(|it| it.backups());
        let backups: BTreeMap<_, _> = backups.map(|(record, backup)| (&record.key, backup)).collect();
        let size_bytes = backups.values().fold(0, |sum: u64, it| sum.saturating_add(it.size_bytes));
        let mut restores = BTreeMap::new();
        for (key, backup) in backups {
            let repository = state.repository_path(&Subject::Volume(key.clone()));
            let access = Access::open_backup(state, vault, &repository, &backup.id);
            let access = access.map_err(|failure| Fault::Unavailable(failure.message))?;
            let restore = v1::RestoreDirectoryJob {
                repository,
                snapshot: backup.id.clone(),
                directory: String::new(),
                blobs: Vec::new(),
            };
            let job = access.unchecked_job(Operation::RestoreDirectory(restore));
            restores.insert(scratch_name(key), self.host.narrow_backup_job(job));
        }

        let companions = companions.iter().map(|it| {
            let run = Run::new(&it.release, &it.process, it.spec(), v1::ExecStart::default());
            let keys = it.spec().volume_keys(&it.release.app, it.slot);
            v1::DrillCompanion {
                process: Some(self.delegated_task(state, TASK_ID, run, Limits::default())),
                volumes: keys.iter().map(|key| (key.name.clone(), scratch_name(key))).collect(),
            }
        });

        let run = Run::new(&target.release, &target.process, target.spec(), v1::ExecStart::default());
        Ok(v1::NodeDrillRequest {
            process: Some(self.delegated_task(state, TASK_ID, run, Limits::default())),
            slot: target.slot,
            companions: companions.collect(),
            restores,
            dumps: target
                .backups()
                .filter(|(_, backup)| backup.has_dump)
                .map(|(it, _)| it.key.name.clone())
                .collect(),
            size_bytes,
        })
    }

    async fn drill_on(
        &self,
        node: NodeId,
        images: &[&Digest],
        request: v1::NodeDrillRequest,
    ) -> Result<v1::NodeDrillReply, Fault> {
        for image in images {
            self.host.prefetch_image(image, node).await?;
        }
        let Some(dialer) = self.dialer.as_ref().filter(|_| self.node != Some(node)) else {
            return self.host.run_drill(request).await.map_err(Fault::from);
        };

        // There is no deadline, since the time depends on the volumes' size. Keepalive pings detect a dead node.
        let mut peer =
            NodeDrillsClient::new(dialer.channel(node)).max_encoding_message_size(MESSAGE_BYTES_MAX);
        peer.run(request).await.map(tonic::Response::into_inner).map_err(|status| {
            match std::error::Error::source(&status) {
                Some(_) => Fault::Unavailable("the connection to it was lost".into()),
                None => Fault::Unavailable(status.message().to_owned()),
            }
        })
    }
}
