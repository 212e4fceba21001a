//! Runs the audits requested by `train.audit_every`: another rank recomputes one shard of a
//! built-in model, or each shard of a program, and the step is applied only if the results agree.
//! [`crate::audit`] chooses the ranks and identifies the faulty ones.
//!
//! If a rank is faulty, the process group is closed with a report that names it. That rank's
//! gradients are discarded, and the next process group recomputes them.

mod built_in;
mod program;

use super::assignment::WorldPlan;
use crate::error::RankError;
use crate::machine::Cause;
use crate::process::Process;
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Closes the world with a report that names the faulty ranks.
    fn report_faulty(
        &self,
        suspects: Vec<u32>,
        shard: u32,
        step: u64,
        world: &WorldPlan,
    ) -> RankError {
        let names: Vec<String> = suspects.iter().map(u32::to_string).collect();
        let reason = format!(
            "the result of rank {} for shard {shard} of step {step} differs from that of \
             the other ranks",
            names.join(" and rank ")
        );
        let cause = Cause {
            reason,
            suspects,
            ..Cause::default()
        };
        self.machine(|machine| machine.close(world.plan.generation, cause));
        RankError::Closed
    }
}
