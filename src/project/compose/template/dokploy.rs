//! Dokploy's format: a Compose file, and a `template.toml` with its variables, hosts and files.

use super::generate::{DIGITS, Generator, LOWER};
use super::hosts::Exposure;
use super::{Draft, File, PROJECT_DIR, parse_raw, references_in};
use crate::compose::interpolate::{Interpolator, Reference};
use crate::compose::yaml::{entries, items};
use crate::dotenv::Variables;
use crate::source::normalize;
use serde_json::{Value, json};
use std::path::Path;

const LENGTH_MAX: usize = 1024;
/// Each parses the file again.
const CORRECTIONS_MAX: usize = 200;
const NESTING_MAX: usize = 16;
const EXPANDED_BYTES_MAX: usize = 4 << 20;

/// Replaces `${VARIABLE}` and `${HELPER:ARGUMENT}`. Any other `${…}` stays, as it may belong to a script.
struct Renderer<'a> {
    definitions: &'a Value,
    /// Starts with the user's.
    values: Variables,
    generator: &'a mut Generator,
    /// The variables that are being rendered.
    open: Vec<String>,
    expanded_bytes: usize,
}

pub fn read(
    compose: &str,
    settings: &str,
    given: &Variables,
    generator: &mut Generator,
) -> Result<Draft, String> {
    let references = references_in(&parse_raw(compose)?);
    let mut draft = Draft { compose: compose.to_owned(), references, ..Draft::default() };
    apply(settings, given, generator, &mut draft).map_err(|problem| format!("template.toml: {problem}"))?;
    Ok(draft)
}

fn apply(
    settings: &str,
    given: &Variables,
    generator: &mut Generator,
    draft: &mut Draft,
) -> Result<(), String> {
    let settings = serde_json::to_value(parse(settings)?).map_err(|error| error.to_string())?;
    let (config, definitions) = (&settings["config"], &settings["variables"]);
    let mut renderer =
        Renderer { definitions, values: given.clone(), generator, open: Vec::new(), expanded_bytes: 0 };

    for (index, domain) in items(&config["domains"]).iter().enumerate() {
        draft.exposures.extend(renderer.exposure(index, domain)?);
    }

    let assignments = environment(config)?;
    let named = entries(definitions).map(|(name, value)| (name.to_owned(), plain(value)));
    for (name, text) in assignments.iter().cloned().chain(named) {
        let value = renderer.render(&text, &name)?;
        let Generator { secrets, hosts, .. } = &*renderer.generator;
        if secrets.iter().chain(hosts).any(|generated| value.contains(generated)) {
            draft.generated.insert(name.clone());
        }
        draft.references.insert(0, Reference { name, operator: Some('-'), operand: text });
    }
    for (name, text) in &assignments {
        draft.variables.insert(name.clone(), renderer.render(text, name)?);
    }
    draft.variables.extend(given.clone());
    expand_environment(&mut draft.variables, given);

    for mount in items(&config["mounts"]) {
        let Some(path) = mount["filePath"].as_str().filter(|path| !path.is_empty()) else { continue };
        let (path, content) = (renderer.render(path, "")?, renderer.render(&plain(&mount["content"]), path)?);
        let content = (!path.ends_with('/')).then_some(content);
        draft.files.push(File { path: Path::new("files").join(normalize(Path::new(&path))), content });
    }

    // It stands for all the variables, which then need no quoting.
    draft.files.push(File { path: Path::new(PROJECT_DIR).join(".env"), content: Some(String::new()) });
    Ok(())
}

