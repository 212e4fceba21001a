//! Fake devices backed by host buffers, for testing code that works on device memory. Ranks are
//! threads, and their [`DeviceTransport`]s copy between the buffers.
//!
//! A [`Device`] allocates addresses like a driver and rejects all other addresses. Tests inject
//! faults into the [`Fabric`] that connects the devices. As with real devices, a failed or slow
//! rank blocks the others until they abort.

mod fabric;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use muster_cluster::RankId;

use super::Region;
use super::schedule::Add;
use super::transport::{DeviceTransport, DeviceTransportError, Kernels, Transfer, TransferId};

pub use fabric::Fabric;

/// The memory of one fake device. Clones refer to the same device.
#[derive(Clone, Default)]
pub struct Device {
    memory: Arc<Mutex<Memory>>,
}

#[derive(Default)]
struct Memory {
    /// The buffers by address. Gaps between them keep a region from spanning two buffers.
    buffers: BTreeMap<u64, Vec<f32>>,
    end: u64,
}

/// The lowest address, chosen so that a null address or a stray index is rejected.
const FIRST_ADDRESS: u64 = 1 << 32;
const PAGE_BYTES: u64 = 4096;

impl Device {
    /// Creates a device with no allocations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Allocates memory filled with NaNs, so that summing unwritten values is detected.
    #[must_use]
    pub fn alloc(&self, num_elements: usize) -> Region {
        let mut memory = self.lock();
        let address = memory.end.max(FIRST_ADDRESS);
        let num_bytes = (num_elements * size_of::<f32>()) as u64;
        memory.end = (address + num_bytes).next_multiple_of(PAGE_BYTES) + PAGE_BYTES;
        memory.buffers.insert(address, vec![f32::NAN; num_elements]);
        Region {
            address,
            num_elements,
        }
    }

    /// Frees the allocation at the region's address. Returns `false` if there is none.
    pub fn free(&self, region: Region) -> bool {
        self.lock().buffers.remove(&region.address).is_some()
    }

    /// Copies `values` into a region of the same length.
    ///
    /// # Errors
    /// Returns an error if the region does not belong to this device or has a different length.
    pub fn write(&self, region: Region, values: &[f32]) -> Result<(), DeviceTransportError> {
        if region.num_elements != values.len() {
            let len = values.len();
            let capacity = region.num_elements;
            return Err(DeviceTransportError::new(format!(
                "cannot write {len} values to a region of {capacity} elements"
            )));
        }
        let mut memory = self.lock();
        memory.slice(region)?.copy_from_slice(values);
        Ok(())
    }

    /// Returns the contents of a region.
    ///
    /// # Errors
    /// Returns an error if the region does not belong to this device.
    pub fn read(&self, region: Region) -> Result<Vec<f32>, DeviceTransportError> {
        Ok(self.lock().slice(region)?.to_vec())
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Memory {
    fn slice(&mut self, region: Region) -> Result<&mut [f32], DeviceTransportError> {
        let before = self.buffers.range_mut(..=region.address).next_back();
        let found = before.and_then(|(address, buffer)| {
            let start = usize::try_from(region.address - address).ok()? / size_of::<f32>();
            buffer.get_mut(start..start.checked_add(region.num_elements)?)
        });
        found.ok_or_else(|| {
            DeviceTransportError::new(format!("{region:?} does not belong to this device"))
        })
    }
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory = self.lock();
        write!(f, "Device({} buffers)", memory.buffers.len())
    }
}

impl Kernels for Device {
    fn sum(&mut self, parts: &[Region], adds: &[Add], output: Region) -> Result<(), String> {
        let mut memory = self.lock();
        let mut values = Vec::new();
        for part in parts {
            let part = memory.slice(*part).map_err(|error| error.to_string())?;
            values.push(part.to_vec());
        }
        for Add { into, from } in adds {
            let right = std::mem::take(&mut values[*from]);
            let left = &mut values[*into];
            if left.len() != right.len() {
                return Err("the parts differ in length, or one was already consumed".to_owned());
            }
            for (left, right) in left.iter_mut().zip(&right) {
                *left += *right;
            }
        }
        let output = memory.slice(output).map_err(|error| error.to_string())?;
        match values.first() {
            Some(sum) if sum.len() == output.len() => output.copy_from_slice(sum),
            Some(_) => return Err("the sum and the output differ in length".to_owned()),
            None => output.fill(0.0),
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        Ok(())
    }
}

/// One rank's [`DeviceTransport`] over a [`Fabric`].
#[derive(Debug)]
pub struct InMemoryTransport {
    fabric: Fabric,
    rank: RankId,
    num_started: u64,
}

/// Creates a fabric that connects `devices`, given in rank order, and a [`DeviceTransport`] for
/// each rank.
#[must_use]
pub fn transports(devices: &[Device]) -> (Fabric, Vec<InMemoryTransport>) {
    let fabric = Fabric::new(devices);
    let transport = |(rank, _): (u32, &Device)| InMemoryTransport {
        fabric: fabric.clone(),
        rank: RankId(rank),
        num_started: 0,
    };
    let transports = (0..).zip(devices).map(transport).collect();
    (fabric, transports)
}

impl DeviceTransport for InMemoryTransport {
    fn begin(&mut self, transfer: Transfer) -> Result<TransferId, DeviceTransportError> {
        self.fabric.begin(self.rank, transfer)?;
        self.num_started += 1;
        Ok(TransferId(self.num_started))
    }

    fn wait(
        &mut self,
        transfer_id: TransferId,
        timeout: Duration,
    ) -> Result<bool, DeviceTransportError> {
        self.fabric.wait(self.rank, transfer_id.0, timeout)
    }

    fn abort(&mut self, timeout: Duration) -> bool {
        self.fabric.abort(self.rank, timeout)
    }

    fn close(&mut self, _: Duration) {
        self.fabric.close(self.rank);
    }
}
