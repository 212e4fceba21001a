//! The flags of `muster run` for replica groups, and their validation.

use clap::{Args, value_parser};
use muster_cluster::job::GroupSpec;
use muster_cluster::job::program_settings::DEFAULT_SHARDS;

use super::ranks::Ranks;
use crate::failure::Failure;
use crate::render::output::eprint_line;

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct GroupFlags {
    /// For a muster.Run program that shards its model (FSDP, tensor, pipeline or expert
    /// parallelism): the number of ranks in a replica group, which holds one copy of the model.
    /// --nproc must be a multiple of it
    #[arg(long, value_name = "K", value_parser = value_parser!(u32).range(1..))]
    group_size: Option<u32>,
    /// With --group-size: keep no copies of the state in host memory. A lone group then
    /// falls back to its last checkpoint after a failure
    #[arg(long)]
    no_shadows: bool,
    /// With --group-size and FSDP: make results independent of the group size, and let a lone group
    /// shrink if a member cannot be replaced, down to 1 rank or the MIN of --nproc MIN:MAX
    #[arg(long)]
    elastic_group: bool,
    /// With --group-size: if no group sums in the job's original order, as can happen after a GPU
    /// is replaced, wait for other devices instead of letting results differ by rounding
    #[arg(long)]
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

/// Checks that the ranks form groups, and returns the number of shards: the `requested` one, the
/// one of the `saved` checkpoint, or the default. The program cannot report its own number, because
/// it runs only in a group. Lowers `ranks` if the default has too few shards for them.
pub(super) fn choose_shards(
    groups: GroupSpec,
    ranks: &mut Ranks,
    requested: Option<u32>,
    saved: Option<u32>,
) -> Result<u32, Failure> {
    let size = groups.size;
    let max = ranks.max;
    let num_groups = max.div_ceil(size);
    if groups.num_members(max) != max {
        return Err(Failure::bad_input(format!(
            "the number of ranks ({max}) is not a multiple of --group-size {size}; start {} ranks \
             with --nproc, or change --group-size",
            num_groups.saturating_mul(size)
        )));
    }
    let shards = requested.or(saved).unwrap_or(DEFAULT_SHARDS);
    if requested.is_none() && num_groups > shards {
        eprint_line(&format!(
            "warning: using only {shards} of the {num_groups} replica groups, because each needs a \
             shard; pass --shards {num_groups} to start or resume a job with that many"
        ));
        ranks.max = shards * size;
        ranks.min = ranks.min.min(ranks.max);
    }
    if ranks.min.div_ceil(size) > shards {
        return Err(Failure::bad_input(format!(
            "{} replica groups are more than --shards {shards}, and each group needs a shard; \
             start fewer ranks, or raise --shards",
            ranks.min.div_ceil(size)
        )));
    }
    if requested.is_none() {
        eprint_line(&format!(
            "note: using --shards {shards}; with --group-size, a number of shards in the program \
             has no effect, and one shard per group needs the least memory for gradients"
        ));
    }
    Ok(shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_number_of_shards_does_not_depend_on_the_ranks() {
        let flags = GroupFlags {
            group_size: Some(2),
            ..GroupFlags::default()
        };
        let groups = flags.resolve().unwrap().unwrap();
        for (num_ranks, saved, expected) in [
            (2, None, (8, 2)),
            (20, None, (8, 16)),
            (20, Some(10), (10, 20)),
        ] {
            let mut ranks = Ranks {
                min: num_ranks,
                max: num_ranks,
            };
            let shards = choose_shards(groups, &mut ranks, None, saved).unwrap();
            assert_eq!((shards, ranks.max), expected);
        }
    }
}
