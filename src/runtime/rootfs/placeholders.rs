//! Gives uploaded files their secret content. A release has only a placeholder for such a file, so the content
//! reaches the container's own layer or volume, and never the image store.

use crate::launch::{Mount, MountSource, MountedFile};
use nodectl_model::app::secret::{MOUNTED_PREFIX, placeholder};
use std::path::Path;
use std::{fs, io};

/// The secret files that may have a placeholder.
pub(super) fn secrets(mounts: &[Mount]) -> Vec<&MountedFile> {
    let mut secrets = Vec::new();
    for mount in mounts {
        if let MountSource::Files { files } = &mount.source {
            secrets.extend(files.iter().filter(|file| file.name.starts_with(MOUNTED_PREFIX)));
        }
    }
    secrets
}

/// Replaces the placeholders in a file or directory that no container uses yet. Follows no link below `path`.
pub(super) fn fill(path: &Path, secrets: &[&MountedFile]) -> io::Result<()> {
    if secrets.is_empty() {
        return Ok(());
    }

    let mut pending = vec![(path.to_owned(), fs::metadata(path)?)];
    while let Some((path, metadata)) = pending.pop() {
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                pending.push((entry.path(), entry.metadata()?));
            }
        }
        for secret in secrets.iter().filter(|_| metadata.is_file()) {
            let text = placeholder(&secret.name);
            if metadata.len() == text.len() as u64 && fs::read(&path)? == text.as_bytes() {
                let mut file = fs::File::options().write(true).truncate(true).open(&path)?;
                io::Write::write_all(&mut file, &secret.content)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced_but_not_through_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("upload")).unwrap();
        fs::write(path("upload/conf"), "${secret:a}").unwrap();
        fs::write(path("other"), "${secret:a}").unwrap();
        std::os::unix::fs::symlink("../other", path("upload/link")).unwrap();
        let secret = MountedFile { name: "a".into(), content: b"pw".to_vec().into(), mode: None, user: None };

        fill(&path("upload"), &[&secret]).unwrap();

        assert_eq!(fs::read_to_string(path("upload/conf")).unwrap(), "pw");
        assert_eq!(fs::read_to_string(path("other")).unwrap(), "${secret:a}");
    }
}
