//! Faults that aim at a protocol's weak moments: they look at who leads, and strike right then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_client::status::Replica;
use tokio::time::Instant;

use super::{Director, order};
use crate::cluster::{Begin, Cluster};
use crate::faultfile::Wrong;
use crate::plan::Fault;

/// How long others may take to elect a leader in the place of one that is cut off; then it goes on without.
const ELECTION: Duration = Duration::from_millis(1_500);
/// How much longer `fsync` takes at a node whose machine is to lose power: what it lacks then.
const UNSYNCED_US: i64 = 1_000_000;
/// How long nodes have each time to agree on something after one has lost its power.
const AGREEMENT: Duration = Duration::from_millis(1_000);

/// [`Fault::KillGiver`]: how long it goes on when it is back, and how long all hear each other then.
const GIVEN_AGAIN: Duration = Duration::from_millis(2_000);
const WHOLE: Duration = Duration::from_millis(1_000);

/// [`Fault::LateEars`]: how long each node has its turn, and within that, when it is not heard.
const TURN_MS: u64 = 3_400;
const UNHEARD_FROM_MS: u64 = 1_600;
const UNHEARD_UNTIL_MS: u64 = 2_800;

/// [`Fault::MoveBack`]: how long an order may take, partitions to move away, and until one is back.
const ORDERED: Duration = Duration::from_millis(8_000);
const AWAY: Duration = Duration::from_millis(3_000);
const BACK: Duration = Duration::from_millis(4_000);

/// [`Fault::CutMove`]: for how long a leader is cut off whose partition gets other members.
const PARTED_MS: u64 = 2_000;

