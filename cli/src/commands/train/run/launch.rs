//! Builds the job of `muster run`: its name, ranks, GPUs and settings.

mod kind;

use std::num::NonZero;
use std::path::{Path, PathBuf};

use muster_cluster::device::DeviceSpec;
use muster_cluster::job::GroupSpec;
use muster_local::gpu_pool::{GpuPool, GpusByTask};
use muster_local::local_job::LocalJob;
use muster_local::output::RankFilter;
use muster_local::tasks::Rendezvous;
use muster_local::tasks::nodes::{LocalNode, NodeOptions, run_on_nodes};
use muster_program::launch::DEFAULT_SHARDS_ENV_VAR;
use muster_program::launch::request::{ProgramRequest, RequestedKind};
use muster_program::node::Node;
use muster_runs::lock::is_in_use;
use muster_runs::notice::warning;
use muster_runs::project::claim::{Claim, DefaultName};

use super::devices::{DeviceChoice, GpuDemand, GpuSelection, find_gpus};
use super::options::ProgramOptions;
use super::program::{resolve_command, sanitize_name};
use super::ranks::{NumRanks, Ranks};
use super::torchrun::{Launchers, Torchrun};
use crate::failure::{Failure, Outcome};
use crate::jobfile::prepare_program;
use crate::local_run::LocalOptions;
use crate::render::output::eprint_line;

/// The options that are specific to Muster; see [`super::Run`].
pub(super) struct JobOptions {
    pub(super) nproc: Option<NumRanks>,
    pub(super) device: DeviceChoice,
    pub(super) program: ProgramOptions,
    pub(super) groups: Option<GroupSpec>,
    pub(super) is_fresh: bool,
    pub(super) reruns: bool,
    pub(super) takes_over: bool,
    pub(super) checkpoint_every: Option<String>,
    pub(super) set: Vec<String>,
    pub(super) visible_ranks: Vec<u32>,
    pub(super) local: LocalOptions,
    /// The program and its arguments, as typed.
    pub(super) command_line: Vec<String>,
}

impl JobOptions {
    fn request(&self, torchrun: &Torchrun) -> NumRanks {
        let request = self.nproc.or(torchrun.nproc_per_node);
        request.unwrap_or(NumRanks::Exact(1))
    }

    /// Like [`Self::request`], plus the spares if `--nproc` is the job's number of ranks.
    fn processes(&self, torchrun: &Torchrun) -> NumRanks {
        let with_spares = |ranks: u32| ranks.saturating_add(self.program.spares);
        match (&torchrun.launchers, self.nproc) {
            (Launchers::Nodes(_), _) => self.request(torchrun),
            (_, Some(NumRanks::Exact(ranks))) => NumRanks::Exact(with_spares(ranks)),
            (_, Some(NumRanks::Range(min, max))) => NumRanks::Range(min, with_spares(max)),
            _ => self.request(torchrun),
        }
    }
}

/// A validated command line.
pub(super) struct Launch<'a> {
    options: &'a JobOptions,
    torchrun: &'a Torchrun,
    node: Node,
    /// The number of ranks in the whole job, without spares.
    ranks: Ranks,
    /// The number of ranks and spares on this node.
    num_local_processes: u32,
    request: NumRanks,
    demand: GpuDemand,
    /// The GPUs of the whole job, or of this node if each node has its own launcher.
    pool: GpuPool,
    /// Whether the number of shards is a trainer adapter's default.
    has_default_shards: bool,
}

