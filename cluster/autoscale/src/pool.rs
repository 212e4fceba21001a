//! The pools file.

use muster_cluster::job::Error;
use muster_cluster::job::queue::{Labels, MAX_LABELS, parse_label};
use muster_cluster::quantity::{parse_duration_ms, parse_memory_bytes, parse_millicpus};
use muster_cluster::toml_reader::{Entry, Reader};

use crate::shape::Shape;

const MINUTE_MS: u64 = 60_000;

/// The longest lifetime of a worker's token, which lasts for `boot_timeout`.
const MAX_TIMEOUT_MS: u64 = 7 * 24 * 60 * MINUTE_MS;

const KEYS: [&str; 13] = [
    "provider",
    "max",
    "devices",
    "gpus",
    "gpu_model",
    "cpus",
    "memory",
    "labels",
    "idle",
    "boot_timeout",
    "provider_timeout",
    "max_machine_hours_per_day",
    "env",
];

/// A set of equal machines that one provider creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    pub name: String,
    /// The path of the provider, relative to the pools file.
    pub provider: String,
    /// Variables for the provider.
    pub env: Vec<(String, String)>,
    /// The offer of a new machine.
    pub shape: Shape,
    pub max: usize,
    pub idle_ms: u64,
    /// The time that a worker has to join, or to return after it went offline.
    pub boot_timeout_ms: u64,
    pub provider_timeout_ms: u64,
    pub max_machine_ms_per_day: Option<u64>,
}

impl Pool {
    /// Parses a pools file, and returns its pools in order. `file_name` is used in error messages.
    ///
    /// # Errors
    /// Returns one line for each invalid, unknown or missing key.
    pub fn parse_all(text: &str, file_name: &str) -> Result<Vec<Self>, Error> {
        let pools = Reader::read(text, file_name, |reader, root| {
            let [pools] = reader.fields(root, ["pool"]);
            let entries = entries(reader, pools, "[pool.h100]");
            Vec::from_iter(entries.iter().filter_map(|entry| Self::read(reader, entry)))
        })?;
        if pools.is_empty() {
            return Err(Error::new(
                file_name,
                "no pools; add a table such as [pool.h100]",
            ));
        }
        Ok(pools)
    }

    fn read(reader: &mut Reader<'_>, entry: &Entry<'_>) -> Option<Self> {
        if !entry.item.is_table_like() {
            reader.refuse(entry, "expected a table, such as [pool.h100]");
            return None;
        }
        if !is_pool_name(entry.key) {
            let rule = "1 to 40 lowercase letters, digits or '-', starting with a letter";
            reader.refuse(entry, &format!("invalid pool name; expected {rule}"));
        }
        let [
            provider,
            max,
            devices,
            gpus,
            gpu_model,
            cpus,
            memory,
            labels,
            idle,
            boot_timeout,
            provider_timeout,
            hours,
            env,
        ] = reader.fields(entry, KEYS);
        for (field, example) in [(&provider, "provider = \"slurm.sh\""), (&max, "max = 4")] {
            if field.is_none() {
                reader.refuse(
                    entry,
                    &format!("a key is missing; add one such as {example}"),
                );
            }
        }
        let num_gpus = reader.integer(gpus, 0..=1_024).unwrap_or(0);
        // A CPU job must not launch a GPU machine unless the file says so.
        let default_slots = if num_gpus == 0 { 1 } else { 0 };
        let shape = Shape {
            num_slots: reader.integer(devices, 1..=1_024).unwrap_or(default_slots),
            num_gpus,
            gpu_model: text(reader, gpu_model),
            millicpus: number(reader, cpus, |cpus| parse_millicpus(&cpus.to_string())).unwrap_or(0),
            memory_bytes: reader.quantity(memory, parse_memory_bytes).unwrap_or(0),
            labels: read_labels(reader, labels),
            classes: Vec::new(),
        };
        Some(Self {
            name: entry.key.to_owned(),
            provider: text(reader, provider),
            env: read_variables(reader, env),
            shape,
            max: reader.integer(max, 0..=10_000).unwrap_or(0),
            idle_ms: reader
                .quantity(idle, parse_duration_ms)
                .unwrap_or(10 * MINUTE_MS),
            boot_timeout_ms: reader
                .quantity(boot_timeout, parse_timeout_ms)
                .unwrap_or(20 * MINUTE_MS),
            provider_timeout_ms: reader
                .quantity(provider_timeout, parse_timeout_ms)
                .unwrap_or(2 * MINUTE_MS),
            max_machine_ms_per_day: number(reader, hours, hours_to_ms),
        })
    }

    /// Returns the start of the pool's machine names. The tag keeps apart the machines of clusters
    /// that share a provider's account.
    #[must_use]
    pub fn prefix(&self, cluster_tag: &str) -> String {
        format!("{}-{cluster_tag}-", self.name)
    }
}

/// Whether the name can start a host name.
fn is_pool_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    name.len() <= 40
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(is_allowed)
}

fn parse_timeout_ms(text: &str) -> Result<u64, &'static str> {
    match parse_duration_ms(text) {
        Ok(ms @ 1_000..=MAX_TIMEOUT_MS) => Ok(ms),
        _ => Err("expected a duration from \"1s\" to \"7d\", such as \"20m\""),
    }
}

fn hours_to_ms(hours: f64) -> Result<u64, &'static str> {
    if hours > 0.0 && hours.is_finite() {
        Ok((hours * 3_600_000.0) as u64)
    } else {
        Err("expected a number above zero")
    }
}

fn entries<'e>(reader: &mut Reader<'_>, table: Option<Entry<'e>>, example: &str) -> Vec<Entry<'e>> {
    match table {
        Some(table) if table.item.is_table_like() => return reader.entries(&table),
        Some(other) => reader.refuse(&other, &format!("expected a table, such as {example}")),
        None => {}
    }
    Vec::new()
}

fn text(reader: &mut Reader<'_>, entry: Option<Entry<'_>>) -> String {
    let text = reader.value(entry, |item| match item.as_str() {
        Some(text) if !text.is_empty() && !text.contains('\0') => Ok(text.to_owned()),
        _ => Err("expected text in quotes".to_owned()),
    });
    text.unwrap_or_default()
}

fn number(
    reader: &mut Reader<'_>,
    entry: Option<Entry<'_>>,
    convert: fn(f64) -> Result<u64, &'static str>,
) -> Option<u64> {
    reader.value(entry, |item| {
        let number = item.as_float().or(item.as_integer().map(|int| int as f64));
        convert(number.unwrap_or_default()).map_err(str::to_owned)
    })
}

fn read_labels(reader: &mut Reader<'_>, table: Option<Entry<'_>>) -> Labels {
    let mut labels = Labels::new();
    for entry in entries(reader, table, "{ zone = \"a\" }") {
        if labels.len() == MAX_LABELS {
            reader.refuse(&entry, &format!("a worker has at most {MAX_LABELS} labels"));
        }
        let key = entry.key;
        labels.extend(reader.value(Some(entry), |item| {
            let value = item.as_str().ok_or("expected text in quotes")?;
            Ok(parse_label(&format!("{key}={value}"))?)
        }));
    }
    labels
}

fn read_variables(reader: &mut Reader<'_>, table: Option<Entry<'_>>) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    for entry in entries(reader, table, "{ SBATCH_PARTITION = \"spot\" }") {
        if entry.key.is_empty() || entry.key.contains(['=', '\0']) {
            reader.refuse(
                &entry,
                "expected a variable's name, such as SBATCH_PARTITION",
            );
        }
        variables.push((entry.key.to_owned(), text(reader, Some(entry))));
    }
    variables
}
