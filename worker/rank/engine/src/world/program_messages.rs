//! The messages that programs exchange in the middle of an update, to divide an evaluation (ADR 62).
//!
//! Any subset of the programs may take part. The other ranks are by then in the all-gather that
//! follows every update, and repeat it until it has no message of a program. A step without such
//! messages therefore costs nothing more.

use crate::error::RankError;
use crate::process::{Links, Process};
use crate::training_loop::TrainingLoop;

/// The first byte of a rank's entry in an all-gather.
const FROM_RANK: u8 = 0;
const FROM_PROGRAM: u8 = 1;
/// A standby follows this rank's steps. It gets no messages, so it would fall behind if the programs
/// divided their work.
const FROM_FOLLOWED_PROGRAM: u8 = 2;

/// Serves a program's [`AllGather`](muster_trainer::resident::AllGather). A rank that catches up
/// with its world has no `links` for this.
pub(super) fn all_gather(
    links: Option<&mut impl Links>,
    has_followers: bool,
    message: Vec<u8>,
) -> Vec<Vec<u8>> {
    let entry = if has_followers {
        vec![FROM_FOLLOWED_PROGRAM]
    } else {
        [&[FROM_PROGRAM], &message[..]].concat()
    };
    let entries = links.and_then(|links| links.all_gather_blocking(entry));
    let Some(entries) = entries.filter(|all| !all.contains(&vec![FROM_FOLLOWED_PROGRAM])) else {
        return vec![message];
    };
    let messages = entries
        .iter()
        .filter_map(|entry| entry.strip_prefix(&[FROM_PROGRAM]));
    messages.map(<[u8]>::to_vec).collect()
}

impl<P: Process> TrainingLoop<P> {
    /// Like [`Self::all_gather_words`], while other programs may still be in their update.
    pub(super) async fn all_gather_after_update(
        &self,
        links: &mut P::Links,
        local: &[u64],
    ) -> Result<Vec<Vec<u64>>, RankError> {
        let words_of = |entry: &Vec<u8>| {
            let bytes = entry.strip_prefix(&[FROM_RANK])?;
            Some(bytemuck::pod_collect_to_vec(bytes))
        };
        loop {
            let entry = [&[FROM_RANK], bytemuck::cast_slice(local)].concat();
            let entries = links.all_gather(entry).await;
            let entries = entries.map_err(|error| self.close_on_error(&error))?;
            if let Some(words) = entries.iter().map(words_of).collect() {
                return Ok(words);
            }
        }
    }
}
