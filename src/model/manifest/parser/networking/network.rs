//! Parses `depends_on`, `[network]` and `[publish]`.

use crate::app::network::{Dependency, NetworkSpec};
use crate::ids::{AppName, NameError, TenantName};
use crate::manifest::parser::Manifest;
use crate::manifest::parser::inherited::Reference;
use crate::manifest::parser::reader::{Field, Keys, ManifestError, Section};
use std::collections::{BTreeMap, BTreeSet};

const NETWORK_KEYS: Keys = Keys {
    known: &["callers", "egress"],
    later: &[],
    elsewhere: &[(&["depends_on", "databases", "public"], "the top level, above the first [table]")],
};

const DEPENDENCIES_MAX: usize = 50;
const EGRESS_GROUPS_MAX: usize = 50;
/// Every release of every dependent stores a copy of the published variables.
const PUBLISHED_MAX: usize = 50;
const PUBLISHED_BYTES_MAX: usize = 16 * 1024;

/// Line numbers for the errors that only a cluster or other manifests reveal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::manifest::parser) struct Lines {
    dependencies: BTreeMap<Dependency, usize>,
    egress: usize,
    databases: usize,
}

pub(in crate::manifest::parser) fn read(top: &Section<'_>, app: Option<&AppName>) -> (NetworkSpec, Lines) {
    let (mut spec, mut lines) = (NetworkSpec::default(), Lines::default());
    spec.project = crate::manifest::parser::project::read(top, app);
    if let Some(field) = top.get("depends_on") {
        lines.dependencies = read_dependencies(&field, app);
        // Sorted, so that reordering the list makes no new release.
        spec.depends_on = lines.dependencies.keys().cloned().collect();
    }

    (spec.databases, lines.databases) = crate::manifest::parser::databases::read(top);

    if let Some(section) = top.get("network").and_then(|f| f.section("in [network]".into(), "[network]")) {
        section.check_keys(&NETWORK_KEYS);
        spec.declared_callers_only = section.get("callers").and_then(|f| read_callers(&f)).unwrap_or(false);
        if let Some(field) = section.get("egress") {
            lines.egress = field.line;
            spec.egress = Some(read_egress(&field));
        }
    }

    if let Some(field) = top.get("publish") {
        read_published(&field, &mut spec);
    }
    refuse_misplaced_dependencies(top);

    (spec, lines)
}

impl Manifest {
    /// Points an inherited `depends_on` at the environment's own apps, which `renamed` has by their top-level names.
    /// The variables keep their names.
    pub fn follow_renamed(&mut self, renamed: &BTreeMap<String, String>) {
        if !self.variant.inherited.iter().any(|it| it.reference == Reference::Dependencies) {
            return;
        }

        let follow = |dependency: &Dependency| {
            let name = renamed.get(dependency.app.as_str()).filter(|_| dependency.tenant.is_none())?;
            let app = AppName::new(name).ok().filter(|app| *app != self.app && *app != dependency.app)?;
            let alias = dependency.alias.clone().unwrap_or_else(|| dependency.app.clone());
            Some(Dependency { tenant: None, app, alias: Some(alias) })
        };
        let entries = self.network_lines.dependencies.iter();
        let followed: BTreeMap<Dependency, usize> =
            entries.map(|(entry, line)| (follow(entry).unwrap_or_else(|| entry.clone()), *line)).collect();
        self.spec.network.depends_on = followed.keys().cloned().collect();
        self.network_lines.dependencies = followed;
    }

    /// An error at the entry of `depends_on` that names `dependency`.
    pub fn dependency_error(&self, dependency: &Dependency, message: String) -> ManifestError {
        let line = self.network_lines.dependencies.get(dependency).copied().unwrap_or(1);
        ManifestError { file: self.file.clone(), line, key: "depends_on".into(), message }
    }

    /// An error at `databases`.
    pub fn databases_error(&self, message: String) -> ManifestError {
        let line = self.network_lines.databases.max(1);
        ManifestError { file: self.file.clone(), line, key: "databases".into(), message }
    }

