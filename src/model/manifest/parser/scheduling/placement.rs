//! Parses placement keys such as `where`, `max_per`, `prefer` and `near`.

use crate::app::placement::{
    Affinity, Attribute, Constraint, DEFAULT_WEIGHT, Extent, Packing, Placement, Pools, Preference, Test,
};
use crate::ids::{AppName, ProcessName};
use crate::manifest::parser::process::duration;
use crate::manifest::parser::reader::{Field, Keys, Section};
use std::collections::BTreeMap;
use std::time::Duration;

/// More than any manifest needs; each condition is evaluated for every node.
const CONDITIONS_MAX: usize = 32;
const TESTS: &str = "a value, or a test such as { in = […] }, { like = \"…\" }, { unlike = \"…\" }, { not = \"…\" } or { exists = true }";

pub(in crate::manifest::parser) fn read(section: &Section<'_>) -> Placement {
    let mut placement = Placement::default();
    if let Some(name) = section.get("pool").and_then(|field| field.string("a pool name", "\"gpu\"")) {
        placement.pool = if name == "*" { Pools::Any } else { Pools::Named(name.to_owned()) };
    }
    for (attribute, field) in conditions(section, "where") {
        let Some(test) = test(&field, &[]) else { continue };
        placement.constraints.push(Constraint { attribute, test });
    }
    for (attribute, field) in conditions(section, "cluster") {
        let Some(value) = field.string("a value", "\"r1\"") else { continue };
        placement.constraints.push(Constraint { attribute, test: Test::Equals(value.to_owned()) });
    }
    for (attribute, field) in conditions(section, "max_per") {
        let most = field.integer(1..=u64::from(crate::manifest::parser::COUNT_MAX), 2);
        placement.max_per.extend(most.map(|most| (attribute, most as u32)));
    }

    if let Some(field) = section.get("unique") {
        for name in field.strings("an attribute", "\"node\"").unwrap_or_default() {
            let attribute = attribute(&field, &name);
            placement.max_per.extend(attribute.map(|attribute| (attribute, 1)));
        }
    }

    if let Some(field) = section.get("group_by") {
        let name = field.string("an attribute", "\"rack\"");
        placement.group_by = name.and_then(|name| attribute(&field, name));
    }

    for (attribute, field) in conditions(section, "prefer") {
        let Some(test) = test(&field, &["weight"]) else { continue };
        let constraint = Constraint { attribute, test };
        placement.prefer.push(Preference { constraint, weight: weight_of(&field) });
    }

    for key in ["near", "away"] {
        let Some(field) = section.get(key) else { continue };
        placement.affinities.extend(field.elements().iter().filter_map(|item| affinity(item, key == "away")));
    }
    if let Some(field) = section.get("pack") {
        placement.packing = packing(&field).unwrap_or(placement.packing);
    }

    let flag = |key: &str| section.get(key).and_then(|field| field.boolean()).unwrap_or(false);
    placement.all_zones = flag("all_zones");
    placement.exclusive = flag("exclusive");
    placement.extent = extent(section, flag("everywhere"));
    if let Some(field) = section.get("reschedule") {
        let delay = duration(&field, Duration::ZERO, Duration::from_secs(24 * 3600), "30s");
        placement.pins_default_reschedule = delay == Some(placement.reschedule);
        placement.reschedule = delay.unwrap_or(placement.reschedule);
    }
    crate::manifest::parser::storage::standby::read(section, &mut placement);
    check_sense(section, &placement);

    placement
}

/// Reports contradictory keys.
fn check_sense(section: &Section<'_>, placement: &Placement) {
    let everywhere = placement.extent == Extent::Everywhere;
    if placement.exclusive {
        for key in ["everywhere", "per_zone"] {
            if let Some(field) = section.get(key).filter(|_| placement.extent.follows_nodes()) {
                field.fail(
                    "cannot be combined with \"exclusive\", which allows at most one \
                     instance: remove one of the two",
                );
            }
        }

        let many = section.get("count").filter(|_| crate::manifest::parser::process::count_of(section) > 1);
        if let Some(field) = many {
            field.fail("must be 1 or 0 with \"exclusive\", which allows at most one instance");
        }
    }

    for key in ["max_per", "unique", "group_by", "pack", "all_zones"] {
        if let Some(field) = section.get(key).filter(|_| everywhere) {
            field.fail(
                "cannot be combined with \"everywhere\", which runs one instance on each node: remove it",
            );
        }
    }

    if let Some(field) = section.get("group_by").filter(|_| placement.extent.follows_nodes() && !everywhere) {
        field.fail("cannot be combined with \"per_zone\": remove one of the two");
    }
}

fn extent(section: &Section<'_>, everywhere: bool) -> Extent {
    let per_zone = section.get("per_zone");
    let given: Vec<Field<'_>> =
        ["count", "per_zone", "everywhere"].into_iter().filter_map(|key| section.get(key)).collect();
    let said_no = |field: &Field<'_>| field.key == "everywhere" && !everywhere;
    if let [first, second, ..] = &given[..]
        && !given.iter().any(said_no)
    {
        second.fail(format_args!(
            "cannot be combined with {:?}: set the instance count in only one way",
            first.key
        ));
    }

    if everywhere {
        return Extent::Everywhere;
    }

    let per_zone =
        per_zone.and_then(|field| field.integer(0..=u64::from(crate::manifest::parser::COUNT_MAX), 1));
    per_zone.map_or(Extent::Count, |n| Extent::PerZone(n as u32))
}

