//! The connections between the ranks of a world. Metadata and messages go through the hosts.
//! Vectors use a device-to-device transport if one is available.

use std::net::IpAddr;
use std::time::Duration;

use muster_collective::device::{DeviceGroup, DeviceTransport};
use muster_collective::tcp::Token;
use muster_collective::{Error, Group};
use muster_trainer::log_warning;
use muster_trainer::recipe::Reduction;

/// An upper limit on the time that devices may take to connect, regardless of the operation
/// timeout. If the network drops their packets, connecting stalls for this long.
const CONNECT_TIMEOUT: Duration = Duration::from_mins(1);

/// The connections of one world.
#[derive(Debug)]
pub(crate) enum Links {
    /// Vectors go through the host.
    Host(Group),
    /// Vectors go from device to device and are summed in the given order.
    Devices(Box<DeviceGroup>, Reduction),
}

/// Connects a rank's device to the other devices in its group. Returns `None` in a single-rank
/// world.
pub(super) type Connect =
    dyn Fn(&mut Group, Duration) -> Result<Option<Box<dyn DeviceTransport>>, Error> + Send;

/// Chooses the device transport: NCCL for a GPU, or sockets for a CPU that a test build treats as a
/// device. Returns `None` if vectors go through the host.
#[allow(
    unused_variables,
    reason = "each of the two features uses only some of the parameters"
)]
pub(super) fn between_devices(
    gpu: Option<u32>,
    host: IpAddr,
    token: Token,
    detect_timeout: Duration,
    earlier_failure: Option<&str>,
) -> Option<Box<Connect>> {
    match gpu {
        #[cfg(feature = "cuda")]
        Some(ordinal) => {
            let options = muster_nccl::Options {
                ordinal,
                library: None,
                opt_out_reason: earlier_failure
                    .map(|reason| format!("it failed on this rank earlier: {reason}")),
            };
            Some(Box::new(move |group: &mut Group, timeout| {
                let transport = muster_nccl::connect(group, &options, timeout)?;
                Ok(transport.map(|transport| Box::new(transport) as Box<dyn DeviceTransport>))
            }))
        }
        #[cfg(feature = "cube-cpu")]
        None => {
            use muster_collective::device::host as sockets;
            let options = sockets::Options {
                host,
                token,
                detect_timeout,
                opts_out: earlier_failure.is_some(),
            };
            Some(Box::new(move |group: &mut Group, timeout| {
                #[allow(unsafe_code, reason = "regions point into a reduction's own vectors")]
                // SAFETY: an operation's regions point into tensors in this process's memory, which
                // `devices::reduce` keeps alive and does not touch until the operation has
                // finished.
                let transport = unsafe { sockets::connect(group, &options, timeout) }?;
                Ok(transport.map(|transport| Box::new(transport) as Box<dyn DeviceTransport>))
            }))
        }
        #[allow(
            unreachable_patterns,
            reason = "unreachable only in a build with both features"
        )]
        _ => None,
    }
}

impl Links {
    /// Connects the devices of a group's ranks. If that fails, logs a warning once, calls
    /// `on_failure` with the reason, and falls back to the host.
    pub(super) fn connect(
        mut group: Group,
        connect: Option<&Connect>,
        reduction: Reduction,
        on_failure: impl FnOnce(&str),
        timeout: Duration,
    ) -> Self {
        let Some(connect) = connect else {
            return Links::Host(group);
        };
        match connect(&mut group, timeout.min(CONNECT_TIMEOUT)) {
            Ok(Some(transport)) => {
                tracing::info!(
                    generation = group.membership().generation.0,
                    "vectors go from device to device"
                );
                Links::Devices(
                    Box::new(DeviceGroup::with_transport(group, transport)),
                    reduction,
                )
            }
            Ok(None) => Links::Host(group),
            Err(error) => {
                if let Error::Device { detail } = &error {
                    // scripts/gpu-check.sh searches the logs for "vectors go".
                    log_warning!(Speed, %error, "device links failed; vectors go through the host");
                    // Do not retry in later worlds: each attempt would fail after the same delay.
                    on_failure(detail);
                }
                // A failed group reports its error when it is next used.
                Links::Host(group)
            }
        }
    }

    /// Returns the host group, which carries everything except device vectors.
    pub(crate) fn group(&mut self) -> &mut Group {
        match self {
            Links::Host(group) => group,
            Links::Devices(devices, _) => devices.group(),
        }
    }

    /// Sends the peers a disconnect message without waiting for it to be delivered.
    pub(crate) fn close_in_background(self) {
        match self {
            Links::Host(group) => group.close_in_background(),
            Links::Devices(devices, _) => devices.close_in_background(),
        }
    }
}
