//! Runs a build on a blocking thread, and connects it to this server's containers and images.

use super::sandbox::{self, Sandbox};
use super::{Input, Runner, Session, blocking, download};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use nodectl_base::chunks;
use nodectl_base::fair_queue::Ticket;
use nodectl_build::cache::Cache;
use nodectl_build::dockerfile::{self, Options, Workspace};
use nodectl_build::executor::{Command, Executor, Failure, Result, fail};
use nodectl_build::mirror::{Index, Mirror};
use nodectl_build::{buildpack, env_files, layer, stack};
use nodectl_images::{Imported, Pin};
use nodectl_model::ids::{Digest, InstanceId};
use nodectl_model::manifest::built::{INPUTS_LABEL, REVISION_LABEL};
use nodectl_model::routes::policy::Caller;
use nodectl_model::syntax::quantity::parse_bytes;
use nodectl_project::source::UPLOAD_BYTES_MAX;
use nodectl_proto::v1::exec_input::Input as Message;
use nodectl_runtime::Launch;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

const CACHE_SIZE_VARIABLE: &str = "NODECTL_BUILD_CACHE_SIZE";
const DEFAULT_CACHE_BYTES: u64 = 10_000_000_000;
/// The most space that is freed ahead of a build. One that writes more gets the rest as it goes.
const HEADROOM_BYTES_MAX: u64 = 500_000_000;
/// The weight of a default instance, so that a build takes only the CPU time that apps leave.
const CPU_WEIGHT_MILLI: u32 = 100;
const PIDS_MAX: u32 = 4096;

/// Makes the named image available on this server.
type FetchImage = Box<dyn Fn(String) -> BoxFuture<'static, Result<(Digest, Pin)>> + Send>;
/// Does the same for the image that the app serves, if any.
type FetchServing = Box<dyn Fn() -> BoxFuture<'static, Result<Option<(Digest, Pin)>>> + Send>;

pub struct Build {
    pub method: Method,
    pub options: Options,
    pub revision: String,
    /// The value of [`INPUTS_LABEL`]; empty for none.
    pub inputs: String,
    /// The env files of the context that Git ignores.
    pub ignored_env_files: Vec<String>,
    /// The identity of its steps in the network policy.
    pub caller: Caller,
    /// The first line of its log.
    pub note: Option<String>,
    /// The context arrives as a list of files, which updates this.
    pub mirror: Option<Mirror>,
    /// Gets the mirror after a successful build, and may block.
    pub keep_source: Box<dyn Fn(&Mirror) + Send>,
    pub fetch_image: FetchImage,
    pub fetch_serving: FetchServing,
}

#[allow(clippy::large_enum_variant, reason = "there is one for each build")]
pub enum Method {
    Dockerfile { file_name: String, text: String },
    Buildpack(buildpack::Request),
    Stack { script: String },
}

impl Runner {
    /// Takes the copy of a source out of the build cache, until it is dropped.
    pub async fn open_mirror(&self, key: String) -> Result<Mirror> {
        let cache = self.cache().await?;
        blocking(move || Mirror::open(cache, key)).await
    }

    /// Receives the context from `input`, builds the image, and adds it to the local store.
    pub async fn build(
        self: &Arc<Self>,
        mut build: Build,
        session: &Arc<Session>,
        input: Input,
    ) -> Result<Imported> {
        let cache_bytes =
            std::env::var(CACHE_SIZE_VARIABLE).map_or(Ok(DEFAULT_CACHE_BYTES), |text| parse_bytes(&text));
        let cache_bytes = cache_bytes.map_err(|problem| Failure(problem).at(CACHE_SIZE_VARIABLE))?;
        let cache = self.cache().await?;
        if let Some(note) = &build.note {
            session.log(note).await;
        }

        let slot = self.builds.join((&build.options.tenant).into());
        if let Some(reason) = slot.wait() {
            session.log(&format!("waiting for other builds on this server: {reason}")).await;
        }

        session.interruptible(slot.admitted()).await?;
        let mirror = build.mirror.take();
        let job = Job {
            runner: self.clone(),
            session: session.clone(),
            cache: cache.clone(),
            runtime: Handle::current(),
            build,
            slot,
        };
        let result = blocking(move || job.execute(input, mirror)).await;

        tokio::task::spawn_blocking(move || {
            cache.evict(cache_bytes);
            if let Err(error) = cache.save() {
                tracing::warn!(%error, "could not save the build cache");
            }
        });

        result
    }
}

