//! Formats the planner's decisions for the scenario files.

use std::collections::BTreeMap;

use muster_cluster::apply::{CommandResult, Effect};
use muster_cluster::device::Device;
use muster_cluster::ids::RankId;
use muster_cluster::job::GroupSpec;
use muster_cluster::segments::Holders;
use muster_cluster::state::{
    CatchUp, DeviceLocation, RankRecovery, RecoveryPlan, SuspectShards, World,
};

/// Formats the response to a user's command; `None` if it has nothing to report.
pub(super) fn describe_response(response: CommandResult) -> Option<String> {
    Some(match response {
        Ok(Effect::Registered) => return None,
        Ok(Effect::Queued { job, from }) => format!("{job} is queued, from step {from}"),
        Ok(Effect::AlreadyFinished { job, step }) => {
            format!("{job} has already finished at step {step}")
        }
        Ok(Effect::AlreadyRunning { job }) => format!("{job} is already running"),
        Ok(Effect::Stopping {
            job,
            is_stopped: true,
        }) => format!("{job} stops immediately"),
        Ok(Effect::Stopping { job, .. }) => format!("{job} stops at the next step boundary"),
        Ok(Effect::ManifestCommitted { job, step }) => {
            format!("{job} has a checkpoint at step {step}")
        }
        Ok(Effect::ManifestRejected { job, step }) => {
            format!("{job} drops its checkpoint at step {step}")
        }
        Ok(Effect::Suspended { job }) => format!("{job} is queued again"),
        Ok(Effect::Finished { job }) => format!("{job} has ended"),
        Ok(Effect::Scaled { job, max }) => format!("{job} is scaled to at most {max} ranks"),
        Ok(Effect::StateAbandoned { job }) => {
            format!("{job} stops waiting for unreachable ranks")
        }
        Ok(Effect::Drained {
            worker,
            is_draining,
        }) => {
            if is_draining {
                format!("{worker} is draining")
            } else {
                format!("{worker} is back in service")
            }
        }
        Ok(
            effect @ (Effect::WorldStarted { .. }
            | Effect::StandbyStarted
            | Effect::StandbyEnded
            | Effect::WorkerExcluded { .. }),
        ) => panic!("only the planner causes {effect:?}"),
        Err(refusal) => format!("refused: {refusal}"),
    })
}

/// Formats a world: its number, its first step, and each rank's logical shards.
pub(super) fn describe(world: &World) -> String {
    let World {
        history,
        generation,
        first_step,
        ranks,
        recovery,
        segments,
    } = world;
    let parts = recovery.iter().flat_map(|recovery| &recovery.parts);
    let mut parts = parts.map(part);
    let ranks = ranks.iter().map(|rank| {
        let part = parts.next().unwrap_or_default();
        let gpu_suffix = format_gpu(&rank.location);
        format!(
            "  {}{gpu_suffix} {}{part}",
            rank.location.worker, rank.shards
        )
    });
    let holders = match segments.as_slice() {
        [] => String::new(),
        segments => format!(
            "  {}",
            format_segments(ranks.len(), segments, recovery.as_ref())
        ),
    };
    let verb = match recovery {
        None => "from",
        Some(RecoveryPlan {
            evaluated: false, ..
        }) => "resumes at",
        Some(RecoveryPlan {
            evaluated: true, ..
        }) => "resumes, evaluated, at",
    };
    let ranks = ranks.collect::<String>();
    format!("{generation} {history} {verb} {first_step}:{ranks}{holders}")
}

/// Formats a world with each replica group in brackets.
pub(super) fn describe_groups(world: &World, groups: GroupSpec) -> String {
    let size = groups.size_in(world.ranks.len() as u32) as usize;
    let verb = if world.recovery.is_some() {
        "resumes at"
    } else {
        "from"
    };
    let mut text = format!(
        "{} {} {verb} {}:",
        world.generation, world.history, world.first_step
    );
    for group in world.ranks.chunks(size) {
        let members = group
            .iter()
            .map(|rank| format!("{}:{}", rank.location.worker, rank.process));
        let members = members.collect::<Vec<_>>().join(" ");
        text += &if group.len() == size {
            format!("  [{members}]")
        } else {
            format!("  idle {members}")
        };
    }
    text
}

/// Formats the number of optimizer state segments that each rank holds as owner and as shadow
/// (replica), and the transfers.
fn format_segments(size: usize, segments: &[Holders], recovery: Option<&RecoveryPlan>) -> String {
    let count = |rank: usize| {
        let is_owner = |holders: &&Holders| holders.owner.0 as usize == rank;
        let is_shadow = |holders: &&Holders| {
            holders
                .shadow
                .is_some_and(|shadow| shadow.0 as usize == rank)
        };
        let num_shadows = segments.iter().filter(is_shadow).count();
        format!("{}+{num_shadows}", segments.iter().filter(is_owner).count())
    };
    let counts: Vec<String> = (0..size).map(count).collect();
    let mut text = format!("keep {}", counts.join(","));
    let mut pairs: BTreeMap<(RankId, RankId), u32> = BTreeMap::new();
    for transfer in recovery.iter().flat_map(|recovery| &recovery.moves) {
        *pairs.entry((transfer.from, transfer.to)).or_default() += 1;
    }
    for ((from, to), number) in pairs {
        text += &format!(", {number} from {from} to {to}");
    }
    if recovery.is_some_and(|recovery| recovery.gather) {
        text += ", gather";
    }
    text
}

/// Formats the GPU of a process; empty for a CPU slot.
pub(super) fn format_gpu(location: &DeviceLocation) -> String {
    let gpus = location.devices().filter(|device| *device != Device::Cpu);
    gpus.fold(String::new(), |text, gpu| format!("{text}/{gpu}"))
}

fn part(part: &RankRecovery) -> String {
    let contribution = match part.shards.as_slice() {
        [] => " contributes nothing".to_owned(),
        shards => format!(" contributes {}", list(shards)),
    };
    let transfer = match &part.catch_up {
        None => String::new(),
        Some(CatchUp::Reduced { from }) => format!(" gets the reduced gradient from {from}"),
        Some(CatchUp::State { from }) => format!(" gets the state from {}", list(from)),
    };
    contribution + &transfer
}

/// Formats the suspected shards, once they have caused at least two worlds to fail.
pub(super) fn format_suspect_shards(suspect_shards: &SuspectShards) -> String {
    let SuspectShards {
        step,
        shards,
        num_worlds,
    } = suspect_shards;
    match num_worlds {
        1 => String::new(),
        _ => format!(
            "    [{num_worlds} failures at step {step} with {}]",
            list(shards)
        ),
    }
}

fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    items.join(",")
}
