//! Adapts the commands that Redis and Valkey write to replicas and append-only files, where Consort lacks
//! them, their options, or state that they depend on.

use bytes::Bytes;

use super::RETURNED_CONSUMER;
use crate::slot::SLOTS;

/// `XNACK` where the delivery count depends on the present one. Takes the group, the consumer, the number to
/// subtract, whether to force, and ids. Lua cannot represent the count of `FATAL`, which therefore stays.
const RETURN_SCRIPT: &str = "
for at = 5, #ARGV do
  local row = redis.call('XPENDING', KEYS[1], ARGV[1], ARGV[at], ARGV[at], 1)[1]
  if row or ARGV[4] == '1' then
    local count = row and math.max(row[4] - ARGV[3], 0) or 0
    redis.call('XCLAIM', KEYS[1], ARGV[1], ARGV[2], 0, ARGV[at], 'TIME', 0, 'FORCE', 'JUSTID',
      'RETRYCOUNT', count < 2^53 and string.format('%.0f', count) or -1)
  end
end";
/// Keeps each script short.
const IDS_PER_SCRIPT: usize = 100;
/// `LMOVEM`. Takes the two ends as `L` or `R`, the count, and whether the elements keep their order. It
/// pushes before it removes, so that a list that is rotated keeps its expiry.
const MOVE_SCRIPT: &str = "
local count = math.min(tonumber(ARGV[3]), redis.call('LLEN', KEYS[1]))
if count < 1 then return end
local from_left, same_end = ARGV[1] == 'L', ARGV[1] == ARGV[2]
local first = from_left and 0 or -count
local items = redis.call('LRANGE', KEYS[1], first, first + count - 1)
local reverses = same_end and ARGV[4] == '0'
if same_end and KEYS[1] == KEYS[2] then
  for at = 1, reverses and count or 0 do redis.call('LSET', KEYS[1], first + count - at, items[at]) end
  return
end
if reverses ~= (ARGV[2] == 'L') then
  for at = 1, count / 2 do items[at], items[count + 1 - at] = items[count + 1 - at], items[at] end
end
for at = 1, count, 1000 do
  redis.call(ARGV[2] .. 'PUSH', KEYS[2], unpack(items, at, math.min(at + 999, count)))
end
redis.call('LTRIM', KEYS[1], from_left and count or 0, from_left and -1 or -count - 1)";

/// What the source made of the `IDMP` or `IDMPAUTO` of an `XADD`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Producer {
    Absent,
    Added,
    /// The source neither added nor trimmed, so the command must be left out.
    Repeated,
}

/// Removes the options of `XADD` or `XTRIM` that had their effect at the source: the `LIMIT` of an
/// approximate trim that it has made exact, and the producer.
pub fn simplify_stream_options(arguments: &mut Vec<Bytes>) -> Producer {
    let (mut at, mut is_exact, mut had_producer) = (2, false, false);
    while let Some(option) = arguments.get(at) {
        let operator = arguments.get(at + 1).filter(|word| *word == "=" || *word == "~");
        let (count, is_removed) = match &option.to_ascii_lowercase()[..] {
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => (1, false),
            b"maxlen" | b"minid" => {
                is_exact = operator.is_none_or(|word| word == "=");
                (2 + usize::from(operator.is_some()), false)
            }
            b"limit" => (2, is_exact),
            name @ (b"idmp" | b"idmpauto") => {
                had_producer = true;
                (2 + usize::from(name == b"idmp"), true)
            }
            _ => break,
        };
        match is_removed {
            true => drop(arguments.drain(at..arguments.len().min(at + count))),
            false => at += count,
        }
    }
    // Redis replaces `*` by the id of each entry that it adds, and logs a repeat as it was sent.
    match arguments.get(at) {
        _ if !had_producer => Producer::Absent,
        Some(id) if id == "*" => Producer::Repeated,
        _ => Producer::Added,
    }
}

fn position(words: &[Bytes], wanted: &str) -> Option<usize> {
    words.iter().position(|word| word.eq_ignore_ascii_case(wanted.as_bytes()))
}

