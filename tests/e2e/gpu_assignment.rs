//! The GPUs that ranks get, against the stand-in for NVML. The programs are shell scripts that
//! print the GPU which `cuda:LOCAL_RANK` would select. `python/tests/test_gpu_faults.py` covers
//! `muster.Run` programs.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod faults;
mod utilization;

use std::fs;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use muster_tests::{ReservedPort, Sandbox, eventually, standin_library, with_default_detect};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sets `gpu` to the number, from 1, of the rank's GPU, and `visible` to the number of GPUs.
const FIND_GPU: &str = r#"list=$(echo "$CUDA_VISIBLE_DEVICES" | tr , '\n')
    gpu=$(echo "$list" | sed -n "$((LOCAL_RANK + 1))s/.*-0*//p"); visible=$(echo "$list" | grep -c GPU)"#;

/// A job that holds its GPUs until it is stopped.
pub(crate) const GPU_JOB: &str =
    "program.command = ['sleep', '600']\nworkers = { min = 1, max = 1, device = 'cuda' }";

/// A simulated machine. Its faults are files in the sandbox.
pub(crate) struct Machine<'a> {
    sandbox: &'a Sandbox,
    num_gpus: u32,
    /// Makes the UUIDs unique, because GPU claims are shared by all tests.
    id: u32,
}

impl<'a> Machine<'a> {
    pub(crate) fn new(sandbox: &'a Sandbox, num_gpus: u32) -> Self {
        static NUM_MACHINES: AtomicU32 = AtomicU32::new(0);
        let library = standin_library("muster-standin-nvml");
        let link = sandbox.path().join("libnvidia-ml.so.1");
        if !link.exists() {
            std::os::unix::fs::symlink(library, link).unwrap();
        }
        let id = std::process::id() << 8 | NUM_MACHINES.fetch_add(1, Ordering::Relaxed);
        Self {
            sandbox,
            num_gpus,
            id,
        }
    }

    pub(crate) fn muster(&self, arguments: &str) -> Command {
        let mut command = self.sandbox.muster();
        command.args(with_default_detect(arguments.split(' ')));
        command.env_remove("CUDA_VISIBLE_DEVICES");
        command.env("LD_LIBRARY_PATH", self.sandbox.path());
        command.env("STANDIN_FAULTS", self.sandbox.path());
        command.env("STANDIN_GPUS", self.num_gpus.to_string());
        command.env("STANDIN_MACHINE", self.id.to_string());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Returns a `muster run` command for a script that can use the variables of [`FIND_GPU`].
    fn run(&self, options: &str, script: &str) -> Command {
        let mut command = self.muster(&format!("run {options} -- sh -c"));
        command.arg(format!("{FIND_GPU}; {script}"));
        command
    }

    /// Runs a script that prints its GPU and the number of visible ones, such as `3/8`.
    fn print_gpus(&self, options: &str) -> Command {
        self.run(options, "echo $gpu/$visible")
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.sandbox.path().join(file), text).unwrap();
    }

    fn wait_for_file(&self, file: &str) {
        let exists = || self.sandbox.path().join(file).exists().then_some(());
        eventually(TIMEOUT, file, exists);
    }
}

/// Checks a command's exit code. Returns the sorted last words of its stdout lines, and stderr.
#[track_caller]
fn finish(child: Child, code: i32) -> (String, String) {
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{stdout}\n{stderr}");
    let words = stdout.lines().filter_map(|line| line.rsplit(' ').next());
    let mut words: Vec<&str> = words.collect();
    words.sort_unstable();
    (words.join(" "), stderr)
}

#[track_caller]
fn printed(command: &mut Command) -> String {
    finish(command.spawn().unwrap(), 0).0
}

#[test]
fn each_rank_of_a_script_gets_its_own_gpu() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 8);
    assert_eq!(
        printed(&mut machine.print_gpus("--nproc gpu")),
        "1/8 2/8 3/8 4/8 5/8 6/8 7/8 8/8"
    );
    let mut auto = machine.print_gpus("--nproc auto");
    assert_eq!(printed(auto.env("CUDA_VISIBLE_DEVICES", "6,2")), "3/2 7/2");
    let tensorflow = "--nproc 2 --env tensorflow";
    let own_gpu = "echo $visible-${CUDA_VISIBLE_DEVICES##*0}";
    assert_eq!(printed(&mut machine.run(tensorflow, own_gpu)), "1-1 1-2");
}

#[test]
fn device_option_selects_what_a_script_sees() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 4);
    let variable = "echo =${CUDA_VISIBLE_DEVICES-unset}";
    for (options, script, expected) in [
        ("--nproc 2", variable, "=unset =unset"),
        ("--nproc 2 --device cpu", variable, "= ="),
        ("--nproc 2 --device cuda", "echo $gpu/$visible", "1/2 2/2"),
        (
            "--nproc gpu --device unmanaged --ranks 3",
            variable,
            "=unset",
        ),
    ] {
        assert_eq!(
            printed(&mut machine.run(options, script)),
            expected,
            "{options}"
        );
    }
}

#[test]
fn concurrent_runs_get_different_gpus() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 2);
    let script = "touch on-$gpu; until [ -e go ]; do sleep 0.02; done";
    let runs = ["a", "b"].map(|name| {
        let options = format!("--device cuda --name {name}");
        machine.run(&options, script).spawn().unwrap()
    });
    machine.wait_for_file("on-1");
    machine.wait_for_file("on-2");
    let (_, error) = finish(machine.print_gpus("--nproc gpu").spawn().unwrap(), 2);
    assert!(
        error.contains("another muster run or worker has 2 of the 2 GPUs"),
        "{error}"
    );
    machine.write("go", "");
    for run in runs {
        finish(run, 0);
    }
}

