//! The outline of a Dockerfile: the facts that are needed before a build. The builder has the exact parser.

use crate::compose::syntax::interpolate::{self, Interpolator};
use crate::languages;
use crate::listing::{Listing, split};
use crate::source::normalize;
use nodectl_model::manifest::image_volumes::holds_data;
use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The ends of files that are only about a Dockerfile, or are its template.
const OTHER_EXTENSIONS: &str =
    "dockerignore erb go in j2 js json md py rb rs sh svg template tmpl tpl ts tt yaml yml";
/// Stands for the value of a variable that only the build knows.
const UNKNOWN: char = '*';
/// The builder takes no more.
const INSTRUCTIONS_MAX: usize = 2000;
/// An `ARG` that changes with the app's variables in `[build] secrets`, so that the steps after it run again.
pub const SECRETS_ARGUMENT: &str = "NODECTL_SECRETS_VERSION";
/// Begins the id of a build's secret that is the value of an `ARG`, as in `arg:API_URL`.
pub const ARGUMENT_PREFIX: &str = "arg:";
/// Enough to recognise a build context.
const COPIES_MAX: usize = 50;

pub struct Dockerfile {
    /// From the top of the source.
    pub path: String,
    instructions: Vec<Instruction>,
}

/// A source of `COPY` or `ADD` that the build context lacks.
#[derive(Debug, PartialEq)]
pub struct MissingFile {
    pub path: String,
    /// A build of the last stage fails without it, whatever its arguments.
    pub is_required: bool,
}

struct Instruction {
    /// In upper case.
    keyword: String,
    text: String,
    /// The words of `text`, with the defaults of its variables.
    words: Vec<String>,
}

/// Whether a file's name is that of a Dockerfile.
pub fn is_dockerfile(path: &str) -> bool {
    let name = split(path).1.to_lowercase();
    let words: Vec<&str> = name.split(['.', '-', '_']).collect();
    let is_keyword = |word: &str| ["dockerfile", "containerfile"].contains(&word);
    let is_other = |word: &str| OTHER_EXTENSIONS.split(' ').any(|extension| extension == word);
    words.last().is_some_and(|&last| is_keyword(last) || (is_keyword(words[0]) && !is_other(last)))
}

