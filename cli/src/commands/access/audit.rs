//! `muster audit`: prints who did what on a secure cluster.

use std::process::ExitCode;

use clap::Args;
use muster_proto::v1;
use muster_runs::notice::warning;
use serde_json::json;

use super::{format_time, role_and_name};
use crate::connect::ReadArguments;
use crate::failure::Outcome;
use crate::render::output::{eprint_line, print_lines};
use crate::render::show;

/// Show who did what on a secure cluster, and when
#[derive(Debug, Args)]
#[command(
    after_help = "The cluster keeps the latest 10,000 records of each user or machine, and 100,000 in all. To \
     keep more, export them regularly.\n\nExamples: muster audit --user alice\n          muster audit --json --after 1200 \
     >> audit.jsonl"
)]
pub(crate) struct Audit {
    /// Show only the requests of this user or machine
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Show only the records after this sequence number
    #[arg(long, value_name = "SEQ", default_value_t = 0)]
    after: u64,
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

impl Audit {
    pub(crate) async fn run(self) -> Outcome {
        let mut records = self.cluster.client()?.audit(self.after).await?;
        let span = records
            .last()
            .map_or(0, |last| last.seq.saturating_sub(self.after));
        if let num_dropped @ 1.. = span.saturating_sub(records.len() as u64) {
            eprint_line(&warning!(
                Service,
                "{num_dropped} older records are no longer stored"
            ));
        }
        if let Some(user) = &self.user {
            records.retain(|record| {
                record
                    .actor
                    .as_ref()
                    .is_some_and(|actor| actor.name == *user)
            });
        }
        if self.json {
            print_lines(records.iter().map(to_json));
        } else {
            let header = ["SEQ", "TIME", "ROLE", "NAME", "ACTION", "TARGET", "RESULT"];
            let rows: Vec<Vec<String>> = records.into_iter().map(to_row).collect();
            print_lines([show::table(&header, &rows)]);
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn result(record: &v1::AuditRecord) -> &'static str {
    if record.is_refused {
        "refused"
    } else {
        "accepted"
    }
}

fn to_json(record: &v1::AuditRecord) -> String {
    let (role, name) = role_and_name(record.actor.as_ref());
    let record = json!({
        "seq": record.seq,
        "time_ms": record.stamp_ms,
        "role": role,
        "name": name,
        "action": record.action,
        "target": record.target,
        "result": result(record),
    });
    record.to_string()
}

fn to_row(record: v1::AuditRecord) -> Vec<String> {
    let (role, name) = role_and_name(record.actor.as_ref());
    let seq = record.seq.to_string();
    let time = format_time(record.stamp_ms);
    let result = result(&record).to_owned();
    vec![seq, time, role, name, record.action, record.target, result]
}
