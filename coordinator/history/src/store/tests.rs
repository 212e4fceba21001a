//! Tests for the metrics store, using event logs in the format that coordinators write.
//!
//! A curve is a metric's time series, and a mark is an annotation on its timeline. An event's
//! `history` increases at each rollback, and a `generation` event starts a new set of ranks.

#![allow(clippy::unwrap_used, reason = "a failed unwrap should fail the test")]

use std::fmt::Write as _;
use std::fs;

use super::*;

fn step(history: u64, step: u64, loss: f64) -> String {
    format!(
        r#"{{"time":{step},"job":"a","history":{history},"event":"step","step":{step},"total_steps":100000,"generation":1,"loss":{loss},"metrics":{{"accuracy":0.5}},"learning_rate":0.1,"grad_norm":1,"samples_per_s":10,"wall_ms":1,"contribute_ms":1,"reduce_ms":1,"update_ms":1}}"#
    )
}

fn world(history: u64, from_step: u64) -> String {
    format!(
        r#"{{"time":1,"job":"a","history":{history},"event":"generation","generation":1,"world_size":2,"from_step":{from_step},"reason":"new"}}"#
    )
}

/// Returns a curve's points as (position, value) pairs.
fn points(reply: &CurvesReply, name: &str) -> Vec<(u64, f32)> {
    let curve = reply.curves.iter().find(|curve| curve.name == name);
    let points = curve.map(|curve| curve.at.iter().copied().zip(curve.mean.iter().copied()));
    points.into_iter().flatten().collect()
}

struct Job {
    folder: tempfile::TempDir,
    text: String,
}

impl Job {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let text = String::new();
        Self { folder, text }
    }

    fn append(&mut self, event: &str) {
        writeln!(self.text, "{event}").unwrap();
    }

    fn query(&self, metrics: &MetricsStore, request: &CurvesRequest) -> CurvesReply {
        let path = self.folder.path().join("a.jsonl");
        // Bytes after `end` may still be overwritten and must be ignored.
        fs::write(&path, format!("{}{{\"unfin", self.text)).unwrap();
        let end = self.text.len() as u64;
        metrics.job("a", &path, end, request).unwrap()
    }
}

#[test]
fn replies_are_incremental_unless_points_were_discarded() {
    let mut job = Job::new();
    let store = job.folder.path().join("history");
    let metrics = MetricsStore::open(&store).unwrap();
    job.append(&world(1, 0));
    for number in 1..=20 {
        job.append(&step(1, number, number as f64));
    }
    let mut request = CurvesRequest::default();
    let first = job.query(&metrics, &request);
    assert!(!first.adds);
    assert_eq!(points(&first, "loss").len(), 20);
    assert_eq!(points(&first, "ranks").last(), Some(&(20, 2.0)));
    assert_eq!(first.marks[0].text, "new (2 ranks)");

    request.known = first.known;
    assert_eq!(job.query(&metrics, &request).curves, []);
    job.append(&step(1, 21, 0.5));
    let second = job.query(&metrics, &request);
    assert!(second.adds && second.marks.is_empty());
    assert_eq!(points(&second, "loss"), [(20, 20.0), (21, 0.5)]);

    // Roll back to step 10, then append a late event from before the rollback.
    request.known = second.known;
    job.append(&world(2, 10));
    job.append(&step(1, 22, 9.0));
    job.append(&step(2, 11, 0.25));
    let third = job.query(&metrics, &request);
    assert!(!third.adds);
    assert_eq!(points(&third, "loss")[9..], [(10, 10.0), (11, 0.25)]);

    // The curves are the same after reopening the store and after corrupting it.
    drop(metrics);
    let metrics = MetricsStore::open(&store).unwrap();
    let reopened = job.query(&metrics, &CurvesRequest::default());
    assert_eq!(reopened.curves, third.curves);
    let name = KeyPrefix::job("a");
    metrics.db.insert(name.metadata(), b"{").unwrap();
    let rebuilt = job.query(&metrics, &CurvesRequest::default());
    assert_eq!(rebuilt.curves, third.curves);
    drop(metrics);
    fs::write(store.join("conf"), "damaged").unwrap();
    let metrics = MetricsStore::open(&store).unwrap();
    let recreated = job.query(&metrics, &CurvesRequest::default());
    assert_eq!(
        (recreated.curves, recreated.marks),
        (third.curves, reopened.marks)
    );
}

#[test]
fn only_the_newest_consecutive_checkpoint_is_kept_and_marks_are_bounded() {
    let mut job = Job::new();
    let metrics = MetricsStore::open(&job.folder.path().join("history")).unwrap();
    for number in 0..2000 {
        let checkpoint = format!(
            r#"{{"time":1,"job":"a","history":1,"event":"checkpoint","step":{number},"path":"","bytes":1,"manifest_hash":""}}"#
        );
        job.append(&checkpoint);
    }
    let marks = job.query(&metrics, &CurvesRequest::default()).marks;
    let steps: Vec<u64> = marks.iter().map(|mark| mark.step).collect();
    assert_eq!(steps, [1999]);
    for number in 0..2000 {
        job.append(&world(1, number));
    }
    let marks = job.query(&metrics, &CurvesRequest::default()).marks;
    assert_eq!(marks.len(), 500);
    assert_eq!(marks.last().unwrap().step, 1999);
}

