//! Hardware errors take a GPU out of service; a program's own errors do not.

use std::process::Stdio;

use muster_tests::{Cluster, Sandbox, eventually};

use super::{BINARY, FIND_GPU, Machine, TIMEOUT, finish};

/// Creates a file such as `on-2-of-3` (GPU and world size), and waits for the file `go`.
const WAIT: &str = "touch on-$gpu-of-$WORLD_SIZE; until [ -e go ]; do sleep 0.02; done";

/// Returns a command that fails as PyTorch does with this CUDA error.
fn raise(error: &str) -> String {
    format!(
        r"printf 'Traceback (most recent call last):\n  f()\nRuntimeError: {error}\n' >&2; exit 1"
    )
}

#[test]
fn script_continues_without_a_gpu_that_it_reports_as_faulty() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 3);
    // The program's error suffices, even if NVML cannot deliver events.
    machine.write("nvmlDeviceRegisterEvents.error", "999");
    let ecc = raise("CUDA error: uncorrectable ECC error encountered");
    let script = format!("if [ $gpu = 2 ]; then {ecc}; fi; {WAIT}");
    let run = machine.run("--nproc gpu --max-restarts 0", &script).spawn();
    machine.wait_for_file("on-1-of-2");
    machine.wait_for_file("on-3-of-2");
    machine.write("go", "");
    let (_, events) = finish(run.unwrap(), 0);
    let reason = "cuda:1 is faulty: RuntimeError: CUDA error: uncorrectable ECC error";
    assert!(events.contains(reason), "{events}");
}

#[test]
fn run_fails_once_too_few_gpus_are_left() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 2);
    let run = machine.run("--nproc 2 --device cuda", WAIT).spawn();
    machine.wait_for_file("on-2-of-2");
    machine.write("1.lost", "");
    let (_, error) = finish(run.unwrap(), 1);
    assert!(
        error.contains(
            "error: too few healthy GPUs are left (1, but the job needs 2): worker-1/cuda:1"
        ),
        "{error}"
    );
}

#[test]
fn nvlink_error_takes_a_gpu_out_of_service_only_if_it_needs_a_reset() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 3);
    let run = machine.run("--nproc gpu", WAIT).spawn();
    machine.wait_for_file("on-3-of-3");
    machine.write("0.xid", "145");
    machine.write("2.recovery", "1");
    machine.write("2.xid", "149");
    machine.wait_for_file("on-1-of-2");
    machine.wait_for_file("on-2-of-2");
    machine.write("go", "");
    let (_, events) = finish(run.unwrap(), 0);
    assert!(
        events.contains("the GPU must be reset (Xid 149)"),
        "{events}"
    );
}

#[test]
fn mig_instance_fails_with_its_gpu_but_not_with_another_instance() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 1);
    let mut run = machine.run("--nproc gpu", WAIT);
    let run = run.env("STANDIN_MIG", "true").spawn();
    machine.wait_for_file("on-1-of-1");
    // If the contained ECC error counted, it would be the reported fault.
    machine.write("0.xid", "119 94");
    let (_, error) = finish(run.unwrap(), 1);
    assert!(error.contains("GSP firmware error (Xid 119)"), "{error}");
}

#[test]
fn errors_of_the_script_take_no_gpu_out_of_service() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 2);
    for (script, code, expected) in [
        (
            raise("CUDA error: an illegal memory access was encountered"),
            1,
            "illegal memory access",
        ),
        (
            raise("CUDA error: unspecified launch failure"),
            1,
            "(after 2 attempts)",
        ),
        (raise("CUDA out of memory."), 1, "the GPU is out of memory"),
        ("exit 69".to_owned(), 69, "exited with code 69"),
    ] {
        let run = machine.run("--nproc gpu --max-restarts 1", &script).spawn();
        let (_, error) = finish(run.unwrap(), code);
        assert!(
            error.contains(expected) && !error.contains("faulty"),
            "{error}"
        );
    }
}

#[test]
fn cluster_names_a_faulty_gpu_and_returns_it_to_service() {
    let mut cluster = Cluster::new(BINARY);
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 3);
    let mut worker = machine.muster(&format!("worker --name w --join {}", cluster.address()));
    cluster.spawn("w", worker.stdout(Stdio::null()));
    cluster.wait_for_workers(1);
    let script = format!("{FIND_GPU}; {WAIT}");
    machine.write("wait.sh", &script);
    let job = "name = 'job'\nprogram.command = ['sh', 'wait.sh']\n\
               [workers]\nmin = 1\nmax = 3\ndevice = 'cuda'";
    machine.write("job.toml", job);
    cluster.submit(sandbox.path().join("job.toml").to_str().unwrap(), &[]);
    machine.wait_for_file("on-3-of-3");

    // An application can cause Xid 31 on any GPU.
    machine.write("0.xid", "31");
    machine.write("2.xid", "79");
    machine.wait_for_file("on-1-of-2");
    machine.wait_for_file("on-2-of-2");
    let nodes = cluster.run_ok(&["nodes"]);
    assert!(
        nodes.contains("03) is faulty: the GPU has fallen off the bus (Xid 79)"),
        "{nodes}"
    );
    let json = cluster.run_ok(&["nodes", "--json"]);
    assert_eq!(json.matches("\"fault\":null").count(), 2, "{json}");

    cluster.submit("small.toml", &["name=built-in", "workers.device=cuda"]);
    eventually(TIMEOUT, "the built-in job to wait", || {
        let status = cluster.run_ok(&["show", "built-in"]);
        let is_explained = status.contains("w/cuda:2 is faulty")
            && (cfg!(feature = "cuda") || status.contains("w offers its GPUs only to programs"));
        is_explained.then_some(())
    });
    let _ = cluster.run_ok(&["cancel", "built-in"]);

    std::fs::remove_file(sandbox.path().join("on-3-of-3")).unwrap();
    let _ = cluster.run_ok(&["drain", "w", "--undo"]);
    machine.wait_for_file("on-3-of-3");
    assert!(!cluster.run_ok(&["nodes"]).contains("faulty"));
    machine.write("go", "");
    assert!(cluster.run_ok(&["wait", "job"]).contains("completed"));
}
