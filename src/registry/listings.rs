//! Lists repositories, tags and referrers (distribution-spec, "Content Discovery").

use super::{Call, Client, Reply, json_response, set_header};
use http::Response;
use http::request::Parts;
use nodectl_base::requests::query;
use nodectl_images::OCI_INDEX;
use nodectl_images::registry::catalog::Repository;
use nodectl_images::registry::{Code, OciDigest};
use nodectl_model::ClusterState;
use serde_json::{Value, json};
use tonic::body::Body;

pub(super) fn catalog(request: &Parts, state: &ClusterState, client: &dyn Client) -> Reply {
    let is_own =
        |repository: &Repository| repository.tenant == *client.tenant() && client.owns(&repository.name);
    let own = Repository::all(state).into_iter().filter(is_own);
    page(request, own.map(|repository| repository.name).collect(), |names| json!({"repositories": names}))
}

impl Call<'_> {
    pub(super) fn list_tags(&self) -> Reply {
        let tags: Vec<String> = self.repository.tags(&self.state).into_keys().collect();
        if tags.is_empty() && !Repository::all(&self.state).contains(&self.repository) {
            return Err(Code::NameUnknown.error(format!("there is no repository {}", self.name)));
        }
        page(self.request, tags, |tags| json!({"name": self.name, "tags": tags}))
    }

    /// Never a 404, which would tell clients that the referrers API is unsupported.
    pub(super) fn list_referrers(&self, subject: &OciDigest) -> Response<Body> {
        // Media types have no spaces; this is a `+` that the client did not escape.
        let wanted = query(self.request, "artifactType").map(|text| text.replace(' ', "+"));
        let mut descriptors = Vec::new();
        for (digest, record) in self.repository.manifests(&self.state) {
            if record.subject.as_ref() != Some(subject) || wanted.is_some() && record.artifact_type != wanted
            {
                continue;
            }

            let mut descriptor =
                json!({"mediaType": record.media_type, "digest": digest, "size": record.size});
            if let Some(artifact_type) = record.artifact_type {
                descriptor["artifactType"] = json!(artifact_type);
            }
            if !record.annotations.is_empty() {
                descriptor["annotations"] = json!(record.annotations);
            }
            descriptors.push(descriptor);
        }

        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": descriptors});
        let mut reply = json_response(OCI_INDEX, &index);
        if wanted.is_some() {
            set_header(&mut reply, "oci-filters-applied", "artifactType");
        }

        reply
    }
}

/// Up to `n` of the sorted `names` after `last`, with a link to the next page.
fn page(request: &Parts, mut names: Vec<String>, body: impl FnOnce(&[String]) -> Value) -> Reply {
    let count = query(request, "n").map_or(Ok(usize::MAX), |text| text.parse());
    let count = count.map_err(|_| Code::QueryInvalid.error("n must be a whole number"))?;
    let after = query(request, "last").unwrap_or_default();
    names.retain(|name| *name > after);

    let (shown, rest) = names.split_at(count.min(names.len()));
    let mut reply = json_response("application/json", &body(shown));
    if let Some(last) = shown.last().filter(|_| !rest.is_empty()) {
        set_header(
            &mut reply,
            "link",
            &format!("<{}?n={count}&last={last}>; rel=\"next\"", request.uri.path()),
        );
    }

    Ok(reply)
}
