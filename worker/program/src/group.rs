//! A program that is a member of a replica group: the [`GroupProgram`] of a real process.

mod buffer;
mod connection;
mod exit;
mod freeze;

use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use muster_cluster::job::{JobSpec, keys};
use muster_training::Error;
use muster_training::group::{Buffer, Command, Contact, Event, GroupProgram};
use muster_training::spike::SkipPolicy;
use rustix::process::{Pid, Signal, test_kill_process};
use serde::Serialize;

use crate::attached::abort::AbortPipe;
use crate::attached::allocator::HeapUse;
use crate::attached::process::listen;
use crate::attached::run_launch::RunLaunch;
use crate::attached::{invalid_message, unavailable};
use crate::environment::{LaunchSettings, RankPosition, gloo_variable, variables};
use crate::failure::{FailedBatch, log_length, log_since};
use crate::jobs::{Numerics, ProgramSpec};
use crate::keeper::Program;
use crate::launch::Launch;
use crate::store::Store;
use buffer::MemoryFile;
use connection::Message;
use freeze::FreezeDetector;

/// A package refuses a rank whose version is below its own.
const PROTOCOL_VERSION: u32 = 4;

/// The time after which an idle program that does not read its command is killed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of a rank that affect its program.
#[derive(Clone, Copy, Debug)]
pub struct MemberOptions<'a> {
    /// The executable to run as the keeper.
    pub binary: &'a Path,
    /// This machine's address.
    pub host: IpAddr,
    /// Whether the rank has a GPU.
    pub has_gpu: bool,
    /// The time after which a stopped program is killed.
    pub detect_timeout: Duration,
}

/// A rank's program, across all of its launches.
#[derive(Debug)]
pub struct GroupMember {
    program: Program,
    launch: RunLaunch,
    job: String,
    settings: Settings,
    has_gpu: bool,
    abort: AbortPipe,
    store: Option<Store>,
    messages: Receiver<Message>,
    connection: Option<(Pid, UnixStream)>,
    freeze: FreezeDetector,
    log_start: u64,
    numerics: Numerics,
    failed_batch: Option<FailedBatch>,
    precedes_checkpoint: bool,
}

/// The settings that a program reads when it creates its run.
#[derive(Debug, Serialize)]
struct Settings {
    num_shards: u32,
    /// The most shards that a group computes while the job has all of its groups.
    usual_num_shards: u32,
    /// Only the package of 0.6.0 reads this key and the next from here.
    not_finite: Option<String>,
    audit_every: Option<u64>,
    skip_policy: SkipPolicy,
    is_elastic: bool,
    protocol_version: u32,
    in_first_group: bool,
    host: IpAddr,
    abort_pipe: String,
    /// The newest generation that was aborted before the program started.
    aborted: u64,
}

#[derive(Serialize)]
struct CommandLine<'a> {
    #[serde(flatten)]
    command: &'a Command,
    in_first_group: bool,
    /// Present only in an update.
    #[serde(skip_serializing_if = "Option::is_none")]
    precedes_checkpoint: Option<bool>,
}

