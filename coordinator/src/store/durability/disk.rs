//! Tests with a full disk and a read-only disk.
//!
//! The disk is a small tmpfs, mounted in a namespace that lasts only as long as the test.

use std::process::Command;
use std::sync::mpsc::channel;

use super::*;

const DISK_ENV_VAR: &str = "MUSTER_TEST_STORE_DISK";

/// Runs one of this file's ignored tests on its own tmpfs. Returns false if mounting is not
/// permitted.
fn on_small_disk(test: &str) -> bool {
    let temp_dir = tempfile::tempdir().unwrap();
    let namespace = ["--user", "--map-root-user", "--mount"];
    let mount = "mount -t tmpfs -o size=24m none \"$0\" || exit 77; exec \"$@\"";
    let mut command = Command::new("unshare");
    command
        .args(namespace)
        .args(["sh", "-c", mount])
        .arg(temp_dir.path());
    command.arg(std::env::current_exe().unwrap());
    command.args([
        "--exact",
        &format!("store::durability::disk::{test}"),
        "--ignored",
        "--nocapture",
    ]);
    let output = command.env(DISK_ENV_VAR, temp_dir.path()).output();
    let output = match output {
        Ok(output) => output,
        Err(error) => {
            eprintln!("SKIPPED: unshare: {error}");
            return false;
        }
    };
    let text =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let text = text.concat();
    if !output.status.success() && !text.contains("running 1 test") {
        let reason = text.lines().next().unwrap_or_default();
        eprintln!("SKIPPED: mounting a tmpfs is not permitted here: {reason}");
        return false;
    }
    assert!(output.status.success(), "{text}");
    assert!(text.contains("running 1 test"), "{text}");
    println!("{text}");
    true
}

fn remount(options: &str, disk: &Path) {
    let mut mount = Command::new("mount");
    assert!(
        mount
            .args(["-o", options])
            .arg(disk)
            .status()
            .unwrap()
            .success()
    );
}

/// Formats an error with its source.
fn error_text(error: &dyn std::error::Error) -> String {
    let cause = error.source().map(|cause| format!(": {cause}"));
    format!("{error}{}", cause.unwrap_or_default())
}

#[test]
#[ignore = "the child process of `full_disk_stops_the_replica_without_data_loss`"]
fn full() {
    let Some(disk) = std::env::var_os(DISK_ENV_VAR) else {
        return;
    };
    let folder = Path::new(&disk).join("store");
    let seed = 11;
    let mut content = Recovered::default();
    for round in 0..10 {
        let (store, actual, _) = Store::open(&folder).unwrap();
        assert_eq!(actual, content, "round {round}");
        // Fill the disk, leaving only a little free space.
        let filler = Path::new(&disk).join("filler");
        let mut file = std::fs::File::create(&filler).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
        file.set_len(file.metadata().unwrap().len() - (round << 16))
            .unwrap();
        drop(file);
        let (sender, reports) = channel();
        let thread = StoreThread::spawn(store, move |report| sender.send(report).unwrap()).unwrap();
        let mut workload = workload_for(seed + round, content.clone()).only_batches();
        loop {
            if let Op::Append {
                entries,
                hard_state,
                restore,
            } = workload.step()
            {
                let batch = workload.num_ops();
                if thread
                    .write(Batch {
                        batch,
                        entries,
                        hard_state,
                        restore,
                    })
                    .is_err()
                {
                    break;
                }
            }
        }
        thread.shutdown();
        let mut acknowledged = 0;
        let mut failure = None;
        for report in reports {
            match report {
                StoreReport::Durable { batch } => acknowledged = batch,
                StoreReport::SnapshotSet { snapshot_meta } => panic!("{snapshot_meta:?}"),
                StoreReport::Failed(error) => failure = Some(error),
            }
        }
        let text = error_text(&failure.expect("the failure is reported"));
        println!("round {round}, {acknowledged} acknowledged: {text}");
        assert!(
            text.contains(folder.to_str().unwrap()) && text.contains("free space"),
            "{text}"
        );
        // While the disk is full, the store either fails to open or opens with no data lost.
        match Store::open(&folder) {
            Ok(_) => println!("opened while full"),
            Err(error) => println!("failed to open while full: {}", error_text(&error)),
        }
        std::fs::remove_file(filler).unwrap();
        let (_, actual, _) = Store::open(&folder).unwrap();
        let mut replay = workload_for(seed + round, content.clone()).only_batches();
        while replay.num_ops() < acknowledged || !is_equivalent(replay.content(), &actual) {
            assert!(
                replay.num_ops() <= workload.num_ops(),
                "{}",
                difference(replay.content(), &actual)
            );
            replay.step();
        }
        content = actual;
    }
}

#[test]
#[ignore = "the child process of `read_only_disk_is_reported`"]
fn read_only() {
    let Some(disk) = std::env::var_os(DISK_ENV_VAR) else {
        return;
    };
    let folder = Path::new(&disk).join("store");
    let (mut store, ..) = Store::open(&folder).unwrap();
    let mut workload = workload_for(8, Recovered::default());
    for _ in 0..50 {
        workload.step().apply(&mut store).unwrap();
    }
    store.sync().unwrap();
    drop(store);
    remount("remount,ro", Path::new(&disk));
    let text = error_text(&Store::open(&folder).unwrap_err());
    println!("{text}");
    assert!(
        text.contains(folder.to_str().unwrap()) && text.contains("is writable"),
        "{text}"
    );
    remount("remount,rw", Path::new(&disk));
    assert_eq!(Store::open(&folder).unwrap().1, *workload.content());
}

#[test]
fn full_disk_stops_the_replica_without_data_loss() {
    on_small_disk("full");
}

#[test]
fn read_only_disk_is_reported() {
    on_small_disk("read_only");
}
