//! The causal order, as one vector clock per operation that counts each session's operations in its past.

use crate::history::Outcome;
use crate::map::Map;
use crate::values::{InvalidHistory, Source, Values};

/// An operation's session and its 1-based position in that session.
type SessionIndex = (u32, u32);

/// Memory limit for the clocks. Larger histories are not checked.
const MAX_CLOCK_BYTES: usize = 4 << 30;

pub(super) struct Order<'a> {
    pub values: Values<'a>,
    /// The operations to check, in order of invocation.
    pub included: Vec<usize>,
    /// The operations of each session. A write with unknown outcome gets its own session.
    pub sessions: Vec<Vec<usize>>,
    positions: Map<usize, SessionIndex>,
    /// Each operation's direct predecessors: the previous one in its session, and the write that it read.
    predecessors: Map<usize, [Option<usize>; 2]>,
    clocks: Vec<u32>,
    rows: Map<usize, usize>,
}

pub(super) struct Cycle(pub Vec<usize>);

pub(super) enum OrderError {
    InvalidHistory(InvalidHistory),
    Cycle(Cycle),
    ThinAir(usize),
}

impl<'a> Order<'a> {
    pub fn new(values: Values<'a>) -> Result<Self, OrderError> {
        let mut order = Order {
            values,
            included: Vec::new(),
            sessions: Vec::new(),
            positions: Map::default(),
            predecessors: Map::default(),
            clocks: Vec::new(),
            rows: Map::default(),
        };
        order.assign_sessions()?;
        order.compute_clocks()?;
        Ok(order)
    }

    fn assign_sessions(&mut self) -> Result<(), OrderError> {
        let operations = self.values.operations;
        let sources: Vec<Option<Source>> =
            (0..operations.len()).map(|index| self.values.source(index)).collect();
        let mut is_read = vec![false; operations.len()];
        for source in sources.iter().flatten() {
            if let Source::Write(write) = source {
                is_read[*write] = true;
            }
        }
        let is_included = |index: &usize| match operations[*index].outcome {
            Outcome::Done { .. } => true,
            Outcome::Refused => false,
            Outcome::Unknown => is_read[*index],
        };
        self.included = (0..operations.len()).filter(is_included).collect();
        self.included.sort_by_key(|&index| operations[index].invoked_at);
        let mut sessions: Map<u64, u32> = Map::default();
        let mut ends: Map<u64, u64> = Map::default();
        for &index in &self.included {
            let operation = &operations[index];
            let process = operation.process;
            let number = *sessions.entry(process).or_insert_with(|| {
                self.sessions.push(Vec::new());
                self.sessions.len() as u32 - 1
            });
            let last = self.sessions[number as usize].last().copied();
            let session = match operation.outcome {
                Outcome::Unknown => {
                    self.sessions.push(Vec::new());
                    self.sessions.len() as u32 - 1
                }
                _ => number,
            };
            if let Outcome::Done { at, .. } = operation.outcome
                && ends.insert(process, at).is_some_and(|end| end > operation.invoked_at)
            {
                let reason = format!("process {process} has overlapping operations");
                return Err(OrderError::InvalidHistory(InvalidHistory { reason }));
            }
            self.sessions[session as usize].push(index);
            self.positions.insert(index, (session, self.sessions[session as usize].len() as u32));
            let source = match sources[index] {
                Some(Source::Write(write)) => Some(write),
                Some(Source::ThinAir) => return Err(OrderError::ThinAir(index)),
                Some(Source::Initial) | None => None,
            };
            self.predecessors.insert(index, [last, source]);
        }
        Ok(())
    }

    fn compute_clocks(&mut self) -> Result<(), OrderError> {
        let width = self.sessions.len();
        if self.included.len() * width * 4 > MAX_CLOCK_BYTES {
            let reason = format!("{} operations in {width} sessions are too many", self.included.len());
            return Err(OrderError::InvalidHistory(InvalidHistory { reason }));
        }
        let edges: Vec<(usize, usize)> = self.edges().collect();
        let sorted = topological_sort(&self.included, &edges).map_err(OrderError::Cycle)?;
        self.clocks = vec![0; sorted.len() * width];
        for (row, &index) in sorted.iter().enumerate() {
            let (earlier, rest) = self.clocks.split_at_mut(row * width);
            let clock = &mut rest[..width];
            for predecessors in self.predecessors[&index].iter().flatten() {
                let other = self.rows[predecessors] * width;
                for (mine, theirs) in clock.iter_mut().zip(&earlier[other..other + width]) {
                    *mine = (*mine).max(*theirs);
                }
            }
            let (session, position) = self.positions[&index];
            clock[session as usize] = position;
            self.rows.insert(index, row);
        }
        Ok(())
    }