impl GroupMember {
    /// Starts the keeper and preloads the program's modules. `wake` is called after each event.
    ///
    /// # Errors
    /// Returns an error if a process, thread or socket cannot be created.
    pub fn new(
        spec: &JobSpec,
        program_spec: &ProgramSpec,
        options: MemberOptions<'_>,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let (sender, messages) = channel();
        let post = Arc::new(move |message| {
            // Without a receiver, the rank is exiting.
            let _ = sender.send(message);
            wake();
        });
        let (listener, name) = listen()?;
        let skip_policy = SkipPolicy::from_table(&spec.work.table).map_err(io::Error::other)?;
        connection::serve(listener, skip_policy.clone(), post.clone())?;
        let on_exit = move |exit| post(Message::Exited(exit));
        let mut program = Program::new(options.binary, program_spec.container.as_ref(), on_exit)?;
        let heap = if options.has_gpu {
            HeapUse::General
        } else {
            HeapUse::ShardedModel
        };
        let mut program_spec = program_spec.clone();
        if std::env::var_os("NCCL_NVLS_ENABLE").is_none() {
            // The sums of NVLink switches can vary between calls. The job's variables come later.
            let variable = ("NCCL_NVLS_ENABLE".to_owned(), "0".to_owned());
            program_spec.variables.insert(0, variable);
        }
        let launch = RunLaunch::new(spec, &program_spec, &name, heap);
        let preload = launch.of_member(serde_json::json!({}), true);
        program.prepare(&preload, program_spec.preload.as_deref())?;
        let abort = AbortPipe::new()?;
        let group_size = spec.groups().map_or(1, |groups| groups.size);
        let max_groups = spec.workers.max.div_ceil(group_size).max(1);
        Ok(Self {
            program,
            launch,
            job: spec.name.to_string(),
            settings: Settings {
                num_shards: spec.num_shards,
                usual_num_shards: spec.num_shards.div_ceil(max_groups),
                audit_every: crate::jobs::audit_interval(spec),
                not_finite: spec
                    .work
                    .table
                    .get(keys::train::NOT_FINITE)
                    .map(str::to_owned),
                skip_policy,
                is_elastic: spec.groups().is_some_and(|groups| groups.is_elastic),
                protocol_version: PROTOCOL_VERSION,
                in_first_group: false,
                host: options.host,
                abort_pipe: abort.path(),
                aborted: 0,
            },
            has_gpu: options.has_gpu,
            abort,
            store: None,
            messages,
            connection: None,
            freeze: FreezeDetector::new(options.detect_timeout),
            log_start: 0,
            numerics: program_spec.numerics,
            failed_batch: None,
            precedes_checkpoint: false,
        })
    }

    /// Adds the variables and the GPUs that torchrun would give to `position` in a world of `members`.
    fn place_in_group(
        &self,
        launch: &mut Launch,
        position: u32,
        members: &[Contact],
    ) -> Result<(), Error> {
        // Members that cannot open each other's GPUs count as separate nodes.
        let nodes: Vec<_> = members
            .iter()
            .map(|member| (&member.host, &member.gpu_set))
            .collect();
        let nccl_error_handling = std::env::var("TORCH_NCCL_ASYNC_ERROR_HANDLING").ok();
        let settings = LaunchSettings {
            run_id: &self.job,
            role: None,
            store: members[0].store.parse().map_err(unavailable)?,
            attempt: 0,
            max_restarts: 0,
            error_file: "",
            nccl_error_handling: nccl_error_handling.as_deref(),
        };
        let mut variables = variables(&RankPosition::from_hosts(&nodes, position), &settings);
        let hosts = members.iter().filter_map(|member| member.host.parse().ok());
        variables.extend(gloo_variable(
            self.settings.host,
            &hosts.collect::<Vec<_>>(),
        ));
        // The job's own variables take precedence.
        variables.append(&mut launch.variables);
        launch.variables = variables;
        let local = members
            .iter()
            .zip(&nodes)
            .filter(|(_, node)| **node == nodes[position as usize]);
        let gpus: Vec<&str> = local.map(|(member, _)| member.gpu.as_str()).collect();
        if gpus.iter().all(|gpu| !gpu.is_empty()) {
            launch.set_gpus(&gpus);
        }
        Ok(())
    }

    fn connected_pid(&self) -> Option<Pid> {
        self.connection.as_ref().map(|(pid, _)| *pid)
    }
}

impl GroupProgram for GroupMember {
    fn new_contact(&mut self) -> Result<Contact, Error> {
        let host = self.settings.host;
        let store = Store::start(host)
            .map_err(|error| unavailable(format!("cannot listen on {host}: {error}")))?;
        let variable = |name| std::env::var(name).unwrap_or_default();
        let gpu_variable = |name| {
            if self.has_gpu {
                variable(name)
            } else {
                String::new()
            }
        };
        Ok(Contact {
            host: host.to_string(),
            boot_id: boot_id(),
            // The path of a worker's socket stays the same if its daemon restarts.
            worker: variable("MUSTER_RANK_DOOR"),
            gpu: gpu_variable("CUDA_VISIBLE_DEVICES"),
            gpu_set: gpu_variable("MUSTER_RANK_GPU_SET"),
            store: self.store.insert(store).address().to_string(),
        })
    }

