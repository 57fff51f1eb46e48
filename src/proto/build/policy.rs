//! Part of the build script: checks the options of `options.proto`, and generates the tables of `policy.rs`.

use protox::prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    ReflectMessage, Value,
};

pub fn generate(pool: &DescriptorPool) -> Result<String, String> {
    let (mut services, mut public) = (String::new(), Vec::new());
    for service in pool.services() {
        services += &format!("({:?}, &[\n", service.name());
        for method in service.methods() {
            let context = |error| format!("{}: {error}; see options.proto", method.full_name());
            services += &method_entry(&method).map_err(context)?;
        }
        services += "]),\n";

        if service.methods().all(|method| option(&method.options(), "callers").is_none()) {
            public.push(service.full_name().to_owned());
        }
    }
    public.sort();
    public.extend(["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection"].map(str::to_owned));

    let mut code = format!(
        "static SERVICES: &[(&str, &[Method])] = &[{services}];
         /// The full names of the services that reflection and the JSON API offer.
         pub const PUBLIC_SERVICES: &[&str] = &{public:?};\n"
    );
    for name in secret_messages(pool) {
        code += &format!(
            "impl std::fmt::Debug for v1::{name} {{
                 fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {{ f.write_str({name:?}) }}
             }}\n"
        );
    }
    Ok(code)
}

/// The names of the messages with `holds_secret`.
pub fn secret_messages(pool: &DescriptorPool) -> impl Iterator<Item = String> {
    let secret = pool.all_messages().filter(|message| is_true(&message.options(), "holds_secret"));
    secret.map(|message| message.name().to_owned())
}

fn method_entry(method: &MethodDescriptor) -> Result<String, String> {
    let options = method.options();
    let value = |name| option(&options, name).map(|(kind, value)| variant(&kind, &value));
    let audit = option(&options, "audit").and_then(|(_, value)| value.as_message().cloned());
    let access = match (value("read_role"), value("write_role"), value("callers")) {
        (Some(role), None, None) => format!("Read(Role::{role})"),
        (None, Some(_), None) if audit.is_none() => {
            return Err("`write_role` needs the option `audit`".into());
        }
        (None, Some(role), None) => format!("Write(Role::{role})"),
        (None, None, Some(callers)) => format!("Internal(Callers::{callers})"),
        _ => return Err("give it one of the options `read_role`, `write_role` and `callers`".into()),
    };

    let audit = match audit {
        Some(audit) => format!("Some(&{})", audit_entry(&audit, &method.input())?),
        None => "None".to_owned(),
    };
    let (name, is_forwarded) = (method.name(), is_true(&options, "forwarded"));
    let is_unary = !method.is_client_streaming() && !method.is_server_streaming();
    Ok(format!(
        "Method {{ name: {name:?}, access: Access::{access}, is_forwarded: {is_forwarded}, \
         is_unary: {is_unary}, audit: {audit} }},\n"
    ))
}

fn audit_entry(audit: &DynamicMessage, request: &MessageDescriptor) -> Result<String, String> {
    let targets = ["app", "name", "whole_scope", "custom"].map(|name| audit.has_field_by_name(name));
    if !targets.contains(&true) || (targets[0] && targets[1]) {
        return Err("`audit` needs one target: `app`, `name` or `whole_scope`".into());
    }

    let mut code = "Audit { ".to_owned();
    for field in audit.descriptor().fields() {
        let has_default = field.name() == "tenant" && request.get_field_by_name("tenant").is_some();
        let value = match &*audit.get_field(&field) {
            Value::String(text) if text.is_empty() && has_default => template("{tenant}", request)?,
            Value::String(text) => template(text, request)?,
            Value::List(texts) => {
                let templates = texts.iter().filter_map(Value::as_str).map(|text| template(text, request));
                format!("&[{}]", templates.collect::<Result<Vec<_>, _>>()?.join(", "))
            }
            Value::Bool(is_set) => is_set.to_string(),
            effect => format!("Effect::{}", variant(&field.kind(), effect)),
        };
        code += &format!("{}: {value}, ", field.name());
    }
    Ok(code + "}")
}

