//! The dashboard's form for a new job. It submits by running `muster submit`, so that the page gets
//! every refusal and warning that the command line gives.

use std::io::{self, Seek as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output};

use muster_cluster::job::keys;
use muster_dashboard::{JobForm, ParsedJob, Submitted};
use muster_runs::process::CURRENT_EXE;

use crate::connect::ClusterArguments;
use crate::jobfile::destination::Destination;
use crate::jobfile::{JobArguments, prepare_text};

/// The name of the form's text in messages. Its paths are relative to the current directory.
const FILE_NAME: &str = "job.toml";

/// The form for the jobs of one cluster.
pub(super) struct Form(pub(super) ClusterArguments);

impl Form {
    fn run_submit(&self, text: &str, is_fresh: bool) -> io::Result<Output> {
        let mut input = tempfile::tempfile()?;
        input.write_all(text.as_bytes())?;
        input.rewind()?;
        Command::new(CURRENT_EXE)
            .arg0("muster")
            .args(["submit", FILE_NAME, "--json", "--text-from-stdin"])
            .args(is_fresh.then_some("--fresh"))
            .args(self.0.to_options())
            .stdin(input)
            .output()
    }
}

impl JobForm for Form {
    fn check(&self, text: &str) -> Result<ParsedJob, String> {
        let arguments = JobArguments {
            file: FILE_NAME.into(),
            destination: Some(Destination::new(self.0.clone(), ClusterArguments::client)),
            ..JobArguments::default()
        };
        let request = prepare_text(text, &arguments, Path::new(""), |_| Ok(None));
        let request = request.map_err(|failure| failure.text)?;
        let spec = &request.job.spec;
        let workers = match (spec.workers.min, spec.workers.max) {
            (1, 1) => "1 rank".to_owned(),
            (min, max) if min == max => format!("{max} ranks"),
            (min, max) => format!("{min} to {max} ranks"),
        };
        let settings = spec.table().settings().with_masked_secrets();
        let settings = settings
            .iter()
            .filter(|(key, _)| *key != keys::built_in::DATA_DIGEST);
        let settings = settings.map(|(key, entry)| format!("{key} = {}", entry.text));
        Ok(ParsedJob {
            job: spec.name.to_string(),
            summary_lines: [workers]
                .into_iter()
                .chain(request.job.notices.clone())
                .chain(settings)
                .collect(),
        })
    }

    fn submit(&self, text: &str, is_fresh: bool) -> Result<Submitted, String> {
        let output = self.run_submit(text, is_fresh);
        let output = output.map_err(|error| format!("cannot run `muster submit`: {error}"))?;
        let messages = String::from_utf8_lossy(&output.stderr);
        match serde_json::from_slice(&output.stdout) {
            Ok(reply) if output.status.success() => Ok(Submitted {
                reply,
                messages: messages.lines().map(str::to_owned).collect(),
            }),
            _ => Err(messages.trim_end().to_owned()),
        }
    }
}
