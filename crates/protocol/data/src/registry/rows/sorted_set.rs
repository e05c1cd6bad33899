//! Sorted set commands.

use crate::commands::sorted_set;
use crate::registry::argument::*;
use crate::registry::{Argument as A, ArgumentKind, Command};

const MEMBERS: A = A::new("member", ArgumentKind::String).multiple();
const SORTBY: A = A::one_of("sortby", &[A::word("byscore", "BYSCORE"), A::word("bylex", "BYLEX")]).optional();
const LIMIT: A = A::block(
    "offset_count",
    &[A::new("offset", ArgumentKind::Integer), A::new("count", ArgumentKind::Integer)],
)
.token("LIMIT")
.optional();
const WITHSCORES: A = A::word("withscores", "WITHSCORES").optional();
const COUNT: A = A::new("count", ArgumentKind::Integer).optional();
const WHERE: A = A::one_of("where", &[A::word("min", "MIN"), A::word("max", "MAX")]);
const COUNT_OPTION: A = A::new("count", ArgumentKind::Integer).token("COUNT").optional();
const WEIGHT: A = A::new("weight", ArgumentKind::Integer).token("WEIGHTS").optional().multiple();
const AGGREGATE: A = A::one_of(
    "aggregate",
    &[A::word("sum", "SUM"), A::word("min", "MIN"), A::word("max", "MAX"), A::word("count", "COUNT")],
)
.token("AGGREGATE")
.optional();

