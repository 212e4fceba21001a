//! Device support for ranks: kernel selection, device-to-device connections and on-device
//! reductions. Builds without a device feature use `devices/none.rs` instead, which has the same
//! interface, so no other module needs to check features.
//!
//! 1. [`PreparedDevice`]: the device information gathered at startup.
//! 2. [`Connector`]: connects the device to the other devices of one world (the job's current
//!    process group). `links.rs` holds the connections.
//! 3. [`reduce()`]: the all-reduce of a step.
//! 4. `kernels.rs`: the kernel cache shared by the ranks of a machine.

mod kernels;
mod links;
mod reduce;

use std::net::IpAddr;
use std::time::Duration;

use muster_cluster::device::NumericsClass;
use muster_cluster::job::JobSpec;
use muster_collective::Group;
use muster_collective::tcp::Token;
use muster_proto::v1;
use muster_rank_engine::{RankError, fatal};
use muster_trainer::Training;
use muster_trainer::recipe::{Recipe, Reduction};

use self::kernels::KernelSelection;
use self::links::Connect;
use crate::prepare::{self, Build};
use crate::shared::Shared;

pub(crate) use self::links::Links;
pub(crate) use self::reduce::reduce;

/// The device information that a rank keeps across worlds.
#[derive(Debug)]
pub(crate) struct PreparedDevice {
    /// The address at which other ranks reach this rank.
    host: IpAddr,
    /// The selected kernels, if the rank computes on a device.
    selection: Option<KernelSelection>,
    /// The summation order for vectors that stay on devices.
    reduction: Reduction,
}

impl PreparedDevice {
    /// Selects the job's kernels if the rank computes on a device. A program has no recipe.
    ///
    /// # Errors
    /// Returns an error if the job's warm-up steps fail.
    pub(crate) fn new(
        assignment: &v1::Assignment,
        build: Build,
        class: &NumericsClass,
        host: IpAddr,
        (spec, recipe): (&JobSpec, Option<&Recipe>),
    ) -> Result<Self, RankError> {
        // A test build can treat the CPU as a device.
        let is_test = cfg!(feature = "cube-cpu") && std::env::var_os("MUSTER_TEST_CUBE").is_some();
        let selection = match recipe {
            Some(recipe) if assignment.cuda.is_some() || is_test => {
                Some(kernels::select(assignment, build, class, spec, recipe)?)
            }
            // A program chooses its own kernels.
            _ => None,
        };
        let reduction = recipe.map_or(Reduction::Canonical, |recipe| recipe.train.reduction);
        Ok(Self {
            host,
            selection,
            reduction,
        })
    }

    /// Creates the device connector for the world of `assignment`.
    ///
    /// # Errors
    /// Returns an error if this rank's device has failed.
    pub(crate) fn connector(
        &self,
        shared: &Shared,
        trainer: Option<&dyn Training>,
        assignment: &v1::Assignment,
        token: Token,
    ) -> Result<Connector, RankError> {
        let device = trainer.and_then(muster_trainer::TrainingState::tensor_device);
        // A failed GPU looks like a failed link to NCCL. If this rank joined the world, its peers
        // would stop using NCCL for good.
        if let Some(device) = &device {
            muster_trainer::device::probe(device)
                .map_err(|error| fatal(&muster_trainer::Error::Device(error)))?;
        }
        let reduction = self.reduction;
        let earlier_failure = shared.update(|control| control.device_link_failure());
        let connect = if device.is_some() {
            links::between_devices(
                prepare::gpu(assignment)?,
                self.host,
                token,
                Duration::from_millis(assignment.detect_ms.max(1)),
                earlier_failure.as_deref(),
            )
        } else {
            None
        };
        Ok(Connector {
            connect,
            selection: self
                .selection
                .clone()
                .filter(|_| reduction == Reduction::Canonical),
            reduction,
        })
    }
}

/// Connects a rank's device for one world.
pub(crate) struct Connector {
    /// `None` if vectors go through the host.
    connect: Option<Box<Connect>>,
    /// This rank's kernels, if ranks on devices must compute bitwise-identical results.
    selection: Option<KernelSelection>,
    /// The summation order for vectors that stay on devices.
    reduction: Reduction,
}

impl Connector {
    /// Makes vectors go through the host, whose links are encrypted.
    pub(crate) fn through_host(mut self) -> Self {
        if self.connect.take().is_some() {
            tracing::info!("workers.encrypt is set, so vectors go through the host");
        }
        self
    }

    /// Compares the kernels of a group's ranks and connects their devices. `has_state` is true if
    /// this rank already holds the training state that the job resumes from.
    ///
    /// # Errors
    /// Returns an error if this rank's kernels give different results from the majority's, or the
    /// world is closed.
    pub(crate) fn connect(
        &self,
        mut group: Group,
        has_state: bool,
        shared: &Shared,
        timeout: Duration,
    ) -> Result<Links, RankError> {
        let world = group.membership();
        if let Some(selection) = self.selection.as_ref().filter(|_| world.size > 1) {
            let fingerprints =
                group.all_gather(kernels::fingerprint(selection.hash, has_state), timeout);
            let fingerprints = fingerprints.map_err(|error| {
                shared.update(|control| control.on_collective_error(world.generation.0, &error))
            })?;
            let mismatched = kernels::mismatched_ranks(&fingerprints);
            if mismatched.contains(&(world.rank.0 as usize)) {
                group.close_in_background();
                return Err(kernels::mismatch_error(
                    mismatched.len(),
                    fingerprints.len(),
                    selection,
                ));
            }
        }
        let connect = self.connect.as_deref();
        Ok(Links::connect(
            group,
            connect,
            self.reduction,
            |reason| shared.update(|control| control.disable_device_links(reason)),
            timeout,
        ))
    }
}
