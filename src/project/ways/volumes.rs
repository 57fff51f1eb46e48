//! Keeps an app's data when it moves to another way: within one app, a volume at the same path is the same volume. Pure.
//!
//! The volume keeps its name, and the record maps the file's name to it. A file that renames a volume of its own asks
//! for an empty one, as in Docker, so that is no move.

use super::Record;
use crate::compose::syntax::yaml::{entries, items};
use nodectl_model::manifest::image_volumes::anonymous_name;
use serde_json::Value;
use std::path::Path;

/// A volume at a path of an app.
#[derive(Clone, Debug)]
pub struct Mounted {
    pub app: String,
    pub name: String,
    pub path: String,
}

/// A volume that a release mounts, with the record of that release.
#[derive(Clone, Debug)]
pub struct MountedNow {
    pub volume: Mounted,
    pub record: Option<Record>,
}

impl Mounted {
    /// The named volumes of a converted manifest.
    pub(crate) fn of_manifest(app: &str, manifest: &Value) -> Vec<Self> {
        let read = |mount: &Value| {
            let name = mount["name"].as_str()?.to_owned();
            Some(Self { app: app.to_owned(), name, path: mount["path"].as_str()?.to_owned() })
        };
        let mounts = entries(&manifest["process"]).flat_map(|(_, process)| items(&process["volumes"]));
        mounts.filter_map(read).collect()
    }

    fn key(&self) -> String {
        format!("{}/{}", self.app, self.name)
    }

    fn has_place_of(&self, other: &Self) -> bool {
        self.app == other.app && Path::new(&self.path) == Path::new(&other.path)
    }
}

impl Record {
    /// Sets [`Self::volume_names`] for the volumes that the files declare.
    pub fn pair_volumes(&mut self, declared: &[Mounted], present: &[MountedNow]) {
        let pairs =
            declared.iter().filter_map(|it| Some((it.key(), self.predecessor(it, declared, present)?)));
        self.volume_names = pairs.collect();
    }

    /// A note for each of the `declared` volumes that has another name.
    pub fn volume_notes(&self, declared: &[Mounted]) -> Vec<String> {
        let note = |volume: &Mounted| {
            let Mounted { app, name, path } = volume;
            let kept = self.volume_names.get(&volume.key())?;
            Some(format!("{app}: the volume {name} at {path} is the existing volume {kept}, with its data"))
        };
        declared.iter().filter_map(note).collect()
    }

    /// The name of the volume that has the data of `wanted`, if that is another one.
    fn predecessor(&self, wanted: &Mounted, declared: &[Mounted], present: &[MountedNow]) -> Option<String> {
        let MountedNow { volume, record } = present.iter().find(|it| it.volume.has_place_of(wanted))?;
        let is_anonymous = volume.name == anonymous_name(&volume.path);

        // Processes may have separate volumes at one path.
        let is_ambiguous = declared.iter().any(|it| it.has_place_of(wanted) && it.name != wanted.name)
            || present.iter().any(|it| it.volume.has_place_of(wanted) && it.volume.name != volume.name);
        let exists = present.iter().any(|it| it.volume.key() == wanted.key());
        let is_claimed =
            declared.iter().any(|it| it.name == volume.name && (it.app == volume.app || !is_anonymous));
        if is_ambiguous || exists || is_claimed {
            return None;
        }

        let is_move = record.as_ref().is_none_or(|last| {
            last.recipe.files != self.recipe.files
                || last.volume_names.get(&wanted.key()) == Some(&volume.name)
        });
        (is_move || is_anonymous).then(|| volume.name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ways::Recipe;

    fn record(file: &str) -> Record {
        Record { recipe: Recipe { files: vec![file.to_owned()], ..Recipe::default() }, ..Record::default() }
    }

    fn volumes(text: &str) -> Vec<Mounted> {
        let pairs = text.split(' ').filter_map(|word| word.split_once(':'));
        pairs
            .map(|(name, path)| Mounted { app: "shop".into(), name: name.into(), path: path.into() })
            .collect()
    }

    fn deploy_fly(declared: &str, present: &str, last: Option<&Record>) -> Record {
        let present = volumes(present).into_iter().map(|volume| MountedNow { volume, record: last.cloned() });
        let mut next = record("fly.toml");
        next.pair_volumes(&volumes(declared), &Vec::from_iter(present));
        next
    }

    #[test]
    fn a_volume_follows_its_path_to_another_way_but_not_through_a_rename() {
        let render = record("render.yaml");
        let fly = record("fly.toml");
        let moved = deploy_fly("new:/data", "old:/data", Some(&render));
        for (declared, present, last, expected) in [
            ("new:/data/", "old:/data", None, Some("old")),
            ("new:/data", "old:/data", Some(&render), Some("old")),
            ("new:/data", "old:/data", Some(&moved), Some("old")),
            ("new:/data", "anon-data:/data", Some(&fly), Some("anon-data")),
            ("new:/data", "old:/data", Some(&fly), None),
            ("newer:/data", "old:/data", Some(&moved), None),
            ("new:/other", "old:/data", None, None),
            ("new:/data old:/archive", "old:/data", None, None),
            ("new:/data", "old:/data new:/other", None, None),
            ("new:/data", "old:/data jobs:/data", None, None),
        ] {
            let names = deploy_fly(declared, present, last).volume_names;
            assert_eq!(names.values().next().map(String::as_str), expected, "{declared} after {present}");
        }
    }
}
