//! The flags of `muster run` for replica groups, and their validation.

use clap::{Args, value_parser};
use muster_cluster::job::GroupSpec;

use super::ranks::Ranks;
use crate::arguments::heading;
use crate::failure::Failure;

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct GroupFlags {
    /// For a muster.Run program that shards its model (FSDP, tensor, pipeline or expert
    /// parallelism): the number of ranks in a replica group, which holds one copy of the model.
    /// --nproc must be a multiple of it
    #[arg(long, value_name = "K", value_parser = value_parser!(u32).range(1..), help_heading = heading::GROUPS)]
    group_size: Option<u32>,
    /// With --group-size: keep no copies of the state in host memory. A lone group then
    /// falls back to its last checkpoint after a failure
    #[arg(long, help_heading = heading::GROUPS)]
    no_shadows: bool,
    /// With --group-size and FSDP: make results independent of the group size, and let a lone group
    /// shrink if a member cannot be replaced, down to 1 rank or the MIN of --nproc MIN:MAX
    #[arg(long, help_heading = heading::GROUPS)]
    elastic_group: bool,
    /// With --group-size: if no group sums in the job's original order, as can happen after a GPU
    /// is replaced, wait for other devices instead of letting results differ by rounding
    #[arg(long, help_heading = heading::GROUPS)]
    strict_reduction_order: bool,
}

impl GroupFlags {
    pub(super) fn resolve(&self) -> Result<Option<GroupSpec>, Failure> {
        for (flag, is_set) in [
            ("--no-shadows", self.no_shadows),
            ("--elastic-group", self.elastic_group),
            ("--strict-reduction-order", self.strict_reduction_order),
        ] {
            if is_set && self.group_size.is_none() {
                return Err(Failure::bad_input(format!(
                    "{flag} applies only to replica groups; add --group-size, or remove {flag}"
                )));
            }
        }
        Ok(self.group_size.map(|size| GroupSpec {
            size,
            has_shadows: !self.no_shadows,
            is_elastic: self.elastic_group,
            has_strict_order: self.strict_reduction_order,
        }))
    }
}

/// Checks that the ranks form groups, and that the `requested` number of shards is enough for them.
pub(super) fn check_ranks(
    groups: GroupSpec,
    ranks: Ranks,
    num_spares: u32,
    requested: Option<u32>,
) -> Result<(), Failure> {
    let size = groups.size;
    let max = ranks.max;
    let num_groups = max.div_ceil(size);
    if groups.num_members(max) != max {
        let spares = match num_spares {
            0 => String::new(),
            _ => format!(", not counting --spares {num_spares}"),
        };
        return Err(Failure::bad_input(format!(
            "the number of ranks ({max}{spares}) is not a multiple of --group-size {size}; start {} \
             ranks with --nproc, or change --group-size",
            num_groups.saturating_mul(size)
        )));
    }
    if let Some(shards) = requested.filter(|shards| ranks.min.div_ceil(size) > *shards) {
        return Err(Failure::bad_input(format!(
            "{} replica groups are more than --shards {shards}, and each group needs a shard; \
             start fewer ranks, or raise --shards",
            ranks.min.div_ceil(size)
        )));
    }
    Ok(())
}
