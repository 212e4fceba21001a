//! Tests of the all-reduce state machine without IO. They cover any number of ranks, shard
//! assignment and arrival order, and every protocol violation.

mod large_worlds;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use muster_cluster::tree;
use proptest::prelude::*;

use super::*;
use crate::frame::Part;
use crate::membership::Membership;
use crate::testing::{bits, topologies, tree_sum};
use crate::values::{Pool, Subtree};

/// Creates one state machine per rank. Rank `r` holds the sums of the shard ranges `holdings[r]`.
fn machines(holdings: &[Vec<IndexRange>], num_shards: u32, num_elements: usize) -> Vec<Reduction> {
    let topologies = topologies(&vec![0; holdings.len()], 8);
    machines_in(&topologies, holdings, num_shards, num_elements)
}

fn machines_in(
    topologies: &[Arc<Topology>],
    holdings: &[Vec<IndexRange>],
    num_shards: u32,
    num_elements: usize,
) -> Vec<Reduction> {
    let size = holdings.len() as u32;
    let machine = |rank: u32| {
        let local_sums = holdings[rank as usize]
            .iter()
            .map(|range| subtree(*range, num_elements))
            .collect();
        let operation = Operation {
            step: Step(3),
            num_shards,
            num_elements,
            holdings: holdings.into(),
            local_sums,
            metadata: metadata(rank as usize),
        };
        Reduction::new(&topologies[rank as usize], 0, operation, &Pool::default())
            .expect("the operation is valid")
    };
    (0..size).map(machine).collect()
}

/// Returns a rank's metadata. Every seventh is too long to be bundled with that of other ranks.
fn metadata(rank: usize) -> Vec<u8> {
    vec![rank as u8; if rank % 7 == 6 { 9000 } else { rank * 3 }]
}

fn subtree(range: IndexRange, num_elements: usize) -> Subtree {
    Subtree {
        range,
        values: Arc::new(tree_sum(range, num_elements)),
    }
}

/// Assigns contiguous shard ranges, as the planner does.
fn contiguous(num_shards: u32, size: u32) -> Vec<Vec<IndexRange>> {
    let ranges = tree::split_evenly(num_shards, size).expect("no more ranks than shards");
    ranges
        .into_iter()
        .map(|range| tree::subtrees(num_shards, range))
        .collect()
}

/// Splits the tree randomly and assigns the subtrees to random ranks, as after a recovery.
fn scattered(
    num_shards: u32,
    size: u32,
    mut choose: impl FnMut(u32) -> u32,
) -> Vec<Vec<IndexRange>> {
    let mut holdings = vec![Vec::new(); size as usize];
    let mut nodes = vec![IndexRange::new(0, num_shards)];
    while let Some(node) = nodes.pop() {
        match tree::split(node) {
            Some((left, right)) if choose(3) > 0 => nodes.extend([left, right]),
            _ => holdings[choose(size) as usize].push(node),
        }
    }
    holdings
}

/// Runs all state machines on one thread. `choose(n)` picks the next of `n` possible events: a rank
/// starts, or the oldest frame between two ranks arrives.
fn run(mut machines: Vec<Reduction>, mut choose: impl FnMut(u32) -> u32) -> Vec<Reduced> {
    let size = machines.len();
    let mut wires: BTreeMap<usize, VecDeque<Frame>> = BTreeMap::new();
    let mut unstarted: Vec<usize> = (0..size).collect();
    let mut num_done = 0;
    let mut outputs = Vec::new();
    loop {
        wires.retain(|_, frames| !frames.is_empty());
        let ready: Vec<usize> = wires.keys().copied().collect();
        let num_choices = unstarted.len() + ready.len();
        if num_choices == 0 {
            break;
        }
        let choice = choose(num_choices as u32) as usize;
        let (rank, input) = if choice < unstarted.len() {
            (unstarted.swap_remove(choice), Input::Start)
        } else {
            let wire = ready[choice - unstarted.len()];
            let frame = wires.get_mut(&wire).and_then(VecDeque::pop_front);
            let frame = frame.expect("the wire is not empty");
            (
                wire % size,
                Input::Frame {
                    from: RankId((wire / size) as u32),
                    frame,
                },
            )
        };
        machines[rank].handle(input, &mut outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Send { to, frame } => {
                    assert!(machines[rank].topology.peers().contains(&to));
                    let wire = wires.entry(rank * size + Membership::index(to));
                    wire.or_default().push_back(frame);
                }
                Output::Done if unstarted.is_empty() => num_done += 1,
                Output::Done => panic!("rank {rank} finished before {unstarted:?} started"),
                Output::Failed(error) => panic!("rank {rank}: {error}"),
            }
        }
    }
    assert_eq!(num_done, size, "every rank finishes exactly once");
    machines
        .into_iter()
        .map(|m| m.finish().expect("done"))
        .collect()
}

