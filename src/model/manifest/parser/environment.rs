//! `[environment.NAME]`: overrides that are merged into the document before it is read.
//!
//! The merge works on parsed tables, whose keys keep their positions, so every error names the
//! line that the author wrote.

use super::Manifest;
use super::inherited::{self, Variant};
use super::reader::{ManifestError, Reader, Section};
use super::rollout::pipeline;
use crate::app::environment::is_production;
use crate::ids::AppName;
use std::collections::BTreeMap;
use std::sync::Arc;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

const KEY: &str = "environment";
/// Each one costs a full check of the manifest.
const ENVIRONMENTS_MAX: usize = 30;

/// The manifests of a document by environment; `None` is the one without overrides.
pub(super) type Variants<'a> = BTreeMap<Option<&'a str>, Manifest>;

/// A valid manifest without overrides, and in each of its environments.
#[derive(Clone, Debug)]
pub struct Environments {
    pub base: Manifest,
    pub named: BTreeMap<String, Manifest>,
}

impl Environments {
    /// The manifest in `environment`, or without overrides if it has no such environment.
    pub fn get(&self, environment: Option<&str>) -> &Manifest {
        environment.and_then(|name| self.named.get(name)).unwrap_or(&self.base)
    }
}

/// The names of a manifest's environments, sorted. Invalid TOML has none.
pub fn environments(text: &str) -> Vec<String> {
    let Ok(document) = DeTable::parse(text) else { return Vec::new() };
    tables(document.get_ref()).into_keys().map(str::to_owned).collect()
}

/// Returns an equivalent manifest without environments or a pipeline, for builds and pulls, which
/// know nothing of them. Line numbers are lost, so check `text` first.
pub fn flatten(text: &str, environment: Option<&str>) -> String {
    let Ok(document) = DeTable::parse(text) else { return text.to_owned() };
    let document = document.get_ref();
    let overrides = environment.and_then(|name| tables(document).get(name).copied());
    let mut merged = overrides.map_or_else(|| document.clone(), |overrides| overlay(document, overrides));
    merged.remove(KEY);
    merged.remove(pipeline::KEY);
    render_entries(&merged, text).join("\n")
}

/// Checks the document with every environment and with none, and returns all variants. `selected` must
/// be among them.
pub(super) fn read(
    file: &str,
    text: &str,
    document: &DeTable<'_>,
    selected: Option<&str>,
) -> Result<Environments, Vec<ManifestError>> {
    let reader = Reader::new(file, text);
    let top = Section::top(&reader, document);
    let mut variants = Variants::new();
    variants.extend(super::read(&top, file).map(|manifest| (None, manifest)));

    // An error outside the environments would be repeated for each of them.
    let is_base_valid = !reader.has_errors();
    let tables = tables(document);
    if check_tables(&top) && is_base_valid {
        for (name, overrides) in &tables {
            let manifest = read_variant(&reader, file, name, &overlay(document, overrides));
            variants.extend(manifest.map(|manifest| (Some(*name), manifest)));
        }
    }

    let names: Vec<&str> = tables.keys().copied().collect();
    pipeline::check(&top, &names, &variants);
    if let Some(name) = selected.filter(|name| !names.contains(name)) {
        let line = top.get(KEY).map_or(1, |field| field.line);
        reader.error(line, KEY, || unknown(name, &names));
    }

    let is_complete = variants.len() == names.len() + 1 && !reader.has_errors();
    let Some(mut base) = variants.remove(&None).filter(|_| is_complete) else {
        return Err(reader.into_errors());
    };
    let mut named: BTreeMap<String, Manifest> =
        variants.into_iter().filter_map(|(name, manifest)| Some((name?.to_owned(), manifest))).collect();

    base.variant.original = base.app.to_string();
    base.variant.apps = named.iter().map(|(name, manifest)| (name.clone(), manifest.app.clone())).collect();
    let variables = named.iter().map(|(name, manifest)| (name.clone(), manifest.spec.env.clone()));
    base.variant.variables = Arc::new(variables.chain([(String::new(), base.spec.env.clone())]).collect());
    let production =
        named.iter().find(|(name, _)| is_production(name)).map_or(&base, |(_, manifest)| manifest);
    let production_routes = production.spec.routes.clone();
    for (name, manifest) in &mut named {
        let inherited = inherited::find(&reader, text, document, tables[name.as_str()]);
        manifest.variant = Variant { environment: name.clone(), inherited, ..base.variant.clone() };
        if !is_production(name) && tables[name.as_str()].contains_key("route") {
            manifest.variant.production_routes.clone_from(&production_routes);
        }
    }
    Ok(Environments { base, named })
}

