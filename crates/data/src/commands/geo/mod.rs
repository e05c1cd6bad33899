//! Places on earth, as members of sorted sets: `GEOADD`, `GEOSEARCH` and their like.
//!
//! Where to read next: `point` (places as scores), `search` (what lies within an area).

mod point;
mod search;

use bytes::Bytes;
use consort_resp::Value;

use self::point::Point;
use self::search::{Area, Hit, Shape};
use super::sorted_set::{store_members, zadd};
use super::{integer, is_word};
use crate::collection::Kind;
use crate::context::Context;
use crate::errors;
use crate::number::Decimal;
use crate::view::{FoundCollection, Scored};

type Result<T = Value> = std::result::Result<T, Value>;

pub(crate) fn geoadd(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let is_option = |word: &&Bytes| ["NX", "XX", "CH"].iter().any(|option| is_word(word, option));
    let options = arguments[2..].iter().take_while(is_option).count();
    let (options, places) = arguments[2..].split_at(options);
    let has = |option| options.iter().any(|word| is_word(word, option));
    if places.is_empty() || places.len() % 3 != 0 || has("NX") && has("XX") {
        return Err(errors::SYNTAX);
    }
    let mut as_scores = [&arguments[..2], options].concat();
    for place in places.chunks_exact(3) {
        let point = parse_point(&place[0], &place[1])?;
        as_scores.extend([Bytes::from(point.score().to_string()), place[2].clone()]);
    }
    zadd(context, &as_scores)
}

pub(crate) fn geopos(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let places = arguments[2..].iter().map(|member| place_of(found.as_ref(), member));
    Ok(Value::Array(places.map(|place| place.map_or(Value::NullArray, coordinates)).collect()))
}

pub(crate) fn geohash(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let places = arguments[2..].iter().map(|member| place_of(found.as_ref(), member));
    let text = |place| Value::bulk(point::geohash(place));
    Ok(Value::Array(places.map(|place| place.map_or(Value::Null, text)).collect()))
}

pub(crate) fn geodist(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let unit_m = match &arguments[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(errors::SYNTAX),
    };
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let [one, other] = [2, 3].map(|at| place_of(found.as_ref(), &arguments[at]));
    Ok(match (one, other) {
        (Some(one), Some(other)) => distance(one.distance_m(other), unit_m),
        _ => Value::Null,
    })
}

pub(crate) fn geosearch(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let query = Query::parse(found.as_ref(), &arguments[2..], Words::Search)?.whole(&arguments[0])?;
    query.give(found.as_ref())
}

pub(crate) fn geosearchstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[2], Kind::SortedSet)?;
    let query = Query::parse(found.as_ref(), &arguments[3..], Words::Store)?.whole(&arguments[0])?;
    if query.has_extras() {
        return Err(errors::GEOSEARCHSTORE_GIVES_NOTHING);
    }
    query.store(context, &arguments[1], found.as_ref())
}

pub(crate) fn georadius(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    around_place(context, arguments, Words::Radius)
}

pub(crate) fn georadius_ro(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    around_place(context, arguments, Words::RadiusRead)
}

pub(crate) fn georadiusbymember(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    around_member(context, arguments, Words::Radius)
}

pub(crate) fn georadiusbymember_ro(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    around_member(context, arguments, Words::RadiusRead)
}

fn around_place(context: &mut Context<'_>, arguments: &[Bytes], words: Words) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let middle = Middle::Place(parse_point(&arguments[2], &arguments[3])?);
    around(context, found.as_ref(), middle, &arguments[4..], words)
}

fn around_member(context: &mut Context<'_>, arguments: &[Bytes], words: Words) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let middle = Middle::of_member(found.as_ref(), &arguments[2])?;
    around(context, found.as_ref(), middle, &arguments[3..], words)
}

/// `radius unit [option ...]`.
fn around(
    context: &mut Context<'_>,
    found: Option<&FoundCollection<'_>>,
    middle: Middle,
    rest: &[Bytes],
    words: Words,
) -> Result {
    let (shape, unit_m) = parse_circle(&rest[0], &rest[1])?;
    let query = Query::parse(found, &rest[2..], words)?;
    let query = Query { middle: Some(middle), shape: Some(shape), unit_m, ..query };
    match query.target {
        None => query.give(found),
        Some(_) if query.has_extras() => Err(errors::GEORADIUS_STORES_ONLY),
        Some(target) => query.store(context, target, found),
    }
}

/// Around what is searched.
#[derive(Clone, Copy, Debug)]
enum Middle {
    Place(Point),
    /// That of a member; none if there is no such set, and so nothing to be found.
    Member(Option<Point>),
}

