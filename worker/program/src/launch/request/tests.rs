//! Requests, and the correction of a guessed kind.

use std::path::Path;

use muster_cluster::job::{JobDraft, JobKind, JobSpec, Override, source};

use super::*;
use crate::jobs::{check, schema};

const RUN: RequestedKind = RequestedKind::Run { num_shards: None };

fn request(kind: RequestedKind) -> ProgramRequest {
    ProgramRequest {
        command: vec!["python".to_owned(), "it's \"quoted\".py".to_owned()],
        kind,
        max_ranks: 4,
        ..ProgramRequest::default()
    }
}

fn resolve(request: &ProgramRequest, set: &[&str]) -> JobSpec {
    let overrides: Vec<_> = set.iter().map(|it| Override::parse(it).unwrap()).collect();
    let text = request.to_draft();
    let draft = JobDraft::parse(schema(), &text, "the request", "job", &overrides).unwrap();
    check(&draft, Path::new("/project")).unwrap()
}

fn guessed(request: &ProgramRequest, set: &[&str]) -> JobSpec {
    let source = request.to_guess().to_source();
    resolve(request, set).with_source(&source).unwrap()
}

fn without_source(spec: JobSpec) -> JobSpec {
    spec.with_source(&source::Source::new()).unwrap()
}

#[test]
fn each_requested_kind_gives_a_job_of_that_kind() {
    let groups = GroupSpec {
        size: 2,
        has_shadows: true,
        is_elastic: false,
        has_strict_order: true,
    };
    let grouped = |num_shards| RequestedKind::Groups { groups, num_shards };
    let adapted = |groups| RequestedKind::Adapted {
        groups,
        num_shards: None,
    };
    for (kind, expected) in [
        (RequestedKind::Script, (JobKind::Script, 4)),
        (RUN, (JobKind::Run, 4)),
        (grouped(Some(6)), (JobKind::Groups, 6)),
        (grouped(None), (JobKind::Groups, 2)),
        (adapted(None), (JobKind::Run, 4)),
        (adapted(Some(groups)), (JobKind::Groups, 2)),
    ] {
        let spec = resolve(&request(kind), &[]);
        assert_eq!((spec.kind(), spec.num_shards), expected, "{kind:?}");
    }
}

/// Returns requests that cover the settings in which the specs of the two kinds differ.
fn variants(kind: RequestedKind) -> Vec<ProgramRequest> {
    let mut requests = Vec::new();
    for (min_ranks, max_ranks) in [(None, 1), (None, 4), (Some(2), 4), (None, 12)] {
        for device in [None, Some(DeviceSpec::Auto), Some(DeviceSpec::Cuda(None))] {
            for (location, is_encrypted) in [
                (None, false),
                (None, true),
                (Some("auto"), false),
                (Some("host"), false),
                (Some("device"), false),
            ] {
                let mut request = request(kind);
                request.min_ranks = min_ranks;
                request.max_ranks = max_ranks;
                request.device = device;
                request.is_encrypted = is_encrypted;
                request.run.state_location = location.map(str::to_owned);
                requests.push(request);
            }
        }
    }
    requests
}

#[test]
fn corrected_job_equals_the_one_with_the_right_guess() {
    let settings: [&[&str]; 4] = [
        &[],
        &["workers.gpus=1"],
        &["program.threads=3", "program.restarts=7"],
        &["checkpoint.every=10", "train.not_finite=stop"],
    ];
    for (script, run) in variants(RequestedKind::Script).iter().zip(variants(RUN)) {
        for set in settings {
            for (wrong, right) in [(script, &run), (&run, script)] {
                let corrected = guessed(wrong, set).with_corrected_kind();
                assert!(!corrected.has_guessed_kind());
                let expected = resolve(right, set);
                let corrected = corrected.with_program_shards(expected.num_shards);
                assert_eq!(without_source(corrected), expected, "{wrong:?} {set:?}");
            }
        }
    }
}

#[test]
fn next_submission_has_the_reported_kind_and_can_be_corrected_again() {
    let submitted = guessed(&request(RequestedKind::Script), &[]);
    let first = submitted.clone().with_corrected_kind();
    let second = submitted.clone().continuing_kind(&first.table().source());
    assert_eq!(second.work.identity, first.work.identity);
    let third = submitted.clone().continuing_kind(&second.table().source());
    assert_eq!(third, second);
    assert_eq!(third.with_corrected_kind().kind(), JobKind::Script);

    let uncorrected = submitted.table().source();
    assert_eq!(submitted.clone().continuing_kind(&uncorrected), submitted);
}

#[test]
fn chosen_kind_is_never_changed() {
    let chosen = resolve(&request(RequestedKind::Script), &[]);
    let earlier = guessed(&request(RequestedKind::Script), &[]).with_corrected_kind();
    assert_eq!(chosen.clone().with_corrected_kind(), chosen);
    let continued = chosen.clone().continuing_kind(&earlier.table().source());
    assert_eq!(continued, chosen);
}
