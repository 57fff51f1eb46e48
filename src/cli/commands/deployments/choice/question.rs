//! Lists the ways of a new app: as a question to a person, or as the refusal of a script.

use crate::failure::Failure;
use crate::output::{Tone, plain, say};
use crate::target::MANIFEST;
use nodectl_project::ways::{Caller, Way, Ways};
use std::io::{self, Write};

/// A connected repository keeps only the last lines of a failure.
pub(super) const CHOICES_MAX: usize = 9;

pub(super) struct Question<'a> {
    pub ways: &'a Ways,
    pub caller: &'a Caller,
}

impl<'a> Question<'a> {
    /// One line for each file whose data a plain build would lose, or that is no choice as it is.
    fn facts(&self) -> Vec<String> {
        let losses = self.ways.losses().into_iter();
        let mut lines: Vec<String> = losses
            .map(|(way, paths)| format!("{} declares data at {}", way.file, paths.join(", ")))
            .collect();
        for way in self.ways.all().filter(|way| !way.outline.is_for_development) {
            lines.extend(
                way.outline
                    .refusal
                    .iter()
                    .map(|it| format!("{} cannot be deployed as it is: {it}", way.file)),
            );
        }
        lines.iter().take(CHOICES_MAX).map(|line| plain(line)).collect()
    }

    /// Those for the whole source come first.
    fn choices(&self) -> Vec<&'a Way> {
        let mut choices: Vec<&Way> = self.ways.offered().collect();
        choices.sort_by_key(|way| way.is_partial);
        choices
            .into_iter()
            .enumerate()
            .filter(|(index, way)| *index < CHOICES_MAX || self.ways.is_plain(way))
            .map(|it| it.1)
            .collect()
    }

    pub fn ask(&self) -> anyhow::Result<&'a Way> {
        let choices = self.choices();
        self.facts().iter().for_each(|line| say(Tone::Warn, line));
        let mut stderr = io::stderr();
        writeln!(stderr, "the ways to deploy {}:", self.caller.app)?;
        for (way, number) in choices.iter().zip(1..) {
            writeln!(stderr, "  {number}. {}", plain(&way.description()))?;
            say(Tone::Dim, &format!("     {}", plain(&self.caller.instruction(way))));
        }
        write!(stderr, "which one? [1-{}] ", choices.len())?;

        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        let index = answer.trim().parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        index
            .and_then(|index| choices.get(index).copied())
            .ok_or_else(|| Failure::new("nothing was changed").into())
    }

    pub fn refusal(&self) -> Failure {
        let mut lines = vec!["nothing was changed; choose a way to deploy:".to_owned()];
        for way in self.choices() {
            lines.push(plain(&way.description()));
            lines.push(format!("  {}", plain(&self.caller.instruction(way))));
        }
        lines.push(match self.caller.is_server {
            true => format!(
                "--dir is a flag of `nodectl git remote` and `nodectl git repo set`, the end of the remote's URL \
                 (/{}.git/PATH), and the dashboard's Directory",
                self.caller.app
            ),
            false => format!("or choose the volumes yourself, with -v NAME:PATH or in {MANIFEST}"),
        });
        Failure::new(format!(
            "not deployed: a plain build would lose data at every restart\n{}",
            self.facts().join("\n")
        ))
        .hint(lines.join("\n"))
    }
}