fn assert_reduced(results: &[Reduced], num_shards: u32, num_elements: usize) {
    let expected = bits(&tree_sum(IndexRange::new(0, num_shards), num_elements));
    let all_metadata: Vec<Vec<u8>> = (0..results.len()).map(metadata).collect();
    for (rank, result) in results.iter().enumerate() {
        assert!(
            bits(&result.vector) == expected,
            "the sum on rank {rank} is not bitwise identical"
        );
        assert_eq!(result.all_metadata, all_metadata, "rank {rank}");
    }
}

/// Returns a seeded pseudo-random `choose` function.
fn chooser(seed: u64) -> impl FnMut(u32) -> u32 {
    let mut state = seed | 1;
    move |n| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 33) as u32 % n
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn any_world_size_and_arrival_order_match_the_tree_sum_bitwise(
        num_shards in 1u32..20, size in 1u32..20, num_elements in 0usize..5000, seed in any::<u64>(),
    ) {
        prop_assume!(size <= num_shards);
        let machines = machines(&contiguous(num_shards, size), num_shards, num_elements);
        assert_reduced(&run(machines, chooser(seed)), num_shards, num_elements);
    }

    #[test]
    fn any_holdings_give_identical_results(
        num_shards in 1u32..20, size in 1u32..6, num_elements in 0usize..5000, seed in any::<u64>(),
    ) {
        let holdings = scattered(num_shards, size, chooser(seed));
        let machines = machines(&holdings, num_shards, num_elements);
        assert_reduced(&run(machines, chooser(seed.rotate_left(17))), num_shards, num_elements);
    }
}

#[test]
fn two_ranks_reduce_one_piece_with_a_single_swap() {
    for seed in 1..100 {
        let holdings = scattered(7, 2, chooser(seed));
        assert_reduced(&run(machines(&holdings, 7, 1024), chooser(seed)), 7, 1024);
    }
    for (from, to) in [(0, 1), (1, 0)] {
        let mut machines = machines(&contiguous(2, 2), 2, 1024);
        let mut outputs = Vec::new();
        machines[from].handle(Input::Start, &mut outputs);
        for output in outputs {
            if let Output::Send { frame, .. } = output {
                let from = frame.from;
                assert_eq!(outcome(&mut machines[to], Input::Frame { from, frame }), []);
            }
        }
        assert_eq!(outcome(&mut machines[to], Input::Start), [Output::Done]);
    }
}

#[test]
fn many_pieces_give_identical_results_in_any_order() {
    let num_shards = 5;
    let num_elements = 500_000;
    for seed in 1..6 {
        let machines = machines(&contiguous(num_shards, 2), num_shards, num_elements);
        assert_reduced(&run(machines, chooser(seed)), num_shards, num_elements);
    }
}

#[test]
fn single_rank_with_the_full_sum_does_not_copy() {
    let mut machine = machines(&[vec![IndexRange::new(0, 4)]], 4, 100).remove(0);
    let address = machine.local_sums[0].1.as_ptr();
    let mut outputs = Vec::new();
    machine.handle(Input::Start, &mut outputs);
    assert_eq!(outputs, [Output::Done]);
    assert_eq!(machine.finish().expect("done").vector.as_ptr(), address);
}

