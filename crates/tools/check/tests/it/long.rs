//! Long histories of a simulated object: thousands of operations on one key from ten clients, some of which
//! crash. With and without a planted violation, the checker must finish within a budget linear in the
//! history's length.

use std::collections::BTreeMap;

use consort_check::model::{
    Counter, CounterInput, CounterOutput, Register, RegisterInput, RegisterOutput, Strings, StringsInput,
    StringsOutput,
};
use consort_check::{Budget, History, Model, Operation, OperationId, Outcome, Text, Verdict, check};

const PROCESSES: u64 = 10;

/// splitmix64.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// `output` is set once the operation has taken effect.
struct InFlight<M: Model> {
    id: OperationId,
    input: M::Input,
    output: Option<M::Output>,
}

/// The operation of a crashed client took effect already, takes effect much later, or never does.
fn simulate<M: Model>(
    seed: u64,
    (operations, crash_one_in): (usize, u64),
    mut next_input: impl FnMut(&mut Random, usize) -> M::Input,
    mut apply: impl FnMut(&M::Input) -> M::Output,
) -> History<M::Input, M::Output> {
    let mut random = Random(seed);
    let mut history = History::new();
    let mut clients: BTreeMap<u64, InFlight<M>> = BTreeMap::new();
    let mut late: Vec<M::Input> = Vec::new();
    let mut time = 0;
    while history.operations().len() < operations {
        time += 1;
        let process = random.below(PROCESSES);
        match clients.remove(&process) {
            None => {
                let input = next_input(&mut random, history.operations().len());
                let id = history.invoke(process, "key", input.clone(), time);
                clients.insert(process, InFlight { id, input, output: None });
            }
            Some(InFlight { input, output: None, .. }) if random.below(crash_one_in) == 0 => {
                if random.below(2) == 0 {
                    late.push(input);
                }
            }
            // The client crashes after the operation took effect.
            Some(InFlight { output: Some(_), .. }) if random.below(crash_one_in) == 0 => {}
            Some(InFlight { id, input, output: None }) => {
                let output = Some(apply(&input));
                clients.insert(process, InFlight { id, input, output });
            }
            Some(InFlight { id, output: Some(output), .. }) => history.done(id, time, output),
        }
        if random.below(50) == 0
            && let Some(input) = late.pop()
        {
            apply(&input);
        }
    }
    history
}

/// The number of operations, and N for a crash probability of 1 in N. An operation with an unknown outcome
/// stays pending until the history ends, so the second run is harder despite being shorter.
const RUNS: [(usize, u64); 2] = [(10_000, 1000), (3_000, 100)];

/// The history must be valid, and invalid once `wrong` replaces one output in its last quarter.
fn assert_verdicts<M: Model>(
    history: &History<M::Input, M::Output>,
    is_read: impl Fn(&M::Output) -> bool,
    wrong: impl Fn(&History<M::Input, M::Output>, usize) -> M::Output,
) {
    let budget = Budget { steps: 1000 * history.operations().len() as u64, memory_bytes: 512 << 20 };
    let verdict = check::<M>(history, budget);
    assert!(verdict.is_valid(), "{verdict}");

    let operations = history.operations();
    let count = operations.len();
    let victim = (count * 3 / 4..count)
        .find(|&index| matches!(&operations[index].outcome, Outcome::Done { output, .. } if is_read(output)))
        .expect("a read in the last quarter");
    let mut bad = History::new();
    for (index, operation) in operations.iter().enumerate() {
        let mut operation: Operation<M::Input, M::Output> = operation.clone();
        if let Outcome::Done { output, .. } = &mut operation.outcome
            && index == victim
        {
            *output = wrong(history, index);
        }
        bad.push(operation);
    }
    match check::<M>(&bad, budget) {
        Verdict::Invalid(failure) => {
            assert!(failure.prefix.contains(&victim), "{failure}");
            assert!(failure.prefix.len() < count * 4 / 5, "{failure}");
        }
        other => panic!("{other}"),
    }
}

