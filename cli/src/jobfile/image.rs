//! The options that run a job in a container image.

use clap::Args;
use muster_cluster::job::{JobSpec, keys};
use muster_program::container::{RUNTIME, has_runtime};
use muster_program::jobs::Mount;
use muster_program::launch::request::EnvironmentRequest;
use muster_storage::registry::ImageReference;

use crate::arguments::heading;
use crate::failure::Failure;

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct ImageOptions {
    /// Run in this container image, with Apptainer. It needs Python and PyTorch, but not Muster
    #[arg(long, value_name = "NAME[:TAG]", help_heading = heading::ENVIRONMENT)]
    image: Option<ImageReference>,
    /// Make a path of the machine available in the image; may be repeated. The working directory is
    /// always mounted
    #[arg(long, value_name = "PATH[:TARGET][:ro]", requires = "image", value_parser = parse_mount, help_heading = heading::ENVIRONMENT)]
    mount: Vec<Mount>,
}

impl ImageOptions {
    pub(crate) fn is_set(&self) -> bool {
        self.image.is_some()
    }

    /// Iterates over the paths of this machine that are mounted in the image.
    pub(crate) fn mounted_paths(&self) -> impl Iterator<Item = String> {
        self.mount.iter().map(|it| it.source.display().to_string())
    }

    /// Returns these options for another `muster run`.
    pub(crate) fn to_arguments(&self) -> Vec<String> {
        let image = self.image.iter().map(|image| format!("--image={image}"));
        let mounts = self.mount.iter().map(|mount| format!("--mount={mount}"));
        image.chain(mounts).collect()
    }

    /// Returns an environment that consists of the image, if there is one.
    pub(crate) fn to_environment(&self) -> EnvironmentRequest {
        EnvironmentRequest {
            image: self.image.as_ref().map(ImageReference::to_string),
            mounts: self.mount.clone(),
            ..EnvironmentRequest::default()
        }
    }
}

/// Refuses a local run that would wait forever for a worker with the container runtime.
pub(super) fn check_local_runtime(spec: &JobSpec) -> Result<(), Failure> {
    if spec.table().get(keys::program::IMAGE).is_none() || has_runtime() {
        return Ok(());
    }
    Err(Failure::bad_input(format!(
        "an image needs {RUNTIME} on the PATH; install it, e.g. with `conda install -c conda-forge \
         {RUNTIME}`, or on Ubuntu 24.04 and later from its .deb package"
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
