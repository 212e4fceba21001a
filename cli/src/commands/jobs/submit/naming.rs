//! Chooses the name of a submission, so that it never continues or replaces another project's job,
//! or the job of another command.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use muster_client::Client;
use muster_cluster::ids::JobName;
use muster_cluster::job::source::Source;
use muster_cluster::job::{JobSpec, Override, keys};
use muster_program::jobs::quoted;
use muster_proto::{JobState, v1};
use muster_runs::name_use::{NameUse, filter_for, login_name};
use muster_runs::project::{ALIAS, Project, Relation};
use muster_runs::request::JobRequest;

use super::array::{self, Array};
use crate::failure::Failure;
use crate::job_handle::unless_refused;
use crate::jobfile::JobArguments;
use crate::render::output::eprint_line;

/// The origin of a submission's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Naming {
    /// The user chose it, so it never changes.
    Fixed,
    /// It is that of the job file's folder, and changes only if another project has it.
    AfterFolder,
    /// It is that of the script, and also changes if another command has it.
    AfterCommand,
}

/// The user's jobs on the cluster, by their names without the user.
pub(super) type Existing = BTreeMap<String, v1::JobView>;

/// One job, or all jobs of an array or a sweep.
pub(super) struct Submission<'a> {
    pub(super) naming: Naming,
    /// The values that each job's source has if its kind is a guess.
    pub(super) kind_guess: &'a Source,
    /// The name of the job or the array before any renaming.
    pub(super) name: String,
    /// The arguments from which the jobs of an array are built.
    pub(super) array: Option<&'a JobArguments>,
    /// The option with which the user can choose a name.
    pub(super) name_option: &'static str,
}

/// The use that a submission can make of a name. A better one comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    /// The name's jobs have the same settings.
    Same,
    /// They have ended, and can resume from their checkpoints with the new settings.
    Resumable,
    Unusable,
}

/// A name that is in use.
struct Candidate<'a> {
    name: String,
    jobs: Vec<&'a v1::JobView>,
    relation: Relation,
    fit: Fit,
}

