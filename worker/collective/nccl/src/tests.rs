//! NCCL tests that need no GPU. They cover the library search, and check that other calls fail with
//! a typed error instead of hanging.
//!
//! Tests that need the library run if NCCL is installed or `MUSTER_NCCL_LIB` is set, and otherwise
//! print that they were skipped. The self-test covers everything that needs a device.

use std::ffi::OsString;
use std::path::Path;

use muster_cluster::{Generation, History};
use muster_collective::memory;

use super::library::Search;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns this machine's NCCL library, or prints a skip notice and returns `None`.
fn find_or_skip() -> Option<Library> {
    match Library::find(None) {
        Ok(library) => Some(library),
        Err(error) => {
            eprintln!("SKIPPED: NCCL is unavailable: {error}");
            None
        }
    }
}

/// Returns whether this machine has a device, in which case some expected errors do not occur.
fn has_device() -> bool {
    driver::Context::new(0).is_ok()
}

#[test]
fn missing_library_error_lists_the_searched_paths() {
    let folder = tempfile::tempdir().expect("a folder");
    let error = Search::for_path(folder.path())
        .open()
        .expect_err("the directory is empty");
    for name in ["libnccl.so.2", "libnccl.so"] {
        let location = folder.path().join(name).display().to_string();
        assert!(error.detail.contains(&location), "{error}");
    }
    assert!(error.detail.contains(LIBRARY_ENV_VAR), "{error}");

    let file = folder.path().join("libnccl.so.2");
    std::fs::write(&file, "no library").expect("written");
    let error = Search::for_path(&file)
        .open()
        .expect_err("the file is not a library");
    assert!(
        error.detail.contains(&file.display().to_string()),
        "{error}"
    );
}

#[test]
fn packages_of_every_python_version_are_searched() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut files = Vec::new();
    for python in ["python3.12", "python3.9"] {
        let packages = folder.path().join("lib").join(python).join("site-packages");
        let lib = packages.join("nvidia/nccl/lib");
        std::fs::create_dir_all(&lib).expect("the directory is created");
        files.push(lib.join("libnccl.so.2"));
    }
    for file in &files {
        std::fs::write(file, "no library").expect("written");
    }
    let root = folder.path().as_os_str().to_owned();
    let variable = |name: &str| (name == "VIRTUAL_ENV").then(|| root.clone());
    let search = format!("{:?}", Search::default_locations(&variable));
    for file in &files {
        assert!(search.contains(&file.display().to_string()), "{search}");
    }
    let empty_env = |_: &str| -> Option<OsString> { None };
    let search = format!("{:?}", Search::default_locations(&empty_env));
    assert!(
        search.contains("libnccl.so.2"),
        "the dynamic loader's path is searched"
    );
    assert!(!search.contains(&root.display().to_string()), "{search}");
}

#[test]
fn library_without_nccl_functions_is_rejected_with_the_missing_name() {
    // libm is available on every test machine.
    let Err(error) = Search::for_path(Path::new("libm.so.6")).open() else {
        panic!("libm is not NCCL");
    };
    assert!(error.detail.contains("no function nccl"), "{error}");
}

#[test]
fn library_reports_its_version_and_creates_ids() {
    let Some(library) = find_or_skip() else {
        return;
    };
    assert!(library.version() >= 21800, "{library:?}");
    let first_id = library.unique_id();
    let other = library.unique_id();
    let first_id = first_id.expect("an id");
    let other = other.expect("another");
    assert_ne!(first_id.0, other.0);
    let reloaded = Library::find(None).expect("the library was found before");
    assert_eq!(reloaded.location(), library.location());
}

#[test]
fn communicator_without_a_device_fails_with_a_message() {
    let Some(library) = find_or_skip() else {
        return;
    };
    if has_device() {
        eprintln!("SKIPPED: a CUDA device is present");
        return;
    }
    // NCCL either accepts the call or rejects it immediately, but never connects.
    let id = library.unique_id().expect("an id");
    let start = Instant::now();
    let communicator = communicator::Communicator::begin(&library, id, RankId(0), 2);
    let error = match communicator {
        Err(error) => error,
        Ok(communicator) => loop {
            match communicator.is_settled() {
                Ok(false) if start.elapsed() < TIMEOUT => std::thread::yield_now(),
                Ok(settled) => panic!("settled: {settled}"),
                Err(error) => break error,
            }
        },
    };
    assert!(start.elapsed() < TIMEOUT, "took {:?}", start.elapsed());
    assert!(error.detail.contains("NCCL_DEBUG=INFO"), "{error}");

    // The engine fails before it calls NCCL.
    let communicator =
        CommunicatorThread::start(move |_| NcclEngine::begin(&library, id, RankId(0), 2, 0));
    let mut communicator = communicator.expect("a thread");
    let error = communicator
        .wait_ready(TIMEOUT)
        .expect_err("there is no device");
    assert!(error.detail.contains("CUDA"), "{error}");
    assert!(communicator.abort(TIMEOUT));
}

