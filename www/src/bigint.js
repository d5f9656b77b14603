// `Math.min` and `Math.max` for offsets, which are bigints.

/** @param {bigint} a @param {bigint} b */
export function min(a, b) {
  return a < b ? a : b;
}

/** @param {bigint} a @param {bigint} b */
export function max(a, b) {
  return a > b ? a : b;
}
