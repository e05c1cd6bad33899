//! Parsing and formatting of numbers in strings, compatible with Redis, and the mixing of seeds.

/// Parses an integer in canonical form: no whitespace, no `+`, no leading zeros, no `-0`.
pub(crate) fn parse_integer(bytes: &[u8]) -> Option<i64> {
    let digits = bytes.strip_prefix(b"-").unwrap_or(bytes);
    // Nineteen digits cannot overflow the sum.
    if digits.len() > 19 || (*digits.first()? == b'0' && bytes != b"0") {
        return None;
    }
    let add = |sum: u64, digit: &u8| digit.is_ascii_digit().then(|| sum * 10 + u64::from(digit - b'0'));
    let magnitude = digits.iter().try_fold(0, add)?;
    if digits.len() < bytes.len() { 0i64.checked_sub_unsigned(magnitude) } else { magnitude.try_into().ok() }
}

/// As many decimal places as Redis prints.
const PLACES: u32 = 17;
const ONE: i128 = 10i128.pow(PLACES);

/// A number for `INCRBYFLOAT`.
///
/// Redis adds in 80-bit floating point and prints 17 decimal places. Here numbers below 10^21 are added
/// exactly, as decimals with 17 places: `0.1 + 0.2` is `0.3`, and no rounding differs between machines.
/// Larger numbers are added as `f64`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decimal {
    /// The number in units of 10^-17, if it fits.
    exact: Option<i128>,
    float: f64,
}

impl Decimal {
    pub const ZERO: Decimal = Decimal { exact: Some(0), float: 0.0 };

    /// Accepts `12`, `-1.5`, `3e5`, `0x1p3` and `inf`, but not whitespace, NaN or numbers beyond `f64`.
    pub fn parse(bytes: &[u8]) -> Option<Decimal> {
        let text = std::str::from_utf8(bytes).ok()?;
        // `parse` accepts the same syntax as strtod except hexadecimal. NaN is rejected below.
        let Ok(float) = text.parse::<f64>() else {
            return Decimal::parse(format!("{:e}", parse_hexadecimal(text)?).as_bytes());
        };
        let spelled_out = text.trim_start_matches(['+', '-']).starts_with(['i', 'I']);
        if float.is_nan() || (float.is_infinite() && !spelled_out) {
            return None;
        }
        Some(Decimal { exact: if float.is_finite() { parse_exact(text) } else { None }, float })
    }

    /// Converts from units of 10^-17.
    pub fn from_units(units: i128) -> Decimal {
        Decimal { exact: Some(units), float: units as f64 / ONE as f64 }
    }

    pub fn negated(self) -> Decimal {
        Decimal { exact: self.exact.map(|units| -units), float: -self.float }
    }

    /// Truncates towards zero.
    pub fn to_integer(self) -> i64 {
        self.exact.map_or(self.float as i64, |units| (units / ONE) as i64)
    }

    /// The number in units of 10^-17, or `None` if it is too large to be exact.
    pub fn units(self) -> Option<i128> {
        self.exact
    }

    pub fn from_integer(number: i64) -> Decimal {
        Decimal::from_units(i128::from(number) * ONE)
    }

    pub fn to_f64(self) -> f64 {
        self.float
    }

    /// `None` if the sum is not finite.
    pub fn add(self, other: Decimal) -> Option<Decimal> {
        let float = self.float + other.float;
        let exact = match (self.exact, other.exact) {
            (Some(one), Some(other)) => one.checked_add(other),
            _ => None,
        };
        float.is_finite().then_some(Decimal { exact, float })
    }

    /// Formats without an exponent or trailing zeros.
    pub fn print(self) -> String {
        let Some(exact) = self.exact else { return format!("{}", self.float) };
        let (integer, places) = (exact.unsigned_abs() / ONE as u128, exact.unsigned_abs() % ONE as u128);
        let sign = if exact < 0 { "-" } else { "" };
        let places = format!("{places:017}");
        match places.trim_end_matches('0') {
            "" => format!("{sign}{integer}"),
            places => format!("{sign}{integer}.{places}"),
        }
    }
}

