//! Error replies. Those that Redis 7 also has are copied verbatim, because clients match on them.
//! [`Malformed`] is the error of the crate's decoders.

use consort_resp::Value;
pub use consort_types::Malformed;

pub(crate) const WRONG_TYPE: Value =
    text("WRONGTYPE Operation against a key holding the wrong kind of value");
pub(crate) const SYNTAX: Value = text("ERR syntax error");
pub(crate) const NOT_INTEGER: Value = text("ERR value is not an integer or out of range");
pub(crate) const NOT_FLOAT: Value = text("ERR value is not a valid float");
pub(crate) const OVERFLOW: Value = text("ERR increment or decrement would overflow");
pub(crate) const DECREMENT_OVERFLOW: Value = text("ERR decrement would overflow");
pub(crate) const NAN_OR_INFINITY: Value = text("ERR increment would produce NaN or Infinity");
pub(crate) const TOO_LONG: Value = text("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
pub(crate) const OFFSET_RANGE: Value = text("ERR offset is out of range");
pub(crate) const BIT_OFFSET: Value = text("ERR bit offset is not an integer or out of range");
pub(crate) const BIT_VALUE: Value = text("ERR bit is not an integer or out of range");
pub(crate) const BIT_ARGUMENT: Value = text("ERR The bit argument must be 1 or 0.");
pub(crate) const BITFIELD_TYPE: Value =
    text("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.");
pub(crate) const BITFIELD_OVERFLOW: Value = text("ERR Invalid OVERFLOW type specified");
pub(crate) const BITFIELD_RO: Value = text("ERR BITFIELD_RO only supports the GET subcommand");
pub(crate) const MIGRATE_KEY_AND_KEYS: Value =
    text("ERR When using MIGRATE KEYS option, the key argument must be set to the empty string");
pub(crate) const BITOP_NOT: Value = text("ERR BITOP NOT must be called with a single source key.");
pub(crate) const FIELDS_MISSING: Value =
    text("ERR Mandatory argument FIELDS is missing or not at the right position");
pub(crate) const FIELDS_POSITIVE: Value = text("ERR Number of fields must be a positive integer");
pub(crate) const FIELDS_COUNT: Value =
    text("ERR The `numfields` parameter must match the number of arguments");
pub(crate) const FIELDS_ABOVE_ZERO: Value = text("ERR Parameter `numFields` should be greater than 0");
pub(crate) const FIELDS_INVALID: Value = text("ERR invalid number of fields");
pub(crate) const NEGATIVE_FIELD_EXPIRY: Value = text("ERR invalid expire time, must be >= 0");
pub(crate) const NO_SCORES: Value = text("ERR NOSCORES option can only be used in ZSCAN");
pub(crate) const NO_VALUES: Value = text("ERR NOVALUES option can only be used in HSCAN");
pub(crate) const HASH_NOT_INTEGER: Value = text("ERR hash value is not an integer");
pub(crate) const HASH_NOT_FLOAT: Value = text("ERR hash value is not a float");
pub(crate) const OUT_OF_RANGE: Value = text("ERR value is out of range");
pub(crate) const LONG_RANGE: Value =
    text("ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807");
pub(crate) const NOT_A_POSITION: Value =
    text("ERR a position has at least 16 hexadecimal digits, as listed by KEYSPACE LOST");
pub(crate) const PAYLOAD_TOO_LARGE: Value =
    text("ERR a collection is limited to 512MB in RESTORE, nothing was written");
pub(crate) const COPY_TOO_LARGE: Value = text(
    "ERR the write takes more than one log entry, nothing was done: copy the collection's elements in batches",
);
pub(crate) const TOO_MANY_STEPS: Value =
    text("ERR the calls across groups take more than 512MB, nothing was done: do less work per call");
pub(crate) const TOO_LARGE_TO_SEND: Value = text(
    "ERR a value is larger than 512MB and cannot be copied across groups, nothing was done: use a hash tag",
);
pub(crate) const FEED_STREAM: Value = text(
    "ERR the key is the stream of a change feed, and can only be read, consumed and trimmed until the feed is stopped",
);
pub(crate) const INVALID_SELECTOR: Value = text("ERR a selector is hexadecimal, as listed by KEYSPACE LOST");
pub const REPLY_TOO_LARGE: Value = text(
    "ERR the reply would hold more than 512MB or exceed maxmemory-clients, nothing was done: ask for less at once",
);
/// The result of [`prepare_run`](crate::prepare_run) if its commands must run one by one.
pub const UNFIT_FOR_RUN: Value = text("TRYAGAIN a script must run by itself, nothing was done");
pub(crate) const NO_ROOM_FOR_REPLY: Value =
    text("TRYAGAIN unsent replies fill maxmemory-clients on the serving node, nothing was done");
/// Not `TRYAGAIN` or `LOADING`, after which a connection may be closed and its whole pipeline sent again.
pub const BEING_RESTORED: Value = text(
    "BUSY the key is being restored, nothing was done: if the restore was interrupted, run it again or DEL the key",
);
pub(crate) const TOO_MANY_REPEATS: Value =
    text("ERR the command would process the same data too many times, nothing was done");
pub(crate) const INFINITE_INCREMENT: Value = text("ERR value is NaN or Infinity");
pub(crate) const COMMAND_TOO_LARGE: Value =
    text("ERR the command would change more than 512MB, nothing was done: split it into smaller commands");
pub(crate) const UNDECODABLE_MUTATION: Value = text(
    "ERR the command produced a mutation that replicas cannot decode, nothing was done: this is a bug in \
     Consort, please report the command",
);
pub(crate) const CHANGES_TOO_LARGE: Value = text(
    "ERR the transaction would change more than 2GB, nothing was done: split it into smaller \
         transactions",
);
pub(crate) const SCRIPT_TOO_LARGE: Value =
    text("ERR the script would change more than 512MB, nothing was done: change less data per call");
pub(crate) const TOO_LARGE_TO_MERGE: Value = text(
    "ERR increment would overflow: in merged keyspaces numbers and sums must stay below 10^21, nothing was \
     done",
);
pub(crate) const NO_MERGED_STREAMS: Value = text(
    "ERR streams are not supported in multi-primary and leaderless keyspaces, whose replicas would assign \
     duplicate ids and deliver entries twice: use a raft or primary-replica keyspace",
);
pub(crate) const STREAM_ID: Value = text("ERR Invalid stream ID specified as stream command argument");
pub(crate) const ID_ZERO: Value = text("ERR The ID specified in XADD must be greater than 0-0");
pub(crate) const ID_TOO_SMALL: Value =
    text("ERR The ID specified in XADD is equal or smaller than the target stream top item");
pub(crate) const IDS_EXHAUSTED: Value =
    text("ERR The stream has exhausted the last possible ID, unable to add more items");
pub(crate) const START_ID: Value = text("ERR invalid start ID for the interval");
pub(crate) const END_ID: Value = text("ERR invalid end ID for the interval");
pub(crate) const TRIM_MAXLEN: Value = text("ERR The MAXLEN argument must be >= 0.");
pub(crate) const TRIM_LIMIT: Value = text("ERR The LIMIT argument must be >= 0.");
pub(crate) const TRIM_TWICE: Value =
    text("ERR syntax error, MAXLEN and MINID options at the same time are not compatible");
pub(crate) const TRIM_MISSING: Value =
    text("ERR syntax error, XTRIM must be called with a trimming strategy");
pub(crate) const LIMIT_ALONE: Value =
    text("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy");
pub(crate) const LIMIT_EXACT: Value =
    text("ERR syntax error, LIMIT cannot be used without the special ~ option");
pub(crate) const SETID_TOP: Value =
    text("ERR The ID specified in XSETID is smaller than the target stream top item");
pub(crate) const SETID_DELETED: Value =
    text("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
pub(crate) const SETID_BELOW_DELETED: Value =
    text("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id");
pub(crate) const IDMP_TWICE: Value = text("ERR syntax error, IDMP/IDMPAUTO specified multiple times");
pub(crate) const IDMP_EXPLICIT_ID: Value =
    text("ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs");
pub(crate) const SETID_ADDED: Value = text("ERR entries_added must be positive");
pub(crate) const SETID_LENGTH: Value =
    text("ERR The entries_added specified in XSETID is smaller than the target stream length");
pub(crate) const INVALID_STREAM_ELEMENT: Value =
    text("ERR invalid stream element: XPUT takes elements as listed by KEYSPACE LOST");
pub(crate) const ENTRIESREAD: Value = text("ERR value for ENTRIESREAD must be positive or -1");
pub(crate) const BUSY_GROUP: Value = text("BUSYGROUP Consumer Group name already exists");
pub(crate) const GROUP_NEEDS_KEY: Value = text(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
);
pub(crate) const GROUP_MISSING: Value = text("ERR Missing GROUP option for XREADGROUP");
pub(crate) const CLAIM_FOR_XREAD: Value =
    text("ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.");
pub(crate) const CLAIM_NOT_INTEGER: Value = text("ERR min-idle-time is not an integer or out of range");
pub(crate) const CLAIM_NEGATIVE: Value = text("ERR min-idle-time must be a positive integer");
pub(crate) const GROUP_FOR_XREAD: Value =
    text("ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.");
pub(crate) const NOACK_FOR_XREAD: Value =
    text("ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.");
pub(crate) const LAST_FOR_GROUP: Value = text(
    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
);
pub(crate) const LATEST_FOR_GROUP: Value = text(
    "ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The + ID would just return an empty result set.",
);
pub(crate) const NEW_WITHOUT_GROUP: Value = text(
    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
);
pub(crate) const NUMIDS_POSITIVE: Value = text("ERR Number of IDs must be a positive integer");
pub(crate) const NUMIDS_DIFFER: Value = text("ERR The `numids` parameter must match the number of arguments");
pub(crate) const BLOCK_NOT_INTEGER: Value = text("ERR timeout is not an integer or out of range");
pub(crate) const COUNT_ABOVE_ZERO: Value = text("ERR COUNT must be > 0");
pub(crate) const MUST_BE_POSITIVE: Value = text("ERR value is out of range, must be positive");
pub(crate) const INDEX_RANGE: Value = text("ERR index out of range");
pub(crate) const NUMKEYS_POSITIVE: Value = text("ERR numkeys should be greater than 0");
pub(crate) const TOO_MANY_KEYS: Value = text("ERR Number of keys can't be greater than number of args");
pub(crate) const LIMIT_NEGATIVE: Value = text("ERR LIMIT can't be negative");
pub(crate) const COUNT_POSITIVE: Value = text("ERR count should be greater than 0");
pub(crate) const COUNT_NEGATIVE: Value = text("ERR COUNT can't be negative");
pub(crate) const MAXLEN_NEGATIVE: Value = text("ERR MAXLEN can't be negative");
pub(crate) const RANK_ZERO: Value = text(
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
);
pub(crate) const TIMEOUT_NOT_FLOAT: Value = text("ERR timeout is not a float or out of range");
pub(crate) const TIMEOUT_NEGATIVE: Value = text("ERR timeout is negative");
pub(crate) const TIMEOUT_RANGE: Value = text("ERR timeout is out of range");
pub(crate) const MIN_MAX_NOT_FLOAT: Value = text("ERR min or max is not a float");
pub(crate) const MIN_MAX_NOT_LEX: Value = text("ERR min or max not valid string range item");
pub(crate) const SCORE_NAN: Value = text("ERR resulting score is not a number (NaN)");
pub(crate) const WEIGHT_NOT_FLOAT: Value = text("ERR weight value is not a float");
pub(crate) const NO_SUCH_KEY: Value = text("ERR no such key");
pub(crate) const SAME_OBJECT: Value = text("ERR source and destination objects are the same");
pub(crate) const DB_RANGE: Value = text("ERR DB index is out of range");
pub(crate) const INT_RANGE: Value =
    text("ERR value is out of range, value must between -2147483648 and 2147483647");
pub(crate) const INVALID_CURSOR: Value = text("ERR invalid cursor");
/// The Redis message, followed by a hint.
pub const CROSS_SLOT: Value = text(
    "CROSSSLOT Keys in request don't hash to the same slot; a hash tag in them, as in '{user:7}:name', or a keyspace with GROUPS 1 keeps keys together",
);
/// For `SORT ... BY` and `GET`, whose keys are not known in advance.
pub const SORT_CROSS_SLOT: Value = text(
    "CROSSSLOT BY and GET of SORT need keys in the same slot as the sorted key: begin the patterns with \
     its hash tag, as in '{tag}weight_*', or use a keyspace with GROUPS 1",
);
pub(crate) const SORT_NOT_FLOAT: Value = text("ERR One or more scores can't be converted into double");
pub(crate) const LCS_TYPE: Value = text("ERR The specified keys must contain string values");
pub(crate) const LCS_BOTH: Value = text("ERR If you want both the length and indexes, please just use IDX.");
pub(crate) const LCS_TOO_LONG: Value =
    text("ERR the strings are too long for LCS: the product of their lengths is limited to 512 million");
pub(crate) const COMPARISON: Value = text("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
pub(crate) const COMPARISON_TYPE: Value =
    text("ERR Key should be of string type if conditions are specified");
pub(crate) const DIGEST_DIGITS: Value = text("ERR must be exactly 16 hexadecimal characters");
pub(crate) const NUMKEYS_INVALID: Value = text("ERR invalid numkeys value");
pub(crate) const NUMBER_OF_PAIRS: Value = text("ERR wrong number of key-value pairs");
pub(crate) const ENX_ALONE: Value = text("ERR ENX flag requires an expiration");
pub(crate) const BOUNDS: Value = text("ERR LBOUND can't be greater than UBOUND");
pub(crate) const INCREMENT_INTEGER: Value = text("ERR Increment is not an integer or out of range");
pub(crate) const INCREMENT_FLOAT: Value = text("ERR Increment is not a valid float");
pub(crate) const INCREMENT_INFINITE: Value = text("ERR BYFLOAT increment cannot be Infinity");
pub(crate) const BUSY_KEY: Value = text("BUSYKEY Target key name already exists.");
pub(crate) const NEGATIVE_TTL: Value = text("ERR Invalid TTL value, must be >= 0");
pub(crate) const NEGATIVE_IDLETIME: Value = text("ERR Invalid IDLETIME value, must be >= 0");
pub(crate) const FREQUENCY_RANGE: Value = text("ERR Invalid FREQ value, must be >= 0 and <= 255");
pub(crate) const DUMP_CHECKSUM: Value = text("ERR DUMP payload version or checksum are wrong");
pub(crate) const DUMP_FORMAT: Value = text("ERR Bad data format");
pub(crate) const NOT_A_HYPERLOGLOG: Value = text("WRONGTYPE Key is not a valid HyperLogLog string value.");
pub(crate) const CORRUPT_HYPERLOGLOG: Value = text("INVALIDOBJ Corrupted HLL object detected");
pub(crate) const UNIT: Value = text("ERR unsupported unit provided. please use M, KM, FT, MI");
pub(crate) const NO_SUCH_MEMBER: Value = text("ERR could not decode requested zset member");
pub(crate) const NEED_RADIUS: Value = text("ERR need numeric radius");
pub(crate) const NEED_WIDTH: Value = text("ERR need numeric width");
pub(crate) const NEED_HEIGHT: Value = text("ERR need numeric height");
pub(crate) const NEGATIVE_RADIUS: Value = text("ERR radius cannot be negative");
pub(crate) const INVALID_VERTICES: Value = text("ERR invalid number of vertices");
pub(crate) const TOO_FEW_VERTICES: Value = text("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices");
pub(crate) const TOO_MANY_VERTICES: Value = text("ERR GEOSEARCH BYPOLYGON may have at most 10000 vertices");
pub(crate) const NEGATIVE_BOX: Value = text("ERR height or width cannot be negative");
pub(crate) const GEO_COUNT: Value = text("ERR COUNT must be > 0");
pub(crate) const ANY_WITHOUT_COUNT: Value = text("ERR the ANY argument requires COUNT argument");
pub(crate) const GEOSEARCHSTORE_WITH_EXTRAS: Value =
    text("ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options");
pub(crate) const GEORADIUS_STORE_WITH_EXTRAS: Value =
    text("ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options");
pub(crate) const NO_KEYS: Value = text("ERR The command has no key arguments");

const fn text(text: &'static str) -> Value {
    Value::Error(std::borrow::Cow::Borrowed(text))
}

pub(crate) fn invalid_expire_time(command: &str) -> Value {
    Value::error(format!("ERR invalid expire time in '{command}' command"))
}

pub(crate) fn wrong_arity(command: &str) -> Value {
    Value::error(format!("ERR wrong number of arguments for '{command}' command"))
}

pub fn unknown_subcommand(subcommand: &[u8], container: &str) -> Value {
    let (shown, container) = (sanitized(subcommand), container.to_ascii_uppercase());
    Value::error(format!("ERR unknown subcommand '{shown}'. Try {container} HELP."))
}

pub(crate) fn wrong_options(subcommand: &[u8], container: &str) -> Value {
    let (problem, shown) = ("unknown subcommand or wrong number of arguments for", sanitized(subcommand));
    Value::error(format!("ERR {problem} '{shown}'. Try {container} HELP."))
}

pub(crate) fn unbalanced_streams(command: &str) -> Value {
    let special = if command == "xreadgroup" { '>' } else { '$' };
    let end = format!("list of streams: for each stream key an ID or '{special}' must be specified.");
    Value::error(format!("ERR Unbalanced '{command}' {end}"))
}

pub(crate) fn invalid_claim_argument(option: &str, command: &str) -> Value {
    Value::error(format!("ERR Invalid {option} argument for {}", command.to_ascii_uppercase()))
}

pub(crate) fn unknown_claim_option(option: &[u8]) -> Value {
    Value::error(format!("ERR Unrecognized XCLAIM option '{}'", sanitized(option)))
}

pub(crate) fn unknown_argument(argument: &[u8]) -> Value {
    Value::error(format!("ERR unknown argument: {}", sanitized(argument)))
}

pub(crate) fn unsupported_option(option: &[u8]) -> Value {
    Value::error(format!("ERR Unsupported option {}", sanitized(option)))
}

/// Truncates client input, cuts it at the first NUL as Redis does, and removes line breaks.
pub(crate) fn sanitized(bytes: &[u8]) -> String {
    let cut = &bytes[..bytes.len().min(128)];
    let cut = cut.split(|&byte| byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(cut).replace(['\r', '\n'], " ")
}

/// Redis' exact text, because scripts compare it.
pub const OUT_OF_MEMORY: Value =
    Value::Error(std::borrow::Cow::Borrowed("OOM command not allowed when used memory > 'maxmemory'."));
