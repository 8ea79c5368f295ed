//! Integer arithmetic for shares of a load or a size.

/// The value that represents 100 % for shares in millionths.
pub(crate) const MILLION: u64 = 1_000_000;

/// Returns `value · part / whole`, saturating at `u64::MAX`. Returns 0 if `whole` is 0.
pub(crate) fn scaled(value: u64, part: u64, whole: u64) -> u64 {
    let product = u128::from(value).saturating_mul(u128::from(part));
    product.checked_div(u128::from(whole)).map_or(0, |it| u64::try_from(it).unwrap_or(u64::MAX))
}
