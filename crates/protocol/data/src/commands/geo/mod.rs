//! Geospatial commands (`GEOADD`, `GEOSEARCH` and others), which store positions as sorted set scores.
//!
//! `point` encodes positions as scores; `search` and `polygon` find the members within an area.

mod point;
mod polygon;
mod search;

use bytes::Bytes;
use consort_resp::Value;

use self::point::Point;
use self::polygon::{MAX_VERTICES, Polygon};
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
    let (options, positions) = arguments[2..].split_at(options);
    let has = |option| options.iter().any(|word| is_word(word, option));
    if positions.is_empty() || positions.len() % 3 != 0 || has("NX") && has("XX") {
        return Err(errors::SYNTAX);
    }
    let mut as_scores = [&arguments[..2], options].concat();
    for position in positions.chunks_exact(3) {
        let point = parse_point(&position[0], &position[1])?;
        as_scores.extend([Bytes::from(point.score().to_string()), position[2].clone()]);
    }
    zadd(context, &as_scores)
}

pub(crate) fn geopos(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let positions = arguments[2..].iter().map(|member| position_of(found.as_ref(), member));
    Ok(Value::Array(positions.map(|position| position.map_or(Value::NullArray, coordinates)).collect()))
}

pub(crate) fn geohash(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let positions = arguments[2..].iter().map(|member| position_of(found.as_ref(), member));
    let text = |position| Value::bulk(point::geohash(position));
    Ok(Value::Array(positions.map(|position| position.map_or(Value::Null, text)).collect()))
}

pub(crate) fn geodist(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let unit_m = match &arguments[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(errors::SYNTAX),
    };
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let [one, other] = [2, 3].map(|at| position_of(found.as_ref(), &arguments[at]));
    Ok(match (one, other) {
        (Some(one), Some(other)) => distance(one.distance_m(other), unit_m),
        _ => Value::Null,
    })
}

pub(crate) fn geosearch(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let query = Query::parse(found.as_ref(), &arguments[2..], Syntax::Search)?.validate(&arguments[0])?;
    query.reply(found.as_ref())
}

pub(crate) fn geosearchstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[2], Kind::SortedSet)?;
    let query = Query::parse(found.as_ref(), &arguments[3..], Syntax::Store)?.validate(&arguments[0])?;
    if query.has_extras() {
        return Err(errors::GEOSEARCHSTORE_WITH_EXTRAS);
    }
    query.store(context, &arguments[1], found.as_ref())
}

pub(crate) fn georadius(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    radius_by_coordinates(context, arguments, Syntax::Radius)
}

pub(crate) fn georadius_ro(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    radius_by_coordinates(context, arguments, Syntax::RadiusRead)
}

pub(crate) fn georadiusbymember(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    radius_by_member(context, arguments, Syntax::Radius)
}

pub(crate) fn georadiusbymember_ro(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    radius_by_member(context, arguments, Syntax::RadiusRead)
}

fn radius_by_coordinates(context: &mut Context<'_>, arguments: &[Bytes], syntax: Syntax) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let center = Center::Coordinates(parse_point(&arguments[2], &arguments[3])?);
    radius_search(context, found.as_ref(), center, &arguments[4..], syntax)
}

fn radius_by_member(context: &mut Context<'_>, arguments: &[Bytes], syntax: Syntax) -> Result {
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let center = Center::from_member(found.as_ref(), &arguments[2])?;
    radius_search(context, found.as_ref(), center, &arguments[3..], syntax)
}

/// `rest` is `radius unit [option ...]`.
fn radius_search(
    context: &mut Context<'_>,
    found: Option<&FoundCollection<'_>>,
    center: Center,
    rest: &[Bytes],
    syntax: Syntax,
) -> Result {
    let (shape, unit_m) = parse_circle(&rest[0], &rest[1])?;
    let query = Query::parse(found, &rest[2..], syntax)?;
    let query = Query { center: Some(center), shape: Some(shape), unit_m, ..query };
    match query.target {
        None => query.reply(found),
        Some(_) if query.has_extras() => Err(errors::GEORADIUS_STORE_WITH_EXTRAS),
        Some(target) => query.store(context, target, found),
    }
}