    fn launch(
        &mut self,
        position: u32,
        members: &[Contact],
        in_first_group: bool,
    ) -> Result<(), Error> {
        self.settings.in_first_group = in_first_group;
        self.settings.aborted = self.abort.generation();
        let settings = serde_json::to_value(&self.settings).map_err(unavailable)?;
        let is_first = in_first_group && position == 0;
        let mut launch = self.launch.of_member(settings, is_first);
        self.place_in_group(&mut launch, position, members)?;
        self.connection = None;
        self.log_start = log_length();
        self.failed_batch = None;
        self.freeze.reset();
        self.program.run(launch).map_err(unavailable)
    }

    fn send(&mut self, command: &Command, in_first_group: bool) {
        if matches!(command, Command::Finish) {
            crate::failure::log_loop_end();
        }
        let line = serde_json::to_vec(&CommandLine {
            command,
            in_first_group,
            precedes_checkpoint: matches!(command, Command::Update { .. })
                .then_some(self.precedes_checkpoint),
        });
        let mut line = line.expect("a command has only strings as keys");
        line.push(b'\n');
        let Some((_, stream)) = &mut self.connection else {
            return;
        };
        let written =
            (stream.set_write_timeout(Some(WRITE_TIMEOUT))).and_then(|()| stream.write_all(&line));
        // After any other error, the program is exiting for a reason of its own.
        if written.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.kill();
        }
    }

    fn set_precedes_checkpoint(&mut self, precedes_checkpoint: bool) {
        self.precedes_checkpoint = precedes_checkpoint;
    }

    fn kill(&mut self) {
        // If the keeper has exited, `poll` reports that.
        let _ = self.program.signal(Signal::KILL);
    }

    fn poll(&mut self) -> Option<Result<Event, Error>> {
        while let Ok(message) = self.messages.try_recv() {
            match message {
                // The messages of a killed program may arrive after its exit.
                Message::Connected(pid, stream) => {
                    if self.connection.is_none() && test_kill_process(pid).is_ok() {
                        self.connection = Some((pid, stream));
                    }
                }
                Message::Event(pid, _) | Message::Failed(pid, _)
                    if self.connected_pid() != Some(pid) => {}
                Message::Failed(_, batch) => self.failed_batch = Some(batch),
                Message::Event(_, event) => {
                    return Some(event.map_err(|error| invalid_message(&error)));
                }
                Message::Exited(reason) => {
                    self.connection = None;
                    let log = log_since(self.log_start).unwrap_or_default();
                    let exception = self.program.uncaught_exception();
                    let output = exit::Output {
                        log: &log,
                        exception: exception.as_deref(),
                    };
                    let was_frozen = self.freeze.is_frozen();
                    let batch = self.failed_batch.as_ref();
                    let exit = exit::classify(reason, output, was_frozen, self.numerics, batch);
                    return Some(exit.map(Event::Exited));
                }
            }
        }
        if let Some(pid) = self.connected_pid().or(self.program.pid())
            && self.freeze.check(pid)
        {
            self.kill();
        }
        None
    }

    fn abort_handle(&self, generation: u64) -> Box<dyn Fn() + Send> {
        let pipe = self.abort.clone();
        Box::new(move || pipe.abort(generation))
    }

    fn new_buffer(&mut self) -> Result<Box<dyn Buffer>, Error> {
        Ok(Box::new(MemoryFile::new()?))
    }

    fn open_buffer(&mut self, handle: &str) -> Option<Box<dyn Buffer>> {
        Some(Box::new(MemoryFile::open(handle)?))
    }
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}
