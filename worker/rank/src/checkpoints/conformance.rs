//! One suite for every [`CheckpointStore`]. The bucket has a `file://` URL, and the file stores have
//! a stand-in for the worker daemon; the end-to-end tests in `recovery` run against real ones.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use muster_cluster::ids::Step;
use muster_cluster::state::Manifest;
use muster_proto::{frame, v1};
use muster_rank_engine::RankError;
use muster_trainer::checkpoint::{FileKind, FileRef};
use tempfile::TempDir;
use v1::store_request::Operation;

use super::launcher::Launcher;
use super::{CheckpointServer, CheckpointStore, open_directly};
use crate::cluster_files::ClusterFiles;
use crate::daemon_connection::DaemonEndpoint;
use crate::shared::Shared;

/// A prepared store, whose files end up in `folder`.
struct Fixture {
    store: Arc<dyn CheckpointStore>,
    folder: PathBuf,
    _server: CheckpointServer,
    _root: TempDir,
}

/// Runs a test against each implementation.
fn for_each_store(test: fn(&Fixture)) {
    for kind in ["folder", "bucket", "file stores", "launcher"] {
        println!("{kind}");
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("job-0000000a");
        let server = CheckpointServer::start([127, 0, 0, 1].into(), root.path(), "token").unwrap();
        let shared = start_daemon(root.path());
        let url = format!("file://{}", folder.display());
        let store = match kind {
            "folder" => open_directly(&shared, &folder, false),
            "bucket" => open_directly(&shared, url.as_ref(), false),
            "file stores" => open_directly(&shared, &folder, true),
            _ => Arc::new(Launcher::parse(server.access(), &folder).unwrap()),
        };
        store.prepare(&assignment(0)).unwrap();
        test(&Fixture {
            store,
            folder,
            _server: server,
            _root: root,
        });
    }
}

/// Starts a daemon for a job on one machine, whose holders have lost every file.
fn start_daemon(root: &Path) -> Arc<Shared> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    let started = stat
        .rsplit_once(") ")
        .unwrap()
        .1
        .split(' ')
        .nth(19)
        .unwrap();
    let file = root.join("daemon");
    let address = listener.local_addr().unwrap();
    fs::write(&file, format!("{address} {} {started}", std::process::id())).unwrap();
    let reports = TcpStream::connect(address).unwrap();
    let unread = listener.accept().unwrap();
    thread::spawn(move || {
        let _unread = unread;
        for mut stream in listener.incoming().flatten() {
            frame::read::<v1::FromRank>(&mut stream).unwrap();
            let request: v1::StoreRequest = frame::read(&mut stream).unwrap().unwrap();
            (&stream)
                .take(request.bytes)
                .read_to_end(&mut Vec::new())
                .unwrap();
            let reply = v1::StoreReply {
                sharing: v1::FolderSharing::OneMachine.into(),
                holders: vec!["a".to_owned(), "b".to_owned()],
                is_lost: matches!(request.operation, Some(Operation::Get(_))),
                ..v1::StoreReply::default()
            };
            stream.write_all(&frame::encode(&reply)).unwrap();
        }
    });
    let daemon = DaemonEndpoint {
        file,
        token: Vec::new(),
        orphan_timeout: Duration::from_secs(10),
    };
    let files = ClusterFiles::new(daemon, v1::RankKey::default());
    let records = std::sync::mpsc::channel().0;
    Arc::new(Shared::new(assignment(0), reports, records, files))
}

fn assignment(first_step: u64) -> v1::Assignment {
    v1::Assignment {
        generation: 1,
        first_step,
        ..v1::Assignment::default()
    }
}

impl Fixture {
    /// Writes a checkpoint of two files, without its description.
    fn write(&self, step: u64) -> v1::Manifest {
        let files = [FileKind::Optimizer, FileKind::Params].map(|kind| {
            let content = format!("{kind} of {step}");
            let file = self
                .store
                .publish(Step(step), kind, &content.as_bytes().into());
            v1::FileRef::from(&file.unwrap())
        });
        v1::Manifest {
            history: 1,
            step,
            folder: self.folder.display().to_string(),
            files: files.into(),
            ..v1::Manifest::default()
        }
    }

