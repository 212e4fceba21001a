//! Properties that hold for any sequence of commands.
//!
//! The commands start and end a job's worlds (process groups, numbered by generation) and its
//! standbys. The job's ledger has one entry per world, and its history id increases at each
//! rollback or resubmission.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// One command, expressed partly relative to the state that it is applied to.
#[derive(Clone, Debug)]
struct Action {
    kind: u8,
    job: bool,
    fresh: bool,
    seed: u8,
    /// Offsets from the valid values. Usually 0, so that the command is accepted.
    offsets: [u64; 3],
    stamp_ms: u64,
    request: Option<u8>,
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let offsets =
        || prop_oneof![6 => Just(0u64), 1 => Just(u64::MAX), 1 => 1u64..3, 1 => any::<u64>()];
    let action = (
        0u8..20,
        any::<bool>(),
        prop::bool::weighted(0.2),
        0u8..5,
        [offsets(), offsets(), offsets()],
        any::<u64>(),
        prop::option::weighted(0.3, 0u8..8),
    );
    let action = action.prop_map(
        |(kind, job, fresh, seed, offsets, stamp_ms, request)| Action {
            kind,
            job,
            fresh,
            seed,
            offsets,
            stamp_ms,
            request,
        },
    );
    prop::collection::vec(action, 0..60)
}

impl Action {
    fn job(&self) -> JobName {
        job(if self.job { "a" } else { "b" })
    }

    fn command(&self, state: &ClusterState) -> Command {
        let name = self.job();
        let job_state = state.jobs.get(&name).map(AsRef::as_ref);
        let [generation_offset, history_offset, step_offset] = self.offsets;
        let generation = job_state
            .map_or(0, |job| job.generation.0)
            .wrapping_add(generation_offset);
        let history = History(
            job_state
                .map_or(1, |job| job.history.0)
                .wrapping_add(history_offset),
        );
        let committed = job_state.map_or(0, |job| job.committed_step().0);
        match self.kind {
            0 | 1 => {
                let overrides = format!("train.seed={}", self.seed / 4);
                let is_fresh = self.fresh;
                let mut submit = submit_with(name.as_str(), &[&overrides], |submission| {
                    submission.fresh = is_fresh;
                });
                if step_offset == u64::MAX
                    && let Command::Submit { spec, .. } = &mut submit
                {
                    *spec = None;
                }
                submit
            }
            2 => Command::Stop {
                job: name,
                reason: if self.fresh {
                    StopReason::Interrupted
                } else {
                    StopReason::Cancelled
                },
            },
            3 => Command::RegisterWorker {
                worker: worker("w1"),
                node: node(generation_offset, u32::MAX, "b1"),
            },
            4..=6 => Command::StartWorld {
                world: world(job_state, generation_offset, history_offset, step_offset),
                job: name,
                reason: String::new(),
                predecessor_progressed: self.fresh,
                suspect_shards: None,
                digests_variables: false,
            },
            7..=9 => Command::CommitManifest {
                keeps_previous: false,
                manifest: manifest(
                    history,
                    Generation(generation),
                    committed
                        .wrapping_add(u64::from(self.seed))
                        .wrapping_add(step_offset),
                ),
                job: name,
            },
            10 => Command::RejectManifest {
                job: name,
                history,
                step: Step(committed.wrapping_add(step_offset)),
                reason: String::new(),
            },
            11..=13 => {
                let processes: Vec<u64> = job_state.map_or(Vec::new(), |job_state| {
                    let ranks = job_state.world.iter().flat_map(|world| &world.ranks);
                    let ranks = ranks.map(|rank| rank.process.0);
                    let processes = ranks.chain(job_state.standbys.keys().map(|process| process.0));
                    processes.skip(usize::from(self.seed / 3)).collect()
                });
                let mut world = world(job_state, generation_offset, history_offset, step_offset);
                if let Some(job_state) = job_state {
                    world = recovery_world(job_state, &processes);
                    world.generation.0 = world.generation.0.wrapping_add(generation_offset);
                    world.history.0 = world.history.0.wrapping_add(history_offset);
                }
                start_world(name.as_str(), world, self.fresh)
            }
            14 => Command::StartStandby {
                process: ProcessId(
                    job_state
                        .map_or(1, |job_state| job_state.newest_process.next().0)
                        .wrapping_add(generation_offset),
                ),
                location: location("w1"),
                job: name,
            },
            15 => Command::EndStandby {
                process: ProcessId(u64::from(self.seed)),
                job: name,
                reason: String::new(),
            },
            16 => Command::Scale {
                job: name,
                max: u32::from(self.seed),
            },
            17 => Command::Drain {
                worker: worker("w1"),
                is_draining: self.fresh,
                reason: String::new(),
            },
            18 => Command::ExcludeWorker {
                job: name,
                generation: Generation(generation),
                worker: worker("w1"),
                reason: String::new(),
            },
            _ => Command::Finish {
                job: name,
                generation: Generation(generation),
                outcome: outcome(
                    if self.fresh {
                        OutcomeKind::Completed
                    } else {
                        OutcomeKind::Failed
                    },
                    committed,
                ),
            },
        }
    }

