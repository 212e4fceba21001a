//! Access to the optional capabilities of a rank's trainer, for code that requires them.

use muster_trainer::resident::ResidentState;
use muster_trainer::{Partitionable, Program, ShardedState};

use crate::error::{RankError, not_partitionable};
use crate::process::Process;
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    pub(super) fn sharded_state(&self) -> Result<&dyn ShardedState, RankError> {
        self.trainer.as_sharded().ok_or_else(not_sharded)
    }

    pub(super) fn sharded_state_mut(&mut self) -> Result<&mut dyn ShardedState, RankError> {
        self.trainer.as_sharded_mut().ok_or_else(not_sharded)
    }

    pub(super) fn model(&self) -> Result<&dyn Partitionable, RankError> {
        self.trainer
            .as_partitionable()
            .ok_or_else(not_partitionable)
    }

    pub(super) fn model_mut(&mut self) -> Result<&mut dyn Partitionable, RankError> {
        self.trainer
            .as_partitionable_mut()
            .ok_or_else(not_partitionable)
    }

    /// Returns the program's interface. Call this only if the trainer is a program.
    pub(super) fn program(&mut self) -> &mut dyn Program {
        let program = self.trainer.as_program_mut();
        program.expect("the trainer is a program")
    }

    /// Returns the interface of a program that keeps its state on its device, if this is one.
    pub(super) fn as_resident(&mut self) -> Option<&mut dyn ResidentState> {
        self.trainer.as_program_mut()?.resident()
    }

    /// Like [`Self::as_resident`], for a world whose step mode is resident.
    pub(super) fn resident(&mut self) -> &mut dyn ResidentState {
        let program = self.as_resident();
        program.expect("the program keeps its state on its device")
    }
}

fn not_sharded() -> RankError {
    RankError::Failed("this program's optimizer state is not sharded".to_owned())
}