    /// An error at `egress` in `[network]`.
    pub fn egress_error(&self, message: String) -> ManifestError {
        let line = self.network_lines.egress.max(1);
        ManifestError { file: self.file.clone(), line, key: "network.egress".into(), message }
    }
}

/// Each dependency with its line.
pub(in crate::manifest::parser) fn read_dependencies(
    field: &Field<'_>,
    app: Option<&AppName>,
) -> BTreeMap<Dependency, usize> {
    let mut lines = BTreeMap::<Dependency, usize>::new();
    let entries = field.elements();
    if entries.len() > DEPENDENCIES_MAX {
        field.fail(format_args!("names {} apps; the limit is {DEPENDENCIES_MAX}", entries.len()));
        return lines;
    }

    for entry in entries {
        let Some(text) = entry.string("app names", "[\"db\", \"billing/api\"]") else { continue };
        let dependency = match parse_dependency(text) {
            Ok(dependency) => dependency,
            Err(error) => {
                entry.fail(format_args!("must list \"APP\" or \"TENANT/APP\" entries: {error}"));
                continue;
            }
        };

        let prefix = dependency.variable_prefix();
        match lines.keys().find(|other| other.variable_prefix() == prefix) {
            Some(other) if *other == dependency => entry.fail(format_args!("names {text:?} twice")),
            Some(other) => entry.fail(format_args!(
                "names \"{other}\" and {text:?}, whose variables would both start with {prefix}: write \
                 one of them with its tenant, or rename an app"
            )),
            None if dependency.tenant.is_none() && Some(&dependency.app) == app => {
                entry.fail(format_args!("names the app itself: remove {text:?}"));
            }
            None => {
                lines.insert(dependency, entry.line);
            }
        }
    }

    lines
}

fn parse_dependency(text: &str) -> Result<Dependency, NameError> {
    if let Some((app, alias)) = text.split_once(" as ") {
        return Ok(Dependency { alias: Some(AppName::new(alias)?), ..Dependency::local(AppName::new(app)?) });
    }
    Ok(match text.split_once('/') {
        Some((tenant, app)) => {
            Dependency { tenant: Some(TenantName::new(tenant)?), ..Dependency::local(AppName::new(app)?) }
        }
        None => Dependency::local(AppName::new(text)?),
    })
}

/// Whether only declared callers may connect.
fn read_callers(field: &Field<'_>) -> Option<bool> {
    field.quantity("a policy", "\"declared\"", |text| match text {
        "declared" => Ok(true),
        "tenant" => Ok(false),
        other => Err(format!("must be \"declared\" or \"tenant\"; it is {other:?}")),
    })
}

fn read_egress(field: &Field<'_>) -> BTreeSet<String> {
    let groups = field.strings("names of egress groups", "[\"payments\"]").unwrap_or_default();
    if groups.len() > EGRESS_GROUPS_MAX {
        field.fail(format_args!("names {} groups; the limit is {EGRESS_GROUPS_MAX}", groups.len()));
        return BTreeSet::new();
    }

    for group in &groups {
        // Group names follow the rules of app names.
        if let Err(NameError { problem, .. }) = AppName::new(group) {
            field.fail(format_args!(
                "must list names of egress groups, not addresses or hosts: {group:?} {problem}"
            ));
        }
    }

    groups.into_iter().collect()
}

fn read_published(field: &Field<'_>, spec: &mut NetworkSpec) {
    let Some(env) = field.env("in [publish]".into()) else { return };
    let count = env.values.len() + env.secrets.len();
    let bytes: usize = env.values.iter().map(|(name, value)| name.len() + value.len()).sum();
    if count > PUBLISHED_MAX {
        field.fail(format_args!("has {count} variables; the limit is {PUBLISHED_MAX}"));
    } else if bytes > PUBLISHED_BYTES_MAX {
        field.fail(format_args!("has {bytes} bytes of names and values; the limit is {PUBLISHED_BYTES_MAX}"));
    }

    spec.published = env.values;
    spec.published_secrets = env.secrets.into_iter().map(|(name, secret)| (name, secret.name)).collect();
}