    fn write_and_describe(&self, step: u64) -> v1::Manifest {
        let manifest = self.write(step);
        let metadata = v1::CheckpointMetadata {
            job: "job".to_owned(),
            manifest: Some(manifest.clone()),
            job_id: vec![10; 16],
            owner: "alice".to_owned(),
            ..v1::CheckpointMetadata::default()
        };
        self.store.describe(&metadata).unwrap();
        self.store.describe(&metadata).unwrap();
        manifest
    }

    /// Returns the number of files of each step.
    fn steps(&self) -> BTreeMap<u64, usize> {
        let mut steps = BTreeMap::new();
        for entry in fs::read_dir(&self.folder).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            if let Some(rest) = name.strip_prefix("step-") {
                *steps.entry(rest[..8].parse().unwrap()).or_default() += 1;
            }
        }
        steps
    }
}

#[test]
fn published_file_is_read_back_and_publishing_is_idempotent() {
    for_each_store(|fixture| {
        let manifest = fixture.write(10);
        assert_eq!(fixture.write(10), manifest);
        let read = fixture
            .store
            .read(&manifest, &manifest.files[1].clone().into());
        assert_eq!(read.unwrap(), &b"params of 10"[..]);
        assert_eq!(fixture.steps(), [(10, 2)].into());
    });
}

#[test]
fn corrupt_or_deleted_file_invalidates_its_checkpoint() {
    for_each_store(|fixture| {
        let manifest = fixture.write(10);
        let file = FileRef::from(manifest.files[1].clone());
        let is_damaged = || {
            let read = fixture.store.read(&manifest, &file);
            matches!(read, Err(RankError::Damaged { step: 10, .. }))
        };
        fs::write(fixture.folder.join(&file.name), "PARAMS OF 10").unwrap();
        assert!(is_damaged());
        fs::remove_file(fixture.folder.join(&file.name)).unwrap();
        assert!(is_damaged());
    });
}

#[test]
fn only_described_and_complete_checkpoints_count_as_newer() {
    for_each_store(|fixture| {
        let newer = |step| fixture.store.newer_than(&assignment(step)).unwrap();
        assert_eq!(newer(0), None);
        let [_, _, incomplete] = [10, 20, 30].map(|step| fixture.write_and_describe(step));
        fs::remove_file(fixture.folder.join(&incomplete.files[0].name)).unwrap();
        fixture.write(40);
        let found = newer(10).unwrap();
        assert_eq!(
            Vec::from_iter(found.manifests.iter().map(|it| it.step)),
            [10, 20]
        );
        assert_eq!(
            (found.owner.as_str(), found.job_id),
            ("alice", vec![10; 16])
        );
        assert_eq!(newer(20), None);
    });
}

#[test]
fn commit_removes_what_it_retires_and_reports_what_the_job_does_not_know() {
    for_each_store(|fixture| {
        let [retired, lost, kept] = [20, 30, 40].map(|step| fixture.write_and_describe(step));
        let [stray, _failed, _pending] = [10, 35, 50].map(|step| fixture.write(step));
        fs::write(fixture.folder.join("notes.txt"), "").unwrap();
        let id = |manifest: &v1::Manifest| v1::CommitId {
            history: manifest.history,
            step: manifest.step,
            manifest_hash: Manifest::from(manifest.clone()).hash(),
        };
        let commit = v1::CheckpointCommitted {
            step: 40,
            keep: kept.files.iter().map(|file| file.name.clone()).collect(),
            commits: vec![id(&retired), id(&kept)],
            ..v1::CheckpointCommitted::default()
        };
        let files = stray
            .files
            .iter()
            .chain(&lost.files)
            .map(|file| file.name.as_str());
        let unknown = Vec::from_iter(["notes.txt"].into_iter().chain(files));
        for previous_step in [20, 40] {
            let removed = fixture.store.remove_retired(&commit, Step(previous_step));
            assert_eq!(removed.unwrap(), unknown);
            assert_eq!(fixture.steps(), [(10, 2), (30, 3), (40, 3), (50, 2)].into());
        }
    });
}