#[test]
fn slurm_tasks_divide_the_gpus_of_a_machine() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 8);
    let all = ["0,1,2,3,4,5,6,7"; 2];
    let halves = ["0,1,2,3", "4,5,6,7"];
    // A task is unbound, bound by a variable, or bound by a control group that hides other GPUs.
    let bindings = [
        ("SLURM_STEP_GPUS", all, 8),
        ("CUDA_VISIBLE_DEVICES", halves, 8),
        ("STANDIN_ACCESSIBLE", halves, 4),
    ];
    for (step, (variable, values, num_visible)) in bindings.into_iter().enumerate() {
        let [first, second] = [0, 1].map(|task: usize| {
            let mut command = machine.print_gpus("--nproc gpu");
            command.envs([
                ("SLURM_STEP_NUM_TASKS", "2"),
                ("SLURM_PROCID", &task.to_string()),
                ("SLURM_LOCALID", &task.to_string()),
                ("SLURM_JOB_ID", &machine.id.to_string()),
                ("SLURM_STEP_ID", &step.to_string()),
                ("SLURM_LAUNCH_NODE_IPADDR", "127.0.0.1"),
                (variable, values[task]),
            ]);
            command.spawn().unwrap()
        });
        let expected: Vec<String> = (1..=8).map(|gpu| format!("{gpu}/{num_visible}")).collect();
        assert_eq!(finish(first, 0).0, expected.join(" "), "{variable}");
        finish(second, 0);
    }
}

#[test]
fn launchers_of_several_nodes_choose_their_own_gpus() {
    let sandbox = Sandbox::new(BINARY);
    let reserved = ReservedPort::any();
    let port = reserved.address.port();
    let [first, second] = [(0, 2), (1, 3)].map(|(rank, num_gpus)| {
        let options =
            format!("--nnodes 2 --node-rank {rank} --master-port {port} --nproc-per-node gpu");
        let machine = Machine::new(&sandbox, num_gpus);
        machine.print_gpus(&options).spawn().unwrap()
    });
    assert_eq!(finish(first, 0).0, "1/2 2/2");
    assert_eq!(finish(second, 0).0, "1/3 2/3 3/3");
}

#[test]
fn job_file_of_a_program_gets_gpus_in_a_local_run() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 2);
    machine.write("print.sh", &format!("{FIND_GPU}; echo $gpu/$visible"));
    let job = "program.command = ['sh', 'print.sh']\nworkers = { max = 4, device = 'cuda' }";
    machine.write("job.toml", job);
    assert_eq!(printed(&mut machine.muster("train job.toml")), "1/2 2/2");
}

#[test]
fn impossible_gpu_requests_are_explained() {
    let sandbox = Sandbox::new(BINARY);
    let machine = Machine::new(&sandbox, 2);
    let refused = |command: &mut Command, expected: &str| {
        let (_, error) = finish(command.spawn().unwrap(), 2);
        assert!(error.contains(expected), "{error}");
    };
    for (options, expected) in [
        (
            "--device tpu",
            "possible values: auto, cuda, cpu, unmanaged",
        ),
        (
            "--device cuda --nproc 3",
            "each rank (3), but there are only 2 GPUs",
        ),
        ("--device cpu --nproc gpu", "conflicts with --device cpu"),
    ] {
        refused(&mut machine.print_gpus(options), expected);
    }
    let per_gpu = || machine.print_gpus("--nproc gpu");
    refused(
        per_gpu().env("CUDA_VISIBLE_DEVICES", ""),
        "hides all 2 GPUs",
    );
    refused(per_gpu().env("STANDIN_GPUS", "0"), "reports no GPUs");
    if !cfg!(feature = "cuda") {
        let built_in = "train small.toml --set workers.device=cuda";
        refused(
            &mut machine.muster(built_in),
            "no CUDA support for built-in models",
        );
    }
    machine.write("nvmlInit_v2.error", "18");
    refused(&mut per_gpu(), "driver on this machine is not responding");
    if std::path::Path::new("/proc/driver/nvidia").exists() {
        eprintln!("SKIPPED: an NVIDIA driver is present");
    } else {
        refused(
            per_gpu().env_remove("LD_LIBRARY_PATH"),
            "has no NVIDIA driver",
        );
    }
}

#[test]
fn process_sees_as_many_gpus_as_its_job_requests() {
    let mut cluster = muster_tests::Cluster::with(BINARY, &["--gather-ms", "0"]);
    let arguments = format!("worker --name a --devices 2 --join {}", cluster.address);
    let mut worker = Machine::new(&cluster.sandbox, 4).muster(&arguments);
    cluster.spawn("a", &mut worker);
    let root = cluster.sandbox.path();
    let script = "echo ${CUDA_VISIBLE_DEVICES-unset} | sed 's/GPU[^,]*-0*//g' >seen-$RANK";
    fs::write(root.join("show.sh"), script).unwrap();
    let job = "program.command = ['sh', 'show.sh']\nworkers = { min = 2, max = 2 }";
    fs::write(root.join("show.toml"), job).unwrap();
    for (name, setting, expected) in [
        ("two", "workers.gpus=2", ["1,2\n", "3,4\n"]),
        ("none", "workers.gpus=0", ["\n", "\n"]),
        ("cpu", "workers.device=cpu", ["unset\n", "unset\n"]),
    ] {
        cluster.submit("show.toml", &[&format!("name={name}"), setting]);
        assert!(cluster.run_ok(&["wait", name]).contains("completed"));
        let mut seen =
            ["seen-0", "seen-1"].map(|file| fs::read_to_string(root.join(file)).unwrap());
        seen.sort();
        assert_eq!(seen, expected, "{setting}");
    }
}
