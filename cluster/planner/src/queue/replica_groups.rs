//! Makes a job with replica groups gain and lose devices in whole groups.

use super::allocation::{Claimant, Occupant};

impl Claimant<'_> {
    /// Returns the number of devices that the job needs in order to grow.
    pub(super) fn growth_step(&self) -> u32 {
        let held = self.num_held;
        // Hot spares are added one at a time.
        let groups = self.replica_groups.filter(|_| held < self.max);
        groups.map_or(self.footprint.num_devices, |groups| {
            let size = groups.size_in(held + 1);
            size - held % size
        })
    }

    /// Returns the number of devices that the job gives up if it loses one.
    pub(super) fn shrink_step(&self) -> u32 {
        self.num_useless(self.num_held.saturating_sub(1)) + self.footprint.num_devices
    }

    /// Whether the job must go through a checkpoint to lose a rank, because it has only one group.
    pub(super) fn is_lone_group(&self) -> bool {
        self.replica_groups
            .is_some_and(|groups| self.num_held <= groups.size)
    }

    /// Adds the seats that become useless without `seats`, the first of which a claim has chosen.
    pub(super) fn extend_to_whole_groups(&self, seats: &mut Vec<usize>) {
        let Some(groups) = self.replica_groups.filter(|_| !self.is_lone_group()) else {
            return;
        };
        let ranks = self
            .job
            .world
            .iter()
            .flat_map(|world| world.ranks.chunks(groups.size as usize));
        let mut occupants =
            ranks.map(|group| group.iter().map(|rank| Occupant::Rank(rank.process)));
        let chosen = self.seats[seats[0]].occupant;
        let group = occupants.find(|group| group.clone().any(|member| member == chosen));
        let group: Vec<Occupant> = group.into_iter().flatten().collect();
        let (members, others): (Vec<usize>, Vec<usize>) = (0..self.seats.len())
            .rev()
            .filter(|seat| self.seats[*seat].released.is_none() && !seats.contains(seat))
            .partition(|seat| group.contains(&self.seats[*seat].occupant));
        seats.extend(members);
        let num_useless = self.num_useless(others.len() as u32);
        seats.extend(&others[..num_useless as usize]);
    }

    /// Returns how many of `num_devices` devices belong to an incomplete group.
    fn num_useless(&self, num_devices: u32) -> u32 {
        let groups = self.replica_groups.filter(|_| num_devices < self.max);
        groups.map_or(0, |groups| num_devices - groups.num_members(num_devices))
    }
}
