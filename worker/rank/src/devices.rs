//! What ranks do on devices: they choose kernels there, connect their devices, and sum over them. Only builds
//! that can compute on a device have this module; `devices/none.rs` takes its place in others, with the same
//! functions, so that nothing else has to ask what a build can do.
//!
//! 1. [`PreparedDevice`]: what a rank knows of its device before its first world.
//! 2. [`Connector`]: how the device takes part in a world; `links.rs` has the connections.
//! 3. [`reduce()`]: the sum of a step.
//! 4. `kernels.rs`: what the ranks of a machine know of their device's kernels.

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
use muster_rank_engine::Trouble;
use muster_trainer::Training;
use muster_trainer::recipe::Reduction;

use self::kernels::Known;
use self::links::Connect;
use crate::prepare::{self, Build, Job};
use crate::shared::Shared;

pub(crate) use self::links::Links;
pub(crate) use self::reduce::reduce;

/// What a rank knows of its device through all of its worlds.
#[derive(Debug)]
pub(crate) struct PreparedDevice {
    /// The address that the others reach this rank at.
    host: IpAddr,
    /// On a device, what is known of its kernels.
    known: Option<Known>,
    /// In which order vectors are summed that stay on devices.
    reduction: Reduction,
}

impl PreparedDevice {
    /// Finds out which kernels the job takes, where its rank computes on a device.
    ///
    /// # Errors
    /// Where the job cannot be computed.
    pub(crate) fn new(
        assignment: &v1::Assignment,
        build: Build,
        class: &NumericsClass,
        host: IpAddr,
        (spec, job): (&JobSpec, &Job),
    ) -> Result<Self, Trouble> {
        // A test build may make the processors a device.
        let is_test = cfg!(feature = "cube-cpu") && std::env::var_os("MUSTER_TEST_CUBE").is_some();
        let known = match job {
            Job::Model(recipe) if assignment.cuda.is_some() || is_test => {
                Some(kernels::learn(assignment, build, class, spec, recipe)?)
            }
            // A program chooses its own kernels.
            Job::Model(_) | Job::Program(_) => None,
        };
        let reduction = match job {
            Job::Model(recipe) => recipe.train.reduction,
            Job::Program(_) => Reduction::Canonical,
        };
        Ok(Self {
            host,
            known,
            reduction,
        })
    }

    /// How the device takes part in the world of `assignment`.
    pub(crate) fn connector(
        &self,
        shared: &Shared,
        trainer: &dyn Training,
        assignment: &v1::Assignment,
        token: Token,
    ) -> Result<Connector, Trouble> {
        let reduction = self.reduction;
        let refusal = shared.tell(|control| control.refusal());
        let connect = match trainer.is_on_device() {
            true => links::between_devices(
                prepare::gpu(assignment)?,
                self.host,
                token,
                Duration::from_millis(assignment.detect_ms.max(1)),
                refusal.as_deref(),
            ),
            false => None,
        };
        Ok(Connector {
            connect,
            known: self
                .known
                .clone()
                .filter(|_| reduction == Reduction::Canonical),
            reduction,
        })
    }
}

/// How the device of a rank takes part in one world.
pub(crate) struct Connector {
    /// `None` where vectors go over the host.
    connect: Option<Box<Connect>>,
    /// What is known of this rank's kernels, where ranks on devices are to compute the same bits.
    known: Option<Known>,
    /// In which order vectors are summed that stay on devices.
    reduction: Reduction,
}

impl Connector {
    /// Compares the kernels of a group's ranks, and connects their devices. `has_state` says whether this rank
    /// has the state that the world goes on with.
    ///
    /// # Errors
    /// Where this rank's kernels give other bits than those of most, or the world is closed.
    pub(crate) fn connect(
        &self,
        mut group: Group,
        has_state: bool,
        shared: &Shared,
        timeout: Duration,
    ) -> Result<Links, Trouble> {
        let world = group.world();
        if let Some(known) = self.known.as_ref().filter(|_| world.size > 1) {
            let told = group.all_gather(kernels::told(known.hash, has_state), timeout);
            let told = told.map_err(|error| {
                shared.tell(|control| control.closed_by(world.generation.0, &error))
            })?;
            let odd = kernels::odd_ones(&told);
            if odd.contains(&(world.rank.0 as usize)) {
                group.retire();
                return Err(kernels::is_odd(odd.len(), told.len(), known));
            }
        }
        let connect = self.connect.as_deref();
        Ok(Links::connect(
            group,
            connect,
            self.reduction,
            |why| shared.tell(|control| control.refuse_devices(why)),
            timeout,
        ))
    }
}
