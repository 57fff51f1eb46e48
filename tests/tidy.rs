//! Holds the code to ARCHITECTURE.md: the layers of crates, the names that pure crates may not use,
//! the place of `unsafe` and of outgoing connections, and a summary at the top of every file.

#[path = "support/skipped.rs"]
mod skipped;
#[path = "tidy/source.rs"]
mod source;

use source::{Names, names, tokens};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Decisions are pure here: no clock, no randomness, no IO, no order but that of the keys.
const PURE: [&str; 3] = ["model", "scheduler", "operations"];
/// Names that code in pure modules may not use, each with the reason.
const BANNED: [(&str, &str); 13] = [
    ("tokio", "decisions are not async: return an action, let the caller perform it"),
    ("await", "decisions are not async: return an action, let the caller perform it"),
    ("SystemTime", "time is an argument: see clock.rs"),
    ("Instant", "time is an argument: see clock.rs"),
    ("rand", "random values are arguments: see clock.rs"),
    ("HashMap", "its order differs from run to run: use BTreeMap"),
    ("HashSet", "its order differs from run to run: use BTreeSet"),
    ("std::fs", "no IO in pure modules"),
    ("std::process", "no IO in pure modules"),
    ("std::thread", "no threads in pure modules"),
    ("TcpStream", "no IO in pure modules"),
    ("TcpListener", "no IO in pure modules"),
    ("UdpSocket", "no IO in pure modules"),
];
/// The one module whose code may be unsafe.
const UNSAFE: &str = "runtime";

/// Dependencies that build only on Linux. The client may not use them, directly or through our crates.
const LINUX_ONLY: [&str; 4] = ["caps", "libcgroups", "libcontainer", "seccompiler"];

/// The crates that act on the cluster's settings, and the names with which code opens a connection.
const ACTING: [&str; 4] = ["api", "controller", "forge", "node"];
const CONNECTING: [&str; 4] = ["http_client", "TcpStream", "UdpSocket", "lettre"];
/// Their modules that open connections, each with the reason that a rehearsal changes nothing through it. See
/// `model::cluster::gate` before adding one.
const BEHIND_THE_GATE: [(&str, &str); 13] = [
    ("forge/client", "its loop does not run, and its requests check the gate"),
    ("forge/git", "it only fetches and serves"),
    ("api/oidc", "it only signs users in"),
    ("api/public/cluster/scrape", "it only reads the metrics of the cluster's own instances"),
    ("api/public/edits/dns", "it only reads the health of a proxy"),
    ("controller/acme", "its loop does not run"),
    ("controller/alert", "each delivery checks the gate"),
    ("controller/dns", "its loop does not run, and its requests check the gate"),
    ("node/devcluster", "it stays on this machine"),
    ("node/health/address", "it sends nothing"),
    ("node/logs", "the vault withholds the sinks' endpoints"),
    ("node/setup/enrol", "it sends nothing"),
    ("node/storage/jobs", "the store is read-only"),
];

// ---- The rules ----

/// The row of each crate in the picture below "## Crates", counted from the top. Text after `│` is prose.
fn layers(markdown: &str) -> BTreeMap<String, usize> {
    let section = markdown.split("## Crates").nth(1).expect("a section on crates");
    let picture = section.split("```").nth(1).expect("a picture");
    let rows = picture.lines().filter_map(|line| Some(line.split_once('│')?.0)).enumerate();
    rows.flat_map(|(row, names)| names.split_whitespace().map(move |name| (name.to_owned(), row))).collect()
}

/// A crate's dependencies, without those of its tests and its build script.
fn dependencies(name: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join("src").join(name).join("Cargo.toml")).expect("a manifest");
    let manifest: toml::Table = text.parse().expect("valid TOML");
    manifest["dependencies"].as_table().expect("a table").keys().cloned().collect()
}

fn banned_names(names: &Names) -> Vec<(usize, String)> {
    let mut wrong = Vec::new();
    for (at, token) in names.tokens.iter().enumerate() {
        let follows = |text: &str| names.tokens.get(at + 2).is_some_and(|next| next.text == text);
        for (banned, reason) in BANNED {
            let hit = match banned.split_once("::") {
                Some((first, second)) => token.text == first && follows(second),
                None => token.text == banned,
            };
            if hit {
                wrong.push((token.line, format!("{banned} in a pure module: {reason}")));
            }
        }
    }

    wrong
}

