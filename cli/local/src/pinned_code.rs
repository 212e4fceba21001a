//! Keeps a local run on the code with which it started. Otherwise a process that restarts after an
//! edit would train other steps than the job has recorded.
//!
//! The copy is empty until the first step, so a program can still generate modules when it starts.

use std::fs;
use std::io::{self, BufReader};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use muster_cluster::job::JobSpec;
use muster_program::jobs::ProgramSpec;
use muster_program::node::Node;
use muster_program::snapshot::{self, FILES_DIR, FileKind, Index, hash_file};
use muster_storage::archive;

/// The folder in a job's directory that has the copy while the job runs.
const FOLDER: &str = "running-code";

/// A snapshot that the ranks of a local run use. Dropping it deletes it.
#[derive(Debug)]
pub(crate) struct PinnedCode {
    root: PathBuf,
}

impl PinnedCode {
    /// Creates an empty snapshot in a job's directory.
    pub(crate) fn create(folder: &Path) -> io::Result<Self> {
        let root = std::path::absolute(folder.join(FOLDER))?;
        // A run that was killed has left its own.
        drop(Self { root: root.clone() });
        fs::DirBuilder::new().mode(0o700).create(&root)?;
        let pinned = Self { root };
        fs::create_dir(pinned.root.join(FILES_DIR))?;
        snapshot::install(&pinned.root, &Index::default())?;
        Ok(pinned)
    }

    /// Returns the settings with which a program's ranks use the snapshot.
    pub(crate) fn add_to(&self, node: Option<Node>, spec: &JobSpec) -> Option<Node> {
        let program = ProgramSpec::from_table(spec.table()).ok()??;
        let node = node.unwrap_or_else(|| Node {
            command: program.command,
            folder: program.folder,
            ..Node::default()
        });
        Some(Node {
            snapshot: Some(self.root.clone()),
            ..node
        })
    }

    /// Adds the files of a saved archive that `program_folder` still has unchanged.
    pub(crate) fn fill(&self, saved: &Path, program_folder: &Path) -> io::Result<()> {
        let partial = self.root.join("partial");
        archive::unpack(BufReader::new(fs::File::open(saved)?), &partial)?;
        let mut index = Index::default();
        for (name, metadata) in archive::list(&partial, |_| false)? {
            if !metadata.is_file() {
                continue;
            }
            let hash = hash_file(&partial.join(&name))?;
            let text = name.display().to_string();
            if hash_file(&program_folder.join(&name)).ok().as_ref() != Some(&hash) {
                fs::remove_file(partial.join(&name))?;
            } else if FileKind::of(&text) == FileKind::Config {
                // With a script in the index, an edit to it could keep a rank from restarting.
                index.files.insert(text, hash);
            }
        }
        fs::rename(partial, self.root.join(FILES_DIR))?;
        snapshot::replace_index(&self.root, &index)
    }
}

impl Drop for PinnedCode {
    fn drop(&mut self) {
        muster_storage::deletion::delete_or_warn(&self.root);
    }
}
