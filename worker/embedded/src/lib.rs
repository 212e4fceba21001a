//! The Python files that the binary gives to programs. Each [`Folder`] is a subfolder of `python`.
//!
//! Every build embeds them. A debug build prefers the files in the checkout that it was built from,
//! so that editing Python does not recompile Rust. It warns if it has to use its embedded copy,
//! which may be older. A process reads each folder once, so a hash of the files matches what it
//! writes later.

mod source_files;

use std::path::Path;
use std::sync::OnceLock;
use std::{fs, io};

use source_files::Files;

/// The `muster` package. Its folder is a symbolic link, because an sdist moves `python/muster`.
pub static PACKAGE: Folder = Folder::new("package");
/// The package that each Python process of a program loads at its start. It is a link too.
pub static BOOT: Folder = Folder::new("boot");

/// The path and text of each file at the time of the build.
static EMBEDDED_FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// A folder of Python files.
#[derive(Debug)]
pub struct Folder {
    name: &'static str,
    files: OnceLock<Files>,
}

impl Folder {
    const fn new(name: &'static str) -> Self {
        Self {
            name,
            files: OnceLock::new(),
        }
    }

    /// Returns the text of each file, by its relative path.
    pub fn files(&self) -> &Files {
        self.files.get_or_init(|| match env!("CHECKOUT_SOURCES") {
            "" => self.embedded_files(),
            sources => self.current_files(Path::new(sources)),
        })
    }

    /// Writes the files into `destination`, and creates any missing folders.
    ///
    /// # Errors
    /// Returns an error if a file cannot be written.
    pub fn write(&self, destination: &Path) -> io::Result<()> {
        for (name, text) in self.files() {
            let file = destination.join(name);
            fs::create_dir_all(file.parent().unwrap_or(destination))?;
            fs::write(file, text)?;
        }
        Ok(())
    }

    fn current_files(&self, sources: &Path) -> Files {
        let folder = sources.join(self.name);
        let problem = match source_files::read(&folder) {
            Ok(files) if !files.is_empty() => return files,
            Ok(_) => "it has no Python files".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            "this debug build cannot read {} ({problem}), so it uses an embedded copy; if those \
             files have changed, run `cargo clean -p muster-embedded` and build again",
            folder.display()
        );
        self.embedded_files()
    }

    fn embedded_files(&self) -> Files {
        let prefix = format!("{}/", self.name);
        let mut files = Files::new();
        for &(path, text) in EMBEDDED_FILES {
            if let Some(name) = path.strip_prefix(&prefix) {
                files.insert(name.to_owned(), text.to_owned());
            }
        }
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_package_has_every_python_file_of_the_checkout() {
        let destination = tempfile::tempdir().unwrap();
        PACKAGE.write(destination.path()).unwrap();
        let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../python/muster");
        let written = source_files::read(destination.path()).unwrap();
        assert!(written == source_files::read(&package).unwrap());
        for name in ["__init__.py", "py.typed", "_adapter/__init__.py"] {
            assert!(written.contains_key(name), "{name}");
        }
    }

    #[test]
    fn checkout_replaces_the_embedded_files_without_its_clutter() {
        let sources = tempfile::tempdir().unwrap();
        let folder = sources.path().join("boot");
        fs::create_dir(&folder).unwrap();
        for name in ["new.py", "new.py~", "new.pyc"] {
            fs::write(folder.join(name), "edited").unwrap();
        }
        std::os::unix::fs::symlink("user@host.1", folder.join(".#new.py")).unwrap();
        let expected = Files::from([("new.py".to_owned(), "edited".to_owned())]);
        assert_eq!(BOOT.current_files(sources.path()), expected);
    }

    #[test]
    fn embedded_files_replace_a_missing_or_empty_folder() {
        let sources = tempfile::tempdir().unwrap();
        fs::create_dir(sources.path().join("boot")).unwrap();
        for (folder, name) in [(&PACKAGE, "__init__.py"), (&BOOT, "sitecustomize.py")] {
            assert!(folder.current_files(sources.path())[name].contains("import"));
        }
    }
}