impl<'a> Launch<'a> {
    /// Prepares a job. `tasks` is the rendezvous of a Slurm step or of `--hosts`.
    pub(super) async fn new(
        options: &'a JobOptions,
        torchrun: &'a Torchrun,
        tasks: Option<&Rendezvous>,
    ) -> Result<Self, Failure> {
        let folder = std::env::current_dir()?;
        let command = resolve_command(
            &options.command_line,
            torchrun.kind,
            &folder,
            options.program.environment(),
        )?;
        let request = options.request(torchrun);
        if (options.device, request) == (DeviceChoice::Cpu, NumRanks::Gpus) {
            return Err(Failure::bad_input(
                "--nproc gpu conflicts with --device cpu; specify a number of ranks",
            ));
        }
        let processes = options.processes(torchrun);
        let pool = find_gpus(options.device, processes, tasks).await;
        let demand = GpuDemand::new(options.device, request, pool.num_visible);
        let num_gpus = match (request, demand) {
            (NumRanks::Gpus | NumRanks::Auto, GpuDemand::Required) => pool.size(),
            (NumRanks::Gpus | NumRanks::Auto, _) => pool.num_visible,
            _ => 0,
        };
        let num_tasks = tasks.map_or(1, |tasks| tasks.num_tasks);
        if let Some(nodes) = options.program.nodes {
            check_nodes(nodes, &torchrun.launchers, num_tasks)?;
        }
        let processes = processes.resolve(num_gpus);
        let processes = match options.nproc {
            Some(NumRanks::Exact(_) | NumRanks::Range(..)) => processes,
            // The pool has the GPUs of all tasks.
            _ if num_gpus > 0 => processes,
            _ => processes.on_identical_nodes(num_tasks),
        };
        let is_required = demand == GpuDemand::Required;
        if num_gpus == 0 && (request == NumRanks::Gpus || is_required && request == NumRanks::Auto)
        {
            let reason = pool.describe();
            return Err(Failure::bad_input(format!(
                "--nproc gpu: {reason}; specify a number of ranks"
            )));
        }
        let ranks = match torchrun.launchers {
            // The other nodes are not known yet.
            Launchers::Nodes(_) => Ok(processes),
            _ => processes.without_spares(options.program.spares),
        };
        let ranks = ranks.map_err(Failure::bad_input)?;
        if is_required && pool.size() < ranks.max {
            return Err(Failure::bad_input(format!(
                "--device cuda needs a GPU for each rank ({}), but {}",
                ranks.max,
                pool.describe()
            )));
        }
        if demand != GpuDemand::None && (ranks.max..processes.max).contains(&pool.size()) {
            return Err(Failure::bad_input(format!(
                "--spares needs a GPU for each rank and each spare ({}), but {}",
                processes.max,
                pool.describe()
            )));
        }
        if (1..pool.num_visible).contains(&num_gpus) {
            eprint_line(&format!("note: not using every GPU: {}", pool.describe()));
        }
        let num_local_processes = processes.max.div_ceil(num_tasks);
        let env_threads = std::env::var("OMP_NUM_THREADS").ok();
        let env_threads = env_threads.and_then(|threads| threads.parse().ok());
        let threads = options.program.threads.or(env_threads).map(NonZero::get);
        let node = Node {
            index: None,
            command,
            folder,
            threads: threads.or((num_local_processes > 1).then_some(1)),
            run_id: torchrun.run_id.clone(),
            role: torchrun.role.clone(),
            log_files: torchrun.create_log_files()?,
            shards_file: None,
            input_record: None,
            hides_gpus: options.device == DeviceChoice::Cpu,
        };
        for note in &torchrun.notes {
            eprint_line(&format!("note: {note}"));
        }
        if let Some(files) = node
            .log_files
            .as_ref()
            .filter(|files| files.has_redirects())
        {
            eprint_line(&format!("log files are in {}", files.folder.display()));
        }
        Ok(Self {
            options,
            torchrun,
            node,
            ranks,
            num_local_processes,
            request,
            demand,
            pool,
            has_default_shards: false,
        })
    }

    /// Joins the other nodes' launchers, and runs the job if this is node 0.
    pub(super) async fn run_on_nodes(mut self, nodes: &NodeOptions, requeues: bool) -> Outcome {
        let gpus = self.pool.assign(self.num_local_processes).remove(&0);
        let has_enough =
            self.demand != GpuDemand::None && self.pool.size() >= self.num_local_processes;
        let local = LocalNode {
            node: self.node.clone(),
            num_ranks: self.num_local_processes,
            has_gpus: self.demand == GpuDemand::Required,
            gpus: gpus
                .filter(|_| has_enough)
                .ok_or_else(|| self.pool.describe()),
            shards: self.options.program.shards,
            num_spares: self.options.program.spares,
            filter: (!self.options.local.is_json()).then(|| self.filter()),
            address: None,
            state: self.options.local.state().map(Path::to_owned),
            requeues,
            is_insecure: self.options.local.is_insecure(),
        };
        run_on_nodes(nodes, local, async |rendezvous, ranks_per_node| {
            self.node.index = Some(0);
            let processes = self.ranks.on_nodes(ranks_per_node, (nodes.min, nodes.max));
            let ranks = processes.without_spares(self.options.program.spares);
            self.ranks = ranks.map_err(Failure::bad_input)?;
            Box::pin(self.run(Some(rendezvous))).await
        })
        .await
    }

