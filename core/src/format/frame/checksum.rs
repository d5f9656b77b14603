//! The checksum of a frame: XXH3 with 64 bits, the default secret and no seed.
//!
//! The WASI module has its own code for most sizes, which is faster than the library's under wasmtime. There,
//! every loop checks the time limit and spills its registers, and a 128-bit product is a function call.
//! The algorithm is specified at <https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md>.

#[cfg(not(all(target_os = "wasi", target_feature = "simd128")))]
pub(super) use xxhash_rust::xxh3::xxh3_64 as checksum;

#[cfg(all(target_os = "wasi", target_feature = "simd128"))]
pub(super) use self::simd::checksum;

#[cfg(all(target_os = "wasi", target_feature = "simd128"))]
mod simd {
    use std::arch::wasm32::*;

    use xxhash_rust::{const_xxh3::const_custom_default_secret, xxh3::xxh3_64};

    const SECRET: [u8; 192] = const_custom_default_secret(0);
    /// Inputs up to this size have other algorithms.
    const SHORT_BYTES_MAX: usize = 240;
    const STRIPE_BYTES: usize = 64;
    const BLOCK_STRIPES: usize = 16;
    const PRIME32_1: u64 = 0x9e37_79b1;
    const PRIME64_1: u64 = 0x9e37_79b1_85eb_ca87;
    const FIRST_LANES: Lanes = [
        u64x2(0xc2b2_ae3d, PRIME64_1),
        u64x2(0xc2b2_ae3d_27d4_eb4f, 0x1656_67b1_9e37_79f9),
        u64x2(0x85eb_ca77_c2b2_ae63, 0x85eb_ca77),
        u64x2(0x27d4_eb2f_1656_67c5, PRIME32_1),
    ];

    /// Eight numbers of 64 bits.
    type Lanes = [v128; 4];

    #[inline]
    pub(in super::super) fn checksum(bytes: &[u8]) -> u64 {
        match bytes.last_chunk() {
            Some(last) if bytes.len() > SHORT_BYTES_MAX => of_long_input(bytes, last),
            _ if (17..=128).contains(&bytes.len()) => of_short_input(bytes),
            _ if bytes.len() > 128 => of_medium_input(bytes),
            _ => xxh3_64(bytes),
        }
    }

    /// For 17 to 128 bytes, which are mixed in pairs from both ends.
    fn of_short_input(bytes: &[u8]) -> u64 {
        let mut sum = u64x2_splat(0);
        macro_rules! mix_each {
            ($($n:literal)*) => {$(
                if bytes.len() > 32 * $n {
                    let back = bytes.len() - 16 * ($n + 1);
                    sum = u64x2_add(sum, mix::<{ 32 * $n }>(vector(bytes, 16 * $n), vector(bytes, back)));
                }
            )*};
        }
        mix_each!(0 1 2 3);
        avalanche(start_of(bytes), sum)
    }

    /// For 129 to 240 bytes.
    fn of_medium_input(bytes: &[u8]) -> u64 {
        let keyed = |at: usize, key: usize| v128_xor(vector(bytes, at), vector(&SECRET, key));
        let pair = |at: usize, key: usize| fold_products(keyed(at, key), keyed(at + 16, key + 16));
        let first = u64x2_add(
            u64x2_add(pair(0, 0), pair(32, 32)),
            u64x2_add(pair(64, 64), pair(96, 96)),
        );
        // A vector of zeros adds nothing.
        let later = |n: usize| match bytes.len() >= 128 + 16 * (n + 1) {
            true => keyed(128 + 16 * n, 3 + 16 * n),
            false => u64x2_splat(0),
        };
        let mut sum = fold_products(keyed(bytes.len() - 16, 119), later(0));
        macro_rules! add_each {
            ($($n:literal)*) => {$(
                if bytes.len() >= 128 + 16 * ($n + 1) {
                    sum = u64x2_add(sum, fold_products(later($n), later($n + 1)));
                }
            )*};
        }
        add_each!(1 3 5);
        avalanche(avalanche(start_of(bytes), first), sum)
    }

    #[inline(always)]
    fn mix<const AT: usize>(a: v128, b: v128) -> v128 {
        let [key_a, key_b, ..] = secret::<AT>();
        fold_products(v128_xor(a, key_a), v128_xor(b, key_b))
    }

    #[inline(always)]
    fn start_of(bytes: &[u8]) -> u64 {
        (bytes.len() as u64).wrapping_mul(PRIME64_1)
    }

    /// Adds both lanes of `products` to `hash`, and mixes its bits.
    #[inline(always)]
    fn avalanche(mut hash: u64, products: v128) -> u64 {
        hash = hash.wrapping_add(u64x2_extract_lane::<0>(products));
        hash = hash.wrapping_add(u64x2_extract_lane::<1>(products));
        hash = (hash ^ (hash >> 37)).wrapping_mul(0x1656_6791_9e37_79f9);
        hash ^ (hash >> 32)
    }

