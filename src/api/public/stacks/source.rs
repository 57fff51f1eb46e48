//! The kept source of an image that was built on a stack.
//!
//! Uploads, `git push` and connected repositories all reach a build as one tar archive. That archive and the
//! build's request, its recipe, are stored as an image that never runs. It is therefore replicated, backed up
//! and collected like the image that was built from it, and a rebuild needs neither the client nor the forge.

use crate::public::registry::blocking;
use crate::{Api, Fault};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use nodectl_agent::task::Method;
use nodectl_images::{Imported, NewLayer, Store};
use nodectl_model::ids::Digest;
use nodectl_model::stack::SOURCE_BYTES_MAX;
use nodectl_proto::v1::{self, build_spec, exec_input::Input, task_start::Work};
use prost::Message;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use tokio::io::AsyncReadExt;

const CONTEXT_FILE: &str = "context.tar";
const RECIPE_FILE: &str = "recipe";
pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// The request that builds the same source again, or the reason that there is none. It holds no secret and
/// none of the app's variables, which a rebuild reads as they are then.
pub(super) fn recipe(
    spec: &v1::BuildSpec,
    method: &Method,
    limits: Option<&v1::TaskLimits>,
) -> Result<v1::TaskStart, String> {
    if let Some(id) = spec.secrets.keys().next() {
        return Err(format!(
            "the value of its build secret {id:.64} came from the client and is not kept: store it with \
             `nodectl secret set`, name it in [build] secrets, and deploy again"
        ));
    }

    let mut kept = v1::BuildSpec {
        tags: Vec::new(),
        no_cache: false,
        pull: false,
        assumed_configs: Vec::new(),
        environment: None,
        is_plan: false,
        offers_list: false,
        ..spec.clone()
    };
    if let (Some(build_spec::Method::Buildpack(wanted)), Method::Buildpack(request)) =
        (&mut kept.method, method)
    {
        wanted.manifest = None;
        wanted.env.clear();
        wanted.settings = Some(v1::BuildpackSettings {
            declared: request.inputs.declared.iter().cloned().collect(),
            has_commands: request.inputs.has_commands,
            site_directory: request.inputs.site_directory.clone(),
            workspace: request.inputs.workspace.clone(),
            downloads: request.site_downloads.clone(),
        });
    }

    Ok(v1::TaskStart { work: Some(Work::Build(kept)), limits: limits.cloned(), ..Default::default() })
}

/// A copy of a build's context, while it arrives. Errors are the reasons that it cannot be kept.
pub(super) struct Spool {
    store: Store,
    recipe: v1::TaskStart,
    file: File,
    size_bytes: u64,
}

impl Spool {
    pub fn new(store: Store, recipe: v1::TaskStart) -> Result<Self, String> {
        let file = tempfile::tempfile_in(store.temporary_dir()).map_err(not_stored)?;
        Ok(Self { store, recipe, file, size_bytes: 0 })
    }

    /// Blocks.
    pub fn append(mut self, data: &[u8]) -> Result<Self, String> {
        self.size_bytes += data.len() as u64;
        if self.size_bytes > SOURCE_BYTES_MAX {
            return Err(format!(
                "its source is larger than the {} MiB that are kept: leave files out with .dockerignore or \
                 .slugignore, and deploy again",
                SOURCE_BYTES_MAX >> 20
            ));
        }

        self.file.write_all(data).map_err(not_stored)?;
        Ok(self)
    }

    pub async fn store(self) -> Result<Imported, String> {
        // The platform is fixed, so that every server computes the same digest.
        let configuration = serde_json::json!({ "architecture": "amd64", "os": "linux", "config": {} });
        let stored = blocking(move || {
            let write = |layer: &mut dyn Write| self.write_layer(layer);
            self.store.extend(&[], &[NewLayer { known: None, write: Box::new(write) }], configuration)
        });
        stored.await.map_err(not_stored)
    }

    fn write_layer(&self, layer: &mut dyn Write) -> io::Result<()> {
        let header = |size_bytes: u64| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Regular);
            header.set_mode(0o600);
            header.set_size(size_bytes);
            header.set_mtime(0);
            header.set_uid(0);
            header.set_gid(0);
            header
        };
        let (recipe, mut context) = (self.recipe.encode_to_vec(), &self.file);
        context.rewind()?;

        let mut layer = tar::Builder::new(layer);
        layer.append_data(&mut header(recipe.len() as u64), RECIPE_FILE, &recipe[..])?;
        layer.append_data(
            &mut header(self.size_bytes),
            CONTEXT_FILE,
            Read::take(context, self.size_bytes),
        )?;
        layer.finish()
    }
}