#[test]
fn register() {
    for (seed, run) in (1..).zip(RUNS) {
        let mut value: Option<Text> = None;
        let history = simulate::<Register>(
            seed,
            run,
            |random, number| match random.below(4) {
                0 => RegisterInput::Write(Some(number.to_string().into())),
                // Expect a recently written value, so that some comparisons succeed.
                1 => RegisterInput::CompareAndSet {
                    expected: Some(number.saturating_sub(random.below(20) as usize).to_string().into()),
                    new: Some(number.to_string().into()),
                },
                _ => RegisterInput::Read,
            },
            |input| match input {
                RegisterInput::Read => RegisterOutput::Value(value.clone()),
                RegisterInput::Write(new) => {
                    value = new.clone();
                    RegisterOutput::Written
                }
                RegisterInput::CompareAndSet { expected, new } => {
                    let swapped = value == *expected;
                    if swapped {
                        value = new.clone();
                    }
                    RegisterOutput::Swapped(swapped)
                }
            },
        );
        // Plant a value that is a thousand operations old.
        assert_verdicts::<Register>(
            &history,
            |output| matches!(output, RegisterOutput::Value(_)),
            |history, index| {
                let old = history.operations()[..index - 1000].iter().rev().find_map(|operation| {
                    match (&operation.input, &operation.outcome) {
                        (RegisterInput::Write(Some(text)), Outcome::Done { .. })
                            if text.as_str().len() > 2 =>
                        {
                            Some(text.clone())
                        }
                        _ => None,
                    }
                });
                RegisterOutput::Value(old)
            },
        );
    }
}

#[test]
fn strings() {
    for (seed, run) in (1..).zip(RUNS) {
        let mut value = String::new();
        let history = simulate::<Strings>(
            seed,
            run,
            |random, number| match random.below(400) {
                0 => StringsInput::Put(format!("<{number}>").into()),
                1..200 => StringsInput::Append(format!("{number},").into()),
                _ => StringsInput::Get,
            },
            |input| match input {
                StringsInput::Get => StringsOutput::Value((!value.is_empty()).then(|| value.as_str().into())),
                StringsInput::Put(new) => {
                    value = new.as_str().to_owned();
                    StringsOutput::Written
                }
                StringsInput::Append(piece) => {
                    value.push_str(piece.as_str());
                    StringsOutput::Length(value.len() as u64)
                }
            },
        );
        // Plant the string without its first byte.
        assert_verdicts::<Strings>(
            &history,
            |output| matches!(output, StringsOutput::Value(Some(_))),
            |history, index| match &history.operations()[index].outcome {
                Outcome::Done { output: StringsOutput::Value(Some(text)), .. } => {
                    StringsOutput::Value(Some(text.as_str()[1..].into()))
                }
                _ => panic!("chosen as a read"),
            },
        );
    }
}

#[test]
fn counter() {
    for (seed, run) in (1..).zip(RUNS) {
        let mut sum = 0;
        let history = simulate::<Counter>(
            seed,
            run,
            |random, _| if random.below(2) == 0 { CounterInput::Get } else { CounterInput::Add(1) },
            |input| {
                if let CounterInput::Add(amount) = input {
                    sum += amount;
                }
                CounterOutput(sum)
            },
        );
        // Plant a lost update: a sum that was passed long ago.
        assert_verdicts::<Counter>(&history, |_| true, |_, _| CounterOutput(100));
    }
}

/// Fifty clients write concurrently and none reads. Every order is valid, so the search must not backtrack.
#[test]
fn many_concurrent_writes() {
    let mut history = History::new();
    for round in 0..200_u64 {
        for process in 0..50 {
            let input = RegisterInput::Write(Some(format!("{round} {process}").into()));
            let id = history.invoke(process, "key", input, round * 100 + process);
            history.done(id, round * 100 + 99, RegisterOutput::Written);
        }
    }
    let verdict = check::<Register>(&history, Budget { steps: 20_000, memory_bytes: 64 << 20 });
    assert!(verdict.is_valid(), "{verdict}");
}

#[test]
fn exhausted_budget_gives_unknown() {
    let mut history = History::new();
    for process in 0..20 {
        let add = history.invoke(process, "key", CounterInput::Add(1 << process), 0);
        // No subset of the others adds up to this.
        history.done(add, 10, CounterOutput(-1));
    }
    history.invoke(99, "key", CounterInput::Add(1), 0);
    let verdict = check::<Counter>(&history, Budget { steps: 3, memory_bytes: 1 << 20 });
    assert_eq!(verdict, Verdict::Unknown { key: "key".to_owned() });
    assert!(check::<Counter>(&history, Budget::default()).is_invalid());
}
