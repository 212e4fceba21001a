//! Groups the ranks whose stack dumps are identical, apart from process and thread ids.

use std::collections::BTreeMap;

use muster_program::hang::name_ranks;

/// The lines of one thread, or a process's header, in a rank's dump.
type Block<'a> = &'a [String];

/// Returns the lines to print: one dump for each group, with the outliers first.
pub(super) fn group(dumps: &BTreeMap<u32, Vec<String>>) -> Vec<String> {
    let mut groups: BTreeMap<_, (Vec<usize>, Vec<Block<'_>>)> = BTreeMap::new();
    let mut num_ranks_by_main: BTreeMap<Vec<&str>, usize> = BTreeMap::new();
    for (rank, dump) in dumps {
        let blocks = blocks(dump);
        *num_ranks_by_main.entry(main_thread(&blocks)).or_default() += 1;
        let mut key: Vec<Vec<&str>> = blocks.iter().copied().map(frames).collect();
        // Threads start in any order.
        key.sort();
        let (ranks, _) = groups.entry(key).or_insert((Vec::new(), blocks));
        ranks.push(*rank as usize);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    // Rank 0 often has additional threads, which must not hide a rank that is at another line.
    groups.sort_by_cached_key(|(ranks, blocks)| {
        (
            num_ranks_by_main[&main_thread(blocks)],
            ranks.len(),
            ranks[0],
        )
    });
    let mut lines = Vec::new();
    for (ranks, blocks) in groups {
        let first = ranks[0];
        if !lines.is_empty() {
            lines.push(String::new());
        }
        if ranks.len() > 1 {
            lines.push(format!("{} have the same stacks:", name_ranks(&ranks)));
        }
        let dump = blocks.into_iter().flatten();
        lines.extend(dump.map(|line| format!("[rank {first}] {line}")));
    }
    lines
}

/// Splits a dump into blocks, and omits the thread of the hang watchdog.
fn blocks(dump: &[String]) -> Vec<Block<'_>> {
    let blocks = dump.chunk_by(|_, next| !is_process(next) && !is_thread(next));
    let is_in_watchdog = |line: &String| line.contains("_muster_startup/watchdog.py");
    let is_watchdog = |block: Block<'_>| block.iter().any(is_in_watchdog);
    blocks.filter(|block| !is_watchdog(block)).collect()
}

fn is_process(line: &str) -> bool {
    line.starts_with("process ")
}

fn is_thread(line: &str) -> bool {
    line.starts_with("  Thread ") || line.starts_with("  Current thread ")
}

/// Returns a block without its first line, which has the id.
fn frames(block: Block<'_>) -> Vec<&str> {
    block[1..].iter().map(String::as_str).collect()
}

/// Returns the frames of the first Python process's main thread. py-spy names that thread, and
/// `faulthandler` prints it last.
fn main_thread<'a>(blocks: &[Block<'a>]) -> Vec<&'a str> {
    let threads = blocks
        .iter()
        .copied()
        .skip_while(|block| !is_thread(&block[0]));
    let threads = threads.take_while(|block| is_thread(&block[0]));
    let main = threads.max_by_key(|block| block[0].contains("\"MainThread\""));
    main.map(frames).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dump(rank: u32, threads: &[&str]) -> (u32, Vec<String>) {
        let mut lines = vec![format!("process 1{rank}: python")];
        for frame in threads {
            lines.extend([format!("  Thread {rank}"), format!("    {frame}")]);
        }
        (rank, lines)
    }

    #[test]
    fn identical_stacks_are_printed_once_after_the_outliers() {
        let dumps = BTreeMap::from([
            dump(0, &["logger", "barrier"]),
            dump(1, &["_muster_startup/watchdog.py", "barrier"]),
            dump(2, &["load"]),
            dump(3, &["barrier"]),
        ]);
        let expected = "\
[rank 2] process 12: python
[rank 2]   Thread 2
[rank 2]     load

[rank 0] process 10: python
[rank 0]   Thread 0
[rank 0]     logger
[rank 0]   Thread 0
[rank 0]     barrier

ranks 1, 3 have the same stacks:
[rank 1] process 11: python
[rank 1]   Thread 1
[rank 1]     barrier";
        assert_eq!(group(&dumps).join("\n"), expected);
    }
}
