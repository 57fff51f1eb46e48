//! Checks how `tools/rustc-static` links a program.
#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::process::Command;

/// Prints the bytes that stay allocated after the first unwind.
const PROGRAM: &str = r#"
#[repr(C)]
struct Mallinfo([i32; 10]);
unsafe extern "C" {
    safe fn mallinfo() -> Mallinfo;
}
fn main() {
    // mallinfo(3): hblkhd and uordblks.
    let allocated = || mallinfo().0[4] + mallinfo().0[7];
    let before = allocated();
    assert!(std::panic::catch_unwind(|| std::panic::resume_unwind(Box::new(()))).is_err());
    print!("{}", allocated() - before);
}
"#;

#[test]
fn first_unwind_at_a_fixed_address_builds_no_index() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = directory.path().join("unwind");
    let source = program.with_extension("rs");
    std::fs::write(&source, PROGRAM).unwrap();
    let mut rustc = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tools/rustc-static"));
    rustc.args(["rustc", "-C", "relocation-model=static", "-o"]).arg(&program).arg(&source);
    assert!(rustc.status().unwrap().success());

    let output = Command::new(program).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    // libgcc's index takes 8 bytes for each function, and the program has more than a thousand.
    let allocated_bytes: i32 = String::from_utf8(output.stdout).unwrap().parse().unwrap();
    assert!(allocated_bytes < 4000, "{allocated_bytes} bytes");
}