/// Dokploy's TOML library also accepts unknown escapes in multi-line strings, which scripts have, and tables for a list
/// that was declared empty.
fn parse(text: &str) -> Result<toml::Table, String> {
    let is_empty_list = |line: &str| ["mounts=[]", "domains=[]"].contains(&line.replace(' ', "").as_str());
    let lines: Vec<&str> = text.lines().map(|line| if is_empty_list(line) { "" } else { line }).collect();
    let (mut text, mut corrections) = (lines.join("\n"), 0);
    loop {
        let error = match text.parse::<toml::Table>() {
            Ok(table) => return Ok(table),
            Err(error) => error,
        };

        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let is_escape = before.ends_with('\\') && before.matches(r#"""""#).count() % 2 == 1;
        if !is_escape || corrections == CORRECTIONS_MAX {
            return Err(error.to_string().trim_end().to_owned());
        }
        let at = before.len();
        text.insert(at, '\\');
        corrections += 1;
    }
}

/// `env` is a table, or a list of `NAME=VALUE` lines and tables. Written after a domain, TOML makes it part of that.
fn environment(config: &Value) -> Result<Vec<(String, String)>, String> {
    let mut assignments = Vec::new();
    for entry in
        std::iter::once(config).chain(items(&config["domains"])).flat_map(|table| items(&table["env"]))
    {
        assignments.extend(entries(entry).map(|(name, value)| (name.to_owned(), unquoted(&plain(value)))));

        let line = entry.as_str().unwrap_or_default().trim();
        if !line.is_empty() && !line.starts_with('#') {
            let (name, value) = line.split_once('=').unwrap_or((line, ""));
            if name.trim().contains(char::is_whitespace) {
                return Err(format!("config.env: expected NAME=VALUE, not {name:?}"));
            }
            assignments.push((name.trim().to_owned(), unquoted(value)));
        }
    }
    Ok(assignments)
}

/// Dokploy reads the values as lines of a `.env` file.
fn unquoted(value: &str) -> String {
    let value = value.trim();
    let inside = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    let uncommented =
        value.split_once(" #").filter(|_| !value.contains('\n')).map(|(start, _)| start.trim_end());
    inside('"').or(inside('\'')).or(uncommented).unwrap_or(value).to_owned()
}

/// Compose lets a line of `.env` refer to the others.
fn expand_environment(variables: &mut Variables, given: &Variables) {
    let (all, mut interpolator) = (variables.clone(), Interpolator::default());
    for (name, value) in variables.iter_mut().filter(|(name, _)| !given.contains_key(*name)) {
        let lookup = |other: &str| all.get(other).filter(|_| other != name).cloned();
        if (value.contains("${") || value.contains("$$"))
            && let Ok(expanded) = interpolator.expand(value, &lookup)
        {
            *value = expanded;
        }
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

impl Renderer<'_> {
    /// `None` for an empty table, which many templates have.
    fn exposure(&mut self, index: usize, domain: &Value) -> Result<Option<Exposure>, String> {
        if entries(domain).all(|(key, _)| key == "env") {
            return Ok(None);
        }

        let service = domain["serviceName"].as_str().ok_or("config.domains: a domain needs a serviceName")?;
        let port =
            self.render(&plain(&domain["port"]), "")?.trim().parse::<u16>().ok().filter(|port| *port != 0);
        let port = port.ok_or_else(|| format!("config.domains: {service} needs a port from 1 to 65535"))?;
        let host = match plain(&domain["host"]).as_str() {
            "" => self.generator.host(&format!("#{index}")),
            "${domain}" if self.definitions["domain"].is_null() => self.generator.host(&format!("#{index}")),
            host => self.render(host, "")?,
        };

        let path = format!("/{}", self.render(&plain(&domain["path"]), "")?.trim_matches(['/', '*']));
        Ok(Some(Exposure { service: service.trim().to_owned(), port: Some(port), host, path }))
    }

    /// `place` names the text, so that its helpers give the same values in the next deploy.
    fn render(&mut self, mut text: &str, place: &str) -> Result<String, String> {
        let (mut rendered, mut count) = (String::new(), 0);
        while let Some((before, (name, rest))) =
            text.split_once("${").and_then(|(before, after)| Some((before, after.split_once('}')?)))
        {
            let value = match self.variable(name)? {
                Some(value) => Some(value),
                None => {
                    count += 1;
                    self.helper(name, &format!("{place}#{count}"))?
                }
            };
            let value = value.unwrap_or_else(|| format!("${{{name}}}"));

            self.expanded_bytes += value.len();
            if self.expanded_bytes > EXPANDED_BYTES_MAX {
                return Err("variables expand to more than 4 MiB".into());
            }
            rendered.extend([before, &value]);
            text = rest;
        }
        Ok(rendered + text)
    }

    /// `None` within the variable's own definition, as in `password = "${password}"`.
    fn variable(&mut self, name: &str) -> Result<Option<String>, String> {
        if let Some(value) = self.values.get(name) {
            return Ok(Some(value.clone()));
        }
        let definitions = self.definitions;
        let Some(definition) = definitions.get(name).filter(|_| self.open.iter().all(|open| open != name))
        else {
            return Ok(None);
        };
        if self.open.len() == NESTING_MAX {
            return Err(format!("variables.{name}: variables are nested too deeply"));
        }

        self.open.push(name.to_owned());
        let value = self.render(&plain(definition), &format!("variables.{name}"))?;
        self.open.pop();
        self.values.insert(name.to_owned(), value.clone());
        Ok(Some(value))
    }

    fn helper(&mut self, call: &str, place: &str) -> Result<Option<String>, String> {
        let (name, argument) = call.split_once(':').unwrap_or((call, ""));
        let number = argument.parse::<usize>().ok().filter(|number| *number > 0);
        let length = |default: usize| match number.unwrap_or(default) {
            length @ ..=LENGTH_MAX => Ok(length),
            _ => Err(format!("${{{call}}}: the length is at most {LENGTH_MAX}")),
        };

        let generator = &mut *self.generator;
        let secret = match name {
            // A shell's default, as in `${password:-none}`.
            _ if argument.starts_with(['-', '?', '+']) => return Ok(None),
            "domain" => return Ok(Some(generator.host(if self.open.is_empty() { "#0" } else { place }))),
            "username" => return Ok(Some(generator.text(place, 12, &[LOWER]))),
            "email" => return Ok(Some(format!("{}@example.com", generator.text(place, 12, &[LOWER])))),
            "randomPort" => return Ok(Some(format!("2{}", generator.text(place, 4, &[DIGITS])))),
            "timestamp" | "timestampms" | "timestamps" => {
                let ms = if argument.is_empty() { generator.created_at_ms } else { unix_ms(argument)? };
                return Ok(Some(if name == "timestamps" { ms / 1000 } else { ms }.to_string()));
            }
            "password" => generator.text(place, length(16)?, &[LOWER, DIGITS]),
            "base64" => generator.base64(place, length(32)?),
            "hash" => generator.hex(place, length(8)?),
            "uuid" => generator.uuid(place),
            "jwt" if number.is_some() => generator.hex(place, 2 * length(0)?),
            // A token follows its key.
            "jwt" => {
                let token = self.token(argument, place)?;
                return Ok(Some(self.generator.secret(token)));
            }
            _ => return Ok(None),
        };
        Ok(Some(self.generator.lasting_secret(place, secret)))
    }

    /// `argument` is `[KEY[:CLAIMS]]`, and names variables.
    fn token(&mut self, argument: &str, place: &str) -> Result<String, String> {
        let (key, claims) = argument.split_once(':').unwrap_or((argument, ""));
        let key = match key {
            "" => self.generator.hex(place, 64),
            name => self.variable(name)?.unwrap_or_else(|| name.to_owned()),
        };

        let text =
            if claims.is_empty() { "{}".to_owned() } else { self.variable(claims)?.unwrap_or_default() };
        let parsed = serde_json::from_str::<Value>(&text).ok().filter(Value::is_object);
        let mut parsed = parsed.ok_or_else(|| format!("variables.{claims}: expected a JSON object"))?;
        if parsed["iss"].is_null() {
            parsed["iss"] = json!("dokploy");
        }
        Ok(self.generator.token(&key, parsed))
    }
}

fn unix_ms(text: &str) -> Result<u64, String> {
    let time = text.parse::<jiff::Timestamp>().or_else(|_| format!("{text}T00:00:00Z").parse());
    let ms = time.ok().and_then(|time| time.as_millisecond().try_into().ok());
    ms.ok_or_else(|| format!("{text:?} is not a time such as 2030-01-01T00:00:00Z"))
}
