//! Reads `cases.txt`, whose header describes the notation, and turns its templates into commands.

use bytes::Bytes;
use consort_cluster::model::policy::StrategyKind;
use consort_data::database::Selection;
use consort_data::registry::Kind;
use consort_data::{Command, MutationBuilder, Operation};

use super::cluster::PREFIX;

/// The node that receives these turns them into `EVAL` or `EVAL_RO`.
const RUN_AS_EVAL: [&str; 4] = ["evalsha", "evalsha_ro", "fcall", "fcall_ro"];
pub const STRING_BYTES_PER_ELEMENT: usize = 256;

/// Logarithmic factors are ignored.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    Constant,
    Linear,
}

impl Order {
    /// The factor by which the cost grows from n to 10n.
    pub fn growth(self) -> f64 {
        match self {
            Order::Constant => 1.0,
            Order::Linear => 10.0,
        }
    }
}

#[derive(Debug)]
pub struct Case {
    pub section: &'static str,
    /// The steps that create the section's data.
    pub fixture: &'static str,
    /// Only the last step is measured.
    pub steps: &'static str,
    pub work: Order,
    pub log: Order,
    /// The next case needs new data.
    pub is_destructive: bool,
    pub known_in: Vec<StrategyKind>,
}

impl Case {
    pub fn name(&self) -> String {
        format!("{}: {}", self.section, self.steps)
    }

    pub fn spans_groups(&self) -> bool {
        self.section.starts_with("groups")
    }

    /// The preparing steps, and the measured one.
    pub fn split(&self) -> (&'static str, &'static str) {
        self.steps.rsplit_once(" | ").unwrap_or(("", self.steps))
    }
}

pub fn all() -> Vec<Case> {
    parse(concat!(include_str!("cases.txt"), include_str!("groups.txt")))
}

pub fn parse(text: &'static str) -> Vec<Case> {
    let (mut cases, mut section, mut fixture) = (Vec::new(), "", "");
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(header) = line.strip_prefix('[').and_then(|line| line.split_once(']')) {
            (section, fixture) = header;
            continue;
        }
        let (line, known) = line.split_once(" # known: ").unwrap_or((line, ""));
        let (orders, steps) = line.split_once(' ').unwrap_or((line, ""));
        let (work, log) = match orders.trim_end_matches('!') {
            "1" => (Order::Constant, Order::Constant),
            "n/1" => (Order::Linear, Order::Constant),
            "n" => (Order::Linear, Order::Linear),
            _ => panic!("unknown order in {line:?}"),
        };
        let strategies = |name: &str| match name {
            "all" => StrategyKind::ALL.to_vec(),
            "ordered" => vec![StrategyKind::Raft, StrategyKind::PrimaryReplica],
            "merged" => vec![StrategyKind::MultiPrimary, StrategyKind::Leaderless],
            _ => vec![StrategyKind::parse(name.as_bytes()).expect("a note names strategies")],
        };
        let known_in = known.split_whitespace().flat_map(strategies).collect();
        let is_destructive = orders.ends_with('!');
        cases.push(Case { section, fixture, steps: steps.trim(), work, log, is_destructive, known_in });
    }
    cases
}

/// The data commands and subcommands that no case measures, or none across groups if they have several keys.
pub fn missing_commands(cases: &[Case]) -> Vec<&'static str> {
    let rows = Command::all().iter().filter(|row| row.kind != Kind::Server);
    let rows = rows
        .flat_map(|row| if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands });
    let measured: std::collections::BTreeSet<(&str, bool)> = (cases.iter())
        .filter_map(|case| {
            let words: Vec<Bytes> = case.split().1.splitn(3, ' ').map(Bytes::from).collect();
            Some((Command::lookup(&words[0])?.resolve(&words).name, case.spans_groups()))
        })
        .collect();
    let is_measured = |row: &Command| {
        let has_several_keys =
            row.keys.first as i32 != row.keys.last || row.numkeys > 0 || row.stores > 0 || row.streams;
        measured.contains(&(row.name, false)) && (!has_several_keys || measured.contains(&(row.name, true)))
    };
    let names = rows.filter(|row| row.kind != Kind::Server && !is_measured(row)).map(|row| row.name);
    names.filter(|name| !name.ends_with("|help") && !RUN_AS_EVAL.contains(name)).collect()
}

/// The values of a template's placeholders.
pub struct Values {
    pub size: usize,
    pub number: usize,
    pub reply: Bytes,
}

impl Values {
    pub fn commands(&self, template: &'static str) -> Vec<(&'static Command, Vec<Bytes>)> {
        let (head, repeated) = template.split_once("... ").unwrap_or((template, ""));
        let mut words: Vec<Bytes> =
            head.split_whitespace().map(|word| self.word(word, self.number)).collect();
        let repeated: Vec<&str> = repeated.split_whitespace().collect();
        for number in 1..=if repeated.is_empty() { 0 } else { self.size } {
            for word in &repeated {
                words.push(self.word(word, number));
            }
        }
        let commands = words.split(|word| matches!(**word, [b';'])).filter(|words| !words.is_empty());
        let command = |words: &[Bytes]| {
            let command = Command::lookup(&words[0]).unwrap_or_else(|| panic!("no command in {template:?}"));
            let mut arguments = words.to_vec();
            if command.names_databases {
                arguments[0] = Selection { count: 2, ..Selection::default() }.attach(&words[0]);
            }
            (command, arguments)
        };
        commands.map(command).collect()
    }

    fn word(&self, word: &'static str, number: usize) -> Bytes {
        // Long names keep the runs of a collection short, so that an element's place in its run matters less.
        const PADDING: &str = "................................................";
        if !matches!(word.as_bytes()[0], b'$' | b'@' | b'[') {
            return if word.len() > 1 && word.contains('~') {
                word.replace('~', " ").into()
            } else {
                word.into()
            };
        }
        match word {
            "$i" => number.to_string().into(),
            "$n" => self.size.to_string().into(),
            "$e" => format!("{number:06}{PADDING}").into(),
            "[$e" => format!("[{number:06}{PADDING}").into(),
            "@$i" => format!("{PREFIX}{number}").into(),
            "$position" => format!("70{number:014x}").into(),
            "$entry" => format!("05{number:016x}{:016x}", 1).into(),
            "$degrees" => format!("{number}e-3").into(),
            "$string" => vec![0; self.size * STRING_BYTES_PER_ELEMENT].into(),
            "$short" => vec![0; self.size].into(),
            "$reply" => self.reply.clone(),
            "$batch" => {
                let key = self.word("@$i", number);
                let set = Operation::Set { key: &key, value: b"loaded", expire_at_ms: None };
                MutationBuilder::from_iter([set]).finish().expect("the batch has an operation").0
            }
            _ => word.replace('@', PREFIX).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_data_command_has_a_case() {
        let mut cases = all();
        assert_eq!(missing_commands(&cases), [""; 0]);
        cases.retain(|case| !case.steps.contains("XINFO GROUPS"));
        assert_eq!(missing_commands(&cases), ["xinfo|groups"]);
        let within_groups =
            all().into_iter().filter(|case| !case.spans_groups() || !case.steps.contains("SMOVE"));
        assert_eq!(missing_commands(&Vec::from_iter(within_groups)), ["smove"]);
    }
}
