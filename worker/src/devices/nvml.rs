//! Queries NVML for the machine's GPUs. The library ships with the driver and is loaded on demand;
//! if the library is missing, the machine has no driver.

use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::{P2pCapabilitiesIndex, P2pStatus};
use nvml_wrapper::error::NvmlError;

use super::source::{Driver, Gpu, GpuList, GpuSource, SourceError};

/// The library's file names. The driver installs the first; the unversioned name comes only with
/// development packages.
const LIBRARY_NAMES: [&str; 2] = ["libnvidia-ml.so.1", "libnvidia-ml.so"];

/// The NVIDIA management library.
pub(super) struct Nvml;

impl GpuSource for Nvml {
    fn query(&self) -> Result<GpuList, SourceError> {
        let nvml = open()?;
        let to_error = |error: NvmlError| SourceError::Failed(error.to_string());
        let version = nvml.sys_driver_version().map_err(to_error)?;
        let cuda = nvml.sys_cuda_driver_version().map_err(to_error)?;
        let number = nvml.device_count().map_err(to_error)?;
        // An unresponsive GPU, such as one that has fallen off the bus, must not hide the others.
        let devices = (0..number).filter_map(|index| nvml.device_by_index(index).ok());
        let devices: Vec<Device<'_>> = devices.collect();
        let gpus = devices
            .iter()
            .filter_map(|device| gpu(device, &devices).ok());
        Ok(GpuList {
            driver: Driver {
                version,
                cuda: cuda_version(cuda),
            },
            gpus: gpus.collect(),
        })
    }
}

pub(super) fn open() -> Result<nvml_wrapper::Nvml, SourceError> {
    let mut first_error = None;
    for library in LIBRARY_NAMES {
        match nvml_wrapper::Nvml::builder()
            .lib_path(library.as_ref())
            .init()
        {
            Ok(nvml) => return Ok(nvml),
            Err(NvmlError::LibloadingError(error)) => {
                first_error.get_or_insert_with(|| error.to_string());
            }
            Err(error) => return Err(SourceError::Failed(error.to_string())),
        }
    }
    Err(SourceError::NoLibrary(first_error.unwrap_or_default()))
}

/// Splits the driver's version number into major and minor: 13020 is 13.2.
pub(super) fn cuda_version(number: i32) -> (u32, u32) {
    let number = u32::try_from(number).unwrap_or_default();
    (number / 1000, number % 1000 / 10)
}

fn gpu(device: &Device<'_>, all: &[Device<'_>]) -> Result<Gpu, NvmlError> {
    let compute = device.cuda_compute_capability()?;
    let memory = device.memory_info();
    let to_u32 = |number: i32| u32::try_from(number).unwrap_or_default();
    let is_mig = device.mig_mode().is_ok_and(|mode| mode.current != 0);
    let uuid = device.uuid()?;
    let is_linked = |other: &&Device<'_>| {
        let status = device.p2p_status(other, P2pCapabilitiesIndex::NvLink);
        matches!(status, Ok(P2pStatus::Ok))
    };
    let linked = all.iter().filter(is_linked);
    let linked = linked.filter_map(|other| other.uuid().ok());
    Ok(Gpu {
        name: device.name()?,
        memory_bytes: memory.as_ref().map_or(0, |memory| memory.total),
        free_bytes: memory.ok().map(|memory| memory.free),
        pci: device.pci_info().ok().map(|pci| pci.bus_id),
        minor: device.minor_number().ok(),
        compute: (to_u32(compute.major), to_u32(compute.minor)),
        is_mig,
        mig_instances: if is_mig {
            mig_instances(device)
        } else {
            Vec::new()
        },
        is_persistent: device.is_in_persistent_mode().ok(),
        nvlinks: linked.filter(|other| *other != uuid).collect(),
        uuid,
    })
}

/// Returns the UUIDs of a GPU's MIG instances.
fn mig_instances(device: &Device<'_>) -> Vec<String> {
    let number = device.mig_device_count().unwrap_or_default();
    let mig_instances = (0..number).filter_map(|index| device.mig_device_by_index(index).ok());
    mig_instances
        .filter_map(|instance| instance.uuid().ok())
        .collect()
}
