//! The state of a rescue, in which a rank that has lost its coordinator saves its state for the
//! run's next start (ADR 69). The rank's process detects the loss, and requests each attempt.

use muster_proto::v1;
use muster_trainer::checkpoint::FileKind;

use super::{ActivityKind, Control, Rescue};
use crate::machine::Cause;

impl<L> Control<L> {
    /// Whether the rank would wait forever without a coordinator, to exit or with unsaved steps.
    #[must_use]
    pub fn depends_on_coordinator(&self) -> bool {
        let is_waiting = self.is_idle || self.is_world_blocked();
        self.is_leaving() || is_waiting && !self.machine.is_state_committed()
    }

    /// Whether an open world is waiting for the addresses of its ranks, or for its successor.
    fn is_world_blocked(&self) -> bool {
        let machine = &self.machine;
        machine.is_open() && (machine.is_suspended() || self.peers(machine.generation()).is_none())
    }

    /// Records the progress of the rescue. An attempt closes a world that cannot continue.
    pub fn set_rescue(&mut self, rescue: Rescue) {
        self.rescue = rescue;
        if rescue == Rescue::Attempting && self.is_world_blocked() {
            let cause = Cause {
                reason: "the first node stopped responding".to_owned(),
                ..Cause::default()
            };
            self.machine.close(self.machine.generation(), cause);
        }
    }

    /// Whether the job's folder has the current state, although no coordinator has committed it.
    #[must_use]
    pub fn is_rescued(&self) -> bool {
        self.rescue == Rescue::Complete(self.machine.step())
    }

    /// Has the main task write its state, unless that task is in a world.
    pub fn request_rescue(&mut self) {
        if self.is_idle && self.rescue == Rescue::Attempting {
            self.rescue = Rescue::Requested;
        }
    }

    /// Wait condition: returns this rank's uncommitted files once it has stopped writing.
    #[must_use]
    pub fn poll_written(&self) -> Option<Vec<v1::CheckpointPart>> {
        (!self.is_writing && self.rescue != Rescue::Requested).then(|| self.written.clone())
    }

    /// Records a durable file.
    pub(crate) fn on_written(&mut self, part: v1::CheckpointPart) {
        if !self.written.contains(&part) {
            self.written.push(part);
        }
    }

    /// Whether this rank has written a file of the uncommitted checkpoint with `num_files` files.
    pub(crate) fn has_written(&self, step: u64, num_files: u32, kind: FileKind) -> bool {
        let parts = self.written.iter();
        let parts = parts.filter(|part| part.step == step && part.num_files == num_files);
        let mut files = parts.flat_map(|part| &part.file);
        files.any(|file| FileKind::from_file_name(&file.name) == Some(kind))
    }

    /// Whether a leaving rank without a coordinator is still finishing its step or saving it.
    pub(super) fn is_rescue_advancing(&self) -> bool {
        matches!(self.rescue, Rescue::Attempting | Rescue::Requested)
            || self.rescue_awaits_program
            || !self.is_idle && self.activity.kind != ActivityKind::Idle
    }
}
