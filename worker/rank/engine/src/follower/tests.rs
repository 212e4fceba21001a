//! Tests of a follower, a standby process that replicates the state of the running ranks: how it
//! catches up, and how it recovers from lost connections.

use super::*;

struct Fixture {
    follower: Follower,
    report: v1::Following,
}

fn ids(numbers: &[u64]) -> BTreeSet<ProcessId> {
    numbers.iter().copied().map(ProcessId).collect()
}

fn steps_request(peer: u64, from: u64) -> Output {
    Output::Request(ProcessId(peer), FeedRequest::Steps { from })
}

impl Fixture {
    /// Creates process 9 with a directive to follow these ranks.
    fn new(ranks: &[u64]) -> Self {
        let mut fixture = Self {
            follower: Follower::new(ProcessId(9)),
            report: v1::Following::default(),
        };
        let outputs = fixture.set_peers(ranks, &[]);
        let expected: Vec<_> = ranks
            .iter()
            .map(|peer| Output::Connect(ProcessId(*peer)))
            .collect();
        assert_eq!(outputs, expected);
        fixture
    }

    /// Handles an input and returns all outputs except reports.
    fn handle(&mut self, input: Input) -> Vec<Output> {
        let mut outputs = Vec::new();
        self.follower.handle(input, &mut outputs);
        outputs.retain(|output| match output {
            Output::Report(report) => {
                self.report = report.clone();
                false
            }
            _ => true,
        });
        outputs
    }

    fn set_peers(&mut self, ranks: &[u64], others: &[u64]) -> Vec<Output> {
        self.handle(Input::Peers {
            ranks: ids(ranks),
            others: ids(others),
        })
    }

    fn connect(&mut self, process: u64) -> Vec<Output> {
        self.handle(Input::Reached(ProcessId(process)))
    }

    fn disconnect(&mut self, process: u64) -> Vec<Output> {
        self.handle(Input::Lost {
            process: ProcessId(process),
            reason: "connection refused".to_owned(),
        })
    }

    fn deliver_part(&mut self, from: u64, attempt: u64, step: u64) -> Vec<Output> {
        let from = ProcessId(from);
        let mut outputs = self.handle(Input::Part {
            from,
            attempt,
            step,
            bytes: 160,
        });
        outputs.extend(self.handle(Input::Arrived {
            from,
            attempt,
            bytes: 160,
        }));
        outputs
    }

    fn deliver_step(&mut self, from: u64, step: u64) -> Vec<Output> {
        let from = ProcessId(from);
        self.handle(Input::Step { from, step })
    }

    fn confirm_caught_up(&mut self, from: u64, step: u64) {
        let from = ProcessId(from);
        assert_eq!(self.handle(Input::CaughtUp { from, step }), []);
    }

    fn refuse(&mut self, from: u64, request: FeedRequest) -> Vec<Output> {
        let from = ProcessId(from);
        self.handle(Input::Refused { from, request })
    }

    /// Creates a follower of ranks 1 and 2 that is at step 7, with rank 2 as its source.
    fn following() -> Self {
        let mut fixture = Self::new(&[1, 2]);
        fixture.connect(1);
        fixture.connect(2);
        assert_eq!(fixture.deliver_part(1, 1, 7), []);
        let senders = vec![ProcessId(2), ProcessId(1)];
        assert_eq!(
            fixture.deliver_part(2, 1, 7),
            [Output::AdoptState(senders, 1), steps_request(2, 7)]
        );
        fixture.confirm_caught_up(2, 7);
        assert_eq!(fixture.report.step, Some(7));
        fixture
    }
}

fn ticket(attempt: u64, part: u8, parts: u8) -> Ticket {
    Ticket {
        process: ProcessId(9),
        attempt,
        part,
        parts,
    }
}

fn state_request(peer: u64, attempt: u64, part: u8, parts: u8) -> Output {
    Output::Request(
        ProcessId(peer),
        FeedRequest::State(ticket(attempt, part, parts)),
    )
}

#[test]
fn fetches_the_state_from_all_reachable_ranks_and_then_later_steps() {
    let mut fixture = Fixture::new(&[1, 2, 3]);
    assert_eq!(fixture.connect(1), []);
    assert_eq!(fixture.disconnect(3), []);
    assert_eq!(
        fixture.connect(2),
        [state_request(2, 1, 0, 2), state_request(1, 1, 1, 2)]
    );
    assert_eq!(fixture.report.unreachable_peers.len(), 1);
    assert_eq!(fixture.deliver_part(1, 1, 7), []);
    assert_eq!(
        (fixture.report.bytes_taken, fixture.report.bytes_total),
        (160, 160)
    );
    let senders = vec![ProcessId(2), ProcessId(1)];
    assert_eq!(
        fixture.deliver_part(2, 1, 7),
        [Output::AdoptState(senders, 1), steps_request(2, 7)]
    );
    // The process has not caught up until the rank confirms it.
    assert_eq!(fixture.deliver_step(2, 7), [Output::Apply]);
    assert_eq!(fixture.report.step, None);
    fixture.confirm_caught_up(2, 8);
    assert_eq!(fixture.report.step, Some(8));
    // No step is applied twice, out of order, or from a rank other than the source.
    assert_eq!(fixture.deliver_step(2, 7), []);
    assert_eq!(fixture.deliver_step(2, 9), []);
    assert_eq!(fixture.deliver_step(1, 8), []);
    assert_eq!(fixture.deliver_step(2, 8), [Output::Apply]);
}

