//! The Templates service. A catalogue is stored whole in the cluster's settings, so that every server has the
//! pinned text, also when its repository has changed or cannot be reached.

use crate::{Api, Fault};
use data_encoding::BASE64;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{Owner, Record};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::AppName;
use nodectl_model::syntax::suggest::nearest;
use nodectl_project::compose::template::Template;
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use tonic::{Request, Response, Status};

const CATALOGS: &str = "template/catalog/";
/// Followed by `CATALOG/NAME`.
const TEMPLATES: &str = "template/files/";
/// Four times the largest public catalogue.
const TEMPLATES_MAX: usize = 2000;
const DESCRIPTION_CHARS_MAX: usize = 300;
const TAGS_MAX: usize = 20;

// Adding the catalogue again replaces an unreadable one.
static CATALOG: Record<Catalog> = Record::owned(CATALOGS, &[Owner::Cluster]);
static ENTRY: Record<Entry> = Record::owned(TEMPLATES, &[Owner::Cluster]);

#[derive(Serialize, Deserialize)]
struct Catalog {
    source: String,
    reference: String,
    commit: String,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    description: String,
    tags: Vec<String>,
    /// The Compose file and the settings as JSON, deflated and in Base64. So a catalogue fits one command.
    files: String,
}

#[nodectl_macros::async_impl]
impl v1::templates_server::Templates for Api {
    async fn add_catalog(
        &self,
        request: Request<v1::AddCatalogRequest>,
    ) -> Result<Response<v1::Catalog>, Status> {
        let v1::AddCatalogRequest { name, source, reference, commit, templates } = request.into_inner();
        check_name("catalogue", &name)?;
        if !(1..=TEMPLATES_MAX).contains(&templates.len()) {
            return Err(Fault::Invalid(format!("a catalogue has 1 to {TEMPLATES_MAX} templates")).into());
        }

        self.adopt_projects().await?;
        let prefix = format!("{TEMPLATES}{name}/");
        let pack_all = move || templates.into_iter().map(|files| pack(&prefix, files)).collect();
        let packed: Result<Vec<SettingWrite>, Fault> = super::blocking(pack_all).await?;
        let mut writes = packed?;

        let (state, key) = (self.view(false).await?.state, format!("{CATALOGS}{name}"));
        let catalog = Catalog { source, reference, commit };
        let is_stale = |old: &SettingWrite| writes.iter().all(|new| new.key != old.key);
        let stale: Vec<SettingWrite> = removals(&state, &name).filter(is_stale).collect();
        writes.extend(stale);
        writes.push(CATALOG.set(&key, &catalog).if_version(state.setting_version(&key)));
        self.write_settings(writes).await?;

        Ok(Response::new(catalog_view(&self.view(false).await?.state, &name, Some(catalog))))
    }

    async fn remove_catalog(
        &self,
        request: Request<v1::RemoveCatalogRequest>,
    ) -> Result<Response<v1::Catalog>, Status> {
        let name = request.into_inner().name;
        self.adopt_projects().await?;
        let (state, key) = (self.view(false).await?.state, format!("{CATALOGS}{name}"));
        let missing = || Fault::NotFound(format!("there is no catalogue {name}: see `nodectl template ls`"));
        let setting = state.setting(&key).ok_or_else(missing)?;

        let mut writes: Vec<SettingWrite> = removals(&state, &name).collect();
        writes.push(SettingWrite::remove(key).if_version(setting.version));
        self.write_settings(writes).await?;
        Ok(Response::new(catalog_view(&state, &name, setting.readable(&CATALOG))))
    }

    async fn list(
        &self,
        request: Request<v1::ListTemplatesRequest>,
    ) -> Result<Response<v1::ListTemplatesReply>, Status> {
        let search = request.into_inner().search.to_lowercase();
        let state = self.view(false).await?.state;
        let catalogs = state
            .settings_under(CATALOGS)
            .map(|(name, it)| catalog_view(&state, name, it.readable(&CATALOG)));

        let is_match = |it: &v1::Template| {
            let text =
                format!("{}/{} {} {}", it.catalog, it.name, it.description, it.tags.join(" ")).to_lowercase();
            search.split_whitespace().all(|word| text.contains(word))
        };
        let all =
            state.settings_under(TEMPLATES).filter_map(|(name, it)| Some(view(name, &it.readable(&ENTRY)?)));
        let mut templates: Vec<v1::Template> = all.filter(is_match).collect();
        templates.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(Response::new(v1::ListTemplatesReply { catalogs: catalogs.collect(), templates }))
    }
}

