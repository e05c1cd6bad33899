//! `math.random` and `math.randomseed`.
//!
//! The generator is POSIX `lrand48`, as in Redis, so a seeded script gets the same numbers.

use std::cell::Cell;

use mlua::{Lua, MultiValue};

use super::library::number_argument;
use super::meter::Meter;

#[derive(Debug, Default)]
pub struct Random {
    /// Only the low 48 bits are used.
    state: Cell<u64>,
    has_drawn: Cell<bool>,
}

impl Random {
    pub fn reset(&self, seed: u64) {
        self.state.set(seed);
        self.has_drawn.set(false);
    }

    pub fn has_drawn(&self) -> bool {
        self.has_drawn.get()
    }

    /// A number in `[0, 1)`.
    fn next(&self) -> f64 {
        const MAX: u64 = i32::MAX as u64;
        self.has_drawn.set(true);
        self.state.set(self.state.get().wrapping_mul(0x5_deec_e66d).wrapping_add(0xb));
        ((self.state.get() >> 17 & MAX) % MAX) as f64 / MAX as f64
    }
}

/// `math.random([[low,] high])`
pub fn draw(lua: &Lua, meter: &Meter, arguments: &MultiValue) -> mlua::Result<f64> {
    let fraction = meter.random.next();
    let bound = |index| number_argument(lua, meter, arguments, index, "random").map(f64::trunc);
    let (low, high) = match arguments.len() {
        0 => return Ok(fraction),
        1 => (1.0, bound(0)?),
        2 => (bound(0)?, bound(1)?),
        _ => return Err(mlua::Error::runtime("wrong number of arguments")),
    };
    if low <= high {
        return Ok((fraction * (high - low + 1.0)).floor() + low);
    }
    Err(mlua::Error::runtime(format!("bad argument #{} to 'random' (interval is empty)", arguments.len())))
}

/// Only the low 32 bits of the seed are used.
pub fn seed(lua: &Lua, meter: &Meter, arguments: &MultiValue) -> mlua::Result<()> {
    let seed = number_argument(lua, meter, arguments, 0, "randomseed")? as i64 as u32;
    meter.random.state.set(u64::from(seed) << 16 | 0x330e);
    Ok(())
}
