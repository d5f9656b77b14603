// Converts between bytes and base64.

/** @param {Uint8Array} bytes must be short, because each byte becomes a function argument */
export function toBase64(bytes) {
  return btoa(String.fromCharCode(...bytes));
}

/** @param {string} base64 @returns {import("../frame.js").Bytes} */
export function fromBase64(base64) {
  const native = /** @type {any} */ (Uint8Array).fromBase64?.(base64);
  if (native) return native;
  const text = atob(base64);
  const bytes = new Uint8Array(text.length);
  // Much faster than `Uint8Array.from` with a function.
  for (let n = 0; n < text.length; n++) bytes[n] = text.charCodeAt(n);
  return bytes;
}