/// Parses a finite number such as `-0x1.8p3`.
fn parse_hexadecimal(text: &str) -> Option<f64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let digits = unsigned.strip_prefix("0x").or_else(|| unsigned.strip_prefix("0X"))?;
    let (mantissa, exponent) = digits.split_once(['p', 'P']).unwrap_or((digits, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let mut digits = integer.chars().chain(fraction.chars()).map(|digit| digit.to_digit(16));
    let first = u128::from(digits.next()??);
    let mantissa = digits.try_fold(first, |sum, digit| Some(sum.checked_mul(16)? + u128::from(digit?)))?;
    let exponent = exponent.parse::<i32>().ok()?.checked_sub(i32::try_from(4 * fraction.len()).ok()?)?;
    // In two steps, because the power of two alone may be out of range.
    let magnitude = mantissa as f64 * 2f64.powi(exponent / 2) * 2f64.powi(exponent - exponent / 2);
    magnitude.is_finite().then_some(if text.starts_with('-') { -magnitude } else { magnitude })
}

/// Converts a finite decimal to units of 10^-17, rounded half to even; `None` if it does not fit.
fn parse_exact(text: &str) -> Option<i128> {
    let (mantissa, exponent) = match text.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
        None => (text, 0),
    };
    let is_negative = mantissa.starts_with('-');
    let mantissa = mantissa.trim_start_matches(['+', '-']);
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    // The number of digits, across the integer and fractional parts, up to the last retained place.
    let retained_digits = i64::try_from(integer.len()).ok()? + i64::from(exponent) + i64::from(PLACES);
    let mut digits = integer.bytes().chain(fraction.bytes());
    let mut units: i128 = 0;
    for _ in 0..retained_digits.max(0) {
        let digit = digits.next();
        if digit.is_none() && units == 0 {
            return Some(0);
        }
        units = units.checked_mul(10)?.checked_add(i128::from(digit.unwrap_or(b'0') - b'0'))?;
    }
    // If `retained_digits` is negative, the number is less than half a unit.
    let next = if retained_digits < 0 { 0 } else { digits.next().unwrap_or(b'0') - b'0' };
    let tie = next == 5 && digits.all(|digit| digit == b'0');
    if next > 5 || (next == 5 && !tie) || (tie && units % 2 == 1) {
        units = units.checked_add(1)?;
    }
    Some(if is_negative { -units } else { units })
}

/// Decorrelates consecutive seeds.
pub(crate) fn splitmix64(seed: u64) -> u64 {
    let mixed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_parse() {
        for (text, number) in
            [("0", 0), ("-1", -1), ("9223372036854775807", i64::MAX), ("-9223372036854775808", i64::MIN)]
        {
            assert_eq!(parse_integer(text.as_bytes()), Some(number));
        }
        for text in ["", "-", "+1", "01", "-0", " 1", "1 ", "1.0", "9223372036854775808", "a", "1a", "--1"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
        for text in ["-01", "-9223372036854775809", "9999999999999999999", "18446744073709551617"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn decimals() {
        let sum = |one: &str, other: &str| {
            let (one, other) = (Decimal::parse(one.as_bytes())?, Decimal::parse(other.as_bytes())?);
            Some(one.add(other)?.print())
        };
        for (one, other, text) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("3", "-3", "0"),
            ("-0.5", "0.25", "-0.25"),
            ("1", "1e-17", "1.00000000000000001"),
            ("1", "1e-18", "1"),
            ("1", "1e-400", "1"),
            (".5", "5.", "5.5"),
            ("0", "1.000000000000000005", "1"),
            ("0", "1.000000000000000015", "1.00000000000000002"),
            ("1e22", "1e22", "20000000000000000000000"),
            ("+1", "0", "1"),
        ] {
            assert_eq!(sum(one, other).as_deref(), Some(text), "{one} + {other}");
        }
        assert_eq!(sum("1.7e308", "1.7e308"), None);
        // The largest exact number plus more than half a unit.
        let largest = sum("1701411834604692317316.873037158841057279", "0");
        assert!(largest.as_ref().is_none_or(|text| text.contains("70141183460469")), "{largest:?}");
        assert_eq!(sum("inf", "1"), None);
        for text in
            ["", " 1", "1 ", "nan", "abc", "1e", "1e400", "0x", "0x1p", "0x+1", "0x1p9999", "--1", "."]
        {
            assert!(Decimal::parse(text.as_bytes()).is_none(), "{text}");
        }
    }
}