fn template(mut text: &str, request: &MessageDescriptor) -> Result<String, String> {
    let mut pieces = Vec::new();
    while !text.is_empty() {
        if let Some(open) = text.strip_prefix('{') {
            let (inside, rest) = open.split_once('}').ok_or_else(|| format!("`{text}` lacks a `}}`"))?;
            pieces.push(placeholder(inside, request).map_err(|error| format!("`{{{inside}}}` {error}"))?);
            text = rest;
        } else {
            let (literal, rest) = text.split_at(text.find('{').unwrap_or(text.len()));
            pieces.push(format!("Piece::Text({literal:?})"));
            text = rest;
        }
    }
    Ok(format!("&[{}]", pieces.join(", ")))
}

fn placeholder(text: &str, request: &MessageDescriptor) -> Result<String, &'static str> {
    if let Some((word @ ("if" | "unless"), name)) = text.split_once(' ') {
        let (path, field) = resolve(name, request)?;
        if field.kind() != Kind::Bool {
            return Err("needs a bool");
        }
        return Ok(format!("Piece::Condition {{ path: &{path:?}, expected: {} }}", word == "if"));
    }

    let (name, filter) = text.split_once('|').unwrap_or((text, "none"));
    let (path, field) = resolve(name, request)?;
    let kind = match field.kind() {
        Kind::Message(entry) if field.is_map() && entry.map_entry_key_field().kind() == Kind::String => {
            "Keys".into()
        }
        _ if is_true(&field.options(), "sensitive") => return Err("is sensitive"),
        Kind::String if field.is_list() => "Texts".into(),
        _ if field.is_list() => return Err("is a list, but not of text"),
        Kind::String => "Text".into(),
        Kind::Uint32 | Kind::Uint64 if field.supports_presence() => "OptionalNumber".into(),
        Kind::Uint32 | Kind::Uint64 => "Number".into(),
        Kind::Bool if field.supports_presence() => "OptionalBool".into(),
        Kind::Enum(values) => {
            // `owner` for `TENANT_ROLE_OWNER`.
            let word = |name: &str| name.rsplit('_').next().unwrap_or_default().to_lowercase();
            let words = values.values().map(|value| (value.number(), word(value.name())));
            format!("Enum(&{:?})", words.filter(|(_, word)| word != "unknown").collect::<Vec<_>>())
        }
        _ => return Err("has a type that templates cannot show"),
    };
    Ok(format!(
        "Piece::Field {{ path: &{path:?}, kind: Kind::{kind}, filter: Filter::{} }}",
        camel_case(filter)
    ))
}

/// The numbers of the fields in a name such as `start.port`, and the last field.
fn resolve(name: &str, message: &MessageDescriptor) -> Result<(Vec<u32>, FieldDescriptor), &'static str> {
    let (first, rest) = name.split_once('.').unwrap_or((name, ""));
    let field = message.get_field_by_name(first).ok_or("is not a field of the request")?;
    // A request may encode several cases, of which the handler sees only the last.
    if field.containing_oneof().is_some_and(|oneof| !oneof.is_synthetic()) {
        return Err("is in a oneof, which needs `custom`");
    }
    if rest.is_empty() {
        return Ok((vec![field.number()], field));
    }

    let Kind::Message(inner) = field.kind() else { return Err("is not a field of the request") };
    let (mut path, last) = resolve(rest, &inner)?;
    path.insert(0, field.number());
    Ok((path, last))
}

fn option(options: &DynamicMessage, name: &str) -> Option<(Kind, Value)> {
    let (extension, value) = options.extensions().find(|(extension, _)| extension.name() == name)?;
    Some((extension.kind(), value.clone()))
}

fn is_true(options: &DynamicMessage, name: &str) -> bool {
    option(options, name).is_some_and(|(_, value)| value.as_bool() == Some(true))
}

/// `AppViewer` for the enum value `APP_VIEWER`.
fn variant(kind: &Kind, value: &Value) -> String {
    let known =
        kind.as_enum().zip(value.as_enum_number()).and_then(|(values, number)| values.get_value(number));
    known.map(|value| camel_case(value.name())).unwrap_or_default()
}

fn camel_case(name: &str) -> String {
    let words = name.split('_').filter_map(|word| word.split_at_checked(1));
    words.map(|(first, rest)| first.to_uppercase() + &rest.to_lowercase()).collect()
}
