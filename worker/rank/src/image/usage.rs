//! The jobs that have used each cached image. A cache entry has one file per job name, which holds
//! the name of that job's checkpoint folder. A lost record only leaves the image to be evicted later.

use std::fs;
use std::path::PathBuf;

use muster_cluster::state::{JobFiles, folder_name};
use muster_proto::v1;
use muster_storage::cache::{Cache, Entry, ListedEntry};
use muster_trainer::log_warning;

use super::pull::CACHE_KIND;

const JOBS_DIR: &str = "jobs";

pub(super) fn record(image: &Entry, assignment: &v1::Assignment) {
    // A replay has no folder.
    if assignment.checkpoint_folder.is_empty() {
        return;
    }
    let jobs = image.path().join(JOBS_DIR);
    let folder = folder_name(&assignment.checkpoint_folder);
    let written =
        fs::create_dir_all(&jobs).and_then(|()| fs::write(jobs.join(&assignment.job), folder));
    if let Err(error) = written {
        log_warning!(
            Service,
            "cannot record the job's image for muster du: {error}"
        );
    }
}

/// Returns a job's share of the images in this account's cache.
#[must_use]
pub fn image_bytes(job: &JobFiles) -> u64 {
    let Ok(cache) = Cache::for_user() else {
        return 0;
    };
    let shares = images_of(job, &cache).map(|image| image.bytes / num_jobs(&image).max(1));
    shares.sum()
}

/// Evicts the images of a removed job from this account's cache, unless another job has used them.
pub fn release_images(job: &JobFiles) {
    let Ok(cache) = Cache::for_user() else { return };
    for image in images_of(job, &cache) {
        if fs::remove_file(record_path(&image, job)).is_ok() && num_jobs(&image) == 0 {
            cache.remove_if_unused(CACHE_KIND, &image.key);
        }
    }
}

fn images_of(job: &JobFiles, cache: &Cache) -> impl Iterator<Item = ListedEntry> {
    cache.list(CACHE_KIND).into_iter().filter(move |image| {
        let folder = fs::read_to_string(record_path(image, job));
        folder.is_ok_and(|folder| job.folder_names().contains(folder.as_str()))
    })
}

fn record_path(image: &ListedEntry, job: &JobFiles) -> PathBuf {
    image.path.join(JOBS_DIR).join(job.job.as_str())
}

fn num_jobs(image: &ListedEntry) -> u64 {
    fs::read_dir(image.path.join(JOBS_DIR)).map_or(0, |jobs| jobs.count() as u64)
}
