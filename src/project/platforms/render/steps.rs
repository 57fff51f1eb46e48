//! Splits the build command of a Render service into steps, and recognizes those that buildpacks also perform, and
//! those that need the database.

use crate::listing::Listing;
use crate::platforms::join;

/// Text with one of these words or characters cannot be split at its line ends and operators.
const SHELL_KEYWORDS: [&str; 7] = ["case", "for", "function", "if", "trap", "until", "while"];
const SHELL_SYNTAX: [&str; 4] = ["<<", "(", "{ ", "`"];
/// They do not change the result, or buildpacks pass them too.
const HARMLESS_FLAGS: [&str; 13] = [
    "--frozen",
    "--frozen-lockfile",
    "--immutable",
    "--include=dev",
    "--locked",
    "--no-audit",
    "--no-cache-dir",
    "--no-fund",
    "--no-input",
    "--no-root",
    "--noinput",
    "--production=false",
    "--upgrade",
];

/// The steps, with those of the source's own scripts in place of their calls. `directory` has a final slash, or is empty.
pub(super) fn of(command: &str, directory: &str, source: &Listing<'_>) -> Vec<String> {
    let Some(steps) = split(command) else { return vec![command.to_owned()] };
    let mut expanded = Vec::new();
    let mut has_moved = false;
    for step in steps {
        has_moved |= step.starts_with("cd ");
        let script = script(&step, directory, source).filter(|_| !has_moved && !step.contains('='));
        let script = script.and_then(|text| split(&text));
        // A script's `cd` and variables end with it, and `$0` names it.
        match script.filter(|steps| !steps.iter().any(|it| it.contains("$0") || it.starts_with("cd "))) {
            Some(steps) => expanded.extend(steps),
            None => expanded.push(step),
        }
    }

    expanded.retain(|step| !step.starts_with("set ") && (!step.starts_with("echo ") || step.contains('>')));
    expanded
}

/// The text of the script that a step runs.
pub(super) fn script(step: &str, directory: &str, source: &Listing<'_>) -> Option<String> {
    let (["bash" | "sh", path] | [path]) = command_words(step)[..] else { return None };
    let path = join(directory, path).filter(|path| path.ends_with(".sh") && source.has(path))?;
    Some(source.read(&path))
}

/// The text of the script of `package.json` that a step runs.
pub(super) fn package_script(step: &str, directory: &str, source: &Listing<'_>) -> Option<String> {
    let (["npm" | "pnpm" | "yarn" | "bun", "run", name] | ["pnpm" | "yarn", name]) = command_words(step)[..]
    else {
        return None;
    };
    source.package(directory).script(name).map(str::to_owned)
}

/// Whether the language's buildpack does the same.
pub(super) fn is_standard(step: &str, runtime: &str) -> bool {
    let mut words = words(step);
    if words.starts_with(&["python", "-m"]) || words.starts_with(&["python3", "-m"]) {
        words.drain(..2);
    }
    words.retain(|word| !HARMLESS_FLAGS.contains(word));
    match (runtime, &words[..]) {
        (_, ["chmod", _, file]) => file.ends_with("build.sh"),
        ("node", ["yarn"] | ["corepack", "enable"]) => true,
        ("node", ["npm" | "pnpm" | "yarn", "install" | "i" | "ci" | "build"]) => true,
        ("node", ["npm" | "pnpm" | "yarn", "run", "build"]) => true,
        ("python", ["pip" | "pip3", "install", "-r", "requirements.txt"]) => true,
        ("python", ["pip" | "pip3", "install", rest @ ..]) => {
            rest.iter().all(|name| ["-U", "pip", "setuptools", "wheel"].contains(name))
        }
        ("python", ["poetry", "install"] | ["uv", "sync"]) => true,
        ("python", ["python" | "python3", "manage.py", "collectstatic"]) => true,
        ("ruby", ["bundle"] | ["bundle", "install"]) => true,
        ("ruby", [.., "assets:precompile" | "assets:clean"]) => true,
        _ => false,
    }
}

/// Whether any command of a script migrates or fills the database.
pub(super) fn script_uses_database(text: &str) -> bool {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let commands = lines.flat_map(|line| line.split(['&', ';'])).map(str::trim);
    commands.filter(|command| !command.starts_with("echo ")).any(uses_database)
}

/// Whether it migrates or fills the database.
pub(super) fn uses_database(step: &str) -> bool {
    let is_offline = ["build", "chmod", "cp", "generate", "install", "mkdir", "mv", "tsc"]
        .iter()
        .any(|word| words(step).contains(word));
    let tasks = [
        "migrate",
        "migration:run",
        "alembic upgrade",
        "db upgrade",
        "db push",
        "db:push",
        "db:prepare",
        "db:setup",
        "seed",
        "loaddata",
        "superuser",
        "createcachetable",
    ];
    !is_offline && tasks.iter().any(|task| step.contains(task))
}

/// `None` for shell text that is more than a sequence of commands.
fn split(text: &str) -> Option<Vec<String>> {
    let text = text.replace("\r\n", "\n").replace("\\\n", " ");
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let lines = lines
        .map(|line| if line.contains(['"', '\'']) { line } else { line.split(" #").next().unwrap_or(line) });
    let steps = lines.flat_map(|line| line.split("&&")).flat_map(|part| part.split(';')).map(str::trim);
    let steps: Vec<String> = steps.filter(|step| !step.is_empty()).map(str::to_owned).collect();

    let is_simple = |step: &String| {
        let is_message = step.starts_with("echo ") && !step.contains('$');
        shlex::split(step).is_some()
            && !step.ends_with(['|', '&'])
            && !step.starts_with("exit")
            && !words(step).first().is_some_and(|word| SHELL_KEYWORDS.contains(word))
            && (is_message || !SHELL_SYNTAX.iter().any(|syntax| step.contains(syntax)))
    };
    steps.iter().all(is_simple).then_some(steps)
}

/// The words without the assignments before them, such as `CI=1`.
fn command_words(step: &str) -> Vec<&str> {
    step.split_whitespace().skip_while(|word| word.contains('=')).collect()
}

fn words(step: &str) -> Vec<&str> {
    step.split_whitespace().collect()
}
