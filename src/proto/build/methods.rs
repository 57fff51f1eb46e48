//! Generates the constants of `rpc.rs`: a module for each service, and a constant for each method.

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
    code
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