impl Dockerfile {
    pub fn parse(path: &str, text: &str) -> Self {
        let heredoc = Regex::new(r#"(?:^|\s)<<-?["']?([A-Za-z_]\w*)"#).expect("a constant pattern");
        let lines = text.lines().map(str::trim);
        let lines: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        let joined = lines.join("\n").replace("\\\n", " ").replace(" `\n", " ");

        let mut variables = Variables::default();
        let mut instructions = Vec::new();
        let mut lines = joined.lines();
        while let Some(line) = lines.next().filter(|_| instructions.len() < INSTRUCTIONS_MAX) {
            let Some((keyword, text)) = line.split_once(char::is_whitespace) else { continue };
            for found in heredoc.captures_iter(text) {
                lines.find(|line| *line == &found[1]);
            }
            instructions.push(variables.read(keyword.to_uppercase(), text.trim()));
        }
        Self { path: path.to_owned(), instructions }
    }

    /// The names of its `ARG`s, each with its default.
    pub fn arguments(&self) -> BTreeMap<String, String> {
        let mut arguments = BTreeMap::new();
        for word in self.all("ARG").flat_map(|it| &it.words) {
            let (name, default) = word.split_once('=').unwrap_or((word, ""));
            arguments.entry(name.to_owned()).or_insert_with(|| default.to_owned());
        }
        arguments
    }

    /// The names of its `ARG`s that get the commit's id. With a default such as `1.4.2`, `SOURCE_VERSION` is the version
    /// of something else.
    pub fn revision_arguments(&self) -> Vec<String> {
        let is_version = |text: &str| {
            let is_number = text.trim_start_matches('v').starts_with(|c: char| c.is_ascii_digit());
            (is_number && text.contains(|c| c != '0')) || text == "latest" || text == "stable"
        };
        let mut arguments = self.arguments();
        arguments.retain(|name, default| {
            name == "NODECTL_REVISION" || (name == "SOURCE_VERSION" && !is_version(default))
        });
        arguments.into_keys().collect()
    }

    /// The sources that `context` lacks. Follows no links, since it may be a checkout on a server.
    pub fn missing_files(&self, context: &Path) -> Vec<MissingFile> {
        let image = self.image();
        let mut missing = Vec::new();
        for instruction in &self.instructions {
            for source in instruction.sources() {
                // A pattern may match nothing, but its directory should exist.
                let pattern_start = source.find([UNKNOWN, '?', '[']);
                let fixed = pattern_start.map_or(source.as_str(), |start| split(&source[..start]).0);
                if is_absent(context, fixed) {
                    // An argument cannot supply a directory that is written out.
                    let is_pattern = instruction.text.contains(['*', '?', '\\']) || source.contains('[');
                    let is_literal = !is_pattern && instruction.text.contains(fixed);
                    let is_in_image = image.iter().any(|it| std::ptr::eq(*it, instruction));
                    missing
                        .push(MissingFile { path: source.clone(), is_required: is_literal && is_in_image });
                }
            }
        }
        missing
    }

    pub(crate) fn ports(&self) -> Vec<u16> {
        let words = self.all("EXPOSE").flat_map(|it| &it.words);
        words.filter_map(|port| port.trim_end_matches("/tcp").parse().ok()).collect()
    }

    /// The paths of its own `VOLUME`s that hold data. Those of its base image are unknown.
    pub(crate) fn volumes(&self) -> Vec<String> {
        let words = self.image().into_iter().filter(|it| it.keyword == "VOLUME").flat_map(|it| &it.words);
        let paths = words.filter(|path| path.starts_with('/') && holds_data(path));
        paths.map(|path| path.trim_end_matches('/').to_owned()).collect()
    }

    /// An SQLite file that its variables or its command name, unless the build brings it, or it lies among the code.
    pub(crate) fn database_file(&self) -> Option<PathBuf> {
        let image = self.image();
        let words_of = |keywords: &'static [&str]| {
            image.iter().filter(move |it| keywords.contains(&it.keyword.as_str())).flat_map(|it| &it.words)
        };
        let paths = words_of(&["ENV", "CMD", "ENTRYPOINT"]).filter_map(|word| word.rsplit(['=', ':']).next());
        let mut paths = paths.map(|path| Path::new(path).components().collect::<PathBuf>());
        paths.find(|path| {
            let is_database =
                path.extension().is_some_and(|it| it == "db" || it == "sqlite" || it == "sqlite3");
            let directory = path.parent().filter(|it| it.has_root() && it.parent().is_some());
            let has_code = |directory: &Path| {
                words_of(&["COPY", "ADD"]).any(|word| Path::new(word) == path)
                    || self
                        .working_directory()
                        .is_some_and(|working| working.starts_with(directory) && self.copies_here())
            };
            is_database && directory.is_some_and(|it| holds_data(&it.to_string_lossy()) && !has_code(it))
        })
    }

    /// Whether a build from the top of the source copies anything from outside the file's own directory.
    pub(crate) fn copies_from_other_directories(&self) -> bool {
        let own = split(&self.path).0;
        let mut sources = self.instructions.iter().flat_map(Instruction::sources);
        sources.any(|source| !normalize(Path::new(source)).starts_with(own))
            || self.all("RUN").any(|it| it.text.contains("type=bind") || it.text.contains("target=."))
    }

    /// Whether it copies anything to a relative path.
    fn copies_here(&self) -> bool {
        let copies = self.image().into_iter().filter(|it| it.keyword == "COPY" || it.keyword == "ADD");
        copies.filter_map(|it| it.words.last()).any(|target| !target.starts_with('/'))
    }

    /// `None` if it depends on the base image.
    pub(crate) fn working_directory(&self) -> Option<PathBuf> {
        let changes = self.image().into_iter().filter(|it| it.keyword == "WORKDIR");
        let path: PathBuf = changes.filter_map(|it| it.words.first()).collect();
        (path.is_absolute() && !path.to_string_lossy().contains(UNKNOWN)).then_some(path)
    }

    pub(crate) fn base_image(&self) -> &str {
        self.image().first().copied().and_then(|from| from.operands().next()).map_or("", String::as_str)
    }

