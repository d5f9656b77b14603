//! Fast search for zeros: a store may have many MiB of them.

/// How many bytes are checked together. The compiler turns this into a few instructions.
const BLOCK: usize = 64;

/// Returns how many zeros `bytes` begins with.
pub(crate) fn head(bytes: &[u8]) -> usize {
    let (blocks, _) = bytes.as_chunks::<BLOCK>();
    let at = blocks.iter().take_while(|block| all(*block)).count() * BLOCK;
    let rest = bytes[at..].iter().position(|&byte| byte != 0);
    rest.map_or(bytes.len(), |rest| at + rest)
}

/// Returns how many zeros `bytes` ends with.
pub(crate) fn tail(bytes: &[u8]) -> usize {
    let blocks = bytes.rchunks_exact(BLOCK).take_while(|block| all(block));
    let end = bytes.len() - blocks.count() * BLOCK;
    let last = bytes[..end].iter().rposition(|&byte| byte != 0);
    bytes.len() - last.map_or(0, |last| last + 1)
}

pub(crate) fn all(bytes: &[u8]) -> bool {
    // Do not stop at the first nonzero byte: without an early exit, the compiler can vectorize the loop.
    bytes.iter().fold(0, |any, &byte| any | byte) == 0
}

#[cfg(test)]
mod tests {
    use super::{head, tail};

    #[test]
    fn zeros_are_counted_from_both_ends() {
        for length in [0, 1, 63, 64, 65, 200] {
            assert_eq!(
                (head(&vec![0; length]), tail(&vec![0; length])),
                (length, length)
            );
            for at in 0..length {
                let mut bytes = vec![0; length];
                bytes[at] = 1;
                assert_eq!((head(&bytes), tail(&bytes)), (at, length - at - 1));
            }
        }
    }
}
