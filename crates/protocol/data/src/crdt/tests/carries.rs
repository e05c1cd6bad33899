//! Carries must leave every counter as specified, whatever is concurrent with them.

use super::*;

const KIND: CrdtKind = CrdtKind::Hash;

/// These have incremented the counters before the run.
fn has_departed(origin: u64) -> bool {
    origin < 100
}

#[derive(Clone, Debug)]
enum CarryStep {
    Usual(Step),
    /// Any replica may write carries, so that some are concurrent.
    Carry(usize),
    /// All replicas report their vectors.
    Report,
    Merge(usize, usize),
}

struct Run {
    world: World,
    anchors: [Anchors; REPLICAS],
    reports: [VersionVector; REPLICAS],
    /// Whether an anchor waits for causal stability. A replica that has left does not count for that.
    is_patient: bool,
}

fn departed_write(origin: u64) -> CrdtMutation {
    let amount = 1000 * i128::from(origin);
    let addition = CounterIncrement { first: 1, before: 0, amount, total: amount };
    let changes = vec![Change::Add { key: key(0), crdt_kind: KIND, name: name(KIND, 0), addition }];
    CrdtMutation {
        dot: Dot { origin, counter: 1 },
        time: HybridTime::default(),
        vector: VersionVector::new(),
        changes,
    }
}

impl Run {
    /// The last replica lacks the third departed replica's write until a repair brings it.
    fn new(is_patient: bool) -> Run {
        let mut world = World { departed: (1..=3).map(departed_write).collect(), ..World::default() };
        for (at, replica) in world.replicas.iter_mut().enumerate() {
            world.departed[..if at == REPLICAS - 1 { 2 } else { 3 }]
                .iter()
                .for_each(|write| replica.apply(write));
        }
        Run { world, anchors: Default::default(), reports: Default::default(), is_patient }
    }

    fn step(&mut self, step: &CarryStep) {
        let applied = self.world.replicas.each_ref().map(|replica| replica.log.len());
        match *step {
            CarryStep::Usual(Step::Perform(at, ref action)) => self.world.perform(at, action),
            CarryStep::Usual(Step::Deliver(from, to)) => _ = self.world.deliver(from, to),
            CarryStep::Usual(Step::Repair(from, to, earlier)) => self.world.repair(from, to, earlier),
            CarryStep::Carry(at) => self.carry(at),
            CarryStep::Report => self.reports = self.world.replicas.each_ref().map(|it| it.vector.clone()),
            CarryStep::Merge(one, other) => self.check_merge(one, other),
        }
        for (at, replica) in self.world.replicas.iter().enumerate() {
            if let [(Applied::Mutation(mutation), _)] = &replica.log[applied[at]..] {
                self.anchors[at].note(mutation, &replica.table, &has_departed);
            }
        }
    }

    fn carry(&mut self, at: usize) {
        let replica = &self.world.replicas[at];
        let mut stable = replica.vector.clone();
        for report in self.reports.iter().filter(|_| self.is_patient) {
            if !replica.vector.includes(report) {
                return;
            }
            stable.meet(report);
        }
        let changes = self.anchors[at].take_stable(&stable, &replica.table, &has_departed, usize::MAX);
        if let Some(changes) = changes.filter(|changes| !changes.is_empty()) {
            self.world.write(at, HybridTime::default(), changes);
        }
    }

    /// A merge of two states must equal the result of their mutations.
    fn check_merge(&self, one: usize, other: usize) {
        let [one, other] = [one, other].map(|at| &self.world.replicas[at]);
        let replay = |vector: &VersionVector| {
            let mut replica = Replica::default();
            let all = || self.world.departed.iter().chain(self.world.originated.iter().flatten());
            while let Some(next) = all().find(|it| {
                vector.covers(it.dot) && !replica.vector.covers(it.dot) && replica.vector.includes(&it.vector)
            }) {
                replica.apply(next);
            }
            replica.table
        };
        let removals =
            Vec::from_iter(one.log.iter().chain(&other.log).flat_map(|(applied, _)| applied.entries()));
        let (mut merged, mut both) = (replay(&one.vector), one.vector.clone());
        merged.merge(&one.vector, (&other.table, &other.vector), &removals);
        both.merge(&other.vector);
        assert_eq!(merged.elements(&key(0)), replay(&both).elements(&key(0)));
    }

    fn converge(&mut self) {
        (0..REPLICAS).for_each(|other| self.world.repair(other, REPLICAS - 1, 0));
        self.world.deliver_all();
        let states = self.world.replicas.each_ref().map(|replica| replica.table.elements(&key(0)));
        assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
    }
}

