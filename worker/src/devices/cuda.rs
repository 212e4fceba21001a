//! Queries CUDA for the GPUs visible to this process. cudarc panics if a library is missing, so
//! this module checks for the library before the first call.

use cudarc::driver::result::{self, DriverError};
use cudarc::driver::sys;

use super::libraries;
use super::nvml::cuda_version;
use super::source::{Driver, Gpu, GpuList, GpuSource, SourceError};

/// The CUDA driver library.
pub(super) struct Cuda;

impl GpuSource for Cuda {
    fn query(&self) -> Result<GpuList, SourceError> {
        libraries::find_driver().map_err(SourceError::NoLibrary)?;
        let to_error = |error: DriverError| SourceError::Failed(error.to_string());
        match result::init() {
            Ok(()) => {}
            // CUDA returns this error if there is no GPU or `CUDA_VISIBLE_DEVICES` hides all of
            // them.
            Err(DriverError(sys::CUresult::CUDA_ERROR_NO_DEVICE)) => return Ok(GpuList::default()),
            Err(error) => return Err(to_error(error)),
        }
        let number = result::device::get_count().map_err(to_error)?;
        let gpus = (0..number).map(gpu).collect::<Result<_, _>>();
        Ok(GpuList {
            driver: Driver {
                version: String::new(),
                cuda: driver_version(),
            },
            gpus: gpus.map_err(to_error)?,
        })
    }
}

#[expect(unsafe_code, reason = "CUDA is a C library")]
fn driver_version() -> (u32, u32) {
    let mut version = 0;
    // SAFETY: the library is loaded, because CUDA was initialized, and the call writes one integer
    // through the pointer.
    let status = unsafe { sys::cuDriverGetVersion(&raw mut version) };
    match status.result() {
        Ok(()) => cuda_version(version),
        Err(_) => (0, 0),
    }
}

fn gpu(index: i32) -> Result<Gpu, DriverError> {
    use sys::CUdevice_attribute as Attribute;
    let device = result::device::get(index)?;
    let number = |attribute| device_attribute(device, attribute);
    Ok(Gpu {
        name: result::device::get_name(device)?,
        uuid: uuid(&result::device::get_uuid(device)?),
        memory_bytes: total_memory(device)?,
        compute: (
            number(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?,
            number(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?,
        ),
        ..Gpu::default()
    })
}

#[expect(unsafe_code, reason = "CUDA is a C library")]
fn total_memory(device: sys::CUdevice) -> Result<u64, DriverError> {
    // SAFETY: CUDA is initialized, and it returned this device in this process.
    let bytes = unsafe { result::device::total_mem(device) }?;
    Ok(bytes as u64)
}

#[expect(unsafe_code, reason = "CUDA is a C library")]
fn device_attribute(
    device: sys::CUdevice,
    attribute: sys::CUdevice_attribute,
) -> Result<u32, DriverError> {
    // SAFETY: as in `total_memory`.
    let number = unsafe { result::device::get_attribute(device, attribute) }?;
    Ok(u32::try_from(number).unwrap_or_default())
}

/// Formats a UUID as NVML and `CUDA_VISIBLE_DEVICES` do.
fn uuid(uuid: &sys::CUuuid) -> String {
    let hex = hex::encode(uuid.bytes.map(|byte| byte.to_ne_bytes()[0]));
    let ranges = [0..8, 8..12, 12..16, 16..20, 20..32];
    let parts: Vec<&str> = ranges
        .into_iter()
        .filter_map(|range| hex.get(range))
        .collect();
    format!("GPU-{}", parts.join("-"))
}