pub(crate) const ROWS: &[Command] = &[
    Command::write("zadd", -4, sorted_set::zadd)
        .flags("write denyoom fast", "sortedset")
        .key()
        .docs(
            "1.2.0",
            "O(M*log(N)) with N members and M given",
            "Adds members to a sorted set, or changes their scores.",
        )
        .arguments(&[
            KEY,
            A::one_of("condition", &[A::word("nx", "NX"), A::word("xx", "XX")]).optional(),
            A::one_of("comparison", &[A::word("gt", "GT"), A::word("lt", "LT")]).optional(),
            A::word("change", "CH").optional(),
            A::word("increment", "INCR").optional(),
            A::block(
                "score_member",
                &[A::new("score", ArgumentKind::Double), A::new("member", ArgumentKind::String)],
            )
            .multiple(),
        ]),
    Command::write("zincrby", 4, sorted_set::zincrby)
        .flags("write denyoom fast", "sortedset")
        .key()
        .docs("1.2.0", "O(log(N)) with N members", "Increments a member's score.")
        .arguments(&[
            KEY,
            A::new("increment", ArgumentKind::Integer),
            A::new("member", ArgumentKind::String),
        ]),
    Command::write("zrem", -3, sorted_set::zrem)
        .flags("write fast", "sortedset")
        .key()
        .docs(
            "1.2.0",
            "O(M*log(N)) with N members and M given",
            "Removes members from a sorted set and returns the number removed.",
        )
        .arguments(&[KEY, MEMBERS]),
    Command::read("zscore", 3, sorted_set::zscore)
        .flags("readonly fast", "sortedset")
        .key()
        .docs("1.2.0", "O(1)", "Returns a member's score.")
        .arguments(&[KEY, A::new("member", ArgumentKind::String)]),
    Command::read("zmscore", -3, sorted_set::zmscore)
        .flags("readonly fast", "sortedset")
        .key()
        .docs("6.2.0", "O(N) with N members given", "Returns the scores of several members.")
        .arguments(&[KEY, MEMBERS]),
    Command::read("zcard", 2, sorted_set::zcard)
        .flags("readonly fast", "sortedset")
        .key()
        .docs("1.2.0", "O(1)", "Returns the number of members in a sorted set.")
        .arguments(&[KEY]),
    Command::read("zcount", 4, sorted_set::zcount)
        .flags("readonly fast", "sortedset")
        .key()
        .docs("2.0.0", "O(log(N)) with N members", "Counts the members in a score range.")
        .arguments(&[KEY, A::new("min", ArgumentKind::Double), A::new("max", ArgumentKind::Double)]),
    Command::read("zlexcount", 4, sorted_set::zlexcount)
        .flags("readonly fast", "sortedset")
        .key()
        .docs(
            "2.8.9",
            "O(log(N)) with N members",
            "Counts the members in a lexicographical range; all scores must be equal.",
        )
        .arguments(&[KEY, A::new("min", ArgumentKind::String), A::new("max", ArgumentKind::String)]),
    Command::read("zrank", -3, sorted_set::zrank)
        .flags("readonly fast", "sortedset")
        .key()
        .docs("2.0.0", "O(log(N)) with N members", "Returns a member's rank by ascending score.")
        .arguments(&[
            KEY,
            A::new("member", ArgumentKind::String),
            A::word("withscore", "WITHSCORE").optional(),
        ]),
    Command::read("zrevrank", -3, sorted_set::zrevrank)
        .flags("readonly fast", "sortedset")
        .key()
        .docs("2.0.0", "O(log(N)) with N members", "Returns a member's rank by descending score.")
        .arguments(&[
            KEY,
            A::new("member", ArgumentKind::String),
            A::word("withscore", "WITHSCORE").optional(),
        ]),
    Command::read("zrange", -4, sorted_set::zrange)
        .flags("readonly", "sortedset")
        .key()
        .docs(
            "1.2.0",
            "O(log(N)+M) with N members and M returned",
            "Returns the members in a rank, score or lexicographical range.",
        )
        .arguments(&[
            KEY,
            A::new("start", ArgumentKind::String),
            A::new("stop", ArgumentKind::String),
            SORTBY,
            A::word("rev", "REV").optional(),
            LIMIT,
            WITHSCORES,
        ]),
    Command::read("zrevrange", -4, sorted_set::zrevrange)
        .flags("readonly", "sortedset")
        .key()
        .docs(
            "1.2.0",
            "O(log(N)+M) with N members and M returned",
            "Returns the members in a rank range, highest score first.",
        )
        .arguments(&[
            KEY,
            A::new("start", ArgumentKind::Integer),
            A::new("stop", ArgumentKind::Integer),
            WITHSCORES,
        ]),
    Command::read("zrangebyscore", -4, sorted_set::zrangebyscore)
        .flags("readonly", "sortedset")
        .key()
        .docs("1.0.5", "O(log(N)+M) with N members and M returned", "Returns the members in a score range.")
        .arguments(&[
            KEY,
            A::new("min", ArgumentKind::Double),
            A::new("max", ArgumentKind::Double),
            WITHSCORES,
            LIMIT,
        ]),
    Command::read("zrevrangebyscore", -4, sorted_set::zrevrangebyscore)
        .flags("readonly", "sortedset")
        .key()
        .docs(
            "2.2.0",
            "O(log(N)+M) with N members and M returned",
            "Returns the members in a score range, highest score first.",
        )
        .arguments(&[
            KEY,
            A::new("max", ArgumentKind::Double),
            A::new("min", ArgumentKind::Double),
            WITHSCORES,
            LIMIT,
        ]),
    Command::read("zrangebylex", -4, sorted_set::zrangebylex)
        .flags("readonly", "sortedset")
        .key()
        .docs(
            "2.8.9",
            "O(log(N)+M) with N members and M returned",
            "Returns the members in a lexicographical range; all scores must be equal.",
        )
        .arguments(&[KEY, A::new("min", ArgumentKind::String), A::new("max", ArgumentKind::String), LIMIT]),
    Command::read("zrevrangebylex", -4, sorted_set::zrevrangebylex)
        .flags("readonly", "sortedset")
        .key()
        .docs(
            "2.8.9",
            "O(log(N)+M) with N members and M returned",
            "Returns the members in a lexicographical range in reverse; all scores must be equal.",
        )
        .arguments(&[KEY, A::new("max", ArgumentKind::String), A::new("min", ArgumentKind::String), LIMIT]),
    Command::write("zrangestore", -5, sorted_set::zrangestore)
        .flags("write denyoom", "sortedset")
        .keys(1, 2, 1)
        .docs(
            "6.2.0",
            "O(log(N)+M) with N members and M stored",
            "Stores the members in a rank, score or lexicographical range in a key.",
        )
        .arguments(&[
            A::new("dst", ArgumentKind::Key),
            A::new("src", ArgumentKind::Key),
            A::new("min", ArgumentKind::String),
            A::new("max", ArgumentKind::String),
            SORTBY,
            A::word("rev", "REV").optional(),
            LIMIT,
        ]),
    Command::write("zremrangebyrank", 4, sorted_set::zremrangebyrank)
        .flags("write", "sortedset")
        .key()
        .docs(
            "2.0.0",
            "O(log(N)+M*log(N)) with N members and M removed",
            "Removes the members in a rank range.",
        )
        .arguments(&[KEY, A::new("start", ArgumentKind::Integer), A::new("stop", ArgumentKind::Integer)]),
    Command::write("zremrangebyscore", 4, sorted_set::zremrangebyscore)
        .flags("write", "sortedset")
        .key()
        .docs(
            "1.2.0",
            "O(log(N)+M*log(N)) with N members and M removed",
            "Removes the members in a score range.",
        )
        .arguments(&[KEY, A::new("min", ArgumentKind::Double), A::new("max", ArgumentKind::Double)]),
    Command::write("zremrangebylex", 4, sorted_set::zremrangebylex)
        .flags("write", "sortedset")
        .key()
        .docs(
            "2.8.9",
            "O(log(N)+M*log(N)) with N members and M removed",
            "Removes the members in a lexicographical range; all scores must be equal.",
        )
        .arguments(&[KEY, A::new("min", ArgumentKind::String), A::new("max", ArgumentKind::String)]),
    Command::write("zpopmin", -2, sorted_set::zpopmin)
        .flags("write fast", "sortedset")
        .key()
        .docs("5.0.0", "O(M*log(N)) with N members and M popped", "Pops the members with the lowest scores.")
        .arguments(&[KEY, COUNT]),
    Command::write("zpopmax", -2, sorted_set::zpopmax)
        .flags("write fast", "sortedset")
        .key()
        .docs("5.0.0", "O(M*log(N)) with N members and M popped", "Pops the members with the highest scores.")
        .arguments(&[KEY, COUNT]),
    Command::write("zmpop", -4, sorted_set::zmpop)
        .flags("write movablekeys", "sortedset")
        .numkeys(1)
        .docs(
            "7.0.0",
            "O(K+M*log(N)) with K keys, N members and M popped",
            "Pops members from the first non-empty sorted set.",
        )
        .arguments(&[A::new("numkeys", ArgumentKind::Integer), KEY.multiple(), WHERE, COUNT_OPTION]),
    Command::write("bzpopmin", -3, sorted_set::bzpopmin)
        .flags("write blocking fast", "blocking sortedset")
        .keys(1, -2, 1)
        .docs(
            "5.0.0",
            "O(K+log(N)) with K keys and N members",
            "Pops the lowest-scoring member of the first non-empty sorted set; blocks if all are empty.",
        )
        .arguments(&[KEY.multiple(), A::new("timeout", ArgumentKind::Double)]),
    Command::write("bzpopmax", -3, sorted_set::bzpopmax)
        .flags("write blocking fast", "blocking sortedset")
        .keys(1, -2, 1)
        .docs(
            "5.0.0",
            "O(K+log(N)) with K keys and N members",
            "Pops the highest-scoring member of the first non-empty sorted set; blocks if all are empty.",
        )
        .arguments(&[KEY.multiple(), A::new("timeout", ArgumentKind::Double)]),
    Command::write("bzmpop", -5, sorted_set::bzmpop)
        .flags("write blocking movablekeys", "blocking sortedset")
        .numkeys(2)
        .docs(
            "7.0.0",
            "O(K+M*log(N)) with K keys, N members and M popped",
            "Pops members from the first non-empty sorted set; blocks if all are empty.",
        )
        .arguments(&[
            A::new("timeout", ArgumentKind::Double),
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
            WHERE,
            COUNT_OPTION,
        ]),
    Command::read("zrandmember", -2, sorted_set::zrandmember)
        .flags("readonly", "sortedset")
        .key()
        .docs("6.2.0", "O(N) with N members returned", "Returns random members of a sorted set.")
        .arguments(&[
            KEY,
            A::block(
                "options",
                &[A::new("count", ArgumentKind::Integer), A::word("withscores", "WITHSCORES").optional()],
            )
            .optional(),
        ]),
    Command::read("zunion", -3, sorted_set::zunion)
        .flags("readonly movablekeys", "sortedset")
        .numkeys(1)
        .docs("6.2.0", "O(N*log(N)) with N members in total", "Returns the union of several sorted sets.")
        .arguments(&[
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
            WEIGHT,
            AGGREGATE,
            WITHSCORES,
        ]),
    Command::read("zinter", -3, sorted_set::zinter)
        .flags("readonly movablekeys", "sortedset")
        .numkeys(1)
        .docs(
            "6.2.0",
            "O(N*log(N)) with N members in total",
            "Returns the intersection of several sorted sets.",
        )
        .arguments(&[
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
            WEIGHT,
            AGGREGATE,
            WITHSCORES,
        ]),
    Command::read("zdiff", -3, sorted_set::zdiff)
        .flags("readonly movablekeys", "sortedset")
        .numkeys(1)
        .docs(
            "6.2.0",
            "O(N*log(N)) with N members in total",
            "Returns the difference between the first sorted set and the others.",
        )
        .arguments(&[A::new("numkeys", ArgumentKind::Integer), KEY.multiple(), WITHSCORES]),
    Command::write("zunionstore", -4, sorted_set::zunionstore)
        .flags("write denyoom movablekeys", "sortedset")
        .key()
        .numkeys(2)
        .docs(
            "2.0.0",
            "O(N*log(N)) with N members in total",
            "Stores the union of several sorted sets in a key.",
        )
        .arguments(&[
            A::new("destination", ArgumentKind::Key),
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
            WEIGHT,
            AGGREGATE,
        ]),
    Command::write("zinterstore", -4, sorted_set::zinterstore)
        .flags("write denyoom movablekeys", "sortedset")
        .key()
        .numkeys(2)
        .docs(
            "2.0.0",
            "O(N*log(N)) with N members in total",
            "Stores the intersection of several sorted sets in a key.",
        )
        .arguments(&[
            A::new("destination", ArgumentKind::Key),
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
            WEIGHT,
            AGGREGATE,
        ]),
    Command::write("zdiffstore", -4, sorted_set::zdiffstore)
        .flags("write denyoom movablekeys", "sortedset")
        .key()
        .numkeys(2)
        .docs(
            "6.2.0",
            "O(N*log(N)) with N members in total",
            "Stores the difference between the first sorted set and the others in a key.",
        )
        .arguments(&[
            A::new("destination", ArgumentKind::Key),
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
        ]),
    Command::read("zintercard", -3, sorted_set::zintercard)
        .flags("readonly movablekeys", "sortedset")
        .numkeys(1)
        .docs(
            "7.0.0",
            "O(N*log(N)) with N members in total",
            "Returns the size of the intersection of several sorted sets.",
        )
        .arguments(&[
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
            A::new("limit", ArgumentKind::Integer).token("LIMIT").optional(),
        ]),
    Command::read("zscan", -3, sorted_set::zscan)
        .flags("readonly", "sortedset")
        .key()
        .docs(
            "2.8.0",
            "O(N) with N members returned",
            "Iterates incrementally over the members of a sorted set.",
        )
        .arguments(&[
            KEY,
            A::new("cursor", ArgumentKind::Integer),
            A::new("pattern", ArgumentKind::Pattern).token("MATCH").optional(),
            COUNT_OPTION,
            A::word("noscores", "NOSCORES").optional(),
        ]),
];
