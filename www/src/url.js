// Resolves the URLs that an application gives.

/**
 * Resolves a URL as `fetch` does: against a page's `<base href>` or its own URL, or against the URL of a worker's script.
 *
 * @param {string | URL} url
 * @throws {TypeError} if it is not valid
 */
export function resolveUrl(url) {
  return new URL(url, globalThis.document?.baseURI ?? globalThis.location?.href);
}