// ---- The sources ----

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn architecture() -> String {
    fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md is at the root")
}

/// The directories of `src/`.
fn crates() -> BTreeSet<String> {
    let entries = fs::read_dir(root().join("src")).expect("src is there");
    let directories = entries.map(|entry| entry.expect("an entry")).filter(|entry| entry.path().is_dir());
    directories.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a readable folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
    found.sort();
}

/// `src/scheduler/plan/mod.rs` is `["scheduler", "plan"]`.
fn module_of(path: &Path) -> Vec<String> {
    let inside = path.strip_prefix(root().join("src")).expect("below src").with_extension("");
    let mut module_path: Vec<String> =
        inside.iter().map(|part| part.to_string_lossy().into_owned()).collect();
    if module_path.last().is_some_and(|last| last == "mod" || last == "lib") {
        module_path.pop();
    }
    module_path
}

/// Each source with its module path and names; files that only tests compile are left out.
static SOURCES_WITH_NAMES: LazyLock<Vec<(PathBuf, Vec<String>, Names)>> = LazyLock::new(|| {
    let mut files = Vec::new();
    sources(&root().join("src"), &mut files);

    let mut tests: BTreeSet<Vec<String>> = BTreeSet::new();
    let mut all = Vec::new();
    for path in files {
        let module_path = module_of(&path);
        let source = fs::read_to_string(&path).expect("a readable source");
        let names = names(&source);
        tests.extend(
            names
                .test_modules
                .iter()
                .map(|name| module_path.iter().cloned().chain([name.clone()]).collect::<Vec<_>>()),
        );
        all.push((path, module_path, names));
    }

    all.retain(|(_, module_path, _)| !(1..=module_path.len()).any(|n| tests.contains(&module_path[..n])));
    all
});

fn report(wrong: Vec<(PathBuf, usize, String)>) {
    let lines: Vec<String> = wrong
        .iter()
        .map(|(path, line, what)| {
            format!("{}:{line}: {what}", path.strip_prefix(root()).unwrap_or(path).display())
        })
        .collect();
    assert!(lines.is_empty(), "see ARCHITECTURE.md:\n{}", lines.join("\n"));
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let layers = layers(&architecture());
    for name in crates() {
        for dependency in dependencies(&name).iter().filter_map(|name| name.strip_prefix("nodectl-")) {
            assert!(
                layers[dependency] > layers[&name],
                "{name} depends on {dependency}: see ARCHITECTURE.md"
            );
        }
    }
}

#[test]
fn architecture_describes_every_crate() {
    let (text, crates) = (architecture(), crates());
    assert_eq!(layers(&text).into_keys().collect::<BTreeSet<_>>(), crates);
    for name in &crates {
        assert!(text.contains(&format!("### `{name}`")), "ARCHITECTURE.md has no section on {name}");
    }
}

#[test]
fn client_depends_on_no_linux_only_crate() {
    let mut pending = vec!["cli".to_owned()];
    while let Some(name) = pending.pop() {
        for dependency in dependencies(&name) {
            assert!(!LINUX_ONLY.contains(&dependency.as_str()), "cli needs {dependency} through {name}");
            pending.extend(dependency.strip_prefix("nodectl-").map(str::to_owned));
        }
    }
}

/// `cargo install --git URL` refuses to choose between packages that have binaries.
#[test]
fn only_the_root_package_has_a_binary() {
    for name in crates() {
        let manifest = fs::read_to_string(root().join("src").join(&name).join("Cargo.toml")).unwrap();
        assert!(!manifest.contains("[[bin]]"), "{name} has a binary");
    }
}

#[test]
fn pure_modules_use_no_clock_randomness_or_io() {
    let mut wrong = Vec::new();
    for (path, module_path, names) in &*SOURCES_WITH_NAMES {
        if module_path.first().is_some_and(|module| PURE.contains(&module.as_str())) {
            wrong.extend(banned_names(names).into_iter().map(|(line, what)| (path.clone(), line, what)));
        }
    }
    report(wrong);
}