/// The commands for `XNACK`, or `None` if it is malformed. As in an RDB file, the entries go to a placeholder
/// consumer, from which others can claim them.
pub fn return_entries(arguments: &[Bytes]) -> Option<Vec<Vec<Bytes>>> {
    let [_, key, group, rest @ ..] = arguments else { return None };
    let at = position(rest, "ids")?;
    let count = std::str::from_utf8(rest.get(at + 1)?).ok()?.parse().ok()?;
    let (ids, after) = rest[at + 2..].split_at_checked(count)?;
    // `XPENDING` would take an id without a sequence number as a range.
    let complete =
        |id: &Bytes| if id.contains(&b'-') { id.clone() } else { [&id[..], b"-0"].concat().into() };
    let ids: Vec<Bytes> = ids.iter().map(complete).collect();
    let options = [&rest[..at], after].concat();
    let has = |word| position(&options, word).is_some();
    let deliveries = match position(&options, "retrycount") {
        Some(at) => Some(options.get(at + 1)?.clone()),
        None => has("fatal").then(|| i64::MAX.to_string().into()),
    };
    let target = [key.clone(), group.clone(), RETURNED_CONSUMER.into()];
    if deliveries.is_none() && (has("silent") || has("force")) {
        let head = ["EVAL", RETURN_SCRIPT, "1"].map(Bytes::from);
        let flags = ["silent", "force"].map(|word| Bytes::from(if has(word) { "1" } else { "0" }));
        return Some(
            ids.chunks(IDS_PER_SCRIPT).map(|ids| [&head[..], &target, &flags, ids].concat()).collect(),
        );
    }
    let mut claim = [&[Bytes::from("XCLAIM")][..], &target, &["0".into()], &ids].concat();
    claim.extend(["TIME", "0", "JUSTID"].map(Bytes::from));
    claim.extend(has("force").then(|| "FORCE".into()));
    claim.extend(deliveries.into_iter().flat_map(|count| ["RETRYCOUNT".into(), count]));
    Some(vec![claim])
}

/// The command for an `LMOVEM` or `BLMOVEM` that took effect, or `None` if it is malformed.
pub fn move_elements(arguments: &[Bytes]) -> Option<Vec<Bytes>> {
    let [name, source, destination, from, to, rest @ ..] = arguments else { return None };
    let choice = |word: &Bytes, choices: [(&str, &'static str); 2]| {
        choices
            .iter()
            .find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes()))
            .map(|found| Bytes::from(found.1))
    };
    // The blocking form has a timeout first.
    match rest.get(usize::from(name.eq_ignore_ascii_case(b"blmovem"))..)? {
        [] => Some([&["LMOVE".into()], &arguments[1..5]].concat()),
        [_, count, order] => {
            let [from, to] = [from, to].map(|end| choice(end, [("left", "L"), ("right", "R")]));
            let keeps_order = choice(order, [("bulk", "1"), ("obo", "0")])?;
            let tail = [source.clone(), destination.clone(), from?, to?, count.clone(), keeps_order];
            Some([&["EVAL", MOVE_SCRIPT, "2"].map(Bytes::from)[..], &tail].concat())
        }
        _ => None,
    }
}

/// The slots that `TRIMSLOTS RANGES 1 first last`, `SFLUSH first last` or a `CLUSTER` command such as
/// `FLUSHSLOT slot` empties in all databases, or `None` if it is malformed.
pub fn flushed_slots(arguments: &[Bytes]) -> Option<impl Iterator<Item = u16>> {
    let (name, mut rest) = arguments.split_first()?;
    rest = &rest[..position(rest, "sync").or(position(rest, "async")).unwrap_or(rest.len())];
    let bounds = match (&name.to_ascii_lowercase()[..], rest) {
        (b"trimslots", [_, _, bounds @ ..]) | (b"sflush", bounds) => bounds.to_vec(),
        (b"cluster", [verb, slot]) if verb.eq_ignore_ascii_case(b"flushslot") => vec![slot.clone(); 2],
        (b"cluster", _) => Vec::new(),
        _ => return None,
    };
    let slot =
        |word: &Bytes| std::str::from_utf8(word).ok()?.parse::<u16>().ok().filter(|slot| *slot < SLOTS);
    let ranges: Option<Vec<_>> =
        bounds.chunks(2).map(|pair| Some(slot(&pair[0])?..=slot(pair.get(1)?)?)).collect();
    Some(ranges?.into_iter().flatten())
}
