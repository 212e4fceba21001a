//! The options that run a job in a container image.

use clap::Args;
use muster_cluster::job::JobSpec;
use muster_program::container::{RUNTIME, has_runtime};
use muster_program::jobs::{IMAGE_PATH, MOUNTS_PATH, Mount, quoted, string_array};
use muster_storage::registry::ImageReference;

use crate::failure::Failure;

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct ImageOptions {
    /// Run in this container image, with Apptainer. It needs Python and PyTorch, but not Muster
    #[arg(long, value_name = "NAME[:TAG]", conflicts_with = "requirements")]
    image: Option<ImageReference>,
    /// Make a path of the machine available in the image; may be repeated. The working directory is
    /// always mounted
    #[arg(long, value_name = "PATH[:TARGET][:ro]", requires = "image", value_parser = parse_mount)]
    mount: Vec<Mount>,
}

impl ImageOptions {
    pub(crate) fn is_set(&self) -> bool {
        self.image.is_some()
    }

    /// Returns the job's keys, with their values in TOML syntax.
    pub(crate) fn keys(&self) -> Vec<(&'static str, String)> {
        let mut keys = Vec::new();
        if let Some(image) = &self.image {
            keys.push((IMAGE_PATH, quoted(&image.to_string())));
        }
        if !self.mount.is_empty() {
            let mounts = Vec::from_iter(self.mount.iter().map(Mount::to_string));
            keys.push((MOUNTS_PATH, string_array(&mounts)));
        }
        keys
    }
}

/// Refuses a local run that would wait forever for a worker with the container runtime.
pub(super) fn check_local_runtime(spec: &JobSpec) -> Result<(), Failure> {
    if spec.table().get(IMAGE_PATH).is_none() || has_runtime() {
        return Ok(());
    }
    Err(Failure::bad_input(format!(
        "an image needs {RUNTIME} on the PATH; install it, e.g. with `conda install -c conda-forge \
         {RUNTIME}`"
    )))
}

/// Parses a mount whose source may be relative to the current directory.
fn parse_mount(text: &str) -> Result<Mount, String> {
    let (source, rest) = text.split_at(text.find(':').unwrap_or(text.len()));
    if source.is_empty() || source.starts_with('/') {
        return Ok(text.parse()?);
    }
    let source = std::fs::canonicalize(source).map_err(|error| error.to_string())?;
    Ok(format!("{}{rest}", source.display()).parse()?)
}