#[derive(Clone, Copy, Debug)]
enum Center {
    Coordinates(Point),
    /// A member's position; `None` if the set does not exist, so that the result is empty.
    Member(Option<Point>),
}

impl Center {
    fn from_member(found: Option<&FoundCollection<'_>>, member: &[u8]) -> Result<Center> {
        match (found, position_of(found, member)) {
            (Some(_), None) => Err(errors::NO_SUCH_MEMBER),
            (_, position) => Ok(Center::Member(position)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syntax {
    Search,
    Store,
    /// `GEORADIUS` and `GEORADIUSBYMEMBER`.
    Radius,
    RadiusRead,
}

#[derive(Debug)]
struct Query<'a> {
    center: Option<Center>,
    shape: Option<Shape>,
    /// Replaces the centre and the shape.
    polygon: Option<Polygon>,
    /// Metres per distance unit.
    unit_m: f64,
    with_distances: bool,
    with_scores: bool,
    with_coordinates: bool,
    ascending: Option<bool>,
    limit: Option<usize>,
    /// `ANY`: stop at the first `COUNT` matches.
    any: bool,
    target: Option<&'a Bytes>,
    store_distances: bool,
}

impl<'a> Query<'a> {
    fn parse(
        found: Option<&FoundCollection<'_>>,
        mut rest: &'a [Bytes],
        syntax: Syntax,
    ) -> Result<Query<'a>> {
        let is_search = matches!(syntax, Syntax::Search | Syntax::Store);
        let mut query = Query {
            center: None,
            shape: None,
            polygon: None,
            unit_m: 1.0,
            with_distances: false,
            with_scores: false,
            with_coordinates: false,
            ascending: None,
            limit: None,
            any: false,
            target: None,
            store_distances: false,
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
                () if is_word(word, "WITHCOORD") => query.with_coordinates = true,
                () if is_word(word, "ANY") => query.any = true,
                () if is_word(word, "ASC") => query.ascending = Some(true),
                () if is_word(word, "DESC") => query.ascending = Some(false),
                () if is_word(word, "COUNT") => {
                    let count = usize::try_from(integer(&take(1)?[0])?).ok().filter(|count| *count > 0);
                    query.limit = Some(count.ok_or(errors::GEO_COUNT)?);
                }
                () if syntax == Syntax::Radius && (is_word(word, "STORE") || is_word(word, "STOREDIST")) => {
                    query.target = Some(&take(1)?[0]);
                    query.store_distances = is_word(word, "STOREDIST");
                }
                () if syntax == Syntax::Store && is_word(word, "STOREDIST") => query.store_distances = true,
                () if is_search
                    && is_word(word, "FROMMEMBER")
                    && !matches!(query.center, Some(Center::Coordinates(_))) =>
                {
                    query.center = Some(Center::from_member(found, &take(1)?[0])?);
                }
                () if is_search
                    && is_word(word, "FROMLONLAT")
                    && !matches!(query.center, Some(Center::Member(_))) =>
                {
                    let [longitude, latitude] = take(2)? else { return Err(errors::SYNTAX) };
                    query.center = Some(Center::Coordinates(parse_point(longitude, latitude)?));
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
                () if is_search && is_word(word, "BYPOLYGON") => {
                    let count = integer(&take(1)?[0]).map_err(|_| errors::INVALID_VERTICES)?;
                    let count = usize::try_from(count).ok().filter(|count| *count >= 3);
                    let count = count.ok_or(errors::TOO_FEW_VERTICES)?;
                    let pairs = take(count.saturating_mul(2)).map_err(|_| errors::TOO_FEW_VERTICES)?;
                    if count > MAX_VERTICES {
                        return Err(errors::TOO_MANY_VERTICES);
                    }
                    let vertices = pairs.chunks_exact(2).map(|pair| parse_point(&pair[0], &pair[1]));
                    query.polygon = Some(Polygon(vertices.collect::<Result<_>>()?));
                }
                () => return Err(errors::SYNTAX),
            }
        }
        if query.polygon.is_some() && (query.center.is_some() || query.shape.is_some()) {
            return Err(errors::SYNTAX);
        }
        if query.any && query.limit.is_none() {
            return Err(errors::ANY_WITHOUT_COUNT);
        }
        Ok(query)
    }

    fn has_extras(&self) -> bool {
        self.with_distances || self.with_scores || self.with_coordinates
    }

    /// `name` is the command as the client spelled it.
    fn validate(self, name: &[u8]) -> Result<Query<'a>> {
        let missing = match (self.center, self.shape) {
            _ if self.polygon.is_some() => return Ok(self),
            (None, _) => "FROMMEMBER or FROMLONLAT",
            (_, None) => "BYRADIUS and BYBOX",
            _ => return Ok(self),
        };
        let name = String::from_utf8_lossy(name);
        Err(Value::error(format!("ERR exactly one of {missing} can be specified for {name}")))
    }

    fn hits<'f>(&self, found: Option<&FoundCollection<'f>>) -> Result<Vec<Hit<'f>>> {
        let limit = self.limit.unwrap_or(usize::MAX);
        let wanted = if self.any { limit } else { usize::MAX };
        let mut hits = match (found, &self.polygon, self.center, self.shape) {
            (Some(found), Some(polygon), ..) => polygon.search(found, wanted),
            (
                Some(found),
                _,
                Some(Center::Coordinates(center) | Center::Member(Some(center))),
                Some(shape),
            ) => Area { center, shape }.search(found, wanted),
            _ => Vec::new(),
        };
        // `COUNT` without `ANY` implies `ASC`.
        let ascending = self.ascending.or((self.limit.is_some() && !self.any).then_some(true));
        match ascending {
            Some(true) => hits.sort_by(|one, other| one.distance_m.total_cmp(&other.distance_m)),
            Some(false) => hits.sort_by(|one, other| other.distance_m.total_cmp(&one.distance_m)),
            None => {}
        }
        hits.truncate(limit);
        Ok(hits)
    }

    fn reply(&self, found: Option<&FoundCollection<'_>>) -> Result {
        let one = |hit: &Hit<'_>| {
            let member = Value::Bulk(Bytes::copy_from_slice(hit.scored.member));
            if !self.has_extras() {
                return member;
            }
            let mut all = vec![member];
            all.extend(self.with_distances.then(|| distance(hit.distance_m, self.unit_m)));
            all.extend(self.with_scores.then_some(Value::Integer(hit.scored.score as i64)));
            all.extend(self.with_coordinates.then(|| coordinates(Point::from_score(hit.scored.score))));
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
        let members = self.hits(found)?.into_iter().map(|hit| match self.store_distances {
            true => Scored { score: hit.distance_m / self.unit_m, ..hit.scored },
            false => hit.scored,
        });
        let members: Vec<_> = members.collect();
        store_members(context, target, &members)?;
        Ok(Value::Integer(members.len() as i64))
    }
}

fn position_of(found: Option<&FoundCollection<'_>>, member: &[u8]) -> Option<Point> {
    found?.score(member).map(Point::from_score)
}

fn number(argument: &[u8]) -> Option<f64> {
    Decimal::parse(argument).map(Decimal::to_f64)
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

/// Parses a unit into metres.
fn parse_unit(unit: &Bytes) -> Result<f64> {
    let units = [("M", 1.0), ("KM", 1000.0), ("FT", 0.3048), ("MI", 1609.34)];
    units.iter().find(|(name, _)| is_word(unit, name)).map(|(_, metres)| *metres).ok_or(errors::UNIT)
}

fn distance(distance_m: f64, unit_m: f64) -> Value {
    Value::bulk(format!("{:.4}", distance_m / unit_m))
}

fn coordinates(position: Point) -> Value {
    Value::Array(vec![Value::Double(position.longitude), Value::Double(position.latitude)])
}
