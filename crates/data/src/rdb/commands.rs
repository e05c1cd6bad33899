//! Adapts the commands that Redis and Valkey write to replicas and append-only files, where Consort lacks
//! them, their options, or state that they depend on.

use bytes::Bytes;

use super::RETURNED_CONSUMER;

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
