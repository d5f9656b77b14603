// Hashes text.

const DIGITS = "0123456789abcdef";

/** Returns the SHA-256 in hex. @param {string} text */
export async function digest(text) {
  return toHex(new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text))));
}

/** @param {Uint8Array} bytes */
export function toHex(bytes) {
  return bytes.reduce((hex, byte) => hex + DIGITS[byte >> 4] + DIGITS[byte & 15], "");
}

/** @type {Int32Array | undefined} */
let table;

/** Returns zlib's CRC-32 in hex. Unlike `digest`, it needs no secure context. @param {string} text */
export function checksum(text) {
  table ??= Int32Array.from({ length: 256 }, (_, sum) => {
    for (let bit = 0; bit < 8; bit++) sum = (sum >>> 1) ^ (sum & 1 ? 0xedb88320 : 0);
    return sum;
  });
  const bytes = new TextEncoder().encode(text);
  let sum = -1;
  for (let n = 0; n < bytes.length; n++) sum = (sum >>> 8) ^ Number(table[(sum ^ Number(bytes[n])) & 255]);
  return (~sum >>> 0).toString(16).padStart(8, "0");
}
