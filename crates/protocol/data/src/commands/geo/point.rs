//! Encodes positions as sorted set scores by interleaving 26 bits of longitude and 26 of latitude, so that
//! nearby points mostly have nearby scores (a geohash, Niemeyer 2008). The scores are identical to those of
//! Redis.

/// The latitude at which the Mercator projection is square.
const MAX_LATITUDE: f64 = 85.051_128_78;
const MAX_LONGITUDE: f64 = 180.0;
/// Bits per coordinate.
pub(super) const BITS: u32 = 26;
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;

/// In degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Point {
    pub longitude: f64,
    pub latitude: f64,
}

impl Point {
    pub fn new(longitude: f64, latitude: f64) -> Option<Point> {
        let in_range = longitude.abs() <= MAX_LONGITUDE && latitude.abs() <= MAX_LATITUDE;
        in_range.then_some(Point { longitude, latitude })
    }

    pub fn score(self) -> u64 {
        let Cell { column, row, .. } = self.cell(BITS);
        spread(row) | spread(column) << 1
    }

    /// The centre of the cell with this score.
    pub fn from_score(score: f64) -> Point {
        // A member can have any score; convert it as common processors do.
        let score = score as i64 as u64;
        let cell = Cell { column: compact(score >> 1), row: compact(score), bits: BITS };
        let middle = |[low, high]: [f64; 2], highest: f64| ((low + high) / 2.0).clamp(-highest, highest);
        Point {
            longitude: middle(cell.longitudes(), MAX_LONGITUDE),
            latitude: middle(cell.latitudes(), MAX_LATITUDE),
        }
    }

    pub fn cell(self, bits: u32) -> Cell {
        let number = |value: f64, highest: f64| {
            ((value + highest) / (highest + highest) * (1u64 << bits) as f64) as u32
        };
        Cell { column: number(self.longitude, MAX_LONGITUDE), row: number(self.latitude, MAX_LATITUDE), bits }
    }

    /// The great-circle distance, in metres.
    pub fn distance_m(self, other: Point) -> f64 {
        let half_sine = |one: f64, other: f64| ((other - one) / 2.0).sin();
        let (one, two) = (self.latitude.to_radians(), other.latitude.to_radians());
        let up = half_sine(one, two);
        let across = half_sine(self.longitude.to_radians(), other.longitude.to_radians());
        if across == 0.0 {
            return EARTH_RADIUS_M * (two - one).abs();
        }
        2.0 * EARTH_RADIUS_M * (up * up + one.cos() * two.cos() * across * across).sqrt().asin()
    }

    /// The maximum longitude and latitude offsets, in degrees, of any point within the distance.
    pub fn reach(self, distance_m: f64) -> (f64, f64) {
        let angle = distance_m / EARTH_RADIUS_M;
        let latitudes = angle.to_degrees();
        if self.latitude.abs() + latitudes >= 90.0 {
            return (360.0, latitudes);
        }
        ((angle.sin() / self.latitude.to_radians().cos()).min(1.0).asin().to_degrees(), latitudes)
    }
}

/// A grid cell, indexed from the south-west.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cell {
    column: u32,
    row: u32,
    bits: u32,
}

impl Cell {
    pub fn longitudes(self) -> [f64; 2] {
        self.edges(self.column, MAX_LONGITUDE)
    }

    pub fn latitudes(self) -> [f64; 2] {
        self.edges(self.row, MAX_LATITUDE)
    }

    fn edges(self, number: u32, highest: f64) -> [f64; 2] {
        let all = (1u64 << self.bits) as f64;
        [f64::from(number), f64::from(number) + 1.0].map(|edge| edge / all * (highest + highest) - highest)
    }

    /// `None` beyond the poles. Points exactly on the last meridian or parallel have their own column or row.
    pub fn neighbor(self, east: i32, north: i32) -> Option<Cell> {
        let count = 1u32 << self.bits;
        let row = self.row.checked_add_signed(north).filter(|row| north == 0 || *row < count)?;
        let column = if east == 0 { self.column } else { self.column.wrapping_add_signed(east) % count };
        Some(Cell { column, row, bits: self.bits })
    }

    /// The half-open range of scores in this cell.
    pub fn scores(self) -> [f64; 2] {
        let number = spread(self.row) | spread(self.column) << 1;
        [number, number + 1].map(|number| (number << (2 * (BITS - self.bits))) as f64)
    }
}

/// Spreads the bits of `number` to the even positions.
fn spread(number: u32) -> u64 {
    let steps = [(16, 0x0000_ffff_0000_ffff), (8, 0x00ff_00ff_00ff_00ff), (4, 0x0f0f_0f0f_0f0f_0f0f)];
    let steps = steps.into_iter().chain([(2, 0x3333_3333_3333_3333), (1, 0x5555_5555_5555_5555)]);
    steps.fold(u64::from(number), |bits, (by, mask)| (bits | bits << by) & mask)
}

/// Collects the bits at even positions.
fn compact(bits: u64) -> u32 {
    let steps = [(1, 0x3333_3333_3333_3333), (2, 0x0f0f_0f0f_0f0f_0f0f), (4, 0x00ff_00ff_00ff_00ff)];
    let steps = steps.into_iter().chain([(8, 0x0000_ffff_0000_ffff), (16, 0x0000_0000_ffff_ffff)]);
    steps.fold(bits & 0x5555_5555_5555_5555, |bits, (by, mask)| (bits | bits >> by) & mask) as u32
}

/// The standard 11-character geohash (geohash.org), in which latitudes extend to 90 degrees.
pub(super) fn geohash(point: Point) -> String {
    const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let number =
        |value: f64, highest: f64| ((value + highest) / (highest + highest) * f64::from(1u32 << BITS)) as u32;
    let bits = spread(number(point.latitude, 90.0)) | spread(number(point.longitude, 180.0)) << 1;
    // There are only bits for ten characters; Redis appends a zero.
    let letters = (1..=10).map(|nth| LETTERS[(bits >> (52 - 5 * nth) & 31) as usize]);
    letters.chain([b'0']).map(char::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_match_redis() {
        let palermo = Point::new(13.361389, 38.115556).expect("a place");
        let catania = Point::new(15.087269, 37.502669).expect("a place");
        assert_eq!((palermo.score(), catania.score()), (3_479_099_956_230_698, 3_479_447_370_796_909));
        let [one, other] = [palermo, catania].map(|point| Point::from_score(point.score() as f64));
        assert_eq!(one, Point { longitude: 13.361389338970184, latitude: 38.1155563954963 });
        assert_eq!(format!("{:.4}", one.distance_m(other)), "166274.1516");
        assert_eq!([one, other].map(geohash), ["sqc8b49rny0", "sqdtr74hyu0"]);
        assert!(Point::new(180.1, 0.0).is_none() && Point::new(0.0, f64::NAN).is_none());
    }

    #[test]
    fn interleaving_round_trips() {
        for number in [0, 1, 0x1234_5678, u32::MAX] {
            assert_eq!(compact(spread(number)), number);
            assert_eq!(compact(spread(number) << 1 | 1), 1);
        }
    }

    #[test]
    fn grid_wraps_in_longitude_and_ends_at_the_poles() {
        let corner = Point::new(179.9, 85.0).expect("a place").cell(3);
        assert_eq!(corner.neighbor(1, 0).map(|cell| (cell.column, cell.row)), Some((0, 7)));
        assert_eq!(corner.neighbor(0, 1), None);
        assert_eq!(corner.neighbor(-1, -1).map(|cell| (cell.column, cell.row)), Some((6, 6)));
    }
}
