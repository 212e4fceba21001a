//! The simulated machine: its GPUs, from environment variables, and their faults, from files.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::UNIX_EPOCH;

/// The shortest period over which a real GPU reports its utilization.
const SAMPLE_PERIOD_MS: u128 = 167;

/// A GPU, identified by its position on the PCI bus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gpu(pub(crate) u32);

impl Gpu {
    pub(crate) fn bus(self) -> u32 {
        self.0 + 1
    }

    pub(crate) fn uuid(self) -> String {
        let machine: u32 = setting("STANDIN_MACHINE", 0);
        format!("GPU-{machine:08x}-0000-0000-0000-{:012x}", self.bus())
    }

    pub(crate) fn instance_uuid(self) -> String {
        self.uuid().replace("GPU-", "MIG-")
    }

    /// Returns the total and the used memory, in bytes.
    pub(crate) fn memory_bytes(self) -> (u64, u64) {
        let total: u64 = setting("STANDIN_MEMORY_MIB", 6144);
        let used = self.fault("used_mib").and_then(|text| text.parse().ok());
        let used: u64 = used.unwrap_or_else(|| setting("STANDIN_USED_MIB", 0));
        (total << 20, used.min(total) << 20)
    }

    /// Returns the utilization in percent, or `None` if the GPU does not report it.
    pub(crate) fn utilization(self) -> Option<u32> {
        if has_mig() {
            return None;
        }
        let text = self.fault("utilization").unwrap_or_else(|| "0".to_owned());
        let percentages: Vec<&str> = text.split(' ').collect();
        let period = UNIX_EPOCH.elapsed().ok()?.as_millis() / SAMPLE_PERIOD_MS;
        percentages[period as usize % percentages.len()]
            .parse()
            .ok()
    }

    /// Returns the contents of this GPU's fault file with the extension `kind`, if it exists.
    pub(crate) fn fault(self, kind: &str) -> Option<String> {
        fault(&format!("{}.{kind}", self.0))
    }
}

/// Returns the GPUs that this process can access. NVML numbers only those.
pub(crate) fn gpus() -> Vec<Gpu> {
    let accessible = std::env::var("STANDIN_ACCESSIBLE").ok();
    let is_accessible = |gpu: &u32| {
        let lists = |list: &String| list.split(',').any(|entry| entry.parse() == Ok(*gpu));
        accessible.as_ref().is_none_or(lists)
    };
    let all = 0..setting("STANDIN_GPUS", 1);
    all.filter(is_accessible).map(Gpu).collect()
}

pub(crate) fn has_mig() -> bool {
    setting("STANDIN_MIG", false)
}

/// Returns the compute capability: major and minor.
pub(crate) fn capability() -> (i32, i32) {
    let text = setting("STANDIN_CAPABILITY", "7.5".to_owned());
    let parts = text.split_once('.');
    let parts = parts.and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
    parts.expect("STANDIN_CAPABILITY has the form 8.0")
}

/// Returns the contents of a fault file, if it exists.
pub(crate) fn fault(name: &str) -> Option<String> {
    let folder = PathBuf::from(std::env::var_os("STANDIN_FAULTS")?);
    let text = std::fs::read_to_string(folder.join(name)).ok()?;
    Some(text.trim().to_owned())
}

/// Reads a variable. An invalid value aborts the process, because it is a mistake in the test.
fn setting<T: FromStr>(name: &str, default: T) -> T {
    let Ok(text) = std::env::var(name) else {
        return default;
    };
    let value = text.parse();
    value.unwrap_or_else(|_| panic!("{name} has the invalid value {text:?}"))
}
