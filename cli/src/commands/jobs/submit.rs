//! `muster submit`: submits a job, or every job of a sweep, to a cluster.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use muster_client::json;
use muster_proto::v1;

use crate::commands::train::sweep;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::jobfile::snapshot::{SnapshotOptions, warn_if_outdated};
use crate::jobfile::{JobArguments, JobRequest, inputs, prepare};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};

/// Submit a job or a hyperparameter sweep to a cluster
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster submit examples/digits/job.toml --coordinator 10.0.0.1:4600 --set train.seed=7"
)]
pub(crate) struct Submit {
    #[command(flatten)]
    job: JobArguments,
    /// Pass this variable of your environment to the job's ranks only, encrypted and masked in
    /// their output; may be repeated. Requires a secure cluster
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    #[command(flatten)]
    snapshot: SnapshotOptions,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
}

impl Submit {
    pub(crate) async fn run(mut self) -> Outcome {
        self.job.locator.cluster = self.cluster.clone().into();
        if !sweep::is_sweep(&self.job) {
            let mut request = prepare(&self.job, |_| Ok(None))?;
            recommend_secrets(&request);
            return self.submit(&mut request).await;
        }
        let (_, mut jobs) = sweep::variants(&self.job, Path::new(""))?;
        if let Some(first) = jobs.first() {
            recommend_secrets(&first.request);
        }
        for (index, job) in jobs.iter_mut().enumerate() {
            // Once a job has been submitted, fail with exit code 1. Exit code 2 would wrongly imply
            // that nothing was changed.
            self.submit(&mut job.request).await.map_err(|failure| {
                if index > 0 {
                    Failure::failed(failure.text)
                } else {
                    failure
                }
            })?;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Reads the values of `--secret` from the environment.
    fn secrets(&self) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
        let secrets = self.secret.iter().map(|name| {
            if let Some((name, _)) = name.split_once('=') {
                return Err(Failure::bad_input(format!(
                    "--secret {name}=...: other users can see a command line; export {name}, and \
                     pass only its name"
                )));
            }
            let value = std::env::var_os(name).filter(|value| !value.is_empty());
            let value = value.ok_or_else(|| {
                Failure::bad_input(format!(
                    "--secret {name}: this variable is not set, or is empty; export it first"
                ))
            })?;
            Ok((name.clone(), value.into_vec()))
        });
        secrets.collect()
    }

    async fn submit(&self, request: &mut JobRequest) -> Outcome {
        request.snapshot = Some(self.snapshot);
        let secrets = self.secrets()?;
        let client = self.cluster.client_for_persistent_cluster()?;
        let submit = request.to_proto_for(&client).await?;
        let inputs = inputs::upload(&client, request).await?;
        let submit = v1::Submit {
            inputs: inputs.clone(),
            ..submit
        };
        let reply = client.submit_with_secrets(submit, secrets).await?;
        let status = json::submitted(reply.status());
        let (job, step) = (&reply.job, reply.step);
        if reply.status() == v1::SubmitStatus::AlreadyRunning {
            warn_if_outdated(&client, job, &inputs).await;
        }
        if self.json {
            print_lines([
                serde_json::json!({ "job": job, "status": status, "step": step }).to_string(),
            ]);
            return Ok(ExitCode::SUCCESS);
        }
        print_lines([match reply.status() {
            v1::SubmitStatus::Resumed => format!("job {job} resumes from step {step}"),
            v1::SubmitStatus::AlreadyFinished => {
                format!("job {job} already finished at step {step}; use --fresh to start over")
            }
            v1::SubmitStatus::AlreadyRunning => format!("job {job} is already running"),
            v1::SubmitStatus::Queued | v1::SubmitStatus::Unspecified => {
                format!("job {job} is queued")
            }
        }]);
        Ok(ExitCode::SUCCESS)
    }
}

/// Prints a notice for each entry of `program.variables` that looks like a secret.
fn recommend_secrets(request: &JobRequest) {
    for name in request.job.spec.table().secret_variable_names() {
        let name = escape_control_chars(&name);
        eprint_line(&format!(
            "warning: {name} looks like a secret, but coordinators store program.variables \
             unencrypted; on a secure cluster, pass it with --secret {name} instead"
        ));
    }
}