impl Middle {
    fn of_member(found: Option<&FoundCollection<'_>>, member: &[u8]) -> Result<Middle> {
        match (found, place_of(found, member)) {
            (Some(_), None) => Err(errors::NO_SUCH_PLACE),
            (_, place) => Ok(Middle::Member(place)),
        }
    }
}

/// Whose options are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Words {
    /// `GEOSEARCH`.
    Search,
    /// `GEOSEARCHSTORE`.
    Store,
    /// `GEORADIUS` and `GEORADIUSBYMEMBER`.
    Radius,
    /// Those that only read.
    RadiusRead,
}

/// What a search is to give.
#[derive(Debug)]
struct Query<'a> {
    middle: Option<Middle>,
    shape: Option<Shape>,
    /// Of the distances.
    unit_m: f64,
    with_distances: bool,
    with_scores: bool,
    with_places: bool,
    /// From the nearest on, or from the farthest.
    from_nearest: Option<bool>,
    most: Option<usize>,
    /// Whichever are found first.
    any: bool,
    /// Where to keep what is found, and whether with distances as scores.
    target: Option<&'a Bytes>,
    keeps_distances: bool,
}

impl<'a> Query<'a> {
    fn parse(found: Option<&FoundCollection<'_>>, mut rest: &'a [Bytes], words: Words) -> Result<Query<'a>> {
        let is_search = matches!(words, Words::Search | Words::Store);
        let mut query = Query {
            middle: None,
            shape: None,
            unit_m: 1.0,
            with_distances: false,
            with_scores: false,
            with_places: false,
            from_nearest: None,
            most: None,
            any: false,
            target: None,
            keeps_distances: false,
        };
        while let Some((word, after)) = rest.split_first() {
            rest = after;
            let mut take = |count: usize| {
                let (taken, after) = rest.split_at_checked(count).ok_or(errors::SYNTAX)?;
                rest = after;
                Ok::<_, Value>(taken)
            };
            match () {
                () if is_word(word, "WITHDIST") => query.with_distances = true,
                () if is_word(word, "WITHHASH") => query.with_scores = true,
                () if is_word(word, "WITHCOORD") => query.with_places = true,
                () if is_word(word, "ANY") => query.any = true,
                () if is_word(word, "ASC") => query.from_nearest = Some(true),
                () if is_word(word, "DESC") => query.from_nearest = Some(false),
                () if is_word(word, "COUNT") => {
                    let count = usize::try_from(integer(&take(1)?[0])?).ok().filter(|count| *count > 0);
                    query.most = Some(count.ok_or(errors::GEO_COUNT)?);
                }
                () if words == Words::Radius && (is_word(word, "STORE") || is_word(word, "STOREDIST")) => {
                    query.target = Some(&take(1)?[0]);
                    query.keeps_distances = is_word(word, "STOREDIST");
                }
                () if words == Words::Store && is_word(word, "STOREDIST") => query.keeps_distances = true,
                () if is_search
                    && is_word(word, "FROMMEMBER")
                    && !matches!(query.middle, Some(Middle::Place(_))) =>
                {
                    query.middle = Some(Middle::of_member(found, &take(1)?[0])?);
                }
                () if is_search
                    && is_word(word, "FROMLONLAT")
                    && !matches!(query.middle, Some(Middle::Member(_))) =>
                {
                    let [longitude, latitude] = take(2)? else { return Err(errors::SYNTAX) };
                    query.middle = Some(Middle::Place(parse_point(longitude, latitude)?));
                }
                () if is_search
                    && is_word(word, "BYRADIUS")
                    && !matches!(query.shape, Some(Shape::Box(..))) =>
                {
                    let [radius, unit] = take(2)? else { return Err(errors::SYNTAX) };
                    let (shape, unit_m) = parse_circle(radius, unit)?;
                    (query.shape, query.unit_m) = (Some(shape), unit_m);
                }
                () if is_search
                    && is_word(word, "BYBOX")
                    && !matches!(query.shape, Some(Shape::Circle(_))) =>
                {
                    let [width, height, unit] = take(3)? else { return Err(errors::SYNTAX) };
                    let width = number(width).ok_or(errors::NEED_WIDTH)?;
                    let height = number(height).ok_or(errors::NEED_HEIGHT)?;
                    if width < 0.0 || height < 0.0 {
                        return Err(errors::NEGATIVE_BOX);
                    }
                    query.unit_m = parse_unit(unit)?;
                    query.shape = Some(Shape::Box(width * query.unit_m, height * query.unit_m));
                }
                () => return Err(errors::SYNTAX),
            }
        }
        if query.any && query.most.is_none() {
            return Err(errors::ANY_WITHOUT_COUNT);
        }
        Ok(query)
    }

    fn has_extras(&self) -> bool {
        self.with_distances || self.with_scores || self.with_places
    }

    /// The same, if it says where to search. `name`: that of the command, as the client wrote it.
    fn whole(self, name: &[u8]) -> Result<Query<'a>> {
        let lacking = match (self.middle, self.shape) {
            (None, _) => "FROMMEMBER or FROMLONLAT",
            (_, None) => "BYRADIUS and BYBOX",
            _ => return Ok(self),
        };
        let name = String::from_utf8_lossy(name);
        Err(Value::error(format!("ERR exactly one of {lacking} can be specified for {name}")))
    }

    /// What is found, in the order that is asked for.
    fn hits<'f>(&self, found: Option<&FoundCollection<'f>>) -> Result<Vec<Hit<'f>>> {
        let (Some(Middle::Place(middle) | Middle::Member(Some(middle))), Some(shape), Some(found)) =
            (self.middle, self.shape, found)
        else {
            return Ok(Vec::new());
        };
        let most = self.most.unwrap_or(usize::MAX);
        let mut hits = Area { middle, shape }.search(found, if self.any { most } else { usize::MAX });
        // The nearest ones are meant by a count, unless any will do.
        let from_nearest = self.from_nearest.or((self.most.is_some() && !self.any).then_some(true));
        match from_nearest {
            Some(true) => hits.sort_by(|one, other| one.distance_m.total_cmp(&other.distance_m)),
            Some(false) => hits.sort_by(|one, other| other.distance_m.total_cmp(&one.distance_m)),
            None => {}
        }
        hits.truncate(most);
        Ok(hits)
    }

    fn give(&self, found: Option<&FoundCollection<'_>>) -> Result {
        let one = |hit: &Hit<'_>| {
            let member = Value::Bulk(Bytes::copy_from_slice(hit.scored.member));
            if !self.has_extras() {
                return member;
            }
            let mut all = vec![member];
            all.extend(self.with_distances.then(|| distance(hit.distance_m, self.unit_m)));
            all.extend(self.with_scores.then_some(Value::Integer(hit.scored.score as i64)));
            all.extend(self.with_places.then(|| coordinates(Point::of_score(hit.scored.score))));
            Value::Array(all)
        };
        Ok(Value::Array(self.hits(found)?.iter().map(one).collect()))
    }

    fn store(
        &self,
        context: &mut Context<'_>,
        target: &Bytes,
        found: Option<&FoundCollection<'_>>,
    ) -> Result {
        let members = self.hits(found)?.into_iter().map(|hit| match self.keeps_distances {
            true => Scored { score: hit.distance_m / self.unit_m, ..hit.scored },
            false => hit.scored,
        });
        let members: Vec<_> = members.collect();
        store_members(context, target, &members)?;
        Ok(Value::Integer(members.len() as i64))
    }
}