    pub fn edges(&self) -> impl Iterator<Item = (usize, usize)> {
        self.included.iter().flat_map(|index| {
            self.predecessors[index].iter().flatten().map(move |predecessors| (*predecessors, *index))
        })
    }

    /// The previous operation of the same process.
    pub fn last_before(&self, index: usize) -> Option<usize> {
        self.predecessors[&index][0]
    }

    pub fn position(&self, index: usize) -> SessionIndex {
        self.positions[&index]
    }

    /// For each session, the number of its operations in the causal past of this one, inclusive.
    pub fn clock(&self, index: usize) -> &[u32] {
        let row = self.rows[&index] * self.sessions.len();
        &self.clocks[row..row + self.sessions.len()]
    }

    pub fn precedes(&self, first: usize, second: usize) -> bool {
        let (session, position) = self.position(first);
        first != second && self.clock(second)[session as usize] >= position
    }

    /// The writes to each key, grouped by session, each with its position.
    pub fn writes(&self) -> Vec<Vec<(u32, Vec<(u32, usize)>)>> {
        let mut writes: Vec<Vec<(u32, Vec<(u32, usize)>)>> = vec![Vec::new(); self.values.key_count];
        for (session, operations) in self.sessions.iter().enumerate() {
            for (position, &index) in (1..).zip(operations).filter(|(_, index)| self.values.is_write(**index))
            {
                let key_writes = &mut writes[self.values.keys[index] as usize];
                match key_writes.last_mut().filter(|(last, _)| *last == session as u32) {
                    Some((_, positions)) => positions.push((position, index)),
                    None => key_writes.push((session as u32, vec![(position, index)])),
                }
            }
        }
        writes
    }
}

pub(super) fn topological_sort(nodes: &[usize], edges: &[(usize, usize)]) -> Result<Vec<usize>, Cycle> {
    let mut in_degree: Map<usize, usize> = nodes.iter().map(|&node| (node, 0)).collect();
    let mut successors: Map<usize, Vec<usize>> = Map::default();
    for &(from, to) in edges {
        *in_degree.entry(to).or_default() += 1;
        successors.entry(from).or_default().push(to);
    }
    let mut sorted: Vec<usize> = nodes.iter().copied().filter(|node| in_degree[node] == 0).collect();
    let mut next = 0;
    while let Some(&node) = sorted.get(next) {
        next += 1;
        for &to in successors.get(&node).into_iter().flatten() {
            let left = in_degree.entry(to).or_default();
            *left -= 1;
            if *left == 0 {
                sorted.push(to);
            }
        }
    }
    if sorted.len() == nodes.len() {
        return Ok(sorted);
    }
    Err(Cycle(shortest_cycle(nodes, edges, &in_degree)))
}

/// Finds a short cycle among the unsorted nodes. Each has an unsorted predecessor, so walking back finds one.
fn shortest_cycle(nodes: &[usize], edges: &[(usize, usize)], in_degree: &Map<usize, usize>) -> Vec<usize> {
    let stuck = |node: &usize| in_degree.get(node).is_some_and(|left| *left > 0);
    let mut back: Map<usize, usize> = Map::default();
    for (from, to) in edges.iter().filter(|(from, to)| stuck(from) && stuck(to)) {
        back.entry(*to).or_insert(*from);
    }
    let mut at = nodes.iter().copied().find(stuck).unwrap_or_default();
    let mut seen: Map<usize, ()> = Map::default();
    while seen.insert(at, ()).is_none() {
        at = back[&at];
    }
    let begin = at;
    let mut cycle = vec![begin];
    while back[&at] != begin {
        at = back[&at];
        cycle.push(at);
    }
    let short = cycle.iter().take(200).filter_map(|&node| shortest_path(edges, node, node));
    short.min_by_key(Vec::len).unwrap_or(cycle)
}

/// The path includes both ends (once, if they are the same).
pub(super) fn shortest_path(edges: &[(usize, usize)], from: usize, to: usize) -> Option<Vec<usize>> {
    let mut successors: Map<usize, Vec<usize>> = Map::default();
    for &(begin, end) in edges {
        successors.entry(begin).or_default().push(end);
    }
    let mut came_from: Map<usize, usize> = Map::default();
    let mut queue = std::collections::VecDeque::from([from]);
    while let Some(node) = queue.pop_front() {
        for &next in successors.get(&node).into_iter().flatten() {
            if next == to {
                let mut nodes = if from == to { Vec::new() } else { vec![to] };
                let mut at = node;
                nodes.push(at);
                while at != from {
                    at = came_from[&at];
                    nodes.push(at);
                }
                nodes.reverse();
                return Some(nodes);
            }
            if next != from && !came_from.contains_key(&next) {
                came_from.insert(next, node);
                queue.push_back(next);
            }
        }
    }
    None
}
