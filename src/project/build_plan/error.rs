//! The reasons that source has no plan. Each message names the choices, and the setting that selects one.

use crate::procfile::InvalidLine;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Procfile(#[from] InvalidLine),
    #[error("no official buildpack detects this app; {0}")]
    NoLanguage(String),
    #[error(
        "the source is a Hugo site, which has no official buildpack: run `hugo` and deploy the directory public, \
         or add a package.json with the dependency hugo-extended and the build script `hugo`; for a Go program, \
         use --buildpack heroku/go, or buildpack in [build] of a nodectl.toml"
    )]
    Hugo,
    #[error(
        "the source has {}, so its language is ambiguous: choose with --buildpack {}, or with buildpack in \
         [build] of a nodectl.toml; name several to apply them in that order",
        .files.join(" and "),
        .buildpacks.join(" or --buildpack ")
    )]
    AmbiguousLanguage { files: Vec<&'static str>, buildpacks: Vec<&'static str> },
    #[error("the document root is ambiguous: add a Procfile with `web: {}`", .0.join("` or `web: "))]
    AmbiguousRoot(Vec<String>),
    #[error(
        "the module has several programs, and its web server is ambiguous: add a Procfile with one of `web: {}`",
        .0.join("`, `web: ")
    )]
    AmbiguousProgram(Vec<String>),
    #[error(
        "the workspace has several apps: choose with workspace = \"{}\" in [build] of a nodectl.toml, or put \
         `web: COMMAND` into a Procfile",
        .0.join("\" or workspace = \"")
    )]
    AmbiguousMember(Vec<String>),
    #[error(
        "the workspace's app is {member}, but {file} may belong to a server that this would leave out: deploy that \
         server by its directory or its Dockerfile; to deploy {member}, set workspace = \"{member}\" in [build] of a \
         nodectl.toml"
    )]
    OmittedServer { member: String, file: String },
    #[error("the workspace has no member {name:?}: set workspace in [build] to one of {}", .members.join(", "))]
    UnknownMember { name: String, members: Vec<String> },
    #[error(
        "[build] has the key workspace, but neither package.json nor pnpm-workspace.yaml lists a member within two \
         directory levels; to build a directory by itself, name it with context instead"
    )]
    NoWorkspace,
    #[error(
        "the start script runs Nx's development server (projects: {}): build one app in the build script, and put \
         a line such as `web: node dist/apps/NAME/main.js` into a Procfile",
        .0.join(", ")
    )]
    NxServer(Vec<String>),
}
