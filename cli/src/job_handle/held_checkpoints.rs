//! Downloads checkpoints that a cluster keeps on its own machines into the user's cache.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use muster_cluster::ids::JobName;
use muster_cluster::state::Manifest;
use muster_proto::v1;
use muster_runs::replay::inputs::needs_download;
use muster_storage::cache::{Cache, Entry};

use super::JobHandle;
use crate::failure::Failure;

/// Writes the file of a checkpoint with this name.
type Download<'a> = dyn Fn(&v1::Manifest, &str, &mut File) -> io::Result<()> + 'a;

/// Returns a local folder with the model of a checkpoint.
pub(crate) fn model(job: &JobHandle, manifest: &v1::Manifest) -> Result<PathBuf, Failure> {
    let name = JobName::from_reference(&job.name)
        .ok_or_else(|| Failure::bad_input(format!("invalid job name {:?}", job.name)))?;
    with_downloads(job, |download| {
        let fetch = |file: &str, into: &mut File| download(manifest, file, into);
        Ok(muster_job::cache_checkpoint(
            name,
            manifest.clone().into(),
            fetch,
        )?)
    })
}

/// Points the manifests of a ledger to local copies of their files, where necessary. The copies
/// stay for as long as the returned entries.
pub(crate) fn localize(
    job: &JobHandle,
    ledger: &mut v1::LedgerReply,
) -> Result<Vec<Entry>, Failure> {
    let manifests = ledger.manifests.iter_mut();
    let manifests = manifests.filter(|manifest| needs_download(manifest));
    let entries = manifests.map(|manifest| {
        let key = Manifest::from(manifest.clone()).hash();
        let entry = with_downloads(job, |download| {
            let fill = |folder: &Path| {
                manifest.files.iter().try_for_each(|file| {
                    let name = Path::new(&file.name).file_name().unwrap_or_default();
                    download(manifest, &file.name, &mut File::create(folder.join(name))?)
                })
            };
            Ok(Cache::for_user()?.entry("checkpoint", &key, fill)?)
        })?;
        manifest.folder = entry.path().display().to_string();
        Ok(entry)
    });
    entries.collect()
}

/// Runs `work` on a thread with a runtime of its own, because callers may or may not be inside one.
fn with_downloads<T: Send>(
    job: &JobHandle,
    work: impl FnOnce(&Download<'_>) -> Result<T, Failure> + Send,
) -> Result<T, Failure> {
    let run = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build()?;
        let client = runtime.block_on(async { job.reconnect() })?;
        work(&|manifest, name, into| {
            let is_held = |file: &v1::FileRef| file.name == name && !file.holders.is_empty();
            if !manifest.files.iter().any(is_held) {
                let mut file = File::open(Path::new(&manifest.folder).join(name))?;
                return io::copy(&mut file, into).map(drop);
            }
            let download = client.download_checkpoint_file(&job.name, name, into);
            runtime
                .block_on(Box::pin(download))
                .map_err(io::Error::other)
        })
    };
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
