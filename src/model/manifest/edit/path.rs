//! Dotted keys, such as `web.health.interval` and `route.shop.example.com.tls`, and their places in a document.

use super::{COUNT_KEYS, Error};
use crate::ids::ProcessName;
use crate::manifest::TOP_KEYS;
use crate::manifest::export::document::{Table, Value};
use crate::manifest::process::PROCESS_KEYS;
use crate::syntax::suggest::nearest;

/// Deeper than any key, even with a host name in it.
const PARTS_MAX: usize = 32;
/// Lists of tables, each with the key that names an element.
const LISTS: [(&str, &str); 6] = [
    ("route", "host"),
    ("tcp", "process"),
    ("job", "name"),
    ("action", "name"),
    ("volumes", "name"),
    ("sidecar", "name"),
];
/// A check has only one of these.
pub(super) const CHECK_KEYS: [&str; 4] = ["http", "tcp", "grpc", "command"];
/// Pairs of spellings of one key.
const ALIASES: [[&str; 2]; 4] =
    [["host", "hosts"], ["method", "methods"], ["header", "headers"], ["auth", "basic_auth"]];

pub(super) fn split_assignment(assignment: &str) -> Result<(&str, &str), Error> {
    match assignment.split_once('=') {
        Some((key, value)) => Ok((key.trim(), value)),
        None => Err(Error(format!("{assignment:?} has no value: write KEY=VALUE, such as web.memory=512MB"))),
    }
}

/// The full path of `key`, which may start with the name of a process or job, or be a key of the main process.
pub(super) fn resolve(key: &str, top: &Table, main: Option<&ProcessName>) -> Result<Vec<String>, Error> {
    let mut path =
        parts(key).ok_or_else(|| Error(format!("{key:?} is not a key: write one such as web.memory")))?;
    let first = path[0].as_str();
    let processes = top.get("process").and_then(Value::as_table).map_or(&[][..], |table| &table.0[..]);
    let is_job = matches!(top.get("job"), Some(Value::List(jobs)) if jobs.iter().any(|job| is_named(job, "name", first)));

    let prefix = match main {
        _ if TOP_KEYS.known.contains(&first) => Vec::new(),
        _ if processes.iter().any(|(name, _)| name == first) => vec!["process".to_owned()],
        _ if is_job => vec!["job".to_owned()],
        Some(main) if PROCESS_KEYS.known.contains(&first) => vec!["process".to_owned(), main.to_string()],
        _ => return Err(unknown(key, first, processes)),
    };
    path.splice(0..0, prefix);

    // A variable's name may have dots.
    if let Some(at) = variables_at(&path) {
        let end =
            path.len() - usize::from(path.len() > at + 2 && path.last().is_some_and(|key| key == "secret"));
        if end > at + 2 {
            let name = path[at + 1..end].join(".");
            path.splice(at + 1..end, [name]);
        }
    }
    Ok(path)
}

fn unknown(key: &str, first: &str, processes: &[(String, Value)]) -> Error {
    let names = processes.iter().map(|(name, _)| name.as_str());
    let known = names.chain(TOP_KEYS.known.iter().chain(PROCESS_KEYS.known).copied());
    let home = TOP_KEYS.elsewhere.iter().find(|(keys, _)| keys.contains(&first));
    let is_variable = first.chars().any(|c| c.is_ascii_uppercase());

    let hint = match (home, nearest(first, known)) {
        (Some((_, table)), _) => format!("did you mean {}.{key}?", table.trim_matches(['[', ']'])),
        _ if is_variable => format!("for a variable, run `nodectl config set {key}=VALUE`"),
        (None, Some(suggestion)) => format!("did you mean {suggestion}?"),
        (None, None) => format!("see `nodectl app export`; to add a process, set process.{first}.command"),
    };
    Error(format!("the app has no key, process or job named {first:?}: {hint}"))
}

/// Splits at the dots outside quotes. `route[0]` is `route.0`.
fn parts(key: &str) -> Option<Vec<String>> {
    let (mut parts, mut quote) = (vec![String::new()], None);
    for character in key.trim().chars() {
        match (quote, character) {
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None, '.' | '[') => parts.push(String::new()),
            (None, ']') => {}
            _ => parts.last_mut()?.push(character),
        }
    }

    let is_valid = quote.is_none() && parts.len() <= PARTS_MAX && parts.iter().all(|part| !part.is_empty());
    is_valid.then_some(parts)
}