    pub(crate) fn command(&self) -> Option<String> {
        let last = self.all("CMD").last().or_else(|| self.all("ENTRYPOINT").last())?;
        Some(words_of(&last.text).join(" "))
    }

    /// Its last `CMD`, as a manifest has it: a list of arguments, or shell text.
    pub(crate) fn manifest_command(&self) -> Option<serde_json::Value> {
        let text = &self.all("CMD").last()?.text;
        Some(serde_json::from_str::<Vec<String>>(text).map_or_else(|_| text.as_str().into(), Into::into))
    }

    pub(crate) fn text(&self) -> String {
        self.instructions.iter().map(|it| it.text.as_str()).collect::<Vec<_>>().join("\n")
    }

    /// Its build context: the directory around it that has the most of the files that it copies. Among equals, that is
    /// the nearest one with a project file, or else one with a file that it runs, or else the top. It is empty
    /// or ends with a slash.
    pub(crate) fn context(&self, source: &Listing<'_>) -> &str {
        let copied: Vec<&String> =
            self.instructions.iter().flat_map(Instruction::sources).take(COPIES_MAX).collect();

        let rank = |directory: &&str| {
            let files = source.below(directory);
            let exists = |name: &str| {
                let start = name.trim_start_matches("./").trim_start_matches('/');
                let start = start.split(UNKNOWN).next().unwrap_or_default();
                start != "." && files.paths().any(|path| path.starts_with(start))
            };
            let is_project =
                files.paths().any(|path| !path.contains('/') && languages::of_file(path).is_some());
            let mut words = self.all("RUN").flat_map(|it| &it.words);
            let has_script = !is_project && words.any(|word| files.has(word.trim_start_matches("./")));
            let count = copied.iter().filter(|name| exists(name)).count();
            let is_fallback = !is_project && directory.is_empty();
            (count, is_project, has_script, is_fallback)
        };
        let directories = self.path.match_indices('/').map(|(slash, _)| &self.path[..=slash]);
        std::iter::once("").chain(directories).max_by_key(rank).unwrap_or_default()
    }

    fn all(&self, keyword: &'static str) -> impl Iterator<Item = &Instruction> {
        self.instructions.iter().filter(move |it| it.keyword == keyword)
    }

    /// The instructions of the last stage, after those of the stages that it starts from.
    fn image(&self) -> Vec<&Instruction> {
        let mut stages = Vec::new();
        let mut wanted: Option<&String> = None;
        for stage in self.instructions.chunk_by(|_, next| next.keyword != "FROM").rev() {
            let name = stage[0].operands().nth(2);
            if stages.is_empty() || name.zip(wanted).is_some_and(|(name, it)| name.eq_ignore_ascii_case(it)) {
                wanted = stage[0].operands().next();
                stages.push(stage);
            }
        }
        stages.into_iter().rev().flatten().collect()
    }
}

impl Instruction {
    /// The words after its flags.
    fn operands(&self) -> impl Iterator<Item = &String> {
        self.words.iter().skip_while(|word| word.starts_with("--"))
    }

    /// The paths that it copies from the build context.
    fn sources(&self) -> Vec<&String> {
        let is_copy = ["COPY", "ADD"].contains(&self.keyword.as_str());
        if !is_copy || self.words.iter().any(|word| word.starts_with("--from")) {
            return Vec::new();
        }
        let mut sources: Vec<&String> = self.operands().collect();
        sources.pop();
        sources.retain(|word| !word.contains(':') && !word.starts_with("<<"));
        sources
    }
}

/// The values that the `ARG` and `ENV` instructions so far have set.
#[derive(Default)]
struct Variables {
    values: BTreeMap<String, String>,
    interpolator: Interpolator,
}

