//! The simulated network. Each directed link can lose, delay, duplicate and reorder messages, and can be cut.
//!
//! A cut or degradation is an [`Effect`] that is added and removed by id, so that several can overlap
//! independently.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::clock::TrueTime;
use crate::random::Random;
use crate::scenario::milliseconds;

/// The baseline behaviour of a simulation's links.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// One-way.
    #[serde(with = "milliseconds")]
    pub delay_min: TrueTime,
    /// One-way, except for late messages.
    #[serde(with = "milliseconds")]
    pub delay_max: TrueTime,
    /// Late messages take up to twenty times as long.
    pub late_per_mille: u32,
    pub loss_per_mille: u32,
    pub duplicate_per_mille: u32,
    /// Whether a link preserves message order, as TCP does.
    pub ordered: bool,
}

impl Profile {
    pub fn reliable() -> Profile {
        Profile {
            delay_min: 50_000,
            delay_max: 300_000,
            late_per_mille: 0,
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            ordered: true,
        }
    }

    pub fn reliable_and_slow() -> Profile {
        Profile { delay_min: 2_000_000, delay_max: 3_000_000, ..Profile::reliable() }
    }

    /// From fast and clean to slow and lossy.
    pub fn draw(random: &mut Random) -> Profile {
        let delay_min = random.between(20_000, 400_000);
        Profile {
            delay_min,
            delay_max: delay_min + random.between(20_000, 3_000_000),
            late_per_mille: *random.pick(&[0, 0, 5, 20]),
            loss_per_mille: *random.pick(&[0, 0, 2, 10, 40]),
            duplicate_per_mille: *random.pick(&[0, 0, 2, 20]),
            ordered: random.chance(500),
        }
    }
}

/// Sites that are far apart. Each link between them has a data lane and a control lane, as in the server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sites {
    /// Nodes are dealt to this many sites in turn.
    pub count: std::num::NonZeroUsize,
    #[serde(with = "milliseconds")]
    pub round_trip: TrueTime,
    /// The rate of each data lane.
    pub bytes_per_ms: u64,
    /// A stall holds up a lane for two round trips, as a lost segment does.
    pub stall_per_mille: u32,
}

impl Sites {
    pub fn are_apart(&self, (from, to): Link) -> bool {
        from % self.count != to % self.count
    }
}

/// What links cost beside their rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Links {
    /// The buffer of a narrow link, in which its lanes wait for each other.
    pub buffer_bytes: usize,
    /// With relays: all connections pass one proxy, whose only thread needs this long for each new one.
    #[serde(with = "milliseconds")]
    pub connection_cost: TrueTime,
}

impl Links {
    pub fn is_default(&self) -> bool {
        *self == Links::default()
    }
}

pub type Link = (usize, usize);

#[derive(Clone, Debug)]
pub enum Effect {
    Cut(Vec<Link>),
    /// Additional loss, delay and duplication.
    Bad {
        links: Vec<Link>,
        loss_per_mille: u32,
        duplicate_per_mille: u32,
        extra_delay: TrueTime,
    },
}

#[derive(Debug)]
pub struct Network {
    profile: Profile,
    effects: BTreeMap<u64, Effect>,
    seed: u64,
    links: BTreeMap<Link, LinkState>,
}

#[derive(Debug)]
struct LinkState {
    random: Random,
    last_arrival: TrueTime,
    /// Between sites: the last arrivals on the data lane and on the control lane.
    lanes: [TrueTime; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// `None` if it is lost.
    pub arrival: Option<TrueTime>,
    /// When a second copy arrives.
    pub copy: Option<TrueTime>,
    pub cut: bool,
    /// It arrives before one that was sent earlier.
    pub overtakes: bool,
}

impl Network {
    pub fn new(profile: Profile, seed: u64) -> Network {
        Network { profile, effects: BTreeMap::new(), seed, links: BTreeMap::new() }
    }

    pub fn add(&mut self, id: u64, effect: Effect) {
        self.effects.insert(id, effect);
    }

    pub fn remove(&mut self, id: u64) {
        self.effects.remove(&id);
    }

    /// Also removes the baseline loss and late messages, which would only slow down progress.
    pub fn heal(&mut self) {
        self.effects.clear();
        self.profile.loss_per_mille = 0;
        self.profile.late_per_mille = 0;
    }

    pub fn stop_reordering(&mut self) {
        self.profile.ordered = true;
    }