/// The place of a member.
fn place_of(found: Option<&FoundCollection<'_>>, member: &[u8]) -> Option<Point> {
    found?.score(member).map(Point::of_score)
}

fn number(argument: &[u8]) -> Option<f64> {
    Decimal::parse(argument).map(Decimal::near)
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point> {
    let longitude = number(longitude).ok_or(errors::NOT_FLOAT)?;
    let latitude = number(latitude).ok_or(errors::NOT_FLOAT)?;
    Point::new(longitude, latitude).ok_or_else(|| {
        Value::error(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
    })
}

fn parse_circle(radius: &[u8], unit: &Bytes) -> Result<(Shape, f64)> {
    let radius = number(radius).ok_or(errors::NEED_RADIUS)?;
    if radius < 0.0 {
        return Err(errors::NEGATIVE_RADIUS);
    }
    let unit_m = parse_unit(unit)?;
    Ok((Shape::Circle(radius * unit_m), unit_m))
}

/// The metres of a unit.
fn parse_unit(unit: &Bytes) -> Result<f64> {
    let units = [("M", 1.0), ("KM", 1000.0), ("FT", 0.3048), ("MI", 1609.34)];
    units.iter().find(|(name, _)| is_word(unit, name)).map(|(_, metres)| *metres).ok_or(errors::UNIT)
}

fn distance(distance_m: f64, unit_m: f64) -> Value {
    Value::bulk(format!("{:.4}", distance_m / unit_m))
}

fn coordinates(place: Point) -> Value {
    Value::Array(vec![Value::Double(place.longitude), Value::Double(place.latitude)])
}
