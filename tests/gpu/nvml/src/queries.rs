//! The functions that describe the driver and its GPUs. NVLink is unsupported, as on the model
//! that the stand-in reports. Unlike that model, the GPUs count ECC errors, and can use MIG.

use std::ffi::{CStr, c_char, c_int, c_uint};

use crate::abi::{
    ARGUMENT_VERSION_MISMATCH, Buffer, Handle, INSTANCE, INVALID_ARGUMENT, NOT_FOUND,
    NOT_SUPPORTED, Out, SUCCESS, Status, call, gpu, handle, write,
};
use crate::machine;

/// `nvmlPciInfo_t`.
#[repr(C)]
struct PciInfo {
    legacy_bus_id: [u8; 16],
    domain: c_uint,
    bus: c_uint,
    device: c_uint,
    device_id: c_uint,
    subsystem_id: c_uint,
    bus_id: [u8; 32],
}

/// `nvmlFieldValue_t`.
#[repr(C)]
struct FieldValue {
    id: c_uint,
    scope: c_uint,
    timestamp: i64,
    latency_us: i64,
    value_type: c_uint,
    status: Status,
    value: u64,
}

/// `nvmlMemory_v2_t`.
#[repr(C)]
struct Memory {
    version: c_uint,
    total: u64,
    reserved: u64,
    free: u64,
    used: u64,
}

/// `nvmlMemory_v2`, which the caller must put in [`Memory::version`].
const MEMORY_VERSION: usize = size_of::<Memory>() | 2 << 24;

/// `NVML_P2P_STATUS_NOT_SUPPORTED`.
const P2P_NOT_SUPPORTED: c_uint = 5;

/// Exports a function under NVML's name, with the checks of [`call`] around its body.
macro_rules! export {
    ($($name:ident($($argument:ident: $type:ty),*) $body:block)*) => {$(
        #[unsafe(no_mangle)]
        extern "C" fn $name($($argument: $type),*) -> Status {
            call(stringify!($name), || $body)
        }
    )*};
}

