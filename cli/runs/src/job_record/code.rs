//! Unpacks the code that a job's program ran, which may have been edited since.

use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _};
use std::path::Path;

use muster_client::Client;
use muster_cluster::job::{JobSpec, keys};
use muster_program::snapshot::{
    self, ARCHIVE_INPUT, FILES_DIR, FileKind, INDEX_INPUT, Index, SharedSnapshot,
};
use muster_storage::{TemporaryFolder, archive};

use crate::input_record::InputRecord;

/// A program's code, in a directory that exists for as long as this value.
#[derive(Debug)]
pub struct Code {
    pub snapshot: SharedSnapshot,
    _root: TemporaryFolder,
}

impl Code {
    /// Reads an archive that a local run has saved. The `record` adds the code that the program has
    /// used, but that the search of its folder has missed.
    pub(super) fn read(
        spec: &JobSpec,
        archive: &Path,
        record: Option<&InputRecord>,
    ) -> io::Result<Self> {
        Self::unpack(spec, File::open(archive)?, record)
    }

    /// Downloads the snapshot that was submitted with a job.
    pub(super) async fn download(
        job: &str,
        spec: &JobSpec,
        client: &Client,
    ) -> io::Result<Option<Self>> {
        let Some(digest) = spec.input(ARCHIVE_INPUT).or(spec.input(INDEX_INPUT)) else {
            return Ok(None);
        };
        let mut file = tempfile::tempfile()?;
        let download = client.download_checkpoint_file(job, digest, &mut file);
        Box::pin(download).await.map_err(io::Error::other)?;
        file.rewind()?;
        if spec.input(ARCHIVE_INPUT).is_some() {
            return Self::unpack(spec, file, None).map(Some);
        }
        let index = serde_json::from_reader(BufReader::new(file))?;
        Self::install(spec, private_folder()?, index).map(Some)
    }

    fn unpack(spec: &JobSpec, file: File, record: Option<&InputRecord>) -> io::Result<Self> {
        let root = private_folder()?;
        let files = root.path().join(FILES_DIR);
        archive::unpack(BufReader::new(file), &files)?;
        for (name, copy) in record.into_iter().flat_map(InputRecord::project_copies) {
            // A fork's record inherits entries without their copies.
            if FileKind::of(name) != FileKind::Other && copy.is_file() {
                archive::create_dirs(&files, Path::new(name).parent().unwrap_or(Path::new("")))?;
                fs::copy(copy, files.join(name))?;
            }
        }
        let entries = archive::list(&files, |_| false)?;
        let names = entries.iter().filter(|(_, metadata)| metadata.is_file());
        let index = Index::of(&files, names.map(|(name, _)| name.as_path()))?;
        Self::install(spec, root, index)
    }

    fn install(spec: &JobSpec, root: TemporaryFolder, index: Index) -> io::Result<Self> {
        snapshot::install(root.path(), &index)?;
        let folder = spec.table().get(keys::program::FOLDER).unwrap_or_default();
        let snapshot = SharedSnapshot {
            root: root.path().to_owned(),
            folder: folder.into(),
            index,
        };
        Ok(Self {
            snapshot,
            _root: root,
        })
    }
}

/// Creates a temporary directory that other users cannot read.
pub(super) fn private_folder() -> io::Result<TemporaryFolder> {
    TemporaryFolder::new("muster-")
}
