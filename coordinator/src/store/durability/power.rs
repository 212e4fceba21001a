//! Simulates a power loss at arbitrary moments, in which unsynced data is partly or fully lost.
//!
//! A writer process runs with `record.c` preloaded, which records its file operations. At random
//! points in the recording, the test builds the directory that a power loss could have left. It
//! opens that directory as a store and checks for every write acknowledged before that point. One
//! of these directories becomes the starting point of the next round.

use std::process::Output;

use super::record::{
    Event, IgnoredSyncs, Image, SimulatedDisk, Unsynced, compile, preload, read, read_image,
    write_image,
};
use super::workload::Random;
use super::*;

#[derive(Clone, Copy, Debug)]
struct Plan {
    seed: u64,
    num_rounds: u64,
    /// Approximate number of power losses to simulate per writer process.
    num_crashes: u64,
    ignored_syncs: IgnoredSyncs,
}

#[derive(Debug, Default)]
struct PowerStats {
    num_crashes: u64,
    num_events: usize,
    num_acknowledged: u64,
    /// Operations that survived although they were not yet acknowledged.
    num_unacknowledged: u64,
    /// Crashes during the store's creation, after which the store must be removed manually.
    num_during_creation: u64,
}

/// One run of a writer process, with all of its recorded file operations.
#[derive(Debug)]
struct WriterRun {
    seed: u64,
    initial: Recovered,
    num_ops: u64,
    events: Vec<Event>,
}

/// Opens a store from a disk image and returns its contents.
fn recover_image(image: &Image) -> Result<Recovered, String> {
    let copy = tempfile::tempdir().unwrap();
    write_image(image, copy.path());
    let opened = Store::open(copy.path());
    opened
        .map(|(_, actual, _)| actual)
        .map_err(|error| error.to_string())
}

fn run_writer(library: &Path, folder: &Path, initial: Recovered, random: &mut Random) -> WriterRun {
    let seed = random.next_u64();
    let num_ops = 20 + random.below(500);
    let recording = folder.with_extension("record");
    let mut writer = writer_command(folder, seed, num_ops);
    preload(&mut writer, library, folder, &recording);
    let Output {
        status,
        stdout,
        stderr,
    } = writer.output().unwrap();
    let output = || {
        [&stdout, &stderr]
            .map(|bytes| String::from_utf8_lossy(bytes))
            .concat()
    };
    assert!(status.success(), "seed {seed}: {}", output());
    let events = read(&recording);
    std::fs::remove_file(recording).unwrap();
    WriterRun {
        seed,
        initial,
        num_ops,
        events,
    }
}

/// Checks that an image contains every write that this run acknowledged.
fn check(run: &WriterRun, acknowledged: u64, image: &Image) -> Result<(Recovered, u64), String> {
    let actual = recover_image(image)?;
    let num_ops = match_workload(run.seed, &run.initial, acknowledged, run.num_ops, &actual)?;
    Ok((actual, num_ops))
}

/// Simulates many power losses. The error identifies the one that lost data.
fn simulate_power_loss(plan: Plan, library: &Path) -> Result<PowerStats, String> {
    let mut random = Random::new(plan.seed);
    let mut stats = PowerStats::default();
    let mut initial = (Image::new(), Recovered::default());
    for round in 0..plan.num_rounds {
        let temp_dir = tempfile::tempdir().unwrap();
        let folder = temp_dir.path().canonicalize().unwrap().join("store");
        write_image(&initial.0, &folder);
        let mut disk = SimulatedDisk::from_folder(&folder, plan.ignored_syncs);
        let first = run_writer(library, &folder, initial.1.clone(), &mut random);
        let between = recover_image(&read_image(&folder))?;
        let second = run_writer(library, &folder, between, &mut random);
        let runs = [first, second];

        // The run with the latest acknowledgement, and its number of acknowledged operations.
        let mut acknowledged = (0, 0);
        let mut is_created = !initial.0.is_empty();
        for (number, run) in runs.iter().enumerate() {
            let odds = (run.events.len() as u64 / plan.num_crashes).max(1);
            for (index, event) in run.events.iter().enumerate() {
                disk.apply(event);
                if let Event::Output(text) = event
                    && let Some(num) = text.lines().rev().find_map(parse_acknowledged)
                {
                    acknowledged = (number, num);
                    is_created = true;
                }
                if !random.one_in(odds) {
                    continue;
                }
                let unsynced = [
                    Unsynced::AllLost,
                    Unsynced::Prefix,
                    Unsynced::SomeWrites,
                    Unsynced::SomeSectors,
                ];
                let unsynced = unsynced[random.below(4) as usize];
                let image = disk.after_power_loss(unsynced, &mut random);
                let (acknowledged_run, num) = acknowledged;
                stats.num_crashes += 1;
                match check(&runs[acknowledged_run], num, &image) {
                    Ok((actual, num_ops)) => {
                        stats.num_unacknowledged += num_ops - num;
                        if is_created && random.one_in(plan.num_crashes) {
                            initial = (image, actual);
                        }
                    }
                    Err(_) if !is_created => stats.num_during_creation += 1,
                    Err(reason) => {
                        let saved_folder = tempfile::tempdir().unwrap().keep();
                        write_image(&image, &saved_folder);
                        return Err(format!(
                            "seed {}, round {round}, run {number}, event {index} of {} ({}), \
                             {unsynced:?}: after {num} operations of run {acknowledged_run}: {reason}; \
                             the files are in {}",
                            plan.seed,
                            run.events.len(),
                            outline(event),
                            saved_folder.display()
                        ));
                    }
                }
            }
            stats.num_events += run.events.len();
            stats.num_acknowledged += acknowledged.1;
        }
        let replayed = disk.current_image();
        let real = read_image(&folder);
        assert!(
            replayed == real,
            "round {round}: the recording is missing some file operations"
        );
    }
    Ok(stats)
}