/// The keys of a table, each an attribute.
fn conditions<'a>(section: &Section<'a>, key: &str) -> Vec<(Attribute, Field<'a>)> {
    let Some(field) = section.get(key) else { return Vec::new() };
    let example = if key == "max_per" { "{ zone = 2 }" } else { "{ disk = \"ssd\" }" };
    let Some(table) = field.section(format!("{} {key}", section.place()), example) else { return Vec::new() };
    let fields = table.fields();
    if fields.len() > CONDITIONS_MAX {
        field.fail(format_args!("has {} conditions; the limit is {CONDITIONS_MAX}", fields.len()));
        return Vec::new();
    }
    fields.into_iter().filter_map(|field| Some((attribute(&field, field.key)?, field))).collect()
}

fn attribute(field: &Field<'_>, name: &str) -> Option<Attribute> {
    let parsed = Attribute::parse(name);
    parsed.map_err(|problem| field.fail(format_args!("names the attribute {name:?}, which {problem}"))).ok()
}

/// `also` lists the table's keys that are not tests.
fn test(field: &Field<'_>, also: &[&str]) -> Option<Test> {
    if field.is_list() {
        return field.strings("values", "[\"ssd\", \"nvme\"]").and_then(|values| values_test(field, values));
    }
    if !field.is_table() {
        return match field.scalar_text() {
            Some(text) => Some(Test::Equals(text)),
            None => field.wrong(TESTS),
        };
    }

    let section = field.section(field.inside(), "{ like = \"ssd.*\" }")?;
    let mut tests = section.fields();
    tests.retain(|test| !also.contains(&test.key));

    let [only] = &tests[..] else {
        field.fail(format_args!("must be {TESTS}; it has several"));
        return None;
    };

    let pattern = |only: &Field<'_>| {
        let text = only.string("a regular expression", "\"ssd|nvme\"")?;
        field.cache().placement_pattern(text).map_err(|problem| field.fail(problem)).ok()
    };
    match only.key {
        "equals" | "is" => only.scalar_text().map(Test::Equals),
        "not" => only.scalar_text().map(Test::Not),
        "in" => only.strings("values", "[\"ssd\", \"nvme\"]").and_then(|values| values_test(field, values)),
        "like" => pattern(only).map(Test::Like),
        "unlike" => pattern(only).map(Test::Unlike),
        "exists" => only.boolean().map(Test::Exists),
        other => {
            field.fail(format_args!("has the unknown test {other:?}: write {TESTS}"));
            None
        }
    }
}

fn values_test(field: &Field<'_>, values: Vec<String>) -> Option<Test> {
    if values.is_empty() {
        field.fail("must list at least one value");
        return None;
    }
    Some(Test::In(values))
}

/// `weight = 50` of a table.
fn weight_of(field: &Field<'_>) -> u32 {
    let section = field.is_table().then(|| field.section(field.inside(), "")).flatten();
    let weight = section.and_then(|section| section.get("weight"));
    weight.and_then(|weight| weight.integer(1..=100, 50)).map_or(DEFAULT_WEIGHT, |weight| weight as u32)
}

const AFFINITY_KEYS: Keys =
    Keys { known: &["app", "per", "required", "weight"], later: &["tenant"], elsewhere: &[] };

fn affinity(item: &Field<'_>, away: bool) -> Option<Affinity> {
    let mut affinity = Affinity {
        app: AppName::new("x").ok()?,
        process: None,
        away,
        per: Attribute::Node,
        required: false,
        weight: DEFAULT_WEIGHT,
    };

    let example = "{ app = \"db\", per = \"zone\" }";
    let target = if item.is_table() {
        let section = item.section(item.inside(), example)?;
        section.check_keys(&AFFINITY_KEYS);
        if let Some(per) = section.get("per") {
            affinity.per = attribute(&per, per.string("an attribute", "\"zone\"")?)?;
        }
        affinity.required = section.get("required").and_then(|f| f.boolean()).unwrap_or(false);
        affinity.weight = weight_of(item);

        let Some(app) = section.get("app") else {
            item.fail(format_args!("must name an app, such as {example}"));
            return None;
        };

        app.string("an app", "\"db\"")?
    } else {
        item.string("an app or its process", "\"db\" or \"db/main\"")?
    };

    let (app, process) = target.split_once('/').map_or((target, None), |(app, p)| (app, Some(p)));
    let no = |error: crate::ids::NameError| item.fail(format_args!("is not a valid app: {error}"));
    affinity.app = AppName::new(app).map_err(no).ok()?;
    affinity.process = process.map(ProcessName::new).transpose().map_err(no).ok()?;

    Some(affinity)
}

fn packing(field: &Field<'_>) -> Option<Packing> {
    if !field.is_string() {
        return field.boolean().map(|pack| if pack { Packing::Binpack } else { Packing::Spread });
    }

    match field.string("a packing strategy", "\"binpack\"")? {
        "binpack" => Some(Packing::Binpack),
        "spread" => Some(Packing::Spread),
        other => {
            field.fail(format_args!("must be \"spread\" (the default) or \"binpack\"; it is {other:?}"));
            None
        }
    }
}

/// Finds processes that are required to be near themselves, and so could never be placed.
pub(in crate::manifest::parser) fn check_apart(
    app: &str,
    placements: &BTreeMap<ProcessName, &Placement>,
) -> Vec<(ProcessName, String)> {
    let own = |(name, placement): (&ProcessName, &&Placement)| {
        let to_itself = placement.affinities.iter().find(|a| {
            let only = placements.len() == 1;
            a.app.as_str() == app && a.required && !a.away && a.process.as_ref().map_or(only, |p| p == name)
        })?;
        let text = format!(
            "must be near {}, which is itself: the first instance could never be placed",
            to_itself.to()
        );
        Some((name.clone(), text))
    };

    placements.iter().filter_map(own).collect()
}