export! {
    nvmlSystemGetDriverVersion(buffer: Buffer, length: c_uint) {
        buffer.write(length, "580.65.06")
    }
    nvmlSystemGetCudaDriverVersion_v2(version: Out<'_, c_int>) {
        write(version, 13_000)
    }
    nvmlDeviceGetCount_v2(count: Out<'_, c_uint>) {
        write(count, machine::gpus().len() as c_uint)
    }
    nvmlDeviceGetHandleByIndex_v2(index: c_uint, device: Out<'_, Handle>) {
        let found = *machine::gpus().get(index as usize).ok_or(INVALID_ARGUMENT)?;
        write(device, handle(gpu(handle(found))?))
    }
    nvmlDeviceGetHandleByUUID(uuid: *const c_char, device: Out<'_, Handle>) {
        if uuid.is_null() {
            return Err(INVALID_ARGUMENT);
        }
        // SAFETY: NVML's interface requires a string that ends with a zero byte.
        let uuid = unsafe { CStr::from_ptr(uuid) }.to_string_lossy();
        if let Some(parent) = machine::gpus().into_iter().find(|gpu| gpu.instance_uuid() == uuid) {
            return write(device, handle(parent) | INSTANCE);
        }
        let found = machine::gpus().into_iter().find(|gpu| gpu.uuid() == uuid);
        write(device, handle(gpu(handle(found.ok_or(NOT_FOUND)?))?))
    }
    nvmlDeviceGetName(device: Handle, buffer: Buffer, length: c_uint) {
        gpu(device)?;
        buffer.write(length, "NVIDIA GeForce GTX 1660")
    }
    nvmlDeviceGetUUID(device: Handle, buffer: Buffer, length: c_uint) {
        match device & INSTANCE {
            0 => buffer.write(length, &gpu(device)?.uuid()),
            _ => buffer.write(length, &gpu(device ^ INSTANCE)?.instance_uuid()),
        }
    }
    nvmlDeviceGetMinorNumber(device: Handle, minor: Out<'_, c_uint>) {
        write(minor, gpu(device)?.0)
    }
    nvmlDeviceGetPciInfo_v3(device: Handle, info: Out<'_, PciInfo>) {
        let bus = gpu(device)?.bus();
        let value = PciInfo {
            legacy_bus_id: padded(&format!("0000:{bus:02X}:00.0")),
            domain: 0,
            bus,
            device: 0,
            device_id: 0x2184_10de,
            subsystem_id: 0,
            bus_id: padded(&format!("00000000:{bus:02X}:00.0")),
        };
        write(info, value)
    }
    nvmlDeviceGetCudaComputeCapability(device: Handle, major: Out<'_, c_int>, minor: Out<'_, c_int>) {
        gpu(device)?;
        write(major, machine::capability().0)?;
        write(minor, machine::capability().1)
    }
    nvmlDeviceGetMemoryInfo_v2(device: Handle, memory: Option<&mut Memory>) {
        let gpu = gpu(device & !INSTANCE)?;
        let memory = memory.ok_or(INVALID_ARGUMENT)?;
        if memory.version as usize != MEMORY_VERSION {
            return Err(ARGUMENT_VERSION_MISMATCH);
        }
        (memory.total, memory.used) = gpu.memory_bytes();
        (memory.reserved, memory.free) = (0, memory.total - memory.used);
        Ok(())
    }
    nvmlDeviceGetMigMode(device: Handle, current: Out<'_, c_uint>, pending: Out<'_, c_uint>) {
        gpu(device)?;
        if machine::has_mig() {
            write(current, 1).and(write(pending, 1))
        } else {
            Err(NOT_SUPPORTED)
        }
    }
    nvmlDeviceGetMaxMigDeviceCount(device: Handle, count: Out<'_, c_uint>) {
        gpu(device).and_then(|_| write(count, machine::has_mig().into()))
    }
    nvmlDeviceGetMigDeviceHandleByIndex(device: Handle, _index: c_uint, instance: Out<'_, Handle>) {
        gpu(device).and_then(|_| write(instance, device | INSTANCE))
    }
    nvmlDeviceGetDeviceHandleFromMigDeviceHandle(instance: Handle, parent: Out<'_, Handle>) {
        write(parent, handle(gpu(instance ^ INSTANCE)?))
    }
    nvmlDeviceGetP2PStatus(device: Handle, other: Handle, _capability: c_uint, status: Out<'_, c_uint>) {
        gpu(device).and(gpu(other))?;
        write(status, P2P_NOT_SUPPORTED)
    }
    nvmlDeviceGetPersistenceMode(device: Handle, is_enabled: Out<'_, c_uint>) {
        gpu(device).and_then(|_| write(is_enabled, 1))
    }
    nvmlDeviceGetUtilizationRates(device: Handle, percentages: Out<'_, [c_uint; 2]>) {
        write(percentages, [gpu(device)?.utilization().ok_or(NOT_SUPPORTED)?, 0])
    }
    nvmlDeviceGetPowerUsage(device: Handle, milliwatts: Out<'_, c_uint>) {
        gpu(device).and_then(|_| write(milliwatts, 12_000))
    }
    nvmlDeviceGetTemperature(device: Handle, sensor: c_uint, celsius: Out<'_, c_uint>) {
        gpu(device)?;
        match sensor {
            0 => write(celsius, 35),
            _ => Err(INVALID_ARGUMENT),
        }
    }
    nvmlDeviceGetFieldValues(device: Handle, count: c_int, field: Option<&mut FieldValue>) {
        const RECOVERY_ACTION: c_uint = 230;
        const UNSIGNED_INT: c_uint = 1;
        let field = field.filter(|field| count == 1 && field.id == RECOVERY_ACTION);
        let field = field.ok_or(NOT_SUPPORTED)?;
        let action = gpu(device)?.fault("recovery");
        field.value = action.and_then(|action| action.parse().ok()).unwrap_or(0);
        field.value_type = UNSIGNED_INT;
        field.status = SUCCESS;
        Ok(())
    }
    nvmlDeviceGetTotalEccErrors(device: Handle, kind: c_uint, counter: c_uint, count: Out<'_, u64>) {
        let has_error = gpu(device)?.fault("ecc").is_some();
        // The kind is corrected (0) or uncorrected (1); the counter is volatile or aggregate.
        match (kind, counter) {
            (0 | 1, 0 | 1) => write(count, u64::from(has_error && kind == 1)),
            _ => Err(INVALID_ARGUMENT),
        }
    }
}

fn padded<const N: usize>(text: &str) -> [u8; N] {
    let mut bytes = [0; N];
    bytes[..text.len()].copy_from_slice(text.as_bytes());
    bytes
}
