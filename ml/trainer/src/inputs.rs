//! Local copies of a job's inputs: its data, and a saved model from a bucket or from other
//! machines. Of a checkpoint, only the files that hold the model are copied.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use muster_cluster::error_chain;
use muster_cluster::job::is_url;
use muster_storage::local_copy;

use crate::checkpoint::{
    CheckpointError, Description, FileKind, FileRef, ParameterChoice, SavedModel, describe,
    descriptions,
};
use crate::recipe::Recipe;

/// The name of a model file in an archive. The archive of a job's folder has no such file.
pub const ARCHIVED_MODEL: &str = "model";

/// Downloads a job's data and pretrained model if they are URLs, and points `recipe` to the copies.
///
/// # Errors
/// Returns an error that names the URL if a download fails.
pub fn download_urls(recipe: &mut Recipe) -> io::Result<()> {
    recipe.data.source = local_data(&recipe.data.source)?;
    recipe.pretrained = recipe.pretrained.as_deref().map(local_model).transpose()?;
    Ok(())
}

/// Returns the local path of the data file or image folder at `location`. A URL is downloaded into
/// the cache, and a path is returned unchanged.
///
/// # Errors
/// Returns an error that names the URL if the download fails.
pub fn local_data(location: &Path) -> io::Result<PathBuf> {
    match location.to_str().filter(|text| is_url(text)) {
        Some(url) => local_copy::of_url(url),
        None => Ok(location.to_owned()),
    }
}

/// Returns the local path of the model file or job folder at `location`. A URL is downloaded into
/// the cache, and a path is returned unchanged.
///
/// # Errors
/// Returns an error that names the URL if it has no model, or if the download fails.
pub fn local_model(location: &Path) -> io::Result<PathBuf> {
    let Some(url) = location.to_str().filter(|text| is_url(text)) else {
        return Ok(location.to_owned());
    };
    if let Some(file) = local_copy::of_object(url)? {
        return Ok(file);
    }
    let store = muster_storage::open(url)?;
    let mut description = newest_in(url)?;
    loop {
        let copy = cache_model(&description, |file, into| {
            store.get(&file.name, into)?;
            Ok(())
        });
        // A running job may have deleted this checkpoint in the meantime; if so, retry.
        match copy.is_err().then(|| newest_in(url)) {
            Some(Ok(newest)) if newest != description => description = newest,
            _ => return copy,
        }
    }
}

/// Returns a folder in the cache from which [`SavedModel::open`] loads a checkpoint. Calls
/// `download` for each file that is needed, unless the folder exists.
///
/// # Errors
/// Returns an error if a download fails or is corrupt, or if the cache's disk is full.
pub fn cache_model(
    description: &Description,
    mut download: impl FnMut(&FileRef, &mut File) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let manifest = &description.manifest;
    let hashes: Vec<&str> = manifest.files.iter().map(|file| &*file.hash).collect();
    local_copy::get_or_create(&manifest.folder, &hashes.join(" "), |folder| {
        gather(description, folder, |file, path| {
            download(file, &mut File::create(path)?)
        })
    })
}

/// Creates `into` as a link to the model file at `path`, or as a folder with links to the newest
/// model in the job folder at `path`.
///
/// # Errors
/// Returns an error if the folder has no intact checkpoint, or `into` cannot be created.
pub fn link_model(path: &Path, into: &Path) -> io::Result<()> {
    if !path.is_dir() {
        return symlink(path, into);
    }
    gather(&newest_in(&path.to_string_lossy())?, into, |file, link| {
        symlink(path.join(&file.name), link)
    })
}

/// Returns the checkpoint that [`SavedModel::open`] would choose in a job's folder.
fn newest_in(location: &str) -> io::Result<Description> {
    let mut all = descriptions(location).map_err(to_io_error)?;
    all.pop().ok_or_else(|| {
        let message = format!(
            "{location}: no model file or checkpoint found; use a file written by `muster \
             export`, or the folder that `muster train` prints when it finishes"
        );
        io::Error::new(ErrorKind::NotFound, message)
    })
}

/// Converts an error, and keeps the kind of its cause.
fn to_io_error(error: CheckpointError) -> io::Error {
    let message = error_chain(&error);
    match error {
        CheckpointError::Io { source, .. } => io::Error::new(source.kind(), message),
        _ => io::Error::other(message),
    }
}

/// Creates `folder` with a checkpoint's description and model. `create` creates a file at a path.
fn gather(
    description: &Description,
    folder: &Path,
    mut create: impl FnMut(&FileRef, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut primary = Vec::new();
    let mut others = Vec::new();
    for file in &description.manifest.files {
        match FileKind::from_file_name(&file.name).filter(|_| !file.name.contains('/')) {
            Some(FileKind::Params | FileKind::Head | FileKind::Position(_)) => primary.push(file),
            Some(_) => others.push(file),
            None => {
                let message = format!("{:?} is not a checkpoint file", file.name);
                return Err(io::Error::new(ErrorKind::InvalidData, message));
            }
        }
    }
    fs::create_dir(folder)?;
    describe(folder, description).map_err(to_io_error)?;
    let mut add_and_verify = |files: Vec<&FileRef>| -> io::Result<_> {
        for file in files {
            create(file, &folder.join(&file.name))?;
        }
        Ok(SavedModel::open(folder, ParameterChoice::Best).map(drop))
    };
    // The other files hold the optimizer state. They are needed only if they also hold the best
    // parameters, or those of a partitioned model.
    if add_and_verify(primary)?.is_ok() {
        return Ok(());
    }
    add_and_verify(others)?.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}
