//! Chooses the files with which a member's rank takes part in a [rescue](crate::control::Rescue).

use muster_trainer::checkpoint::FileKind;

use super::rank::GroupRank;
use super::status::{CopyKind, CopySet, ProgramState, Summary};
use crate::error::{RankError, rank_error};
use crate::process::Process;
use crate::process::task::Contents;

impl<P: Process> GroupRank<P> {
    /// Returns the newest copies of a state that this rank has not written yet. If they do not
    /// complete a checkpoint, the next attempt takes the ones before.
    pub(super) async fn contents_to_rescue(&mut self) -> Result<Option<Contents>, RankError> {
        self.copy_own_state().await?;
        let mut copies = self.member.copies.list();
        self.process.update(|control| {
            control.rescue_awaits_program =
                self.member.state == ProgramState::Busy && copies.is_empty();
            let committed_step = control.machine().snapshots().committed_step();
            copies.retain(|copy| {
                let kind = FileKind::Position(copy.position);
                copy.set.kind == CopyKind::State
                    && copy.set.step > committed_step
                    && !control.has_written(copy.set.step, copy.set.group_size, kind)
            });
        });
        let Some(newest) = copies.last() else {
            return Ok(None);
        };
        let mut files = Vec::new();
        for copy in copies.iter().filter(|copy| copy.set == newest.set) {
            let bytes = self.member.copies.read(copy.set, copy.position)?;
            files.push((FileKind::Position(copy.position), bytes));
        }
        let summary = Summary {
            step: newest.set.step,
            trace: newest.trace.clone(),
            ..Summary::default()
        };
        let part = summary.checkpoint_part(self.checkpoint_folder.clone(), newest.set.group_size);
        Ok(Some(Contents::Encoded { part, files }))
    }

    /// Has an idle program copy its state, and waits for that or for the next world. A busy program
    /// may be in a collective with a lost member, so it is left to a later attempt.
    async fn copy_own_state(&mut self) -> Result<(), RankError> {
        let member = &mut self.member;
        while let Some(event) = member.program.poll() {
            member.handle(event.map_err(|error| rank_error(&error))?)?;
        }
        let (Some(own), Some(step), ProgramState::Idle(_)) =
            (member.membership, member.step, &member.state)
        else {
            return Ok(());
        };
        let state = CopySet {
            step,
            group_size: own.group_size,
            kind: CopyKind::State,
        };
        member.save(own.launch, state, false)?;
        while member.state == ProgramState::Busy {
            let event = self.process.wait(|control| {
                let event = member.program.poll();
                let is_needed = control.assignment_after(0).is_some() || control.is_exit_ordered();
                (event.is_some() || is_needed).then_some(event)
            });
            let Some(event) = event.await else { break };
            member.handle(event.map_err(|error| rank_error(&error))?)?;
        }
        Ok(())
    }
}
