//! Lays one Compose document or service over another. Both are in the long syntax of `canonical.rs`.

use super::yaml::MARK;
use serde_json::Value;
use std::collections::BTreeMap;

/// Mappings are merged and lists are joined, except where the Compose specification says otherwise.
/// `path` holds the keys that lead to the two values.
pub fn merge(base: &mut Value, over: Value, path: &[&str]) {
    let in_service = match path {
        ["services", _, rest @ ..] => rest,
        _ => &[],
    };
    let is_replaced = matches!(
        in_service,
        ["command" | "entrypoint"] | ["healthcheck", "test"] | ["environment", _] | ["build", "args", _]
    );

    match (base, over) {
        (base, over) if is_replaced => *base = over,
        (_, Value::Null) => {}
        (Value::Object(base), Value::Object(over)) => {
            for key in over.keys().filter_map(|key| key.strip_prefix(MARK)) {
                base.remove(key);
            }
            for (key, value) in over {
                let inner: Vec<&str> = path.iter().copied().chain([key.as_str()]).collect();
                merge(base.entry(key.as_str()).or_insert(Value::Null), value, &inner);
            }
        }
        (Value::Array(base), Value::Array(over)) => {
            base.extend(over);
            deduplicate(in_service.last().copied().unwrap_or_default(), base);
        }
        (base, over) => *base = over,
    }
}

/// Of the entries for one mount point, or of equal ones, the last takes the place of the first.
pub fn deduplicate(key: &str, list: &mut Vec<Value>) {
    let mut places = BTreeMap::new();
    for entry in std::mem::take(list) {
        let identity = match key {
            "volumes" | "secrets" | "configs" => entry.get("target").unwrap_or(&entry).to_string(),
            "env_file" => entry["path"].to_string(),
            _ => entry.to_string(),
        };
        let place = *places.entry(identity).or_insert(list.len());
        match list.get_mut(place) {
            Some(earlier) => *earlier = entry,
            None => list.push(entry),
        }
    }
}

/// Removes the marks of `!reset` and `!override` once they have been applied.
pub fn remove_marks(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|key, _| !key.starts_with(MARK));
            map.values_mut().for_each(remove_marks);
        }
        Value::Array(list) => list.iter_mut().for_each(remove_marks),
        _ => {}
    }
}
