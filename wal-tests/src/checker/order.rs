//! A dependency graph of operations, with cycle detection.

use std::collections::{HashMap, HashSet, VecDeque};

/// The kind of dependency that orders the source of an edge before its target.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Reason {
    /// The target overwrote a write of the source.
    WriteWrite,
    /// The target read a write of the source.
    WriteRead,
    /// The target overwrote a value that the source read (an anti-dependency).
    ReadWrite,
    /// The source completed before the target began.
    RealTime,
}

/// A directed graph with labelled edges.
#[derive(Clone, Debug, Default)]
pub struct Graph {
    edges: Vec<Vec<(usize, Reason)>>,
}

impl Graph {
    /// Creates a graph with `nodes` nodes and no edges.
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        Self {
            edges: vec![Vec::new(); nodes],
        }
    }

    /// Adds an edge. Self-loops are ignored.
    pub fn add(&mut self, from: usize, to: usize, reason: Reason) {
        if from != to {
            self.edges[from].push((to, reason));
        }
    }

    /// Adds a node and returns its index.
    pub fn add_node(&mut self) -> usize {
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    /// Finds at most one short cycle per strongly connected component. A cycle consists of one edge
    /// of a kind in `one`, followed by edges of kinds in `rest`. Each node is returned with the
    /// kind of its outgoing edge.
    #[must_use]
    pub fn cycles(&self, one: &[Reason], rest: &[Reason]) -> Vec<Vec<(usize, Reason)>> {
        let reasons = [one, rest].concat();
        let mut cycles = Vec::new();
        for component in self.components(&reasons) {
            if component.len() < 2 {
                continue;
            }
            let inside: HashSet<usize> = component.iter().copied().collect();
            let mut shortest: Option<Vec<(usize, Reason)>> = None;
            let mut tries = 0;
            for &start in &component {
                for &(to, reason) in &self.edges[start] {
                    if !inside.contains(&to) || !one.contains(&reason) || tries == TRIES_MAX {
                        continue;
                    }
                    tries += 1;
                    let Some(back) = self.path(to, start, rest, &inside) else {
                        continue;
                    };
                    if shortest
                        .as_ref()
                        .is_none_or(|found| back.len() + 1 < found.len())
                    {
                        shortest = Some([vec![(start, reason)], back].concat());
                    }
                }
            }
            cycles.extend(shortest);
        }
        cycles
    }

    /// Finds a shortest path within `inside` that uses only edges of the given kinds.
    fn path(
        &self,
        from: usize,
        to: usize,
        reasons: &[Reason],
        inside: &HashSet<usize>,
    ) -> Option<Vec<(usize, Reason)>> {
        let mut came = HashMap::from([(from, None)]);
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            if node == to {
                let mut path = Vec::new();
                let mut at = node;
                while let Some(Some((before, reason))) = came.get(&at) {
                    path.push((*before, *reason));
                    at = *before;
                }
                path.reverse();
                return Some(path);
            }
            for &(next, reason) in &self.edges[node] {
                if reasons.contains(&reason) && inside.contains(&next) && !came.contains_key(&next)
                {
                    came.insert(next, Some((node, reason)));
                    queue.push_back(next);
                }
            }
        }
        None
    }

    /// Finds the strongly connected components over edges of the given kinds (iterative Tarjan).
    fn components(&self, reasons: &[Reason]) -> Vec<Vec<usize>> {
        let count = self.edges.len();
        let mut search = Search {
            number: vec![usize::MAX; count],
            low: vec![0; count],
            on_stack: vec![false; count],
            stack: Vec::new(),
            next: 0,
            found: Vec::new(),
        };
        for root in 0..count {
            if search.number[root] != usize::MAX {
                continue;
            }
            // Each entry is a node and the index of its next unvisited edge.
            let mut path = vec![(root, 0)];
            search.enter(root);
            while let Some((node, edge)) = path.last_mut() {
                let node = *node;
                let Some(&(to, reason)) = self.edges[node].get(*edge) else {
                    path.pop();
                    search.leave(node);
                    if let Some((parent, _)) = path.last() {
                        search.low[*parent] = search.low[*parent].min(search.low[node]);
                    }
                    continue;
                };
                *edge += 1;
                if !reasons.contains(&reason) {
                    continue;
                }
                if search.number[to] == usize::MAX {
                    search.enter(to);
                    path.push((to, 0));
                } else if search.on_stack[to] {
                    search.low[node] = search.low[node].min(search.number[to]);
                }
            }
        }
        search.found
    }
}

/// The state of Tarjan's algorithm.
struct Search {
    number: Vec<usize>,
    low: Vec<usize>,
    on_stack: Vec<bool>,
    stack: Vec<usize>,
    next: usize,
    found: Vec<Vec<usize>>,
}

impl Search {
    fn enter(&mut self, node: usize) {
        self.number[node] = self.next;
        self.low[node] = self.next;
        self.next += 1;
        self.stack.push(node);
        self.on_stack[node] = true;
    }

    fn leave(&mut self, node: usize) {
        if self.low[node] != self.number[node] {
            return;
        }
        let mut component = Vec::new();
        while let Some(member) = self.stack.pop() {
            self.on_stack[member] = false;
            component.push(member);
            if member == node {
                break;
            }
        }
        self.found.push(component);
    }
}

/// The maximum number of starting edges tried per component. Finding one cycle is enough.
const TRIES_MAX: usize = 500;

#[cfg(test)]
mod tests {
    use super::*;

    use Reason::{ReadWrite, RealTime, WriteRead, WriteWrite};

    const ALL: [Reason; 4] = [WriteWrite, WriteRead, ReadWrite, RealTime];

    #[test]
    fn finds_cycles_but_not_chains() {
        let mut graph = Graph::new(6);
        for (from, to) in [(0, 1), (1, 2), (2, 3), (0, 3), (4, 5)] {
            graph.add(from, to, WriteRead);
        }
        graph.add(3, 3, WriteRead);
        assert_eq!(graph.cycles(&ALL, &ALL), Vec::<Vec<_>>::new());
        graph.add(3, 1, ReadWrite);
        assert_eq!(graph.cycles(&[WriteRead], &[WriteRead]).len(), 0);
        let cycles = graph.cycles(&[ReadWrite], &[WriteWrite, WriteRead]);
        assert_eq!(
            cycles,
            [vec![(3, ReadWrite), (1, WriteRead), (2, WriteRead)]]
        );
        // A cycle with two read-write edges does not match a search that allows only one.
        let mut graph = Graph::new(2);
        graph.add(0, 1, ReadWrite);
        graph.add(1, 0, ReadWrite);
        assert_eq!(graph.cycles(&[ReadWrite], &[WriteWrite]).len(), 0);
        assert_eq!(graph.cycles(&[ReadWrite], &ALL).len(), 1);
    }

    #[test]
    fn finds_one_cycle_per_component() {
        let mut graph = Graph::new(7);
        for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 3), (3, 4), (4, 2), (5, 6)] {
            graph.add(from, to, RealTime);
        }
        let cycles = graph.cycles(&ALL, &ALL);
        let mut lengths: Vec<usize> = cycles.iter().map(Vec::len).collect();
        lengths.sort_unstable();
        assert_eq!(lengths, [2, 3]);
    }
}