impl Submission<'_> {
    /// Returns the jobs whose names the submission may use.
    pub(super) async fn existing(
        &self,
        client: &Client,
        requests: &[JobRequest],
    ) -> Result<Existing, Failure> {
        let jobs = match (self.naming, requests) {
            (Naming::Fixed, [only]) => {
                let name_use = Box::pin(NameUse::find(client, only.job.spec.name.as_str())).await;
                match unless_refused(name_use)? {
                    Some(NameUse::Own(job)) => vec![*job],
                    _ => Vec::new(),
                }
            }
            _ => {
                let user = unless_refused(login_name(client).await)?.flatten();
                // A numbered name may be shortened, but keeps this many characters.
                let stem = format!("{:.46}", self.name);
                let names = requests.iter().map(|it| it.job.spec.name.as_str());
                let filter = filter_for(names.chain([stem.as_str()]));
                let jobs = unless_refused(client.jobs_matching(filter).await)?;
                let mut jobs = jobs.unwrap_or_default();
                jobs.retain(|job| user.as_ref().is_none_or(|user| job.owner == *user));
                jobs
            }
        };
        let base = |job: &v1::JobView| job.job.split('@').next().unwrap_or_default().to_owned();
        Ok(jobs.into_iter().map(|job| (base(&job), job)).collect())
    }

    /// Names the requests. Returns the condition under which the first of them may be submitted.
    pub(super) fn assign(
        &self,
        requests: &mut [JobRequest],
        existing: &Existing,
    ) -> Result<v1::Precondition, Failure> {
        let mut is_new_name = false;
        if self.naming != Naming::Fixed && !requests[0].takes_over {
            let (name, alias) = self.choose(requests, existing)?;
            is_new_name = self.is_free(&name, existing);
            for request in requests.iter_mut() {
                self.rename(request, &name)?;
                request.claim.alias.clone_from(&alias);
            }
        }
        for request in requests.iter_mut() {
            let Some(job) = existing.get(request.job.spec.name.as_str()) else {
                continue;
            };
            if let Some(other) = other_project(request, job).filter(|_| !request.takes_over) {
                return Err(other.refusal(&job.job, self.name_option));
            }
            request.claim.alias = job.source.get(ALIAS).cloned();
            if !request.is_fresh {
                request.job.spec = self.continuing(request.job.spec.clone(), job);
            }
        }
        let first = &requests[0].job.spec;
        Ok(v1::Precondition {
            history: existing
                .get(first.name.as_str())
                .map_or(0, |job| job.history),
            is_new_name,
        })
    }

    /// Returns the name for an unnamed submission, and its alias if it needs one.
    fn choose(
        &self,
        requests: &[JobRequest],
        existing: &Existing,
    ) -> Result<(String, Option<String>), Failure> {
        let candidates = self.candidates(requests, existing)?;
        let own = || candidates.iter().filter(|it| it.relation == Relation::Same);
        let holds_name = |it: &Candidate<'_>| {
            it.name == self.name
                || it
                    .jobs
                    .iter()
                    .any(|job| job.source.get(ALIAS) == Some(&self.name))
        };
        // Among several jobs of the project, it is unclear which one an edited command continues.
        let is_usable = |it: &&Candidate<'_>| match it.fit {
            Fit::Same => self.naming == Naming::AfterCommand || holds_name(it),
            Fit::Resumable => holds_name(it) && own().count() <= 1,
            Fit::Unusable => false,
        };
        let usable = candidates
            .iter()
            .filter(|it| it.relation != Relation::Other);
        // The caller refuses a job whose relation is unknown.
        if let Some(best) = usable
            .filter(is_usable)
            .min_by_key(|it| (it.relation, it.fit))
        {
            let alias = best.jobs.iter().find_map(|job| job.source.get(ALIAS));
            return Ok((best.name.clone(), alias.cloned()));
        }
        // The jobs of an array are called `NAME-INDEX`, so a name next to one has a dot instead.
        let mut arrays = existing.values().filter_map(array_of);
        let has_array = self.array.is_some() || arrays.any(|array| array == self.name);
        let separator = if has_array { '.' } else { '-' };
        let mut names = (1..).map(|number| self.numbered(number, separator));
        let name = names.find(|name| self.is_free(name, existing));
        let name = name.unwrap_or_default();
        let needs_alias = name != self.name && !own().any(holds_name);
        let holder = candidates.iter().find(|it| it.name == self.name);
        let holder = holder.and_then(|it| other_project(&requests[0], it.jobs[0]));
        if let Some(other) = holder.filter(|_| needs_alias) {
            eprint_line(&format!(
                "using the name {name}, because {} belongs to the project in {}",
                self.name,
                other.describe()
            ));
        }
        Ok((name, needs_alias.then(|| self.name.clone())))
    }

    /// Returns the numbered forms of the name that are in use, in order.
    fn candidates<'j>(
        &self,
        requests: &[JobRequest],
        existing: &'j Existing,
    ) -> Result<Vec<Candidate<'j>>, Failure> {
        let mut by_number: BTreeMap<(u32, &str), Vec<&v1::JobView>> = BTreeMap::new();
        for (name, job) in existing {
            let array = array_of(job);
            let name = if self.array.is_some() {
                array
            } else {
                array.is_none().then_some(name.as_str())
            };
            if let Some(key) = name.and_then(|name| Some((self.number_of(name)?, name))) {
                by_number.entry(key).or_default().push(job);
            }
        }
        let mut candidates = Vec::new();
        for ((_, name), jobs) in by_number {
            let relation = relation(&requests[0], jobs[0]);
            let fit = match relation {
                Relation::Other => Fit::Unusable,
                _ => self.fit(&requests[0], &jobs)?,
            };
            candidates.push(Candidate {
                name: name.to_owned(),
                jobs,
                relation,
                fit,
            });
        }
        Ok(candidates)
    }

    fn fit(&self, request: &JobRequest, jobs: &[&v1::JobView]) -> Result<Fit, Failure> {
        if self.naming == Naming::AfterFolder {
            return Ok(Fit::Same);
        }
        let spec = match self.array.zip(array::index_of(&jobs[0].job)) {
            Some((arguments, index)) => Array::spec_at(arguments, index)?,
            None => Some(request.job.spec.clone()),
        };
        let spec = spec.map(|spec| self.continuing(spec, jobs[0]));
        let is_script = spec.as_ref().unwrap_or(&request.job.spec).is_script();
        let spec = spec.map(|spec| spec.with_program_shards(jobs[0].num_shards));
        let is_same = spec.is_some_and(|spec| spec.work.identity == jobs[0].identity);
        let has_ended = |job: &&v1::JobView| {
            job.is_storing_outputs || JobState::parse(&job.state).is_some_and(JobState::has_ended)
        };
        let have_ended = jobs.iter().all(has_ended);
        Ok(
            if is_same && (have_ended || !is_script || self.array.is_some()) {
                Fit::Same
            } else if have_ended && !is_script {
                Fit::Resumable
            } else {
                Fit::Unusable
            },
        )
    }

    /// Returns a spec with the kind that the coordinator gives it when it continues `job`.
    fn continuing(&self, mut spec: JobSpec, job: &v1::JobView) -> JobSpec {
        for (key, value) in self.kind_guess {
            spec = spec.with_source_value(key, Some(value));
        }
        spec.continuing_kind(&job.source)
    }

    /// Whether a new job or array can have this name.
    fn is_free(&self, name: &str, existing: &Existing) -> bool {
        if self.array.is_none() {
            return !existing.contains_key(name);
        }
        let mut names = existing.keys().filter_map(|job| JobName::new(job).ok());
        !names.any(|job| job.array_prefix() == Some(name))
    }

    fn numbered(&self, number: u32, separator: char) -> String {
        let name = &self.name;
        // A job's name has at most 63 characters, including its index in an array.
        match (number, self.array) {
            (1, _) => name.clone(),
            (_, Some(_)) => format!("{name:.46}{separator}{number}"),
            (_, None) => format!("{name:.56}{separator}{number}"),
        }
    }

    fn number_of(&self, name: &str) -> Option<u32> {
        let suffix = name.rsplit(['-', '.']).next()?.parse().ok();
        let mut numbers = [1].into_iter().chain(suffix).filter(|number| *number > 0);
        numbers.find(|number| {
            let dotted = self.numbered(*number, '.');
            name == dotted || self.array.is_none() && name == self.numbered(*number, '-')
        })
    }

    /// Returns the name that a request gets if the submission is called `name`.
    fn job_name(&self, request: &JobRequest, name: &str) -> String {
        match self
            .array
            .and(array::index_of(request.job.spec.name.as_str()))
        {
            Some(index) => format!("{name}-{index}"),
            None => name.to_owned(),
        }
    }

    fn rename(&self, request: &mut JobRequest, name: &str) -> Result<(), Failure> {
        let job_name = self.job_name(request, name);
        if job_name == request.job.spec.name.as_str() {
            return Ok(());
        }
        let mut overrides = vec![Override::for_flag("--name", "name", &quoted(&job_name))];
        if self.array.is_some() {
            overrides.push(Override::for_flag(
                "--array",
                keys::queue::ARRAY,
                &quoted(name),
            ));
        }
        Ok(request.job.set(&overrides)?)
    }
}

fn array_of(job: &v1::JobView) -> Option<&str> {
    let array = job.queue.as_ref()?.array.as_str();
    (!array.is_empty()).then_some(array)
}

/// Returns the project of a job, unless it is the request's.
fn other_project(request: &JobRequest, job: &v1::JobView) -> Option<Project> {
    Project::from_source(&job.source).filter(|_| relation(request, job) != Relation::Same)
}

fn relation(request: &JobRequest, job: &v1::JobView) -> Relation {
    let Some(recorded) = Project::from_source(&job.source) else {
        return Relation::Same;
    };
    let spec = &request.job.spec;
    let is_shared = spec.checkpoint.folder.as_deref() == Some(Path::new(&job.checkpoint_folder));
    // An earlier release recorded only where the program runs.
    let program_folder = spec.table().get(keys::program::FOLDER).map(Path::new);
    let runs_there = recorded.is_only_path() && program_folder == Some(&recorded.folder);
    if is_shared && !request.is_fresh || runs_there {
        return Relation::Same;
    }
    let started = UNIX_EPOCH + Duration::from_millis(job.submitted_ms);
    request.claim.project.relation_to(&recorded, started)
}
