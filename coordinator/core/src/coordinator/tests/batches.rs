//! Tests of the log entries that several commands share.

use super::harness::submit_many;
use super::*;

/// Returns the number of entries that `inputs` add to the log.
fn num_new_entries(harness: &mut Harness, inputs: Vec<Input>) -> usize {
    let before = harness.log.len();
    harness.inputs(inputs);
    harness.log.len() - before
}

/// Returns the job that each reply has queued, or `None` for a refusal.
fn queued_jobs(harness: &Harness) -> Vec<Option<String>> {
    let job = |reply: &Reply| match reply {
        Reply::Applied {
            response: Ok(Effect::Queued { job, .. }),
            ..
        } => Some(job.to_string()),
        Reply::Applied {
            response: Err(_), ..
        } => None,
        other => panic!("{other:?}"),
    };
    harness.replies.iter().map(job).collect()
}

#[test]
fn commands_that_arrive_together_share_an_entry_and_get_their_own_replies() {
    let mut harness = Harness::new();
    let mut inputs = submit_many(250);
    let cancel_unknown_job = Input::Request {
        reply_to: ReplyTo(1_000),
        request: None,
        actor: None,
        command: cancel(),
    };
    inputs.insert(7, cancel_unknown_job);
    assert_eq!(num_new_entries(&mut harness, inputs), 1);
    let mut expected: Vec<_> = (0..250).map(|index| Some(format!("job-{index}"))).collect();
    expected.insert(7, None);
    assert_eq!(queued_jobs(&harness), expected);

    let events = harness.events.clone();
    assert_eq!(harness.restart().events, events);
}

#[test]
fn large_commands_are_divided_among_entries() {
    let mut harness = Harness::new();
    let mut inputs = submit_many(15);
    for input in &mut inputs {
        if let Input::Request {
            command: Command::Submit { submission, .. },
            ..
        } = input
        {
            submission.draft += &format!("note = {}", "x".repeat(400 << 10));
        }
    }
    assert_eq!(num_new_entries(&mut harness, inputs), 8);
    assert_eq!(queued_jobs(&harness).into_iter().flatten().count(), 15);
}
