//! Builds the command that exchanges the data of two databases, together with their images and sizes.

use super::release;
use crate::{Api, Fault};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::database::manifest::Size;
use nodectl_model::database::{APP_USER, Change, Database};
use std::sync::Arc;

impl Api {
    /// Both databases must be stopped, and stay so.
    pub(crate) async fn database_swap(
        &self,
        state: &ClusterState,
        old: &Database,
        new: &Database,
    ) -> Result<Action, Fault> {
        let mut steps = self.release_for_data(state, old, new).await?;

        // With a password of its own, the previous data keeps none that the live database revokes later.
        let previous = state.set_aside_in(new, old);
        let mut state = state.clone();
        if previous.set_aside_from.is_some() {
            let password = format!("{:032x}", clock::random_u128());
            steps.extend(self.login_steps(&mut state, &previous, APP_USER, &password)?);
        }
        steps.extend(self.release_for_data(&state, &previous, old).await?);
        Ok(Change::Swap { other: new.key.app.clone(), other_id: new.id.clone() }.of(&old.key, steps))
    }

    /// The steps that let the app of `name` run the data of `data`.
    async fn release_for_data(
        &self,
        state: &ClusterState,
        name: &Database,
        data: &Database,
    ) -> Result<Vec<Action>, Fault> {
        let base = state.app(&data.key).and_then(|app| state.base_release(app));
        let base = base.ok_or_else(|| Fault::Internal(format!("{} has no release", data.key)))?;
        let image = self.engine_image(data.engine, self.image_of_release(base).await?).await?;
        let size = Size::of(&base.spec).unwrap_or_else(|| Size::default_of(data.engine));

        // A rollout could be reverted to an image that cannot read the data. A stopped app has no rollout.
        let mut deploy = image.deploy(state, name, image.spec(state, name, size, Some(&*base.spec))?);
        if let Action::Deploy { spec, .. } = &mut deploy
            && let Some(basis) = &mut Arc::make_mut(spec).basis
        {
            basis.keeps_stopped = true;
        }

        let members = if data.pending_source().is_some() { 0 } else { data.members };
        Ok(vec![deploy, release::scale(name, members)])
    }
}
