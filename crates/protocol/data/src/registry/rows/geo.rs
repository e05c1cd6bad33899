//! Geospatial commands.

use crate::commands::geo;
use crate::registry::argument::*;
use crate::registry::{Argument as A, ArgumentKind, Command};

const LONGITUDE: A = A::new("longitude", ArgumentKind::Double);
const LATITUDE: A = A::new("latitude", ArgumentKind::Double);
const MEMBER: A = A::new("member", ArgumentKind::String);
const MEMBERS: A = MEMBER.optional().multiple();
const UNIT: A =
    A::one_of("unit", &[A::word("m", "M"), A::word("km", "KM"), A::word("ft", "FT"), A::word("mi", "MI")]);
const FROM: A = A::one_of(
    "from",
    &[MEMBER.token("FROMMEMBER"), A::block("fromlonlat", &[LONGITUDE, LATITUDE]).token("FROMLONLAT")],
)
.optional();
const BY: A = A::one_of(
    "by",
    &[
        A::block("circle", &[A::new("radius", ArgumentKind::Double).token("BYRADIUS"), UNIT]),
        A::block(
            "box",
            &[
                A::new("width", ArgumentKind::Double).token("BYBOX"),
                A::new("height", ArgumentKind::Double),
                UNIT,
            ],
        ),
        A::block(
            "polygon",
            &[
                A::new("num-vertices", ArgumentKind::Integer).token("BYPOLYGON"),
                A::block("vertices", &[LONGITUDE, LATITUDE]).multiple(),
            ],
        ),
    ],
);
const RADIUS: A = A::new("radius", ArgumentKind::Double);
const ORDER: A = A::one_of("order", &[A::word("asc", "ASC"), A::word("desc", "DESC")]).optional();
const COUNT: A = A::block(
    "count-block",
    &[A::new("count", ArgumentKind::Integer).token("COUNT"), A::word("any", "ANY").optional()],
)
.optional();
const WITHCOORD: A = A::word("withcoord", "WITHCOORD").optional();
const WITHDIST: A = A::word("withdist", "WITHDIST").optional();
const WITHHASH: A = A::word("withhash", "WITHHASH").optional();
const STORE: A = A::one_of(
    "store",
    &[
        A::new("storekey", ArgumentKind::Key).token("STORE"),
        A::new("storedistkey", ArgumentKind::Key).token("STOREDIST"),
    ],
)
.optional();
const SEARCH_COST: &str = "O(N+log(M)) with N members in the cells around the area and M members";

pub(crate) const ROWS: &[Command] = &[
    Command::write("geoadd", -5, geo::geoadd)
        .flags("write denyoom", "geo")
        .key()
        .docs(
            "3.2.0",
            "O(log(N)) with N members, for each member added",
            "Adds members to a geospatial index.",
        )
        .arguments(&[
            KEY,
            A::one_of("condition", &[A::word("nx", "NX"), A::word("xx", "XX")]).optional(),
            A::word("change", "CH").optional(),
            A::block("data", &[LONGITUDE, LATITUDE, MEMBER]).multiple(),
        ]),
    Command::read("geopos", -2, geo::geopos)
        .flags("readonly", "geo")
        .key()
        .docs("3.2.0", "O(1) for each member", "Returns the longitudes and latitudes of members.")
        .arguments(&[KEY, MEMBERS]),
    Command::read("geohash", -2, geo::geohash)
        .flags("readonly", "geo")
        .key()
        .docs("3.2.0", "O(1) for each member", "Returns the positions of members as geohash strings.")
        .arguments(&[KEY, MEMBERS]),
    Command::read("geodist", -4, geo::geodist)
        .flags("readonly", "geo")
        .key()
        .docs("3.2.0", "O(1)", "Returns the distance between two members.")
        .arguments(&[
            KEY,
            A::new("member1", ArgumentKind::String),
            A::new("member2", ArgumentKind::String),
            UNIT.optional(),
        ]),
    Command::read("geosearch", -7, geo::geosearch)
        .flags("readonly", "geo")
        .key()
        .docs("6.2.0", SEARCH_COST, "Returns the members within a circle or a box.")
        .arguments(&[KEY, FROM, BY, ORDER, COUNT, WITHCOORD, WITHDIST, WITHHASH]),
    Command::write("geosearchstore", -8, geo::geosearchstore)
        .flags("write denyoom", "geo")
        .keys(1, 2, 1)
        .docs("6.2.0", SEARCH_COST, "Stores the members within a circle or a box in another key.")
        .arguments(&[
            A::new("destination", ArgumentKind::Key),
            A::new("source", ArgumentKind::Key),
            FROM,
            BY,
            ORDER,
            COUNT,
            A::word("storedist", "STOREDIST").optional(),
        ]),
    Command::write("georadius", -6, geo::georadius)
        .flags("write denyoom movablekeys", "geo")
        .key()
        .stores(6)
        .docs("3.2.0", SEARCH_COST, "The old form of GEOSEARCH around a coordinate.")
        .arguments(&[
            KEY, LONGITUDE, LATITUDE, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER, STORE,
        ]),
    Command::read("georadius_ro", -6, geo::georadius_ro)
        .flags("readonly", "geo")
        .key()
        .docs("3.2.10", SEARCH_COST, "The old, read-only form of GEOSEARCH around a coordinate.")
        .arguments(&[KEY, LONGITUDE, LATITUDE, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER]),
    Command::write("georadiusbymember", -5, geo::georadiusbymember)
        .flags("write denyoom movablekeys", "geo")
        .key()
        .stores(5)
        .docs("3.2.0", SEARCH_COST, "The old form of GEOSEARCH around a member.")
        .arguments(&[KEY, MEMBER, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER, STORE]),
    Command::read("georadiusbymember_ro", -5, geo::georadiusbymember_ro)
        .flags("readonly", "geo")
        .key()
        .docs("3.2.10", SEARCH_COST, "The old, read-only form of GEOSEARCH around a member.")
        .arguments(&[KEY, MEMBER, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER]),
];
