//! The area of `GEOSEARCH ... BYPOLYGON`. As in Valkey, edges are straight lines in longitude and latitude,
//! and distances are measured from the mean of the vertices on the sphere.

use super::point::Point;
use super::search::{Area, Hit, Shape};
use crate::view::FoundCollection;

/// Bounds the work for each member.
pub(super) const MAX_VERTICES: usize = 10_000;

/// The vertices, at least three.
#[derive(Debug)]
pub(super) struct Polygon(pub Vec<Point>);

impl Polygon {
    pub fn search<'a>(&self, found: &FoundCollection<'a>, limit: usize) -> Vec<Hit<'a>> {
        let (center, bounds) = (self.center(), self.bounds());
        let hits = bounds.members(found).filter_map(|scored| {
            let point = Point::from_score(scored.score);
            self.contains(point).then(|| Hit { scored, distance_m: center.distance_m(point) })
        });
        hits.take(limit).collect()
    }

    fn center(&self) -> Point {
        let [x, y, z] = self.0.iter().fold([0.0; 3], |[x, y, z], vertex| {
            let (longitude, latitude) = (vertex.longitude.to_radians(), vertex.latitude.to_radians());
            [x + latitude.cos() * longitude.cos(), y + latitude.cos() * longitude.sin(), z + latitude.sin()]
        });
        Point { longitude: f64::atan2(y, x).to_degrees(), latitude: z.atan2(x.hypot(y)).to_degrees() }
    }

    /// A circle around the bounding box.
    fn bounds(&self) -> Area {
        let range = |coordinate: fn(&Point) -> f64| {
            let values = self.0.iter().map(coordinate);
            (values.clone().fold(f64::MAX, f64::min), values.fold(f64::MIN, f64::max))
        };
        let ((west, east), (south, north)) = (range(|point| point.longitude), range(|point| point.latitude));
        let center = Point { longitude: (west + east) / 2.0, latitude: (south + north) / 2.0 };
        // No point is farther away than half the height plus half the width at the equator.
        let from_origin = |longitude, latitude| {
            Point { longitude: 0.0, latitude: 0.0 }.distance_m(Point { longitude, latitude })
        };
        let radius_m = from_origin((east - west) / 2.0, 0.0) + from_origin(0.0, (north - south) / 2.0);
        Area { center, shape: Shape::Circle(radius_m) }
    }

    /// Whether a ray from the point to the east crosses an odd number of edges.
    fn contains(&self, point: Point) -> bool {
        let edges = self.0.iter().zip(self.0.iter().cycle().skip(1));
        let crossed = edges.filter(|(from, to)| {
            (from.latitude > point.latitude) != (to.latitude > point.latitude) && {
                let share = (point.latitude - from.latitude) / (to.latitude - from.latitude);
                point.longitude < from.longitude + share * (to.longitude - from.longitude)
            }
        });
        crossed.count() % 2 == 1
    }
}
