//! Replaces `devices.rs` in CPU-only builds: there is no device to prepare, and vectors go through
//! the host.

use std::net::IpAddr;
use std::time::Duration;

use muster_cluster::device::NumericsClass;
use muster_cluster::job::JobSpec;
use muster_collective::tcp::Token;
use muster_collective::{Error, Group};
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_rank_engine::process::{ReducedStep, StepSum};
use muster_trainer::Training;
use muster_trainer::recipe::Recipe;

use crate::prepare::Build;
use crate::shared::Shared;

#[derive(Debug)]
pub(crate) struct PreparedDevice;

impl PreparedDevice {
    pub(crate) fn new(
        _: &v1::Assignment,
        _: Build,
        _: &NumericsClass,
        _: IpAddr,
        _: (&JobSpec, Option<&Recipe>),
    ) -> Result<Self, RankError> {
        Ok(Self)
    }

    pub(crate) fn connector(
        &self,
        _: &Shared,
        _: Option<&dyn Training>,
        _: &v1::Assignment,
        _: Token,
    ) -> Result<Connector, RankError> {
        Ok(Connector)
    }
}

pub(crate) struct Connector;

impl Connector {
    pub(crate) fn through_host(self) -> Self {
        self
    }

    pub(crate) fn connect(
        &self,
        group: Group,
        _: bool,
        _: &Shared,
        _: Duration,
    ) -> Result<Links, RankError> {
        Ok(Links(group))
    }
}

/// A rank's connections to the other ranks of its process group.
#[derive(Debug)]
pub(crate) struct Links(Group);

impl Links {
    pub(crate) fn group(&mut self) -> &mut Group {
        &mut self.0
    }

    pub(crate) fn close_in_background(self) {
        self.0.close_in_background();
    }
}

/// Returns `None`, so that the reduction runs on the host.
pub(crate) fn reduce(
    _: &mut Links,
    _: &StepSum<'_>,
    _: Duration,
) -> Result<Option<ReducedStep>, Error> {
    Ok(None)
}
