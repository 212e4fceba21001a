//! The file that keeps a pool's machine-hours across restarts. Each autoscaler counts all of the
//! pool's machines, so two of them may replace each other's file.

use std::io::ErrorKind;
use std::path::Path;

use muster_autoscale::Spending;
use muster_cluster::error_chain;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

const FILE_NAME: &str = "spending.json";

#[derive(Deserialize, Serialize)]
#[serde(remote = "Spending")]
struct Format {
    machine_ms: u64,
    counted_until_ms: u64,
}

pub(super) fn read(folder: &Path) -> Result<Spending, Failure> {
    let path = folder.join(FILE_NAME);
    let spending = std::fs::read(&path).and_then(|bytes| {
        Ok(Format::deserialize(
            &mut serde_json::Deserializer::from_slice(&bytes),
        )?)
    });
    match spending {
        Ok(spending) => Ok(spending),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Spending::default()),
        Err(error) => Err(Failure::bad_input(format!(
            "cannot read {}: {error}; delete it to count today's machine-hours from the machines that are running",
            path.display()
        ))),
    }
}

pub(super) fn write(folder: &Path, spending: Spending) -> Result<(), String> {
    let mut bytes = Vec::new();
    Format::serialize(&spending, &mut serde_json::Serializer::new(&mut bytes))
        .expect("integers can be serialized");
    muster_storage::Folder::replace(&folder.join(FILE_NAME), &[&bytes])
        .map_err(|error| error_chain(&error))
}