/// Starts rank 0 of a two-rank all-reduce of 2000 elements. Returns its state machine and the
/// frames that rank 1 sends to it.
fn start_rank_0() -> (Reduction, Vec<Frame>) {
    let mut machines = machines(&contiguous(2, 2), 2, 2000);
    let mut outputs = Vec::new();
    machines[1].handle(Input::Start, &mut outputs);
    let to_rank_0 = |output| match output {
        Output::Send { frame, .. } => Some(frame),
        _ => None,
    };
    let frames = outputs.drain(..).filter_map(to_rank_0).collect();
    machines[0].handle(Input::Start, &mut Vec::new());
    (machines.remove(0), frames)
}

fn outcome(machine: &mut Reduction, input: Input) -> Vec<Output> {
    let mut outputs = Vec::new();
    machine.handle(input, &mut outputs);
    outputs.retain(|output| !matches!(output, Output::Send { .. }));
    outputs
}

#[test]
fn timeout_reports_the_missing_ranks() {
    let (mut machine, _) = start_rank_0();
    let error = Error::TimedOut {
        waiting_for: vec![RankId(1)],
    };
    assert_eq!(
        outcome(&mut machine, Input::Deadline),
        [Output::Failed(error)]
    );
    assert_eq!(
        outcome(&mut machine, Input::Revoke),
        [],
        "nothing follows a failure"
    );
    assert_eq!(machine.finish(), None);
}

#[test]
fn revocation_fails_the_operation() {
    let (mut machine, _) = start_rank_0();
    assert_eq!(
        outcome(&mut machine, Input::Revoke),
        [Output::Failed(Error::Revoked)]
    );
}

#[test]
fn departed_rank_fails_the_operation_only_if_frames_are_outstanding() {
    let lost = |rank, reason| Input::Lost {
        rank: RankId(rank),
        reason,
    };
    let (mut machine, _) = start_rank_0();
    let error = Error::PeerLost {
        rank: RankId(1),
        reason: LossReason::Left,
    };
    assert_eq!(
        outcome(&mut machine, lost(1, LossReason::Left)),
        [Output::Failed(error)]
    );

    let (mut machine, _) = start_rank_0();
    let error = Output::Failed(Error::Revoked);
    assert_eq!(outcome(&mut machine, lost(1, LossReason::Revoked)), [error]);

    // With three ranks, rank 1 sends all its frames and leaves, and then rank 2 crashes.
    let mut machines = machines(&[vec![IndexRange::new(0, 1)], vec![], vec![]], 1, 0);
    let mut outputs = Vec::new();
    machines[1].handle(Input::Start, &mut outputs);
    let Some(Output::Send { frame, .. }) = outputs.pop() else {
        panic!("expected metadata")
    };
    let machine = &mut machines[0];
    assert_eq!(outcome(machine, Input::Start), []);
    assert_eq!(
        outcome(
            machine,
            Input::Frame {
                from: RankId(1),
                frame
            }
        ),
        []
    );
    assert_eq!(outcome(machine, lost(1, LossReason::Left)), []);
    let reason = LossReason::Reported { by: RankId(1) };
    let error = Error::PeerLost {
        rank: RankId(2),
        reason,
    };
    assert_eq!(outcome(machine, lost(2, reason)), [Output::Failed(error)]);
}

