//! `muster doctor`: checks this machine and suggests a fix for each problem. [`gather`] collects
//! the [`machine_info`], and [`checks`] evaluates it without any IO. With `--compute`, [`compute`]
//! also compares GPU results with CPU results. With `--pytorch`, [`pytorch`] runs programs instead.

mod access;
mod checks;
mod compute;
mod finding;
mod gather;
mod machine_info;
#[cfg(feature = "cuda")]
pub(crate) mod nccl;
mod pytorch;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use muster_runs::state::state_folder;
use serde_json::{Value, json};

use crate::failure::Outcome;
use crate::render::output::print_lines;
use crate::render::show::table;
use checks::run_checks;
use finding::{Finding, Status};

use machine_info::MachineInfo;
use muster_cluster::Device;

/// Check this machine's CPUs, GPUs, disk, clock and network, and suggest fixes
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster doctor\n          muster doctor --coordinator 10.0.0.1:4600 --peer \
     10.0.0.2:4600 --peer 10.0.0.3:4600\n          muster doctor --json\n          muster doctor \
     --compute --nccl 2\n          muster doctor --pytorch\n\nCUDA's math library (libdevice.10.bc) is loaded from \
     $CUDA_PATH/nvvm/libdevice if CUDA_PATH is set, or else from the same subdirectory of \
     /usr/local/cuda, /opt/cuda, /usr/lib/cuda or /usr. To use a copy in a Python package \
     (site-packages/nvidia/...) or another toolkit, set CUDA_PATH to the directory that contains \
     its nvvm.\n\nExit code: 0 if no check fails, 1 otherwise."
)]
pub(crate) struct Doctor {
    /// Check this cluster's security and your login, and compare this machine's clock with the
    /// leading coordinator's
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    coordinator: Vec<String>,
    /// Test the connection to this address, such as a remote coordinator; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    peer: Vec<String>,
    /// State directory to check [default: muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    /// Run every model operation and training-state kernel on each GPU, and compare the results
    /// with the CPU's; the first run takes about a minute to compile kernels
    #[arg(long)]
    compute: bool,
    /// Run the NCCL self-check with this many ranks, one of which is killed; ranks share GPUs if
    /// there are too few
    #[arg(long, value_name = "RANKS", value_parser = clap::value_parser!(u32).range(1..=64))]
    nccl: Option<u32>,
    /// Train PyTorch programs on this machine's GPUs, and write a report to this file: their results
    /// after a kill, and their speed and memory beside DDP's. It works in any build of Muster
    /// [default: muster-gpu-report.md]
    #[arg(
        long,
        value_name = "FILE",
        num_args = 0..=1,
        default_missing_value = "muster-gpu-report.md",
        conflicts_with_all = ["coordinator", "peer", "compute", "nccl", "json"]
    )]
    pytorch: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Doctor {
    pub(crate) async fn run(self) -> Outcome {
        if let Some(report) = &self.pytorch {
            return pytorch::run(report);
        }
        let folder = state_folder(self.state.as_deref())?;
        let info = gather::gather(&folder, &self.coordinator, &self.peer).await?;
        let mut findings = run_checks(&info);
        findings.extend(self.test_gpus(&info));
        let has_failure = findings
            .iter()
            .any(|finding| finding.status == Status::Fail);
        print_lines([if self.json {
            to_json(&findings).to_string()
        } else {
            to_text(&findings)
        }]);
        Ok(ExitCode::from(u8::from(has_failure)))
    }
}

impl Doctor {
    /// Runs the GPU checks that the user requested.
    fn test_gpus(&self, info: &MachineInfo) -> Vec<Finding> {
        if !self.compute && self.nccl.is_none() {
            return Vec::new();
        }
        if !info.gpus.has_cuda {
            return vec![Finding {
                check: "compute",
                status: Status::Fail,
                summary: "this build of muster has no CUDA support".to_owned(),
                suggestion: "build it with `cargo build --release --features cuda`".to_owned(),
            }];
        }
        // CUDA counts only the visible GPUs.
        let devices: Vec<u32> = (0u32..)
            .zip(&info.gpus.inventory.visible)
            .map(|(index, _)| index)
            .collect();
        if devices.is_empty() {
            return vec![Finding {
                check: "compute",
                status: Status::Fail,
                summary: "no GPU is available".to_owned(),
                suggestion: "see the GPU checks above".to_owned(),
            }];
        }
        let mut findings = Vec::new();
        if self.compute {
            let devices = devices.iter().map(|index| Device::Cuda(*index));
            findings.extend(devices.flat_map(compute::findings));
        }
        #[cfg(feature = "cuda")]
        if let Some(size) = self.nccl {
            findings.extend(nccl::findings(size, &devices));
        }
        findings
    }
}

/// Formats the findings as a table, followed by their suggestions in the same order.
fn to_text(findings: &[Finding]) -> String {
    let row = |finding: &Finding| {
        vec![
            finding.status.as_str().to_owned(),
            finding.display_name().to_owned(),
            finding.summary.clone(),
        ]
    };
    let rows: Vec<Vec<String>> = findings.iter().map(row).collect();
    let mut text = table(&["", "CHECK", "RESULT"], &rows);
    let with_suggestion = findings
        .iter()
        .filter(|finding| !finding.suggestion.is_empty());
    let suggestions: Vec<String> = with_suggestion
        .map(|finding| {
            format!(
                "{} {}: {}",
                finding.status.as_str(),
                finding.display_name(),
                finding.suggestion
            )
        })
        .collect();
    if suggestions.is_empty() {
        text += "\n\nno problems found";
    } else {
        text += "\n\n";
        text += &suggestions.join("\n");
    }
    text
}

fn to_json(findings: &[Finding]) -> Value {
    let finding_to_json = |finding: &Finding| {
        json!({
            "check": finding.check,
            "status": finding.status.as_str(),
            "found": finding.summary,
            "advice": (!finding.suggestion.is_empty()).then_some(&finding.suggestion),
        })
    };
    json!({
        "ok": findings.iter().all(|finding| finding.status != Status::Fail),
        "findings": findings.iter().map(finding_to_json).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests;
