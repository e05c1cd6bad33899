//! What a command does to each of its keys, which is what users may be kept from.

use bytes::Bytes;

use super::{Command, Kind};

/// What is done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// What it holds is told, or goes to another key.
    pub reads: bool,
    /// It is changed.
    pub writes: bool,
}

/// Whoever may do anything at all with a key may know that it is there, and how much it holds.
const NOTHING: Access = Access { reads: false, writes: false };
const READS: Access = Access { reads: true, writes: false };
const WRITES: Access = Access { reads: false, writes: true };
const BOTH: Access = Access { reads: true, writes: true };

/// What a command does to the key that is the `nth` of those it names, from 0 on. As in Redis 7, a command that answers no more than how much it
/// changed only writes.
pub fn access(command: &Command, arguments: &[Bytes], nth: usize) -> Access {
    let row = command.resolve(arguments);
    let first = nth == 0;
    match row.name {
        // From the first key to the second.
        "copy" | "sort" | "georadius" | "georadiusbymember" => {
            if first {
                READS
            } else {
                WRITES
            }
        }
        "rename" | "renamenx" | "lmove" | "blmove" | "rpoplpush" | "brpoplpush" | "smove" => {
            if first {
                BOTH
            } else {
                WRITES
            }
        }
        // Into the first key, from all others.
        "sinterstore" | "sunionstore" | "sdiffstore" | "zinterstore" | "zunionstore" | "zdiffstore"
        | "zrangestore" | "geosearchstore" | "bitop" => {
            if first {
                WRITES
            } else {
                READS
            }
        }
        // All of them come to be in the first.
        "pfmerge" => {
            if first {
                BOTH
            } else {
                READS
            }
        }
        "set" => {
            if gets(arguments) || compares(arguments) {
                BOTH
            } else {
                WRITES
            }
        }
        "delex" if arguments.len() <= 2 => WRITES,
        "append"
        | "del"
        | "expire"
        | "expireat"
        | "geoadd"
        | "hdel"
        | "hmset"
        | "hset"
        | "hsetnx"
        | "linsert"
        | "lpush"
        | "lpushx"
        | "lrem"
        | "lset"
        | "ltrim"
        | "mset"
        | "msetex"
        | "msetnx"
        | "persist"
        | "pfadd"
        | "pexpire"
        | "pexpireat"
        | "psetex"
        | "restore"
        | "rpush"
        | "rpushx"
        | "sadd"
        | "setex"
        | "setnx"
        | "setrange"
        | "srem"
        | "unlink"
        | "xack"
        | "xackdel"
        | "xadd"
        | "xdel"
        | "xdelex"
        | "xgroup|create"
        | "xgroup|createconsumer"
        | "xgroup|delconsumer"
        | "xgroup|destroy"
        | "xgroup|setid"
        | "xput"
        | "xsetid"
        | "xtake"
        | "xtrim"
        | "zadd"
        | "zrem"
        | "zremrangebylex"
        | "zremrangebyrank"
        | "zremrangebyscore" => WRITES,
        "exists" | "touch" | "type" | "strlen" | "llen" | "scard" | "xlen" | "zcard" | "hlen" | "hexists"
        | "hstrlen" | "sismember" | "watch" | "memory|usage" | "object|encoding" | "object|freq"
        | "object|idletime" | "object|refcount" => NOTHING,
        "eval_ro" | "evalsha_ro" | "fcall_ro" => READS,
        _ => {
            if row.kind == Kind::Write {
                BOTH
            } else {
                READS
            }
        }
    }
}

/// `SET ... GET`
fn gets(arguments: &[Bytes]) -> bool {
    arguments.iter().skip(3).any(|word| word.eq_ignore_ascii_case(b"get"))
}