#[test]
fn every_protocol_violation_is_blamed_on_its_sender() {
    let (_, frames) = start_rank_0();
    let [metadata, sum] = frames.as_slice() else {
        panic!("expected metadata and a sum: {frames:?}")
    };
    let with_body = |body: Body| Frame {
        body,
        ..sum.clone()
    };
    let values = |len| Values::new(vec![0.0; len]);
    let sum_frame = |piece, start, end, len| {
        with_body(Body::PartialSum {
            piece,
            subtree: IndexRange::new(start, end),
            values: values(len),
        })
    };
    let total = |piece, len| {
        with_body(Body::TotalSum {
            piece,
            values: values(len),
        })
    };
    let part = |part, num_parts| Part {
        part,
        num_parts,
        bytes: Bytes::new(),
    };
    let metadata_frame = |origin, part| {
        with_body(Body::Metadata {
            origin: RankId(origin),
            part,
        })
    };
    let violations: &[(&str, Vec<Frame>)] = &[
        ("metadata twice", vec![metadata.clone(), metadata.clone()]),
        ("out of order", vec![metadata_frame(1, part(1, 2))]),
        ("out of order", vec![metadata_frame(1, part(0, 2))]),
        ("wrong rank", vec![metadata_frame(0, part(0, 1))]),
        ("wrong rank", vec![metadata_frame(2, part(0, 1))]),
        ("wrong rank", vec![with_body(Body::Bundle(part(0, 1)))]),
        ("wrong rank", vec![total(0, 1024)]),
        ("a second sum", vec![sum.clone(), sum.clone()]),
        ("does not exist", vec![sum_frame(u32::MAX, 1, 2, 1024)]),
        ("which has 1024", vec![sum_frame(0, 1, 2, 1000)]),
        ("does not hold", vec![sum_frame(0, 0, 1, 1024)]),
        ("does not hold", vec![sum_frame(0, 0, 2, 1024)]),
        ("does not exist", vec![total(2, 976)]),
        ("which has 976", vec![total(1, 1024)]),
        ("a second time", vec![total(1, 976), total(1, 976)]),
        (
            "not part of an all-reduce",
            vec![with_body(Body::Message(part(0, 1)))],
        ),
        (
            "at step 4",
            vec![Frame {
                step: Step(4),
                ..metadata.clone()
            }],
        ),
    ];
    for (expected, frames) in violations {
        let (mut machine, _) = start_rank_0();
        let mut outputs = Vec::new();
        for frame in frames {
            machine.handle(
                Input::Frame {
                    from: RankId(1),
                    frame: frame.clone(),
                },
                &mut outputs,
            );
        }
        match outputs.last() {
            Some(Output::Failed(Error::Protocol {
                rank: RankId(1),
                detail,
            })) => {
                assert!(
                    detail.contains(expected),
                    "{detail:?} should contain {expected:?}"
                );
            }
            other => panic!("expected {expected:?}: {other:?}"),
        }
    }
}

#[test]
fn invalid_operations_are_rejected_before_anything_is_sent() {
    let valid = || Operation {
        step: Step(0),
        num_shards: 4,
        num_elements: 10,
        holdings: contiguous(4, 2).into(),
        local_sums: vec![subtree(IndexRange::new(0, 2), 10)],
        metadata: Vec::new(),
    };
    let topology = topologies(&[0, 0], 8).remove(0);
    let check = |operation| Reduction::new(&topology, 0, operation, &Pool::default()).map(|_| ());
    assert_eq!(check(valid()), Ok(()));
    let range = |start, end| vec![IndexRange::new(start, end)];
    let invalid_cases = [
        (
            "expected at least one shard",
            Operation {
                num_shards: 0,
                ..valid()
            },
        ),
        (
            "holdings for each",
            Operation {
                holdings: vec![range(0, 4)].into(),
                ..valid()
            },
        ),
        (
            "not a node",
            Operation {
                holdings: vec![range(0, 2), range(2, 5)].into(),
                ..valid()
            },
        ),
        (
            "not a node",
            Operation {
                holdings: vec![range(0, 1), range(1, 3)].into(),
                ..valid()
            },
        ),
        (
            "each shard once",
            Operation {
                holdings: vec![range(0, 2), range(0, 4)].into(),
                ..valid()
            },
        ),
        (
            "no rank holds",
            Operation {
                holdings: vec![range(0, 2), vec![]].into(),
                ..valid()
            },
        ),
        (
            "expected",
            Operation {
                local_sums: vec![],
                ..valid()
            },
        ),
        (
            "9 elements",
            Operation {
                local_sums: vec![subtree(IndexRange::new(0, 2), 9)],
                ..valid()
            },
        ),
    ];
    for (expected, operation) in invalid_cases {
        match check(operation) {
            Err(Error::Invalid { detail }) => assert!(detail.contains(expected), "{detail}"),
            other => panic!("expected {expected:?}: {other:?}"),
        }
    }
}