#[test]
fn machine_samples_are_readable_immediately_and_can_be_backfilled() {
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("1");
    let replica = folder.path().join("2");
    let source = MetricsStore::open(&source).unwrap();
    let replica = MetricsStore::open(&replica).unwrap();
    for number in 0..100u32 {
        let sample = MachineUse {
            processors: f64::from(number) / 100.0,
            ..MachineUse::default()
        };
        let time = 1_800_000_000 + u64::from(number) * SAMPLE_INTERVAL_S;
        source
            .record_samples(vec![("gpu-1".to_owned(), time, sample)])
            .unwrap();
    }
    let last = 1_800_000_990;
    assert_eq!(source.last_sample_time("gpu-1").unwrap(), last);
    let curves = source.worker("gpu-1", &CurvesRequest::default()).unwrap();
    let processors = points(&curves, "processors");
    assert_eq!((processors.len(), processors[99]), (100, (last, 0.99)));
    assert_eq!(replica.last_sample_time("gpu-1").unwrap(), 0);
    replica.backfill("gpu-1", &curves).unwrap();
    assert_eq!(replica.last_sample_time("gpu-1").unwrap(), last);
    let copied = replica.worker("gpu-1", &CurvesRequest::default()).unwrap();
    assert_eq!(points(&copied, "processors"), processors);
}

#[test]
fn deleting_jobs_keeps_the_curves_of_similar_names() {
    let mut job = Job::new();
    job.append(&step(1, 1, 0.5));
    let metrics = MetricsStore::open(&job.folder.path().join("history")).unwrap();
    let path = job.folder.path().join("events");
    fs::write(&path, &job.text).unwrap();
    let names = ["a", "a+1", "ab", "b"];
    let end = job.text.len() as u64;
    let request = CurvesRequest::default();
    for name in names {
        metrics.job(name, &path, end, &request).unwrap();
    }
    metrics
        .delete_jobs(|name| matches!(name, "a" | "b"))
        .unwrap();
    let has_keys = |name| metrics.db.scan_prefix(KeyPrefix::job(name).0).count() > 0;
    assert_eq!(names.map(has_keys), [false, true, true, false]);
}

#[test]
fn every_metric_has_a_curve_or_is_named_and_validation_has_its_own_limit() {
    let mut job = Job::new();
    let metrics = MetricsStore::open(&job.folder.path().join("history")).unwrap();
    job.append(&world(1, 0));
    for number in 1..=3 {
        let first = (number - 1) * 700;
        let layers = (first..first + 700).map(|layer| format!(r#""layer{layer:04}":{layer}"#));
        let layers = Vec::from_iter(layers).join(",");
        job.append(&step(1, number, 1.0).replace(r#""accuracy":0.5"#, &layers));
    }
    job.append(
        r#"{"time":1,"job":"a","history":1,"event":"evaluated","step":3,"metrics":{"f1":0.5}}"#,
    );
    let all = job.query(&metrics, &CurvesRequest::default());
    for layer in [0u16, 256, 512, 1999] {
        let expected = [(1 + u64::from(layer) / 700, f32::from(layer))];
        assert_eq!(points(&all, &format!("layer{layer:04}")), expected);
    }
    assert_eq!(all.unstored.first().unwrap(), "layer2000");
    let mut request = CurvesRequest {
        max_curves: 10,
        ..CurvesRequest::default()
    };
    let limited = job.query(&metrics, &request);
    assert_eq!(points(&limited, "held-out f1"), [(3, 0.5)]);
    assert_eq!(limited.omitted.len(), 1990);
    request.search = "LAYER199".to_owned();
    assert_eq!(job.query(&metrics, &request).curves.len(), 10);
}

#[test]
fn every_logged_metric_has_a_curve_that_several_words_can_find() {
    let mut job = Job::new();
    let metrics = MetricsStore::open(&job.folder.path().join("history")).unwrap();
    let logged = r#""kl":null,"learning rate":11"#;
    job.append(&step(1, 1, 2.0).replace(r#""accuracy":0.5"#, logged));
    let without_loss = |number| step(1, number, 2.0).replace(r#""loss":2"#, r#""loss":null"#);
    let last = without_loss(3).replace(r#""accuracy":0.5"#, r#""loss":null"#);
    job.append(&format!("{}\n{last}", without_loss(2)));
    let mut request = CurvesRequest::default();
    let reply = job.query(&metrics, &request);
    assert!(points(&reply, "kl")[0].1.is_nan());
    assert_eq!(points(&reply, "learning rate")[0], (1, 0.1));
    let losses = points(&reply, "loss");
    assert!(matches!(losses[..], [(1, 2.0), (3, last)] if last.is_nan()));

    request.search = "LOGGED rate".to_owned();
    let reply = job.query(&metrics, &request);
    assert_eq!(reply.curves.len(), 1);
    assert_eq!(points(&reply, "learning rate (logged)"), [(1, 11.0)]);
}