/// `SET ... IFEQ` and its like, by which values can be guessed.
fn compares(arguments: &[Bytes]) -> bool {
    let words = ["ifeq", "ifne", "ifdeq", "ifdne"];
    arguments.iter().skip(3).any(|word| words.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
}

/// May the reply hold what keys do, which can be long? Few writes say more than what came of them.
pub fn tells_values(command: &Command, arguments: &[Bytes]) -> bool {
    match command.name {
        "bitfield" | "georadius" | "georadiusbymember" | "sort" | "blmove" | "blmpop" | "blpop" | "brpop"
        | "brpoplpush" | "bzmpop" | "bzpopmax" | "bzpopmin" | "eval" | "eval_ro" | "evalsha"
        | "evalsha_ro" | "fcall" | "fcall_ro" | "getdel" | "getex" | "getset" | "hgetdel" | "lmove"
        | "lmpop" | "lpop" | "rpop" | "rpoplpush" | "spop" | "xautoclaim" | "xclaim" | "xreadgroup"
        | "zmpop" | "zpopmax" | "zpopmin" => true,
        "set" => gets(arguments),
        _ => command.is_read(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(line: &str) -> Vec<Access> {
        let arguments: Vec<Bytes> =
            line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let command = Command::lookup(&arguments[0]).expect("it is a command");
        let keys = crate::route::keys_of(command, &arguments).expect("it has keys");
        (0..keys.len()).map(|nth| access(command, &arguments, nth)).collect()
    }

    #[test]
    fn what_is_told_is_read_and_what_changes_is_written() {
        assert_eq!(of("GET a"), [READS]);
        assert_eq!(of("MGET a b"), [READS, READS]);
        assert_eq!(of("MSET a 1 b 2"), [WRITES, WRITES]);
        assert_eq!(of("SET a 1"), [WRITES]);
        assert_eq!(of("SET get get"), [WRITES]);
        assert_eq!(of("SET a 1 NX get"), [BOTH]);
        assert_eq!(of("INCR a"), [BOTH]);
        assert_eq!(of("ZADD a INCR 1 b"), [WRITES]);
        assert_eq!(of("COPY a b"), [READS, WRITES]);
        assert_eq!(of("RENAME a b"), [BOTH, WRITES]);
        assert_eq!(of("LMOVE a b LEFT RIGHT"), [BOTH, WRITES]);
        assert_eq!(of("SINTERSTORE a b c"), [WRITES, READS, READS]);
        assert_eq!(of("ZUNIONSTORE a 2 b c"), [WRITES, READS, READS]);
        assert_eq!(of("SMISMEMBER a b"), [READS]);
        assert_eq!(of("SORT a GET STORE STORE b"), [READS, WRITES]);
        assert_eq!(of("GEORADIUS a 1 1 1 km COUNT 1 STOREDIST b"), [READS, WRITES]);
        assert_eq!(of("GEOSEARCHSTORE a b FROMMEMBER c BYRADIUS 1 km"), [WRITES, READS]);
        assert_eq!(of("PFMERGE a b c"), [BOTH, READS, READS]);
        assert_eq!(of("MSETEX 2 a 1 b 2 NX"), [WRITES, WRITES]);
        assert_eq!([of("DELEX a"), of("DELEX a IFEQ x"), of("DELIFEQ a x")].concat(), [WRITES, BOTH, BOTH]);
        assert_eq!(of("SET a 1 IFDNE x"), [BOTH]);
        assert_eq!(of("MEMORY USAGE a"), [NOTHING]);
        assert_eq!(of("OBJECT ENCODING a"), [NOTHING]);
        assert_eq!(of("EXISTS a b"), [NOTHING, NOTHING]);
    }

    #[test]
    fn writes_that_tell_values_are_known() {
        let tell = |line: &str| {
            let arguments: Vec<Bytes> =
                line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            tells_values(Command::lookup(&arguments[0]).expect("it is a command"), &arguments)
        };
        for line in
            ["GET a", "GETEX a EX 9", "GETSET a 1", "GETDEL a", "SET a 1 XX GET", "LPOP a 9", "SPOP a"]
        {
            assert!(tell(line), "{line}");
        }
        for line in ["SET a 1", "SET get get", "INCR a", "DEL a", "LPUSH a 1", "HSET a b c"] {
            assert!(!tell(line), "{line}");
        }
        // Of all that read what they change these tell a number, or nothing.
        let short = "copy decr decrby delifeq hincrby hincrbyfloat incr incrby incrbyfloat increx lput ltake pfmerge rename renamenx \
                     resolve setbit smove zincrby";
        for command in Command::all().iter().filter(|row| row.kind == Kind::Write && row.has_keys()) {
            let arguments = [Bytes::from(command.name)];
            let is_short = short.split(' ').any(|name| name == command.name);
            let reads = access(command, &arguments, 0).reads && !is_short;
            assert_eq!(tells_values(command, &arguments), reads, "{}", command.name);
        }
    }

    #[test]
    fn every_command_named_here_is_one() {
        // Of the names in `access`: one that is spelled wrongly would be taken for one that does both.
        for (line, expected) in
            [("APPEND a 1", WRITES), ("ZRANGESTORE a b 0 1", WRITES), ("PSETEX a 1 b", WRITES)]
        {
            assert_eq!(of(line)[0], expected, "{line}");
        }
    }
}