pub(super) fn not_stored(error: impl std::fmt::Display) -> String {
    format!("its source could not be stored ({error}): deploy it again")
}

impl Api {
    /// Returns the recipe of a kept source, and its context as the input of a build.
    pub(super) async fn open_source(
        &self,
        source: &Digest,
    ) -> Result<(v1::TaskStart, BoxStream<'static, Input>), Fault> {
        let unreadable = |problem: String| {
            Fault::Conflict(format!("its kept source cannot be read ({problem}): deploy it again"))
        };
        let fetched = self.host.fetch_image(source).await.map_err(|error| unreadable(error.to_string()))?;

        let store = self.image_store()?;
        let (recipe, context) = blocking(move || {
            let open = || -> io::Result<(v1::TaskStart, File)> {
                let layers = store.unpack(&fetched.image.manifest).map_err(io::Error::other)?;
                let layer = layers.first().ok_or_else(|| io::Error::other("it has no layer"))?;
                let recipe = std::fs::read(layer.join(RECIPE_FILE))?;
                let recipe = v1::TaskStart::decode(&recipe[..]).map_err(io::Error::other)?;
                Ok((recipe, File::open(layer.join(CONTEXT_FILE))?))
            };
            let opened = open().map_err(|error| unreadable(error.to_string()));

            // An open file outlives a garbage collection.
            drop(fetched);
            opened
        })
        .await?;

        Ok((recipe, read_context(tokio::fs::File::from_std(context))))
    }
}

/// After a read error the stream ends without `Eof`, which fails the build.
fn read_context(file: tokio::fs::File) -> BoxStream<'static, Input> {
    let messages = stream::unfold(Some(file), |file| async move {
        let mut file = file?;
        let mut data = bytes::BytesMut::with_capacity(CHUNK_BYTES);
        match file.read_buf(&mut data).await.ok()? {
            0 => Some((Input::Eof(v1::ExecEof {}), None)),
            _ => Some((Input::Stdin(data.freeze()), Some(file))),
        }
    });
    messages.fuse().boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_build::buildpack::Request;
    use nodectl_project::build_plan::Inputs;

    fn buildpack_spec() -> v1::BuildSpec {
        let wanted = v1::BuildpackBuild {
            stack: "base".into(),
            manifest: Some(v1::ManifestSource {
                file_name: String::new(),
                text: "env.KEY = 'hunter2'".into(),
            }),
            env: [("KEY".to_owned(), "hunter2".to_owned())].into(),
            ..Default::default()
        };
        v1::BuildSpec { method: Some(build_spec::Method::Buildpack(wanted)), ..Default::default() }
    }

    #[test]
    fn a_recipe_keeps_the_settings_of_a_build_but_no_variable() {
        let inputs = Inputs { site_directory: Some("dist".into()), ..Inputs::default() };
        let method = Method::Buildpack(Request { inputs, ..Request::default() });
        let kept = format!("{:?}", recipe(&buildpack_spec(), &method, None).unwrap());
        assert!(
            kept.contains("\"dist\"") && kept.contains("\"base\"") && !kept.contains("hunter2"),
            "{kept}"
        );
    }

    #[test]
    fn a_build_with_a_secret_from_the_client_has_no_recipe() {
        let mut spec = buildpack_spec();
        spec.secrets.insert("npmrc".into(), bytes::Bytes::from_static(b"hunter2"));
        let problem = recipe(&spec, &Method::Buildpack(Request::default()), None).unwrap_err();
        assert!(problem.contains("build secret npmrc"), "{problem}");
    }

    #[test]
    fn a_context_above_the_limit_is_not_kept() {
        let directory = tempfile::tempdir().unwrap();
        let spool = Spool::new(Store::open(directory.path()).unwrap(), v1::TaskStart::default()).unwrap();
        let full = Spool { size_bytes: SOURCE_BYTES_MAX - 1, ..spool }.append(b"x").unwrap();
        assert!(full.append(b"x").err().unwrap().contains("larger than the 256 MiB"));
    }
}
