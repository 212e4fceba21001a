//! A job's working directory on a machine that lacks the submitter's folder. It holds the submitted
//! files and the job's outputs. Unlike a cache, it is never deleted.

use std::env;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use muster_cluster::ids::JobName;
use muster_program::node::Node;
use muster_program::snapshot::{FileKind, Index, hash_file};
use muster_storage::archive;

/// The directory that contains a working directory and its bookkeeping.
pub(super) struct WorkFolder(PathBuf);

impl WorkFolder {
    /// Returns this account's directory for a job, which may not exist yet. `cluster` is the start
    /// of the cluster's id, in hex.
    pub(super) fn locate(job: &str, cluster: &str) -> io::Result<Self> {
        let job = JobName::new(job).map_err(io::Error::other)?;
        let scope = match Node::from_env().map_err(io::Error::other)? {
            // Each `muster run` may start a new cluster, and must find the files of the last one.
            Some(node) => {
                let folder = node.folder.as_os_str().as_encoded_bytes();
                blake3::hash(folder).to_hex()[..8].to_owned()
            }
            None => cluster.replace(|c: char| !c.is_ascii_hexdigit(), ""),
        };
        let variable = |name| env::var_os(name).filter(|path| !path.is_empty());
        let variable = |name| variable(name).map(PathBuf::from);
        let parent = variable("MUSTER_WORK")
            .or_else(|| variable("MUSTER_STATE"))
            .or_else(|| Some(variable("XDG_STATE_HOME")?.join("muster")))
            .or_else(|| Some(variable("HOME")?.join(".local/state/muster")))
            .ok_or_else(|| io::Error::other("HOME is not set"))?;
        // Several accounts may have the same `MUSTER_WORK`.
        let uid = rustix::process::geteuid().as_raw();
        let own = std::path::absolute(parent)?.join(format!("work-{uid}"));
        let folder = Self(own.join(format!("{job}-{scope}")));
        check_owner(&own)?;
        Ok(folder)
    }

    /// Returns the program's working directory.
    pub(super) fn files(&self) -> PathBuf {
        self.0.join("files")
    }

    /// Returns the files that came from the last snapshot.
    pub(super) fn submitted(&self) -> io::Result<Index> {
        match fs::read(self.0.join("submitted.json")) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Index::default()),
            Err(error) => Err(error),
        }
    }

    /// Installs the snapshot that is unpacked in `source`. Code always gets its submitted version.
    /// Another file is replaced only if it differs from the last snapshot's, since the job may have
    /// updated it. If both have changed, the job's version is kept under another name.
    pub(super) fn fill(&self, source: &Path, index: &Index) -> io::Result<()> {
        self.try_fill(source, index)
            .map_err(|error| with_path(&self.0, &error))
    }

    fn try_fill(&self, source: &Path, index: &Index) -> io::Result<()> {
        let (files, own) = (self.files(), self.0.parent().unwrap_or(&self.0));
        fs::create_dir_all(own.parent().unwrap_or(own))?;
        DirBuilder::new().recursive(true).mode(0o700).create(own)?;
        check_owner(own)?;
        fs::create_dir_all(&files)?;
        let lock = File::create(self.0.join("lock"))?;
        lock.lock()?;

        let previous = self.submitted()?;
        let mut kept = previous.clone();
        let is_new = kept != *index;
        let is_intact =
            |name: &str, hash: &str| hash_file(&files.join(name)).is_ok_and(|found| found == hash);
        if is_new {
            for (name, hash) in &kept.files {
                if !index.files.contains_key(name) && is_intact(name, hash) {
                    remove_with_empty_parents(&files, Path::new(name))?;
                }
            }
            kept.files.retain(|name, hash| {
                index.files.get(name) == Some(hash) && files.join(name).exists()
            });
            // After a crash, any file that is not listed is copied again.
            self.record(&kept)?;
            for (name, metadata) in archive::list(source, |_| false)? {
                if metadata.is_dir() {
                    let created = fs::create_dir_all(files.join(&name));
                    created.map_err(|error| with_path(&name, &error))?;
                }
            }
        }
        for (name, hash) in &index.files {
            if !kept.files.contains_key(name)
                || FileKind::of(name).is_code() && !is_intact(name, hash)
            {
                let path = files.join(name);
                if !FileKind::of(name).is_code()
                    && let Ok(found) = hash_file(&path)
                    && found != *hash
                    && previous.files.get(name) != Some(&found)
                {
                    let backup = format!("{name}.replaced-{}", &found[..8]);
                    let renamed = fs::rename(&path, files.join(&backup));
                    renamed.map_err(|error| with_path(name.as_ref(), &error))?;
                    tracing::warn!(
                        "the new snapshot replaces {name}, which the job has written; the job's \
                         version is kept as {backup}"
                    );
                }
                let copied = self.copy(&source.join(name), &path);
                copied.map_err(|error| with_path(name.as_ref(), &error))?;
            }
        }
        match is_new {
            true => self.record(index),
            false => Ok(()),
        }
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (partial, parent) = (self.0.join("partial"), to.parent().unwrap_or(to));
        fs::create_dir_all(parent)?;
        fs::copy(from, &partial)?;
        // Python would take the old bytecode for a file of the same size and second.
        let _ = fs::remove_dir_all(parent.join("__pycache__"));
        fs::rename(partial, to)
    }

    fn record(&self, index: &Index) -> io::Result<()> {
        let partial = self.0.join("partial.json");
        fs::write(&partial, serde_json::to_vec(index)?)?;
        File::open(&partial)?.sync_all()?;
        fs::rename(partial, self.0.join("submitted.json"))
    }
}

/// Refuses a directory that another user has prepared, since the job runs the code in it.
fn check_owner(folder: &Path) -> io::Result<()> {
    let owners = [0, rustix::process::geteuid().as_raw()];
    match folder.symlink_metadata() {
        Ok(metadata) if !owners.contains(&metadata.uid()) => Err(io::Error::other(format!(
            "{} belongs to another user",
            folder.display()
        ))),
        _ => Ok(()),
    }
}

fn remove_with_empty_parents(root: &Path, name: &Path) -> io::Result<()> {
    fs::remove_file(root.join(name))?;
    let parents = name.ancestors().skip(1);
    for parent in parents.filter(|parent| !parent.as_os_str().is_empty()) {
        let _ = fs::remove_dir_all(root.join(parent).join("__pycache__"));
        // This fails if the directory has other files.
        let _ = fs::remove_dir(root.join(parent));
    }
    Ok(())
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
