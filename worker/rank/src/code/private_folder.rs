//! Prepares a folder on this machine's own disk for each world that runs a program in it.

use std::io::{self, Read};
use std::path::PathBuf;

use muster_cluster::ids::{Generation, History};
use muster_program::snapshot::Index;
use muster_proto::{RankStart, v1};
use muster_rank_engine::RankError;

use super::earlier_outputs::Restore;
use super::work_folder::WorkFolder;
use super::{transfer_error, work_folder_error};
use crate::shared::Shared;

/// The folder in which a program runs, if only this machine has it.
pub(crate) struct PrivateFolder {
    pub(super) work: WorkFolder,
    pub(super) root: PathBuf,
    /// The submitted files.
    pub(super) index: Index,
    /// The id that ends the names of the job's folders. A local run has none, because its launcher
    /// collects the outputs.
    pub(super) folder_id: Option<String>,
}

impl PrivateFolder {
    /// Records that a world uses the folder, and gives a script the files of its earlier worlds.
    pub(crate) fn begin_world(
        &self,
        shared: &Shared,
        assignment: &v1::Assignment,
    ) -> Result<(), RankError> {
        let work = &self.work;
        let _lock = work
            .create_and_lock()
            .map_err(|error| work_folder_error(&error))?;
        // A standby's outputs are stored only if it becomes a rank.
        if let Some(folder_id) = self.folder_id.clone()
            && assignment.start() != RankStart::Standby
        {
            let usage = v1::WorkFolderUse {
                folder_suffix: folder_id,
                generation: assignment.generation,
            };
            let recorded = shared.files.use_work_folder(usage);
            recorded.map_err(|error| {
                transfer_error("cannot record the job's working directory", &error)
            })?;
        }
        if let Some(earlier) = &assignment.earlier_outputs {
            let fetch =
                |stored: &v1::StoredOutputs, file: &v1::FileRef| self.fetch(shared, stored, file);
            let restored = Restore::run(work, &self.root, &self.index, earlier, &fetch);
            restored.map_err(|error| {
                transfer_error("cannot get the files of the script's last run", &error)
            })?;
        }
        let recorded = work.record_world(
            History(assignment.history),
            Generation(assignment.generation),
        );
        let earlier = assignment.earlier_outputs.as_ref();
        let first_rank = earlier.map_or(assignment.rank, |it| it.first_rank);
        let numbers = [first_rank, assignment.rank];
        let recorded = recorded.and_then(|()| work.record_ranks(numbers, assignment.generation));
        recorded.map_err(|error| work_folder_error(&error))
    }

    fn fetch(
        &self,
        shared: &Shared,
        stored: &v1::StoredOutputs,
        file: &v1::FileRef,
    ) -> io::Result<Box<dyn Read>> {
        if !file.holders.is_empty() {
            return Ok(Box::new(shared.files.open(&file.name)?));
        }
        let mut copy = tempfile::tempfile_in(self.work.path())?;
        muster_storage::open(&stored.folder)?.get(&file.name, &mut copy)?;
        Ok(Box::new(copy))
    }
}