    fn job<'r>(
        &self,
        name: &str,
        ranks: Ranks,
        kind: RequestedKind,
        rendezvous: Option<&'r Rendezvous>,
    ) -> Result<LocalJob<'r>, Failure> {
        let options = self.options;
        let threads = self.node.threads.unwrap_or(1);
        let has_managed_state = kind != RequestedKind::Script;
        if options.program.encrypt && !has_managed_state {
            eprint_line(&warning!(
                Service,
                "unless the program trains with muster.Run, its connections (NCCL, gloo, TCPStore) \
                 stay unencrypted despite --encrypt"
            ));
        }
        let (mut task_gpus, warning) = self.assign_gpus(ranks, has_managed_state, rendezvous);
        let gpus = task_gpus.get(&0).cloned().unwrap_or_default();
        if self.node.index.is_some() {
            // Each launcher chooses its own GPUs.
            task_gpus.clear();
        }
        let mut program = self.program_request(ranks, kind);
        program.environment.threads = Some(threads);
        program.device = (!gpus.is_empty()).then_some(DeviceSpec::Cuda(None));
        let text = program.to_draft();
        let set = if has_managed_state {
            &options.set[..]
        } else {
            &[]
        };
        if set.len() < options.set.len() {
            eprint_line("note: --set takes effect only if the program trains with muster.Run");
        }
        let mut request = prepare_program(&text, name, &self.node.folder, set)?;
        request.is_fresh = options.is_fresh && has_managed_state;
        request.reruns = options.reruns;
        request.takes_over = options.takes_over;
        let preferred = options
            .program
            .default_name(&options.command_line, self.torchrun.kind);
        let is_renamed = options.program.name.is_none() && name != preferred;
        request.claim.alias = is_renamed.then_some(preferred);
        Ok(LocalJob {
            request,
            options: options.local.run_options(),
            name_option: "--name",
            workers: match gpus.len() {
                0 => self.num_local_processes.min(self.num_processes(ranks)),
                num_gpus => u32::try_from(num_gpus).unwrap_or(u32::MAX),
            },
            gpus,
            task_gpus,
            shares_gpus: false,
            threads: threads as usize,
            coordinators: None,
            filter: self.filter(),
            node: Some(self.node.clone()),
            warnings: warning.into_iter().collect(),
            rendezvous,
        })
    }

    fn num_processes(&self, ranks: Ranks) -> u32 {
        ranks.max.saturating_add(self.options.program.spares)
    }

    fn program_request(&self, ranks: Ranks, kind: RequestedKind) -> ProgramRequest {
        let mut request = self.options.program.to_request(&self.node.command);
        request.kind = kind;
        let is_range = matches!(self.request, NumRanks::Range(..));
        if is_range || kind == RequestedKind::Script {
            request.min_ranks = Some(ranks.min);
        }
        request.max_ranks = ranks.max;
        request.max_restarts = Some(self.torchrun.max_restarts);
        request.shutdown_timeout_s = self.torchrun.shutdown_timeout_s;
        request.run.checkpoint_every = self.options.checkpoint_every.clone();
        if self.has_default_shards {
            let variable = format!("{DEFAULT_SHARDS_ENV_VAR}=1");
            request.environment.variables.push(variable);
        }
        request
    }

    /// Returns the ranks' GPUs, or none if the program chooses its own. Also returns a warning if
    /// the ranks would then share one by accident.
    fn assign_gpus(
        &self,
        ranks: Ranks,
        has_shards: bool,
        rendezvous: Option<&Rendezvous>,
    ) -> (GpusByTask, Option<String>) {
        let has_own_launcher = self.node.index.is_some();
        let num_ranks = if has_own_launcher {
            self.num_local_processes.min(self.num_processes(ranks))
        } else {
            self.num_processes(ranks)
        };
        let is_tensorflow = self.options.program.env.as_deref() == Some("tensorflow");
        let selection = if has_shards || is_tensorflow && self.num_local_processes > 1 {
            GpuSelection::Implicit
        } else {
            GpuSelection::ByLocalRank {
                benefits_from_assignment: !has_own_launcher
                    && (ranks.min < ranks.max || rendezvous.is_some()),
            }
        };
        if self.demand.assigns(selection, num_ranks, &self.pool) {
            return (self.pool.assign(num_ranks), None);
        }
        let may_share = self.demand == GpuDemand::Optional && selection == GpuSelection::Implicit;
        let warning = may_share.then(|| {
            format!(
                "the ranks get no GPUs of their own, because {}; any that use CUDA share the first \
                 GPU. Start fewer ranks, or pass --device cpu or --device unmanaged",
                self.pool.describe()
            )
        });
        (GpusByTask::new(), warning)
    }

    fn filter(&self) -> RankFilter {
        RankFilter {
            ranks: self.options.visible_ranks.clone(),
            local_ranks: self.torchrun.local_ranks.clone(),
            node: None,
        }
    }

    /// Returns the job's name, and tells the user if that is not the usual one.
    fn name(&self, has_managed_state: bool) -> Result<String, Failure> {
        let (name, taken_by) = self.choose_name(has_managed_state)?;
        if let Some(owner) = taken_by {
            let owner = owner.display();
            let message = format!(
                "using job name {name}, because the default name is taken by a program in {owner}"
            );
            eprint_line(&message);
        }
        let runs_dir = self.options.local.runs_dir(has_managed_state)?;
        let is_fixed = has_managed_state || self.options.program.name.is_some();
        if is_fixed || !is_in_use(&runs_dir.join(&name)) {
            return Ok(name);
        }
        // Muster saves no state for a torchrun script, so several copies may run at once.
        let mut numbered = (2..).map(|number| format!("{name}-{number}"));
        let free = numbered.find(|name| !is_in_use(&runs_dir.join(name)));
        Ok(free.unwrap_or(name))
    }

    /// Returns the job's name, and the program that has taken its default name, if any. Programs with
    /// the same name in different directories must not resume from each other's saved state.
    fn choose_name(&self, has_managed_state: bool) -> Result<(String, Option<PathBuf>), Failure> {
        if let Some(name) = &self.options.program.name {
            return Ok((name.clone(), None));
        }
        let folder = &self.node.folder;
        let preferred = self
            .options
            .program
            .default_name(&self.options.command_line, self.torchrun.kind);
        if has_managed_state && self.options.takes_over {
            return Ok((preferred, None));
        }
        let folder_name = folder.file_name().unwrap_or_default().to_string_lossy();
        let fallback = sanitize_name(&format!("{preferred}-{folder_name}"));
        let runs_dir = self.options.local.runs_dir(has_managed_state)?;
        let claim = Claim::of_command(folder, &self.node.command);
        let DefaultName { name, taken_by } = claim.default_name(preferred, &fallback, &runs_dir);
        Ok((name, taken_by))
    }
}

/// Refuses a value of `--nodes` that is not the number of machines in the run.
fn check_nodes(nodes: Ranks, launchers: &Launchers, num_tasks: u32) -> Result<(), Failure> {
    let problem = match launchers {
        Launchers::Nodes(options) if (options.min, options.max) == (nodes.min, nodes.max) => None,
        Launchers::Nodes(_) => Some("differs from --nnodes; remove that option".to_owned()),
        _ if (nodes.min..=nodes.max).contains(&num_tasks) => None,
        _ if num_tasks == 1 => Some(
            "needs several machines; name the others with --hosts, use srun or `muster submit`, or \
             run this command on each with --node-rank and --master-addr"
                .to_owned(),
        ),
        _ => Some(format!(
            "differs from the number of hosts or Slurm tasks, which is {num_tasks}; start one task \
             per machine, and pass their number"
        )),
    };
    problem.map_or(Ok(()), |problem| {
        Err(Failure::bad_input(format!("--nodes {problem}")))
    })
}
