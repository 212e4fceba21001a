//! What connects the ranks of a world: a group for notes and messages, and where vectors stay on devices,
//! what moves them there.

use std::net::IpAddr;
use std::time::Duration;

use muster_collective::device::{Bulk, DeviceGroup};
use muster_collective::tcp::Token;
use muster_collective::{Error, Group};
use muster_trainer::recipe::Reduction;

/// How long devices may take to connect, whatever an operation may take: a network that swallows what they
/// send holds them up for as long.
const CONNECT_TIMEOUT: Duration = Duration::from_mins(1);

/// The connections of one world.
#[derive(Debug)]
pub(crate) enum Links {
    /// Vectors go over the host.
    Host(Group),
    /// Vectors go from device to device, and are summed in this order.
    Devices(Box<DeviceGroup>, Reduction),
}

/// Connects the device of a rank with those of the others in its group; `None` in a world of one.
pub(super) type Connect =
    dyn Fn(&mut Group, Duration) -> Result<Option<Box<dyn Bulk>>, Error> + Send;

/// How the device of a rank reaches those of the others: a GPU by NCCL, and a processor that a test build has
/// made a device by sockets. `None` where vectors go over the host.
#[allow(
    unused_variables,
    reason = "each of the two features needs some of them"
)]
pub(super) fn between_devices(
    gpu: Option<u32>,
    host: IpAddr,
    token: Token,
    detect: Duration,
    refusal: Option<&str>,
) -> Option<Box<Connect>> {
    match gpu {
        #[cfg(feature = "cuda")]
        Some(ordinal) => {
            use muster_collective::nccl;
            let options = nccl::Options {
                ordinal,
                library: None,
                refusal: refusal.map(|why| format!("it failed here before: {why}")),
            };
            Some(Box::new(move |group: &mut Group, deadline| {
                let bulk = nccl::connect(group, &options, deadline)?;
                Ok(bulk.map(|bulk| Box::new(bulk) as Box<dyn Bulk>))
            }))
        }
        #[cfg(feature = "cube-cpu")]
        None => {
            use muster_collective::device::host as sockets;
            let options = sockets::Options {
                host,
                token,
                detect,
                refuses: refusal.is_some(),
            };
            Some(Box::new(move |group: &mut Group, deadline| {
                #[allow(unsafe_code, reason = "regions are of vectors that a reduction holds")]
                // SAFETY: the regions of an operation are of tensors in this process's memory, which
                // `devices::reduce` keeps and leaves alone until the operation is over.
                let bulk = unsafe { sockets::connect(group, &options, deadline) }?;
                Ok(bulk.map(|bulk| Box::new(bulk) as Box<dyn Bulk>))
            }))
        }
        #[allow(unreachable_patterns, reason = "a build with both features")]
        _ => None,
    }
}

impl Links {
    /// Connects the devices of a group's ranks, beside it. Where that cannot be, vectors go over the host,
    /// which is said once.
    pub(super) fn connect(
        mut group: Group,
        connect: Option<&Connect>,
        reduction: Reduction,
        on_failure: impl FnOnce(&str),
        deadline: Duration,
    ) -> Self {
        let Some(connect) = connect else {
            return Links::Host(group);
        };
        match connect(&mut group, deadline.min(CONNECT_TIMEOUT)) {
            Ok(Some(bulk)) => {
                tracing::info!(
                    generation = group.world().generation.0,
                    "vectors go from device to device"
                );
                Links::Devices(Box::new(DeviceGroup::with(group, bulk)), reduction)
            }
            Ok(None) => Links::Host(group),
            Err(error) => {
                if let Error::Device { what } = &error {
                    tracing::warn!(%error, "vectors go over the host");
                    // It would fail again, and take as long.
                    on_failure(what);
                }
                // A group that has failed says so when it is next used.
                Links::Host(group)
            }
        }
    }

    /// For everything but vectors on devices.
    pub(crate) fn group(&mut self) -> &mut Group {
        match self {
            Links::Host(group) => group,
            Links::Devices(devices, _) => devices.group(),
        }
    }

    /// Says goodbye and returns at once.
    pub(crate) fn retire(self) {
        match self {
            Links::Host(group) => group.retire(),
            Links::Devices(devices, _) => devices.retire(),
        }
    }
}