struct Job {
    runner: Arc<Runner>,
    session: Arc<Session>,
    cache: Arc<Cache>,
    runtime: Handle,
    build: Build,
    slot: Ticket,
}

impl Job {
    fn execute(&self, input: Input, mut mirror: Option<Mirror>) -> Result<Imported> {
        let upload = self.cache.temporary()?;
        let mut context = upload.data();
        // Exporting stores each layer twice more: as an archive, and unpacked.
        let usable_bytes = sandbox::usable_bytes(&context, self.runner.images.reclaimable_bytes())?;
        let disk_bytes = self.session.limits.disk_bytes.min(usable_bytes / 3);
        let headroom_bytes = disk_bytes.min(HEADROOM_BYTES_MAX);
        self.runner.images.make_room(headroom_bytes);
        self.receive_context(input, &context, mirror.as_mut(), disk_bytes)
            .map_err(|error| error.at("could not receive the build context"))?;
        match (&mirror, &self.build.method) {
            // Buildpacks consume their context.
            (Some(mirror), Method::Buildpack(_)) => mirror.link_into(&context)?,
            (Some(mirror), _) => context = mirror.directory(),
            (None, _) => {}
        }

        let options = Options { disk_bytes, ..self.build.options.clone() };
        let no_index = Index::default();
        let index = mirror.as_ref().map_or(&no_index, Mirror::index);
        let workspace = Workspace {
            context: &context,
            index,
            store: &self.runner.images,
            cache: &self.cache,
            executor: self,
        };
        let revision = self.build.revision.as_str();
        let mut image = match &self.build.method {
            Method::Dockerfile { file_name, text } => {
                let mut image = dockerfile::build(workspace, file_name, text, &options)?;
                env_files::label(&mut image, &context, &self.build.ignored_env_files)?;
                image
            }
            Method::Buildpack(request) => buildpack::build(workspace, request, revision, &options)?,
            Method::Stack { script } => stack::build(workspace, script, &options)?,
        };

        // The labels of a base image must not pass for those of this source.
        if !revision.is_empty() || image.config.fields["Labels"][REVISION_LABEL].is_string() {
            image.config.insert("Labels", REVISION_LABEL, revision);
        }
        // Even an empty one marks the image as built from source, so that only deployers save it.
        if !matches!(self.build.method, Method::Stack { .. }) {
            image.config.insert("Labels", INPUTS_LABEL, self.build.inputs.as_str());
        }
        self.log("exporting the image");
        self.runner.images.make_room(headroom_bytes);
        let imported = match &mut mirror {
            Some(mirror) => {
                (self.build.keep_source)(mirror);
                mirror.export(&image, &self.runner.images)?
            }
            None => image.export(&self.runner.images)?,
        };
        self.check_cancelled()?;

        Ok(imported)
    }

    fn receive_context(
        &self,
        input: Input,
        directory: &Path,
        mirror: Option<&mut Mirror>,
        disk_bytes: u64,
    ) -> Result<()> {
        let mut upload = self.read_upload(input);
        match mirror {
            Some(mirror) => mirror.update(&mut upload, disk_bytes.min(UPLOAD_BYTES_MAX), true)?,
            None => {
                let mut writer = layer::Writer::new(directory.to_owned(), &[], disk_bytes)?;
                writer.extract(&mut upload, Path::new("/"), Some((0, 0)))?;
            }
        }
        // A client that fails while packing may still close the archive; only `eof` confirms it.
        io::copy(&mut upload, &mut io::sink())?;
        Ok(())
    }

