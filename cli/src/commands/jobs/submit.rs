//! `muster submit`: submits a job, or every job of a sweep or an array, to a cluster.

mod array;
mod machine_size;
mod naming;
pub(crate) mod queue_flags;
pub(crate) mod resource_flags;
mod send;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use clap::builder::ArgPredicate;
use muster_client::Client;
use muster_cluster::job::source::Source;
use muster_cluster::job::{Override, keys};
use muster_cluster::text::format_count;
use muster_program::keeper::is_python;
use muster_program::snapshot::FileKind;
use muster_proto::{JobState, v1};
use muster_runs::input_record::RecordStore;
use muster_runs::job_record::JobRecord;
use muster_runs::notice::warning;
use muster_runs::request::JobRequest;
use muster_runs::review::{Changes, Reviewer};
use muster_runs::sources::Sources;

use self::array::Array;
use self::naming::{Existing, Naming, Submission};
use self::queue_flags::{QueueFlags, expand_dependencies};
use self::resource_flags::ResourceFlags;
use self::send::Sender;
use crate::commands::train::run::submitted::CommandOptions;
use crate::commands::train::sweep;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::Dependencies;
use crate::jobfile::destination::Destination;
use crate::jobfile::{JobArguments, SnapshotArguments, prepare, read_secrets};
use crate::render::output::{eprint_line, escape_control_chars};

/// The longest wait for the reason that a submitted job has not started.
const REASON_TIMEOUT: Duration = Duration::from_millis(500);
const REASON_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Submit a job file, a command, a job array or a hyperparameter sweep to a cluster
#[derive(Debug, Args)]
#[command(
    override_usage = "muster submit [OPTIONS] <JOB.toml>\n       \
         muster submit [OPTIONS] -- <COMMAND>...",
    // The default only fills the field, which a command leaves unused.
    mut_arg("file", |arg| arg
        .index(1)
        .required(false)
        .required_unless_present("command")
        .default_value_if("command", ArgPredicate::IsPresent, "-")),
    after_help = "The command returns once the jobs are queued; `muster wait` waits for a job, \
         an array or a sweep. Each queue option replaces a key of the job file's [queue] section.\n\n\
         Submitting an array again resumes its stopped jobs, and leaves its queued, running and \
         completed jobs as they are.\n\n\
         Examples: muster submit job.toml --coordinator 10.0.0.1:4600\n          \
         muster submit --nproc 4 --gpus 1 -- python train.py --lr 0.1\n          \
         muster submit job.toml --priority 10 --time-limit 2h --after prepare\n          \
         muster submit job.toml --array 0-9%2 --set 'train.seed={index}'"
)]
pub(crate) struct Submit {
    #[command(flatten)]
    job: JobArguments,
    /// Submit the jobs NAME-0, NAME-1, ... for these indices, such as 0-9, 1,4,7 or 0-20:5 (at most
    /// 1000). With %LIMIT, only that many run at a time. The index replaces {index} in --set
    /// values, and programs get it in MUSTER_ARRAY_INDEX
    #[arg(long, value_name = "INDICES[%LIMIT]", value_parser = Array::parse)]
    array: Option<Array>,
    /// Pass this variable of your environment to the job's ranks only, encrypted and masked in
    /// their output; may be repeated. Requires a secure cluster
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    #[command(flatten)]
    snapshot: SnapshotArguments,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the response as JSON, one line per job
    #[arg(long)]
    json: bool,
    /// Read the job file's text from standard input (for the dashboard)
    #[arg(long, hide = true, conflicts_with = "command")]
    text_from_stdin: bool,
    /// A program and its arguments, to run in the current directory without a job file
    #[arg(index = 2, last = true, conflicts_with = "file")]
    command: Vec<String>,
    #[command(flatten)]
    resources: ResourceFlags,
    #[command(flatten)]
    queue: QueueFlags,
    #[command(flatten)]
    command_options: CommandOptions,
    /// The values that each job's source has if its kind is a guess.
    #[arg(skip)]
    kind_guess: Source,
    /// The common start of the jobs' names, if they form a sweep.
    #[arg(skip)]
    sweep: Option<String>,
}

