//! Reads the Python files in a folder, for the build script and for debug builds.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

/// The text of each file, by its relative path.
pub(crate) type Files = BTreeMap<String, String>;

/// Returns the Python files in `folder` and its subfolders. Follows symbolic links.
pub(crate) fn read(folder: &Path) -> io::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        // Editors keep their locks and backups under hidden names.
        if name.starts_with('.') || name == "__pycache__" {
            continue;
        }
        if path.is_dir() {
            for (inner_name, text) in read(&path)? {
                files.insert(format!("{name}/{inner_name}"), text);
            }
        } else if name.ends_with(".py") || name == "py.typed" || name == "frameworks.json" {
            files.insert(name, fs::read_to_string(path)?);
        }
    }
    Ok(files)
}
