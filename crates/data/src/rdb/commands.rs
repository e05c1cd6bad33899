//! Adapts the commands that Redis and Valkey write to replicas and append-only files, where they have options
//! that Consort lacks.

use bytes::Bytes;

/// Removes the options of `XADD` or `XTRIM` that had their effect at the source: the `LIMIT` of an
/// approximate trim that it has made exact, and the producer of an entry that it has found to be new. Returns
/// whether there was a producer.
pub fn simplify_stream_options(arguments: &mut Vec<Bytes>) -> bool {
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
    had_producer
}