fn outline(event: &Event) -> String {
    match event {
        Event::Write { offset, data, .. } => format!("write of {} bytes at {offset}", data.len()),
        other => format!("{other:?}"),
    }
}

/// Compiles the recorder. Returns `None` if this machine has no C compiler.
fn recorder() -> Option<(tempfile::TempDir, std::path::PathBuf)> {
    let temp_dir = tempfile::tempdir().unwrap();
    match compile(temp_dir.path()) {
        Ok(library) => Some((temp_dir, library)),
        Err(reason) => {
            eprintln!("SKIPPED: cannot compile the write recorder: {reason}");
            None
        }
    }
}

fn plan() -> Plan {
    Plan {
        seed: env_number("SEED").unwrap_or(1),
        num_rounds: env_number("ROUNDS").unwrap_or(4),
        num_crashes: 20,
        ignored_syncs: IgnoredSyncs::Nothing,
    }
}

/// The `ROUNDS` and `SEED` environment variables set the test's length and random seed.
#[test]
fn acknowledged_writes_survive_power_loss() {
    let Some((_temp_dir, library)) = recorder() else {
        return;
    };
    let stats = simulate_power_loss(plan(), &library).unwrap();
    println!("{stats:?}");
    assert!(stats.num_acknowledged > 0 && stats.num_crashes > stats.num_during_creation);
}

#[test]
fn skipped_sync_is_detected() {
    let Some((_temp_dir, library)) = recorder() else {
        return;
    };
    for ignored_syncs in [IgnoredSyncs::Fdatasync, IgnoredSyncs::DirectoryFsync] {
        let plan = Plan {
            seed: 3,
            num_rounds: 8,
            num_crashes: 20,
            ignored_syncs,
        };
        let error = simulate_power_loss(plan, &library)
            .expect_err(&format!("{ignored_syncs:?} was not detected"));
        println!("{ignored_syncs:?}: {error}");
    }
}

/// A failing disk reports its error on sync. Every write acknowledged before then survives, and
/// nothing is acknowledged afterwards.
#[test]
fn failed_sync_stops_the_replica_without_data_loss() {
    let Some((temp_dir, library)) = recorder() else {
        return;
    };
    for seed in [4, 5, 8, 9] {
        let folder = temp_dir.path().join(format!("store-{seed}"));
        // The store thread decides how many operations share a sync, so run the writer until a sync
        // fails.
        let mut writer = writer_command(&folder, seed, u64::MAX);
        preload(
            &mut writer,
            &library,
            &folder,
            &temp_dir.path().join("record"),
        );
        let output = writer.env("MUSTER_RECORD_EIO", "12").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success(), "{text}");
        let failed = text.lines().find(|line| line.starts_with("failed "));
        let errors = String::from_utf8_lossy(&output.stderr);
        let failed = failed.unwrap_or_else(|| panic!("seed {seed}: no report: {text}{errors}"));
        let has = |part: &str| failed.contains(part);
        assert!(
            has(folder.to_str().unwrap()) && has("cannot read or write"),
            "{failed}"
        );
        let acknowledged = text.lines().rev().find_map(parse_acknowledged).unwrap();
        assert!(acknowledged > 0, "{text}");
        let actual = Store::open(&folder).unwrap().1;
        let at_most = acknowledged + 20_000;
        match_workload(seed, &Recovered::default(), acknowledged, at_most, &actual).unwrap();
    }
}
