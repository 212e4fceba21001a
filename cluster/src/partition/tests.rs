//! Tests of pipeline schedules and of the choice of arrangement (parallel layout).
//!
//! Schedules are checked against the formula for the pipeline bubble and against the simulator. The
//! unit that moves through a pipeline is a logical shard, a fixed slice of the global batch. A
//! stage consists of one or more sections (groups of layers).

use expect_test::expect;
use proptest::prelude::*;

use super::*;
use crate::device::DeviceSpec;
use crate::ids::ShardId;
use crate::job::spec::WorkersSpec;

const MB: u64 = 1_000_000;

fn schedules(depth: usize, shards: IndexRange, lookahead: u32, is_tied: bool) -> Vec<Vec<Op>> {
    (0..depth)
        .map(|stage| order(stage, depth, shards, lookahead, is_tied))
        .collect()
}

/// Returns stages that each take three seconds per shard.
fn equal_stages(depth: usize) -> Vec<StageCost> {
    let cost = |forward_s| StageCost {
        forward_s,
        backward_s: 3.0 - forward_s,
        input_bytes: 1,
    };
    (1..depth).map(|_| cost(1.0)).chain([cost(0.0)]).collect()
}

#[test]
fn pipeline_bubble_of_equal_stages_matches_the_formula() {
    for (depth, num_shards) in [(1, 4), (2, 16), (4, 4), (4, 16), (8, 3), (8, 64)] {
        for (lookahead, is_tied) in [(1, false), (1, true), (2, false), (2, true)] {
            let shards = IndexRange::new(5, 5 + num_shards);
            let schedules = schedules(depth, shards, lookahead, is_tied);
            let result = simulate(
                &schedules,
                &equal_stages(depth),
                shards,
                is_tied,
                Link::FREE,
            )
            .unwrap();
            // A bubble of (P - 1) / (m + P - 1).
            assert_eq!(
                result.time_s,
                3.0 * (f64::from(num_shards) + depth as f64 - 1.0)
            );
            assert_eq!(result.busy_s, vec![3.0 * f64::from(num_shards); depth]);
        }
    }
}

#[test]
fn lookahead_of_two_hides_link_time_except_at_both_ends_of_a_step() {
    let shards = IndexRange::new(0, 16);
    let link = Link {
        latency_s: 0.5,
        bytes_per_s: 2.0,
    };
    let time = |lookahead| {
        simulate(
            &schedules(2, shards, lookahead, false),
            &equal_stages(2),
            shards,
            false,
            link,
        )
        .unwrap()
        .time_s
    };
    assert_eq!(time(2), 3.0 * 17.0 + 2.0);
    assert!(time(1) > time(2) + 10.0, "{}", time(1));
}

#[test]
fn simulation_detects_invalid_schedules() {
    let shards = IndexRange::new(0, 4);
    let error_after = |corrupt: fn(&mut [Vec<Op>])| {
        let mut schedules = schedules(2, shards, 1, true);
        corrupt(&mut schedules);
        simulate(&schedules, &equal_stages(2), shards, true, Link::FREE).unwrap_err()
    };
    let [first, second] = [0, 1].map(ShardId);
    assert_eq!(
        error_after(|schedules| schedules[1].truncate(7)),
        ScheduleError::Incomplete(1)
    );
    assert_eq!(
        error_after(|schedules| schedules[0][1] = schedules[0][0]),
        ScheduleError::Incomplete(0)
    );
    assert_eq!(
        error_after(|schedules| schedules[0].swap(0, 2)),
        ScheduleError::Deadlock(0, Op::Backward(first))
    );
    assert_eq!(
        error_after(|schedules| schedules[1].swap(0, 1)),
        ScheduleError::OutOfOrder(1, Op::Backward(second))
    );
    assert_eq!(
        error_after(|schedules| schedules[1].swap(1, 2)),
        ScheduleError::OutOfOrder(1, Op::AddTiedGradient(first))
    );
}