#[test]
fn connect_failure_is_reported_on_all_ranks_and_group_stays_usable() {
    if has_device() {
        eprintln!("SKIPPED: a CUDA device is present");
        return;
    }
    let groups = memory::groups(History(1), Generation(1), 2);
    let ranks = groups.into_iter().map(|mut group| {
        std::thread::spawn(move || {
            let start = Instant::now();
            let connected = connect(&mut group, &Options::default(), TIMEOUT);
            assert!(start.elapsed() < TIMEOUT, "took {:?}", start.elapsed());
            match connected {
                Err(Error::Device { detail }) => {
                    let is_other = detail.starts_with("rank 0 cannot use NCCL: ");
                    assert_eq!(is_other, group.membership().rank == RankId(1), "{detail}");
                }
                other => panic!("{other:?}"),
            }
            let reached = group.barrier(TIMEOUT);
            reached.expect("the group remains usable");
        })
    });
    for rank in ranks.collect::<Vec<_>>() {
        rank.join().expect("no panic");
    }
    let mut single_rank = memory::groups(History(1), Generation(1), 1).remove(0);
    let result = connect(&mut single_rank, &Options::default(), TIMEOUT);
    assert!(
        matches!(result, Ok(None)),
        "a single-rank world needs no library"
    );
}

#[test]
fn readiness_messages_are_decoded_or_rejected() {
    let world = Membership {
        history: History(1),
        generation: Generation(1),
        rank: RankId(1),
        size: 2,
    };
    let ready = |version, id| Readiness::to_bytes(&Ok(Readiness { version, id }));
    let id = UniqueId([7; 128]);
    let agreed = check_readiness(&world, &[ready(22805, Some(id)), ready(22805, None)]);
    assert_eq!(agreed.expect("the ranks agree").0, id.0);
    let missing = Readiness::to_bytes(&Err(DeviceTransportError::new("no driver")));
    let refusals: [(Vec<u8>, Vec<u8>, &str); 6] = [
        (
            missing.clone(),
            ready(22805, None),
            "rank 0 cannot use NCCL: no driver",
        ),
        (ready(22805, Some(id)), missing, "no driver"),
        (
            ready(22805, Some(id)),
            ready(22900, None),
            "rank 1 has NCCL 22900",
        ),
        (
            ready(22805, None),
            ready(22805, None),
            "did not send an NCCL unique id",
        ),
        (
            Vec::new(),
            ready(22805, None),
            "malformed NCCL readiness message of 0 bytes",
        ),
        (
            ready(22805, Some(id))[..60].to_vec(),
            ready(22805, None),
            "malformed NCCL readiness message of 60 bytes",
        ),
    ];
    for (first, second, expected) in refusals {
        match check_readiness(&world, &[first, second]) {
            Err(Error::Device { detail }) => assert!(detail.contains(expected), "{detail}"),
            other => panic!("{:?}", other.map(|id| id.0)),
        }
    }
}

#[test]
fn ranks_rendezvous_at_the_address_of_rank_0() {
    let local = "127.0.0.1:0".parse().expect("an address");
    let address = std::net::TcpListener::bind::<std::net::SocketAddr>(local)
        .and_then(|socket| socket.local_addr())
        .expect("a free port");
    let ranks: Vec<_> = (0..3)
        .rev()
        .map(|rank| {
            std::thread::spawn(move || check::rendezvous(RankId(rank), 3, address, TIMEOUT))
        })
        .collect();
    let mut results: Vec<_> = ranks
        .into_iter()
        .map(|rank| rank.join().expect("no panic").expect("all ranks connect"))
        .collect();
    results.reverse();
    let addrs: Vec<_> = results
        .iter()
        .map(|(listener, _)| listener.addr())
        .collect();
    assert!(results.iter().all(|(_, peers)| *peers == addrs));
    let invalid = check::rendezvous(RankId(1), 2, address, Duration::from_millis(50));
    assert!(invalid.is_err(), "rank 0 has stopped listening");
}

#[test]
fn check_spawns_and_waits_for_its_processes() {
    let shell = |rank: RankId, address: std::net::SocketAddr| {
        let mut shell = std::process::Command::new("sh");
        let script = "echo \"$0 $1 $NCCL_HOSTID\"; [ $0 = 0 ] || kill -9 $$";
        shell.args(["-c", script, &rank.to_string(), &address.to_string()]);
        shell
    };
    let exits = check::check(2, true, TIMEOUT, shell).expect("both processes exit");
    assert!(exits[0].status.success());
    assert!(exits[0].output.ends_with(" muster-check-0\n"), "{exits:?}");
    assert_eq!(exits[1].status.code(), None, "the process was killed");
    let hanging = |_: RankId, _: std::net::SocketAddr| {
        let mut sleep = std::process::Command::new("sleep");
        sleep.arg("600");
        sleep
    };
    let start = Instant::now();
    let error = check::check(1, false, Duration::from_millis(50), hanging);
    let kind = error.map(|_| ()).map_err(|error| error.kind());
    assert_eq!(kind, Err(std::io::ErrorKind::TimedOut));
    assert!(start.elapsed() < TIMEOUT);
}