/// Whether the path ends at one variable.
pub(super) fn is_variable(path: &[String]) -> bool {
    variables_at(path).is_some_and(|at| path.len() == at + 2)
}

/// The position of the table of variables that the path leads through.
fn variables_at(path: &[String]) -> Option<usize> {
    match path {
        [first, ..] if first == "env" || first == "publish" => Some(0),
        [first, _, third, ..] if (first == "process" || first == "job") && third == "env" => Some(2),
        [first, _, third, _, fifth, ..] if first == "process" && third == "sidecar" && fifth == "env" => {
            Some(4)
        }
        _ => None,
    }
}

/// Sets the value, and adds the tables and elements on the way to it.
pub(super) fn set(top: &mut Table, path: &[String], value: Value) -> Result<(), String> {
    set_in(top, "", path, value)
}

/// `parent` is the key of `table`.
fn set_in(table: &mut Table, parent: &str, path: &[String], value: Value) -> Result<(), String> {
    let [key, rest @ ..] = path else { return Ok(()) };
    let is_switched_off = key == "everywhere" && value == Value::from(false);
    for replaced in replaced_by(parent, key).into_iter().filter(|_| !is_switched_off) {
        table.remove(replaced);
    }
    if rest.is_empty() {
        table.put(key, value);
        return Ok(());
    }

    let naming = naming_key(parent, key);
    let empty = if naming.is_some() { Value::List(Vec::new()) } else { Value::from(Table::default()) };
    match (table.entry(key, empty), naming) {
        (Value::Table(inner), _) => set_in(inner, key, rest, value),
        (Value::List(items), naming) => {
            let (at, rest) = match select(items, key, naming, rest)? {
                Some(found) => found,
                None => add_element(items, key, naming, rest)?,
            };
            match &mut items[at] {
                element if rest.is_empty() => *element = value,
                Value::Table(inner) => set_in(inner, key, rest, value)?,
                _ => return Err(format!("the elements of {key} have no keys")),
            }
            Ok(())
        }
        // `env.TOKEN.secret` replaces a plain value.
        (other, _) if rest == ["secret"] => {
            *other = Table::default().with("secret", value).into();
            Ok(())
        }
        // `health = "/up"` is short for `health = { http = "/up" }`.
        (other, _) if key == "health" && matches!(&*other, Value::Text(text) if text.starts_with('/')) => {
            let mut inner = Table::default().with("http", other.clone());
            set_in(&mut inner, key, rest, value)?;
            *other = inner.into();
            Ok(())
        }
        // `backup = false` gives way to a setting of the backup.
        (other, _) if *other == Value::from(false) => {
            let mut inner = Table::default();
            set_in(&mut inner, key, rest, value)?;
            *other = inner.into();
            Ok(())
        }
        (other, _) => Err(format!("{key} is {other}, which has no keys: set {key} as a whole")),
    }
}

/// Returns whether the key was there.
pub(super) fn remove(top: &mut Table, path: &[String]) -> Result<bool, String> {
    remove_in(top, "", path)
}

fn remove_in(table: &mut Table, parent: &str, path: &[String]) -> Result<bool, String> {
    let [key, rest @ ..] = path else { return Ok(false) };
    if rest.is_empty() {
        let alias = alias_of(parent, key).and_then(|alias| table.remove(alias));
        return match table.remove(key).or(alias) {
            None if parent == "process" => Err(format!("the app has no process {key}")),
            removed => Ok(removed.is_some()),
        };
    }

    let naming = naming_key(parent, key);
    match table.0.iter_mut().find(|(name, _)| name == key).map(|(_, value)| value) {
        Some(Value::Table(inner)) => remove_in(inner, key, rest),
        Some(Value::List(items)) => {
            let (at, rest) =
                select(items, key, naming, rest)?.ok_or_else(|| no_element(items, key, naming))?;
            if rest.is_empty() {
                items.remove(at);
                return Ok(true);
            }
            match &mut items[at] {
                Value::Table(inner) => remove_in(inner, key, rest),
                _ => Ok(false),
            }
        }
        None if parent == "process" => Err(format!("the app has no process {key}")),
        None if naming.is_some() => Err(no_element(&[], key, naming)),
        _ => Ok(false),
    }
}

