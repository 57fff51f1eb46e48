//! Recognizes the files of Kubernetes, in order to point to the manual. Nothing converts them.

use crate::listing::Listing;

pub const ADVICE: &str =
    "nodectl does not read Kubernetes files: write a nodectl.toml for each app, as docs/kubernetes.md shows";

/// The files of Kustomize and Helm, which need not declare a kind.
const MARKERS: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Chart.yaml"];
/// A directory with nothing else to deploy may still have thousands of YAML files.
const FILES_READ_MAX: usize = 20;

/// Goes by the lines of the text, since a Helm template is no valid YAML.
pub fn is_file(path: &str, text: &str) -> bool {
    let has_key = |key: &str| text.lines().any(|line| line.trim_start_matches('\u{feff}').starts_with(key));
    let name = path.rsplit('/').next().unwrap_or(path);
    !has_key("services:") && (MARKERS.contains(&name) || (has_key("apiVersion:") && has_key("kind:")))
}

pub fn is_directory(source: &Listing<'_>) -> bool {
    let yaml = source.paths().filter(|path| path.ends_with(".yaml") || path.ends_with(".yml"));
    yaml.take(FILES_READ_MAX).any(|path| is_file(path, &source.read(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: &str =
        "# The shop\r\n---\r\napiVersion: v1\r\nkind: Service\r\nmetadata: {name: {{ .Name }} }\r\n";

    #[test]
    fn objects_and_kustomizations_are_recognized_but_not_compose_files() {
        assert!(is_file("shop.yaml", SERVICE));
        assert!(is_file("base/kustomization.yaml", "resources: [shop.yaml]"));
        assert!(!is_file(
            "compose.yaml",
            "services:\n  web:\n    labels:\n      apiVersion: a\n      kind: b"
        ));
    }

    #[test]
    fn directory_of_objects_gets_the_advice() {
        let advice = crate::unmarked::advice(&Listing::of_texts(&[("shop.yaml", SERVICE)])).unwrap();
        assert!(advice.starts_with("found shop.yaml: nodectl does not read Kubernetes files"), "{advice}");
    }
}
