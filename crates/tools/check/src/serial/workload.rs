//! Draws transactions in each form that a client can send.

use super::ID_BYTES;

/// Keys are replaced after this many ids, which bounds the size of their values.
const IDS_PER_GENERATION: u64 = 1000;
/// Declares only its first key. Its white space is tabs, so that spaces separate arguments.
const SCRIPT: &str = "local\tr={}\tfor\ti=1,#ARGV,2\tdo\tr[#r+1]=ARGV[i+1]=='-'\tand\t\
    redis.call('strlen',ARGV[i])\tor\tredis.call('append',ARGV[i],ARGV[i+1])\tend\treturn\tr";

#[derive(Debug)]
pub struct Plan {
    /// See [`Transaction::accesses`](super::Transaction::accesses).
    pub accesses: Vec<(String, bool)>,
    /// Spaces separate the arguments. The last reply tells the outcome. In order, the integers and the
    /// lengths of the strings in all replies are the keys' lengths.
    pub commands: Vec<String>,
    /// Whether it may be sent again.
    pub is_idempotent: bool,
}

impl Plan {
    /// `below` draws a number below its argument. There must be at least four `names`.
    pub fn draw(id: u64, names: &[&str], below: &mut dyn FnMut(usize) -> usize) -> Plan {
        let (form, mut names, value) = (below(10), names.to_vec(), format!("{id:0ID_BYTES$}"));
        let count = if form < 4 { 1 } else { 2 + below(3) };
        let accesses = Vec::from_iter((0..count).map(|index| {
            let writes = !matches!((form, index), (0 | 1 | 4, _) | (5, 0)) && below(3) > 0;
            (format!("{}{}", names.swap_remove(below(names.len())), id / IDS_PER_GENERATION), writes)
        }));
        let mut each = accesses.iter().map(|(key, writes)| match writes {
            true => format!("APPEND {key} {value}"),
            false => format!("STRLEN {key}"),
        });
        let pairs =
            accesses.iter().map(|(key, writes)| format!(" {key} {}", if *writes { &value } else { "-" }));
        let (first, keys) = (&accesses[0].0, Vec::from_iter(accesses.iter().map(|(key, _)| &key[..])));
        let script = format!("EVAL {SCRIPT} 1 {first}{}", String::from_iter(pairs));
        let watch = Vec::from_iter((form == 5).then(|| format!("WATCH {first}")));
        let commands = match form {
            0 => vec![format!("GET {first}")],
            1 | 2 => each.collect(),
            4 => vec![format!("MGET {}", keys.join(" "))],
            5..=7 => {
                let read = each.by_ref().take(watch.len()).collect();
                [watch, read, vec!["MULTI".into()], each.collect(), vec!["EXEC".into()]].concat()
            }
            9 => vec![format!("IDEMPOTENT {first}-{id} {script}")],
            _ => vec![script],
        };
        Plan { accesses, commands, is_idempotent: form == 9 }
    }
}