    fn of_long_input(bytes: &[u8], last_stripe: &[u8; STRIPE_BYTES]) -> u64 {
        let stripes = bytes[..bytes.len() - 1].as_chunks().0;
        let (blocks, rest) = stripes.as_chunks::<BLOCK_STRIPES>();
        let mut lanes = FIRST_LANES;
        for block in blocks {
            // With a known length there is no branch between the stripes, and Cranelift spills them all.
            lanes = after_block(lanes, std::hint::black_box(block));
        }
        lanes = accumulate_block(lanes, rest);
        lanes = accumulate(lanes, last_stripe, secret::<121>());

        let [a, b, c, d] = xor(lanes, secret::<11>());
        avalanche(
            start_of(bytes),
            u64x2_add(fold_products(a, b), fold_products(c, d)),
        )
    }

    // Not inlined, or the compiler would copy the whole secret to the stack before the loop.
    #[inline(never)]
    fn after_block(lanes: Lanes, block: &[[u8; STRIPE_BYTES]]) -> Lanes {
        scramble(accumulate_block(lanes, block))
    }

    /// Accumulates up to [`BLOCK_STRIPES`] stripes, without a loop.
    #[inline(always)]
    fn accumulate_block(mut lanes: Lanes, stripes: &[[u8; STRIPE_BYTES]]) -> Lanes {
        macro_rules! accumulate_each {
            ($($n:literal)*) => {$(
                let Some(stripe) = stripes.get($n) else {
                    return lanes;
                };
                lanes = accumulate(lanes, stripe, secret::<{ 8 * $n }>());
            )*};
        }
        accumulate_each!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
        lanes
    }

    #[inline(always)]
    fn accumulate(lanes: Lanes, stripe: &[u8; STRIPE_BYTES], secret: Lanes) -> Lanes {
        let input = load(stripe);
        let [a, b, c, d] = xor(input, secret);
        let ([a, b], [c, d]) = (multiply_halves(a, b), multiply_halves(c, d));
        [
            add_swapped(lanes[0], a, input[0]),
            add_swapped(lanes[1], b, input[1]),
            add_swapped(lanes[2], c, input[2]),
            add_swapped(lanes[3], d, input[3]),
        ]
    }

    /// Multiplies the two halves of each lane.
    #[inline(always)]
    fn multiply_halves(a: v128, b: v128) -> [v128; 2] {
        let low = u32x4_shuffle::<0, 2, 4, 6>(a, b);
        let high = u32x4_shuffle::<1, 3, 5, 7>(a, b);
        [
            u64x2_extmul_low_u32x4(low, high),
            u64x2_extmul_high_u32x4(low, high),
        ]
    }

    #[inline(always)]
    fn add_swapped(sum: v128, product: v128, input: v128) -> v128 {
        u64x2_add(sum, u64x2_add(product, u64x2_shuffle::<1, 0>(input, input)))
    }

    #[inline(always)]
    fn scramble(lanes: Lanes) -> Lanes {
        let mixed = xor(
            xor(lanes, lanes.map(|it| u64x2_shr(it, 47))),
            secret::<128>(),
        );
        mixed.map(|it| u64x2_mul(it, u64x2_splat(PRIME32_1)))
    }

    /// Multiplies the two lanes of each vector to 128 bits, and returns the XOR of each product's halves.
    #[inline(always)]
    fn fold_products(a: v128, b: v128) -> v128 {
        let multiply = u64x2_extmul_low_u32x4;
        let (x0, x1) = (
            u32x4_shuffle::<0, 4, 0, 4>(a, b),
            u32x4_shuffle::<1, 5, 1, 5>(a, b),
        );
        let (y0, y1) = (
            u32x4_shuffle::<2, 6, 2, 6>(a, b),
            u32x4_shuffle::<3, 7, 3, 7>(a, b),
        );
        let low_half = |it| v128_and(it, u64x2_splat(u32::MAX.into()));
        let (lowest, middle) = (multiply(x0, y0), multiply(x1, y0));
        let cross = u64x2_add(
            u64x2_add(u64x2_shr(lowest, 32), low_half(middle)),
            multiply(x0, y1),
        );
        let carries = u64x2_add(u64x2_shr(middle, 32), u64x2_shr(cross, 32));
        let low = v128_or(u64x2_shl(cross, 32), low_half(lowest));
        v128_xor(low, u64x2_add(multiply(x1, y1), carries))
    }

    /// Returns the 64 bytes of the secret that begin at `AT`.
    #[inline(always)]
    fn secret<const AT: usize>() -> Lanes {
        const { load(SECRET.split_at(AT).1.first_chunk().unwrap()) }
    }

    #[inline(always)]
    const fn load(bytes: &[u8; STRIPE_BYTES]) -> Lanes {
        [
            vector(bytes, 0),
            vector(bytes, 16),
            vector(bytes, 32),
            vector(bytes, 48),
        ]
    }

    /// Returns the 16 bytes that begin at `at`.
    #[inline(always)]
    const fn vector(bytes: &[u8], at: usize) -> v128 {
        let words = bytes.split_at(at).1.split_at(16).0.as_chunks().0;
        u64x2(u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1]))
    }

    #[inline(always)]
    fn xor([a, b, c, d]: Lanes, [e, f, g, h]: Lanes) -> Lanes {
        [
            v128_xor(a, e),
            v128_xor(b, f),
            v128_xor(c, g),
            v128_xor(d, h),
        ]
    }
}
