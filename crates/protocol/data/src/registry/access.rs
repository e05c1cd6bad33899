//! A command's access to each of its keys, for ACL key permissions.

use bytes::Bytes;

use super::{Command, Kind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// The value is returned or copied to another key.
    pub reads: bool,
    pub writes: bool,
}

/// Any permission on a key allows querying its existence and size.
const NOTHING: Access = Access { reads: false, writes: false };
pub(super) const READS: Access = Access { reads: true, writes: false };
pub(super) const WRITES: Access = Access { reads: false, writes: true };
pub(super) const BOTH: Access = Access { reads: true, writes: true };

/// `nth` counts from 0. As in Redis 7, a command that only reports how much it changed is write-only.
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
        // All keys are merged into the first.
        "pfmerge" => {
            if first {
                BOTH
            } else {
                READS
            }
        }
        "set" => {
            if has_get_option(arguments) || has_comparison(arguments) {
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
        | "hexpire"
        | "hexpireat"
        | "hmset"
        | "hpersist"
        | "hpexpire"
        | "hpexpireat"
        | "hset"
        | "hsetex"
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
        | "restore-asking"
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
        | "xcfgset"
        | "xdel"
        | "xdelex"
        | "xgroup|create"
        | "xgroup|createconsumer"
        | "xgroup|delconsumer"
        | "xgroup|destroy"
        | "xgroup|setid"
        | "xnack"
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
        "migrate" => BOTH,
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

fn has_get_option(arguments: &[Bytes]) -> bool {
    arguments.iter().skip(3).any(|word| word.eq_ignore_ascii_case(b"get"))
}

/// `SET ... IFEQ` and similar conditions, which allow guessing the value.
fn has_comparison(arguments: &[Bytes]) -> bool {
    let words = ["ifeq", "ifne", "ifdeq", "ifdne"];
    arguments.iter().skip(3).any(|word| words.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
}

/// Whether the reply may contain stored values, and so be large. Most writes only report their outcome.
pub fn returns_values(command: &Command, arguments: &[Bytes]) -> bool {
    match command.name {
        "bitfield" | "georadius" | "georadiusbymember" | "sort" | "blmove" | "blmpop" | "blpop" | "brpop"
        | "brpoplpush" | "bzmpop" | "bzpopmax" | "bzpopmin" | "eval" | "eval_ro" | "evalsha"
        | "evalsha_ro" | "fcall" | "fcall_ro" | "getdel" | "getex" | "getset" | "hgetdel" | "hgetex"
        | "lmove" | "lmpop" | "lpop" | "rpop" | "rpoplpush" | "spop" | "xautoclaim" | "xclaim"
        | "xreadgroup" | "zmpop" | "zpopmax" | "zpopmin" => true,
        "set" => has_get_option(arguments),
        _ => command.is_read(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accesses(line: &str) -> Vec<Access> {
        let arguments: Vec<Bytes> =
            line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let command = Command::lookup(&arguments[0]).expect("a known command");
        let keys = crate::route::keys_of(command, &arguments).expect("the command has keys");
        (0..keys.len()).map(|nth| access(command, &arguments, nth)).collect()
    }

    #[test]
    fn access_matches_reads_and_writes() {
        assert_eq!(accesses("GET a"), [READS]);
        assert_eq!(accesses("MGET a b"), [READS, READS]);
        assert_eq!(accesses("MSET a 1 b 2"), [WRITES, WRITES]);
        assert_eq!(accesses("SET a 1"), [WRITES]);
        assert_eq!(accesses("SET get get"), [WRITES]);
        assert_eq!(accesses("SET a 1 NX get"), [BOTH]);
        assert_eq!(accesses("INCR a"), [BOTH]);
        assert_eq!(accesses("ZADD a INCR 1 b"), [WRITES]);
        assert_eq!(accesses("COPY a b"), [READS, WRITES]);
        assert_eq!(accesses("RENAME a b"), [BOTH, WRITES]);
        assert_eq!(accesses("LMOVE a b LEFT RIGHT"), [BOTH, WRITES]);
        assert_eq!(accesses("SINTERSTORE a b c"), [WRITES, READS, READS]);
        assert_eq!(accesses("ZUNIONSTORE a 2 b c"), [WRITES, READS, READS]);
        assert_eq!(accesses("SMISMEMBER a b"), [READS]);
        assert_eq!(accesses("SORT a GET STORE STORE b"), [READS, WRITES]);
        assert_eq!(accesses("GEORADIUS a 1 1 1 km COUNT 1 STOREDIST b"), [READS, WRITES]);
        assert_eq!(accesses("GEOSEARCHSTORE a b FROMMEMBER c BYRADIUS 1 km"), [WRITES, READS]);
        assert_eq!(accesses("PFMERGE a b c"), [BOTH, READS, READS]);
        assert_eq!(accesses("MSETEX 2 a 1 b 2 NX"), [WRITES, WRITES]);
        assert_eq!(
            [accesses("DELEX a"), accesses("DELEX a IFEQ x"), accesses("DELIFEQ a x")].concat(),
            [WRITES, BOTH, BOTH]
        );
        assert_eq!(accesses("SET a 1 IFDNE x"), [BOTH]);
        assert_eq!(accesses("MIGRATE host 1  0 0 AUTH KEYS KEYS a b"), [BOTH, BOTH]);
        assert_eq!(accesses("MEMORY USAGE a"), [NOTHING]);
        assert_eq!(accesses("OBJECT ENCODING a"), [NOTHING]);
        assert_eq!(accesses("EXISTS a b"), [NOTHING, NOTHING]);
    }

    #[test]
    fn writes_that_return_values_are_listed() {
        let returns = |line: &str| {
            let arguments: Vec<Bytes> =
                line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            returns_values(Command::lookup(&arguments[0]).expect("a known command"), &arguments)
        };
        for line in
            ["GET a", "GETEX a EX 9", "GETSET a 1", "GETDEL a", "SET a 1 XX GET", "LPOP a 9", "SPOP a"]
        {
            assert!(returns(line), "{line}");
        }
        for line in ["SET a 1", "SET get get", "INCR a", "DEL a", "LPUSH a 1", "HSET a b c"] {
            assert!(!returns(line), "{line}");
        }
        // These read the key that they change, but return only a number or a status.
        let short = "copy decr decrby delifeq hincrby hincrbyfloat incr incrby incrbyfloat increx lput ltake pfmerge rename renamenx \
                     move resolve setbit smove takeselected zincrby";
        for command in Command::all().iter().filter(|row| row.kind == Kind::Write && row.has_keys()) {
            let arguments = [Bytes::from(command.name)];
            let is_short = short.split(' ').any(|name| name == command.name);
            let reads = access(command, &arguments, 0).reads && !is_short;
            assert_eq!(returns_values(command, &arguments), reads, "{}", command.name);
        }
    }

    #[test]
    fn write_only_commands_are_recognized() {
        // A name misspelled in `access` would default to both reading and writing.
        for (line, expected) in
            [("APPEND a 1", WRITES), ("ZRANGESTORE a b 0 1", WRITES), ("PSETEX a 1 b", WRITES)]
        {
            assert_eq!(accesses(line)[0], expected, "{line}");
        }
    }
}