    /// The build context as it arrives from the client.
    fn read_upload(&self, mut input: Input) -> impl Read {
        let mut size_bytes = 0;
        chunks::Reader::new(move || {
            let data = match self.wait(self.slot.unless_idle(input.next())) {
                Ok(Ok(Some(Message::Stdin(data)))) => data,
                Ok(Ok(Some(Message::Eof(_)))) => return Ok(None),
                Ok(Err(idle)) => return Err(io::Error::other(format!("the upload stalled: {idle}"))),
                _ => return Err(io::Error::other("the upload was interrupted")),
            };

            size_bytes += data.len() as u64;
            nodectl_project::source::check_context_size(size_bytes)?;
            Ok(Some(data))
        })
    }

    fn wait<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.runtime.block_on(self.session.interruptible(work))
    }
}

impl Executor for Job {
    fn image(&self, name: &str) -> Result<(Digest, Pin)> {
        self.wait((self.build.fetch_image)(name.to_owned()))?
    }

    fn serving_image(&self) -> Result<Option<(Digest, Pin)>> {
        self.wait((self.build.fetch_serving)())?
    }

    fn run(&self, command: Command, layer: &Path) -> Result<u32> {
        // Variables have values such as `1`, which would mask much of the output.
        let is_buildpack = matches!(self.build.method, Method::Buildpack(_));
        let masked = self.build.options.secrets.iter().filter(|(id, secret)| {
            let is_variable = is_buildpack || id.starts_with(nodectl_build::dockerfile::ARGUMENT_PREFIX);
            !is_variable || secret.expose().len() >= crate::redact::SHORTEST
        });
        let secrets: Vec<_> = masked.map(|(_, secret)| secret.clone()).collect();
        let sandbox = Sandbox {
            runner: &self.runner,
            containers: &self.runner.containers,
            group: None,
            session: &self.session,
            terminal: None,
            is_offline: command.is_offline,
            disk_bytes: command.disk_bytes,
            memory_bytes: super::memory::step_limit(
                self.session.limits.memory_bytes,
                nodectl_runtime::cgroup::memory::available_bytes(),
            ),
            secrets: &secrets,
            keep_layer: Some(layer),
            accepts_command_line: false,
        };

        let launch = launch(command, self.build.caller.clone());
        let exit = self.runtime.block_on(sandbox.execute(launch, &mut stream::empty().boxed()))?;
        match (exit.status, exit.reason) {
            (0, _) => Ok(exit.id_base),
            (_, Some(reason)) => Err(Failure(reason)),
            (status, None) => fail!("the command exited with status {status}"),
        }
    }

    fn download(&self, url: &str, file: &Path, max_bytes: u64) -> Result<()> {
        self.wait(download::download(url, file, max_bytes))?.map_err(|error| error.at("download failed"))
    }

    fn log(&self, line: &str) {
        self.runtime.block_on(self.session.log(line));
    }

    fn check_cancelled(&self) -> Result<()> {
        self.session.interruption().map_or(Ok(()), |(_, message)| Err(Failure(message)))
    }
}

/// The container of a build step. The sandbox fills in its id, its name and the task's limits.
fn launch(command: Command, caller: Caller) -> Launch {
    let mut image = oci_spec::image::Config::default();
    image.set_user(Some(command.user)).set_working_dir(Some(command.working_dir));

    Launch {
        instance: InstanceId(0),
        attempt: 1,
        name: String::new(),
        hostname: "build".into(),
        layers: command.layers,
        image,
        command: Some(command.args),
        env: command.env.into(),
        resources: nodectl_runtime::Resources {
            cpu_milli: Some(CPU_WEIGHT_MILLI),
            pids_max: Some(PIDS_MAX),
            ..Default::default()
        },
        read_only_root: false,
        mounts: command.mounts,
        lease: None,
        user_namespace: nodectl_runtime::UserNamespace::Private,
        stop: nodectl_runtime::Stop { signal: Some(libc::SIGKILL), grace: Duration::from_secs(1) },
        hosts: Vec::new(),
        // Dockerfiles use sudo, and could switch to root with USER anyway.
        options: nodectl_runtime::Options { allow_setuid: true, ..Default::default() },
        caller: Some(caller),
    }
}
