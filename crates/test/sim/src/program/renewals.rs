//! Each connection to a merged keyspace grows a key of some type and keeps renewing its expiry. While it does
//! so in time, it loses nothing. All connections also patch the same strings for the whole run, so that
//! replicas pack their patches.

use consort_resp::Value;

use super::io::Io;
use super::{Checked, number_in, run_all, unexpected};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::task::Task;

const LIFETIME_MS: u64 = 2_000;
/// Leaves room for the differences between clocks.
const IN_TIME: TrueTime = 1_000 * MILLISECOND;
const SETTLING: TrueTime = 14 * SECOND;
/// A write of the number `#` to the key `@`, and a read that counts such writes.
const OWN: [(&str, &str); 7] = [
    ("SETBIT @ # 1", "BITCOUNT @"),
    ("SETRANGE @ # \x01", "BITCOUNT @"),
    ("INCR @", "GET @"),
    ("HSET @ # v", "HLEN @"),
    ("SADD @ #", "SCARD @"),
    ("ZADD @ 1 #", "ZCARD @"),
    ("RPUSH @ #", "LLEN @"),
];
const SHARED: [&str; 4] =
    ["RPUSH {r}list #", "SETBIT {r}bits # 1", "BITFIELD {r}counts INCRBY u2 #0 1", "PFADD {r}sketch #"];

pub async fn run(io: &Io) -> Checked {
    run_all((0..4).map(|_| Task::new(write(io))).collect()).await?;
    let deadline = io.now() + SETTLING;
    while let Err(violation) = check_shared(io).await {
        if io.now() > deadline {
            return Err(violation);
        }
        io.think(1000).await;
    }
    Ok(())
}

async fn write(io: &Io) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        let (key, (write, read)) =
            (format!("{{r}}{}", socket.id), OWN[io.between(0, 999) as usize % OWN.len()]);
        let (renewal, mut renewed_at) = (format!("PEXPIRE @ {LIFETIME_MS}"), io.now());
        for count in (1..).take_while(|_| io.is_running()) {
            let (number, sent_at) = (io.unique().to_string(), io.now());
            let commands = ["MULTI", write, read, &renewal].into_iter().chain(SHARED).chain(["EXEC"]);
            let commands = Vec::from_iter(commands.map(|text| text.replace('@', &key).replace('#', &number)));
            let replies = socket.pipeline(&commands).await;
            let Some(Value::Array(replies)) = replies.last().filter(|_| io.now() < renewed_at + IN_TIME)
            else {
                break;
            };
            if number_in(&replies[1])? != count {
                let text = format!("after {count} times `{write}` in time, {key} has {:?}", replies[1]);
                return Err(Violation::new("renewals", text));
            }
            io.count("check.renewals");
            renewed_at = sent_at;
            io.think(400).await;
        }
    }
    Ok(())
}

/// The list tells which writes have taken effect.
async fn check_shared(io: &Io) -> Checked {
    let reads = ["LRANGE {r}list 0 -1", "BITCOUNT {r}bits", "BITCOUNT {r}counts", "PFCOUNT {r}sketch"];
    let replies = io.retry(&reads.map(String::from)).await;
    let [Value::Array(list), bits, counts, sketch] = &replies[..] else {
        return Err(unexpected(&replies[0]));
    };
    let (key, mut elements) = (format!("{{r}}all{}", io.unique()), String::new());
    for number in list {
        elements += &format!(" {}", number_in(number)?);
    }
    let expected = io.retry(&[format!("PFADD {key}{elements}"), format!("PFCOUNT {key}")]).await;
    match [number_in(bits)?, number_in(counts)?] == [list.len() as u64; 2] && *sketch == expected[1] {
        true => Ok(()),
        false => Err(Violation::new("commuting", format!("{} writes leave {:?}", list.len(), &replies[1..]))),
    }
}
