//! Finds the YAML and JSON files below the paths that a command was given.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use mesh::input::INPUT_FILES;

use crate::failure::{CliResult, OrFail};

/// The file extensions that are read from a directory. Other files are ignored.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// Lists the files under each path, sorted by name. An explicitly named file may have any extension.
pub(super) fn find_object_files(paths: &[PathBuf]) -> CliResult<Vec<PathBuf>> {
    find_files(paths, &EXTENSIONS)
}

pub(super) fn find_files(paths: &[PathBuf], extensions: &[&str]) -> CliResult<Vec<PathBuf>> {
    let mut files = Vec::new();
    for path in paths {
        let (mut pending, mut visited) = (vec![path.clone()], BTreeSet::new());
        while let Some(next) = pending.pop() {
            if next == Path::new("-") || !next.is_dir() {
                files.push(next);
                continue;
            }
            let unreadable = format!("cannot read {}", next.display());
            // Symbolic links can lead to the same directory twice, or form a cycle.
            if visited.insert(fs::canonicalize(&next).or_fail_with(&unreadable)?) {
                let entries =
                    list_directory_entries(&next, extensions, files.len() + pending.len()).or_fail_with(&unreadable)?;
                pending.extend(entries.into_iter().rev());
            }
        }
    }
    Ok(files)
}

/// Lists the subdirectories and object files of a directory. `before` is the number of files found so far, for the
/// limit.
fn list_directory_entries(directory: &Path, extensions: &[&str], before: usize) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let extension = path.extension().unwrap_or_default();
        let has_objects = extensions.iter().any(|known| extension.eq_ignore_ascii_case(known));
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        match fs::metadata(&path) {
            // Skip special files: opening a named pipe would block forever.
            Ok(metadata) if has_objects && !metadata.is_file() && !metadata.is_dir() => {
                return Err(io::Error::other(format!("{} is not a regular file", path.display())));
            }
            Ok(metadata) if !has_objects && !metadata.is_dir() => {}
            Err(_) if !has_objects && path.is_symlink() => {}
            _ => found.push(path),
        }
        INPUT_FILES.check(before + found.len())?;
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn each_object_file_is_listed_once_in_the_order_of_names() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::create_dir(root.join("b")).unwrap();
        for file in ["b/2.yaml", "a.yml", "c.json", "d.YAML", "README.md", ".old.yaml"] {
            fs::write(root.join(file), "").unwrap();
        }
        symlink(root, root.join("b/loop")).unwrap();
        symlink("b", root.join("link")).unwrap();
        symlink("missing", root.join("broken")).unwrap();
        let expected = ["a.yml", "b/2.yaml", "c.json", "d.YAML"].map(|file| root.join(file));
        assert_eq!(find_object_files(&[root.to_owned()]).unwrap(), expected);
        symlink("/dev/zero", root.join("zero.yaml")).unwrap();
        let failure = find_object_files(&[root.to_owned()]).unwrap_err().to_string();
        assert!(failure.contains("zero.yaml is not a regular file"), "{failure}");
    }
}