/// Returns a model of blocks with these parameter sizes, trained with AdamW.
fn blocks(parameter_mb: &[u64], num_shards: u32) -> Model {
    let sections = parameter_mb
        .iter()
        .enumerate()
        .map(|(number, megabytes)| SectionSize {
            name: format!("h{number}"),
            parameter_bytes: megabytes * MB,
            input_bytes: MB / 10,
            saved_bytes: MB,
            ..SectionSize::default()
        });
    Model {
        sections: sections.collect(),
        tied_bytes: 0,
        num_optimizer_vectors: 2,
        num_shards,
    }
}

fn resources(model: &Model, size: u32, memory_mb: u64, link_mb_per_s: f64) -> WorldResources {
    let limit = MemoryLimit {
        host_bytes: memory_mb * MB,
        device_bytes: None,
    };
    WorldResources {
        link: Link {
            latency_s: 1e-4,
            bytes_per_s: link_mb_per_s * 1e6,
        },
        ..WorldResources::uniform(size, limit, model.num_shards, Redundancy::Shadow).unwrap()
    }
}

fn describe_choice(model: &Model, resources: &WorldResources, partition: Partition) -> String {
    let arrangement = choose(
        model,
        &Timings::estimate_from_size(model),
        resources,
        partition,
    )
    .best
    .arrangement;
    let workloads = arrangement
        .workloads
        .iter()
        .map(|workload| format!(" {:?}x{}", workload.sections, workload.shards));
    format!("{arrangement}:{}", workloads.collect::<String>())
}

#[test]
fn bandwidth_and_memory_determine_the_arrangement() {
    let model = blocks(&[100; 24], 16);
    let auto = |memory_mb, link| {
        describe_choice(
            &model,
            &resources(&model, 4, memory_mb, link),
            Partition::Auto,
        )
    };
    assert_eq!(
        auto(64_000, 50_000.0),
        "1 stage: 0..24x0..4 0..24x4..8 0..24x8..12 0..24x12..16"
    );
    assert_eq!(
        auto(64_000, 100.0),
        "4 stages: 0..6x0..16 6..12x0..16 12..18x0..16 18..24x0..16"
    );
    assert_eq!(
        auto(7_000, 100.0),
        "segments: 0..24x0..4 0..24x4..8 0..24x8..12 0..24x12..16"
    );
}

#[test]
fn slow_or_low_memory_rank_gets_fewer_sections() {
    let model = blocks(&[100; 24], 16);
    let two_stages = Partition::Stages(Some(2));
    let mut slow = resources(&model, 2, 64_000, 1000.0);
    let mut low_memory = slow.clone();
    slow.ranks[0].shards = IndexRange::new(0, 4);
    slow.ranks[1].shards = IndexRange::new(4, 16);
    assert_eq!(
        describe_choice(&model, &slow, two_stages),
        "2 stages: 0..6x0..16 6..24x0..16"
    );
    // This leaves 1000 MB for tensors, after the allowances for the CUDA context and the pool.
    low_memory.ranks[1].memory_limit.device_bytes = Some(1_950 * MB);
    assert_eq!(
        describe_choice(&model, &low_memory, two_stages),
        "2 stages: 0..20x0..16 20..24x0..16"
    );
}

#[test]
fn leftover_ranks_deepen_a_pipeline() {
    let model = blocks(&[100; 6], 10);
    let two_stages = Partition::Stages(Some(2));
    let layout_for =
        |size| describe_choice(&model, &resources(&model, size, 64_000, 1000.0), two_stages);
    assert_eq!(layout_for(1), "1 stage: 0..6x0..10");
    assert!(layout_for(3).starts_with("3 stages"), "{}", layout_for(3));
    assert!(
        layout_for(5).starts_with("2 pipelines of 2 or 3 stages"),
        "{}",
        layout_for(5)
    );
}

