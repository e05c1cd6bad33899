//! Finds the members within a circle or a box. The grid is chosen so that one cell and its neighbours cover
//! the area. Cells are scanned in the same order as in Redis, because `ANY` returns the first matches.

use super::point::{BITS, Cell, Point};
use crate::collection::score;
use crate::view::{FoundCollection, Scored};

const HALF_EQUATOR_M: f64 = 20_037_726.37;

#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    /// The radius.
    Circle(f64),
    /// Width and height.
    Box(f64, f64),
}

/// A shape, in metres, around a centre.
#[derive(Clone, Copy, Debug)]
pub(super) struct Area {
    pub center: Point,
    pub shape: Shape,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Hit<'a> {
    pub scored: Scored<'a>,
    pub distance_m: f64,
}

impl Area {
    /// The members in the cells that cover the area.
    pub fn members<'a>(&self, found: &FoundCollection<'a>) -> impl Iterator<Item = Scored<'a>> {
        self.cells().into_iter().flat_map(move |cell| {
            let [low, high] = cell.scores();
            found.scored_at(&score::encode(low), false).take_while(move |scored| scored.score < high)
        })
    }

    pub fn search<'a>(&self, found: &FoundCollection<'a>, limit: usize) -> Vec<Hit<'a>> {
        let hits = self.members(found).filter_map(|scored| {
            let distance_m = self.distance_m(Point::from_score(scored.score))?;
            Some(Hit { scored, distance_m })
        });
        hits.take(limit).collect()
    }

    /// From the centre; `None` if the point is outside the area.
    fn distance_m(&self, point: Point) -> Option<f64> {
        match self.shape {
            Shape::Circle(radius) => {
                Some(self.center.distance_m(point)).filter(|distance| *distance <= radius)
            }
            Shape::Box(width, height) => {
                let along = |longitude, latitude| Point { longitude, latitude };
                let up = self.center.distance_m(along(self.center.longitude, point.latitude));
                let across = along(self.center.longitude, point.latitude).distance_m(point);
                (up <= height / 2.0 && across <= width / 2.0).then(|| self.center.distance_m(point))
            }
        }
    }

    /// The radius of the bounding circle.
    fn radius_m(&self) -> f64 {
        match self.shape {
            Shape::Circle(radius) => radius,
            Shape::Box(width, height) => (width / 2.0).hypot(height / 2.0),
        }
    }

    /// The centre's cell and the neighbours that may overlap the area, without duplicates.
    fn cells(&self) -> Vec<Cell> {
        let radius = self.radius_m();
        let (across, up) = self.center.reach(radius);
        let Point { longitude, latitude } = self.center;
        // For each direction: whether the area extends beyond the cell widened by `margin` cells.
        let overhangs = |cell: Cell, margin: f64| {
            let ([west, east], [south, north]) = (cell.longitudes(), cell.latitudes());
            let (wide, high) = ((east - west) * margin, (north - south) * margin);
            [
                north + high < latitude + up,
                south - high > latitude - up,
                east + wide < longitude + across,
                west - wide > longitude - across,
            ]
        };
        let mut bits = bits_for(radius, latitude);
        while bits > 1 && overhangs(self.center.cell(bits), 1.0).contains(&true) {
            bits -= 1;
        }
        let cell = self.center.cell(bits);
        let [north, south, east, west] = overhangs(cell, 0.0);
        let around = [
            (0, 0, true),
            (0, 1, north),
            (0, -1, south),
            (1, 0, east),
            (-1, 0, west),
            (1, 1, east && north),
            (-1, 1, west && north),
            (1, -1, east && south),
            (-1, -1, west && south),
        ];
        let mut cells = Vec::with_capacity(around.len());
        for (to_east, to_north, is_reached) in around {
            // In a coarse grid, neighbours wrap around the earth and coincide.
            cells.extend(cell.neighbor(to_east, to_north).filter(|cell| is_reached && !cells.contains(cell)));
        }
        cells
    }
}

/// The precision at which half a cell at the equator is at least as wide as the radius; lower at high
/// latitudes, where degrees of longitude are shorter.
fn bits_for(radius_m: f64, latitude: f64) -> u32 {
    let doublings = (HALF_EQUATOR_M / radius_m).log2().ceil();
    let fewer = match latitude.abs() {
        80.0.. => 3.0,
        66.0.. => 2.0,
        _ => 1.0,
    };
    // `doublings` is infinite for a zero radius.
    (doublings - fewer).clamp(1.0, f64::from(BITS)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_cover_the_area() {
        let mut state = 1u64;
        let mut draw = |low: f64, high: f64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            low + (high - low) * (state >> 11) as f64 / (1u64 << 53) as f64
        };
        let mut inside = 0;
        for _ in 0..200_000 {
            let center = Point { longitude: draw(-180.0, 180.0), latitude: draw(-85.0, 85.0) };
            let size = 10f64.powf(draw(0.0, 7.3));
            let shape = if draw(0.0, 1.0) < 0.5 {
                Shape::Circle(size)
            } else {
                Shape::Box(size, size * draw(0.1, 3.0))
            };
            let area = Area { center, shape };
            let (across, up) = center.reach(area.radius_m());
            let longitude = (center.longitude + draw(-across, across) + 540.0).rem_euclid(360.0) - 180.0;
            let Some(point) = Point::new(longitude, center.latitude + draw(-up, up)) else { continue };
            if area.distance_m(point).is_none() {
                continue;
            }
            inside += 1;
            let score = point.score() as f64;
            let is_covered = area.cells().iter().any(|cell| {
                let [low, high] = cell.scores();
                (low..high).contains(&score)
            });
            assert!(is_covered, "{area:?} contains {point:?}");
        }
        assert!(inside > 50_000, "{inside}");
    }
}
