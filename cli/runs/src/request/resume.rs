//! Builds a job's submission, with the checkpoints that it can resume from.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use muster_client::Client;
use muster_cluster::job::keys;
use muster_cluster::state::FoundCheckpoints;
use muster_job::checkpoint::Description;
use muster_proto::{convert, v1};

use super::JobRequest;
use crate::failure::Failure;
use crate::name_use::NameUse;
use crate::notice::{self, warning};
use crate::project::{Project, Relation};

impl JobRequest {
    /// Returns the submission, with the checkpoints in the job's `checkpoint.folder`.
    ///
    /// # Errors
    /// Returns an error if the checkpoints cannot be listed.
    pub fn to_proto(&self) -> Result<v1::Submit, Failure> {
        let folder = self.job.spec.checkpoint.folder.as_deref();
        let owner = muster_client::user_name();
        let found = self.find_checkpoints(&owner, folder, None)?;
        self.report_foreign(found.as_ref(), &owner, folder);
        Ok(self.with_checkpoints(found))
    }

    /// Like [`Self::to_proto`], but a job without a folder uses the cluster's `bucket`, if any.
    /// There it resumes only from the checkpoints of `project`.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not answer, or the checkpoints cannot be listed.
    pub async fn to_proto_with_bucket(
        &self,
        client: &Client,
        project: Option<&Project>,
        bucket: &str,
    ) -> Result<v1::Submit, Failure> {
        let mut folder = self.job.spec.checkpoint.folder.clone();
        let project = project.filter(|_| folder.is_none() && !self.takes_over);
        if folder.is_none() && !bucket.is_empty() {
            folder = Some(PathBuf::from(bucket));
        }
        if folder.is_none() || self.is_fresh {
            return Ok(self.with_checkpoints(None));
        }
        // The submission reports an error.
        let login = client.who_am_i().await.ok().and_then(|reply| reply.actor);
        let owner = login.map_or_else(muster_client::user_name, |actor| actor.name);
        let name_use = Box::pin(NameUse::find(client, self.job.spec.name.as_str())).await;
        let (is_name_shared, has_checkpoint) = match name_use {
            Ok(NameUse::Own(job)) => (job.job.contains('@'), !job.manifests.is_empty()),
            Ok(NameUse::Taken) => (true, false),
            // The submission reports the error.
            Ok(NameUse::Free) | Err(_) => (false, false),
        };
        let mut found = match self.find_checkpoints(
            &owner,
            folder.as_deref(),
            project.filter(|_| !has_checkpoint),
        ) {
            // A cluster that knows a checkpoint of the job does not need the listing.
            Err(_) if has_checkpoint => None,
            found => found?,
        };
        found.take_if(|it| is_name_shared && !it.owner.is_empty() && it.owner != owner);
        self.report_foreign(found.as_ref(), &owner, folder.as_deref());
        Ok(self.with_checkpoints(found))
    }

    /// Prints a notice if a resumed job skips steps that this request does not name.
    pub async fn report_kept_skips(&self, client: &Client, reply: &v1::SubmitReply) {
        if self.is_fresh || reply.first_event == 0 {
            return;
        }
        let ledger = Box::pin(client.ledger(&reply.job)).await.ok();
        let table = ledger.and_then(|it| it.job_spec?.table).unwrap_or_default();
        let mut kept = convert::table_from_proto(table)
            .strings(keys::train::SKIP_STEPS)
            .unwrap_or_default();
        let requested = self
            .job
            .spec
            .table()
            .strings(keys::train::SKIP_STEPS)
            .unwrap_or_default();
        kept.retain(|range| !requested.contains(range));
        if !kept.is_empty() {
            notice::note(&format!(
                "job {0} still skips steps {1}; to train on them, run `muster rewind {0} \
                 --to STEP --clear-skips`",
                reply.job,
                kept.join(", ")
            ));
        }
    }

    /// Searches a folder for the job's checkpoints. With a `project`, those of others are skipped.
    fn find_checkpoints(
        &self,
        owner: &str,
        folder: Option<&Path>,
        project: Option<&Project>,
    ) -> Result<Option<v1::Found>, Failure> {
        let Some(folder) = folder.filter(|_| !self.is_fresh) else {
            return Ok(None);
        };
        let skipped = RefCell::new(Vec::new());
        let accepts = |description: &Description| {
            let recorded = Project::from_source(&description.settings.source());
            let is_foreign = description.provenance.is_foreign_to(owner);
            let Some((project, recorded)) = project.zip(recorded).filter(|_| !is_foreign) else {
                return true;
            };
            let started = UNIX_EPOCH + Duration::from_millis(description.provenance.stamp_ms);
            let relation = project.relation_to(&recorded, started);
            skipped.borrow_mut().push((relation, recorded));
            relation == Relation::Same
        };
        let found = self.job.find_checkpoints_where(owner, folder, &accepts);
        let found = found.map_err(|error| unlisted_checkpoints(&error))?;
        let skipped = skipped.into_inner().into_iter();
        let nearest = skipped.min_by_key(|(relation, _)| *relation);
        let name = &self.job.spec.name;
        match nearest.filter(|_| found.is_none()) {
            Some((Relation::Unknown, other)) => Err(Failure::bad_input(format!(
                "{} has checkpoints of a job {name} from the project in {}; pass --take-over to \
                 resume from them, or --fresh to start from step 0 and keep them",
                folder.display(),
                other.describe()
            ))),
            Some((Relation::Other, other)) => {
                notice::status(&format!(
                    "ignoring the checkpoints of a job {name} from the project in {}",
                    other.describe()
                ));
                Ok(None)
            }
            _ => Ok(found),
        }
    }

    /// Prints a notice if the checkpoints in `folder` are another user's.
    fn report_foreign(&self, found: Option<&v1::Found>, owner: &str, folder: Option<&Path>) {
        if let Some(FoundCheckpoints {
            provenance,
            manifests,
            ..
        }) = found.cloned().map(Into::into)
            && let Some(folder) = folder
            && let Some(newest) = manifests.last()
            && provenance.is_foreign_to(owner)
        {
            let other = &provenance.owner;
            let path = &newest.folder;
            notice::status(&if provenance.is_available_to(&self.job.spec, owner) {
                warning!(
                    Accepted,
                    "the checkpoints in {path} belong to user {other:?}; a job that has \
                     none of its own resumes from them, unless you pass --fresh"
                )
            } else {
                format!(
                    "ignoring the checkpoints in {path}, which belong to user {other:?}; to resume \
                     from them, set checkpoint.folder to {}",
                    folder.display()
                )
            });
        }
    }

    fn with_checkpoints(&self, found: Option<v1::Found>) -> v1::Submit {
        v1::Submit {
            fresh: self.is_fresh,
            takes_over: self.takes_over,
            found,
            ..self.job.submission(muster_client::user_name(), true)
        }
    }
}

/// Returns the failure for checkpoints that cannot be listed.
pub(super) fn unlisted_checkpoints(error: &muster_job::Error) -> Failure {
    Failure::failed(format!(
        "{error}\nthe job may have a checkpoint there; fix this to resume from it, or pass --fresh \
         to start from step 0"
    ))
}