    fn stamped(&self, state: &ClusterState) -> StampedCommand {
        StampedCommand {
            actor: None,
            stamp_ms: self.stamp_ms,
            request: self.request.map(|number| [number; 16]),
            command: self.command(state),
        }
    }
}

/// Returns each job's counters that must never decrease.
fn counters(state: &ClusterState) -> BTreeMap<JobName, (History, Generation, u64, usize)> {
    let counters = |job: &Job| {
        let submissions = job.num_submissions;
        let worlds = job.ledger.len();
        (job.history, job.generation, submissions, worlds)
    };
    let jobs = state.jobs.iter();
    jobs.map(|(name, job)| (name.clone(), counters(job)))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(512) })]

    #[test]
    fn no_command_panics_or_decreases_a_counter(actions in actions()) {
        let mut state = ClusterState::default();
        for action in actions {
            let before = state.clone();
            let stamped = action.stamped(&state);
            let is_rejection = matches!(stamped.command, Command::RejectManifest { .. });
            let response = state.apply(stamped);
            prop_assert!(state.stamp_ms >= before.stamp_ms);
            prop_assert!(state.stamp_ms >= action.stamp_ms);
            if response.is_err() {
                prop_assert_eq!(format!("{:?}", state.jobs), format!("{:?}", before.jobs));
            }
            let old = counters(&before);
            let new = counters(&state);
            for (name, old) in old {
                let new = new[&name];
                prop_assert!(new.0 >= old.0 && new.1 >= old.1 && new.2 >= old.2 && new.3 >= old.3);
                // Within a history, only rejecting a corrupt checkpoint lowers the committed step.
                let before = &before.jobs[&name];
                let after = &state.jobs[&name];
                if new.0 == old.0 && !is_rejection {
                    prop_assert!(after.committed_step() >= before.committed_step());
                }
            }
        }
    }

    #[test]
    fn a_generation_and_a_history_have_at_most_one_world(actions in actions()) {
        let mut state = ClusterState::default();
        let mut num_recoveries: BTreeMap<JobName, usize> = BTreeMap::new();
        for action in actions {
            let stamped = action.stamped(&state);
            let name = action.job();
            let num_worlds =
                |state: &ClusterState| state.jobs.get(&name).map(|job| job.ledger.len());
            let before = num_worlds(&state);
            let is_recovery = matches!(
                &stamped.command,
                Command::StartWorld { world, .. } if world.recovery.is_some()
            );
            let _ = state.apply(stamped);
            // A retry gets the original response but starts nothing, so count ledger entries
            // instead of responses.
            if is_recovery && num_worlds(&state) != before {
                *num_recoveries.entry(name).or_default() += 1;
            }
        }
        for (name, job) in &state.jobs {
            let generations: Vec<u64> = job.ledger.iter().map(|entry| entry.generation.0).collect();
            let expected: Vec<u64> = (1..=job.generation.0).collect();
            prop_assert_eq!(generations, expected);
            // Each world has its own history, unless it recovers the previous world.
            let histories: BTreeSet<History> = job.ledger.iter().map(|entry| entry.history).collect();
            let num_recoveries = num_recoveries.get(name).copied().unwrap_or_default();
            prop_assert_eq!(histories.len() + num_recoveries, job.ledger.len());
            let is_running = matches!(job.phase, Phase::Running | Phase::Stopping(_));
            prop_assert_eq!(job.has_world(), is_running);
            if let Some(world) = &job.world {
                prop_assert_eq!((world.generation, world.history), (job.generation, job.history));
                prop_assert!(world.ranks.iter().all(|rank| !job.standbys.contains_key(&rank.process)));
                prop_assert!(world.ranks.iter().all(|rank| rank.process <= job.newest_process));
            }
            let manifests: Vec<_> = job.manifests.iter().map(|manifest| manifest.step).collect();
            prop_assert!(manifests.is_sorted() && manifests.len() <= 2);
        }
    }

    #[test]
    fn the_same_commands_give_the_same_state_and_responses(actions in actions()) {
        let mut first = ClusterState::default();
        let mut second = ClusterState::default();
        for action in actions {
            let stamped = action.stamped(&first);
            prop_assert_eq!(first.apply(stamped.clone()), second.apply(stamped));
        }
        prop_assert_eq!(format!("{first:?}"), format!("{second:?}"));
    }

    #[test]
    fn retried_request_is_applied_once_despite_intervening_commands(
        before in actions(),
        mut between in actions(),
        action in actions().prop_filter_map("one", |actions| actions.into_iter().next()),
    ) {
        let mut state = ClusterState::default();
        for action in before {
            let _ = state.apply(action.stamped(&state));
        }
        let mut stamped = action.stamped(&state);
        stamped.request = Some([255; 16]);
        let message = |response: CommandResult| response.map_err(|refusal| refusal.to_string());
        let response = message(state.apply(stamped.clone()));
        between.truncate(20);
        for action in between {
            let _ = state.apply(action.stamped(&state));
        }
        let jobs = format!("{:?} {:?}", state.jobs, state.nodes);
        prop_assert_eq!(message(state.apply(stamped)), response);
        prop_assert_eq!(format!("{:?} {:?}", state.jobs, state.nodes), jobs);
    }
}