pub(super) fn unknown(name: &str, known: &[&str]) -> String {
    if known.is_empty() {
        return format!("there is no environment {name:?}: the manifest has no [environment.NAME] table");
    }
    format!("there is no environment {name:?}: the manifest has {}", known.join(", "))
}

/// Reads a merged document, and adds its errors to `report`.
fn read_variant(report: &Reader<'_>, file: &str, name: &str, merged: &DeTable<'_>) -> Option<Manifest> {
    let reader = report.for_variant();
    let manifest = super::read(&Section::top(&reader, merged), file);
    for error in reader.into_errors() {
        report.error(error.line, &error.key, || format!("environment {name}: {}", error.message));
    }
    manifest
}

/// Checks the names and the shape of the environments, and returns whether they can be merged.
fn check_tables(top: &Section<'_>) -> bool {
    let Some(field) = top.get(KEY) else { return true };
    let Some(section) = field.section("in [environment]".into(), "[environment.staging]") else {
        return false;
    };

    let fields = section.fields();
    if fields.len() > ENVIRONMENTS_MAX {
        field.fail(format_args!("has {} entries; the limit is {ENVIRONMENTS_MAX}", fields.len()));
        return false;
    }

    for field in fields {
        if !field.is_table() {
            field.fail("must be a table, such as [environment.staging]; variables belong in [env]");
            continue;
        }
        if let Err(error) = AppName::new(field.key) {
            field.fail(format_args!("is not a valid environment name: it {}", error.problem));
        }
        let section = field.section(format!("in [environment.{}]", field.key), "");
        for nested in [KEY, pipeline::KEY].into_iter().filter_map(|key| section.as_ref()?.get(key)) {
            nested.fail("cannot be overridden: it belongs at the top level");
        }
    }

    true
}

fn tables<'a, 'i>(document: &'a DeTable<'i>) -> BTreeMap<&'a str, &'a DeTable<'i>> {
    let mut tables = BTreeMap::new();
    for (name, value) in document.get(KEY).and_then(|value| value.get_ref().as_table()).into_iter().flatten()
    {
        let name: &str = name.get_ref();
        tables.extend(value.get_ref().as_table().map(|table| (name, table)));
    }
    tables
}

fn overlay<'i>(document: &DeTable<'i>, overrides: &DeTable<'i>) -> DeTable<'i> {
    let mut merged = document.clone();
    // These exclude each other, and an override has no way to delete a key.
    for (given, replaced) in [("image", "build"), ("build", "image")] {
        if overrides.contains_key(given) {
            merged.remove(replaced);
        }
    }
    merge(&mut merged, overrides);
    merged
}

/// Tables merge key by key. Any other value replaces the old one, lists included.
pub fn merge<'i>(base: &mut DeTable<'i>, overrides: &DeTable<'i>) {
    for (key, value) in overrides {
        if let DeValue::Table(inner) = value.get_ref()
            && let Some(DeValue::Table(existing)) = base.get_mut(key).map(Spanned::get_mut)
        {
            merge(existing, inner);
            continue;
        }
        // An insert alone would keep the old key, and with it the old line.
        base.remove(key);
        base.insert(key.clone(), value.clone());
    }
}

fn render_entries(table: &DeTable<'_>, text: &str) -> Vec<String> {
    let mut entries: Vec<_> = table.iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);
    let render = |(key, value): (&Spanned<toml::de::DeString<'_>>, &Spanned<DeValue<'_>>)| {
        format!("{} = {}", text.get(key.span()).unwrap_or_default(), render_value(value, text))
    };
    entries.into_iter().map(render).collect()
}

