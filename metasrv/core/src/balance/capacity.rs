//! Computes how many datanodes a storage can lose before its regions no longer fit.

/// Returns how many of the largest datanodes could fail while the others still have room for `regions`.
/// Returns `None` if the regions do not fit now.
///
/// `limits` has the `max_regions` of each datanode that may hold regions, where 0 means no limit.
pub fn spare_nodes(limits: &[usize], regions: usize) -> Option<usize> {
    let mut limits: Vec<usize> =
        limits.iter().map(|limit| if *limit == 0 { usize::MAX } else { *limit }).collect();
    limits.sort_unstable();
    let mut room = 0_usize;
    let last_needed = limits.iter().position(|limit| {
        room = room.saturating_add(*limit);
        room >= regions
    })?;
    Some(limits.len() - last_needed - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_datanodes_fail_first() {
        assert_eq!(spare_nodes(&[0, 0, 0], 1_000), Some(2));
        assert_eq!(spare_nodes(&[10, 10, 10, 10], 20), Some(2));
        assert_eq!(spare_nodes(&[10, 10, 10, 10], 21), Some(1));
        assert_eq!(spare_nodes(&[0, 5, 5], 11), Some(0));
        assert_eq!(spare_nodes(&[10, 10], 21), None);
        assert_eq!(spare_nodes(&[], 1), None);
    }
}
