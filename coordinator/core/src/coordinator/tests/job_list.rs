//! Tests of the selection of listed jobs, and of the changes since a revision.

use muster_cluster::access::{Actor, Role};

use super::*;
use crate::{JobQuery, JobSelection};

fn select(harness: &Harness, filter: &v1::JobFilter, since: Option<u64>) -> JobSelection {
    harness.coordinator.replicated().select_jobs(&JobQuery {
        caller: None,
        filter,
        since,
        after: "",
        limit: usize::MAX,
    })
}

fn cancelled_job() -> Harness {
    let mut harness = Harness::new();
    harness.request(1, submit());
    harness.request(2, cancel());
    harness
}

#[test]
fn ended_job_is_listed_once_after_each_change() {
    let all = v1::JobFilter::default();
    let mut harness = cancelled_job();
    let first = select(&harness, &all, None);
    assert_eq!((first.names, first.removed), (vec![JOB.to_owned()], None));
    let idle = select(&harness, &all, Some(first.revision));
    assert_eq!((idle.names, idle.removed), (Vec::new(), Some(Vec::new())));
    harness.request(3, submit());
    harness.request(4, cancel());
    let changed = select(&harness, &all, Some(first.revision));
    assert_eq!(changed.names, [JOB]);
    assert!(
        select(&harness, &all, Some(changed.revision))
            .names
            .is_empty()
    );
}

#[test]
fn filters_apply_to_ended_jobs_from_any_snapshot() {
    let mut harness = cancelled_job();
    let stored = harness
        .coordinator
        .replicated
        .archive
        .to_proto()
        .next()
        .unwrap();
    for summary in [stored.summary.clone(), None] {
        let job = v1::EndedJob {
            summary,
            ..stored.clone()
        };
        harness
            .coordinator
            .replicated
            .archive
            .insert_encoded(job)
            .unwrap();
        let count = |edit: fn(&mut v1::JobFilter)| {
            let mut filter = v1::JobFilter::default();
            edit(&mut filter);
            select(&harness, &filter, None).names.len()
        };
        assert_eq!(count(|it| it.name = JOB.to_owned()), 1);
        assert_eq!(count(|it| it.name = JOB[..2].to_owned()), 0);
        assert_eq!(count(|it| it.prefix = JOB[..2].to_owned()), 1);
        assert_eq!(count(|it| it.owner = "nobody".to_owned()), 0);
        assert_eq!(count(|it| it.skips_open = true), 1);
        assert_eq!(count(|it| it.max_ended = Some(0)), 0);
        let counts = harness.coordinator.replicated().count_ended_jobs(None);
        assert_eq!(counts, [("cancelled".to_owned(), 1)].into());
    }
}

#[test]
fn submitter_learns_nothing_of_the_jobs_of_others() {
    let harness = cancelled_job();
    let caller = Actor::new(Role::Submitter, "nobody");
    let selection = harness.coordinator.replicated().select_jobs(&JobQuery {
        caller: Some(&caller),
        filter: &v1::JobFilter::default(),
        since: Some(0),
        after: "",
        limit: usize::MAX,
    });
    assert!(selection.names.is_empty() && selection.removed.unwrap_or_default().is_empty());
    assert!(
        harness
            .coordinator
            .replicated()
            .count_ended_jobs(Some(&caller))
            .is_empty()
    );
}