#[test]
fn connections_to_the_outside_are_behind_the_gate_of_rehearsals() {
    let mut wrong = Vec::new();
    for (path, module_path, names) in &*SOURCES_WITH_NAMES {
        let module = format!("{}/", module_path.join("/"));
        let is_in = |parent: &str| module.starts_with(&format!("{parent}/"));
        if !ACTING.into_iter().any(is_in) || BEHIND_THE_GATE.iter().any(|(listed, _)| is_in(listed)) {
            continue;
        }

        // Other modules use `reqwest` only for its `Url`.
        let clients = names.tokens.windows(3).filter(|it| it[0].text == "reqwest" && it[2].text != "Url");
        let found = names.tokens.iter().filter(|token| CONNECTING.contains(&token.text.as_str()));
        let found = found.chain(clients.map(|it| &it[0]));
        let advice = "keep a rehearsal from acting through it, and list the module in BEHIND_THE_GATE";
        wrong.extend(found.map(|token| (path.clone(), token.line, format!("{}: {advice}", token.text))));
    }
    report(wrong);
}

#[test]
fn unsafe_code_is_confined_to_runtime() {
    let mut files = Vec::new();
    sources(&root().join("src"), &mut files);

    let mut wrong = Vec::new();
    for path in files.into_iter().filter(|path| module_of(path).first().is_none_or(|module| module != UNSAFE))
    {
        let source = fs::read_to_string(&path).expect("a readable source");
        if !source.contains("unsafe") {
            continue;
        }
        let found = tokens(&source).into_iter().filter(|token| token.text == "unsafe");
        wrong.extend(found.map(|token| (path.clone(), token.line, "unsafe outside runtime".to_owned())));
    }
    report(wrong);
}

#[test]
fn settings_are_read_through_their_record_types() {
    let (mut files, mut wrong) = (Vec::new(), Vec::new());
    sources(&root().join("src"), &mut files);
    for path in files {
        let source = fs::read_to_string(&path).expect("a readable source");
        let parses = |line: &str| line.contains(".json()") || line.contains(".json::<");
        let lines = source.lines().enumerate().filter(|(_, line)| parses(line) && !line.contains(".await"));
        let advice = "parses a setting: declare its type as in model/cluster/records.rs";
        wrong.extend(lines.map(|(index, _)| (path.clone(), index + 1, advice.to_owned())));
    }
    report(wrong);
}

/// The build uses protox, but the clients of others use protoc.
#[test]
fn protoc_compiles_the_proto_files() {
    let files = fs::read_dir(root().join("proto/nodectl/v1")).expect("a readable folder");
    let mut protoc = std::process::Command::new("protoc");
    protoc.arg("--proto_path").arg(root().join("proto")).arg("--descriptor_set_out=/dev/null");
    let Ok(output) = protoc.args(files.map(|file| file.expect("an entry").path())).output() else {
        return skipped::skipped("needs protoc");
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn every_file_has_a_module_doc_comment() {
    let mut files = Vec::new();
    sources(&root().join("src"), &mut files);
    sources(&root().join("tests"), &mut files);
    let says = |path: &PathBuf| fs::read_to_string(path).expect("a readable source").starts_with("//!");
    let silent = files.into_iter().filter(|path| !says(path));
    report(silent.map(|path| (path, 1, "does not start with `//!`".to_owned())).collect());
}

// ---- The checker itself ----

#[test]
fn test_code_is_left_out() {
    let found = names("#[cfg(test)]\nmod world;\n#[cfg(test)]\nmod tests { use tokio; }\nuse x;");
    assert_eq!(found.test_modules, ["world"]);
    assert_eq!(found.tokens.iter().map(|token| token.text.as_str()).collect::<Vec<_>>(), ["use", "x", ";"]);
}

#[test]
fn banned_names_are_ignored_in_comments_and_strings() {
    let hits = |source| banned_names(&names(source)).len();
    assert_eq!(hits("use std::collections::HashMap;"), 1);
    assert_eq!(hits("std::fs::read(path)"), 1);
    assert_eq!(hits("async fn f() { g().await }"), 1);
    assert_eq!(hits("// HashMap would not do\nlet operand = \"rand\"; use std::net::SocketAddr;"), 0);
}