/// These tables accept any key, so a `depends_on` below their header is read as a variable.
fn refuse_misplaced_dependencies(top: &Section<'_>) {
    for table in ["env", "publish"] {
        let section =
            top.get(table).filter(Field::is_table).and_then(|f| f.section(format!("in [{table}]"), ""));
        // A string in [env] is a valid variable.
        let misplaced = section.and_then(|section| section.get("depends_on"));
        if let Some(field) = misplaced.filter(|field| table == "publish" || field.is_list()) {
            field.fail("belongs at the top level: move it above the first [table]");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::app::AppSpec;
    use crate::app::describe::differences;
    use crate::manifest::{ImageFacts, parse, with_new_image};

    fn spec(keys: &str) -> Result<AppSpec, String> {
        let manifest = parse("nodectl.toml", &format!("app = \"shop\"\n{keys}\n"));
        manifest.map(|manifest| manifest.spec).map_err(|errors| errors[0].to_string())
    }

    const ALL_KEYS: &str = "depends_on = [\"billing/api\", \"db\"]\n[network]\ncallers = \"declared\"\n\
        egress = []\n[publish]\nUSER = \"shop\"\nTOKEN = { secret = \"shop-token\" }";

    #[test]
    fn a_plan_shows_every_key() {
        let changed = differences(Some(&spec("").unwrap()), &spec(ALL_KEYS).unwrap());
        let shown: Vec<String> =
            changed.into_iter().map(|d| format!("{} = {}", d.key, d.after.unwrap().value)).collect();
        assert_eq!(
            shown,
            [
                r#"depends_on = ["db", "billing/api"]"#,
                "network.callers = declared",
                "network.egress = []",
                "publish.TOKEN.secret = shop-token",
                "publish.USER = shop"
            ]
        );
    }

    #[test]
    fn a_new_image_keeps_the_keys() {
        let current = spec(ALL_KEYS).unwrap();
        let image = ImageFacts { has_command: true, ..ImageFacts::default() };
        assert_eq!(with_new_image(&current, &image, None).unwrap().spec.network, current.network);
    }

    #[test]
    fn defaults_and_order_do_not_change_the_spec() {
        assert_eq!(spec("depends_on = []\n[network]\ncallers = \"tenant\"\n[publish]"), spec(""));
        assert_eq!(spec("depends_on = [\"a\", \"b\"]"), spec("depends_on = [\"b\", \"a\"]"));
        assert_eq!(spec("depends_on = \"a\""), spec("depends_on = [\"a\"]"));
    }

    #[test]
    fn bad_keys_are_refused_with_their_line() {
        for (keys, line, expected) in [
            ("depends_on = [\n\"db\",\n\"db\"]", 4, "names \"db\" twice"),
            ("depends_on = [\"shop\"]", 2, "names the app itself"),
            ("depends_on = [\"a/b/c\"]", 2, "\"APP\" or \"TENANT/APP\""),
            ("depends_on = [1]", 2, "must be app names in quotes"),
            ("depends_on = [\"billing-api\", \"billing/api\"]", 2, "both start with BILLING_API_"),
            ("[network]\ncallers = \"all\"", 3, "must be \"declared\" or \"tenant\""),
            ("[network]\negress = [\"10.0.0.0/8\"]", 3, "not addresses or hosts"),
            ("[network]\ndepends_on = [\"db\"]", 3, "belongs in the top level"),
            ("[process.web]\ndepends_on = [\"db\"]", 3, "belongs in the top level"),
            ("[publish]\ndepends_on = \"db\"", 3, "belongs at the top level"),
            ("[env]\ndepends_on = [\"db\"]", 3, "belongs at the top level"),
        ] {
            let errors = parse("f", &format!("app = \"shop\"\n{keys}\n")).unwrap_err();
            let is_expected = errors.iter().any(|e| e.line == line && e.message.contains(expected));
            assert!(is_expected, "{keys}: {errors:?}");
        }
    }
}