    pub fn is_cut(&self, link: Link) -> bool {
        self.effects.values().any(|effect| matches!(effect, Effect::Cut(links) if links.contains(&link)))
    }

    /// Adds the way between two sites to a delivery.
    pub fn cross(&mut self, sites: &Sites, link: Link, delivery: &mut Delivery, is_control: bool) {
        let state = self.links.get_mut(&link).filter(|_| sites.are_apart(link));
        let Some(LinkState { random, lanes, .. }) = state else { return };
        let lane = &mut lanes[usize::from(is_control)];
        for arrival in delivery.arrival.iter_mut().chain(&mut delivery.copy) {
            let stall = if random.chance(sites.stall_per_mille) { 2 * sites.round_trip } else { 0 };
            *lane = (*arrival + sites.round_trip / 2 + stall).max(*lane) + 1;
            *arrival = *lane;
        }
    }

    pub fn send(&mut self, link: Link, at: TrueTime, bytes: usize) -> Delivery {
        if self.is_cut(link) {
            return Delivery { cut: true, ..Delivery::default() };
        }
        let mut loss = self.profile.loss_per_mille;
        let mut duplicate = self.profile.duplicate_per_mille;
        let mut extra = 0;
        for effect in self.effects.values() {
            if let Effect::Bad { links, loss_per_mille, duplicate_per_mille, extra_delay } = effect
                && links.contains(&link)
            {
                loss += loss_per_mille;
                duplicate += duplicate_per_mille;
                extra += extra_delay;
            }
        }
        let seed = self.seed;
        let LinkState { random, last_arrival, .. } = self.links.entry(link).or_insert_with(|| LinkState {
            random: link_random(seed, link),
            last_arrival: 0,
            lanes: [0; 2],
        });
        if random.chance(loss) {
            return Delivery::default();
        }
        let copy = random.chance(duplicate).then(|| at + self.profile.delay(bytes, extra, random));
        let mut arrival = at + self.profile.delay(bytes, extra, random);
        if self.profile.ordered {
            arrival = arrival.max(*last_arrival + 1);
        }
        let overtakes = arrival < *last_arrival;
        *last_arrival = arrival.max(*last_arrival);
        Delivery { arrival: Some(arrival), copy, cut: false, overtakes }
    }
}

fn link_random(seed: u64, (from, to): Link) -> Random {
    Random::for_stream(seed, (from as u64) << 8 | to as u64)
}

impl Profile {
    /// A one-way delay, at about 100 MB/s and occasionally very late.
    fn delay(&self, bytes: usize, extra: TrueTime, random: &mut Random) -> TrueTime {
        let usual = random.between(self.delay_min, self.delay_max);
        let late = if random.chance(self.late_per_mille) { usual * random.between(2, 20) } else { 0 };
        let extra = if extra == 0 { 0 } else { random.below(extra) };
        usual + late + extra + bytes as u64 * 10
    }
}

/// In both directions.
pub fn links_between(left: &[usize], right: &[usize]) -> Vec<Link> {
    let pairs = left.iter().flat_map(|&l| right.iter().map(move |&r| (l, r)));
    pairs.flat_map(|(l, r)| [(l, r), (r, l)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clean() -> Profile {
        Profile {
            delay_min: 10,
            delay_max: 1000,
            late_per_mille: 0,
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            ordered: true,
        }
    }

    #[test]
    fn only_unordered_links_reorder_messages() {
        for ordered in [true, false] {
            let mut network = Network::new(Profile { ordered, ..clean() }, 3);
            let deliveries: Vec<Delivery> = (0..200).map(|at| network.send((0, 1), at, 0)).collect();
            assert_eq!(deliveries.iter().any(|delivery| delivery.overtakes), !ordered);
            let arrivals: Vec<_> = deliveries.iter().map(|delivery| delivery.arrival.unwrap()).collect();
            assert_eq!(arrivals.is_sorted(), ordered);
        }
    }

    #[test]
    fn cut_is_directed_and_lasts_until_removed() {
        let mut network = Network::new(clean(), 3);
        network.add(1, Effect::Cut(vec![(0, 1)]));
        network.add(2, Effect::Cut(vec![(0, 1)]));
        assert!(network.send((0, 1), 0, 0).cut);
        assert!(network.send((1, 0), 0, 0).arrival.is_some());
        network.remove(1);
        assert!(network.is_cut((0, 1)));
        network.remove(2);
        assert!(network.send((0, 1), 0, 0).arrival.is_some());
    }
}