impl Variables {
    fn read(&mut self, keyword: String, text: &str) -> Instruction {
        let words: Vec<String> = words_of(text).iter().map(|word| self.expand(word)).collect();
        match (keyword.as_str(), &words[..]) {
            ("ENV", [name, value]) if !name.contains('=') => {
                self.values.insert(name.clone(), value.clone());
            }
            ("ARG" | "ENV", _) => {
                let pairs = words.iter().filter_map(|word| word.split_once('='));
                self.values.extend(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
            }
            _ => {}
        }
        Instruction { keyword, text: text.to_owned(), words }
    }

    fn expand(&mut self, word: &str) -> String {
        let references = interpolate::references(word).into_iter();
        let with_default: BTreeSet<String> =
            references.filter(|it| it.operator == Some('-')).map(|it| it.name).collect();
        let lookup = |name: &str| {
            let unknown = || (!with_default.contains(name)).then(|| UNKNOWN.to_string());
            self.values.get(name).cloned().or_else(unknown)
        };
        self.interpolator.expand(word, &lookup).unwrap_or_else(|_| UNKNOWN.to_string())
    }
}

/// Splits shell text, or a JSON list that may follow flags.
fn words_of(text: &str) -> Vec<String> {
    let (flags, list) = text.split_at(text.find('[').unwrap_or(0));
    match serde_json::from_str::<Vec<String>>(list) {
        Ok(words) => flags.split_whitespace().map(str::to_owned).chain(words).collect(),
        Err(_) => shlex::split(text).unwrap_or_default(),
    }
}

/// A path that leads through a link counts as present.
fn is_absent(context: &Path, relative: &str) -> bool {
    let mut path = context.to_owned();
    for name in &normalize(Path::new(relative)) {
        path.push(name);
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_symlink() => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == std::io::ErrorKind::NotFound,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_and_ports_get_the_defaults_of_their_variables() {
        let text = "FROM a AS base\nENV HOME=/srv\nVOLUME $HOME/db /tmp\nWORKDIR $HOME\n\
                    FROM b AS build\nVOLUME /unrelated\n\
                    FROM base\nVOLUME [\"${FILES:-/files}/\"]\nWORKDIR app\nEXPOSE ${PORT:-3000}";
        let file = Dockerfile::parse("Dockerfile", text);
        assert_eq!(file.volumes(), ["/srv/db", "/files"]);
        assert_eq!(file.ports(), [3000]);
        assert_eq!(file.working_directory(), Some(PathBuf::from("/srv/app")));
        assert_eq!(file.base_image(), "a");
    }

    #[test]
    fn a_script_that_it_runs_decides_between_contexts_without_a_project_file() {
        for (steps, other, expected) in [
            ("RUN python make-data.py", "README", "seed/"),
            ("RUN python make-data.py", "worker/Worker.csproj", "seed/"),
            ("RUN true", "worker/Worker.csproj", ""),
            ("RUN true", "README", ""),
            ("RUN python make-data.py", "go.mod", ""),
        ] {
            let file = Dockerfile::parse("seed/Dockerfile", &format!("FROM base\nCOPY . .\n{steps}"));
            let files = [("seed/make-data.py", ""), (other, "")];
            assert_eq!(file.context(&Listing::of_texts(&files)), expected, "{steps}, {other}");
        }
    }

    #[test]
    fn only_a_literal_source_of_the_last_stage_is_required() {
        let context = tempfile::tempdir().unwrap();
        std::fs::write(context.path().join("go.mod"), "").unwrap();
        for (text, expected) in [
            ("COPY go.mod shop /srv/", Some(("shop", true))),
            ("COPY --chown=1:1 [\"my shop\", \"/srv/\"]", Some(("my shop", true))),
            ("COPY dist/shop_${TARGETARCH}/shop /shop", Some(("dist/shop_*/shop", true))),
            ("ARG JAR=target/*.jar\nCOPY ${JAR} /app.jar", Some(("target/*.jar", false))),
            ("ARG JAR=shop.jar\nCOPY $JAR /app.jar", Some(("shop.jar", false))),
            ("COPY shop /\nFROM other", Some(("shop", false))),
            ("COPY . ./go.mod yarn.lock* /srv/", None),
            ("COPY --from=build /shop /shop", None),
            ("ADD https://example.com/shop /shop", None),
            ("RUN psql <<EOF\nCOPY notes FROM stdin\nEOF\nCOPY <<EOF /a\ntext\nEOF", None),
        ] {
            let missing = Dockerfile::parse("", &format!("FROM base\n{text}")).missing_files(context.path());
            let expected = expected.map(|(path, is_required)| MissingFile { path: path.into(), is_required });
            assert_eq!(missing, Vec::from_iter(expected), "{text}");
        }
    }
}
