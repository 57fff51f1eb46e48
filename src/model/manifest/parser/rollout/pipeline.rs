//! `[[pipeline]]`: the deploys and approvals that `nodectl pipeline run` performs in order.

use crate::ids::AppName;
use crate::manifest::parser::environment::{self, Variants};
use crate::manifest::parser::reader::{Field, Keys, ManifestError, Reader, Section};
use toml::de::DeTable;

pub(in crate::manifest::parser) const KEY: &str = "pipeline";
const STEPS_MAX: usize = 50;
const STEP_KEYS: Keys =
    Keys { known: &["name", "context", "environment", "tenant", "approval"], later: &[], elsewhere: &[] };

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub name: String,
    /// `None` for an approval.
    pub destination: Option<Destination>,
    line: usize,
}

/// The cluster that a step deploys to, and the overrides that it uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    pub context: String,
    pub environment: Option<String>,
    pub tenant: Option<String>,
}

/// Checks a manifest and returns its steps. If there are any, the first and the last are deploys.
pub fn parse_pipeline(file: &str, text: &str) -> Result<Vec<Step>, Vec<ManifestError>> {
    crate::manifest::parser::parse(file, text)?;
    let (document, _) = DeTable::parse_recoverable(text);
    let reader = Reader::new(file, text);
    let steps = read(&Section::top(&reader, document.get_ref()));
    Ok(steps.unwrap_or_default())
}

/// Checks the steps against each other and against the environments.
pub(in crate::manifest::parser) fn check(top: &Section<'_>, environments: &[&str], variants: &Variants<'_>) {
    let Some(steps) = read(top) else { return };
    let fail = |step: &Step, problem: String| {
        top.reader.error(step.line, KEY, || format!("pipeline step {}: {problem}", step.name));
    };
    for (position, step) in steps.iter().enumerate() {
        let earlier = &steps[..position];
        if let Some(other) = earlier.iter().find(|other| other.name == step.name) {
            fail(step, format!("the step on line {} has the same name: set name = \"…\"", other.line));
        }

        match &step.destination {
            None if position == 0 || position + 1 == steps.len() => {
                fail(step, "an approval needs a deploy step before it and after it".into());
            }
            None => {}
            Some(Destination { environment: Some(name), .. }) if !environments.contains(&name.as_str()) => {
                fail(step, environment::unknown(name, environments));
            }
            Some(_) => {
                if let Some(problem) = earlier.iter().find_map(|other| conflict(other, step, variants)) {
                    fail(step, problem);
                }
            }
        }
    }
}

/// The reason why two deploy steps cannot be in one pipeline.
fn conflict(earlier: &Step, later: &Step, variants: &Variants<'_>) -> Option<String> {
    let (first, second) = (earlier.destination.as_ref()?, later.destination.as_ref()?);
    let variant = |destination: &Destination| {
        let found = variants.iter().find(|(name, _)| **name == destination.environment.as_deref());
        found.map(|(_, manifest)| manifest)
    };
    let (one, other) = (variant(first)?, variant(second)?);
    if (&one.image, &one.build, &one.source_build) != (&other.image, &other.build, &other.source_build) {
        return Some(format!(
            "its image or [build] differs from that of step {}, but a pipeline deploys one image everywhere",
            earlier.name
        ));
    }

    ((&first.context, &first.tenant, &one.app) == (&second.context, &second.tenant, &other.app)).then(|| {
        format!(
            "step {} already deploys app {} there: use another context, tenant or app",
            earlier.name, one.app
        )
    })
}

/// `None` if there is no pipeline, or if a step is invalid.
fn read(top: &Section<'_>) -> Option<Vec<Step>> {
    let field = top.get(KEY)?;
    let sections = field.sections("in [[pipeline]]", "[[pipeline]]")?;
    if sections.len() > STEPS_MAX {
        field.fail(format_args!("has {} steps; the limit is {STEPS_MAX}", sections.len()));
        return None;
    }
    // Every step is read, so that all errors are reported.
    let steps: Vec<Option<Step>> = sections.iter().map(read_step).collect();
    steps.into_iter().collect()
}

fn read_step(section: &Section<'_>) -> Option<Step> {
    section.check_keys(&STEP_KEYS);
    let label = |key: &str| section.get(key).and_then(|field| read_label(&field));
    let (name, line) = (label("name"), section.line);
    if section.get("approval").map_or(Some(false), |field| field.boolean())? {
        for field in ["context", "environment", "tenant"].into_iter().filter_map(|key| section.get(key)) {
            field.fail("cannot be combined with approval = true: an approval is a step of its own");
        }
        return Some(Step { name: name.unwrap_or_else(|| "approval".into()), destination: None, line });
    }

    if section.get("context").is_none() {
        section.fail("a pipeline step needs context = \"NAME\", or approval = true".into());
    }

    let (context, environment, tenant) = (label("context"), label("environment"), label("tenant"));
    let context = context?;
    let name = name.unwrap_or_else(|| context.clone());
    Some(Step { name, destination: Some(Destination { context, environment, tenant }), line })
}

/// Steps, contexts, environments and tenants are named by the same rule as apps.
fn read_label(field: &Field<'_>) -> Option<String> {
    let name = field.string("a name", "\"staging\"")?;
    let valid = AppName::new(name)
        .map_err(|error| field.fail(format_args!("is not a valid name: {name:?} {}", error.problem)));
    valid.ok().map(|_| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(steps: &str) -> Result<Vec<Step>, Vec<ManifestError>> {
        let environments = "[environment.test]\napp = 'shop-test'\n[environment.next]\nimage = 'shop:2'";
        parse_pipeline(
            "m.toml",
            &format!("app = 'shop'\nimage = 'shop:1'\npipeline = [{steps}]\n{environments}"),
        )
    }

    #[test]
    fn a_step_is_named_after_its_context_by_default() {
        let steps = parse(
            "{ name = 'test', context = 'eu', environment = 'test' }, { approval = true }, { context = 'eu' }",
        );
        let steps = steps.unwrap();
        let names: Vec<_> = steps.iter().map(|step| (&*step.name, step.destination.is_some())).collect();
        assert_eq!(names, [("test", true), ("approval", false), ("eu", true)]);
    }

    #[test]
    fn invalid_steps_are_explained() {
        for (steps, expected) in [
            ("{ name = 'eu' }", "needs context"),
            ("{ context = 'EU' }", "is not a valid name"),
            ("{ context = 'eu', tennant = 'a' }", "did you mean \"tenant\""),
            ("{ context = 'eu', environment = 'prod' }", "the manifest has next, test"),
            ("{ context = 'eu', approval = true }", "a step of its own"),
            ("{ approval = true }, { context = 'eu' }", "needs a deploy step before"),
            ("{ context = 'eu' }, { approval = true }", "needs a deploy step before"),
            ("{ context = 'eu' }, { context = 'eu', tenant = 'a' }", "has the same name"),
            ("{ context = 'eu' }, { name = 'again', context = 'eu' }", "already deploys app shop"),
            ("{ context = 'eu' }, { context = 'us', environment = 'next' }", "one image everywhere"),
        ] {
            let errors = parse(steps).unwrap_err();
            assert!(errors[0].line == 3 && errors[0].message.contains(expected), "{steps}: {errors:?}");
        }
    }
}
