//! A rank's program, as a state machine that commands and the program's events drive.

use std::time::Duration;

use muster_trainer::group::{
    Buffer, Command, Contact, Event, Exit, ExitKind, GroupProgram, ProgramStatus,
};
use muster_trainer::log_warning;

use super::copies::Copies;
use super::status::{CopyInfo, CopyKind, CopySet, LaunchId, Membership, ProgramState};
use crate::error::{RankError, rank_error};

/// The number of kills without a step in between after which the job fails.
const MAX_KILLS: u32 = 5;

/// The same limit for lost connections. It is higher, so that a kill that causes them is reported.
const MAX_LOST_PEERS: u32 = 8;

pub(super) struct Member {
    pub(super) program: Box<dyn GroupProgram>,
    pub(super) contact: Contact,
    pub(super) membership: Option<Membership>,
    pub(super) state: ProgramState,
    pub(super) copies: Copies,
    /// The number of steps in the program's state, if it has one.
    pub(super) step: Option<u64>,
    /// The time by which the running reduction must end.
    pub(super) reduce_deadline: Option<Duration>,
    /// The reason why the last reduction failed.
    pub(super) reduce_error: Option<String>,
    /// The copy that the program is writing. Its length is not known yet.
    saving: Option<(CopyInfo, Box<dyn Buffer>)>,
    /// Whether a program has changed its state while it was being copied in the background.
    pub(super) changes_state_early: bool,
    /// Whether the program is in an update whose mean gradient it has loaded from a copy.
    is_repeating_update: bool,
    /// Whether a program has failed in such an update.
    pub(super) needs_inner_loop: bool,
    /// The checkpoint file that the program is reading.
    pub(super) loading: Option<Box<dyn Buffer>>,
    in_first_group: bool,
    num_deaths: u32,
}

impl Member {
    pub(super) fn new(mut program: Box<dyn GroupProgram>) -> Result<Self, RankError> {
        Ok(Self {
            contact: program.new_contact().map_err(|error| rank_error(&error))?,
            program,
            membership: None,
            state: ProgramState::Absent,
            copies: Copies::default(),
            step: None,
            reduce_deadline: None,
            reduce_error: None,
            saving: None,
            changes_state_early: false,
            is_repeating_update: false,
            needs_inner_loop: false,
            loading: None,
            in_first_group: false,
            num_deaths: 0,
        })
    }

    /// Returns the program's membership if it belongs to `launch` and is waiting for a command.
    pub(super) fn idle_in(&self, launch: LaunchId) -> Option<Membership> {
        let is_idle = matches!(self.state, ProgramState::Idle(_));
        self.membership
            .filter(|own| is_idle && own.launch == launch)
    }

    /// Records which group is the first one, for the following commands.
    pub(super) fn set_first_group(&mut self, first: LaunchId) {
        self.in_first_group = self.membership.is_some_and(|own| own.launch == first);
    }

    pub(super) fn launch(
        &mut self,
        membership: Membership,
        members: &[Contact],
        in_first_group: bool,
    ) -> Result<(), RankError> {
        self.membership = Some(membership);
        self.state = ProgramState::Starting;
        self.is_repeating_update = false;
        let launched = self
            .program
            .launch(membership.position, members, in_first_group);
        launched.map_err(|error| rank_error(&error))
    }

    /// Sends a command if the program is idle in one of `groups`. `command` gets that group's index.
    pub(super) fn send_in(&mut self, groups: &[LaunchId], command: impl FnOnce(usize) -> Command) {
        if let Some(index) = groups
            .iter()
            .position(|launch| self.idle_in(*launch).is_some())
        {
            self.send(&command(index));
        }
    }

    /// Sends a command to an idle program.
    pub(super) fn send(&mut self, command: &Command) {
        let in_first_group = self.in_first_group;
        self.is_repeating_update = matches!(command, Command::Update { .. })
            && matches!(&self.state, ProgramState::Idle(status) if status.has_loaded_mean());
        self.state = match command {
            Command::Finish => ProgramState::Finishing { in_first_group },
            _ => ProgramState::Busy,
        };
        self.program.send(command, in_first_group);
    }

    /// Has the program write its copy in `set`, if it belongs to `launch` and the rank lacks it.
    pub(super) fn save(
        &mut self,
        launch: LaunchId,
        set: CopySet,
        in_background: bool,
    ) -> Result<(), RankError> {
        let (Some(own), ProgramState::Idle(status)) = (self.idle_in(launch), &self.state) else {
            return Ok(());
        };
        if self.saving.is_some() || self.copies.path(set, own.position).is_some() {
            return Ok(());
        }
        let info = CopyInfo {
            set,
            position: own.position,
            bytes: 0,
            trace: status.trace.clone(),
        };
        let buffer = self
            .copies
            .buffer(set.kind, own.position, &mut *self.program)?;
        let path = buffer.path();
        self.saving = Some((info, buffer));
        self.send(&match set.kind {
            CopyKind::State => Command::SaveState {
                path,
                in_background,
            },
            CopyKind::Mean => Command::SaveMean { path },
        });
        Ok(())
    }