/// Scalars are copied as written, so that a variable of `3.10` does not become `3.1`.
fn render_value(value: &Spanned<DeValue<'_>>, text: &str) -> String {
    match value.get_ref() {
        DeValue::Table(table) => format!("{{ {} }}", render_entries(table, text).join(", ")),
        DeValue::Array(items) => {
            format!("[{}]", items.iter().map(|item| render_value(item, text)).collect::<Vec<_>>().join(", "))
        }
        _ => text.get(value.span()).unwrap_or_default().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ProcessName;
    use crate::manifest::{parse, parse_environment};

    const SHOP: &str = r#"app = "shop"
[build]
static = "public"
[env]
PYTHON = 3.10
"LOG" = 'debug'
[process.web]
count = 1
memory = "64MB"
[[route]]
host = "a.example.com"
[[route]]
host = "b.example.com"

[environment.production]
env.LOG = "warn"
process.web.count = 4
[[environment.production.route]]
host = "shop.example.com"

[environment.staging]
app = "shop-staging"
image = "shop:1"
"#;

    fn errors(text: &str, environment: Option<&str>) -> Vec<String> {
        let errors = parse_environment("m.toml", text, environment).unwrap_err();
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn tables_merge_and_other_values_replace() {
        let web = ProcessName::new("web").unwrap();
        let base = parse("m.toml", SHOP).unwrap().spec;
        let production = parse_environment("m.toml", SHOP, Some("production")).unwrap().spec;
        assert_eq!((base.processes[&web].count, base.routes.len(), &*base.env["LOG"]), (1, 2, "debug"));
        assert_eq!((&*production.env["LOG"], &*production.env["PYTHON"]), ("warn", "3.10"));

        let mut expected = base.processes[&web].clone();
        expected.count = 4;
        assert_eq!(production.processes[&web], expected);
        let hosts: Vec<_> = production.routes.iter().map(|route| route.host.as_deref()).collect();
        assert_eq!(hosts, [Some("shop.example.com")]);
    }

    #[test]
    fn an_image_replaces_a_build() {
        let staging = parse_environment("m.toml", SHOP, Some("staging")).unwrap();
        assert_eq!(staging.app.as_str(), "shop-staging");
        assert_eq!((staging.image.as_deref(), staging.build), (Some("shop:1"), None));
    }

    #[test]
    fn a_flattened_manifest_means_the_same() {
        for text in [SHOP.to_owned(), SHOP.replace('\n', "\r\n"), format!("\u{feff}{SHOP}")] {
            for environment in [None, Some("production"), Some("staging")] {
                let expected = parse_environment("m.toml", &text, environment).unwrap();
                let flat = parse("m.toml", &flatten(&text, environment)).unwrap();
                assert_eq!((flat.app, flat.image, flat.spec), (expected.app, expected.image, expected.spec));
            }
        }
    }

    #[test]
    fn an_error_in_an_unselected_environment_names_its_own_line() {
        let text = SHOP.replace("count = 4", "count = \"many\"");
        for selected in [None, Some("staging")] {
            let errors = errors(&text, selected);
            assert_eq!(errors.len(), 1, "{errors:?}");
            assert!(errors[0].starts_with("m.toml:17: environment production: \"count\""), "{errors:?}");
        }
    }

    #[test]
    fn an_error_outside_the_environments_is_reported_once() {
        assert_eq!(errors(&SHOP.replace("64MB", "much"), Some("production")).len(), 1);
    }

    #[test]
    fn mistakes_in_names_and_shapes_are_explained() {
        assert!(errors(SHOP, Some("prod"))[0].ends_with("\"prod\": the manifest has production, staging"));
        for (text, selected, expected) in [
            ("", Some("prod"), "has no [environment.NAME] table"),
            ("[environment]\nLOG = 'info'", None, "variables belong in [env]"),
            ("environment = 'staging'", None, "must be a table"),
            ("[environment.EU]", None, "is not a valid environment name"),
            ("[environment.a.environment.b]", None, "cannot be overridden"),
            ("[environment.a]\nimgae = 'x'", None, "m.toml:3: environment a: unknown key \"imgae\""),
        ] {
            let errors = errors(&format!("app = 'shop'\n{text}"), selected);
            assert!(errors[0].contains(expected), "{text}: {errors:?}");
        }
    }
}
