//! The reasons that the files of a project cannot be read.

use std::io;

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("no working directory: {0}")]
    NoWorkingDirectory(io::Error),
    #[error("there is no compose.yaml or docker-compose.yml; name the file with -f")]
    NoFile,
    #[error("a Compose file cannot be read from standard input; save it first")]
    StandardInput,
    #[error("{0} is not a local file; download it and give its path")]
    RemoteFile(String),
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error(transparent)]
    NoBreakSpace(#[from] super::yaml::NoBreakSpace),
    #[error(transparent)]
    Yaml(#[from] super::yaml::ParseError),
    #[error("extends, include and env_file read more than {0} files")]
    TooManyFiles(usize),
    #[error("a project has at most {0} services")]
    TooManyServices(usize),
    #[error("{advice}", advice = crate::kubernetes::ADVICE)]
    Kubernetes,
    #[error("it has no services")]
    NoServices,
    #[error("it has no services without a profile; choose one with --profile")]
    NoActiveServices,
    #[error("include needs a path")]
    IncludeWithoutPath,
    #[error("include has a cycle")]
    IncludeCycle,
    #[error("it needs a service")]
    ExtendsWithoutService,
    #[error("there is no service {0}")]
    UnknownService(String),
    #[error("it has a cycle through {0}")]
    ExtendsCycle(String),
    /// A problem that a parser of `syntax`, or the check of a value, has described.
    #[error("{0}")]
    Invalid(String),
    /// `place` is a file or a key.
    #[error("{place}: {problem}")]
    At { place: String, problem: Box<LoadError> },
}

impl LoadError {
    pub fn at(self, place: String) -> Self {
        Self::At { place, problem: Box::new(self) }
    }
}

impl From<String> for LoadError {
    fn from(problem: String) -> Self {
        Self::Invalid(problem)
    }
}

impl From<&LoadError> for super::Error {
    fn from(error: &LoadError) -> Self {
        Self(error.to_string())
    }
}