fn steps() -> impl Strategy<Value = Vec<CarryStep>> {
    let action = prop_oneof![
        1 => Just(Action::Put(0, KIND, 0)),
        1 => Just(Action::Remove(0, KIND, 0)),
        1 => Just(Action::Clear(0)),
        20 => (-5..50i64).prop_map(|amount| Action::Add(0, KIND, 0, amount)),
    ];
    let pair = || (0..REPLICAS, 0..REPLICAS);
    let step = prop_oneof![
        3 => (0..REPLICAS, action).prop_map(|(at, action)| CarryStep::Usual(Step::Perform(at, action))),
        8 => pair().prop_map(|(from, to)| CarryStep::Usual(Step::Deliver(from, to))),
        4 => (pair(), 0..30usize).prop_map(|((from, to), early)| CarryStep::Usual(Step::Repair(from, to, early))),
        4 => (0..REPLICAS).prop_map(CarryStep::Carry),
        2 => Just(CarryStep::Report),
        1 => pair().prop_map(|(one, other)| CarryStep::Merge(one, other)),
    ];
    proptest::collection::vec(step, 1..100)
}

fn check(steps: &[CarryStep]) {
    let mut run = Run::new(true);
    for step in steps {
        run.step(step);
        if let CarryStep::Carry(at) = step {
            run.world.check(&run.world.replicas[*at]);
        }
    }
    run.world.replicas.iter().for_each(|replica| run.world.check(replica));
    run.converge();
    run.world.check(&run.world.replicas[0]);
}

/// As when a replica that has left delivers a removal late: the carry may stay, but nothing is lost.
fn check_without_stability(steps: &[CarryStep]) {
    let mut run = Run::new(false);
    for step in steps {
        // Concurrent carries stand for different increments unless one replica writes them all.
        run.step(if matches!(step, CarryStep::Carry(_)) { &CarryStep::Carry(0) } else { step });
    }
    run.converge();
    let replica = &run.world.replicas[0];
    let specified = run.world.specified(&replica.vector).into_values().map(|(_, sum)| sum).sum::<i128>();
    let surplus = replica.table.element(&key(0), KIND, &name(KIND, 0)).sum() - specified;
    assert!((0..=6000).contains(&surplus) && surplus % 1000 == 0, "{surplus}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn carries_change_no_value(steps in steps()) {
        check(&steps);
    }

    #[test]
    fn replicas_converge_despite_late_removals(steps in steps()) {
        check_without_stability(&steps);
    }

    #[test]
    fn concurrent_carries_converge_despite_late_removals(steps in steps()) {
        let mut run = Run::new(false);
        steps.iter().for_each(|step| run.step(step));
        run.converge();
    }
}

#[test]
fn every_planted_bug_is_detected() {
    use CarryStep::{Carry, Report, Usual};
    use Step::{Deliver, Perform, Repair};
    let add = |at| Usual(Perform(at, Action::Add(0, KIND, 0, 5)));
    let remove = |at| Usual(Perform(at, Action::Remove(0, KIND, 0)));
    let carried = [add(0), Usual(Deliver(0, 1)), Usual(Repair(0, 2, 0)), Report, Carry(0)];
    for (planted, steps) in [
        (Fault::CarryOutlivesAnchor, [&carried[..], &[add(0), remove(1)]].concat()),
        (Fault::ConcurrentCarriesSummed, [&carried[..], &[Carry(1)]].concat()),
        (
            Fault::AnchorConcurrent,
            vec![add(2), Usual(Deliver(2, 0)), Usual(Deliver(2, 1)), Report, Carry(0), remove(2)],
        ),
    ] {
        check(&steps);
        fault::plant(Some(planted));
        let is_found = std::panic::catch_unwind(|| check(&steps)).is_err();
        fault::plant(None);
        assert!(is_found, "{planted:?} was not found");
    }
}

#[test]
fn a_counter_does_not_grow_with_replacements() {
    let (mut table, mut vector, mut anchors) = (MergedTable::new(), VersionVector::new(), Anchors::default());
    let mut sizes = Vec::new();
    for departed in 0..=12 {
        let has_departed = |origin| origin <= departed;
        for origin in (departed + 1..=departed + 3).flat_map(|origin| [origin; 2]) {
            let dot = Dot { origin, counter: vector.get(origin) + 1 };
            let changes =
                anchors.take_stable(&vector, &table, &has_departed, usize::MAX).unwrap_or_else(|| {
                    let (command, words) =
                        (crate::Command::lookup(b"incr").unwrap(), ["incr".into(), key(0)]);
                    crate::prepare_merged(command, &words, &table, dot, &crate::Stamp::default()).changes
                });
            let mutation = CrdtMutation { dot, time: HybridTime::default(), vector: vector.clone(), changes };
            table.apply(&mutation);
            vector.raise(origin, dot.counter);
            anchors.note(&mutation, &table, &has_departed);
        }
        sizes.push(table.memory_bytes(&key(0)).unwrap());
    }
    assert!(sizes.iter().all(|size| size * 10 <= sizes[0] * 12), "{sizes:?}");
}
