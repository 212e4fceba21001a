//! Tests of the all-reduce in worlds whose topology has several levels, so that ranks forward
//! frames. A bundle is a frame with the metadata of several ranks.

use super::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn any_topology_and_holdings_match_the_tree_sum_bitwise(
        hosts in prop::collection::vec(0usize..4, 2..14), radix in prop::sample::select(&[2, 4][..]),
        num_shards in 1u32..20, num_elements in prop::sample::select(&[0, 7, 20_000, 50_000][..]),
        seed in any::<u64>(),
    ) {
        let size = hosts.len() as u32;
        let holdings = if size <= num_shards && seed % 2 == 0 {
            contiguous(num_shards, size)
        } else {
            scattered(num_shards, size, chooser(seed))
        };
        let machines = machines_in(&topologies(&hosts, radix), &holdings, num_shards, num_elements);
        assert_reduced(&run(machines, chooser(seed.rotate_left(17))), num_shards, num_elements);
    }
}

#[test]
fn several_stripes_match_the_tree_sum_bitwise() {
    let topologies = topologies(&[0, 1, 0, 1, 1], 2);
    let machines = machines_in(&topologies, &contiguous(6, 5), 6, 700_000);
    assert_reduced(&run(machines, chooser(1)), 6, 700_000);
}

/// Runs an all-reduce with one shard and 100 bytes of metadata per rank, on hosts of eight ranks.
/// Calls `on_frame` with the sender, the receiver and each frame.
fn trace(size: u32, num_elements: usize, mut on_frame: impl FnMut(usize, usize, &Frame)) {
    let hosts: Vec<usize> = (0..size as usize).map(|rank| rank / 8).collect();
    let holdings = contiguous(size, size);
    let ones = Arc::new(vec![1.0; num_elements]);
    let machine = |(topology, held_ranges): (&Arc<Topology>, &Vec<IndexRange>)| {
        let operation = Operation {
            num_shards: size,
            num_elements,
            holdings: holdings.clone().into(),
            local_sums: vec![Subtree {
                range: held_ranges[0],
                values: Arc::clone(&ones),
            }],
            metadata: vec![0; 100],
            ..Operation::default()
        };
        Reduction::new(topology, 0, operation, &Pool::default()).expect("the operation is valid")
    };
    let mut machines: Vec<_> = topologies(&hosts, 8)
        .iter()
        .zip(&holdings)
        .map(machine)
        .collect();
    let mut inputs: VecDeque<_> = (0..hosts.len()).map(|rank| (rank, Input::Start)).collect();
    let mut outputs = Vec::new();
    while let Some((rank, input)) = inputs.pop_front() {
        machines[rank].handle(input, &mut outputs);
        for output in outputs.drain(..) {
            if let Output::Send { to, frame } = output {
                on_frame(rank, Membership::index(to), &frame);
                let from = frame.from;
                inputs.push_back((Membership::index(to), Input::Frame { from, frame }));
            }
        }
    }
    for machine in machines {
        assert!(*machine.finish().expect("done").vector == vec![size as f32; num_elements]);
    }
}

/// Returns the mean and the maximum number of frames that a rank sends in a small all-reduce.
fn frames_per_rank(size: u32) -> (f64, usize) {
    let mut counts = vec![0; size as usize];
    trace(size, 610, |from, _, _| counts[from] += 1);
    let mean = counts.iter().sum::<usize>() as f64 / f64::from(size);
    (mean, counts.into_iter().max().unwrap_or(0))
}

#[test]
fn frames_per_rank_grow_with_the_logarithm_of_the_world_size() {
    let counts = [8, 64, 256].map(frames_per_rank);
    assert_eq!(counts, [(3.5, 14), (3.9375, 28), (3.984_375, 34)]);
}

#[test]
fn thousand_ranks_send_at_most_four_times_the_frames_of_eight() {
    let [few, many] = [8, 1024].map(frames_per_rank);
    println!("mean and maximum frames per rank: {few:?} at 8 ranks, {many:?} at 1,024");
    assert!(many.0 <= 4.0 * few.0 && many.1 <= 4 * few.1);
}

#[test]
fn cross_host_traffic_is_bandwidth_optimal() {
    let num_hosts = 2;
    let num_elements = 16 * 16 * 1024;
    let mut sent = vec![0; num_hosts];
    trace(16, num_elements, |from, to, frame| {
        if let Body::PartialSum { values, .. } | Body::TotalSum { values, .. } = &frame.body
            && from / 8 != to / 8
        {
            sent[from / 8] += values.len();
        }
    });
    assert_eq!(
        sent,
        vec![2 * num_elements * (num_hosts - 1) / num_hosts; num_hosts]
    );
}

/// Returns rank 1 of the groups [0 1] [2 3], after it has started an exchange of metadata.
fn started_leaf() -> Reduction {
    let topology = topologies(&[0; 4], 2).remove(1);
    let machine = Reduction::new(&topology, 0, Operation::default(), &Pool::default());
    let mut machine = machine.expect("the operation is valid");
    assert_eq!(outcome(&mut machine, Input::Start), []);
    machine
}

fn bundle_from_rank_0(lengths: &[u32]) -> Input {
    let bytes: Vec<u8> = lengths.iter().flat_map(|len| len.to_le_bytes()).collect();
    let part = Part {
        part: 0,
        num_parts: 1,
        bytes: bytes.into(),
    };
    let sender = topologies(&[0; 4], 2)[0].membership();
    let frame = Frame::new(&sender, 0, Step(0), Body::Bundle(part));
    Input::Frame {
        from: RankId(0),
        frame,
    }
}

#[test]
fn earlier_loss_fails_the_operation_once_a_bundle_announces_frames_from_that_rank() {
    let rank = RankId(3);
    let reason = LossReason::Aborted;
    for (length, expected) in [
        (0, Output::Done),
        (u32::MAX, Output::Failed(Error::PeerLost { rank, reason })),
    ] {
        let mut machine = started_leaf();
        assert_eq!(outcome(&mut machine, Input::Lost { rank, reason }), []);
        assert_eq!(
            outcome(&mut machine, bundle_from_rank_0(&[0, 0, 0, length])),
            [expected]
        );
    }
}

#[test]
fn silent_peer_fails_the_operation_until_all_ranks_have_started() {
    let rank = RankId(3);
    let reason = LossReason::Silent;
    let outputs = outcome(&mut started_leaf(), Input::Lost { rank, reason });
    assert_eq!(outputs, [Output::Failed(Error::PeerLost { rank, reason })]);
}

#[test]
fn malformed_bundle_is_blamed_on_its_sender() {
    for lengths in [&[0, 0, 0][..], &[0; 5], &[0, 0, 0, 1]] {
        let outputs = outcome(&mut started_leaf(), bundle_from_rank_0(lengths));
        let detail = "received a malformed bundle: expected 4 entries".to_owned();
        assert_eq!(
            outputs,
            [Output::Failed(Error::Protocol {
                rank: RankId(0),
                detail
            })]
        );
    }
}