    /// Stops waiting for the copy that the program is writing.
    pub(super) fn abandon_saving(&mut self) {
        self.saving = None;
    }

    /// Returns the set of the copy that the program is writing.
    pub(super) fn saving(&self) -> Option<CopySet> {
        let is_killed = self.state == ProgramState::Stopping;
        let (info, _) = self.saving.as_ref().filter(|_| !is_killed)?;
        Some(info.set)
    }

    pub(super) fn kill(&mut self) -> Result<(), RankError> {
        self.step = None;
        self.reduce_deadline = None;
        match self.state {
            ProgramState::Absent | ProgramState::Stopping => {}
            ProgramState::Exited(_) | ProgramState::Finished { .. } => self.reset()?,
            _ => {
                self.program.kill();
                self.state = ProgramState::Stopping;
            }
        }
        Ok(())
    }

    /// Prepares the next launch, with an unused store.
    pub(super) fn reset(&mut self) -> Result<(), RankError> {
        self.membership = None;
        self.state = ProgramState::Absent;
        self.contact = self
            .program
            .new_contact()
            .map_err(|error| rank_error(&error))?;
        Ok(())
    }

    pub(super) fn handle(&mut self, event: Event) -> Result<(), RankError> {
        match event {
            Event::Status(status) => {
                if matches!(self.state, ProgramState::Starting | ProgramState::Busy) {
                    self.on_status(status);
                }
            }
            // Another group may already have continued from the previous copies.
            Event::Saved(_) if self.state == ProgramState::Stopping => {}
            Event::Saved(Some(bytes)) => self.on_saved(bytes),
            // Only the previous copies can now give the state from before this step.
            Event::Saved(None) => {
                self.changes_state_early = true;
                self.kill()?;
            }
            Event::Exited(exit) => {
                self.saving = None;
                self.loading = None;
                self.reduce_deadline = None;
                match self.state {
                    ProgramState::Stopping => self.reset()?,
                    ProgramState::Finishing { in_first_group }
                        if exit.kind == ExitKind::Succeeded =>
                    {
                        self.state = ProgramState::Finished { in_first_group };
                    }
                    // A restart has not helped, and the rank has nothing to lose. Its replacement
                    // may get another device.
                    _ if exit.kind == ExitKind::DeviceError
                        && self.num_deaths > 0
                        && self.copies.list().is_empty() =>
                    {
                        return Err(RankError::Fault(exit.message));
                    }
                    _ => self.on_death(exit),
                }
            }
        }
        Ok(())
    }

    fn on_saved(&mut self, bytes: u64) {
        if let Some((info, buffer)) = self.saving.take() {
            self.copies.insert(CopyInfo { bytes, ..info }, buffer);
        }
    }

    fn on_status(&mut self, mut status: Box<ProgramStatus>) {
        if status.saved_bytes > 0 {
            self.on_saved(status.saved_bytes);
        }
        // A repeated update is no progress, because the program may die again right after it.
        if status.has_mean && status.update.is_some() {
            self.num_deaths = 0;
        }
        self.step = status.step;
        self.is_repeating_update = false;
        self.loading = None;
        self.reduce_deadline = None;
        self.reduce_error = status.error.take();
        self.state = ProgramState::Idle(status);
    }

    fn on_death(&mut self, mut exit: Exit) {
        self.num_deaths += 1;
        if exit.kind == ExitKind::Failed && self.is_repeating_update && !self.needs_inner_loop {
            log_warning!(
                Speed,
                "the update failed when it was repeated without its inner loop, so the whole step \
                 is computed again; after the inner loop, use run.means instead of its variables"
            );
            self.needs_inner_loop = true;
            exit.kind = ExitKind::Killed;
        }
        let is_over_limit = match exit.kind {
            ExitKind::Killed | ExitKind::DeviceError => self.num_deaths >= MAX_KILLS,
            ExitKind::LostPeer => self.num_deaths >= MAX_LOST_PEERS,
            ExitKind::Failed | ExitKind::Succeeded => false,
        };
        if is_over_limit {
            exit.kind = ExitKind::Failed;
            exit.message = format!("{} (after {} attempts)", exit.message, self.num_deaths);
        } else if exit.kind == ExitKind::Succeeded {
            let message = match self.state {
                ProgramState::Starting => {
                    "the program exited without running a step; with --group-size, it must train \
                     in `for step in muster.Run(...).steps(...)`, or with a trainer and --adapt"
                }
                _ => {
                    "the program left its training loop; with --group-size, call run.stop() to end \
                     training early"
                }
            };
            exit.kind = ExitKind::Failed;
            exit.code = 1;
            exit.message = message.to_owned();
        }
        self.step = None;
        self.state = ProgramState::Exited(exit);
    }
}
