//! Chooses among the programs of a Go module without a Procfile. The buildpack lists them all, including tools
//! that must never run by themselves.

use super::{Plan, procfile};
use crate::executor::{Result, fail};
use nodectl_project::listing::Listing;
use std::collections::BTreeMap;

/// Shell text by process name.
type Lines = BTreeMap<String, String>;

const SERVER_NAMES: [&str; 6] = ["api", "app", "http", "serve", "server", "web"];

/// Whether the Procfile after the build is the Go buildpack's list of several programs.
pub(super) fn is_program_list(source: &Listing<'_>, built: &Lines) -> bool {
    source.has("go.mod")
        // Another buildpack may have copied one from a subdirectory.
        && !source.paths().any(|path| path.contains("Procfile"))
        && built.len() > 1
        && built.iter().all(|(name, line)| procfile::process_name(line).contains(name))
}

/// Returns `web`, and the programs that the manifest names or the app runs already.
pub(super) fn select(plan: &Plan, source: &Listing<'_>, programs: &Lines) -> Result<Lines> {
    let mut selected = programs.clone();
    selected.retain(|name, _| plan.declared.contains(name) || plan.current_processes.contains(name));

    let has_web = plan.declared.contains("web") || plan.current_processes.contains("web");
    let runs_only_others =
        !has_web && (!selected.is_empty() || (plan.has_commands && !plan.declared.is_empty()));
    if runs_only_others || plan.has_web_command {
        return Ok(selected);
    }

    let only = |is_match: &dyn Fn(&str) -> bool| {
        let mut matches = programs.iter().filter(|(name, _)| is_match(name));
        matches.next().filter(|_| matches.next().is_none()).map(|(_, line)| line)
    };
    let current = programs.values().find(|line| plan.current_web == Some(procfile::command(line)));
    let web = current
        .or_else(|| programs.get("web"))
        .or_else(|| only(&|name| SERVER_NAMES.contains(&name)))
        .or_else(|| only(&|name| listens(source, name)));
    let Some(web) = web else {
        fail!(
            "the module has several programs, and its web server is ambiguous: add a Procfile with one of {}",
            programs.values().map(|line| format!("`web: {line}`")).collect::<Vec<_>>().join(", ")
        );
    };

    selected.insert("web".to_owned(), web.clone());
    Ok(selected)
}

/// Whether the program's own package reads `PORT`, as a web process must.
fn listens(source: &Listing<'_>, name: &str) -> bool {
    // The program in the top directory has the module's name.
    let module = source.read("go.mod");
    let top = module.lines().find_map(|line| line.strip_prefix("module ")?.rsplit('/').next());
    let is_own = |path: &&str| {
        path.rsplit('/').nth(1).or(top).is_some_and(|directory| procfile::process_name(directory) == name)
    };

    let mut files = source.paths().filter(|path| path.ends_with(".go")).filter(is_own);
    files.any(|path| source.read(path).contains("\"PORT\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_web_server_and_named_programs_run() {
        let new = Plan::default();
        let names =
            |text: &str| text.split(' ').map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
        let serving = Plan {
            current_web: Some(procfile::command("bin/old")),
            current_processes: names("web"),
            ..Plan::default()
        };
        let workers = Plan { current_processes: names("mail"), ..Plan::default() };
        let declared = Plan { declared: names("web mail"), ..Plan::default() };
        let source = Listing::new(["cmd/shop/main.go".into()], |_| "os.Getenv(\"PORT\")".to_owned());

        for (plan, programs, expected) in [
            (&new, "release reset server", "web=bin/server"),
            (&new, "reset web", "web=bin/web"),
            (&new, "reset shop", "web=bin/shop"),
            (&new, "api server", "ambiguous"),
            (&new, "mail reset", "ambiguous"),
            (&serving, "old server", "web=bin/old"),
            (&workers, "mail server", "mail=bin/mail"),
            (&declared, "mail reset server", "mail=bin/mail web=bin/server"),
        ] {
            let lines = programs.split(' ').map(|name| (name.to_owned(), format!("bin/{name}"))).collect();
            let shown = select(plan, &source, &lines).map_or("ambiguous".to_owned(), |selected| {
                selected.iter().map(|(name, line)| format!("{name}={line}")).collect::<Vec<_>>().join(" ")
            });
            assert_eq!(shown, expected, "{programs}");
        }
    }
}
