//! The median step time of three models in Muster and PyTorch DDP, with AdamW and one thread and
//! one shard per rank. Set `PYTHON` to an interpreter that has torch.
//!
//! `peers ROUNDS mlp`, `cnn` or `gpt` measures one model.

use std::path::Path;
use std::process::Command;

use super::measurements::{
    PEERS_DIR, error_string, format_comparison, format_median_ms, run_and_parse,
};
use crate::run::{Rng, Run, median, number};

/// The number of warm-up steps that are ignored in each run.
const WARM_UP_STEPS: usize = 2;

/// Model family, batch size, step count and further job settings. `torch_steps.py` defines the same
/// models.
const MODELS: [(&str, u32, u32, &str); 3] = [
    (
        "mlp",
        128,
        40,
        "model.hidden=[1024,1024] data.source=images data.scale=255",
    ),
    (
        "cnn",
        64,
        30,
        "model.channels=[32,64] model.hidden=128 data.source=images data.scale=255",
    ),
    (
        "gpt",
        16,
        7,
        "model.layers=4 model.heads=8 model.width=256 model.context=128 data.source=text data.format=text",
    ),
];

/// Returns the table for all models, or only for the family named `filter`.
pub(super) fn run(
    muster: &Path,
    num_rounds: usize,
    filter: Option<&str>,
) -> Result<String, String> {
    let folder = tempfile::tempdir().map_err(error_string)?;
    write_files(folder.path()).map_err(error_string)?;
    let job = folder.path().join("job.toml");
    let python = || Command::new(std::env::var_os("PYTHON").unwrap_or_else(|| "python3".into()));
    let has_torch = run_and_parse(python().args(["-c", "import torch"])).is_ok();
    let mut table =
        "| model | ranks | Muster, ms | DDP, ms | speedup |\n|---|---|---|---|---|".to_owned();
    for (family, batch, steps, model_settings) in MODELS {
        if filter.is_some_and(|name| name != family) {
            continue;
        }
        for ranks in [1, 2] {
            let settings = format!(
                "model.family={family} train.global_batch_size={batch} train.steps={steps} \
                     train.logical_shards={ranks} {model_settings}"
            );
            let arguments: Vec<String> = settings
                .split(' ')
                .map(|setting| format!("--set={setting}"))
                .chain([format!("--nproc={ranks}")])
                .collect();
            let mut ours = Vec::new();
            let mut theirs = Vec::new();
            for _ in 0..num_rounds {
                let events = Run::start(muster, &job.to_string_lossy(), &arguments)?.finish()?;
                ours.push(median(
                    events
                        .iter()
                        .filter_map(|event| number(event, "wall_ms").ok())
                        .skip(WARM_UP_STEPS),
                ));
                if has_torch {
                    let sizes = [ranks, batch, steps].map(|size| size.to_string());
                    let times = run_and_parse(
                        python()
                            .arg(format!("{PEERS_DIR}/torch_steps.py"))
                            .arg(family)
                            .args(sizes),
                    )?;
                    theirs.push(median(times.into_iter().skip(WARM_UP_STEPS)));
                }
            }
            table += &format!(
                "\n| {family} | {ranks} | {} | {} |",
                format_median_ms(&ours),
                format_comparison(&ours, &theirs)
            );
        }
    }
    Ok(table)
}

/// Writes the job file and random training data like the data that the PyTorch script uses.
fn write_files(folder: &Path) -> std::io::Result<()> {
    let mut rng = Rng(1);
    let mut below = |end: f64| (rng.uniform() * end) as u8;
    let rows = (0..2000).map(|row| {
        (0..784)
            .map(|_| format!("{},", below(256.0)))
            .collect::<String>()
            + &format!("{}\n", row % 10)
    });
    std::fs::write(folder.join("images"), rows.collect::<String>())?;
    std::fs::write(
        folder.join("text"),
        (0..20_000).map(|_| b'a' + below(26.0)).collect::<Vec<_>>(),
    )?;
    std::fs::write(
        folder.join("job.toml"),
        "name = 'peers'\ndata.holdout = 0.01\noptimizer = { kind = 'adamw', learning_rate = 0.001 }\n",
    )
}
