//! The ProjectPasswords service, which reveals the values that a template has generated or a deploy has stored.

use super::{blocking, catalogs, record, to_json};
use crate::{Api, Fault};
use nodectl_project::compose::template;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::project_passwords_server::ProjectPasswords for Api {
    async fn reveal(
        &self,
        request: Request<v1::GetProjectRequest>,
    ) -> Result<Response<v1::GeneratedValues>, Status> {
        let key = record::project_key(&request.get_ref().tenant, &request.get_ref().project)?;
        let state = self.view(false).await?.state;
        let Some(record) = self.current_record(&state, &key)?.filter(|it| !it.template.is_empty()) else {
            return Err(Status::not_found(format!(
                "project {} does not exist, or is from no template",
                key.app
            )));
        };
        let template = match record::text_of(&record) {
            Some(template) => template,
            None => catalogs::find(&state, &record.template)?.1,
        };

        let project = template::Request { template, record, ..Default::default() };
        let values = blocking(move || project.generated_values()).await?;
        let values = values.map_err(|error| Fault::Conflict(error.to_string()))?;
        Ok(Response::new(v1::GeneratedValues { values }))
    }

    async fn get_stored(
        &self,
        request: Request<v1::GetProjectRequest>,
    ) -> Result<Response<v1::StoredValues>, Status> {
        let key = record::project_key(&request.get_ref().tenant, &request.get_ref().project)?;
        let state = self.view(false).await?.state;
        let stored = match self.current_record(&state, &key) {
            // A deploy of the files is the way to replace an unreadable record.
            Err(Fault::Conflict(_)) => None,
            found => found?.filter(|it| it.template.is_empty() && record::exists(&state, &key)),
        };
        let record = stored.as_ref().map(to_json).transpose()?.unwrap_or_default();
        Ok(Response::new(v1::StoredValues { record }))
    }
}
