//! Places the instance by which `controller::answers` tries the previous release before a revert.

use crate::{Api, Fault};
use nodectl_agent::task::Run;
use nodectl_base::clock;
use nodectl_model::app::Release;
use nodectl_model::app::front_page::FrontPage;
use nodectl_model::ids::ProcessName;
use nodectl_model::task::Limits;
use nodectl_proto::v1;
use nodectl_scheduler::task::{self, Requirements};

impl Api {
    /// Runs one process of `release` on a node with free capacity, within the tenant's quota.
    pub(crate) async fn place_revert_trial(
        &self,
        release: &Release,
        name: &ProcessName,
        pages: &[FrontPage],
    ) -> Result<v1::TryReleaseReply, Fault> {
        let state = self.store.view().state;
        let process = release.spec.processes.get(name);
        let process = process.ok_or_else(|| Fault::NotFound(format!("it has no process {name}")))?;
        let memory_bytes = process.need().memory_bytes;
        let needs = Requirements {
            memory_bytes,
            placement: Some(process.placement.clone()),
            platform: release.spec.images.keys().next().cloned(),
            // These probably still have the image, and a revert would use their network.
            preferred: state.instances_of(&release.app).map(|instance| instance.node).collect(),
            ..Requirements::default()
        };
        let node = task::place(&state, &needs.with_variants_of(release)).map_err(Fault::Conflict)?;
        let images = Vec::from_iter(state.images_on(release, node));
        for image in images {
            self.host.prefetch_image(image, node).await?;
        }

        let id = hex::encode(clock::random_bytes::<5>());
        let run = Run::new(release, name, process, v1::ExecStart::default());
        let request = v1::TryReleaseRequest {
            task: Some(self.delegated_task(&state, &id, run, Limits::default())),
            pages: pages.iter().map(Into::into).collect(),
        };
        let trial = async {
            let Some(mut peer) = self.machine_peer(node) else {
                return self.node_tasks.try_release(request).await;
            };
            let reply = peer.try_release(request).await.map_err(|status| self.peer_error(node, &status));
            Ok(reply.map_err(|status| Fault::Unavailable(status.message().to_owned()))?.into_inner())
        };
        self.within_quota(&release.app, format!("trial of v{}", release.number), memory_bytes, trial).await
    }
}
