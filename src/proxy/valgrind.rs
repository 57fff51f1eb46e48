//! The proxy alone, with nodectl's allocator, for `bench/instructions.py`. It is not shipped.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    nodectl_proxy::main()
}
