//! Pins the container image of a job, so that all of its ranks and restarts run the same one.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Mutex, PoisonError};

use muster_cluster::job::{Override, keys};
use muster_program::jobs::quoted;
use muster_storage::registry::{self, ImageReference};

use crate::error::Error;
use crate::file::JobFile;

/// The tags that this process has looked up. All jobs of an array or a sweep get the same digest.
static PINNED: Mutex<BTreeMap<ImageReference, ImageReference>> = Mutex::new(BTreeMap::new());

/// Replaces the tag in `program.image` with its digest. Validation reports an invalid name.
pub(crate) fn pin(file: &mut JobFile) -> Result<(), Error> {
    let Some(Ok(image)) = file.draft.text(keys::program::IMAGE).map(str::parse) else {
        return Ok(());
    };
    let pinned = quoted(&look_up(image)?.to_string());
    file.merge(&[Override::for_flag(
        keys::program::IMAGE.path(),
        keys::program::IMAGE,
        &pinned,
    )])
}

fn look_up(image: ImageReference) -> Result<ImageReference, Error> {
    if image.digest().is_some() {
        return Ok(image);
    }
    let mut known = PINNED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(pinned) = known.get(&image) {
        return Ok(pinned.clone());
    }
    let info = registry::inspect(&image).map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::HostUnreachable => {
                "; check the name, or skip the lookup with NAME@sha256:DIGEST"
            }
            // Apptainer also knows Docker's credential helpers.
            ErrorKind::PermissionDenied => {
                "; if a credential helper has your login, skip the lookup with NAME@sha256:DIGEST"
            }
            _ => "",
        };
        Error(format!("image {image}: {error}{advice}"))
    })?;
    known.insert(image, info.pinned.clone());
    Ok(info.pinned)
}