/// The key that names the elements of the list `key`. A process or a check may have such a name too.
fn naming_key(parent: &str, key: &str) -> Option<&'static str> {
    let is_list = match key {
        "volumes" | "sidecar" => !matches!(parent, "" | "process" | "env"),
        "action" => parent == "job",
        _ => parent.is_empty(),
    };
    LISTS.iter().find(|(list, _)| is_list && *list == key).map(|(_, naming)| *naming)
}

/// The keys of the same table that cannot be combined with `key`, and that it evidently replaces.
fn replaced_by(parent: &str, key: &str) -> Vec<&'static str> {
    match parent {
        "health" | "liveness" if CHECK_KEYS.contains(&key) => {
            CHECK_KEYS.into_iter().filter(|it| *it != key).collect()
        }
        "env" | "publish" | "process" => Vec::new(),
        _ if key != "count" && COUNT_KEYS.contains(&key) => vec!["count"],
        _ => alias_of(parent, key).into_iter().collect(),
    }
}

fn alias_of(parent: &str, key: &str) -> Option<&'static str> {
    let pair = ALIASES.iter().find(|pair| parent == "route" && pair.contains(&key))?;
    pair.iter().copied().find(|other| *other != key)
}

/// The index of the element that the start of `path` selects, by index or name, and the rest of the path.
fn select<'a>(
    items: &[Value],
    list: &str,
    naming: Option<&str>,
    path: &'a [String],
) -> Result<Option<(usize, &'a [String])>, String> {
    // A host has dots, so the longest name that fits is taken.
    for length in (1..=path.len()).rev() {
        let name = path[..length].join(".");
        let is_meant =
            |item: &Value| item.is_text(&name) || naming.is_some_and(|key| is_named(item, key, &name));
        match (0..items.len()).filter(|at| is_meant(&items[*at])).collect::<Vec<_>>()[..] {
            [] => {}
            [only] => return Ok(Some((only, &path[length..]))),
            ref several => {
                let choices: Vec<String> = several.iter().map(|at| format!("{list}.{at}")).collect();
                return Err(format!("{name} occurs more than once: choose {}", choices.join(" or ")));
            }
        }
    }

    Ok(match (path[0].parse::<usize>(), items) {
        (Ok(index), _) => (index < items.len()).then(|| (index, &path[1..])),
        // The only route or service needs no name.
        (Err(_), [only]) if is_key_of(list, &path[0]) && only.as_table().is_some() => Some((0, path)),
        (Err(_), _) => None,
    })
}

fn is_key_of(list: &str, key: &str) -> bool {
    match list {
        "route" => crate::manifest::route::ROUTE_KEYS.known.contains(&key),
        "tcp" => crate::manifest::networking::tcp::TCP_KEYS.known.contains(&key),
        _ => false,
    }
}

fn is_named(item: &Value, key: &str, name: &str) -> bool {
    item.as_table().and_then(|table| table.get(key)).is_some_and(|value| value.is_text(name))
}

/// Adds the element that `path` starts with: the next index, or a new name.
fn add_element<'a>(
    items: &mut Vec<Value>,
    list: &str,
    naming: Option<&str>,
    path: &'a [String],
) -> Result<(usize, &'a [String]), String> {
    let (element, rest) = match (path[0].parse::<usize>(), naming) {
        (Ok(index), _) if index == items.len() => (Table::default(), &path[1..]),
        (Err(_), _) if items.is_empty() && is_key_of(list, &path[0]) => (Table::default(), path),
        (Err(_), Some(key)) if list != "route" && path.len() > 1 && !is_key_of(list, &path[0]) => {
            (Table::default().with(key, path[0].as_str()), &path[1..])
        }
        _ => return Err(format!("{}; {list}.{} adds one", no_element(items, list, naming), items.len())),
    };
    items.push(element.into());
    Ok((items.len() - 1, rest))
}

fn no_element(items: &[Value], list: &str, naming: Option<&str>) -> String {
    let describe = |(at, item): (usize, &Value)| {
        let name = naming.and_then(|key| item.as_table()?.get(key));
        name.map_or_else(|| format!("{list}.{at}"), |name| format!("{list}.{name}"))
    };
    match items {
        [] => format!("there is no {list}"),
        _ => {
            format!("choose one of {}", items.iter().enumerate().map(describe).collect::<Vec<_>>().join(", "))
        }
    }
}
