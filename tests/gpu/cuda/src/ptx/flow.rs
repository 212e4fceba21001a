//! Finds the instruction at which the lanes of a divergent branch reconverge.

/// Returns each instruction's immediate post-dominator: the first instruction on all paths from it
/// to the end of the kernel. The end has the index `successors.len()`.
///
/// This is the algorithm of Cooper, Harvey and Kennedy ("A Simple, Fast Dominance Algorithm"),
/// applied to the reversed graph.
pub(super) fn post_dominators(successors: &[[usize; 2]]) -> Vec<usize> {
    let end = successors.len();
    let order = postorder_from_end(successors);
    let mut position = vec![0; end + 1];
    for (index, node) in order.iter().enumerate() {
        position[*node] = index;
    }
    let mut dominators = vec![None; end + 1];
    dominators[end] = Some(end);
    let mut has_changed = true;
    while std::mem::take(&mut has_changed) {
        for &node in order.iter().rev().skip(1) {
            let known = successors[node].into_iter();
            let known = known.filter(|successor| dominators[*successor].is_some());
            let common = known.reduce(|mut a, mut b| {
                while a != b {
                    let earlier = if position[a] < position[b] {
                        &mut a
                    } else {
                        &mut b
                    };
                    *earlier = dominators[*earlier].unwrap_or(end);
                }
                a
            });
            has_changed |= std::mem::replace(&mut dominators[node], common) != common;
        }
    }
    dominators
        .into_iter()
        .map(|node| node.unwrap_or(end))
        .collect()
}

/// Returns the instructions that can reach the end, in postorder of a search backward from it.
fn postorder_from_end(successors: &[[usize; 2]]) -> Vec<usize> {
    let end = successors.len();
    let mut predecessors = vec![Vec::new(); end + 1];
    for (node, targets) in successors.iter().enumerate() {
        targets.iter().for_each(|to| predecessors[*to].push(node));
    }
    let mut is_visited = vec![false; end + 1];
    let mut stack = vec![end];
    let mut order = Vec::new();
    while let Some(&node) = stack.last() {
        is_visited[node] = true;
        match predecessors[node].pop() {
            Some(next) if is_visited[next] => {}
            Some(next) => stack.push(next),
            None => order.extend(stack.pop()),
        }
    }
    order
}