#[test]
fn switches_to_another_rank_when_the_source_is_lost() {
    let mut fixture = Fixture::following();
    assert_eq!(fixture.deliver_step(2, 7), [Output::Apply]);
    assert_eq!(fixture.disconnect(2), [steps_request(1, 8)]);
    assert_eq!(fixture.report.step, Some(7), "it keeps following");
    assert_eq!(
        fixture.set_peers(&[1], &[]),
        [Output::Disconnect(ProcessId(2))]
    );
    assert_eq!(fixture.deliver_step(1, 8), [Output::Apply]);
}

#[test]
fn fetches_the_state_again_when_no_rank_has_the_step() {
    let mut fixture = Fixture::following();
    assert_eq!(
        fixture.refuse(2, FeedRequest::Steps { from: 7 }),
        [steps_request(1, 7)]
    );
    assert_eq!(
        fixture.refuse(1, FeedRequest::Steps { from: 7 }),
        [state_request(2, 2, 0, 2), state_request(1, 2, 1, 2)]
    );
    assert_eq!(fixture.report.step, None);
    // Late parts from the first attempt are ignored.
    assert_eq!(fixture.deliver_part(1, 1, 7), []);
    assert_eq!(fixture.refuse(1, FeedRequest::State(ticket(1, 1, 2))), []);
    assert_eq!(fixture.deliver_part(1, 2, 9), []);
    let senders = vec![ProcessId(2), ProcessId(1)];
    assert_eq!(
        fixture.deliver_part(2, 2, 9),
        [Output::AdoptState(senders, 2), steps_request(2, 9)]
    );
}

#[test]
fn lost_or_refusing_sender_starts_a_new_attempt() {
    let mut fixture = Fixture::new(&[1, 2]);
    fixture.connect(1);
    fixture.connect(2);
    assert_eq!(fixture.disconnect(1), [state_request(2, 2, 0, 1)]);
    assert_eq!(
        fixture.refuse(2, FeedRequest::State(ticket(2, 0, 1))),
        [state_request(2, 3, 0, 1)]
    );
    // No request goes to a rank that has left the process group.
    assert_eq!(
        fixture.set_peers(&[3], &[2]),
        [
            Output::Disconnect(ProcessId(1)),
            Output::Connect(ProcessId(3))
        ]
    );
    assert_eq!(fixture.connect(3), [state_request(3, 4, 0, 1)]);
    // Parts from different steps do not form a state.
    let mut fixture = Fixture::new(&[1, 2]);
    fixture.connect(1);
    fixture.connect(2);
    assert_eq!(fixture.deliver_part(1, 1, 7), []);
    assert_eq!(
        fixture.deliver_part(2, 1, 8),
        [state_request(2, 2, 0, 2), state_request(1, 2, 1, 2)]
    );
}

#[test]
fn other_standbys_are_connected_but_not_fetched_from() {
    let mut fixture = Fixture::new(&[1]);
    assert_eq!(
        fixture.set_peers(&[1], &[5]),
        [Output::Connect(ProcessId(5))]
    );
    assert_eq!(fixture.connect(5), []);
    assert_eq!(fixture.connect(1), [state_request(1, 1, 0, 1)]);
    assert_eq!(fixture.report.reached, [1, 5]);
    assert_eq!(fixture.disconnect(5), []);
    assert_eq!(fixture.report.reached, [1]);
    // When a standby becomes a rank, the existing connection is reused.
    assert_eq!(fixture.set_peers(&[1, 5], &[]), []);
}

#[test]
fn connections_to_a_thousand_ranks_are_reported_together() {
    let ranks = Vec::from_iter(10..1034);
    let mut fixture = Fixture::new(&ranks);
    fixture.disconnect(10);
    for rank in 11..1033 {
        fixture.connect(rank);
    }
    assert_eq!(fixture.report, v1::Following::default());
    fixture.connect(1033);
    assert_eq!(fixture.report.reached, ranks[1..]);
    assert_eq!(fixture.report.unreachable_peers.len(), 1);
}

#[test]
fn lost_connection_is_reported_while_another_is_being_opened() {
    let mut fixture = Fixture::new(&[1, 2]);
    fixture.connect(1);
    fixture.disconnect(1);
    assert_eq!(fixture.report.unreachable_peers.len(), 1);
}