/// A job that is ready to be submitted.
struct Reviewed<'a> {
    request: &'a JobRequest,
    /// The job that it continues.
    job: Option<&'a v1::JobView>,
    sources: Option<Rc<Sources>>,
    changes: Changes,
    /// The place for the record of what its program reads, if it needs one.
    store: Option<RecordStore>,
}

/// The result of trying to submit all jobs.
enum Attempt {
    /// Holds the first job that has to run, if any.
    Submitted { first_queued: Option<String> },
    /// Another command has used the name in the meantime, and nothing was submitted.
    NameWasTaken,
}

impl Submit {
    pub(crate) async fn run(mut self) -> Outcome {
        if self.text_from_stdin {
            self.job.edited = Some(std::io::read_to_string(std::io::stdin())?);
        }
        self.job.lookup.cluster = self.cluster.clone().into();
        self.job.destination = Some(Destination::new(
            self.cluster.clone(),
            ClusterArguments::client_for_persistent_cluster,
        ));
        self.job.flags = [self.resources.overrides(), self.queue.overrides()].concat();
        self.apply_command()?;
        let mut requests = self.prepare_requests()?;
        let secrets = read_secrets(&self.secret)?;
        let client = self.cluster.client_for_persistent_cluster()?;
        if let Some(gpus) = self.gpus_of_machine(&client, &requests).await? {
            self.job.flags.push(gpus);
            requests = self.prepare_requests()?;
        }
        if let Some(first) = requests.first() {
            recommend_secrets(first);
        }
        let mut names = Dependencies::new(&client);
        for request in &mut requests {
            request.snapshot = Some(self.snapshot.options);
            expand_dependencies(&mut request.job, &mut names).await?;
        }
        let submission = self.submission(&requests);
        let mut previous = None;
        let first_queued = loop {
            let existing = submission.existing(&client, &requests).await?;
            let precondition = submission.assign(&mut requests, &existing)?;
            let jobs = requests
                .iter()
                .filter_map(|it| existing.get(it.job.spec.name.as_str()));
            if Box::pin(super::wait::for_previous_runs(&client, jobs.collect())).await? {
                continue;
            }
            // If nothing has changed, the name means a job that the list does not show as the user's.
            let attempt = Some((requests[0].job.spec.name.clone(), precondition));
            let precondition = (attempt != previous).then_some(precondition);
            previous = attempt;
            let submitted = self.submit_all(&client, &requests, &existing, precondition, &secrets);
            if let Attempt::Submitted { first_queued } = Box::pin(submitted).await? {
                break first_queued;
            }
        };
        if let Some(first) = requests.first() {
            explain_fresh_start(first);
        }
        if let Some(job) = first_queued.filter(|_| !self.json) {
            let _ = tokio::time::timeout(REASON_TIMEOUT, print_wait_reason(&client, &job)).await;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the job, or the jobs of the array or the sweep.
    fn prepare_requests(&mut self) -> Result<Vec<JobRequest>, Failure> {
        Ok(match &self.array {
            Some(array) => array.jobs(&self.job)?,
            None if sweep::is_sweep(&self.job) => {
                let (name, variants) = sweep::variants(&self.job, Path::new(""))?;
                self.sweep = Some(name);
                variants.into_iter().map(|job| job.request).collect()
            }
            None => vec![prepare(&self.job, |_| Ok(None))?],
        })
    }

    /// Returns the request for all GPUs of a machine, if `--nodes` is the job's only one.
    async fn gpus_of_machine(
        &self,
        client: &Client,
        requests: &[JobRequest],
    ) -> Result<Option<Override>, Failure> {
        let spec = requests.first().map(|request| &request.job.spec);
        let spec = spec.filter(|_| self.command_options.wants_whole_machines(&self.job.set));
        let Some(spec) = spec.filter(|spec| spec.resources().gpus.is_none()) else {
            return Ok(None);
        };
        let nodes = client.nodes().await?.nodes;
        if nodes.is_empty() {
            eprint_line("note: requesting no GPUs, because the cluster has no workers; see --gpus");
        }
        let Some(count) = machine_size::num_gpus(&spec.queue, spec.workers.min, &nodes) else {
            return Ok(None);
        };
        let gpus = format_count(count as u64, "GPU");
        eprint_line(&format!(
            "note: requesting {gpus} on each machine; --gpus sets another number"
        ));
        Ok(Some(Override::for_flag(
            "--nodes",
            keys::workers::GPUS,
            &count.to_string(),
        )))
    }

    /// Generates the job for a command, if there is one.
    fn apply_command(&mut self) -> Result<(), Failure> {
        match &self.command[..] {
            [] if self.job.is_script() => {
                let file = self.job.file.display();
                return Err(Failure::bad_input(format!(
                    "{file} is a script, not a job file; run `muster submit -- {file}`"
                )));
            }
            [] => {}
            // `--` may also precede a job file.
            [file] if file.ends_with(".toml") => self.job.file = file.into(),
            command => {
                self.kind_guess = self.command_options.apply(command, &mut self.job)?;
                self.snapshot.options = self.snapshot.options.for_current_directory();
                return Ok(());
            }
        }
        if self.command_options != CommandOptions::default() {
            return Err(Failure::bad_input(
                "options such as --name and --nproc apply only to a command, which follows `--`; \
                 with a job file, use --set, as in --set name=NAME or --set workers.max=4",
            ));
        }
        Ok(())
    }

    fn submission(&self, requests: &[JobRequest]) -> Submission<'_> {
        let first = &requests[0];
        let is_command = self.job.generated.is_some();
        let sets_name = |setting: &String| setting.split('=').next().map(str::trim) == Some("name");
        let naming = if is_command {
            let is_named =
                !self.command_options.has_default_name() || self.job.set.iter().any(sets_name);
            if is_named || sweep::is_sweep(&self.job) {
                Naming::Fixed
            } else {
                Naming::AfterCommand
            }
        } else if first.is_named {
            Naming::Fixed
        } else {
            Naming::AfterFolder
        };
        let array = first
            .job
            .spec
            .queue
            .array
            .as_ref()
            .filter(|_| self.array.is_some());
        Submission {
            naming,
            kind_guess: &self.kind_guess,
            name: array.unwrap_or(&first.job.spec.name).to_string(),
            array: self.array.as_ref().map(|_| &self.job),
            name_option: if is_command {
                "--name"
            } else {
                "--set name=..."
            },
        }
    }

    /// Reviews all requests, and then submits them. Only the first has the precondition.
    async fn submit_all(
        &self,
        client: &Client,
        requests: &[JobRequest],
        existing: &Existing,
        precondition: Option<v1::Precondition>,
        secrets: &BTreeMap<String, Vec<u8>>,
    ) -> Result<Attempt, Failure> {
        let mut reviewer = Reviewer::default();
        let mut reviewed: Vec<Reviewed<'_>> = Vec::new();
        for request in requests {
            let earlier = reviewed
                .last()
                .filter(|it| has_same_files(it.request, request));
            let sources = match earlier {
                Some(earlier) => earlier.sources.clone(),
                None if self.snapshot.options.has_files() => {
                    request.read_sources(None).map(Rc::new)
                }
                None => None,
            };
            let job = existing.get(request.job.spec.name.as_str());
            let store = self.record_store(request, job, sources.as_deref());
            let job = job.filter(|_| !request.is_fresh);
            let changes = match job.filter(|job| self.keeps_results_of(request, job)) {
                Some(job) => {
                    let record = Box::pin(JobRecord::fetch(&job.job, client, None)).await?;
                    record.prune_input_records();
                    let review = reviewer.review(
                        &record,
                        &request.job.spec,
                        sources.as_deref(),
                        request.reruns,
                    );
                    Box::pin(review).await?
                }
                None => Changes::of_new_job(sources.as_deref()),
            };
            reviewed.push(Reviewed {
                request,
                job,
                sources,
                changes,
                store,
            });
        }
        let sender = Sender::new(self, client, secrets, reviewer).await?;
        Box::pin(sender.send_all(&reviewed, precondition)).await
    }

    /// Returns the store for the input record of a request, which continues or replaces `job`. A
    /// script needs one if it may turn out to train with `muster.Run`, or may write a pinned file.
    fn record_store(
        &self,
        request: &JobRequest,
        job: Option<&v1::JobView>,
        sources: Option<&Sources>,
    ) -> Option<RecordStore> {
        let spec = &request.job.spec;
        let command = spec.table().strings(keys::program::COMMAND).ok()?;
        let folder = Path::new(spec.table().get(keys::program::FOLDER)?);
        let is_data_file = |word: &String| {
            let name = word.rsplit('=').next().unwrap_or(word);
            !FileKind::of(name).is_code() && folder.join(name).is_file()
        };
        let (program, arguments) = command.split_first()?;
        let may_be_run = !self.kind_guess.is_empty() && is_python(Path::new(program));
        let has_config = sources.is_some_and(|it| it.has_config) && spec.queue.after.is_empty();
        let has_pins = has_config || arguments.iter().any(is_data_file);
        let is_needed = !spec.is_script() || may_be_run || has_pins;
        // A job that has not ended keeps the record that it has.
        let is_open =
            |job: &v1::JobView| !JobState::parse(&job.state).is_some_and(JobState::has_ended);
        if !is_needed || job.is_some_and(is_open) {
            return None;
        }
        let own = job.and_then(|job| RecordStore::of_submitted_job(&job.source));
        own.or_else(RecordStore::for_new_job)
    }

    /// Whether a request resumes from the checkpoints of a job, or leaves it as it has completed.
    fn keeps_results_of(&self, request: &JobRequest, job: &v1::JobView) -> bool {
        let has_ended = JobState::parse(&job.state).is_some_and(JobState::has_ended);
        has_ended && job.last_checkpoint.is_some() || self.is_completed_script(request, job)
    }

    /// Whether a torchrun-style script of an array has completed with the same settings. The
    /// coordinator would run it again, but an array repeats only its unfinished jobs.
    fn is_completed_script(&self, request: &JobRequest, job: &v1::JobView) -> bool {
        let spec = &request.job.spec;
        self.array.is_some()
            && spec.is_script()
            && job.state == JobState::Completed
            && job.identity == spec.work.identity
    }
}

/// Whether two jobs run the same command in the same folder.
fn has_same_files(a: &JobRequest, b: &JobRequest) -> bool {
    let is_equal = |key: &&str| a.job.spec.table().get(key) == b.job.spec.table().get(key);
    [keys::program::FOLDER.path(), keys::program::COMMAND.path()]
        .iter()
        .all(is_equal)
}

/// Waits for the planner's first decision on a job, and prints the reason if the job must wait.
async fn print_wait_reason(client: &Client, job: &str) {
    while let Ok(view) = client.job(job).await
        && view.state == JobState::Queued
    {
        if !view.reason.is_empty() {
            return eprint_line(&format!("job {job} has not started: {}", view.reason));
        }
        tokio::time::sleep(REASON_POLL_INTERVAL).await;
    }
}

/// Prints what `--fresh` does with the files that a program has written itself.
fn explain_fresh_start(request: &JobRequest) {
    let table = request.job.spec.table();
    if let Some(folder) = table
        .get(keys::program::FOLDER)
        .filter(|_| request.is_fresh)
    {
        eprint_line(&format!(
            "note: --fresh deletes none of the program's earlier files. A worker without {0} \
             starts in a new working directory, but a program that finds its own checkpoint in {0} \
             or elsewhere still resumes from it",
            escape_control_chars(folder)
        ));
    }
}

/// Prints a notice for each entry of `program.variables` that looks like a secret.
fn recommend_secrets(request: &JobRequest) {
    for (name, _) in request.job.spec.table().secret_variables() {
        let name = escape_control_chars(&name);
        eprint_line(&warning!(
            Service,
            "{name} looks like a secret, but coordinators store program.variables \
             unencrypted; on a secure cluster, pass it with --secret {name} instead"
        ));
    }
}
