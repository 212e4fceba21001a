//! A job's input files that are not on this machine, and those that other machines may lack.
//!
//! The job keeps each input's URL or path. Only the code that reads an input sees its local copy.

use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};

use muster_cluster::ids::JobName;
use muster_cluster::job::Table;
use muster_cluster::state::{Manifest, Provenance};
use muster_storage::archive;
use muster_trainer::checkpoint::Description;
use muster_trainer::inputs;
use tempfile::TempDir;

use crate::error::Error;

/// Returns the local path of the data file or image folder at `location`. A URL is downloaded into
/// the cache, and a path is returned unchanged.
///
/// # Errors
/// Returns an error that names the URL if the download fails.
pub fn local_data(location: &Path) -> Result<PathBuf, Error> {
    inputs::local_data(location).map_err(Error::with_causes)
}

/// Returns a folder in the cache with the model of a checkpoint. Calls `download` for each file
/// that is needed, unless the folder exists. The folder is not evicted until the process exits.
///
/// # Errors
/// Returns an error if a download fails or is corrupt, or if the cache's disk is full.
pub fn cache_checkpoint(
    job: JobName,
    manifest: Manifest,
    mut download: impl FnMut(&str, &mut File) -> io::Result<()>,
) -> Result<PathBuf, Error> {
    // Loading a model needs only the manifest.
    let description = Description {
        job,
        settings: Table::default(),
        manifest,
        provenance: Provenance::default(),
    };
    let cached = inputs::cache_model(&description, |file, into| download(&file.name, into));
    cached.map_err(Error::with_causes)
}

/// The files of an input that is sent to a cluster as an archive.
#[derive(Debug)]
pub struct InputFiles {
    root: PathBuf,
    /// The files and folders, relative to `root`.
    names: Vec<PathBuf>,
    /// Owns `root` if that is a temporary folder of links.
    _links: Option<TempDir>,
}

impl InputFiles {
    /// Lists the images or Parquet files that a job reads in a folder.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be read.
    pub fn of_images(folder: &Path) -> Result<Self, Error> {
        Ok(Self {
            root: folder.to_owned(),
            names: muster_data::list_folder(folder)?,
            _links: None,
        })
    }

    /// Lists a model file, or the files of the newest model in a job's folder.
    ///
    /// # Errors
    /// Returns an error if there is no intact model at `path`.
    pub fn of_model(path: &Path) -> Result<Self, Error> {
        let list = || -> io::Result<Self> {
            let links = tempfile::tempdir()?;
            let model = links.path().join(inputs::ARCHIVED_MODEL);
            inputs::link_model(path, &model)?;
            let (root, names) = if model.is_dir() {
                let names = fs::read_dir(&model)?.map(|file| Ok(file?.file_name().into()));
                (model, names.collect::<io::Result<_>>()?)
            } else {
                (links.path().to_owned(), vec![inputs::ARCHIVED_MODEL.into()])
            };
            Ok(Self {
                root,
                names,
                _links: Some(links),
            })
        };
        list().map_err(|error| Error(format!("model.from: {error}")))
    }

    /// Returns the total size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let files = (self.names.iter()).filter_map(|name| self.root.join(name).metadata().ok());
        files
            .filter(fs::Metadata::is_file)
            .map(|file| file.len())
            .sum()
    }

    /// Writes the archive.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read, or `out` cannot be written.
    pub fn pack(&self, out: &File) -> io::Result<()> {
        archive::pack(&self.root, &self.names, BufWriter::new(out))
    }
}
