//! Generates a part of `rpc.rs`: a module for each service, a constant for each method, and `for_each_service!`.

use protox::prost_reflect::prost_types::FileDescriptorSet;

pub fn generate(descriptors: &FileDescriptorSet) -> String {
    let mut code = String::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        code += &format!("pub mod {} {{\n", snake_case(service.name()));
        for method in &service.method {
            code += &format!(
                "pub const {}: super::Method<{}, {}> = super::Method::new(\"{}/{}\");\n",
                snake_case(method.name()).to_uppercase(),
                message_type(method.input_type(), method.client_streaming()),
                message_type(method.output_type(), method.server_streaming()),
                service.name(),
                method.name(),
            );
        }
        code += "}\n";
    }
    code + &service_macro(descriptors)
}

fn service_macro(descriptors: &FileDescriptorSet) -> String {
    let mut calls = String::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        let name = service.name();
        calls += &format!("$callback!({name}, $crate::v1::{}_server::{name}Server<_>);\n", snake_case(name));
    }

    format!(
        "/// Calls the macro `callback` with the name and the server type of each service.
         #[macro_export]
         macro_rules! for_each_service {{ ($callback:ident) => {{ {calls} }} }}\n"
    )
}

fn message_type(name: &str, is_stream: bool) -> String {
    let path = name.replace(".nodectl.v1.", "crate::v1::");
    if is_stream { format!("super::Stream<{path}>") } else { path }
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
