//! Tests that jobs round-trip and that errors name the invalid field.

use muster_cluster::ids::JobName;
use muster_cluster::job::spec::{DeviceSpec, Partition, Redundancy};

use super::*;

/// Returns a job with every field populated.
pub(in crate::convert) fn spec() -> JobSpec {
    let mut table = Table::default();
    table.set("model.layers", 2, Affects::State);
    table.set("optimizer.learning_rate", 0.1, Affects::Steps);
    table.set("train.steps", 1000, Affects::StopOrReports);
    table.set("data.source", "/data/digits.csv", Affects::Nothing);
    JobSpec {
        name: JobName::new("a").unwrap(),
        owner: "ann".to_owned(),
        num_shards: 8,
        stop: StopSpec::Steps(1000),
        workers: WorkersSpec {
            min: 2,
            max: 4,
            spares: 1,
            redundancy: Redundancy::Shadow,
            partition: Partition::Stages(Some(2)),
            device: DeviceSpec::Cuda(Some(1)),
        },
        checkpoint: CheckpointSpec {
            folder: Some(PathBuf::from("/kept")),
            every: Some(CheckpointInterval::Steps(9)),
            keep: 2,
            keep_every: None,
        },
        restarts: None,
        queue: Default::default(),
        work: TrainingSettings {
            identity: "1d".to_owned(),
            table,
        },
    }
}

#[test]
fn job_round_trips() {
    let other = JobSpec {
        stop: StopSpec::Epochs(3),
        restarts: Some(0),
        checkpoint: CheckpointSpec {
            folder: None,
            every: None,
            ..spec().checkpoint
        },
        ..spec()
    };
    let mut timed = spec();
    timed.checkpoint.every = Some(CheckpointInterval::Milliseconds(7));
    for spec in [spec(), other, timed] {
        assert_eq!(job_from_proto(job_to_proto(&spec)), Ok(spec));
    }
}

#[test]
fn encrypted_job_is_rejected_by_builds_that_cannot_encrypt() {
    let mut spec = spec();
    (spec.work.table).set("workers.encrypt", true, Affects::Nothing);
    let message = job_to_proto(&spec);
    assert_eq!(job_from_proto(message.clone()), Ok(spec));
    let without_unknown_field = v1::Job {
        encrypted_workers: None,
        ..message
    };
    assert!(job_from_proto(without_unknown_field).is_err());
}

#[test]
fn errors_name_the_invalid_field() {
    let error_for = |corrupt: fn(&mut v1::Job)| {
        let mut job = job_to_proto(&spec());
        corrupt(&mut job);
        job_from_proto(job).unwrap_err().to_string()
    };
    assert_eq!(
        [
            error_for(|job| job.stop = None),
            error_for(|job| job.num_shards = 0),
            error_for(|job| job.workers.as_mut().unwrap().min = 0),
            error_for(|job| job.workers.as_mut().unwrap().device = "abacus".to_owned()),
            error_for(|job| job.workers.as_mut().unwrap().redundancy = "some".to_owned()),
            error_for(|job| job.checkpoint = None),
        ],
        [
            "the message is missing its stopping condition",
            "invalid job in the message: cannot split 0 shards among 2 to 4 ranks",
            "invalid job in the message: cannot split 8 shards among 0 to 4 ranks",
            "invalid device in the message: unknown value \"abacus\"",
            "invalid redundancy in the message: unknown value \"some\"",
            "the message is missing its checkpoint",
        ]
    );
}

#[test]
fn unknown_setting_effect_is_read_as_state() {
    let mut message = table_to_proto(spec().table());
    let entry = message.entries.get_mut("data.source").unwrap();
    entry.decides = 99;
    let settings = table_from_proto(message).settings();
    assert_eq!(settings.get("data.source"), Some("/data/digits.csv"));
}
