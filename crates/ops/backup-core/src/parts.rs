//! Chooses the part size of a multipart upload.
//!
//! It is chosen once, because Cloudflare R2 requires all parts but the last to be equal. It is as
//! small as possible, because a part is held in memory until the server has confirmed it.

/// S3's limit on the number of parts.
pub const MAX_PARTS: usize = 10_000;
/// S3's limit on the size of a part.
const MAX_SIZE: u64 = 5 << 30;
/// S3 allows 5 MiB. Larger parts need fewer round trips.
const MIN_SIZE: u64 = 16 << 20;

/// An archive is too large for S3.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the backup has {0} GiB, and S3 takes at most 50,000 GiB: write it to a file")]
pub struct TooLarge(u64);

/// The part size for an archive of about `expected` bytes before compression.
pub fn part_size(expected: u64) -> Result<u64, TooLarge> {
    let needed = expected.div_ceil(MAX_PARTS as u64);
    if needed > MAX_SIZE {
        return Err(TooLarge(expected.div_ceil(1 << 30)));
    }

    // Volumes grow during a backup, and fast compression enlarges random data by up to an eighth.
    let with_margin = needed + needed / 2;
    Ok(with_margin.next_multiple_of(1 << 20).clamp(MIN_SIZE, MAX_SIZE))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn part_size_grows_with_the_archive_up_to_the_limit_of_s3() {
        for (gib, mib) in [(0, 16), (100, 16), (200, 31), (1024, 158), (50_000, 5120)] {
            assert_eq!(part_size(gib * GIB), Ok(mib << 20), "{gib} GiB");
        }

        assert_eq!(part_size(50_000 * GIB + 1), Err(TooLarge(50_001)));
        part_size(u64::MAX).unwrap_err();
    }

    #[test]
    fn archive_may_outgrow_its_estimate_by_almost_half() {
        for expected in (0..33_000).map(|gib| gib * GIB) {
            let capacity = part_size(expected).unwrap() * MAX_PARTS as u64;
            assert!(capacity >= expected / 100 * 149, "{expected}");
        }
    }
}
