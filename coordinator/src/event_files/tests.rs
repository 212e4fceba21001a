//! Tests of the event files after a restart and after a snapshot is installed.

use super::*;

fn open(folder: &Path, index: u64, lengths: &[(&str, u64)]) -> Result<EventFiles, EventFilesError> {
    let lengths = lengths
        .iter()
        .map(|(job, length)| ((*job).to_owned(), *length));
    EventFiles::open(folder, index, lengths.collect(), Disk::default(), |error| {
        panic!("{error}")
    })
}

fn append(event_files: &EventFiles, job: &str, line: &str) {
    event_files.append(job.to_owned(), line.to_owned());
    assert!(event_files.sync());
}

fn text(folder: &Path, job: &str) -> String {
    fs::read_to_string(file_path(folder, job)).unwrap()
}

#[test]
fn files_roll_back_to_snapshot_lengths() {
    let folder = tempfile::tempdir().unwrap();
    let event_files = open(folder.path(), 1, &[]).unwrap();
    append(&event_files, "a", "one\n");
    append(&event_files, "a", "two\n");
    append(&event_files, "b", "three\n");
    assert_eq!(event_files.lengths()["a"], 8);
    // The base snapshot covers one line; a crash corrupted the data after it.
    fs::write(file_path(folder.path(), "a"), "one\n\0w").unwrap();
    let event_files = open(folder.path(), 9, &[("a", 4)]).unwrap();
    assert_eq!(event_files.lengths(), [("a".to_owned(), 4)].into());
    assert_eq!(*event_files.stream("a").1.borrow(), 4);
    assert_eq!(*event_files.stream("b").1.borrow(), 0);
    append(&event_files, "a", "two\n");
    append(&event_files, "b", "three\n");
    assert_eq!(text(folder.path(), "a"), "one\ntwo\n");
    let error = open(folder.path(), 9, &[("a", 100)]).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("the file has 8 bytes, but the snapshot expects 100"),
        "{error}"
    );
}

#[test]
fn staged_events_are_appended_to_the_files() {
    let folder = tempfile::tempdir().unwrap();
    let event_files = open(folder.path(), 1, &[]).unwrap();
    append(&event_files, "a", "one\n");
    let staging = staging_folder(folder.path(), 7);
    for old in [3, 7] {
        fs::create_dir(staging_folder(folder.path(), old)).unwrap();
    }
    fs::write(staging.join(StagedFile::name("a", 4)), "two\n").unwrap();
    fs::write(staging.join(StagedFile::name("new", 0)), "first\n").unwrap();
    let (_, stream) = event_files.stream("a");
    let lengths: EventFileLengths = [("a".to_owned(), 8), ("new".to_owned(), 6)].into();
    event_files.install(7, lengths);
    assert!(event_files.sync());
    assert_eq!(*stream.borrow(), 8);
    assert_eq!(text(folder.path(), "a"), "one\ntwo\n");
    assert_eq!(text(folder.path(), "new"), "first\n");
    append(&event_files, "new", "second\n");
    assert!(!staging.exists() && !staging_folder(folder.path(), 3).exists());
    // Simulate a crash while the events were being moved into the files: the move is repeated.
    fs::create_dir(&staging).unwrap();
    fs::write(staging.join(StagedFile::name("a", 4)), "two\n").unwrap();
    fs::write(file_path(folder.path(), "a"), "one\ntw").unwrap();
    open(folder.path(), 7, &[("a", 8)]).unwrap();
    assert_eq!(text(folder.path(), "a"), "one\ntwo\n");
}

#[tokio::test]
async fn compressed_events_can_be_replayed_extended_and_deleted() {
    let folder = tempfile::tempdir().unwrap();
    // The job's folder must not be mistaken for a staging folder.
    let folder = folder.path();
    let job = "incoming-1";
    let path = file_path(folder, job);
    let old = format!("{:999}\n", 1).repeat(1100);
    let length = old.len() as u64;
    let read = || io::read_to_string(EventFile::open(&path).unwrap().reader(0..u64::MAX)).unwrap();
    let event_files = open(folder, 1, &[]).unwrap();
    append(&event_files, job, &old.repeat(2));
    for min_bytes in [length + 1, length] {
        assert!(path.exists());
        let compression = Compression::default();
        compression.start([(job.to_owned(), length)].into());
        let task = compression.task(event_files.clone(), min_bytes);
        drop(compression);
        task.await;
    }
    append(&event_files, job, "new\n");
    assert!(!path.exists() && read() == old.repeat(2) + "new\n");

    let event_files = open(folder, 5, &[(job, length)]).unwrap();
    append(&event_files, job, &old);
    let staging = staging_folder(folder, 7);
    let received = old.repeat(3);
    fs::create_dir(&staging).unwrap();
    fs::write(staging.join(StagedFile::name(job, 10)), &received[10..]).unwrap();
    event_files.install(7, [(job.to_owned(), 3 * length)].into());
    assert!(event_files.sync() && read() == received);

    let removed = RemovedJobs {
        removal_round: 1,
        ..RemovedJobs::default()
    };
    event_files.delete(Arc::new(removed)).await.unwrap();
    assert_eq!(fs::read_dir(folder).unwrap().count(), 0);
}

#[test]
fn events_are_written_when_jobs_outnumber_the_open_file_limit() {
    let folder = tempfile::tempdir().unwrap();
    let event_files = open(folder.path(), 1, &[]).unwrap();
    for round in 0..2 {
        for job in 0..MAX_OPEN_FILES + 10 {
            event_files.append(format!("job{job}"), format!("{round}\n"));
        }
    }
    assert!(event_files.sync());
    assert_eq!(text(folder.path(), "job5"), "0\n1\n");
}