/// Waits until one of the others leads what it did not.
async fn newly_elected(cluster: &Cluster, away: usize) -> Option<usize> {
    let mut before: Option<BTreeMap<u64, u64>> = None;
    let deadline = Instant::now() + ELECTION;
    while Instant::now() < deadline {
        let mut terms = BTreeMap::new();
        for (index, node) in cluster.nodes.iter().enumerate().filter(|(index, _)| *index != away) {
            let partitions = node.status().await.map(|status| status.partitions).unwrap_or_default();
            for (partition, replica) in
                partitions.into_iter().filter_map(|known| Some((known.partition, known.replica?)))
            {
                let is_new =
                    before.as_ref().is_some_and(|before| before.get(&partition) < Some(&replica.term));
                if is_new && replica.role == "leader" {
                    return Some(index);
                }
                let term = terms.entry(partition).or_insert(replica.term);
                *term = replica.term.max(*term);
            }
        }
        before.get_or_insert(terms);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    None
}

/// Gives an order until it is taken; it may be given twice. The first may go to a leader who is cut off, and wait for it.
async fn insist(operator: &str, command: &[&str]) -> Result<(), String> {
    let deadline = Instant::now() + ORDERED;
    let mut last = String::new();
    while Instant::now() < deadline {
        match tokio::time::timeout(ELECTION, order(operator, command)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(reason)) => last = reason,
            Err(_) => last = format!("no answer to {}", command.join(" ")),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(last)
}

impl Director<'_> {
    /// A round of [`Fault::Overlap`]. Two majorities have a node in common, and what the first has agreed on the second learns from that node
    /// alone: it dies in between.
    pub(super) async fn overlap(&mut self) {
        let fault = self.active.iter().find_map(|active| match active.planned.fault {
            Fault::Overlap { reign_ms, power, .. } => Some((Duration::from_millis(reign_ms), power)),
            _ => None,
        });
        let (Some((reign, power)), Some((away, rounds))) = (fault, self.away) else { return };
        let Some(cluster) = &self.cluster else { return };
        let nodes = cluster.nodes.len();
        let [one, other] = [1, 2].map(|step| (away + step) % nodes);
        if power {
            cluster.nodes[one].set(Wrong::SyncSlow(UNSYNCED_US));
        }
        let elected = newly_elected(cluster, away).await.unwrap_or(one);
        // In every other round the leader is gone before it has done anything: what it was elected with is all that there is of it.
        if power || rounds % 2 == 1 {
            tokio::time::sleep(reign).await;
        }
        // Either a voter forgets, and the leader that it knows of is away; or whoever lacks something on its disk does, and the one
        // to which it had told that is away.
        let (common, next) = match power {
            true => (one, other),
            false => (if elected == one { other } else { one }, elected),
        };
        let Some(cluster) = &mut self.cluster else { return };
        cluster.nodes[common].pause().await;
        self.cut(&|a, b| a == next || b == next, true);
        // Whoever comes back hears nothing of what was said meanwhile.
        self.drop_of(away);
        let Some(cluster) = &mut self.cluster else { return };
        match power {
            true => {
                let _ = cluster.nodes[common].lose_power().await;
                cluster.nodes[common].set(Wrong::SyncSlow(0));
            }
            false => cluster.nodes[common].kill().await,
        }
        self.cut(&|a, b| (a == away || b == away) && a != next && b != next, false);
        let _ = self.start(common, Begin::Normal).await;
        if power {
            tokio::time::sleep(AGREEMENT).await;
        }
        self.away = Some((next, rounds + 1));
    }

    /// Begins [`Fault::WipeOverlap`].
    pub(super) async fn wipe_overlap(&mut self, away: Duration) -> Result<(), String> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let statuses = cluster.statuses().await;
        let groups = statuses.iter().flat_map(|status| status.groups.iter().map(|group| &group.voters));
        let partitions =
            statuses.iter().flat_map(|status| status.partitions.iter().map(|partition| &partition.voters));
        let node_of = |id: &String| {
            let status = statuses.iter().find(|status| status.id == *id)?;
            cluster.index_of(&status.node)
        };
        let mut of_three = groups.chain(partitions).filter(|voters| voters.len() == 3);
        let mut nodes: Vec<usize> = of_three.next().into_iter().flatten().filter_map(node_of).collect();
        // The last one is none of the first two nodes: one of these lets the new one in.
        nodes.sort_unstable();
        let [behind, wiped, keeps] = nodes[..] else { return Err("nothing has three replicas".into()) };
        self.cut(&|a, b| a == behind || b == behind, true);
        tokio::time::sleep(away).await;
        if let Some(cluster) = &mut self.cluster {
            cluster.nodes[wiped].kill().await;
            cluster.nodes[wiped].wipe();
        }
        self.cut(&|a, b| a == keeps || b == keeps, true);
        // Whoever comes back hears nothing of what was said meanwhile.
        self.drop_of(behind);
        self.cut(&|a, b| (a == behind || b == behind) && a != keeps && b != keeps, false);
        self.away = Some((keeps, 1));
        self.start(wiped, Begin::Rebuild).await
    }

    /// Everybody hears everybody so much later.
    pub(super) fn delay_all(&mut self, milliseconds: u64) {
        for node in 0..self.cluster.as_ref().map_or(0, |cluster| cluster.nodes.len()) {
            self.links(node, true, false, &|link| link.delay = Duration::from_millis(milliseconds));
        }
    }

    /// The wall clock of this node is ahead by so much, that of the next one right, that of the one after behind; and so on.
    pub(super) fn set_clocks_apart(&self, node: usize, apart_ms: u64) {
        let nodes = self.cluster.iter().flat_map(|cluster| &cluster.nodes);
        for (place, other) in nodes.cycle().skip(node).take(self.nodes()).enumerate() {
            other.set(Wrong::WallClock((1 - (place % 3) as i64) * apart_ms as i64));
        }
    }

    fn nodes(&self) -> usize {
        self.cluster.as_ref().map_or(0, |cluster| cluster.nodes.len())
    }

    /// Undoes [`Fault::Overlap`].
    pub(super) fn end_rounds(&mut self) {
        self.delay_all(0);
        self.slow_all(0);
        if let Some((away, _)) = self.away.take() {
            self.cut(&|a, b| a == away || b == away, false);
        }
    }

    /// Goes on with [`Fault::KillSlow`].
    pub(super) async fn kill_slow(&mut self) {
        let now = self.now() / 1000;
        let found = self.active.iter().find_map(|active| match active.planned.fault {
            Fault::KillSlow { node, every_ms, .. } => Some((node, (now - active.planned.at_ms) / every_ms)),
            _ => None,
        });
        if let (Some((node, due)), Some((_, done))) = (found, self.away)
            && due > done
        {
            let _ = self.start(node, Begin::Normal).await;
            self.away = Some((node, due));
        }
    }

    /// [`Fault::KillGiver`]: this one misses what the others do from now on.
    pub(super) fn miss(&mut self, node: usize) {
        self.cut(&|a, b| a == node || b == node, true);
        self.misses = Some((node, self.now() / 1000));
    }

    /// A round of [`Fault::KillGiver`]. What is handed over takes long enough on a thin line to be begun by one process and ended by its
    /// successor.
    pub(super) async fn kill_giver(&mut self) {
        let fault = self.active.iter().find_map(|active| match active.planned.fault {
            Fault::KillGiver { away_ms, given_ms, kilobytes, .. } => Some((away_ms, given_ms, kilobytes)),
            _ => None,
        });
        let (Some((away_ms, given_ms, kilobytes)), Some((node, since))) = (fault, self.misses) else {
            return;
        };
        if self.now() / 1000 < since + away_ms {
            return;
        }
        let giver = (node + 1) % self.nodes();
        self.links(node, true, true, &|link| link.bytes_per_second = kilobytes * 1000);
        let pair = move |a: usize, b: usize| (a, b) == (node, giver) || (b, a) == (node, giver);
        // What was on its way before would have to go through first.
        self.drop_of(node);
        self.cut(&pair, false);
        tokio::time::sleep(Duration::from_millis(given_ms)).await;
        let _ = self.start(giver, Begin::Normal).await;
        self.drop_of(giver);
        tokio::time::sleep(GIVEN_AGAIN).await;
        self.end_missing();
        tokio::time::sleep(WHOLE).await;
        self.miss(giver);
    }

    /// Whoever missed something hears all others again.
    pub(super) fn end_missing(&mut self) {
        if let Some((node, _)) = self.misses.take() {
            self.links(node, true, true, &|link| link.bytes_per_second = 0);
            self.cut(&|a, b| a == node || b == node, false);
        }
    }

    /// Goes on with [`Fault::LateEars`]: one node after the other hears the others later and later, and then is not heard.
    pub(super) fn late_ears(&mut self) {
        let now = self.now() / 1000;
        let found = self.active.iter().find_map(|active| match active.planned.fault {
            Fault::LateEars { node, late_ms } => Some((node, late_ms, now - active.planned.at_ms)),
            _ => None,
        });
        let Some((first, late_ms, since)) = found else { return };
        let nodes = self.cluster.as_ref().map_or(1, |cluster| cluster.nodes.len());
        let node = (first + (since / TURN_MS) as usize) % nodes;
        let since = since % TURN_MS;
        // Not at once, or it would hear nothing for as long.
        let late = if since < UNHEARD_UNTIL_MS { late_ms.min(since / 2) } else { 0 };
        let unheard = (UNHEARD_FROM_MS..UNHEARD_UNTIL_MS).contains(&since);
        self.links(node, false, true, &|link| link.delay = Duration::from_millis(late));
        self.links(node, true, false, &|link| link.cut = unheard);
    }

    /// Goes on with [`Fault::CutMove`]: a leader whose partition gets other members is cut off, together with those that are new, before
    /// all know of it.
    pub(super) async fn cut_move(&mut self) {
        if !self.active.iter().any(|active| matches!(active.planned.fault, Fault::CutMove { .. })) {
            return;
        }
        let now = self.now() / 1000;
        if let Some((since, _)) = &self.parted {
            if now > since + PARTED_MS {
                self.end_parted();
            }
            return;
        }
        let Some(cluster) = &self.cluster else { return };
        let statuses = cluster.statuses().await;
        let node_of = |id: &String| {
            let status = statuses.iter().find(|status| status.id == *id)?;
            cluster.index_of(&status.node)
        };
        let moving = statuses.iter().find_map(|status| {
            let leads = |replica: &Replica| replica.role == "leader" && !replica.outgoing.is_empty();
            let partition =
                status.partitions.iter().find(|partition| partition.replica.as_ref().is_some_and(leads))?;
            let outgoing = &partition.replica.as_ref()?.outgoing;
            let new = partition.voters.iter().filter(|voter| !outgoing.contains(voter));
            Some(new.chain([&status.id]).filter_map(node_of).collect::<Vec<usize>>())
        });
        if let Some(side) = moving {
            self.cut(&|a, b| side.contains(&a) != side.contains(&b), true);
            self.parted = Some((now, side));
        }
    }

    /// Who was cut off by [`Fault::CutMove`] is back.
    pub(super) fn end_parted(&mut self) {
        if let Some((_, side)) = self.parted.take() {
            self.cut(&|a, b| side.contains(&a) != side.contains(&b), false);
        }
    }

    /// Begins [`Fault::MoveBack`].
    pub(super) async fn move_back(&mut self, node: usize, late_ms: u64) -> Result<(), String> {
        let behind = (node + 1) % self.nodes();
        let had = self.held_by(node).await;
        self.cut(&|a, b| a == behind || b == behind, true);
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let (name, other) = (cluster.nodes[node].name.clone(), (node + 2) % self.nodes());
        let operator = cluster.nodes[other].client.clone();
        // What is to move to the one that is cut off waits, and the rest must not wait for that.
        insist(&operator, &["NODE", "SETTING", "moves-at-once", "16"]).await?;
        insist(&operator, &["NODE", "DRAIN", &name]).await?;
        tokio::time::sleep(AWAY).await;
        let gone: BTreeSet<u64> = had.difference(&self.held_by(node).await).copied().collect();
        self.delay_all(late_ms);
        insist(&operator, &["NODE", "ACTIVATE", &name]).await?;
        let deadline = Instant::now() + BACK;
        while self.held_by(node).await.is_disjoint(&gone) {
            if Instant::now() > deadline {
                return Err(format!("of {} partitions none came back to {name}", gone.len()));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.cut(&|a, b| (a == node) != (b == node) && a != behind && b != behind, true);
        self.drop_of(behind);
        self.cut(&|a, b| (a, b) == (node, behind) || (b, a) == (node, behind), false);
        Ok(())
    }

    /// Partitions are to move away from these.
    pub(super) async fn drain(&self, nodes: &[usize]) -> Result<(), String> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        for node in nodes.iter().map(|node| &cluster.nodes[*node]) {
            insist(&node.client, &["NODE", "DRAIN", &node.name]).await?;
        }
        Ok(())
    }

    /// It is to have partitions again, if it was not told so yet.
    pub(super) async fn take_back(&self, node: usize) -> Result<(), String> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        insist(&cluster.nodes[node].client, &["NODE", "ACTIVATE", &cluster.nodes[node].name]).await
    }

    /// The partitions of which a node has a replica.
    async fn held_by(&self, node: usize) -> BTreeSet<u64> {
        let Some(cluster) = &self.cluster else { return BTreeSet::new() };
        let status = cluster.nodes[node].status().await;
        let partitions = status.into_iter().flat_map(|status| status.partitions);
        partitions.filter(|known| known.replica.is_some()).map(|known| known.partition).collect()
    }
}
