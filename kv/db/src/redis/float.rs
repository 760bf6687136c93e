//! The arithmetic of `INCRBYFLOAT`.
//!
//! Redis uses C's `long double`, which Rust doesn't have. With `f64`, 0.1 + 0.2 would be
//! 0.30000000000000004 instead of 0.3. So this calculates exactly, and rounds as x86-64 does,
//! on every platform: to a mantissa of 64 bits, and then to 17 decimals.
//!
//! Subnormal numbers keep all their bits here. They are far too small to show in a result.

use std::cmp::Ordering;

use num_bigint::{BigInt, BigUint, Sign};

use crate::redis::arguments::Failure;

const MANTISSA_BITS: i64 = 64;

/// A number overflows from 2 to this power on.
const OVERFLOW: i64 = 16384;

/// Below 2 to this power, a number would become 0.
const UNDERFLOW: i64 = -16446;

/// From this power of ten on, no digits bring a number back into range. Higher ones only cost time.
const FIVES_MAX: i64 = 10_100;

/// Both as in Redis.
const TEXT_BYTES_MAX: usize = (5 << 10) - 1;
const DECIMALS: usize = 17;

/// Adds two numbers in the syntax of C's `strtold`. The sum has no exponent or trailing zeros.
pub(super) fn add(a: &[u8], b: &[u8]) -> Result<String, Failure> {
    let parse =
        |text| Float::parse(text).ok_or_else(|| Failure::new("ERR value is not a valid float"));
    let (a, b) = (parse(a)?, parse(b)?);

    let sum = a.plus(&b);
    if [&a, &b, &sum].into_iter().any(Float::is_infinite) {
        return Err(Failure::new("ERR increment would produce NaN or Infinity"));
    }
    Ok(sum.decimal())
}

/// `mantissa` times 2 to the power of `exponent`.
#[derive(Default)]
struct Float {
    mantissa: BigInt,
    exponent: i64,
}

impl Float {
    /// Returns `None` for a text that is no number, or one that is out of range.
    fn parse(text: &[u8]) -> Option<Float> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() <= TEXT_BYTES_MAX)?;
        let text = text.to_ascii_lowercase();
        let (sign, text) = split_sign(&text);
        if matches!(text, "inf" | "infinity") {
            return Some(Float { mantissa: 1.into(), exponent: OVERFLOW });
        }

        let (radix, marker, text) =
            text.strip_prefix("0x").map_or((10, 'e', text), |text| (16, 'p', text));
        let (digits, power) = text.split_once(marker).unwrap_or((text, "0"));
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let digits = natural(&[whole, fraction].concat(), radix)?;
        let (power, places) = (parse_power(power)?, fraction.len() as i64);

        let (fives, twos) =
            if radix == 10 { (power - places, power - places) } else { (0, power - 4 * places) };
        let five_to = |power: i64| BigUint::from(5_u8).pow(power.clamp(0, FIVES_MAX) as u32);
        let float = Float::nearest(sign, &(digits * five_to(fives)), &five_to(-fives), twos);
        (UNDERFLOW..OVERFLOW).contains(&float.log2()).then_some(float)
    }

    /// Rounds a fraction times 2 to the power of `exponent`.
    fn nearest(sign: Sign, numerator: &BigUint, denominator: &BigUint, exponent: i64) -> Float {
        if *numerator == BigUint::ZERO {
            return Float::default();
        }

        // The sizes only tell that of the quotient to within a bit.
        let mut shift = MANTISSA_BITS + denominator.bits() as i64 - numerator.bits() as i64;
        let mut mantissa = divide(numerator, denominator, shift);
        if mantissa.bits() as i64 > MANTISSA_BITS {
            shift -= 1;
            mantissa = divide(numerator, denominator, shift);
        }
        Float { mantissa: BigInt::from_biguint(sign, mantissa), exponent: exponent - shift }
    }

    fn plus(&self, other: &Float) -> Float {
        let exponent = self.exponent.min(other.exponent);
        let aligned = |float: &Float| &float.mantissa << (float.exponent - exponent);
        let sum = aligned(self) + aligned(other);
        Float::nearest(sum.sign(), sum.magnitude(), &1_u8.into(), exponent)
    }

    fn is_infinite(&self) -> bool {
        self.log2() >= OVERFLOW
    }

    /// Returns the position of the highest bit, or -1 for zero.
    fn log2(&self) -> i64 {
        self.exponent + self.mantissa.bits() as i64 - 1
    }

    fn decimal(&self) -> String {
        let scaled = self.mantissa.magnitude() * 10_u64.pow(DECIMALS as u32);
        let units = divide(&scaled, &1_u8.into(), self.exponent);
        let is_negative = self.mantissa.sign() == Sign::Minus && units != BigUint::ZERO;

        let sign = if is_negative { "-" } else { "" };
        let mut text = format!("{sign}{units:0width$}", width = DECIMALS + 1);
        text.insert(text.len() - DECIMALS, '.');
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    }
}

/// Rounds a fraction times 2 to the power of `shift` to the nearest integer, or the even one of two.
fn divide(numerator: &BigUint, denominator: &BigUint, shift: i64) -> BigUint {
    let numerator = numerator << shift.max(0);
    let denominator = denominator << (-shift).max(0);
    let quotient = &numerator / &denominator;

    let rounds_up = match (numerator % &denominator * 2_u8).cmp(&denominator) {
        Ordering::Less => false,
        Ordering::Equal => quotient.bit(0),
        Ordering::Greater => true,
    };
    quotient + u8::from(rounds_up)
}

/// Parses an exponent, and caps it where no digits before it can bring the number back into range.
fn parse_power(text: &str) -> Option<i64> {
    let (sign, digits) = split_sign(text);
    let power = i64::from(u16::try_from(natural(digits, 10)?).unwrap_or(u16::MAX));
    Some(if sign == Sign::Minus { -power } else { power })
}

fn split_sign(text: &str) -> (Sign, &str) {
    let sign = if text.starts_with('-') { Sign::Minus } else { Sign::Plus };
    (sign, text.strip_prefix(['+', '-']).unwrap_or(text))
}

fn natural(digits: &str, radix: u32) -> Option<BigUint> {
    // `BigUint` also takes a plus sign and underscores.
    let is_plain = digits.chars().all(|digit| digit.is_digit(radix));
    BigUint::parse_bytes(digits.as_bytes(), radix).filter(|_| is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_rounded_to_64_bits_and_then_to_17_decimals() {
        for (a, b, sum) in [
            ("0.1", "0.2", "0.3"),
            ("1000", "1.8", "1001.79999999999999999"),
            ("5.0e3", "+2E2", "5200"),
            ("-0x.8p-1", "0e99999999999999999999", "-0.25"),
            ("-1e-18", "0", "0"),
            ("18446744073709551614", "1", "18446744073709551615"),
            ("18446744073709551616", "1", "18446744073709551616"),
            ("18446744073709551616", "3", "18446744073709551620"),
        ] {
            assert_eq!(add(a.as_bytes(), b.as_bytes()).as_deref(), Ok(sum), "{a} + {b}");
        }
    }

    #[test]
    fn only_numbers_in_range_are_valid() {
        let long = "0".repeat(TEXT_BYTES_MAX + 1);
        for text in ["", ".", " 1", "1 ", "1\0", "1_0", "++1", "1e", "1e4933", "1e-4951", &long] {
            assert!(Float::parse(text.as_bytes()).is_none(), "{text:?}");
        }
    }
}