/// `wanted` is `NAME` or `CATALOG/NAME`.
pub(super) fn find(state: &ClusterState, wanted: &str) -> Result<(v1::Template, Template), Fault> {
    let wanted = wanted.trim().to_lowercase().replace(['_', '.'], "-");
    let short = |name: &'_ str| name.rsplit('/').next().unwrap_or_default().to_owned();
    let found: Vec<_> =
        state.settings_under(TEMPLATES).filter(|(it, _)| *it == wanted || short(it) == wanted).collect();

    match found[..] {
        [(name, setting)] => {
            let unreadable =
                || Fault::Internal(format!("template {name} is unreadable: add its catalogue again"));
            let entry = setting.readable(&ENTRY).ok_or_else(unreadable)?;
            let (compose, settings) = unpack(&entry.files).ok_or_else(unreadable)?;
            Ok((view(name, &entry), Template { compose, settings, ..Template::default() }))
        }
        [] => {
            let names: Vec<String> = state.settings_under(TEMPLATES).map(|(name, _)| short(name)).collect();
            let hint = match nearest(&short(&wanted), names.iter().map(String::as_str)) {
                Some(name) => format!("did you mean {name}?"),
                None if names.is_empty() => {
                    "an administrator adds a catalogue with `nodectl template add URL`".into()
                }
                None => "see `nodectl template ls`".into(),
            };
            Err(Fault::NotFound(format!("there is no template {wanted}: {hint}")))
        }
        _ => {
            let names: Vec<&str> = found.iter().map(|(name, _)| *name).collect();
            Err(Fault::Invalid(format!("several catalogues have {wanted}: choose {}", names.join(" or "))))
        }
    }
}

fn check_name(kind: &str, name: &str) -> Result<(), Fault> {
    let invalid =
        |_| Fault::Invalid(format!("invalid {kind} name {name:?}: use up to 40 of a-z, 0-9 and hyphens"));
    AppName::new(name).map(drop).map_err(invalid)
}

fn pack(prefix: &str, files: v1::TemplateFiles) -> Result<SettingWrite, Fault> {
    let v1::TemplateFiles { name, compose, settings, description, mut tags } = files;
    check_name("template", &name)?;

    let files = pack_text(&compose, settings.as_deref())?;
    let description = description.chars().take(DESCRIPTION_CHARS_MAX).collect();
    tags.truncate(TAGS_MAX);
    Ok(ENTRY.set(format!("{prefix}{name}"), &Entry { description, tags, files }))
}

pub(super) fn pack_text(compose: &str, settings: Option<&str>) -> Result<String, Fault> {
    let deflate = || -> io::Result<Vec<u8>> {
        let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::best());
        serde_json::to_writer(&mut encoder, &(compose, settings))?;
        encoder.finish()
    };
    Ok(BASE64.encode(&deflate().map_err(|error| Fault::Internal(error.to_string()))?))
}

pub(super) fn unpack(files: &str) -> Option<(String, Option<String>)> {
    let (deflated, mut json) = (BASE64.decode(files.as_bytes()).ok()?, Vec::new());
    flate2::read::DeflateDecoder::new(&deflated[..]).read_to_end(&mut json).ok()?;
    serde_json::from_slice(&json).ok()
}

fn removals<'a>(state: &'a ClusterState, catalog: &str) -> impl Iterator<Item = SettingWrite> + use<'a> {
    let prefix = format!("{TEMPLATES}{catalog}/");
    state.settings_under(&prefix).map(move |(name, _)| SettingWrite::remove(format!("{prefix}{name}")))
}

fn catalog_view(state: &ClusterState, name: &str, catalog: Option<Catalog>) -> v1::Catalog {
    let (source, reference, commit) =
        catalog.map(|it| (it.source, it.reference, it.commit)).unwrap_or_default();
    let templates = u32::try_from(removals(state, name).count()).unwrap_or(u32::MAX);
    v1::Catalog { name: name.to_owned(), source, reference, commit, templates }
}

fn view(qualified: &str, entry: &Entry) -> v1::Template {
    let (catalog, name) = qualified.split_once('/').unwrap_or_default();
    v1::Template {
        catalog: catalog.to_owned(),
        name: name.to_owned(),
        description: entry.description.clone(),
        tags: entry.tags.clone(),
    }
}
