//! Compiles `proto/` with protox, a protobuf compiler in Rust: no protoc to install.
//! `schema` is a link to that directory, so that a packaged crate contains it.

use std::collections::BTreeSet;
use std::ops::Range;

#[path = "build/methods.rs"]
mod methods;
#[path = "build/policy.rs"]
mod policy;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schema");
    let mut files = Vec::new();
    for entry in std::fs::read_dir("schema/nodectl/v1")? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "proto") {
            files.push(path);
        }
    }

    files.sort();
    let mut compiler = protox::Compiler::new(["schema"])?;
    compiler.include_source_info(true).include_imports(true).open_files(&files)?;
    let pool = compiler.descriptor_pool();
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    std::fs::write(out.join("policy.rs"), policy::generate(&pool)?)?;

    // The options need no Rust types.
    let mut descriptors = compiler.file_descriptor_set();
    descriptors
        .file
        .retain(|file| file.package() == "nodectl.v1" && !file.name().ends_with("/options.proto"));

    // Values of secrets are overwritten after use, which shared bytes can't be.
    let secret: Vec<_> = policy::secret_messages(&pool).map(|name| format!(".nodectl.v1.{name}")).collect();
    let mut builder = tonic_prost_build::configure().btree_map(".").skip_debug(&secret);
    for file in &descriptors.file {
        let names = file.message_type.iter().map(|message| format!(".{}.{}", file.package(), message.name()));
        for message in names.filter(|name| !secret.contains(name)) {
            builder = builder.bytes(message);
        }
    }

    builder.compile_fds(descriptors.clone())?;

    let mut code = std::fs::read_to_string(out.join("nodectl.v1.rs"))?;
    let mut messages = BTreeSet::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let path = format!("\"/nodectl.v1.{}/{}\"", service.name(), method.name());
            let unexpected = || format!("tonic generated unexpected code for {path}");
            if method.client_streaming() || method.server_streaming() {
                continue;
            }

            // Sends the unary methods through `unary.rs`.
            rewrite_client(&mut code, &path).ok_or_else(unexpected)?;
            rewrite_server(&mut code, &path, service.name()).ok_or_else(unexpected)?;

            for (role, name) in [("request", method.input_type()), ("reply", method.output_type())] {
                messages.insert(format!("{role}_message!({});\n", name.trim_start_matches(".nodectl.v1.")));
            }
        }
    }

    std::fs::write(out.join("nodectl.v1.rs"), code)?;
    std::fs::write(out.join("unary_messages.rs"), String::from_iter(messages))?;
    std::fs::write(out.join("methods.rs"), methods::generate(&descriptors))?;
    Ok(())
}

/// Replaces the body of the client's method, which is the first code to name `path`.
fn rewrite_client(code: &mut String, path: &str) -> Option<()> {
    let function = code[..code.find(path)?].rfind("pub async fn ")?;
    let body = block_after(code, function)?;
    code[body.clone()].contains("self.inner.unary(").then_some(())?;

    let call = format!(
        "let request = crate::unary::RequestMessage::to_wire(request.into_request());
         crate::unary::ReplyMessage::from_wire(crate::unary::call(&mut self.inner, {path}, request).await)"
    );
    code.replace_range(body, &call);
    Some(())
}

/// Replaces the server's match arm for `path`.
fn rewrite_server(code: &mut String, path: &str, service: &str) -> Option<()> {
    let arm = block_after(code, code.find(&format!("{path} => {{"))?)?;
    let (method, _) = code[arm.clone()].split_once(&format!("<T as {service}>::"))?.1.split_once('(')?;

    let serve = format!(
        "let inner = self.inner.clone();
         let limits = crate::unary::Limits {{
             compression: (self.accept_compression_encodings, self.send_compression_encodings),
             message_bytes: (self.max_decoding_message_size, self.max_encoding_message_size),
         }};
         crate::unary::serve(limits, req, Box::new(move |request| Box::pin(async move {{
             let request = crate::unary::RequestMessage::from_wire(request)?;
             crate::unary::ReplyMessage::to_wire(<T as {service}>::{method}(&inner, request).await)
         }})))"
    );
    code.replace_range(arm, &serve);
    Some(())
}

/// The text between the first `{` after `start` and its `}`.
fn block_after(code: &str, start: usize) -> Option<Range<usize>> {
    let open = start + code[start..].find('{')?;
    let mut depth = 0;
    let length = code[open..].bytes().position(|byte| {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        depth == 0
    })?;
    Some(open + 1..open + length)
}
