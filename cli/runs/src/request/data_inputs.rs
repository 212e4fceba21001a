//! Uploads a job's local data and pretrained model, so that workers without them can fetch them.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_client::Client;
use muster_cluster::job::is_url;
use muster_cluster::partition::format_bytes;
use muster_job::{InputFiles, keys};
use muster_storage::cache::Cache;
use muster_storage::is_network_file_system;

use super::JobRequest;
use crate::failure::Failure;
use crate::notice;

/// The default of `--max-data-size`.
const DEFAULT_MAX_BYTES: u64 = 1_000_000_000;

/// The job keys that name an input, each with the key of its content digest.
const KEYS: [(&str, &str); 2] = [
    (keys::data::SOURCE.path(), keys::built_in::DATA_DIGEST),
    (keys::model::FROM.path(), keys::built_in::MODEL_DIGEST),
];

/// The result of [`upload_one`] by path and content digest. The jobs of a sweep share their inputs.
type Results = BTreeMap<(String, String), Option<String>>;

fn results() -> MutexGuard<'static, Results> {
    static RESULTS: Mutex<Results> = Mutex::new(BTreeMap::new());
    RESULTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Uploads the inputs that workers may lack, and returns the digests of the uploads by job key.
pub(super) async fn upload(
    client: &Client,
    request: &JobRequest,
) -> Result<BTreeMap<String, String>, Failure> {
    let table = request.job.spec.table();
    let max_bytes = request.max_data_bytes.unwrap_or(DEFAULT_MAX_BYTES);
    let mut uploads = BTreeMap::new();
    for (key, digest_key) in KEYS {
        let Some((path, digest)) = table.get(key).zip(table.get(digest_key)) else {
            continue;
        };
        if is_url(path) || is_network_file_system(Path::new(path)) {
            continue;
        }
        let input = (path.to_owned(), digest.to_owned());
        let known = results().get(&input).cloned();
        let result = match known {
            Some(result) => result,
            None => upload_one(client, key, Path::new(path), digest, max_bytes).await?,
        };
        results().insert(input, result.clone());
        uploads.extend(result.map(|upload| (key.to_owned(), upload)));
    }
    Ok(uploads)
}

/// Uploads an input and returns the digest of the upload, or `None` if the input is too large.
async fn upload_one(
    client: &Client,
    key: &str,
    path: &Path,
    digest: &str,
    max_bytes: u64,
) -> Result<Option<String>, Failure> {
    let name = path.display();
    let files = match key {
        _ if key == keys::model::FROM.path() => Some(InputFiles::of_model(path)?),
        _ if path.is_dir() => Some(InputFiles::of_images(path)?),
        _ => None,
    };
    let bytes = match &files {
        Some(files) => files.bytes(),
        None => path.metadata()?.len(),
    };
    if bytes > max_bytes {
        notice::status(&format!(
            "not sending {name}: {} exceeds --max-data-size ({}), so the job runs only on workers \
             that have this path",
            format_bytes(bytes),
            format_bytes(max_bytes)
        ));
        return Ok(None);
    }
    let upload = match &files {
        Some(files) => {
            let archive = Cache::for_user()?.temporary_file()?;
            files.pack(&archive).map_err(|error| {
                Failure::failed(format!(
                    "could not write an archive of {name} to the cache folder: {error}"
                ))
            })?;
            let archive_path = PathBuf::from(format!("/proc/self/fd/{}", archive.as_raw_fd()));
            client.upload(&archive_path).await?
        }
        None => client.upload(path).await?,
    };
    if files.is_none() && upload.digest != digest {
        return Err(Failure::bad_input(format!(
            "{name} changed while the job was being submitted; wait until it is completely written"
        )));
    }
    if upload.was_sent {
        notice::status(&format!("sent {key} {name} ({})", format_bytes(bytes)));
    }
    Ok(Some(upload.digest))
}