#[test]
fn out_of_memory_message_suggests_what_would_fit() {
    let model = blocks(&[100; 24], 16);
    let message = |memory_mb, partition| {
        let workers = WorkersSpec {
            min: 1,
            max: 4,
            spares: 0,
            redundancy: Redundancy::Shadow,
            partition,
            device: DeviceSpec::Cpu,
        };
        explain_memory_shortage(&model, &resources(&model, 4, memory_mb, 1000.0), &workers)
            .unwrap_or_default()
    };
    assert_eq!(message(7_000, Partition::Auto), "");
    expect!["the model does not fit on 4 ranks: with 1 stage it needs 14.33 GB of the 7.00 GB available to rank 0; it would fit on 16 ranks with this much memory each (workers.min = 16)"].assert_eq(&message(7_000, Partition::Stages(Some(1))));
    expect![[r#"the model does not fit on 4 ranks: with segments it needs 6.49 GB of the 5.00 GB available to rank 0; it would fit on 7 ranks with this much memory each (workers.min = 7), or with workers.redundancy = "none""#]].assert_eq(&message(5_000, Partition::Auto));
    expect!["the model does not fit on 4 ranks: with segments it needs 6.49 GB of the 500 MB available to rank 0; give the ranks more memory, raise train.logical_shards to allow more ranks and smaller activations, or use a smaller model"].assert_eq(&message(500, Partition::Auto));
}

proptest! {
    #[test]
    fn every_schedule_terminates_within_its_planned_memory(
        costs in prop::collection::vec((0.0..9.0, 0.0..9.0, 0u64..9), 1..9),
        num_shards in 1u32..40,
        lookahead in 1u32..3,
        is_tied: bool,
    ) {
        let cost = |(forward_s, backward_s, input_bytes)| StageCost { forward_s, backward_s, input_bytes };
        let costs: Vec<_> = costs.into_iter().map(cost).collect();
        let depth = costs.len();
        let shards = IndexRange::new(0, num_shards);
        let link = Link { latency_s: 1.0, bytes_per_s: 1.0 };
        let result = simulate(&schedules(depth, shards, lookahead, is_tied), &costs, shards, is_tied, link)?;
        for (stage, in_flight) in result.max_in_flight.into_iter().enumerate() {
            let bounding_stage = if stage + 1 == depth { 0 } else { stage };
            prop_assert!(in_flight <= order::num_ahead(bounding_stage, depth, lookahead) as usize + 1);
        }
    }

    #[test]
    fn every_arrangement_covers_each_shard_and_section_once(
        sections in prop::collection::vec(0u64..200, 1..12),
        size in 1u32..10,
        more_shards in 0u32..10,
        memory_mb in 0u64..9_000,
        stages in prop::option::of(1u32..12),
    ) {
        let model = blocks(&sections, size + more_shards);
        let partition = stages.map_or(Partition::Auto, |stages| Partition::Stages(Some(stages)));
        let resources = resources(&model, size, memory_mb, 100.0);
        let choice = choose(&model, &Timings::estimate_from_size(&model), &resources, partition);
        prop_assert!(choice.reason(&resources).contains(" per step"));
        for candidate in choice.others.iter().chain([&choice.best]) {
            prop_assert!(choice.best.fits() || !candidate.fits());
            let arrangement = &candidate.arrangement;
            let ranges: Vec<IndexRange> = arrangement.pipelines.iter().map(|ranks| arrangement.workload(ranks[0]).shards).collect();
            prop_assert!(tree::is_partition(model.num_shards, &ranges));
            prop_assert_eq!(arrangement.pipelines.concat().len(), size as usize);
            for (ranks, shards) in arrangement.pipelines.iter().zip(ranges) {
                let workloads = || ranks.iter().map(|rank| arrangement.workload(*rank));
                prop_assert!(workloads().all(|workload| workload.shards == shards && !workload.sections.is_empty()));
                prop_assert!(workloads().flat_map(|workload| workload.sections.clone()).eq(0..sections.len()));
            }
        }
    }
}
